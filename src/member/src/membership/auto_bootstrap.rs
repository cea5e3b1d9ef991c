//! Startup with `--members`: a member without data bootstraps a cluster if all listed members are
//! empty, and otherwise joins. A removed member waits until it is wanted again.
//!
//! An empty member polls all listed members in rounds. If all are empty, it publishes the digest of
//! their offers as its *view*. It bootstraps when a round shows the same view on every member.
//!
//! ```text
//! round 1   a: offer a1          b: offer b1          c: no response   wait
//! round 2   a: offer a1          b: offer b1          c: offer c1      publish view(a1 b1 c1)
//! round 3   a: view(a1 b1 c1)    b: view(a1 b1 c1)    c: view(a1 b1 c1)   bootstrap
//! ```
//!
//! Invariants:
//!
//! 1. Only an explicit answer counts as empty. Two lost disks and a partition would otherwise
//!    create a second cluster.
//! 2. A member's rounds do not overlap, and no offer is made twice, so all members see the views in
//!    the same order. A member publishes no view after it has bootstrapped or joined. A later view
//!    therefore cannot complete while any initial member of an earlier cluster keeps its disk.
//! 3. A member that sees a running cluster with its own ID among the members starts in it, whatever
//!    its view has become.
//! 4. Member IDs, and with them the cluster ID, are derived from the incarnations of the data
//!    directories. A new cluster never has the ID of an earlier one.
//! 5. A member reports that it is running only after its identity is durable.

mod rules;

use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::time::sleep;

pub use self::rules::NewCluster;
use self::rules::{Answer, Decision};
use super::join::{NOT_WANTED, send_join};
use orrery_concurrency::watch;
use orrery_data_dir::Removal;
use orrery_net::{Listener, Network, PeerUrl, Tls};
use orrery_proto::{care::JoinRequest, etcdserverpb::Member};
pub use orrery_raft::transport::DataSource;
use orrery_raft::transport::{Offer, PeerState, fetch_state, serve_state};
use orrery_types::{ClusterId, Identity, MemberId};

/// Interval between rounds, and between join requests.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Interval between rounds that wait for an operator. Each may list the backup store.
const BLOCKED_INTERVAL: Duration = Duration::from_secs(2);

/// Join requests between two rounds. A join takes several, and a round waits for silent members.
const JOIN_ATTEMPTS: usize = 10;

/// Names and peer URLs of the listed members, sorted by name.
pub type MemberList = Vec<(String, Vec<PeerUrl>)>;

/// The configuration and storage of a waiting member. Errors are reported, and the call is retried.
pub trait Host: Send {
    /// Returns the listed members. Called for each round, because the list may change.
    fn members(&mut self) -> Result<MemberList, String>;

    /// Determines what a new cluster would start with. Called only when all members are empty.
    fn source(&mut self) -> BoxFuture<'_, DataSource>;

    /// Restores the backup that the last call of [`Host::source`] returned, as the state of
    /// `cluster`.
    fn restore<'a>(&'a mut self, cluster: &'a NewCluster) -> BoxFuture<'a, Result<(), String>>;

    /// Reports why the member is still waiting.
    fn report(&mut self, reason: String);
}

/// The result of waiting as an empty member.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// The member must persist this identity and start. The list has the initial members if the
    /// member must bootstrap Raft, and is empty if it has a restored state or will receive the
    /// state.
    Start(Identity, Vec<Member>),
    /// The ID was added and removed before the member started. It needs a new incarnation.
    IdRemoved,
}

/// A member that has not started Raft.
pub struct WaitingMember<'a> {
    pub network: &'a dyn Network,
    pub tls: Option<&'a Tls>,
    /// The bound peer listeners, and whether each uses TLS. Closed when the wait ends.
    pub listeners: Vec<(Box<dyn Listener>, bool)>,
    /// The member's ID and attributes.
    pub request: JoinRequest,
    /// Seed for the nonces. Must differ between starts.
    pub seed: u64,
}

