//! The list of wanted members: the request that sets it, and the leader's task that removes the
//! other members one at a time. The leader hands over first if it is not wanted itself.

mod rules;

use tokio::time::sleep;
use tracing::{info, warn};

use self::rules::Step;
use super::{JoinCoordinator, RETRY_INTERVAL, STEP_TIMEOUT};
use crate::admin_rpc::AdminRpcError;
use orrery_proto::{
    Format,
    care::{SetMembersRequest, SetMembersResponse, admin_peer_request::Query},
    command::{WantedSet, command::Operation},
    etcdserverpb::MemberRemoveRequest,
};
use orrery_requests::{Error, leadership::transfer_leader};
use orrery_tables::membership::{Members, history};
use orrery_types::MemberId;

impl JoinCoordinator {
    /// Passes a request to the leader's [`JoinCoordinator::set_members`].
    pub(crate) async fn forward_set_members(
        &self,
        req: SetMembersRequest,
    ) -> Result<SetMembersResponse, Error> {
        let leader = (*self.ctx.raft.leader().borrow()).ok_or(Error::NoLeader)?;
        match self.ctx.call(leader, Query::SetMembers(req), STEP_TIMEOUT).await {
            Ok(resp) => Ok(resp.set_members.unwrap_or_default()),
            Err(AdminRpcError::NoResponse) => Err(Error::Timeout),
            Err(AdminRpcError::Failed(reason)) => Err(Error::Refused(reason)),
        }
    }

    /// Validates and stores the list of wanted members, and reports the progress. Leader only.
    pub(crate) async fn set_members(
        &self,
        req: &SetMembersRequest,
    ) -> Result<SetMembersResponse, Error> {
        let state = self.state.lock().await;
        let current = self.members_as_leader().await?;
        let health = self.health(&current, &state);
        let members = Members { wanted: req.names.iter().cloned().collect(), ..current.clone() };
        let mut resp = rules::progress(&members, &health);
        let history = history::read(&self.ctx.storage.snapshot())?;
        if members.wanted == current.wanted
            || req.if_needed && !rules::is_needed(&current, &members, history.origin())
        {
            return Ok(resp);
        }
        resp.is_complete = false;
        let checked = match rules::check(&members, &health) {
            Ok(()) => self.check_format(&members).await,
            refused => refused,
        };
        resp.refusal = checked.err().unwrap_or_default();
        let new_format = self.ctx.format_upgrader.inactive(Format::WANTED_MEMBERS);
        resp.new_format = new_format.map_or(0, Format::to_wire);
        if req.dry_run || !resp.refusal.is_empty() {
            return Ok(resp);
        }
        // Every member must confirm a new format, so unreachable ones have to be removed first.
        let is_down = |id: &MemberId| health.down.contains_key(id);
        if members.format < Format::WANTED_MEMBERS
            && let Some(id) = rules::unwanted(&members).find(is_down)
        {
            if !health.is_changing {
                self.remove(&members, id).await?;
            }
            return Ok(resp);
        }
        self.ctx.format_upgrader.require(Format::WANTED_MEMBERS).await?;
        let names: Vec<String> = members.wanted.into_iter().collect();
        info!(names = names.join(","), "setting the wanted members");
        self.ctx.proposer.command(Operation::WantedSet(WantedSet { names })).await?;
        Ok(resp)
    }

    /// Checks that the format for the list is active, or that nothing would prevent its activation.
    async fn check_format(&self, members: &Members) -> Result<(), String> {
        let lacking = self.ctx.members_without(members, Format::WANTED_MEMBERS).await;
        let is_gone = |id| !self.ctx.is_connected(id) && rules::unwanted(members).any(|u| u == id);
        match lacking.into_iter().find(|id| !is_gone(*id)) {
            None => Ok(()),
            Some(id) => Err(format!(
                "{} is unreachable or runs an earlier release; the first list of wanted members \
                 needs the confirmation of every remaining member",
                members.name(id)
            )),
        }
    }

    /// Removes unwanted members while this member is the leader. Runs until Raft stops.
    pub(crate) async fn remove_unwanted(&self) {
        let mut members = self.ctx.members.clone();
        let mut last_reason = String::new();
        while members.wait_for(|members| rules::unwanted(members).next().is_some()).await.is_ok()
            && !self.ctx.raft.is_stopped()
        {
            if self.ctx.raft.is_leader() {
                let reason = self.shrink_step().await.err().unwrap_or_default();
                if !reason.is_empty() && reason != last_reason {
                    warn!(reason, "cannot remove unwanted members yet");
                }
                last_reason = reason;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn shrink_step(&self) -> Result<(), String> {
        let state = self.state.lock().await;
        let raft = &self.ctx.raft;
        let members = self.members_as_leader().await.map_err(|error| error.to_string())?;
        match rules::next(&members, &self.health(&members, &state), raft.id())? {
            Step::Wait => Ok(()),
            Step::Remove(id) => self.remove(&members, id).await.map_err(|error| error.to_string()),
            Step::TransferLeadership(candidates) => {
                for to in candidates {
                    if transfer_leader(raft, Some(to), raft.timing().election).await {
                        return Ok(());
                    }
                }
                Err("no wanted member took over the leadership".to_owned())
            }
        }
    }

    async fn remove(&self, members: &Members, id: MemberId) -> Result<(), Error> {
        warn!(member = %id, name = members.name(id), "removing a member that is not wanted");
        let remove = Operation::MemberRemove(MemberRemoveRequest { id: id.0 });
        self.ctx.proposer.command(remove).await.map(drop)
    }
}
