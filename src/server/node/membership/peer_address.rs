//! Peer address changes: finds members that are no longer at their listed address.
//!
//! A member with a new address announces it over its outgoing connections, and its peers dial it
//! there. The member updates the membership list only after a peer has reached it, and never
//! overwrites a concurrent change. The same messages detect two processes that run on copies of one
//! data directory.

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

/// Interval between checks for new peer connections.
const TURN: Duration = Duration::from_millis(250);

/// Delay before a member with a new address repeats its announcement.
const ASK_AGAIN: Duration = Duration::from_secs(1);

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for probing an additional address. Leaves time to respond within [`PEER_TIMEOUT`].
const KNOCK_TIMEOUT: Duration = Duration::from_secs(1);

const IS_COPY: &str = "another process runs as this member, on a copy of its data directory; the \
     process that connected first keeps running";

/// Member addresses from the flags. Unset flags are left empty, as defaults carry no information.
#[derive(Clone, Default)]
pub struct Advertised {
    /// `--initial-advertise-peer-urls`.
    pub urls: Vec<String>,
    /// True if `urls` differ from the URLs persisted last.
    pub are_new: bool,
    /// `--initial-cluster`: the peer URLs by name.
    pub cluster: Vec<(String, Vec<String>)>,
    /// Durably records that the membership list supersedes `urls`.
    pub note: Option<Note>,
}

pub(crate) type Note = Arc<dyn Fn(&[String]) -> io::Result<()> + Send + Sync>;

impl fmt::Debug for Advertised {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}, new: {}, with {:?}", self.urls, self.are_new, self.cluster)
    }
}

/// Handles address announcements from peers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Whereabouts {
    raft: Raft,
    programs: Programs,
}

impl Whereabouts {
    pub(crate) fn new(raft: &Raft, programs: &Programs) -> Whereabouts {
        Whereabouts { raft: raft.clone(), programs: programs.clone() }
    }

    /// Handles the announcement that a peer sends after starting or reconnecting.
    pub(crate) async fn arrived(&self, from: MemberId, arrived: Arrived) -> ArrivedReply {
        // Of two processes, the one at the member's known address wins.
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

    /// Returns the `urls` at which `member` responds. Empty unless it has left its listed address.
    async fn reached(&self, member: MemberId, urls: &[PeerUrl]) -> Vec<String> {
        let Some(found) = &self.raft.found_at(member) else { return Vec::new() };
        let tries = urls.iter().map(|url| async move {
            let answers = timeout(KNOCK_TIMEOUT, self.raft.peers().answers_at(member, url));
            (url == found || answers.await == Ok(true)).then(|| url.to_string())
        });
        join_all(tries).await.into_iter().flatten().collect()
    }
}

/// The last announcement sent to a peer.
struct Told {
    /// The time at which the connection was established, which identifies it.
    connection: Instant,
    at: Instant,
    is_answered: bool,
}

/// Announces this member's address to its peers and updates the membership list.
pub(crate) struct Traveller {
    raft: Raft,
    membership: Membership,
    members: watch::Receiver<Arc<Members>>,
    advertised: Advertised,
    /// The process epoch, unique among all processes of this member.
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

    /// Sends an announcement to each connected peer, until Raft stops.
    pub(crate) async fn run(self) {
        self.seek();
        // The listed URLs at startup. Any later change to the list overrides the flags.
        let listed = self.listed();
        let mut told: BTreeMap<MemberId, Told> = BTreeMap::new();
        let mut has_moved = self.advertised.are_new;
        let mut trouble = None;
        while !self.raft.is_stopped() {
            sleep(TURN).await;
            if self.is_listed() || self.listed() != listed {
                // From now on, the list supersedes the flags.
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
                warn!(%error, "failed to update this member's peer URLs; retrying");
                trouble = Some(error);
            }
        }
    }

    /// Registers the `--initial-cluster` addresses as fallbacks for peers that are unreachable at
    /// their listed address. All members may have changed address at once.
    fn seek(&self) {
        let members = self.members.borrow();
        for (name, urls) in &self.advertised.cluster {
            let named = members.rows.iter().filter(|row| row.member.name == *name);
            for row in named {
                // The transport keeps fallbacks only for registered peers, and the task that
                // registers them may not have run yet.
                super::publish::set_addresses(self.raft.peers(), &row.member);
                let urls = urls.iter().filter_map(|url| url.parse().ok()).collect();
                self.raft.seek_at(MemberId(row.member.id), urls);
            }
        }
    }

    /// Sends an announcement. Returns `None` if the peer's release does not support it.
    async fn tell(&self, member: MemberId) -> Result<Option<ArrivedReply>, PeerError> {
        let arrived = Arrived { run: self.run, peer_urls: self.advertised.urls.clone() };
        match request::ask(self.raft.peers(), member, arrived, ANSWER_TIMEOUT).await {
            Ok(reply) => Ok(Some(reply)),
            Err(PeerError::Failed(_) | PeerError::WrongReply) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the advertised URLs at which some peer has reached this member.
    fn reached(&self, answers: &[ArrivedReply]) -> Vec<String> {
        let reached: Vec<_> = answers.iter().flat_map(|it| places(&it.reached_at)).collect();
        let is_reached = |url: &&String| url.parse().is_ok_and(|url| reached.contains(&url));
        self.advertised.urls.iter().filter(is_reached).cloned().collect()
    }

    async fn change_list(&self, from: &[String], to: &[String]) -> Result<(), Error> {
        // Persist first: if the list changes again right after, a restart must not revert it.
        self.note();
        // `false` means a concurrent change to the list, which the main loop will observe.
        if self.membership.relocate(from, to).await? {
            info!(
                local_member_id = %self.raft.id(), from = from.join(","), to = to.join(","),
                "updated peer URLs after this member was reached at its new address"
            );
            for url in self.advertised.urls.iter().filter(|url| !to.contains(url)) {
                warn!(url, "no peer reached this member at this URL; use `member update` to add it");
            }
        }
        Ok(())
    }

    /// Completes an address swap, even one begun by an earlier process.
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
            warn!(%error, "failed to persist this member's address");
        }
    }

    fn others(&self) -> Vec<MemberId> {
        let members = self.members.borrow();
        let ids = members.rows.iter().map(|row| MemberId(row.member.id));
        ids.filter(|id| *id != self.raft.id()).collect()
    }

    /// Returns this member's peer URLs from the membership list.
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
