//! Automatic member joins. A joining member repeats its request, first through any member's peer
//! port and later as a learner. For each request the leader takes one step, derived from the
//! current membership (`rules.rs`), so a new leader can take over at any point.

mod rules;

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use sha2::{Digest, Sha256};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use self::rules::{Seen, Step};
use crate::{
    membership::{Members, Role},
    node::{
        Error, Freshness,
        admin::{ANSWER_TIMEOUT, Care, Reception},
        leadership::while_leading,
    },
    raft::transport::post_join,
};
use base::{
    network::{Network, PeerUrl, Tls},
    proto::{
        care::{JoinAnswer, JoinAsked, care_asked::Question},
        command::{MemberAdd, command::Operation},
        etcdserverpb::{Member, MemberPromoteRequest, MemberRemoveRequest},
    },
    telemetry::METERS,
    types::{ClusterId, Identity, MemberId},
};

/// Interval between join requests.
const ASK_AGAIN: Duration = Duration::from_millis(200);

const LEARNER_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Timeout for one step on the leader. Must fit within the peer port's HTTP timeout.
const STEP_TIMEOUT: Duration = Duration::from_secs(4);

/// Election timeouts within which a member that was allowed to leave shows as disconnected.
const LEAVING_ELECTIONS: u32 = 3;

/// Authentication required to join through this member.
#[derive(Clone, Debug, Default)]
pub struct Admits {
    /// Whether the peer ports require a certificate from the peer CA.
    pub by_certificate: bool,
    /// The join token, hashed by [`JoinPolicy::digest`].
    pub token: Option<Bytes>,
}

/// The leader's recent join and leave decisions.
#[derive(Default)]
pub(crate) struct Memory {
    /// When a voter was last removed, and the member that replaced it.
    replaced: Option<(Instant, MemberId)>,
    left: Option<(Instant, MemberId)>,
    /// Time and term of the first leave request in this term.
    asked: Option<(Instant, u64)>,
}

impl Admits {
    /// Returns the hash that represents `token` in a join request.
    pub fn digest(token: &[u8]) -> Bytes {
        Bytes::copy_from_slice(&Sha256::digest(token))
    }

    fn check(&self, shown: &[u8]) -> Result<(), String> {
        // Hash both again so that the comparison's timing leaks nothing.
        let is_right = |token: &Bytes| Admits::digest(token) == Admits::digest(shown);
        match &self.token {
            Some(token) if is_right(token) => Ok(()),
            Some(_) => Err("--join-token-file does not match the members' token".to_owned()),
            None if self.by_certificate => Ok(()),
            None => Err("the contacted member has neither --peer-trusted-ca-file nor \
                 --join-token-file, and rejects all joins"
                .to_owned()),
        }
    }
}

/// Sends join requests to `urls` in turn until this member is added. Retries indefinitely.
pub async fn ask_to_join(
    network: &dyn Network,
    tls: Option<&Tls>,
    urls: &[PeerUrl],
    asked: &JoinAsked,
) -> Identity {
    let (question, member) = (asked.encode_to_vec(), MemberId(asked.id));
    let mut said = vec![String::new(); urls.len()];
    loop {
        for (url, said) in urls.iter().zip(&mut said) {
            let answer = post_join(network, tls, url, &question).await;
            let why = match answer
                .and_then(|it| JoinAnswer::decode(it).map_err(|it| it.to_string()))
            {
                Ok(JoinAnswer { cluster_id: 0, waiting }) => waiting,
                Ok(answer) => return Identity { cluster: ClusterId(answer.cluster_id), member },
                Err(why) => why,
            };
            if std::mem::replace(said, why) != *said {
                warn!(%url, why = *said, "waiting to join");
            }
        }
        sleep(ASK_AGAIN).await;
    }
}

