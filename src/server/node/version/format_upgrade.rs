//! Putting a newer format of commands in force, when something needs it and no member is left that
//! would ignore it. Until then every member can go back to an older release.
//!
//! The leader first asks every member what it knows. If all know the format, each is
//! told that commands of that format may come, and notes it on its disk: from then on an older
//! program refuses to open the directory, and to take connections. Only when all have noted it is
//! the format put in force, by a command that names them: so a member that joins meanwhile is
//! asked, too. What is in force never goes back.

use std::sync::Arc;

use tracing::{info, warn};

use crate::{
    membership::Members,
    node::{Error, peer_rpc::versions::Programs, proposal::Proposer},
};
use base::{
    proto::{
        command::{FormatSet, command::Operation},
        peer::{Versions, VersionsAsked},
    },
    sync::watch,
    types::Format,
};

/// Raises the format. Clones work on the same cluster.
#[derive(Clone)]
pub struct FormatKeeper {
    pub(crate) proposer: Proposer,
    pub(crate) members: watch::Receiver<Arc<Members>>,
    pub(crate) programs: Programs,
}

impl FormatKeeper {
    /// Returns once commands of this format may be proposed.
    ///
    /// # Errors
    /// [`Error::UnknownToSome`] if a member does not know it, or does not answer.
    pub async fn require(&self, format: Format) -> Result<(), Error> {
        let members = self.members.borrow().clone();
        if members.cluster.is_some() && members.format < format {
            self.raise(&members, format).await;
        }
        if self.members.borrow().format < format { Err(Error::UnknownToSome) } else { Ok(()) }
    }

    async fn raise(&self, members: &Members, to: Format) {
        if !self.is_known_to_all(members, to).await || !self.is_noted_by_all(members, to).await {
            return;
        }
        let members = members.rows.iter().map(|row| row.member.id).collect();
        let set = FormatSet { to: to.to_wire(), members };
        match self.proposer.command(Operation::FormatSet(set)).await {
            Ok(_) => info!(format = to.0, "all members know newer commands; they are in use now"),
            Err(error) => warn!(%error, format = to.0, "cannot put newer commands in use"),
        }
    }

    async fn is_known_to_all(&self, members: &Members, format: Format) -> bool {
        fail::fail_point!("format-not-asked", |_| true);
        let knows = |answer: &Versions| Format::from_wire(answer.format) >= format;
        self.ask_all(members, 0).await.is_some_and(|answers| answers.iter().all(knows))
    }

    async fn is_noted_by_all(&self, members: &Members, format: Format) -> bool {
        fail::fail_point!("format-not-asked", |_| true);
        let answers = self.ask_all(members, format.to_wire()).await.unwrap_or_default();
        let noted = |answer: &Versions| Format::from_wire(answer.expected_format) >= format;
        !answers.is_empty() && answers.iter().all(noted)
    }

    /// What every member answers; `None` if one does not.
    async fn ask_all(&self, members: &Members, expect_format: u32) -> Option<Vec<Versions>> {
        let answers = self.programs.ask_all(members, VersionsAsked { expect_format }).await;
        answers.into_iter().collect()
    }
}
