//! Peer address changes: finds members that are no longer at their listed address.
//!
//! A member with a new address announces it over its outgoing connections, and its peers dial it
//! there. The member updates the membership list only after a peer has reached it, and never
//! overwrites a concurrent change. The same messages detect two processes that run on copies of one
//! data directory.

use std::{collections::BTreeMap, fmt, io, sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::time::{Instant, timeout};
use tracing::{info, warn};

use crate::{
    ExitReason, Options,
    membership::{Membership, provisional},
};
use orrery_concurrency::watch;
use orrery_net::PeerUrl;
use orrery_proto::peer::{Announce, AnnounceReply};
use orrery_raft::{PeerError, Raft};
use orrery_requests::{
    Error,
    peer_rpc::{request, versions::PeerVersions},
};
use orrery_tables::membership::Members;
use orrery_types::MemberId;

/// Interval between checks for new peer connections.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Delay before a member with a new address repeats its announcement.
const RESEND_DELAY: Duration = Duration::from_secs(1);

const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for probing an additional address. Leaves time to respond within [`PEER_TIMEOUT`].
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

const DUPLICATE_PROCESS: &str = "another process runs as this member, on a copy of its data \
     directory; the process that connected first keeps running";

/// Member addresses from the flags. Unset flags are left empty, as defaults carry no information.
#[derive(Clone, Default)]
pub struct AdvertisedUrls {
    /// `--initial-advertise-peer-urls`.
    pub urls: Vec<String>,
    /// True if `urls` differ from the URLs persisted last.
    pub changed: bool,
    /// `--initial-cluster` or `--members`: the peer URLs by name.
    pub cluster: Vec<(String, Vec<String>)>,
    /// Durably records that the membership list supersedes `urls`.
    pub persist: Option<PersistUrls>,
}

pub(crate) type PersistUrls = Arc<dyn Fn(&[String]) -> io::Result<()> + Send + Sync>;

impl fmt::Debug for AdvertisedUrls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}, new: {}, with {:?}", self.urls, self.changed, self.cluster)
    }
}

/// Handles address announcements from peers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct PeerAddressResolver {
    raft: Raft,
    versions: PeerVersions,
}

impl PeerAddressResolver {
    pub(crate) fn new(raft: &Raft, versions: &PeerVersions) -> PeerAddressResolver {
        PeerAddressResolver { raft: raft.clone(), versions: versions.clone() }
    }

    /// Handles the announcement that a peer sends after starting or reconnecting.
    pub(crate) async fn on_announce(&self, from: MemberId, req: Announce) -> AnnounceReply {
        // Of two processes, the one at the member's known address wins.
        let existing = match self.raft.links().connected_since(from) {
            Some(_) => self.versions.run_id_of(from).await,
            None => None,
        };
        if existing.is_some_and(|run| run != req.run) {
            warn!(member = %from, "two processes run as one member, on copies of its data");
            return AnnounceReply { is_copy: true, ..AnnounceReply::default() };
        }
        let urls: Vec<_> = req.peer_urls.iter().filter_map(|url| url.parse().ok()).collect();
        if !urls.is_empty() {
            self.raft.links().set_fallback_urls(from, urls.clone());
        }
        AnnounceReply { is_copy: false, reached_at: self.probe_urls(from, &urls).await }
    }

    /// Returns the `urls` at which `member` responds. Empty unless it has left its listed address.
    async fn probe_urls(&self, member: MemberId, urls: &[PeerUrl]) -> Vec<String> {
        let Some(current) = &self.raft.links().discovered_url(member) else { return Vec::new() };
        let probes = urls.iter().map(|url| async move {
            let probe = timeout(PROBE_TIMEOUT, self.raft.peers().probe(member, url));
            (url == current || matches!(probe.await, Ok(Ok(())))).then(|| url.to_string())
        });
        join_all(probes).await.into_iter().flatten().collect()
    }
}

/// The last announcement sent to a peer.
struct Attempt {
    /// The time at which the connection was established, which identifies it.
    connection: Instant,
    sent_at: Instant,
    acked: bool,
}

/// Announces this member's address to its peers and updates the membership list.
pub(crate) struct AddressAnnouncer {
    raft: Raft,
    membership: Membership,
    members: watch::Receiver<Arc<Members>>,
    advertised: AdvertisedUrls,
    /// The process epoch, unique among all processes of this member.
    run: u64,
    exit: watch::Sender<Option<ExitReason>>,
}

impl AddressAnnouncer {
    pub(crate) fn new(
        options: &Options,
        membership: &Membership,
        members: &watch::Receiver<Arc<Members>>,
        exit: &watch::Sender<Option<ExitReason>>,
    ) -> AddressAnnouncer {
        AddressAnnouncer {
            raft: membership.raft.clone(),
            membership: membership.clone(),
            members: members.clone(),
            advertised: options.advertised.clone(),
            run: options.epoch,
            exit: exit.clone(),
        }
    }

