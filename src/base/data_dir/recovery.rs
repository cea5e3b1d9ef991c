//! Persistent state of a forced recovery, which turns a member into a single-member cluster.
//!
//! The atomic write of the identity file is the commit point. A crash before it leaves the old
//! cluster; after it, every start resumes the recovery until it completes.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{DataDir, Error, Ids, Owner, hex, read};
use crate::proto::region::Recovery;

/// The cluster id and revision after recovery. Field names are on disk and must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Next {
    #[serde(with = "hex")]
    pub(super) cluster_id: u64,
    /// In hex for the same reason as the ids.
    #[serde(with = "hex")]
    revision: u64,
}

/// A cluster id from before a forced recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Former(#[serde(with = "hex")] u64);

/// Returns, for each directory, whether its member was abandoned: another of `dirs` has been
/// force-recovered, and this one is empty or belongs to the old cluster. Read-only.
pub fn given_up(dirs: &[PathBuf]) -> Vec<bool> {
    let owners: Vec<Option<Owner>> = dirs.iter().map(|dir| read(dir).ok().flatten()).collect();
    let left: Vec<u64> = owners.iter().flatten().flat_map(Owner::left).collect();
    let is_left = |owner: &Owner| {
        owner.recovering.is_none() && owner.member.is_none_or(|ids| left.contains(&ids.cluster_id))
    };
    let is_given_up = |owner: &Option<Owner>| owner.as_ref().is_none_or(is_left);
    owners.iter().map(|owner| !left.is_empty() && is_given_up(owner)).collect()
}

impl Owner {
    /// Returns the ids of the clusters that the member has left.
    fn left(&self) -> Vec<u64> {
        let current = self.member.filter(|_| self.recovering.is_some()).map(|ids| ids.cluster_id);
        self.formerly.iter().map(|former| former.0).chain(current).collect()
    }
}

impl DataDir {
    /// Durably commits to a forced recovery, which takes effect at the next start.
    pub fn begin_recovery(&self, recovery: Recovery) -> Result<(), Error> {
        let Recovery { cluster_id, revision } = recovery;
        let recovering = Some(Next { cluster_id, revision: revision.cast_unsigned() });
        self.noted.replace(&Owner { recovering, ..self.owner.clone() })
    }

    /// Returns the pending recovery, if any. [`DataDir::identity`] already reflects it.
    pub fn recovery(&self) -> Option<Recovery> {
        self.owner.recovering.map(|Next { cluster_id, revision }| Recovery {
            cluster_id,
            revision: revision.cast_signed(),
        })
    }

    /// Marks the recovery as complete, once it is in the Raft log.
    pub fn finish_recovery(&mut self) -> Result<(), Error> {
        let Some(Next { cluster_id, .. }) = self.owner.recovering else { return Ok(()) };
        let member = self.owner.member.map(|ids| Ids { cluster_id, ..ids });
        let formerly = self.owner.left().into_iter().map(Former).collect();
        let owner = Owner { member, recovering: None, formerly, ..self.owner.clone() };
        self.noted.replace(&owner)?;
        self.owner = owner;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::{
        data_dir::Token,
        types::{ClusterId, Identity, MemberId},
    };

    const TOKEN: Token<'static> = Token { value: "etcd-cluster", is_set: false };

    #[test]
    fn a_recovery_is_decided_at_once_and_stays_so_until_it_is_done() {
        let folder = TempDir::new().unwrap();
        let open = || DataDir::open(folder.path(), TOKEN).unwrap();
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
            assert_eq!(
                (dir.identity(), dir.recovery()),
                (Some(identity(u64::MAX)), Some(recovery))
            );
            dir.bind(identity(u64::MAX)).unwrap();
        }
        open().finish_recovery().unwrap();
        let dir = open();
        assert_eq!((dir.identity(), dir.recovery()), (Some(identity(u64::MAX)), None));
    }

    #[test]
    fn those_who_were_given_up_are_known_by_their_cluster() {
        let folder = TempDir::new().unwrap();
        let dirs = ["m1", "m2", "m3", "m4"].map(|name| folder.path().join(name));
        let open = |at: usize| DataDir::open(&dirs[at], TOKEN).unwrap();
        let bind = |at: usize, cluster| {
            let identity = Identity { cluster: ClusterId(cluster), member: MemberId(at as u64) };
            open(at).bind(identity).unwrap();
        };
        (0..3).for_each(|at| bind(at, 5));
        assert_eq!(given_up(&dirs), [false; 4]);
        open(0).begin_recovery(Recovery { cluster_id: 6, revision: 1 }).unwrap();
        // m4 has lost its disk and also counts as abandoned.
        assert_eq!(given_up(&dirs), [false, true, true, true]);
        open(0).finish_recovery().unwrap();
        assert_eq!(given_up(&dirs), [false, true, true, true]);
        // m4 joins the new cluster, and is later force-recovered itself.
        bind(3, 6);
        assert_eq!(given_up(&dirs), [false, true, true, false]);
        open(3).begin_recovery(Recovery { cluster_id: 7, revision: 2 }).unwrap();
        assert_eq!(given_up(&dirs), [true, true, true, false]);
    }
}
