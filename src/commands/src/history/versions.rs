//! Reads the versions of a key from a cluster. It returns the newest first, and they are shown
//! oldest first, so the values of a long history are dropped and read again.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use tonic::Code;

use super::reader::Cluster;
use orrery_cli::{
    client::rpc_failure,
    failure::{Failure, failed},
};
use orrery_proto::care::{HistoryRequest, KeyVersion};

/// The values of the newest versions are kept up to this size. It exceeds that of a page.
const KEPT_BYTES_MAX: usize = 32 << 20;

/// Versions of a key, by revision.
pub(super) type Versions = BTreeMap<i64, KeyVersion>;

/// Reads versions, and supplies the values that it has left out.
pub(super) struct VersionReader<'a> {
    cluster: &'a Cluster,
    key: Bytes,
    /// For each version without its value, the `before` of its page.
    omitted: BTreeMap<i64, i64>,
    /// The page that was last read again.
    page: Versions,
}

impl<'a> VersionReader<'a> {
    pub(super) fn new(cluster: &'a Cluster, key: Bytes) -> VersionReader<'a> {
        VersionReader { cluster, key, omitted: BTreeMap::new(), page: Versions::new() }
    }

    /// Returns all versions, and the compact revision. See [`VersionReader::complete`].
    pub(super) async fn all(&mut self) -> Result<(Versions, i64), Failure> {
        let (mut versions, mut bytes) = (Versions::new(), 0);
        loop {
            let before = versions.first_key_value().map_or(0, |(revision, _)| *revision);
            let (mut page, compact_rev) = self.read_page(before).await?;
            if page.is_empty() {
                return Ok((versions, compact_rev));
            }
            if bytes > KEPT_BYTES_MAX {
                for (revision, version) in &mut page {
                    version.kv.iter_mut().for_each(|kv| kv.value.clear());
                    // Any field of the decoded page would keep all of it in memory.
                    *version = KeyVersion::decode(&*version.encode_to_vec()).map_err(failed)?;
                    self.omitted.insert(*revision, before);
                }
            }
            bytes += page.values().map(Message::encoded_len).sum::<usize>();
            versions.extend(page);
        }
    }

    /// Returns the `version` at `revision` with its value. Call it in the order of the revisions.
    pub(super) async fn complete(
        &mut self,
        revision: i64,
        mut version: KeyVersion,
    ) -> Result<KeyVersion, Failure> {
        let Some(&before) = self.omitted.get(&revision) else { return Ok(version) };
        if !self.page.contains_key(&revision) {
            self.page = self.read_page(before).await?.0;
        }
        let compacted = || failed(format!("revision {revision} was compacted while it was read"));
        version.kv = self.page.remove(&revision).ok_or_else(compacted)?.kv;
        Ok(version)
    }

    /// Returns the newest versions `before` a revision, and the compact revision.
    async fn read_page(&self, before: i64) -> Result<(Versions, i64), Failure> {
        let request = HistoryRequest { key: self.key.clone(), before };
        let page = self.cluster.admin().history(request).await;
        let page = page.map_err(|status| match status.code() {
            Code::Unimplemented => {
                failed("--endpoints must point to an Orrery release that supports key history")
            }
            _ => rpc_failure(status),
        })?;
        let page = page.into_inner();
        let revision = |version: &KeyVersion| version.kv.as_ref().map_or(1, |kv| kv.mod_revision);
        let versions = page.versions.into_iter().map(|version| (revision(&version), version));
        Ok((versions.collect(), page.compact_revision))
    }
}