    /// Sends an announcement to each connected peer, until Raft stops.
    pub(crate) async fn run(self) {
        self.add_fallbacks();
        // The listed URLs at startup. Any later change to the list overrides the flags.
        let listed = self.listed_urls();
        let mut attempts: BTreeMap<MemberId, Attempt> = BTreeMap::new();
        let mut has_moved = self.advertised.changed;
        let mut last_error = None;
        while !self.raft.is_stopped() {
            self.raft.ticks().sleep(POLL_INTERVAL).await;
            if self.is_listed() || self.listed_urls() != listed {
                // From now on, the list supersedes the flags.
                self.persist();
                has_moved = false;
            }
            let is_due = |id: &MemberId| {
                let since = self.raft.links().connected_since(*id)?;
                let prev = attempts.get(id).filter(|last| last.connection == since);
                let can_skip = |last: &Attempt| {
                    last.acked && !has_moved || last.sent_at.elapsed() < RESEND_DELAY
                };
                (!prev.is_some_and(can_skip)).then_some((*id, since))
            };
            let due: Vec<_> = self.peer_ids().iter().filter_map(is_due).collect();
            let replies = due.iter().map(|(id, _)| self.announce(*id));
            let replies = join_all(replies).await;
            for ((id, connection), reply) in due.into_iter().zip(&replies) {
                let sent_at = Instant::now();
                let acked = reply.is_ok();
                attempts.insert(id, Attempt { connection, sent_at, acked });
            }
            let replies: Vec<AnnounceReply> = replies.into_iter().flatten().flatten().collect();
            if replies.iter().any(|reply| reply.is_copy) {
                self.exit.send_replace(Some(ExitReason::Failed(DUPLICATE_PROCESS.to_owned())));
                return;
            }
            let reached = self.reached_urls(&replies);
            let result = if has_moved && !reached.is_empty() {
                self.update_urls(&listed, &reached).await
            } else {
                self.finish_swap().await
            };
            if let Err(error) = result
                && last_error.as_ref() != Some(&error)
            {
                warn!(%error, "failed to update this member's peer URLs; retrying");
                last_error = Some(error);
            }
        }
    }

    /// Registers the addresses from the flags as fallbacks for peers that are unreachable at
    /// their listed address. All members may have changed address at once.
    fn add_fallbacks(&self) {
        let members = self.members.borrow();
        for (name, urls) in &self.advertised.cluster {
            let named = members.rows.iter().filter(|row| row.member.name == *name);
            for row in named {
                // The transport keeps fallbacks only for registered peers, and the task that
                // registers them may not have run yet.
                super::publish::set_addresses(self.raft.peers(), &row.member);
                let urls = urls.iter().filter_map(|url| url.parse().ok()).collect();
                self.raft.links().set_fallback_urls(MemberId(row.member.id), urls);
            }
        }
    }

    /// Sends an announcement. Returns `None` if the peer's release does not support it.
    async fn announce(&self, member: MemberId) -> Result<Option<AnnounceReply>, PeerError> {
        let announcement = Announce { run: self.run, peer_urls: self.advertised.urls.clone() };
        match request::call(self.raft.peers(), member, announcement, PEER_TIMEOUT).await {
            Ok(reply) => Ok(Some(reply)),
            Err(PeerError::Failed(_) | PeerError::WrongReply) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the advertised URLs at which some peer has reached this member.
    fn reached_urls(&self, replies: &[AnnounceReply]) -> Vec<String> {
        let reached: Vec<_> = replies.iter().flat_map(|r| parse_sorted(&r.reached_at)).collect();
        let is_reached = |url: &&String| url.parse().is_ok_and(|url| reached.contains(&url));
        self.advertised.urls.iter().filter(is_reached).cloned().collect()
    }

    async fn update_urls(&self, from: &[String], to: &[String]) -> Result<(), Error> {
        // Persist first: if the list changes again right after, a restart must not revert it.
        self.persist();
        // `false` means a concurrent change to the list, which the main loop will observe.
        if self.membership.relocate(from, to).await? {
            info!(
                local_member_id = %self.raft.id(), from = from.join(","), to = to.join(","),
                "updated peer URLs after this member was reached at its new address"
            );
            for url in self.advertised.urls.iter().filter(|url| !to.contains(url)) {
                warn!(
                    url,
                    "no peer reached this member at this URL; use `member update` to add it"
                );
            }
        }
        Ok(())
    }

    /// Completes an address swap, even one begun by an earlier process.
    async fn finish_swap(&self) -> Result<(), Error> {
        let listed = self.listed_urls();
        let canonical = |url: &String| {
            self.advertised.urls.iter().find(|u| provisional(u) == *url).unwrap_or(url).clone()
        };
        let corrected: Vec<String> = listed.iter().map(canonical).collect();
        if corrected != listed {
            self.membership.relocate(&listed, &corrected).await?;
        }
        Ok(())
    }

    fn persist(&self) {
        if let Some(persist) = &self.advertised.persist
            && let Err(error) = persist(&self.advertised.urls)
        {
            warn!(%error, "failed to persist this member's address");
        }
    }

    fn peer_ids(&self) -> Vec<MemberId> {
        let members = self.members.borrow();
        let ids = members.rows.iter().map(|row| MemberId(row.member.id));
        ids.filter(|id| *id != self.raft.id()).collect()
    }

    /// Returns this member's peer URLs from the membership list.
    fn listed_urls(&self) -> Vec<String> {
        let members = self.members.borrow();
        members.get(self.raft.id()).map(|row| row.member.peer_ur_ls.clone()).unwrap_or_default()
    }

    fn is_listed(&self) -> bool {
        let listed = parse_sorted(&self.listed_urls());
        !self.advertised.urls.is_empty() && listed == parse_sorted(&self.advertised.urls)
    }
}

fn parse_sorted(urls: &[String]) -> Vec<PeerUrl> {
    let mut parsed: Vec<PeerUrl> = urls.iter().filter_map(|url| url.parse().ok()).collect();
    parsed.sort_by_key(ToString::to_string);
    parsed
}
