//! The replicated budgets. Each member applies the rates to its own clients; applying enforces the
//! storage limits, and measures the work of each command for its price.

use std::sync::Arc;

use prost::Message;

use super::{
    Failure, Rejection, Reply,
    apply::Effects,
    command::{About, Reach, Replicated, State},
    prefix_quota,
};
use crate::{
    migration::prefix::bounds,
    mvcc::Head,
    storage::{
        Batch, Error, Rows,
        metering::{Meter, Segments},
        tables::{MetaKey, Table},
    },
};
use base::{
    proto::throughput::{Budgets, BudgetsSet, LimitUsage},
    types::Format,
};

/// The budgets in force, and what applying derives from them.
#[derive(Clone)]
pub(super) struct Accounting {
    pub(super) set: Arc<BudgetsSet>,
    pub(super) usage: LimitUsage,
    /// `None` while requests are not priced.
    segments: Option<Arc<Segments>>,
}

impl Accounting {
    fn new(set: BudgetsSet, usage: LimitUsage) -> Accounting {
        let segments = set.budgets.as_ref().filter(|it| it.is_on()).map(segments);
        Accounting { set: Arc::new(set), usage, segments }
    }

    /// Scans the limited prefixes unless their stored usage is current.
    pub(super) fn read(rows: &dyn Rows, head: Head) -> Result<Accounting, Error> {
        let set = read(rows)?;
        let usage = match prefix_quota::stored(rows, head.revision, &set)? {
            Some(usage) => usage,
            None => prefix_quota::count((rows, head.revision), set.limits(), Default::default())?,
        };
        Ok(Accounting::new(set, usage))
    }

    /// A meter for one command, if requests are priced.
    pub(super) fn meter(&self) -> Option<Meter> {
        self.segments.clone().map(Meter::new)
    }

    /// Counts what a command has done to the limited prefixes.
    pub(super) fn track(
        &mut self,
        rows: &dyn Rows,
        head: Head,
        done: &Effects,
    ) -> Result<(), Error> {
        let limits = self.set.limits();
        if matches!(done.reply, Reply::Copied) {
            self.usage = prefix_quota::count((rows, head.revision), limits, Default::default())?;
        } else if !limits.is_empty() {
            prefix_quota::track(rows, limits, &mut self.usage, &done.events)?;
        }
        Ok(())
    }

    /// Stores the usage with the batch that has led to it.
    pub(super) fn store(&mut self, batch: &mut Batch<'_>, head: Head) {
        if !self.set.limits().is_empty() {
            (self.usage.revision, self.usage.version) = (head.revision.get(), self.set.version);
            prefix_quota::store(batch, &self.usage);
        }
    }
}

/// The key space, divided wherever a tenant's prefix begins or ends.
pub(crate) fn segments(budgets: &Budgets) -> Arc<Segments> {
    let prefixes = budgets.containers.iter().flat_map(|it| &it.prefixes);
    Arc::new(Segments::new(prefixes.flat_map(|prefix| <[_; 2]>::from(bounds(prefix)))))
}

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

    fn format(&self) -> Format {
        if self.counted.is_some() { Format::LIMITS } else { Format::BUDGETS }
    }

    fn carry_out(self, state: State<'_, '_>) -> Result<Effects, Failure> {
        let State { batch, head, accounting, index, .. } = state;
        if accounting.set.version != self.version {
            return Err(Rejection::BudgetsChanged.into());
        }
        let caught_up = match self.counted.clone() {
            Some(counted) => prefix_quota::catch_up((batch, *head), self.limits(), counted)?,
            None => None,
        };
        let known = (accounting.set.limits(), &accounting.usage.prefixes[..]);
        let usage = match caught_up {
            Some(usage) => usage,
            None => prefix_quota::count((batch, head.revision), self.limits(), known)?,
        };
        let in_force = BudgetsSet { version: index, ..*self };
        batch.put(Table::Meta, &MetaKey::Budgets.key(), in_force.encode_to_vec());
        batch.delete(Table::Meta, &MetaKey::LimitUsage.key());
        *accounting = Accounting::new(in_force, usage);
        Ok(Effects { reply: Reply::BudgetsSet, ..Effects::done() })
    }
}
