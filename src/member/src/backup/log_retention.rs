//! Retention of log entries that are not yet backed up, on every member that could become leader.

use std::time::Duration;

use tokio::time::sleep;

use super::Backup;
use crate::admin_rpc::RPC_TIMEOUT;
use orrery_proto::care::{CareStatusRequest, MemberCare, admin_peer_request::Query};
use orrery_storage::free_bytes;
use orrery_types::LogId;

/// Interval between polls of the leader's backup progress.
const INTERVAL: Duration = Duration::from_secs(1);

/// The retained log is limited to this size, and to the free disk space over `FREE_SPACE_DIVISOR`.
const RETAINED_BYTES_MAX: u64 = 512 << 20;
const FREE_SPACE_DIVISOR: u64 = 4;

impl Backup {
    /// Advances the log retention point until Raft stops.
    pub(super) async fn run_log_retention(&self) {
        let ctx = &self.ctx;
        let mut point = LogId { term: 0, node: 0, index: 0 };
        while !ctx.raft.is_stopped() {
            let free = ctx.dirs.last().and_then(|dir| free_bytes(dir).ok());
            let limit = RETAINED_BYTES_MAX.min(free.unwrap_or(u64::MAX) / FREE_SPACE_DIVISOR);
            let fits = ctx.raft.log().bytes_after(point.index) <= limit;
            ctx.raft.retention().retain_log_after(fits.then_some(point));
            sleep(INTERVAL).await;
            let local = self.progress.borrow().uploaded;
            let uploaded = match local {
                None => self.leader_status().await.and_then(|leader| leader.backup?.shipped),
                local => local,
            };
            // A checkpoint's mark has no term and may be ahead of the log.
            point = uploaded.filter(|mark| mark.term != 0).map_or(point, |mark| mark.id());
        }
    }

    async fn leader_status(&self) -> Option<MemberCare> {
        let leader = (*self.ctx.raft.leader().borrow())?;
        let req = Query::Status(CareStatusRequest::default());
        self.ctx.call(leader, req, RPC_TIMEOUT).await.ok()?.status
    }
}
