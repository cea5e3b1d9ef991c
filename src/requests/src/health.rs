//! The member's health state, derived from its progress and from that of its peers.
//!
//! A member that sends heartbeats may still complete nothing. The monitor therefore samples the
//! pending log write, apply and proposal (`raft/progress.rs`). When one of them waits, it exchanges
//! reports with all peers, and the [`Tracker`] decides whether the delay is this member's fault.
//! For example, on a follower whose peer links fail at time 0:
//!
//! ```text
//!  20 ms  a write is sent to the leader
//! 100 ms  it is still pending: the member asks its peers for their reports
//! 150 ms  none has responded: Service::Hold, so that no further write is lost
//! 550 ms  Condition::Isolated and Service::Redirect
//! ```
//!
//! Invariants:
//!
//! 1. Computing and sending the state waits neither for a disk nor for openraft's core task.
//! 2. Only a member that does worse than its peers sends clients elsewhere or gives up leadership.
//!    Limits grow with the peers' own delays, so general overload causes neither.
//! 3. Time during which this process did not run counts against nobody.
//! 4. Consistency does not depend on the state. A wrong state costs a retry or a leader change.

mod events;
mod limits;
mod peer;
mod timeline;
mod timers;
mod tracker;

use std::{
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{StreamExt, stream::FuturesUnordered};
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until},
};

pub use self::tracker::{Eligibility, StepDown};
pub use self::tracker::{HealthState, Service};
use self::{
    events::EventLog,
    tracker::{Sample, Tracker},
};
use crate::{Error, peer_rpc::request};
use orrery_concurrency::watch;
use orrery_proto::{
    etcdserverpb::Member,
    health::{Condition, HealthReport, MemberHealthState},
};
use orrery_raft::Raft;
use orrery_tables::membership::Members;
use orrery_types::MemberId;

/// Time after which an exchange without a response is repeated.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Time for which a member that shuts down waits for its peers to acknowledge that.
const STOP_NOTICE_TIMEOUT: Duration = Duration::from_millis(200);

/// Maintains this member's health state and its view of its peers. Cheap to clone.
#[derive(Clone)]
pub struct HealthMonitor(Arc<Inner>);

struct Inner {
    raft: Raft,
    tracker: Mutex<Tracker>,
    timeline: timeline::Timeline,
    state: watch::Sender<HealthState>,
    step_down: watch::Sender<Option<StepDown>>,
    has_caught_up: AtomicBool,
    is_stopping: AtomicBool,
    /// Requests a sample before the next tick.
    wake: Notify,
}

impl HealthMonitor {
    /// `run` identifies this process among all starts of the member.
    pub fn new(raft: &Raft, run: u64) -> HealthMonitor {
        HealthMonitor(Arc::new(Inner {
            raft: raft.clone(),
            tracker: Mutex::new(Tracker::new(raft.id(), run, raft.timing())),
            timeline: Default::default(),
            state: watch::Sender::default(),
            step_down: watch::Sender::default(),
            has_caught_up: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
            wake: Notify::new(),
        }))
    }

    /// Returns the current state.
    pub fn state(&self) -> HealthState {
        *self.0.state.borrow()
    }

    /// Subscribes to the state.
    pub fn subscribe(&self) -> watch::Receiver<HealthState> {
        self.0.state.subscribe()
    }

    /// Waits until this process is healthy.
    pub async fn wait_healthy(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.subscribe().wait_for(|state| state.condition == Condition::Healthy).await;
    }

    /// Waits until this member may propose writes.
    ///
    /// # Errors
    /// Fails with [`Error::Stopped`] if Raft stops, after which the state does not change.
    pub(crate) async fn wait_serving(&self) -> Result<(), Error> {
        let mut states = self.subscribe();
        tokio::select! {
            biased;
            _ = states.wait_for(|state| state.service == Service::Serve) => Ok(()),
            _ = self.0.raft.stopped() => Err(Error::Stopped),
        }
    }

    /// Returns the condition and its age, for `orrery status`.
    pub fn summary(&self) -> MemberHealthState {
        self.tracker().summary()
    }

    /// Returns the events that this member has observed.
    pub fn timeline(&self) -> &timeline::Timeline {
        &self.0.timeline
    }

    /// Subscribes to the advice that this member should give up leadership.
    pub fn step_down(&self) -> watch::Receiver<Option<StepDown>> {
        self.0.step_down.subscribe()
    }

    /// Returns whether leadership may move to a peer automatically.
    pub fn eligibility(&self, id: MemberId) -> Eligibility {
        self.tracker().eligibility(id)
    }