impl WaitingMember<'_> {
    /// Waits until this empty member has bootstrapped a cluster or has been added to one.
    pub async fn bootstrap_or_join(mut self, host: &mut dyn Host) -> Outcome {
        let mut rng = StdRng::seed_from_u64(self.seed);
        let JoinRequest { id, name, peer_urls, role, .. } = self.request.clone();
        let members = String::new();
        let source = DataSource::Unknown;
        let offer = Offer { name, peer_urls, role, id, nonce: rng.random(), members, source };
        let state = watch::Sender::new(PeerState::Empty { offer: offer.clone(), view: None });
        let listeners = std::mem::take(&mut self.listeners);
        let mut poller = Poller { peers: self.peers(), host, state: &state, offer, rng };
        let rounds = async {
            loop {
                match poller.round().await {
                    Ok(outcome) => return outcome,
                    Err(delay) => sleep(delay).await,
                }
            }
        };
        serve_during(listeners, self.tls, &|| state.borrow().clone(), rounds).await
    }

    /// Waits until the cluster that removed this member wants its name again.
    pub async fn wait_until_wanted(mut self, host: &mut dyn Host) -> Removal {
        let listeners = std::mem::take(&mut self.listeners);
        let peers = self.peers();
        let asking = async {
            loop {
                match peers.ask_if_wanted(host.members()).await {
                    Ok(removal) => return removal,
                    Err(reason) => host.report(format!("removed from the cluster: {reason}")),
                }
                sleep(BLOCKED_INTERVAL / 2).await;
            }
        };
        serve_during(listeners, self.tls, &|| PeerState::Removed, asking).await
    }

    fn peers(&self) -> PeerClient<'_> {
        PeerClient { network: self.network, tls: self.tls, request: &self.request }
    }
}

/// Serves this member's state until `work` completes.
async fn serve_during<T>(
    listeners: Vec<(Box<dyn Listener>, bool)>,
    tls: Option<&Tls>,
    state: &(dyn Fn() -> PeerState + Sync),
    work: impl Future<Output = T>,
) -> T {
    let serve = |(listener, has_tls)| serve_state(listener, tls.filter(|_| has_tls), state);
    let serving = async {
        join_all(listeners.into_iter().map(serve)).await;
        std::future::pending().await
    };
    tokio::select! {
        biased;
        result = work => result,
        never = serving => never,
    }
}

const EXCLUDED: &str = "A forced recovery has excluded it, so it may have the only copy of some \
                        writes: docs/recover/split-brain.md#if-the-sides-have-met";

/// Sends this member's requests to the listed members.
struct PeerClient<'a> {
    network: &'a dyn Network,
    tls: Option<&'a Tls>,
    request: &'a JoinRequest,
}

impl PeerClient<'_> {
    /// Returns the state at the first of `urls` that responds, and that URL.
    async fn fetch(&self, urls: &[PeerUrl]) -> Result<(PeerUrl, PeerState), String> {
        let mut last_error = "it has no peer URL".to_owned();
        for url in urls {
            match fetch_state(self.network, self.tls, url).await {
                Ok(state) => return Ok((url.clone(), state)),
                Err(error) => last_error = format!("{url}: {error}"),
            }
        }
        Err(last_error)
    }

    /// Returns the reason if the cluster does not want this removed member, or cannot be asked.
    async fn ask_if_wanted(&self, list: Result<MemberList, String>) -> Result<Removal, String> {
        let others = list?.into_iter().filter(|(name, _)| *name != self.request.name);
        let urls: Vec<PeerUrl> = others.flat_map(|(_, urls)| urls).collect();
        let states =
            join_all(urls.iter().map(|url| fetch_state(self.network, self.tls, url))).await;
        let request = JoinRequest { is_query: true, ..self.request.clone() };
        let mut reason = "no listed member responds".to_owned();
        for (url, state) in urls.iter().zip(states) {
            let Ok(PeerState::Running { cluster: 1.., .. }) = state else { continue };
            match send_join(self.network, self.tls, url, &request).await {
                Ok(reply) if reply.is_wanted && reply.is_excluded => return Ok(Removal::Forced),
                Ok(reply) if reply.is_wanted => return Ok(Removal::Agreed),
                Ok(reply) if reply.is_removed && reply.is_excluded => {
                    return Err(format!("{NOT_WANTED}. {EXCLUDED}"));
                }
                Ok(reply) if reply.is_removed => return Err(NOT_WANTED.to_owned()),
                Ok(reply) => reason = reply.waiting,
                Err(error) => reason = format!("{url}: {error}"),
            }
        }
        Err(reason)
    }
}

