//! A token bucket with a fair wait queue, for one tenant at this member.
//!
//! A request is admitted while any tokens remain and may leave a debt, because the cost of a read
//! is known only afterwards. Waiting requests use start-time fair queueing: each connection (flow)
//! gets an equal share by cost and is served in order. A request's virtual start time is the cost
//! that its flow will have been granted before it.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

use crate::Error;

/// Default capacity, in seconds of the rate. More would let a client exceed its budget by rotating
/// between members.
const BURST_SECS: f64 = 0.25;

/// Number of flows that connections are hashed into.
const FLOWS: u64 = 1024;

/// Maximum bytes of queued requests. Each request also counts [`CALL_BYTES`] of overhead.
const QUEUE_BYTES_MAX: usize = 32 << 20;
const CALL_BYTES: usize = 4 << 10;

/// Minimum sleep of the queue head, after which all requests that have tokens are released
/// together. Batched writes share Raft rounds and fsyncs, leaving more capacity for other tenants.
const SLEEP_MIN: Duration = Duration::from_millis(25);

/// Maximum sleep of the queue head, so that it notices rate changes.
const SLEEP_MAX: Duration = Duration::from_millis(50);

pub(super) struct TokenBucket(Mutex<State>);

/// All amounts are in request units.
struct State {
    /// Refill rate per second; `None` if unlimited.
    rate: Option<f64>,
    /// Capacity, in seconds of the rate.
    burst_secs: f64,
    tokens: f64,
    refilled_at: Instant,
    /// Tokens taken since the last sample.
    taken: f64,
    /// The debt at the last sample.
    prev_debt: f64,
    throttled: bool,
    queue: Queue,
}

/// The wait queue. Virtual time is measured in hundredths of an RU.
#[derive(Default)]
struct Queue {
    /// Keyed by start time and sequence number. Only the head polls the tokens; a waiter is woken
    /// when it becomes the head.
    waiters: BTreeMap<(u64, u64), Arc<Notify>>,
    bytes: usize,
    seq: u64,
    /// The start time served last.
    vtime: u64,
    /// The next start time of each flow.
    next: BTreeMap<u64, u64>,
}

/// A queued request. Dropping it removes it from the queue.
struct Waiter<'a> {
    bucket: &'a TokenBucket,
    key: (u64, u64),
    flow: u64,
    bytes: usize,
    /// Virtual time returned to the flow if the request is cancelled.
    refund: u64,
    wake: Arc<Notify>,
}

impl TokenBucket {
    pub(super) fn new() -> TokenBucket {
        TokenBucket::with_burst(BURST_SECS)
    }

    /// Creates a bucket that holds up to `burst_secs` seconds of tokens.
    pub(super) fn with_burst(burst_secs: f64) -> TokenBucket {
        TokenBucket(Mutex::new(State {
            rate: None,
            burst_secs,
            tokens: 0.0,
            refilled_at: Instant::now(),
            taken: 0.0,
            prev_debt: 0.0,
            throttled: false,
            queue: Queue::default(),
        }))
    }

    /// Sets the rate in RU/s. `None` removes the limit and clears any debt.
    pub(super) fn set_rate(&self, rate: Option<f64>) {
        let mut state = self.refill();
        if state.rate.is_none() || rate.is_none() {
            (state.tokens, state.prev_debt) = (rate.unwrap_or(0.0) * state.burst_secs, 0.0);
        }
        state.rate = rate;
    }

    /// Returns the capacity, or 0 if unlimited.
    pub(super) fn capacity(&self) -> f64 {
        let state = self.refill();
        state.rate.unwrap_or(0.0) * state.burst_secs
    }

    /// Returns the rate in RU/s, or `None` if unlimited.
    pub(super) fn rate(&self) -> Option<f64> {
        self.refill().rate
    }

    /// Returns whether a request would be admitted without waiting.
    pub(super) fn is_ready(&self) -> bool {
        self.refill().is_ready()
    }

    /// Takes `units` if tokens are available and the queue is empty. Returns whether it did.
    pub(super) fn try_take(&self, units: f64) -> bool {
        let mut state = self.refill();
        let ready = state.is_ready();
        if ready {
            state.consume(units)
        } else {
            state.throttled = true
        }
        ready
    }

    /// Waits in the queue, then takes and returns `units()`, evaluated at that time.
    ///
    /// # Errors
    /// Fails if the queue is full.
    pub(super) async fn take(
        &self,
        flow: u64,
        bytes: usize,
        units: impl Fn() -> f64,
    ) -> Result<f64, Error> {
        let mut waiter = Waiter::enqueue(self, flow % FLOWS, bytes + CALL_BYTES, units())?;
        loop {
            let units = units();
            let delay = {
                let mut state = self.refill();
                state.throttled = true;
                let is_head = state.queue.waiters.keys().next() == Some(&waiter.key);
                match state.rate.filter(|_| state.tokens <= 0.0) {
                    _ if !is_head => None,
                    Some(rate) => {
                        Some(Duration::try_from_secs_f64(-state.tokens / rate).unwrap_or(SLEEP_MAX))
                    }
                    None => {
                        state.consume(units);
                        (state.queue.vtime, waiter.refund) = (waiter.key.0, 0);
                        return Ok(units);
                    }
                }
            };
            match delay {
                Some(time) => sleep(time.clamp(SLEEP_MIN, SLEEP_MAX)).await,
                None => waiter.wake.notified().await,
            }
        }
    }

