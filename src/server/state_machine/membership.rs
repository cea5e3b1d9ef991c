//! Cluster bootstrap and membership commands.

use std::collections::BTreeSet;

use super::{
    Failure, Rejection, Reply,
    apply::Effects,
    command::{About, Replicated, State},
    recovery::Next,
};
use crate::{
    membership::{Members, Row, history, table},
    storage::Batch,
};
use base::{
    proto::{
        care::{HistoryIdentity, history_identity::Origin},
        command::{Bootstrap, ForceNewCluster, MemberAdd, MemberPublish},
        etcdserverpb::{Member, MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest},
    },
    types::{ClusterId, MemberId, RequestKind},
};

/// Every initial member may propose this; only the first proposal takes effect.
impl Replicated for Bootstrap {
    const ABOUT: About = About::cluster(None);

    fn carry_out(self, State { batch, .. }: State<'_, '_>) -> Result<Effects, Failure> {
        if Members::read(batch)?.cluster.is_some() {
            return Ok(Effects::done());
        }
        let ids: BTreeSet<u64> = self.members.iter().map(|member| member.id).collect();
        if ids.is_empty() || ids.contains(&0) || ids.len() != self.members.len() {
            return Err(Rejection::Malformed("initial members need unique ids").into());
        }
        table::put_cluster(batch, ClusterId(self.cluster_id));
        for member in self.members {
            table::put(batch, &Row { member, incarnation: None });
        }
        Ok(Effects::of_members())
    }
}

impl Replicated for MemberAdd {
    const ABOUT: About = About::cluster(None);

    fn carry_out(self, State { batch, .. }: State<'_, '_>) -> Result<Effects, Failure> {
        let member = match self.member {
            Some(member) if member.id != 0 => member,
            Some(_) | None => return Err(Rejection::Malformed("member has no id").into()),
        };
        read(batch)?.check_add(&member, self.max_learners, self.strict)?;
        change(batch, Row { member, incarnation: None })
    }
}

impl Replicated for MemberRemoveRequest {
    const ABOUT: About = About::cluster(None);

    fn carry_out(self, State { batch, .. }: State<'_, '_>) -> Result<Effects, Failure> {
        let id = MemberId(self.id);
        let row = read(batch)?.check_remove(id)?.clone();
        table::remove(batch, &row);
        changed(batch, row.member)
    }
}

impl Replicated for MemberUpdateRequest {
    const ABOUT: About = About::cluster(None);

    fn carry_out(self, State { batch, .. }: State<'_, '_>) -> Result<Effects, Failure> {
        let members = read(batch)?;
        let mut row = members.check_update(MemberId(self.id), &self.peer_ur_ls)?.clone();
        row.member.peer_ur_ls = self.peer_ur_ls;
        change(batch, row)
    }
}

impl Replicated for MemberPromoteRequest {
    const ABOUT: About = About::cluster(None);

    fn carry_out(self, State { batch, .. }: State<'_, '_>) -> Result<Effects, Failure> {
        let mut row = read(batch)?.check_promote(MemberId(self.id))?.clone();
        row.member.is_learner = false;
        change(batch, row)
    }
}

/// A member publishes its attributes on every start, so this is usually a no-op.
impl Replicated for MemberPublish {
    const ABOUT: About = About::cluster(Some(RequestKind::ClusterMemberAttrSet));

    fn carry_out(self, State { batch, .. }: State<'_, '_>) -> Result<Effects, Failure> {
        let members = read(batch)?;
        let id = MemberId(self.id);
        let labels = self.labels.unwrap_or_default();
        let before = members.check_publish(id, self.incarnation, labels.role())?;
        history::member_started(batch, &members, self.incarnation)?;
        if let Some(begun) = &self.history {
            history::put(batch, begun);
        }
        let mut row = before.clone();
        row.member.name = self.name;
        row.member.client_ur_ls = self.client_urls;
        row.incarnation = Some(self.incarnation);
        let moved = labels != *members.labels(id);
        let members_changed = row != *before || moved;
        table::put(batch, &row);
        if moved {
            table::put_labels(batch, id, &labels);
        }
        Ok(Effects { members_changed, ..Effects::done() })
    }
}

/// Reduces the membership to a single voter. Idempotent.
impl Replicated for ForceNewCluster {
    const ABOUT: About = About::cluster(None);

    fn carry_out(
        self,
        State { batch, head, index, .. }: State<'_, '_>,
    ) -> Result<Effects, Failure> {
        let member = match self.member {
            Some(member) if member.id != 0 => member,
            Some(_) | None => return Err(Rejection::Malformed("member has no id").into()),
        };
        let next = self.recovery.as_ref().map(Next::read).transpose()?;
        let (members, id) = (Members::read(batch)?, MemberId(member.id));
        let (origin, revision) = (Origin::ForcedRecovery.into(), head.revision.get());
        let compacted = match next {
            Some(next) => next.begin(batch, head, (&members, id))?,
            None => {
                if members.cluster.is_none() {
                    table::put_cluster(batch, ClusterId(self.cluster_id));
                }
                None
            }
        };
        if self.history_id != 0 {
            history::branch(
                batch,
                HistoryIdentity { id: self.history_id, origin, parent: 0, revision, index },
            )?;
        }
        for other in members.rows.iter().filter(|row| row.member.id != id.0) {
            table::remove(batch, other);
        }
        let known = members.get(id).or_else(|| members.removed(id)).cloned();
        let mut row = known.unwrap_or(Row { member, incarnation: None });
        row.member.is_learner = false;
        table::readmit(batch, &row);
        let reply = compacted.map_or(Reply::Done, Reply::Compact);
        Ok(Effects { reply, members_changed: true, ..Effects::done() })
    }
}

fn read(batch: &Batch<'_>) -> Result<Members, Failure> {
    let members = Members::read(batch)?;
    if members.cluster.is_none() {
        return Err(Rejection::Malformed("cluster is not bootstrapped").into());
    }
    Ok(members)
}

fn change(batch: &mut Batch<'_>, row: Row) -> Result<Effects, Failure> {
    table::put(batch, &row);
    changed(batch, row.member)
}

fn changed(batch: &Batch<'_>, member: Member) -> Result<Effects, Failure> {
    let members = Members::read(batch)?.list();
    let reply = Reply::Members { member, members };
    Ok(Effects { reply, members_changed: true, ..Effects::done() })
}
