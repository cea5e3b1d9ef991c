//! Storage of the replicated region policy.

use prost::Message;

use orrery_proto::region as wire;
use orrery_region_policy::RegionPolicy;
use orrery_storage::{
    Batch, Error, Rows,
    tables::{MetaKey, Table},
};

/// Reads the region policy, if one is set.
///
/// # Errors
/// Fails if the store cannot be read.
pub fn read(rows: &dyn Rows) -> Result<Option<RegionPolicy>, Error> {
    let Some(row) = rows.get(Table::Meta, &MetaKey::RegionPolicy.key())? else { return Ok(None) };
    let message = wire::Account::decode(row.as_ref()).ok();
    let policy = message.and_then(|message| RegionPolicy::from_wire(&message).ok());
    policy.map(Some).ok_or_else(|| Table::Meta.corrupt("region policy"))
}

pub(crate) fn put(batch: &mut Batch<'_>, policy: &RegionPolicy) {
    batch.put(Table::Meta, &MetaKey::RegionPolicy.key(), policy.to_wire().encode_to_vec());
}
