//! Cluster bootstrap and membership commands.

use std::collections::BTreeSet;

use super::{
    ApplyError, Rejection, Reply,
    apply::Effects,
    command::{CommandInfo, Replicated, State},
    recovery::NewEpoch,
};
use orrery_proto::{
    Format,
    care::{HistoryIdentity, history_identity::Origin},
    command::{Bootstrap, ForceNewCluster, MemberAdd, MemberPublish, WantedSet},
    etcdserverpb::{Member, MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest},
};
use orrery_storage::Batch;
use orrery_tables::membership::{MemberRow, Members, history, table};
use orrery_types::{ClusterId, MemberId, RequestKind};

/// Every initial member may propose this; only the first proposal takes effect.
impl Replicated for Bootstrap {
    const INFO: CommandInfo = CommandInfo::cluster(None);

    fn apply(self, State { batch, .. }: State<'_, '_>) -> Result<Effects, ApplyError> {
        if Members::read(batch)?.cluster.is_some() {
            return Ok(Effects::done());
        }
        let ids: BTreeSet<u64> = self.members.iter().map(|member| member.id).collect();
        if ids.is_empty() || ids.contains(&0) || ids.len() != self.members.len() {
            return Err(Rejection::Malformed("initial members need unique ids").into());
        }
        table::put_cluster_id(batch, ClusterId(self.cluster_id));
        for member in self.members {
            table::put(batch, &MemberRow { member, incarnation: None });
        }
        Ok(Effects::members_changed())
    }
}

impl Replicated for MemberAdd {
    const INFO: CommandInfo = CommandInfo::cluster(None);

    fn apply(self, State { batch, .. }: State<'_, '_>) -> Result<Effects, ApplyError> {
        let member = self.member.filter(|member| member.id != 0);
        let member = member.ok_or(Rejection::Malformed("member has no id"))?;
        read(batch)?.check_add(&member, self.max_learners, self.strict)?;
        put_member(batch, MemberRow { member, incarnation: None })
    }
}

impl Replicated for MemberRemoveRequest {
    const INFO: CommandInfo = CommandInfo::cluster(None);

    fn apply(self, State { batch, .. }: State<'_, '_>) -> Result<Effects, ApplyError> {
        let id = MemberId(self.id);
        let row = read(batch)?.check_remove(id)?.clone();
        table::remove(batch, &row);
        members_reply(batch, row.member)
    }
}

impl Replicated for MemberUpdateRequest {
    const INFO: CommandInfo = CommandInfo::cluster(None);

    fn apply(self, State { batch, .. }: State<'_, '_>) -> Result<Effects, ApplyError> {
        let members = read(batch)?;
        let mut row = members.check_update(MemberId(self.id), &self.peer_ur_ls)?.clone();
        row.member.peer_ur_ls = self.peer_ur_ls;
        put_member(batch, row)
    }
}

impl Replicated for MemberPromoteRequest {
    const INFO: CommandInfo = CommandInfo::cluster(None);

    fn apply(self, State { batch, .. }: State<'_, '_>) -> Result<Effects, ApplyError> {
        let mut row = read(batch)?.check_promote(MemberId(self.id))?.clone();
        row.member.is_learner = false;
        put_member(batch, row)
    }
}

/// A member publishes its attributes on every start, so this is usually a no-op.
impl Replicated for MemberPublish {
    const INFO: CommandInfo = CommandInfo::cluster(Some(RequestKind::ClusterMemberAttrSet));

    fn apply(self, State { batch, .. }: State<'_, '_>) -> Result<Effects, ApplyError> {
        let members = read(batch)?;
        let id = MemberId(self.id);
        let labels = self.labels.unwrap_or_default();
        let before = members.check_publish(id, self.incarnation, labels.role())?;
        history::on_member_start(batch, &members, self.incarnation)?;
        if let Some(identity) = &self.history {
            history::put(batch, identity);
        }
        let mut row = before.clone();
        row.member.name = self.name;
        row.member.client_ur_ls = self.client_urls;
        row.incarnation = Some(self.incarnation);
        let relabeled = labels != *members.labels(id);
        let members_changed = row != *before || relabeled;
        table::put(batch, &row);
        if relabeled {
            table::put_labels(batch, id, &labels);
        }
        Ok(Effects { members_changed, ..Effects::done() })
    }
}

/// Removes no member itself: the leader does that step by step, as far as it is safe.
impl Replicated for WantedSet {
    const INFO: CommandInfo =
        CommandInfo { format: Format::WANTED_MEMBERS, ..CommandInfo::cluster(None) };

    fn apply(self, State { batch, .. }: State<'_, '_>) -> Result<Effects, ApplyError> {
        table::put_wanted(batch, &self);
        Ok(Effects::members_changed())
    }
}

/// Reduces the membership to a single voter. Idempotent.
impl Replicated for ForceNewCluster {
    const INFO: CommandInfo = CommandInfo::cluster(None);

    fn apply(self, State { batch, head, index, .. }: State<'_, '_>) -> Result<Effects, ApplyError> {
        let member = self.member.filter(|member| member.id != 0);
        let member = member.ok_or(Rejection::Malformed("member has no id"))?;
        let recovery = self.recovery.as_ref().map(NewEpoch::from_wire).transpose()?;
        let members = Members::read(batch)?;
        let id = MemberId(member.id);
        let origin = Origin::ForcedRecovery.into();
        let revision = head.revision.get();
        let compaction = match recovery {
            Some(recovery) => recovery.begin(batch, head, &members, id)?,
            None => {
                if members.cluster.is_none() {
                    table::put_cluster_id(batch, ClusterId(self.cluster_id));
                }
                None
            }
        };
        if self.history_id != 0 {
            let child = HistoryIdentity {
                id: self.history_id,
                origin,
                revision,
                index,
                ..Default::default()
            };
            history::branch(batch, child)?;
        }
        for other in members.rows.iter().filter(|row| row.member.id != id.0) {
            table::remove(batch, other);
        }
        let existing = members.get(id).or_else(|| members.removed(id)).cloned();
        let mut row = existing.unwrap_or(MemberRow { member, incarnation: None });
        row.member.is_learner = false;
        table::readmit(batch, &row);
        let reply = compaction.map_or(Reply::Done, Reply::Compact);
        Ok(Effects { reply, members_changed: true, ..Effects::done() })
    }
}

fn read(batch: &Batch<'_>) -> Result<Members, ApplyError> {
    let members = Members::read(batch)?;
    if members.cluster.is_none() {
        return Err(Rejection::Malformed("cluster is not bootstrapped").into());
    }
    Ok(members)
}

fn put_member(batch: &mut Batch<'_>, row: MemberRow) -> Result<Effects, ApplyError> {
    table::put(batch, &row);
    members_reply(batch, row.member)
}

fn members_reply(batch: &Batch<'_>, member: Member) -> Result<Effects, ApplyError> {
    let members = Members::read(batch)?.list();
    let reply = Reply::Members { member, members };
    Ok(Effects { reply, members_changed: true, ..Effects::done() })
}
