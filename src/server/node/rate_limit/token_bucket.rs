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

use crate::node::Error;

/// Default capacity, in seconds of the rate. More would let a client exceed its budget by rotating
/// between members.
const STOCK_SECS: f64 = 0.25;

/// Number of flows that connections are hashed into.
const FLOWS: u64 = 1024;

/// Maximum bytes of queued requests. Each request also counts [`CALL_BYTES`] of overhead.
const QUEUE_BYTES_MAX: usize = 32 << 20;
const CALL_BYTES: usize = 4 << 10;

/// Minimum sleep of the queue head, after which all requests that have tokens are released
/// together. Batched writes share Raft rounds and fsyncs, leaving more capacity for other tenants.
const GRAIN: Duration = Duration::from_millis(25);

/// Maximum sleep of the queue head, so that it notices rate changes.
const LOOK: Duration = Duration::from_millis(50);

pub(super) struct Bucket(Mutex<State>);

/// All amounts are in request units.
struct State {
    /// Refill rate per second; `None` if unlimited.
    rate: Option<f64>,
    /// Capacity, in seconds of the rate.
    stock_secs: f64,
    level: f64,
    filled: Instant,
    /// Tokens taken since the last sample, followed by the debt at that sample.
    drawn: f64,
    debt_before: f64,
    was_short: bool,
    queue: Queue,
}

/// The wait queue. Virtual time is measured in hundredths of an RU.
#[derive(Default)]
struct Queue {
    /// Keyed by start time and sequence number. Only the head polls the tokens; a waiter is woken
    /// when it becomes the head.
    waiting: BTreeMap<(u64, u64), Arc<Notify>>,
    bytes: usize,
    numbered: u64,
    /// The start time served last, followed by the next start time of each flow.
    served: u64,
    next: BTreeMap<u64, u64>,
}

/// A queued request. Dropping it removes it from the queue.
struct Waiting<'a> {
    bucket: &'a Bucket,
    place: (u64, u64),
    flow: u64,
    bytes: usize,
    /// Virtual time returned to the flow if the request is cancelled.
    unserved: u64,
    is_first: Arc<Notify>,
}

impl Bucket {
    pub(super) fn new() -> Bucket {
        Bucket::with_stock(STOCK_SECS)
    }

    /// Creates a bucket that holds up to `burst_secs` seconds of tokens.
    pub(super) fn with_stock(stock_secs: f64) -> Bucket {
        Bucket(Mutex::new(State {
            rate: None,
            stock_secs,
            level: 0.0,
            filled: Instant::now(),
            drawn: 0.0,
            debt_before: 0.0,
            was_short: false,
            queue: Queue::default(),
        }))
    }

    /// Sets the rate in RU/s. `None` removes the limit and clears any debt.
    pub(super) fn set_rate(&self, rate: Option<f64>) {
        let mut state = self.filled();
        if state.rate.is_none() || rate.is_none() {
            (state.level, state.debt_before) = (rate.unwrap_or(0.0) * state.stock_secs, 0.0);
        }
        state.rate = rate;
    }

    /// Returns the capacity, or 0 if unlimited.
    pub(super) fn stock(&self) -> f64 {
        let state = self.filled();
        state.rate.unwrap_or(0.0) * state.stock_secs
    }

    /// Returns the rate in RU/s, or `None` if unlimited.
    pub(super) fn rate(&self) -> Option<f64> {
        self.filled().rate
    }

    /// Returns whether a request would be admitted without waiting.
    pub(super) fn is_open(&self) -> bool {
        self.filled().is_open()
    }

    /// Takes `units` if tokens are available and the queue is empty. Returns whether it did.
    pub(super) fn try_take(&self, units: f64) -> bool {
        let mut state = self.filled();
        let passes = state.is_open();
        match passes {
            true => state.draw(units),
            false => state.was_short = true,
        }
        passes
    }

    /// Waits in the queue, then takes and returns `units()`, evaluated at that time.
    ///
    /// # Errors
    /// Fails if the queue is full.
    pub(super) async fn take(
        &self,
        (flow, bytes): (u64, usize),
        units: impl Fn() -> f64,
    ) -> Result<f64, Error> {
        let mut waiting = Waiting::enter(self, (flow % FLOWS, bytes + CALL_BYTES), units())?;
        loop {
            let units = units();
            let short_for = {
                let mut state = self.filled();
                state.was_short = true;
                let is_first = state.queue.waiting.keys().next() == Some(&waiting.place);
                match state.rate.filter(|_| state.level <= 0.0) {
                    _ if !is_first => None,
                    Some(rate) => {
                        Some(Duration::try_from_secs_f64(-state.level / rate).unwrap_or(LOOK))
                    }
                    None => {
                        state.draw(units);
                        (state.queue.served, waiting.unserved) = (waiting.place.0, 0);
                        return Ok(units);
                    }
                }
            };
            match short_for {
                Some(time) => sleep(time.clamp(GRAIN, LOOK)).await,
                None => waiting.is_first.notified().await,
            }
        }
    }

