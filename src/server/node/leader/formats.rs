//! Putting a newer format of commands in force, once no member is left that would ignore them.
//!
//! The leader first asks every member what it knows. If all know more than is in force, each is
//! told that commands of that format may come, and notes it on its disk: from then on an older
//! program refuses to open the directory, and to take connections. Only when all have noted it is
//! the format put in force, by a command that names them: so a member that joins meanwhile is
//! asked, too. What is in force never goes back.

use std::{sync::Arc, time::Duration};

use tokio::sync::watch;
use tracing::{info, warn};

use crate::{
    cluster::Members,
    node::{
        leader::turns::while_leading, members::programs::Programs, requests::propose::Proposer,
    },
    raft::Raft,
};
use base::{
    proto::{
        command::{FormatSet, command::Operation},
        peer::{Versions, VersionsAsked},
    },
    types::Format,
};

/// How often the leader checks whether all members know more than is in force.
const TURN: Duration = Duration::from_secs(4);

pub(crate) struct FormatKeeper {
    pub(crate) raft: Raft,
    pub(crate) proposer: Proposer,
    pub(crate) members: watch::Receiver<Arc<Members>>,
    pub(crate) programs: Programs,
    /// The newest format that this program knows.
    pub(crate) newest: Format,
}

impl FormatKeeper {
    /// Raises the format when that is possible, while this member leads.
    pub(crate) async fn run(self) {
        let mut turns = while_leading(&self.raft);
        while let Some(()) = turns.after(TURN).await {
            let members = self.members.borrow().clone();
            if members.cluster.is_some() && members.format < self.newest {
                self.raise(&members).await;
            }
        }
    }

    async fn raise(&self, members: &Members) {
        let Some(to) = self.known_to_all(members).await else { return };
        if to <= members.format || !self.is_noted_by_all(members, to).await {
            return;
        }
        let members = members.rows.iter().map(|row| row.member.id).collect();
        let set = FormatSet { to: to.to_wire(), members };
        match self.proposer.command(Operation::FormatSet(set)).await {
            Ok(_) => info!(format = to.0, "all members know newer commands; they are in use now"),
            Err(error) => warn!(%error, format = to.0, "cannot put newer commands in use"),
        }
    }

    /// The newest format that every member knows; `None` if one does not answer.
    async fn known_to_all(&self, members: &Members) -> Option<Format> {
        fail::fail_point!("format-not-asked", |_| Some(self.newest));
        let answers = self.ask_all(members, 0).await?;
        answers.iter().map(|answer| Format::from_wire(answer.format)).min()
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
