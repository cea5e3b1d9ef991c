//! Computes the status and HashKV of a snapshot file without restoring it. The results match
//! etcdutl's.

use std::collections::{HashMap, HashSet};

use prost::Message;

use super::{Error, names};
use crate::bbolt::Database;
use orrery_proto::mvccpb::KeyValue;
use orrery_tables::mvcc::{HashKv, transfer::parse_etcd_key};
use orrery_types::{Revision, SubRevision};

/// The result of `etcdutl snapshot status`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// CRC32C over each bucket's name and rows.
    pub hash: u32,
    pub revision: i64,
    /// Number of keys at the latest revision.
    pub total_keys: usize,
    pub total_bytes: u64,
    /// Empty before etcd 3.6.
    pub version: String,
}

/// Computes the status by reading the whole file. `progress` receives the bytes read and the total.
pub fn status(database: &Database, progress: &mut dyn FnMut(u64, u64)) -> Result<Status, Error> {
    let mut status = Status { total_bytes: database.size(), ..Status::default() };
    let mut read = 0;
    let mut keys: HashSet<Vec<u8>> = HashSet::new();
    for bucket in database.buckets()? {
        status.hash = crc32c::crc32c_append(status.hash, &bucket);
        let is_keys = bucket == names::KEY.as_bytes();
        let Some(mut rows) = database.bucket(&bucket)? else { continue };
        while let Some((key, value)) = rows.next_row()? {
            status.hash = crc32c::crc32c_append(status.hash, key);
            status.hash = crc32c::crc32c_append(status.hash, value);
            read += (key.len() + value.len()) as u64;
            progress(read, status.total_bytes);
            if !is_keys {
                continue;
            }
            let (rev, tombstone, kv) = decode_row(key, value)?;
            status.revision = rev.main.get();
            match tombstone {
                false => keys.insert(kv.key.to_vec()),
                true => keys.remove(kv.key.as_ref()),
            };
        }
    }
    status.total_keys = keys.len();
    let meta = database.load_bucket(names::META)?;
    if let Some(version) = meta.get(names::STORAGE_VERSION.as_bytes()) {
        status.version = String::from_utf8_lossy(version).into_owned();
    }
    Ok(status)
}

/// Computes HashKV as etcd does. A `revision` of 0 means the latest.
///
/// # Errors
/// Fails if the revision is compacted or in the future.
pub fn hash_kv(database: &Database, revision: i64) -> Result<HashKv, Error> {
    use orrery_tables::mvcc::Error::{Compacted, FutureRevision};
    let (compacted, _) = super::load::compact_revision(database)?;
    let newest =
        last_revision(database)?.into_iter().chain(compacted).fold(Revision::EMPTY_STORE, Ord::max);
    let rev = Revision::from_wire(revision).unwrap_or(newest);
    if rev > newest {
        return Err(FutureRevision(newest).into());
    }
    if let Some(compacted) = compacted.filter(|compacted| rev < *compacted) {
        return Err(Compacted(compacted).into());
    }
    let live = live_versions(database, rev)?;
    let mut hash = crc32c::crc32c(names::KEY.as_bytes());
    let Some(mut rows) = database.bucket(names::KEY.as_bytes())? else {
        return Ok(HashKv { hash, compact_revision: compacted, hash_revision: rev.get() });
    };
    while let Some((key, value)) = rows.next_row()? {
        let (row_rev, tombstone) = parse(key)?;
        if row_rev.main > rev {
            break;
        }
        // At or below the compact revision, only live versions are hashed, or all remaining rows if
        // none is live. A tombstone exactly at the compact revision is skipped, because older etcd
        // releases removed it.
        let is_below = compacted.is_some_and(|compacted| row_rev.main <= compacted);
        let is_dropped = is_below && !live.is_empty() && !live.contains(&row_rev);
        let is_edge_tombstone = tombstone && Some(row_rev.main) == compacted;
        if !is_dropped && !is_edge_tombstone {
            hash = crc32c::crc32c_append(hash, key);
            hash = crc32c::crc32c_append(hash, value);
        }
    }
    Ok(HashKv { hash, compact_revision: compacted, hash_revision: rev.get() })
}

fn last_revision(database: &Database) -> Result<Option<Revision>, Error> {
    let mut newest = None;
    if let Some(mut rows) = database.bucket(names::KEY.as_bytes())? {
        while let Some((key, _)) = rows.next_row()? {
            newest = Some(parse(key)?.0.main);
        }
    }
    Ok(newest)
}

/// Returns the version of every key that exists at `rev`.
fn live_versions(database: &Database, rev: Revision) -> Result<HashSet<SubRevision>, Error> {
    let mut versions: HashMap<Vec<u8>, SubRevision> = HashMap::new();
    if let Some(mut rows) = database.bucket(names::KEY.as_bytes())? {
        while let Some((key, value)) = rows.next_row()? {
            let (row_rev, tombstone, kv) = decode_row(key, value)?;
            if row_rev.main > rev {
                break;
            }
            match tombstone {
                false => versions.insert(kv.key.to_vec(), row_rev),
                true => versions.remove(kv.key.as_ref()),
            };
        }
    }
    Ok(versions.into_values().collect())
}

fn decode_row(key: &[u8], value: &[u8]) -> Result<(SubRevision, bool, KeyValue), Error> {
    let (rev, tombstone) = parse(key)?;
    let kv = KeyValue::decode(value)
        .map_err(|error| Error::Row { bucket: names::KEY, reason: error.to_string() })?;
    Ok((rev, tombstone, kv))
}

fn parse(key: &[u8]) -> Result<(SubRevision, bool), Error> {
    let no_revision = || Error::Row { bucket: names::KEY, reason: "no revision".to_owned() };
    parse_etcd_key(key).ok_or_else(no_revision)
}
