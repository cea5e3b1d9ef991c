//! The first start of a member whose flags do not determine its identity (`--members`).
//!
//! The steps are [`DataDir::begin_bootstrap`], an optional restore into the state directory, and
//! [`DataDir::finish_bootstrap`]. After a crash before the last, the member is still empty.

use std::{
    fs::{self, DirBuilder},
    io,
    os::unix::fs::DirBuilderExt,
};

use serde::{Deserialize, Serialize};

use super::{DataDir, Error, Metadata, hex};
use orrery_proto::etcdserverpb::Member;
use orrery_types::Identity;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct InitialMember {
    #[serde(with = "hex")]
    id: u64,
    name: String,
    peer_urls: Vec<String>,
}

impl DataDir {
    /// Gives a directory without an identity an empty state directory, and discards the result of
    /// an earlier attempt. The caller has quarantined any other state.
    ///
    /// # Errors
    /// Fails if the directory cannot be written.
    pub fn begin_bootstrap(&mut self) -> Result<(), Error> {
        assert!(self.identity().is_none(), "a member's state must not be discarded");
        let was_interrupted = self.is_bootstrapping();
        self.persist(Metadata { initial_members: Some(Vec::new()), ..self.meta.clone() })?;
        let io_err = |error| Error::Io { path: self.path.clone(), error };
        match was_interrupted.then(|| fs::remove_dir_all(self.state())) {
            Some(Err(error)) if error.kind() != io::ErrorKind::NotFound => Err(io_err(error)),
            _ => DirBuilder::new().mode(0o700).create(self.state()).map_err(io_err),
        }
    }

    /// Returns whether a first start has begun but not finished.
    pub fn is_bootstrapping(&self) -> bool {
        self.identity().is_none() && self.meta.initial_members.is_some()
    }

    /// Persists the identity together with the members that Raft is to be initialized with.
    ///
    /// # Errors
    /// Fails if the identity file cannot be written.
    pub fn finish_bootstrap(
        &mut self,
        identity: Identity,
        members: Vec<Member>,
    ) -> Result<(), Error> {
        let stored = |m: Member| InitialMember { id: m.id, name: m.name, peer_urls: m.peer_ur_ls };
        let initial_members = Some(members.into_iter().map(stored).collect());
        self.persist(Metadata {
            member: Some(identity.into()),
            initial_members,
            ..self.meta.clone()
        })
    }

    /// Returns the members that were passed to [`DataDir::finish_bootstrap`], if it was called.
    pub fn initial_members(&self) -> Option<Vec<Member>> {
        let member = |InitialMember { id, name, peer_urls }| Member {
            id,
            name,
            peer_ur_ls: peer_urls,
            ..Member::default()
        };
        Some(self.meta.initial_members.clone()?.into_iter().map(member).collect())
    }

    /// Replaces the incarnation of a directory without an identity, and so its future member ID.
    ///
    /// # Errors
    /// Fails if the identity file cannot be written.
    pub fn renew_incarnation(&mut self) -> Result<(), Error> {
        assert!(self.identity().is_none(), "a member's incarnation must not change");
        self.persist(Metadata { incarnation: rand::random(), ..self.meta.clone() })?;
        if self.log().join(super::WAL_OWNER_FILE).exists() {
            let written = self.meta.claim_log(&self.log());
            written.map_err(|error| Error::Io { path: self.path.clone(), error })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::Token;
    use orrery_types::{ClusterId, MemberId};

    #[test]
    fn discards_only_the_state_of_an_interrupted_bootstrap() {
        let tmp = TempDir::new().unwrap();
        let open = || DataDir::open(tmp.path(), Token { value: "t", is_set: false }).unwrap();
        let file = tmp.path().join("member/state/file");
        open().begin_bootstrap().unwrap();
        fs::write(&file, "partly restored").unwrap();
        assert!(open().is_bootstrapping());
        open().begin_bootstrap().unwrap();
        assert!(!file.exists());

        let identity = Identity { cluster: ClusterId(1), member: MemberId(2) };
        let members = vec![Member { id: u64::MAX, name: "a".to_owned(), ..Member::default() }];
        open().finish_bootstrap(identity, members.clone()).unwrap();
        let dir = open();
        assert_eq!((dir.identity(), dir.initial_members()), (Some(identity), Some(members)));
        assert!(!dir.is_bootstrapping());
    }

    #[test]
    fn wal_dir_follows_a_new_incarnation() {
        let tmp = TempDir::new().unwrap();
        let mut dir = DataDir::open(tmp.path(), Token { value: "t", is_set: false }).unwrap();
        fs::create_dir(dir.log()).unwrap();
        let (owner, first) = (dir.log().join(super::super::WAL_OWNER_FILE), dir.wal_owner());
        fs::write(&owner, &first).unwrap();
        dir.renew_incarnation().unwrap();
        assert_ne!(dir.wal_owner(), first);
        assert_eq!(fs::read_to_string(owner).unwrap(), dir.wal_owner());
    }
}
