//! Where members are when they are not where the membership list has them.
//!
//! A member that was given another address says so to the others, over the connections that it
//! makes itself, and they look for it there. Once one of them has reached it, the member has the
//! list changed; not before, and never over a change that was made meanwhile. The same messages
//! reveal two processes that run on copies of one member's data.

use std::{collections::BTreeMap, fmt, io, sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use crate::{
    membership::Members,
    node::{
        Ended, Error, Options,
        membership::{Membership, provisional},
        peer_rpc::{request, versions::Programs},
    },
    raft::{PeerError, Raft},
};
use base::{
    network::PeerUrl,
    proto::peer::{Arrived, ArrivedReply},
    sync::watch,
    types::MemberId,
};

/// How often a member looks for new connections to others.
const TURN: Duration = Duration::from_millis(250);

/// How long a member that has moved waits before it asks again whether it was reached.
const ASK_AGAIN: Duration = Duration::from_secs(1);

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a further address of a member may take to answer; leaves time to say so.
const KNOCK_TIMEOUT: Duration = Duration::from_secs(1);

const IS_COPY: &str = "another process runs as this member, on a copy of its data directory; the \
                       one that was there first goes on";

/// What flags say of where members are. Parts that were not set are empty: a default says nothing.
#[derive(Clone, Default)]
pub struct Advertised {
    /// `--initial-advertise-peer-urls`.
    pub urls: Vec<String>,
    /// They differ from those that were noted last.
    pub are_new: bool,
    /// `--initial-cluster`: the peer URLs by name.
    pub cluster: Vec<(String, Vec<String>)>,
    /// Notes, durably, that the list is newer than `urls`.
    pub note: Option<Note>,
}

pub(crate) type Note = Arc<dyn Fn(&[String]) -> io::Result<()> + Send + Sync>;

impl fmt::Debug for Advertised {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}, new: {}, with {:?}", self.urls, self.are_new, self.cluster)
    }
}

/// Answers members that say where they are. Clones share everything.
#[derive(Clone)]
pub(crate) struct Whereabouts {
    raft: Raft,
    programs: Programs,
}

impl Whereabouts {
    pub(crate) fn new(raft: &Raft, programs: &Programs) -> Whereabouts {
        Whereabouts { raft: raft.clone(), programs: programs.clone() }
    }

    /// A member has started, or this one was not connected to it before.
    pub(crate) async fn arrived(&self, from: MemberId, arrived: Arrived) -> ArrivedReply {
        // The process that is reached where the member is known to be was there first.
        let there = match self.raft.connected_since(from) {
            Some(_) => self.programs.run_of(from).await,
            None => None,
        };
        if there.is_some_and(|run| run != arrived.run) {
            warn!(member = %from, "two processes run as one member, on copies of its data");
            return ArrivedReply { is_copy: true, ..ArrivedReply::default() };
        }
        let urls: Vec<_> = arrived.peer_urls.iter().filter_map(|url| url.parse().ok()).collect();
        if !urls.is_empty() {
            self.raft.seek_at(from, urls.clone());
        }
        ArrivedReply { is_copy: false, reached_at: self.reached(from, &urls).await }
    }

    /// Those of the URLs at which a member answers; none unless it has left the listed ones.
    async fn reached(&self, member: MemberId, urls: &[PeerUrl]) -> Vec<String> {
        let Some(found) = &self.raft.found_at(member) else { return Vec::new() };
        let tries = urls.iter().map(|url| async move {
            let answers = timeout(KNOCK_TIMEOUT, self.raft.peers().answers_at(member, url));
            (url == found || answers.await == Ok(true)).then(|| url.to_string())
        });
        join_all(tries).await.into_iter().flatten().collect()
    }
}

/// An attempt to tell a member where this one is.
struct Told {
    /// When the connection was made.
    connection: Instant,
    at: Instant,
    is_answered: bool,
}

/// This member's part.
pub(crate) struct Traveller {
    raft: Raft,
    membership: Membership,
    members: watch::Receiver<Arc<Members>>,
    advertised: Advertised,
    /// Differs from that of every other process that is this member.
    run: u64,
    ended: watch::Sender<Option<Ended>>,
}

impl Traveller {
    pub(crate) fn new(
        options: &Options,
        membership: &Membership,
        members: &watch::Receiver<Arc<Members>>,
        ended: &watch::Sender<Option<Ended>>,
    ) -> Traveller {
        Traveller {
            raft: membership.raft.clone(),
            membership: membership.clone(),
            members: members.clone(),
            advertised: options.advertised.clone(),
            run: options.epoch,
            ended: ended.clone(),
        }
    }

