//! Retention of log entries that are not yet backed up, on every member that could become leader.

use std::time::Duration;

use tokio::time::sleep;

use super::Care;
use crate::{node::admin::ANSWER_TIMEOUT, storage::free_bytes};
use base::{
    proto::care::{CareStatusRequest, MemberCare, care_asked::Question},
    types::LogId,
};

/// Interval between polls of the leader's backup progress.
const INTERVAL: Duration = Duration::from_secs(1);

/// The retained log is limited to this size, and to the free disk space over `FREE_SPACE_DIVISOR`.
const KEPT_BYTES_MAX: u64 = 512 << 20;
const FREE_SHARE: u64 = 4;

impl Care {
    /// Advances the log retention point until Raft stops.
    pub(super) async fn keep_log(&self) {
        let (parts, mut kept) = (self.parts(), LogId { term: 0, node: 0, index: 0 });
        while !parts.raft.is_stopped() {
            let free = parts.places.last().and_then(|dir| free_bytes(dir).ok());
            let room = KEPT_BYTES_MAX.min(free.unwrap_or(u64::MAX) / FREE_SHARE);
            parts.raft.keep_log_after(
                Some(kept).filter(|it| parts.raft.log().bytes_after(it.index) <= room),
            );
            sleep(INTERVAL).await;
            let own = self.0.backup.borrow().shipped;
            let shipped = match own {
                None => self.leader_status().await.and_then(|leader| leader.backup?.shipped),
                own => own,
            };
            // A checkpoint's mark has no term and may be ahead of the log.
            kept = shipped.filter(|mark| mark.term != 0).map_or(kept, |mark| mark.id());
        }
    }

    async fn leader_status(&self) -> Option<MemberCare> {
        let leader = (*self.parts().raft.leader().borrow())?;
        let asked = Question::Status(CareStatusRequest::default());
        self.ask(leader, asked, ANSWER_TIMEOUT).await.ok()?.status
    }
}