impl Reception {
    /// Handles an encoded join request from the peer port and returns the encoded response.
    pub(crate) async fn join(&self, asked: Bytes) -> Bytes {
        let answer = async {
            let care = self.care().ok_or_else(|| Error::Stopped.to_string())?;
            let asked = JoinAsked::decode(asked).map_err(|error| error.to_string())?;
            care.parts().options.admits.check(&asked.token)?;
            care.ask_leader_to_admit(JoinAsked { token: Bytes::new(), ..asked }).await
        };
        let answer = answer.await.unwrap_or_else(|waiting| JoinAnswer { cluster_id: 0, waiting });
        answer.encode_to_vec().into()
    }
}

impl Care {
    /// Repeats the join request as a learner until this member has its final role.
    pub(crate) async fn become_voter(&self) {
        let (parts, mut said, mut has_asked) = (self.parts(), String::new(), false);
        let own = parts.identity.member;
        while parts.options.joins && !parts.raft.is_stopped() {
            if let Some(row) = self.members().get(own).filter(|row| row.incarnation.is_some()) {
                if !row.member.is_learner && !has_asked {
                    return;
                }
                has_asked = true;
                let asked = parts.labels.to_join(own, &parts.name, row.member.peer_ur_ls.clone());
                let why =
                    self.ask_leader_to_admit(asked).await.map_or_else(|why| why, |it| it.waiting);
                if why.is_empty() {
                    // Only then can the cluster tolerate the loss of another member.
                    parts.raft.until_voter(own, parts.labels.role() != Role::Read).await;
                    return info!("finished joining the cluster");
                }
                if std::mem::replace(&mut said, why) != said {
                    info!(why = said, "waiting for promotion");
                }
            }
            sleep(ASK_AGAIN).await;
        }
    }

    /// Removes learners that became unreachable while joining. Runs until Raft stops.
    pub(crate) async fn remove_dead_learners(&self) {
        let mut turns = while_leading::<()>(&self.parts().raft);
        while turns.after(LEARNER_CHECK_INTERVAL).await.is_some() {
            let (memory, members) = (self.0.admissions.lock().await, self.members());
            if rules::dead_learner(&members, &self.seen(&members, &memory)).is_none() {
                continue;
            }
            // Recheck, because a previous leader may have promoted the learner.
            let Ok(members) = self.members_as_leader().await else { continue };
            if let Some(id) = rules::dead_learner(&members, &self.seen(&members, &memory)) {
                warn!(member = %id, name = members.name(id), "removing a learner that stopped joining");
                let remove = Operation::MemberRemove(MemberRemoveRequest { id: id.0 });
                if let Err(error) = self.parts().proposer.command(remove).await {
                    warn!(member = %id, %error, "failed to remove a learner");
                }
            }
        }
    }

    async fn ask_leader_to_admit(&self, asked: JoinAsked) -> Result<JoinAnswer, String> {
        let leader = (*self.parts().raft.leader().borrow()).ok_or("the cluster has no leader")?;
        let answer = self.ask(leader, Question::Join(asked), STEP_TIMEOUT).await;
        Ok(answer.map_err(|why| format!("the leader: {why}"))?.join.unwrap_or_default())
    }

    /// Executes the next step for a joining member. Leader only.
    pub(crate) async fn admit(&self, asked: &JoinAsked) -> Result<JoinAnswer, Error> {
        let mut memory = self.0.admissions.lock().await;
        let members = self.members_as_leader().await?;
        let (id, name, parts) = (MemberId(asked.id), &asked.name, self.parts());
        let mut is_listed = members.get(id).is_some();
        let waiting = match rules::next(asked, &members, &self.seen(&members, &memory)) {
            Step::Wait(why) => why,
            Step::Done => String::new(),
            Step::Remove(old) => {
                let old_name = members.name(old);
                warn!(member = %old, name = old_name, by = %id, "replacing member with joining member");
                parts
                    .proposer
                    .command(Operation::MemberRemove(MemberRemoveRequest { id: old.0 }))
                    .await?;
                METERS.care.replaced.inc();
                if members.votes(old) {
                    memory.replaced = Some((Instant::now(), id));
                }
                format!("{old_name} is being removed")
            }
            Step::Add => {
                let (name, peer_ur_ls) = (name.clone(), asked.peer_urls.clone());
                info!(member = %id, name, "adding joining member as a learner");
                let member =
                    Member { id: id.0, name, peer_ur_ls, is_learner: true, ..Member::default() };
                // The join rules already allow only one learner at a time.
                let add = MemberAdd { member: Some(member), max_learners: u64::MAX, strict: false };
                parts.proposer.command(Operation::MemberAdd(add)).await?;
                is_listed = true;
                rules::CATCHING_UP.to_owned()
            }
            Step::Promote => {
                info!(member = %id, name, "promoting joined member");
                parts
                    .proposer
                    .command(Operation::MemberPromote(MemberPromoteRequest { id: id.0 }))
                    .await?;
                String::new()
            }
        };
        Ok(JoinAnswer { cluster_id: if is_listed { parts.identity.cluster.0 } else { 0 }, waiting })
    }

