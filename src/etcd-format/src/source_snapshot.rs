//! Splits a source cluster's snapshot into the parts that a standby is missing.
//!
//! These are the rows after the standby's last revision. If the source has compacted past that
//! revision, the snapshot lacks the deletions in between. A tombstone is then synthesized for each
//! deleted key, below the new compact revision, where clients cannot read it.

mod overlap;

use std::{collections::BTreeSet, mem};

use bytes::Bytes;
use prost::Message;

pub use overlap::Overlap;

use super::{Error, load, names};
use crate::bbolt::Database;
use orrery_fs::ReadAt;
use orrery_proto::{
    connect::{CopiedRow, CopyPart, MirroredLease, MirroredUsers},
    etcddisk,
    mvccpb::KeyValue,
};
use orrery_storage::Snapshot;
use orrery_tables::mvcc::{
    LiveKeys,
    transfer::{RawVersion, parse_etcd_key},
};
use orrery_types::Revision;

/// Target size of a part, which may be exceeded by one row.
const PART_BYTES: usize = 1 << 20;

/// Synthesized tombstones carry the attempt number in the upper bits of their sub-revision, so that
/// they collide with neither the source's rows nor those of another attempt.
const ATTEMPT_SHIFT: u32 = 28;

/// A snapshot file received from the source cluster.
pub struct SourceSnapshot {
    database: Database,
    /// The source's compact revision; 0 if it has never compacted.
    pub compact_rev: i64,
    /// Prefix of the keys to copy.
    prefix: String,
}

/// Buffers rows and emits full parts.
struct PartWriter<'a> {
    next: CopyPart,
    bytes: usize,
    send: &'a mut dyn FnMut(CopyPart) -> bool,
}

impl SourceSnapshot {
    pub fn open(file: impl ReadAt + 'static, prefix: String) -> Result<SourceSnapshot, Error> {
        let database = Database::open(file)?;
        let compact_rev = load::compact_revision(&database)?.0.map_or(0, Revision::get);
        Ok(SourceSnapshot { database, compact_rev, prefix })
    }

    pub fn leases(&self) -> Result<Vec<MirroredLease>, Error> {
        let mirrored = |lease: etcddisk::Lease| MirroredLease {
            id: lease.id,
            ttl_secs: lease.ttl,
            remaining_secs: 0,
        };
        Ok(self.messages(names::LEASE)?.into_iter().map(mirrored).collect())
    }

    pub fn users(&self) -> Result<MirroredUsers, Error> {
        let state = load::auth_state(&self.database)?;
        Ok(MirroredUsers {
            enabled: state.is_some_and(|state| state.enabled),
            revision: state.map_or(1, |state| state.revision),
            users: self.messages(names::AUTH_USERS)?,
            roles: self.messages(names::AUTH_ROLES)?,
        })
    }

    /// Passes to `send` the rows missing from a store that has all revisions up to `complete`.
    /// Sends at least one part, and stops reading once `send` returns false. Returns the snapshot's
    /// revision.
    pub fn send_parts(
        &self,
        (local, complete): (&Snapshot, Revision),
        attempt: u64,
        send: &mut dyn FnMut(CopyPart) -> bool,
    ) -> Result<i64, Error> {
        let next = CopyPart {
            attempt,
            floor: self.compact_rev,
            complete: complete.get(),
            ..CopyPart::default()
        };
        let mut writer = PartWriter { next, bytes: 0, send };
        let mut subs = (attempt << ATTEMPT_SHIFT).cast_signed()..;
        let mut more =
            self.deleted_keys(local, complete)?.into_iter().zip(&mut subs).all(|(key, sub)| {
                let message = KeyValue { key, ..KeyValue::default() }.encode_to_vec().into();
                writer.add(CopiedRow { main: complete.next().get(), sub, tombstone: true, message })
            });
        let mut revision = self.compact_rev.max(Revision::EMPTY_STORE.get());
        self.for_each_row(|RawVersion { rev, tombstone, message }| {
            let (main, sub) = (rev.main.get(), rev.sub);
            revision = revision.max(main);
            if more && rev.main > complete && self.has_prefix(message)? {
                writer.next.complete = main - 1;
                let message = Bytes::copy_from_slice(message);
                more = writer.add(CopiedRow { main, sub, tombstone, message });
            }
            Ok(more)
        })?;
        writer.send();
        Ok(revision)
    }

    fn has_prefix(&self, message: &[u8]) -> Result<bool, Error> {
        let key = || decode::<KeyValue>(names::KEY, message).map(|kv| kv.key);
        Ok(self.prefix.is_empty() || key()?.starts_with(self.prefix.as_bytes()))
    }

    /// Returns the local keys whose tombstones the source has compacted away.
    fn deleted_keys(&self, local: &Snapshot, complete: Revision) -> Result<BTreeSet<Bytes>, Error> {
        let mut keys = BTreeSet::new();
        if self.compact_rev <= complete.get() {
            return Ok(keys);
        }
        // An earlier attempt may have stored part of the next revision.
        let mut live = LiveKeys::full_scan(local, complete.next())?;
        while live.step()?.is_some() {
            keys.insert(live.key()?);
        }
        self.for_each_row(|row| {
            let more = !keys.is_empty() && row.rev.main.get() <= self.compact_rev;
            if more {
                keys.remove(&decode::<KeyValue>(names::KEY, row.message)?.key);
            }
            Ok(more)
        })?;
        Ok(keys)
    }

    /// Visits the rows in revision order until `visit` returns false.
    fn for_each_row(
        &self,
        mut visit: impl FnMut(RawVersion<'_>) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        let Some(mut rows) = self.database.bucket(names::KEY.as_bytes())? else { return Ok(()) };
        while let Some((key, message)) = rows.next_row()? {
            let unreadable = || Error::Row { bucket: names::KEY, reason: "no revision".to_owned() };
            let (rev, tombstone) = parse_etcd_key(key).ok_or_else(unreadable)?;
            if !visit(RawVersion { rev, tombstone, message })? {
                break;
            }
        }
        Ok(())
    }

    fn messages<M: Message + Default>(&self, bucket: &'static str) -> Result<Vec<M>, Error> {
        self.database.load_bucket(bucket)?.values().map(|row| decode(bucket, row)).collect()
    }
}

impl PartWriter<'_> {
    /// Adds a row and returns whether to continue.
    fn add(&mut self, row: CopiedRow) -> bool {
        self.bytes += row.encoded_len();
        self.next.rows.push(row);
        self.bytes < PART_BYTES || self.send()
    }

    fn send(&mut self) -> bool {
        let part = CopyPart { rows: mem::take(&mut self.next.rows), ..self.next };
        (self.next.number, self.bytes) = (part.number + 1, 0);
        (self.send)(part)
    }
}

fn decode<M: Message + Default>(bucket: &'static str, row: &[u8]) -> Result<M, Error> {
    M::decode(row).map_err(|error| Error::Row { bucket, reason: error.to_string() })
}
