//! The replicated lease table and the index of keys attached to each lease.

use bytes::Bytes;

use super::Lease;
use orrery_storage::{
    Batch, Error, KeyList, Rows, UpperBound,
    tables::{LeaseRow, Table, attachment_key, lease_key, parse_lease_key},
};
use orrery_types::LeaseId;

pub fn get(rows: &dyn Rows, id: LeaseId) -> Result<Option<Lease>, Error> {
    rows.get(Table::Leases, &lease_key(id))?.map(|row| decode(id, &row)).transpose()
}

/// Returns all leases, ordered by id.
pub fn all(rows: &dyn Rows) -> Result<Vec<Lease>, Error> {
    let mut cursor = rows.cursor(Table::Leases);
    cursor.seek(&[])?;
    let mut leases = Vec::new();
    while let Some((key, row)) = cursor.row() {
        let (id, _) = parse_lease_key(key).ok_or_else(|| Table::Leases.corrupt("key"))?;
        leases.push(decode(id, row)?);
        cursor.step()?;
    }
    Ok(leases)
}

/// Returns the number of leases.
pub fn count(rows: &dyn Rows) -> Result<usize, Error> {
    let mut cursor = rows.cursor(Table::Leases);
    cursor.seek(&[])?;
    let mut leases = 0;
    while cursor.row().is_some() {
        leases += 1;
        cursor.step()?;
    }
    Ok(leases)
}

/// Returns up to `limit` keys attached to any lease, in lease order.
pub fn first_attached(rows: &dyn Rows, limit: usize) -> Result<Vec<Bytes>, Error> {
    let mut cursor = rows.cursor(Table::LeaseKeys);
    let mut keys = Vec::new();
    cursor.seek(&[])?;
    while let Some((row_key, _)) = cursor.row().filter(|_| keys.len() < limit) {
        let (_, key) = parse_lease_key(row_key).ok_or_else(|| Table::LeaseKeys.corrupt("key"))?;
        keys.push(Bytes::copy_from_slice(key));
        cursor.step()?;
    }
    Ok(keys)
}

/// Returns the sorted keys attached to a lease.
pub fn keys(rows: &dyn Rows, id: LeaseId) -> Result<Vec<Bytes>, Error> {
    let mut keys = Vec::new();
    for_each_key(rows, id, |key| keys.push(Bytes::copy_from_slice(key)))?;
    Ok(keys)
}

/// Like [`keys`], in the form that a deletion takes.
pub fn key_list(rows: &dyn Rows, id: LeaseId) -> Result<KeyList, Error> {
    let mut keys = KeyList::default();
    for_each_key(rows, id, |key| keys.push(key, Some(id)))?;
    Ok(keys)
}

/// Returns the memory, in bytes, that deleting the keys of a lease takes.
pub fn deletion_bytes(rows: &dyn Rows, id: LeaseId) -> Result<usize, Error> {
    let mut bytes = 0;
    for_each_key(rows, id, |key| bytes += KeyList::bytes_for(key, Some(id)))?;
    Ok(bytes)
}

fn for_each_key(rows: &dyn Rows, id: LeaseId, mut f: impl FnMut(&[u8])) -> Result<(), Error> {
    let mut cursor = rows.cursor_to(Table::LeaseKeys, UpperBound::Prefix(&lease_key(id)));
    cursor.seek(&lease_key(id))?;
    while let Some((row_key, _)) = cursor.row() {
        let (owner, key) =
            parse_lease_key(row_key).ok_or_else(|| Table::LeaseKeys.corrupt("key"))?;
        if owner != id {
            break;
        }
        f(key);
        cursor.step()?;
    }
    Ok(())
}

/// Returns the smallest key in `[from, before)` attached to a lease. `before: None` is unbounded.
pub fn first_key(
    rows: &dyn Rows,
    id: LeaseId,
    from: &[u8],
    before: Option<&[u8]>,
) -> Result<Option<Bytes>, Error> {
    let prefix = lease_key(id);
    let before = before.map(|key| attachment_key(id, key));
    let end = before.as_deref().map_or(UpperBound::Prefix(&prefix), UpperBound::Before);
    let mut cursor = rows.cursor_to(Table::LeaseKeys, end);
    cursor.seek(&attachment_key(id, from))?;
    let Some((row_key, _)) = cursor.row() else { return Ok(None) };
    let (owner, key) = parse_lease_key(row_key).ok_or_else(|| Table::LeaseKeys.corrupt("key"))?;
    Ok((owner == id).then(|| Bytes::copy_from_slice(key)))
}

pub fn put(batch: &mut Batch<'_>, lease: &Lease) {
    let row = LeaseRow { ttl_secs: lease.ttl_secs, remaining_secs: lease.remaining_secs };
    batch.put(Table::Leases, &lease_key(lease.id), row.encode());
}

/// Removes a lease. Its keys must already be detached.
pub fn remove(batch: &mut Batch<'_>, id: LeaseId) {
    batch.delete(Table::Leases, &lease_key(id));
}

pub fn attach(batch: &mut Batch<'_>, id: LeaseId, key: &[u8]) {
    batch.put(Table::LeaseKeys, &attachment_key(id, key), Bytes::new());
}

pub fn detach(batch: &mut Batch<'_>, id: LeaseId, key: &[u8]) {
    batch.delete(Table::LeaseKeys, &attachment_key(id, key));
}

fn decode(id: LeaseId, row: &[u8]) -> Result<Lease, Error> {
    let row = LeaseRow::decode(row).ok_or_else(|| Table::Leases.corrupt("lease"))?;
    Ok(Lease { id, ttl_secs: row.ttl_secs, remaining_secs: row.remaining_secs })
}

#[cfg(test)]
mod tests {
    use super::*;
    use orrery_storage::{Location, Storage, perf_counters::count_skipped};

    #[test]
    fn key_scan_skips_no_tombstones_of_other_leases() {
        let storage = Storage::open(Location::Memory).unwrap();
        let leases = || (1..=1000).filter_map(LeaseId::from_wire);
        let change_all = |change: fn(&mut Batch<'_>, LeaseId, &[u8])| {
            let snapshot = storage.snapshot();
            let mut batch = snapshot.batch();
            leases().for_each(|id| change(&mut batch, id, b"key"));
            batch.write().unwrap();
        };
        change_all(attach);
        storage.flush().unwrap();
        change_all(detach);
        let snapshot = storage.snapshot();
        let first = leases().next().unwrap();
        let skipped = count_skipped(|| assert_eq!(keys(&snapshot, first).unwrap(), [""; 0]));
        assert!(skipped <= 1, "{skipped}");
    }
}