    /// Decides on the leader whether a corrupt member may discard its data. If approved, the member
    /// does so immediately.
    pub(crate) async fn let_leave(&self, member: MemberId) -> Result<(), Error> {
        let mut memory = self.0.admissions.lock().await;
        let (members, raft) = (self.members_as_leader().await?, &self.parts().raft);
        let refused = |why: &str| Err(Error::Refused(why.to_owned()));
        if self.is_damaged() {
            return refused("the leader's data is corrupt");
        }
        rules::may_leave(member, &members, &self.seen(&members, &memory))
            .map_err(Error::Refused)?;
        // Wait one election timeout per term, so that a member approved by the previous leader has
        // left.
        let (term, election) = (raft.leadership().borrow().term, raft.timing().election);
        memory.asked.take_if(|(_, of)| *of != term);
        let (asked, _) = *memory.asked.get_or_insert((Instant::now(), term));
        let is_other = |(at, id): (Instant, MemberId)| {
            id != member && at.elapsed() < election * LEAVING_ELECTIONS
        };
        if asked.elapsed() < election || memory.left.is_some_and(is_other) {
            return refused("another member may be leaving");
        }
        let all = self.status().await;
        let is_other = |it: &base::proto::care::MemberCare| {
            (&it.release, it.format) != (&all[0].release, all[0].format)
        };
        let connected = members.ids().filter(|id| self.is_connected(*id)).count();
        if all.len() < connected || all.iter().any(is_other) {
            return refused("cannot confirm that all members run the same release");
        }
        warn!(%member, name = members.name(member), "allowing corrupt member to discard its data");
        memory.left = Some((Instant::now(), member));
        Ok(())
    }

    /// Returns the membership from a linearizable read. Fails unless this member is a non-witness
    /// leader.
    async fn members_as_leader(&self) -> Result<Members, Error> {
        let parts = self.parts();
        let view =
            tokio::time::timeout(ANSWER_TIMEOUT * 2, parts.reader.view(Freshness::Linearizable));
        let members = view.await.map_err(|_| Error::Timeout)??.members()?;
        match parts.raft.leads() && parts.labels.role() != Role::Witness {
            true => Ok(members),
            false => Err(Error::NotLeader),
        }
    }

    fn seen(&self, members: &Members, memory: &Memory) -> Seen {
        let (raft, settings) = (&self.parts().raft, self.parts().settings);
        let silent = members.ids().filter(|id| !self.is_connected(*id));
        let is_recent = |(at, _): &(Instant, _)| at.elapsed() < settings.join_replace_interval;
        Seen {
            silent: silent.map(|id| (id, raft.silent_for(id))).collect(),
            in_step: raft.caught_up(),
            voters: raft.voters(),
            is_changing: raft.is_joint()
                || raft.participants().borrow().iter().any(|id| members.get(*id).is_none()),
            replaced_for: memory.replaced.map(|(_, id)| id),
            may_replace: memory.replaced.filter(is_recent).is_none(),
            election: raft.timing().election,
            replace_after: settings.join_replace_after,
        }
    }
}
