//! Admin RPCs, through which members coordinate backup, integrity checks, clock checks and joins.

mod join_policy;
mod key_file;
mod options;

use std::{
    path::PathBuf,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use futures::future::{BoxFuture, join_all};

pub use join_policy::{JoinPolicy, JoinToken, ListenerTls};
pub use key_file::KeyFile;
pub use options::Options;

use crate::ExitReason;
use orrery_concurrency::watch;
use orrery_proto::{
    Format,
    care::{AdminPeerReply, AdminPeerRequest, MemberCare, admin_peer_request::Query},
};
use orrery_raft::{Formats, Raft};
use orrery_requests::{
    Error, Proposer, Reader, peer_rpc::request, version::format_upgrade::FormatUpgrader,
};
use orrery_settings::Settings;
use orrery_storage::Storage;
use orrery_tables::membership::{Labels, Members};
use orrery_types::{Identity, MemberId};

/// Timeout for peer requests that are served from memory.
pub(super) const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves admin RPCs on this member.
pub(crate) trait AdminService: Send + Sync {
    /// Returns the reply to a query from member `from`, which may be the local member.
    fn handle(&self, from: MemberId, query: Query) -> BoxFuture<'_, Result<AdminPeerReply, Error>>;
}

/// The member's components that admin tasks use, and their client for admin RPCs.
pub(crate) struct AdminContext {
    pub(crate) options: Options,
    pub(crate) identity: Identity,
    pub(crate) incarnation: u64,
    pub(crate) name: String,
    pub(crate) labels: Labels,
    pub(crate) settings: Settings,
    /// The data and log directories.
    pub(crate) dirs: Vec<PathBuf>,
    pub(crate) raft: Raft,
    pub(crate) storage: Storage,
    pub(crate) reader: Reader,
    pub(crate) proposer: Proposer,
    pub(crate) formats: Formats,
    pub(crate) format_upgrader: FormatUpgrader,
    pub(crate) members: watch::Receiver<Arc<Members>>,
    pub(crate) exit: watch::Sender<Option<ExitReason>>,
    /// Serves calls to the local member. Weak, because the service owns this context.
    pub(crate) local: OnceLock<Weak<dyn AdminService>>,
}

/// The reason an admin RPC to a member failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum AdminRpcError {
    #[error("no response")]
    NoResponse,
    #[error("{0}")]
    Failed(String),
}

impl AdminContext {
    pub(super) fn members(&self) -> Arc<Members> {
        self.members.borrow().clone()
    }

    pub(super) fn is_connected(&self, id: MemberId) -> bool {
        id == self.raft.id() || self.raft.links().connected_for(id, Duration::ZERO)
    }

    /// Returns the status of each member that responds.
    pub(super) async fn status(&self) -> Vec<MemberCare> {
        self.poll_status().await.0
    }

    /// Returns the members that prevent the activation of `format`, because they do not respond or
    /// run an earlier release. There are none once it is active.
    pub(super) async fn members_without(&self, members: &Members, format: Format) -> Vec<MemberId> {
        if members.format >= format {
            return Vec::new();
        }
        let mut supporting = self.status().await;
        supporting.retain(|status| Format::from_wire(status.format) >= format);
        members.ids().filter(|id| supporting.iter().all(|status| status.id != id.0)).collect()
    }

    /// Checks that every member can confirm the first change of `setting`, which needs `format`.
    ///
    /// # Errors
    /// Names a member that cannot.
    pub(super) async fn check_support(
        &self,
        members: &Members,
        format: Format,
        setting: &str,
    ) -> Result<(), Error> {
        let Some(&id) = self.members_without(members, format).await.first() else { return Ok(()) };
        Err(Error::Refused(format!(
            "{} is unreachable or runs an earlier release, and every member must confirm the \
             first change of {setting}; start, upgrade or remove it",
            members.name(id)
        )))
    }

    /// Like `status`, and also returns the names of the members that do not respond at all.
    pub(super) async fn poll_status(&self) -> (Vec<MemberCare>, Vec<String>) {
        let responses = self.broadcast(Query::Status(Default::default()), RPC_TIMEOUT).await;
        let has_responded = |id: &MemberId| {
            let resp = responses.iter().find(|(member, _)| member == id);
            matches!(resp, Some((_, Ok(_))))
        };
        let members = self.members();
        let silent = members.ids().filter(|id| !has_responded(id)).map(|id| members.name(id));
        let silent = silent.collect();
        (responses.into_iter().filter_map(|(_, resp)| resp.ok()?.status).collect(), silent)
    }

    /// Sends a request to `member`, which may be the local member.
    pub(super) async fn call(
        &self,
        member: MemberId,
        query: Query,
        timeout: Duration,
    ) -> Result<AdminPeerReply, AdminRpcError> {
        let raft = &self.raft;
        if member == raft.id() {
            let local =
                self.local.get().and_then(Weak::upgrade).ok_or(AdminRpcError::NoResponse)?;
            let resp = tokio::time::timeout(timeout, local.handle(member, query)).await;
            let resp = resp.map_err(|_| AdminRpcError::NoResponse)?;
            return resp.map_err(|error| AdminRpcError::Failed(error.to_string()));
        }
        let req = Box::new(AdminPeerRequest { query: Some(query) });
        match request::call(raft.peers(), member, req, timeout).await {
            Ok(resp) if resp.error.is_empty() => Ok(*resp),
            Ok(resp) => Err(AdminRpcError::Failed(resp.error)),
            Err(_) => Err(AdminRpcError::NoResponse),
        }
    }

    /// Sends a request to all connected members.
    pub(super) async fn broadcast(
        &self,
        query: Query,
        timeout: Duration,
    ) -> Vec<(MemberId, Result<AdminPeerReply, AdminRpcError>)> {
        let ids = self.members().ids().filter(|id| self.is_connected(*id)).collect::<Vec<_>>();
        let query = &query;
        let call = |id| async move { (id, self.call(id, query.clone(), timeout).await) };
        join_all(ids.into_iter().map(call)).await
    }
}