    /// Takes more tokens for an admitted request, or refunds them if `units` is negative.
    pub(super) fn adjust(&self, units: f64) {
        self.refill().consume(units);
    }

    /// Returns the consumption in RU/s since the last sample, and whether demand exceeded the rate.
    /// Debt counts as it is repaid.
    pub(super) fn sample(&self, elapsed: Duration) -> (f64, bool) {
        let mut state = self.refill();
        let debt = (-state.tokens).max(0.0);
        let paid = std::mem::take(&mut state.taken) + state.prev_debt - debt;
        state.prev_debt = debt;
        let rate = paid.max(0.0) / elapsed.as_secs_f64().max(f64::EPSILON);
        // A burst at a mostly idle member must not take budget from other members.
        let is_exhausted = state.rate.is_some_and(|allowed| rate >= allowed * 0.9);
        (rate, (std::mem::take(&mut state.throttled) || debt > 0.0) && is_exhausted)
    }

    fn refill(&self) -> MutexGuard<'_, State> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(rate) = state.rate {
            let now = Instant::now();
            let gained = rate * now.duration_since(state.refilled_at).as_secs_f64();
            (state.tokens, state.refilled_at) =
                ((state.tokens + gained).min(rate * state.burst_secs), now);
        }
        state
    }
}

impl State {
    fn is_ready(&self) -> bool {
        self.rate.is_none() || self.queue.waiters.is_empty() && self.tokens > 0.0
    }

    fn consume(&mut self, units: f64) {
        self.taken += units;
        if self.rate.is_some() {
            self.tokens -= units;
        }
    }
}

impl Waiter<'_> {
    fn enqueue(
        bucket: &TokenBucket,
        flow: u64,
        bytes: usize,
        units: f64,
    ) -> Result<Waiter<'_>, Error> {
        let queue = &mut bucket.refill().queue;
        // An oversized request is accepted if the queue is empty.
        if queue.bytes > 0 && queue.bytes + bytes > QUEUE_BYTES_MAX {
            return Err(Error::TooManyRequests);
        }
        let next = queue.next.entry(flow).or_default();
        let refund = (units * 100.0) as u64;
        let key = (queue.vtime.max(*next), queue.seq);
        *next = key.0 + refund;
        (queue.bytes, queue.seq) = (queue.bytes + bytes, queue.seq + 1);
        let wake = queue.waiters.entry(key).or_default().clone();
        Ok(Waiter { bucket, key, flow, bytes, refund, wake })
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let queue = &mut self.bucket.refill().queue;
        queue.waiters.remove(&self.key);
        queue.bytes -= self.bytes;
        queue.next.entry(self.flow).and_modify(|next| *next = next.saturating_sub(self.refund));
        match queue.waiters.values().next() {
            Some(first) => first.notify_one(),
            None => *queue = Queue::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, future::join_all};

    use super::*;

    fn empty(rate: f64) -> TokenBucket {
        let bucket = TokenBucket::new();
        bucket.set_rate(Some(rate));
        assert!(bucket.try_take(bucket.capacity()));
        bucket
    }

    #[tokio::test(start_paused = true)]
    async fn admits_at_rate_after_repaying_debt() {
        let (bucket, start) = (empty(1000.0), Instant::now());
        bucket.adjust(2000.0);
        join_all((0..300).map(|_| bucket.take(0, 0, || 10.0))).await;
        assert!((4990..=4990 + SLEEP_MIN.as_millis()).contains(&start.elapsed().as_millis()));
        let (rate, saturated) = bucket.sample(start.elapsed());
        assert_eq!(((rate / 100.0) as u32, saturated), (10, true));
    }

    #[tokio::test(start_paused = true)]
    async fn releases_waiters_in_batches() {
        let bucket = empty(10_000.0);
        let admit = |_| async { bucket.take(0, 0, || 5.0).await.map(|_| Instant::now()) };
        let mut times = join_all((0..2000).map(admit)).await;
        times.dedup();
        assert!((39..=41).contains(&times.len()), "{}", times.len());
    }

    #[tokio::test(start_paused = true)]
    async fn flows_get_equal_share_by_cost() {
        let (bucket, start) = (empty(1000.0), Instant::now());
        let lists = join_all((0..100).map(|_| bucket.take(1, 0, || 100.0)));
        let writes = async {
            for _ in 0..200 {
                bucket.take(2, 0, || 5.0).await.unwrap();
            }
            start.elapsed()
        };
        let (_, took) = tokio::join!(lists, writes);
        assert!((1800..2300).contains(&took.as_millis()), "{took:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn full_queue_rejects_until_waiter_cancels() {
        let bucket = empty(400.0);
        bucket.adjust(1e9);
        let mut first = Box::pin(bucket.take(0, QUEUE_BYTES_MAX, || 1.0));
        assert_eq!((&mut first).now_or_never(), None);
        assert_eq!(bucket.take(1, 0, || 1.0).await, Err(Error::TooManyRequests));
        drop(first);
        let mut next = Box::pin(bucket.take(1, 0, || 1.0));
        assert_eq!((&mut next).now_or_never(), None);
        bucket.set_rate(None);
        assert_eq!(next.await, Ok(1.0));
    }
}
