//! Command format upgrades. A newer format is activated only when a feature needs it and all
//! members support it. Until then, any member can be rolled back to an older release.
//!
//! 1. The leader checks that every member supports the format.
//! 2. Each member durably records that such commands may arrive. From then on, an older binary
//!    refuses to open its data directory and to accept its connections.
//! 3. A command activates the format. It lists the prepared members, so that one that joined in the
//!    meantime is not missed.
//!
//! The active format never decreases.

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

/// Upgrades the cluster's command format on demand. Cheap to clone.
#[derive(Clone)]
pub struct FormatKeeper {
    pub(crate) proposer: Proposer,
    pub(crate) members: watch::Receiver<Arc<Members>>,
    pub(crate) programs: Programs,
}

impl FormatKeeper {
    /// Ensures that commands of `format` may be proposed.
    ///
    /// # Errors
    /// Fails with [`Error::UnsupportedByPeers`] if a member does not support it or does not
    /// respond.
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
            Ok(_) => info!(format = to.0, "activated newer command format"),
            Err(error) => warn!(%error, format = to.0, "failed to activate command format"),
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

    /// Returns the versions of all members, or `None` if any does not respond.
    async fn ask_all(&self, members: &Members, expect_format: u32) -> Option<Vec<Versions>> {
        let answers = self.programs.ask_all(members, VersionsAsked { expect_format }).await;
        answers.into_iter().collect()
    }
}