    /// Records that this process has applied everything that was committed before it started.
    pub fn set_caught_up(&self) {
        self.0.has_caught_up.store(true, Ordering::Release);
        self.0.wake.notify_one();
    }

    /// Tells the peers that this member is shutting down, so that they can tell that from a crash.
    pub async fn announce_stop(&self) {
        self.0.is_stopping.store(true, Ordering::Relaxed);
        let is_prompt = |(id, peer): (&MemberId, &peer::Peer)| {
            (peer.contact == peer::Contact::Prompt).then_some(*id)
        };
        let ids = Vec::from_iter(self.tracker().peers().iter().filter_map(is_prompt));
        let tell = |id| request::call(self.0.raft.peers(), id, self.report(), STOP_NOTICE_TIMEOUT);
        futures::future::join_all(ids.into_iter().map(tell)).await;
    }

    /// Returns whether [`HealthMonitor::set_caught_up`] has been called.
    pub fn has_caught_up(&self) -> bool {
        self.0.has_caught_up.load(Ordering::Acquire)
    }

    /// Takes a peer's report and returns this member's.
    pub fn exchange(&self, from: MemberId, report: HealthReport) -> HealthReport {
        if self.tracker().receive(from, report) {
            self.0.wake.notify_one();
        }
        self.report()
    }

    /// Samples and exchanges reports until Raft stops. `oldest_proposal` identifies the proposal
    /// that has waited longest, if any.
    pub async fn run(
        self,
        members: watch::Receiver<Arc<Members>>,
        initial_members: Vec<Member>,
        oldest_proposal: impl Fn() -> Option<u64>,
    ) {
        let raft = &self.0.raft;
        let mut leadership = raft.leadership();
        let mut events =
            EventLog::new(raft.clone(), members, initial_members, self.timeline().clone());
        let mut exchanges = FuturesUnordered::new();
        let mut sampled_at = Instant::now();
        let mut due_at = sampled_at;
        loop {
            let now = Instant::now();
            let sample = self.sample(oldest_proposal());
            let interval = {
                let mut tracker = self.tracker();
                tracker.advance(now.min(due_at) - sampled_at, now - due_at);
                tracker.observe(sample);
                events.record(&tracker);
                self.publish(&tracker);
                exchanges.extend(tracker.begin_exchanges().into_iter().map(|id| self.ask(id)));
                tracker.interval()
            };
            sampled_at = now;
            due_at = raft.ticks().after(now, interval);
            tokio::select! {
                biased;
                Some(()) = exchanges.next() => (),
                changed = leadership.changed() => if changed.is_err() {
                    return;
                },
                () = self.0.wake.notified() => (),
                () = sleep_until(due_at) => (),
            }
        }
    }

    fn sample(&self, oldest_proposal: Option<u64>) -> Sample {
        let raft = &self.0.raft;
        let progress = raft.progress();
        let participants = raft.membership().participants().borrow();
        // A new member follows a leader before it has the membership.
        let peers = participants.iter().copied().chain(progress.leadership.leader);
        let peers = peers.filter(|id| *id != raft.id());
        Sample {
            links: peers.clone().map(|id| (id, raft.links().link_progress(id))).collect(),
            witnesses: peers.filter(|id| raft.membership().is_witness(*id)).collect(),
            timing: raft.timing(),
            may_lead: raft.elections().may_campaign(),
            has_caught_up: self.has_caught_up(),
            oldest_proposal,
            progress,
        }
    }

    fn publish(&self, tracker: &Tracker) {
        self.0.raft.elections().set_log_stalled(tracker.state().condition == Condition::LogStalled);
        self.0.raft.peers().set_commit_blocked(tracker.is_commit_blocked());
        self.0.state.send_if_changed(tracker.state());
        self.0.step_down.send_if_changed(tracker.step_down());
    }

    async fn ask(&self, id: MemberId) {
        let reply = request::call(self.0.raft.peers(), id, self.report(), EXCHANGE_TIMEOUT).await;
        self.tracker().end_exchange(id, reply.ok());
    }

    fn report(&self) -> HealthReport {
        let applied = self.0.raft.applied().index();
        let is_stopping = self.0.is_stopping.load(Ordering::Relaxed);
        HealthReport { is_stopping, ..self.tracker().report(applied) }
    }

    fn tracker(&self) -> MutexGuard<'_, Tracker> {
        self.0.tracker.lock().expect("lock is not poisoned")
    }
}
