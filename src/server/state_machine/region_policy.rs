//! Storage of the replicated region policy.

use prost::Message;

use crate::storage::{
    Batch, Error, Rows,
    tables::{MetaKey, Table},
};
use base::{proto::region as wire, region::Account};

/// Reads the region policy, if one is set.
///
/// # Errors
/// Fails if the store cannot be read.
pub(crate) fn read(rows: &dyn Rows) -> Result<Option<Account>, Error> {
    let Some(row) = rows.get(Table::Meta, &MetaKey::Account.key())? else { return Ok(None) };
    let message = wire::Account::decode(row.as_ref()).ok();
    let account = message.and_then(|message| Account::from_wire(&message).ok());
    account.map(Some).ok_or_else(|| Table::Meta.corrupt("region policy"))
}

pub(crate) fn put(batch: &mut Batch<'_>, account: &Account) {
    batch.put(Table::Meta, &MetaKey::Account.key(), account.to_wire().encode_to_vec());
}
