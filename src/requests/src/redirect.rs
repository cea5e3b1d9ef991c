//! Redirection: a degraded member fails calls with an error that makes the client send them to its
//! next endpoint.
//!
//! The client repeats even a write, so [`Error::Redirected`] promises that the call has had no
//! effect and never will. So does every other status that it repeats (`grpc/retry.rs`). Each call
//! of such a client runs in a [`RedirectScope`], which is kept with its task, because its waits and
//! its effects are many layers apart.
//!
//! Invariants:
//!
//! 1. Whatever may change any store calls [`begin_effect`] first. It calls [`cancel_effect`] only
//!    once that change was rejected or can never be applied (`proposal/pending.rs`).
//! 2. A call is redirected only while it has no effect, and only in [`or_redirect`], which drops
//!    the waiting work in the same poll. Calls that need no other member never get there.
//! 3. Work without a scope or a redirector, such as a background job or a call of a client that
//!    would not retry, is neither held nor redirected.
//! 4. A call that keeps returning may have no better endpoint. A member that only lags serves it.
//!    Any other delays it longer, so that its client's attempts last until the member recovers.

mod attempts;

use std::{
    future::pending,
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use tokio::time::{Instant, sleep, timeout_at};

use self::attempts::Attempts;
use crate::{
    Error,
    health::{HealthMonitor, Service},
};
use orrery_telemetry::METRICS;

/// Redirections of one call after which the delays get long. With two endpoints, a call returns
/// this often by chance once in 65,000 times.
const SHORT_DELAYS: u32 = 16;

/// A long delay is this fraction of the time until the deadline, up to [`LONG_DELAY_MAX`].
const LONG_DELAY_DIVISOR: u32 = 8;

/// Makes the 100 attempts of etcd's Go client last a minute, kube-apiserver's request timeout.
const LONG_DELAY_MAX: Duration = Duration::from_millis(700);

/// Delays before successive redirections, in ms. They give the member time to recover, and vary so
/// that retries do not stay in step with a client's round robin.
const DELAYS_MS: [u64; 5] = [25, 58, 36, 69, 47];

/// Attempts of a call without a deadline cannot be counted. Delays that are this much longer
/// make them last over 20 s.
const NO_DEADLINE_FACTOR: u32 = 4;

tokio::task_local! {
    static SCOPE: Option<RedirectScope>;
}

/// Redirects calls according to a member's health state. Cheap to clone.
#[derive(Clone)]
pub struct Redirector(Arc<Inner>);

struct Inner {
    health: HealthMonitor,
    attempts: Mutex<Attempts>,
    /// Selects the next of [`DELAYS_MS`].
    delays: AtomicU32,
}

/// The effects and the redirection state of one call. Cheap to clone. The default is never
/// redirected.
#[derive(Clone, Default)]
pub struct RedirectScope(Arc<Call>);

/// Marks work that outlives the cancellation of its call, and so may have an effect later.
pub(super) struct DetachedWork(RedirectScope);

#[derive(Default)]
struct Call {
    redirector: Option<Redirector>,
    client: Option<SocketAddr>,
    deadline: Option<Instant>,
    /// Number of changes that may be applied.
    effects: AtomicU32,
    /// Number of [`DetachedWork`].
    detached: AtomicU32,
    is_redirected: AtomicBool,
}

impl Redirector {
    pub fn new(health: HealthMonitor) -> Redirector {
        let attempts = Mutex::default();
        Redirector(Arc::new(Inner { health, attempts, delays: AtomicU32::new(0) }))
    }

    /// Returns the scope for a call that arrives now from `client`, with the client's `timeout`.
    /// Returns `None` if the call should wait for this member instead (invariant 4).
    pub fn scope(
        &self,
        client: Option<SocketAddr>,
        timeout: Option<Duration>,
    ) -> Option<RedirectScope> {
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        if deadline.is_some_and(|deadline| self.stop_redirecting(client, deadline)) {
            return None;
        }
        let call = Call { redirector: Some(self.clone()), client, deadline, ..Call::default() };
        Some(RedirectScope(Arc::new(call)))
    }

    /// Forgets a call that keeps returning, if this member can complete it. Returns whether it did.
    fn stop_redirecting(&self, client: Option<SocketAddr>, deadline: Instant) -> bool {
        let state = self.0.health.state();
        if state.service != Service::Redirect || !state.is_progressing {
            return false;
        }
        let mut attempts = self.attempts();
        let keeps_returning = attempts.get(client, deadline) >= SHORT_DELAYS;
        if keeps_returning {
            attempts.take(client, deadline);
        }
        keeps_returning
    }

    /// Returns the delay before the next redirection.
    pub fn next_delay(&self) -> Duration {
        let turn = self.0.delays.fetch_add(1, Ordering::Relaxed) as usize;
        Duration::from_millis(DELAYS_MS[turn % DELAYS_MS.len()])
    }

    fn attempts(&self) -> MutexGuard<'_, Attempts> {
        self.0.attempts.lock().expect("lock is not poisoned")
    }
}

