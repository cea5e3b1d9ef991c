//! What all components of a member are built from.

use crate::{ExitReason, Options, bootstrap::applied_state::AppliedState};
use orrery_concurrency::watch;
use orrery_raft::Raft;
use orrery_requests::proposal::pending::PendingProposals;
use orrery_storage::Storage;
use orrery_watch_hub::WatchHub;

/// The parts of a member that exist once its log is replayed.
pub(super) struct Foundation {
    pub(super) options: Options,
    pub(super) raft: Raft,
    pub(super) storage: Storage,
    pub(super) hub: WatchHub,
    pub(super) state: AppliedState,
    pub(super) pending: PendingProposals,
    /// Set when this member must exit, for example because its peers have rejected it.
    pub(super) exit: watch::Sender<Option<ExitReason>>,
}
