//! Command format upgrades. A newer format is activated only when a feature needs it and all
//! members support it. Until then, any member can be rolled back to an older release.
//!
//! 1. The member that needs the format checks that every member supports it.
//! 2. Each member durably records that such commands may arrive. From then on, an older binary
//!    refuses to open its data directory and to accept its connections.
//! 3. A command activates the format. It lists the prepared members, so that one that joined in the
//!    meantime is not missed.
//!
//! The active format never decreases.

use std::sync::Arc;

use tracing::{info, warn};

use crate::{Error, peer_rpc::versions::PeerVersions, proposal::Proposer};
use orrery_concurrency::watch;
use orrery_proto::{
    Format,
    command::{FormatSet, command::Operation},
    peer::{Versions, VersionsRequest},
};
use orrery_tables::membership::Members;

/// Upgrades the cluster's command format on demand. Cheap to clone.
#[derive(Clone)]
pub struct FormatUpgrader {
    pub proposer: Proposer,
    pub members: watch::Receiver<Arc<Members>>,
    pub versions: PeerVersions,
}

impl FormatUpgrader {
    /// Returns `format` if [`FormatUpgrader::require`] would have to activate it.
    pub fn inactive(&self, format: Format) -> Option<Format> {
        Some(format).filter(|format| self.members.borrow().format < *format)
    }

    /// Ensures that commands of `format` may be proposed.
    ///
    /// # Errors
    /// Fails with [`Error::UnsupportedByPeers`] if a member does not support it or does not
    /// respond.
    pub async fn require(&self, format: Format) -> Result<(), Error> {
        let members = self.members.borrow().clone();
        if members.cluster.is_some() && members.format < format {
            self.upgrade(&members, format).await;
        }
        if self.members.borrow().format < format { Err(Error::UnsupportedByPeers) } else { Ok(()) }
    }

    async fn upgrade(&self, members: &Members, to: Format) {
        if !self.all_support(members, to).await || !self.prepare_all(members, to).await {
            return;
        }
        let members = members.rows.iter().map(|row| row.member.id).collect();
        let set = FormatSet { to: to.to_wire(), members };
        match self.proposer.command(Operation::FormatSet(set)).await {
            Ok(_) => info!(format = to.0, "activated newer command format"),
            Err(error) => warn!(%error, format = to.0, "failed to activate command format"),
        }
    }

    async fn all_support(&self, members: &Members, format: Format) -> bool {
        fail::fail_point!("format-not-asked", |_| true);
        let supports = |resp: &Versions| Format::from_wire(resp.format) >= format;
        self.query_all(members, 0).await.is_some_and(|versions| versions.iter().all(supports))
    }

    async fn prepare_all(&self, members: &Members, format: Format) -> bool {
        fail::fail_point!("format-not-asked", |_| true);
        let versions = self.query_all(members, format.to_wire()).await.unwrap_or_default();
        let prepared = |resp: &Versions| Format::from_wire(resp.expected_format) >= format;
        !versions.is_empty() && versions.iter().all(prepared)
    }

    /// Returns the versions of all members, or `None` if any does not respond.
    async fn query_all(&self, members: &Members, expect_format: u32) -> Option<Vec<Versions>> {
        let versions = self.versions.query_all(members, VersionsRequest { expect_format }).await;
        versions.into_iter().collect()
    }
}