    /// Tells each other member that is reached, until Raft has ended.
    pub(crate) async fn run(self) {
        self.seek();
        // What the list had when this process started. A change that comes later counts.
        let listed = self.listed();
        let mut told: BTreeMap<MemberId, Told> = BTreeMap::new();
        let mut has_moved = self.advertised.are_new;
        let mut trouble = None;
        while !self.raft.is_stopped() {
            sleep(TURN).await;
            if self.is_listed() || self.listed() != listed {
                // From now on the flags are older than the list.
                self.note();
                has_moved = false;
            }
            let is_due = |id: &MemberId| {
                let since = self.raft.connected_since(*id)?;
                let before = told.get(id).filter(|told| told.connection == since);
                let rests =
                    |told: &Told| told.is_answered && !has_moved || told.at.elapsed() < ASK_AGAIN;
                (!before.is_some_and(rests)).then_some((*id, since))
            };
            let due: Vec<_> = self.others().iter().filter_map(is_due).collect();
            let answers = due.iter().map(|(id, _)| self.tell(*id));
            let answers = join_all(answers).await;
            for ((id, connection), answer) in due.into_iter().zip(&answers) {
                let (at, is_answered) = (Instant::now(), answer.is_ok());
                told.insert(id, Told { connection, at, is_answered });
            }
            let answers: Vec<ArrivedReply> = answers.into_iter().flatten().flatten().collect();
            if answers.iter().any(|answer| answer.is_copy) {
                self.ended.send_replace(Some(Ended::Failed(IS_COPY.to_owned())));
                return;
            }
            let reached = self.reached(&answers);
            let changed = match has_moved && !reached.is_empty() {
                true => self.change_list(&listed, &reached).await,
                false => self.correct_spelling().await,
            };
            if let Err(error) = changed
                && trouble.as_ref() != Some(&error)
            {
                warn!(%error, "the membership list does not take this member's new address yet");
                trouble = Some(error);
            }
        }
    }

    /// Has the others looked for where flags have them, as long as they are not found where the
    /// list has them: all members may have moved.
    fn seek(&self) {
        let members = self.members.borrow();
        for (name, urls) in &self.advertised.cluster {
            let named = members.rows.iter().filter(|row| row.member.name == *name);
            for row in named {
                // Further addresses are kept only for a known member, and the task that makes
                // members known may not have run yet.
                super::publish::set_addresses(self.raft.peers(), &row.member);
                let urls = urls.iter().filter_map(|url| url.parse().ok()).collect();
                self.raft.seek_at(MemberId(row.member.id), urls);
            }
        }
    }

    /// `None` from an older release, which does not know the question.
    async fn tell(&self, member: MemberId) -> Result<Option<ArrivedReply>, PeerError> {
        let arrived = Arrived { run: self.run, peer_urls: self.advertised.urls.clone() };
        match request::ask(self.raft.peers(), member, arrived, ANSWER_TIMEOUT).await {
            Ok(reply) => Ok(Some(reply)),
            Err(PeerError::Failed(_) | PeerError::WrongReply) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The advertised URLs at which some member has reached this one.
    fn reached(&self, answers: &[ArrivedReply]) -> Vec<String> {
        let reached: Vec<_> = answers.iter().flat_map(|it| places(&it.reached_at)).collect();
        let is_reached = |url: &&String| url.parse().is_ok_and(|url| reached.contains(&url));
        self.advertised.urls.iter().filter(is_reached).cloned().collect()
    }

    async fn change_list(&self, from: &[String], to: &[String]) -> Result<(), Error> {
        // Noted first: if the list is changed again right after, a restart must not change it back.
        self.note();
        // Otherwise the list was changed meanwhile, which will be seen here, too.
        if self.membership.relocate(from, to).await? {
            info!(
                local_member_id = %self.raft.id(), from = from.join(","), to = to.join(","),
                "this member has moved, and was reached at its new address"
            );
            for url in self.advertised.urls.iter().filter(|url| !to.contains(url)) {
                warn!(url, "no member reached this one at this URL; `member update` can list it");
            }
        }
        Ok(())
    }

    /// Completes a swap of addresses, even one that an earlier process began.
    async fn correct_spelling(&self) -> Result<(), Error> {
        let listed = self.listed();
        let usual = |url: &String| {
            self.advertised.urls.iter().find(|own| provisional(own) == *url).unwrap_or(url).clone()
        };
        let corrected: Vec<String> = listed.iter().map(usual).collect();
        if corrected != listed {
            self.membership.relocate(&listed, &corrected).await?;
        }
        Ok(())
    }

    fn note(&self) {
        if let Some(note) = &self.advertised.note
            && let Err(error) = note(&self.advertised.urls)
        {
            warn!(%error, "cannot note this member's address");
        }
    }

    fn others(&self) -> Vec<MemberId> {
        let members = self.members.borrow();
        let ids = members.rows.iter().map(|row| MemberId(row.member.id));
        ids.filter(|id| *id != self.raft.id()).collect()
    }

    /// Where the list has this member.
    fn listed(&self) -> Vec<String> {
        let members = self.members.borrow();
        members.get(self.raft.id()).map(|row| row.member.peer_ur_ls.clone()).unwrap_or_default()
    }

    fn is_listed(&self) -> bool {
        let listed = places(&self.listed());
        !self.advertised.urls.is_empty() && listed == places(&self.advertised.urls)
    }
}

fn places(urls: &[String]) -> Vec<PeerUrl> {
    let mut places: Vec<PeerUrl> = urls.iter().filter_map(|url| url.parse().ok()).collect();
    places.sort_by_key(ToString::to_string);
    places
}
