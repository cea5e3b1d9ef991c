//! Persistent state of a forced recovery, which turns a member into a single-member cluster.
//!
//! The atomic write of the identity file is the commit point. A crash before it leaves the old
//! cluster; after it, every start resumes the recovery until it completes.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{DataDir, Error, Ids, Metadata, hex, read};
use orrery_proto::region::Recovery;

/// The cluster id and revision after recovery. Field names are on disk and must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PendingRecovery {
    #[serde(with = "hex")]
    pub(super) cluster_id: u64,
    /// In hex for the same reason as the ids.
    #[serde(with = "hex")]
    revision: u64,
}

/// A cluster id from before a forced recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct FormerId(#[serde(with = "hex")] u64);

/// Returns, for each directory, whether its member was abandoned: another of `dirs` has been
/// force-recovered, and this one is empty or belongs to the old cluster. Read-only.
pub fn find_abandoned(dirs: &[PathBuf]) -> Vec<bool> {
    let metas: Vec<Option<Metadata>> = dirs.iter().map(|dir| read(dir).ok().flatten()).collect();
    let old_ids: Vec<u64> = metas.iter().flatten().flat_map(Metadata::former_ids).collect();
    let is_stale = |meta: &Metadata| {
        meta.recovering.is_none() && meta.member.is_none_or(|ids| old_ids.contains(&ids.cluster_id))
    };
    let is_abandoned = |meta: &Option<Metadata>| meta.as_ref().is_none_or(is_stale);
    metas.iter().map(|meta| !old_ids.is_empty() && is_abandoned(meta)).collect()
}

impl Metadata {
    /// Returns the ids of the clusters that the member has left.
    fn former_ids(&self) -> Vec<u64> {
        let current = self.member.filter(|_| self.recovering.is_some()).map(|ids| ids.cluster_id);
        self.formerly.iter().map(|former| former.0).chain(current).collect()
    }
}

impl DataDir {
    /// Durably commits to a forced recovery, which takes effect at the next start.
    pub fn begin_recovery(&self, recovery: Recovery) -> Result<(), Error> {
        let Recovery { cluster_id, revision } = recovery;
        let recovering = Some(PendingRecovery { cluster_id, revision: revision.cast_unsigned() });
        self.file.replace(&Metadata { recovering, ..self.meta.clone() })
    }

    /// Returns the pending recovery, if any. [`DataDir::identity`] already reflects it.
    pub fn recovery(&self) -> Option<Recovery> {
        let PendingRecovery { cluster_id, revision } = self.meta.recovering?;
        Some(Recovery { cluster_id, revision: revision.cast_signed() })
    }

    /// Marks the recovery as complete, once it is in the Raft log.
    pub fn finish_recovery(&mut self) -> Result<(), Error> {
        let Some(PendingRecovery { cluster_id, .. }) = self.meta.recovering else { return Ok(()) };
        let member = self.meta.member.map(|ids| Ids { cluster_id, ..ids });
        let formerly = self.meta.former_ids().into_iter().map(FormerId).collect();
        self.persist(Metadata { member, recovering: None, formerly, ..self.meta.clone() })
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::Token;
    use orrery_types::{ClusterId, Identity, MemberId};

    const TOKEN: Token<'static> = Token { value: "etcd-cluster", is_set: false };

    #[test]
    fn recovery_stays_pending_until_finished() {
        let tmp = TempDir::new().unwrap();
        let open = || DataDir::open(tmp.path(), TOKEN).unwrap();
        let identity = |cluster| Identity { cluster: ClusterId(cluster), member: MemberId(7) };
        let mut dir = open();
        dir.bind(identity(5)).unwrap();
        dir.finish_recovery().unwrap();
        let recovery = Recovery { cluster_id: u64::MAX, revision: i64::MAX };
        dir.begin_recovery(recovery).unwrap();
        drop(dir);
        // The recovery stays pending across restarts.
        for _ in 0..2 {
            let mut dir = open();
            assert_eq!(dir.identity(), Some(identity(u64::MAX)));
            assert_eq!(dir.recovery(), Some(recovery));
            dir.bind(identity(u64::MAX)).unwrap();
        }
        open().finish_recovery().unwrap();
        let dir = open();
        assert_eq!((dir.identity(), dir.recovery()), (Some(identity(u64::MAX)), None));
    }

    #[test]
    fn finds_abandoned_members_by_cluster_id() {
        let tmp = TempDir::new().unwrap();
        let dirs = ["m1", "m2", "m3", "m4"].map(|name| tmp.path().join(name));
        let open = |i: usize| DataDir::open(&dirs[i], TOKEN).unwrap();
        let bind = |i: usize, cluster| {
            let identity = Identity { cluster: ClusterId(cluster), member: MemberId(i as u64) };
            open(i).bind(identity).unwrap();
        };
        (0..3).for_each(|i| bind(i, 5));
        assert_eq!(find_abandoned(&dirs), [false; 4]);
        open(0).begin_recovery(Recovery { cluster_id: 6, revision: 1 }).unwrap();
        // m4 has lost its disk and also counts as abandoned.
        assert_eq!(find_abandoned(&dirs), [false, true, true, true]);
        open(0).finish_recovery().unwrap();
        assert_eq!(find_abandoned(&dirs), [false, true, true, true]);
        // m4 joins the new cluster, and is later force-recovered itself.
        bind(3, 6);
        assert_eq!(find_abandoned(&dirs), [false, true, true, false]);
        open(3).begin_recovery(Recovery { cluster_id: 7, revision: 2 }).unwrap();
        assert_eq!(find_abandoned(&dirs), [true, true, true, false]);
    }
}
