//! The alarms of members that were removed.

use tracing::{info, warn};

use super::Space;
use crate::{membership::Members, raft::Raft};
use base::proto::etcdserverpb::alarm_request::AlarmAction;

impl Space {
    /// Deactivates them if this member leads. It proposes the command that an operator would, so
    /// members of all releases apply it alike.
    pub(super) async fn disarm_removed(&self, raft: &Raft) {
        let alarms = self.0.alarms.borrow().clone();
        if !raft.leads() || alarms.iter().next().is_none() {
            return;
        }
        // A store that can't be read also fails the next write, and that ends the member.
        let Ok(members) = Members::read(&self.0.storage.snapshot()) else { return };
        let stale: Vec<_> = alarms.iter().filter(|it| members.is_removed(it.member)).collect();
        for alarm in stale {
            let (member, kind) = (alarm.member, alarm.kind.name());
            match self.propose(AlarmAction::Deactivate, alarm).await {
                Ok(()) => info!(%member, %kind, "deactivated the alarm of a removed member"),
                Err(error) => {
                    warn!(%member, %error, "could not deactivate the alarm of a removed member");
                }
            }
        }
    }
}