/// The state of an empty member between rounds.
struct Poller<'a> {
    peers: PeerClient<'a>,
    host: &'a mut dyn Host,
    /// What the other members see.
    state: &'a watch::Sender<PeerState>,
    offer: Offer,
    rng: StdRng,
}

impl Poller<'_> {
    /// Runs one round. The error is the delay until the next.
    async fn round(&mut self) -> Result<Outcome, Duration> {
        let list = self.host.members().map_err(|reason| self.wait(reason, BLOCKED_INTERVAL))?;
        self.update_offer(Offer { members: rules::format_list(&list), ..self.offer.clone() });
        let peers = &self.peers;
        let own = self.state.borrow().clone();
        let poll = async |(name, urls): &(String, Vec<PeerUrl>)| {
            let state = match urls.first().filter(|_| *name == peers.request.name) {
                Some(url) => Ok((url.clone(), own.clone())),
                None => peers.fetch(urls).await,
            };
            Answer { name: name.clone(), state }
        };
        let answers = join_all(list.iter().map(poll)).await;
        let offers = match rules::decide(&self.offer, &answers) {
            Decision::Start(identity, members) => return Ok(Outcome::Start(identity, members)),
            Decision::Join(urls) => return self.join(&urls).await,
            Decision::Wait(reason) => return Err(self.wait(reason, POLL_INTERVAL)),
            Decision::AllEmpty(offers) => offers,
        };
        let source = self.host.source().await;
        if self.update_offer(Offer { source, ..self.offer.clone() }) {
            return Err(POLL_INTERVAL);
        }
        let cluster = match NewCluster::plan(&offers) {
            Ok(Some(cluster)) => cluster,
            Ok(None) => return Err(POLL_INTERVAL),
            Err(reason) => return Err(self.wait(reason, BLOCKED_INTERVAL)),
        };
        self.publish(Some(cluster.view.clone()));
        if !rules::is_agreed(&cluster, &answers) || !cluster.is_started_by(&self.offer) {
            self.host.report("all listed members are empty; bootstrapping the cluster".to_owned());
            return Err(POLL_INTERVAL);
        }
        let identity = Identity { cluster: cluster.id, member: MemberId(self.offer.id) };
        if !cluster.is_restored {
            return Ok(Outcome::Start(identity, cluster.members));
        }
        match self.host.restore(&cluster).await {
            Ok(()) => Ok(Outcome::Start(identity, Vec::new())),
            Err(reason) => Err(self.wait(format!("restore failed: {reason}"), BLOCKED_INTERVAL)),
        }
    }

    /// Asks the running members at `urls` to add this member.
    async fn join(&mut self, urls: &[PeerUrl]) -> Result<Outcome, Duration> {
        self.publish(None);
        let PeerClient { network, tls, request } = self.peers;
        let mut urls = urls.iter().cycle().peekable();
        for _ in 0..JOIN_ATTEMPTS {
            let Some(url) = urls.peek() else { break };
            let reason = match send_join(network, tls, url, request).await {
                Ok(reply) if reply.cluster_id != 0 => {
                    let cluster = ClusterId(reply.cluster_id);
                    let member = MemberId(request.id);
                    return Ok(Outcome::Start(Identity { cluster, member }, Vec::new()));
                }
                Ok(reply) if reply.is_removed => return Ok(Outcome::IdRemoved),
                Ok(reply) => reply.waiting,
                Err(error) => format!("{url}: {error}"),
            };
            self.host.report(format!("waiting to join: {reason}"));
            urls.next();
            sleep(POLL_INTERVAL).await;
        }
        Err(Duration::ZERO)
    }

    /// Replaces the offer and withdraws the view, if `new` differs. Returns whether it does.
    fn update_offer(&mut self, new: Offer) -> bool {
        let has_changed = new != self.offer;
        if has_changed {
            self.offer = Offer { nonce: self.rng.random(), ..new };
            self.publish(None);
        }
        has_changed
    }

    fn publish(&self, view: Option<String>) {
        self.state.send_replace(PeerState::Empty { offer: self.offer.clone(), view });
    }

    fn wait(&mut self, reason: String, delay: Duration) -> Duration {
        self.publish(None);
        self.host.report(reason);
        delay
    }
}
