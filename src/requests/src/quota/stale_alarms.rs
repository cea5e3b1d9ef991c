//! Cleanup of alarms raised by members that have since been removed.

use tracing::{info, warn};

use super::Quota;
use orrery_proto::etcdserverpb::alarm_request::AlarmAction;
use orrery_raft::Raft;
use orrery_tables::membership::Members;

impl Quota {
    /// Deactivates the alarms of removed members, if this member is the leader. Uses the same
    /// command as an operator would, so that all releases apply it identically.
    pub(super) async fn disarm_removed(&self, raft: &Raft) {
        let alarms = self.0.alarms.borrow().clone();
        if !raft.is_leader() || alarms.iter().next().is_none() {
            return;
        }
        // Safe to ignore: an unreadable store also fails the next write, which is fatal.
        let Ok(members) = Members::read(&self.0.storage.snapshot()) else { return };
        let stale: Vec<_> = alarms.iter().filter(|a| members.is_removed(a.member)).collect();
        for alarm in stale {
            let member = alarm.member;
            let kind = alarm.kind.name();
            match self.propose(AlarmAction::Deactivate, alarm).await {
                Ok(()) => info!(%member, %kind, "deactivated the alarm of a removed member"),
                Err(error) => {
                    warn!(%member, %error, "failed to deactivate alarm of removed member");
                }
            }
        }
    }
}