    /// Takes more tokens for an admitted request, or refunds them if `units` is negative.
    pub(super) fn correct(&self, units: f64) {
        self.filled().draw(units);
    }

    /// Returns the consumption in RU/s since the last sample, and whether demand exceeded the rate.
    /// Debt counts as it is repaid.
    pub(super) fn read(&self, since: Duration) -> (f64, bool) {
        let mut state = self.filled();
        let debt = (-state.level).max(0.0);
        let paid = std::mem::take(&mut state.drawn) + state.debt_before - debt;
        state.debt_before = debt;
        let rate = paid.max(0.0) / since.as_secs_f64().max(f64::EPSILON);
        // A burst at a mostly idle member must not take budget from other members.
        let is_exhausted = state.rate.is_some_and(|allowed| rate >= allowed * 0.9);
        (rate, (std::mem::take(&mut state.was_short) || debt > 0.0) && is_exhausted)
    }

    fn filled(&self) -> MutexGuard<'_, State> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(rate) = state.rate {
            let now = Instant::now();
            let gained = rate * now.duration_since(state.filled).as_secs_f64();
            (state.level, state.filled) =
                ((state.level + gained).min(rate * state.stock_secs), now);
        }
        state
    }
}

impl State {
    fn is_open(&self) -> bool {
        self.rate.is_none() || self.queue.waiting.is_empty() && self.level > 0.0
    }

    fn draw(&mut self, units: f64) {
        self.drawn += units;
        if self.rate.is_some() {
            self.level -= units;
        }
    }
}

impl Waiting<'_> {
    fn enter(
        bucket: &Bucket,
        (flow, bytes): (u64, usize),
        units: f64,
    ) -> Result<Waiting<'_>, Error> {
        let queue = &mut bucket.filled().queue;
        // An oversized request is accepted if the queue is empty.
        if queue.bytes > 0 && queue.bytes + bytes > QUEUE_BYTES_MAX {
            return Err(Error::TooManyRequests);
        }
        let (next, unserved) = (queue.next.entry(flow).or_default(), (units * 100.0) as u64);
        let place = (queue.served.max(*next), queue.numbered);
        *next = place.0 + unserved;
        (queue.bytes, queue.numbered) = (queue.bytes + bytes, queue.numbered + 1);
        let is_first = queue.waiting.entry(place).or_default().clone();
        Ok(Waiting { bucket, place, flow, bytes, unserved, is_first })
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let queue = &mut self.bucket.filled().queue;
        queue.waiting.remove(&self.place);
        queue.bytes -= self.bytes;
        queue.next.entry(self.flow).and_modify(|next| *next = next.saturating_sub(self.unserved));
        match queue.waiting.values().next() {
            Some(first) => first.notify_one(),
            None => *queue = Queue::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, future::join_all};

    use super::*;

    fn empty(rate: f64) -> Bucket {
        let bucket = Bucket::new();
        bucket.set_rate(Some(rate));
        assert!(bucket.try_take(bucket.stock()));
        bucket
    }

    #[tokio::test(start_paused = true)]
    async fn requests_pass_at_the_rate_and_a_debt_is_paid_first() {
        let (bucket, begun) = (empty(1000.0), Instant::now());
        bucket.correct(2000.0);
        join_all((0..300).map(|_| bucket.take((0, 0), || 10.0))).await;
        assert!((4990..=4990 + GRAIN.as_millis()).contains(&begun.elapsed().as_millis()));
        let (rate, is_hungry) = bucket.read(begun.elapsed());
        assert_eq!(((rate / 100.0) as u32, is_hungry), (10, true));
    }

    #[tokio::test(start_paused = true)]
    async fn those_who_wait_pass_in_groups() {
        let bucket = empty(10_000.0);
        let passed = |_| async { bucket.take((0, 0), || 5.0).await.map(|_| Instant::now()) };
        let mut moments = join_all((0..2000).map(passed)).await;
        moments.dedup();
        assert!((39..=41).contains(&moments.len()), "{}", moments.len());
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_with_cheap_requests_gets_as_much_as_one_with_dear_ones() {
        let (bucket, begun) = (empty(1000.0), Instant::now());
        let lists = join_all((0..100).map(|_| bucket.take((1, 0), || 100.0)));
        let writes = async {
            for _ in 0..200 {
                bucket.take((2, 0), || 5.0).await.unwrap();
            }
            begun.elapsed()
        };
        let (_, took) = tokio::join!(lists, writes);
        assert!((1800..2300).contains(&took.as_millis()), "{took:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_full_queue_refuses_and_who_gives_up_leaves_it() {
        let bucket = empty(400.0);
        bucket.correct(1e9);
        let mut first = Box::pin(bucket.take((0, QUEUE_BYTES_MAX), || 1.0));
        assert_eq!((&mut first).now_or_never(), None);
        assert_eq!(bucket.take((1, 0), || 1.0).await, Err(Error::TooManyRequests));
        drop(first);
        let mut next = Box::pin(bucket.take((1, 0), || 1.0));
        assert_eq!((&mut next).now_or_never(), None);
        bucket.set_rate(None);
        assert_eq!(next.await, Ok(1.0));
    }
}
