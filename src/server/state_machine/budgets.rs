//! The replicated budgets of request units. No command depends on them: each member holds its own
//! clients to them.

use prost::Message;

use super::{
    Failure, Rejection, Reply,
    apply::Effects,
    command::{About, Reach, Replicated, State},
};
use crate::storage::{
    Error, Rows,
    tables::{MetaKey, Table},
};
use base::{proto::throughput::BudgetsSet, types::Format};

/// Those in force; empty and of version 0 before the first.
///
/// # Errors
/// The store can't be read.
pub(crate) fn read(rows: &dyn Rows) -> Result<BudgetsSet, Error> {
    let row = rows.get(Table::Meta, &MetaKey::Budgets.key())?.unwrap_or_default();
    BudgetsSet::decode(row).map_err(|_| Table::Meta.corrupt("the budgets"))
}

impl Replicated for Box<BudgetsSet> {
    const ABOUT: About =
        About { reach: Reach::Keys, format: Format::BUDGETS, ..About::cluster(None) };

    fn carry_out(self, State { batch, index, .. }: State<'_, '_>) -> Result<Effects, Failure> {
        if read(batch)?.version != self.version {
            return Err(Rejection::BudgetsChanged.into());
        }
        let in_force = BudgetsSet { version: index, budgets: self.budgets };
        batch.put(Table::Meta, &MetaKey::Budgets.key(), in_force.encode_to_vec());
        Ok(Effects { reply: Reply::BudgetsSet, ..Effects::done() })
    }
}