impl RedirectScope {
    /// Runs the handler of a call, which may be redirected if it has a `scope`.
    pub fn run<F: Future>(scope: Option<Self>, handler: F) -> impl Future<Output = F::Output> {
        SCOPE.scope(scope, handler)
    }

    /// Returns whether the call that this task serves has been redirected.
    pub fn is_redirected() -> bool {
        Self::current().is_some_and(|scope| scope.0.is_redirected.load(Ordering::Relaxed))
    }

    /// Returns whether the call that this task serves may have had an effect, or may still have one
    /// although its handler is never polled again. False without a scope.
    pub fn may_have_effect() -> bool {
        // In this order, because detached work counts its effects before it ends.
        Self::current().is_some_and(|Self(call)| {
            call.detached.load(Ordering::Acquire) > 0 || call.has_effect()
        })
    }

    /// Counts work as detached until the result is dropped.
    pub(super) fn detach(self) -> DetachedWork {
        self.0.detached.fetch_add(1, Ordering::Relaxed);
        DetachedWork(self)
    }

    /// Returns the scope of the call that this task serves, if any.
    pub(super) fn current() -> Option<RedirectScope> {
        SCOPE.try_with(Clone::clone).ok().flatten()
    }
}

impl Drop for DetachedWork {
    fn drop(&mut self) {
        self.0.0.detached.fetch_sub(1, Ordering::Release);
    }
}

impl Call {
    /// Resolves when the call must be redirected.
    async fn redirected(&self) {
        let Some(redirector) = &self.redirector else { return pending().await };
        let mut states = redirector.0.health.subscribe();
        while states.wait_for(|state| state.service == Service::Redirect).await.is_ok() {
            // Boxed to keep the future of every call small.
            if Box::pin(self.try_redirect(redirector)).await {
                return;
            }
        }
        pending().await
    }

    /// Waits for one delay, and returns whether the call must be redirected then.
    async fn try_redirect(&self, redirector: &Redirector) -> bool {
        let Call { client, deadline, .. } = self;
        let earlier = deadline.map_or(0, |deadline| redirector.attempts().take(*client, deadline));
        let short = redirector.next_delay();
        let delay = match deadline {
            None => short * NO_DEADLINE_FACTOR,
            Some(_) if earlier < SHORT_DELAYS => short,
            Some(at) => ((*at - Instant::now()) / LONG_DELAY_DIVISOR).clamp(short, LONG_DELAY_MAX),
        };
        sleep(delay).await;
        if redirector.0.health.state().service != Service::Redirect || self.has_effect() {
            return false;
        }
        if let Some(deadline) = deadline {
            redirector.attempts().insert(*client, *deadline, earlier.saturating_add(1));
        }
        self.is_redirected.store(true, Ordering::Relaxed);
        METRICS.health.redirects.inc();
        true
    }

    fn has_effect(&self) -> bool {
        self.effects.load(Ordering::Relaxed) > 0
    }
}

/// Resolves when the current call must be redirected, which may be never.
pub async fn redirected() {
    match RedirectScope::current() {
        Some(scope) => scope.0.redirected().await,
        None => pending().await,
    }
}

/// Awaits `work`, which depends on other members. The caller must not poll it afterwards.
///
/// # Errors
/// Fails like `work`, or with [`Error::Redirected`].
pub(super) async fn or_redirect<T>(
    work: Pin<&mut impl Future<Output = Result<T, Error>>>,
) -> Result<T, Error> {
    tokio::select! {
        biased;
        result = work => result,
        () = redirected() => {
            let has_effect = || RedirectScope::current().is_some_and(|scope| scope.0.has_effect());
            debug_assert!(!has_effect(), "invariant 2");
            Err(Error::Redirected)
        }
    }
}

/// Waits until the current call may propose a write.
///
/// # Errors
/// Fails with [`Error::NotProposed`] at `deadline`, and with [`Error::Stopped`] if Raft stops.
pub(super) async fn wait_until_serving(deadline: Instant) -> Result<(), Error> {
    let Some(RedirectScope(call)) = RedirectScope::current() else { return Ok(()) };
    let Some(Redirector(redirector)) = &call.redirector else { return Ok(()) };
    if redirector.health.state().service == Service::Serve || call.has_effect() {
        return Ok(());
    }
    let serving = Box::pin(timeout_at(deadline, redirector.health.wait_serving()));
    serving.await.unwrap_or(Err(Error::NotProposed))
}

/// Records that the current call is about to send a change that may be applied.
pub fn begin_effect() {
    fail::fail_point!("proposed-write-redirected", |_| ());
    if let Some(RedirectScope(call)) = RedirectScope::current() {
        call.effects.fetch_add(1, Ordering::Relaxed);
    }
}

/// Records that the change announced by [`begin_effect`] was rejected, or will never be applied.
pub(super) fn cancel_effect() {
    fail::fail_point!("proposed-write-redirected", |_| ());
    if let Some(RedirectScope(call)) = RedirectScope::current() {
        let before = call.effects.fetch_sub(1, Ordering::Relaxed);
        debug_assert!(before > 0, "an effect was cancelled twice");
    }
}
