//! Closed-loop and open-loop load generators.

use std::{
    collections::BTreeMap,
    pin::pin,
    thread,
    time::{Duration, Instant},
};

use futures::{Stream, StreamExt, TryStreamExt, future::try_join_all, stream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use testkit::statistics::quantile;

/// In-flight limit of the open loop. etcd rejects requests once 5,000 are unapplied.
const UNDER_WAY_MAX: usize = 4096;

/// Results of a load run.
#[derive(Default)]
pub(crate) struct Outcome {
    /// Latency of each request in seconds, including failed requests.
    pub(crate) latencies: Vec<f64>,
    pub(crate) failed: usize,
    /// Time until the last response.
    pub(crate) took: Duration,
}

impl Outcome {
    /// Returns the number of successful requests.
    pub(crate) fn done(&self) -> f64 {
        (self.latencies.len() - self.failed) as f64
    }

    pub(crate) fn per_second(&self) -> f64 {
        self.done() / self.took.as_secs_f64()
    }

    /// Returns the latency at quantile `q`, in seconds.
    pub(crate) fn latency(&mut self, share: f64) -> f64 {
        quantile(&mut self.latencies, share)
    }
}

/// Runs a closed loop: each client sends its next request after the previous response, and sends at
/// least one. Client `c` issues requests `c`, `c + clients`, and so on. Stops at the first error.
pub(crate) async fn closed(
    clients: usize,
    time: Duration,
    request: impl AsyncFn(usize) -> anyhow::Result<()>,
) -> anyhow::Result<Outcome> {
    let begun = Instant::now();
    let client = async |first: usize| {
        let (mut latencies, mut sent) = (Vec::new(), Instant::now());
        while latencies.is_empty() || sent < begun + time {
            request(first + latencies.len() * clients).await?;
            let answered = Instant::now();
            latencies.push((answered - sent).as_secs_f64());
            sent = answered;
        }
        anyhow::Ok(latencies)
    };
    let latencies = try_join_all((0..clients).map(client)).await?;
    Ok(Outcome { took: begun.elapsed(), latencies: latencies.concat(), failed: 0 })
}

/// Issues `count` requests with bounded concurrency and returns their results in order.
pub(crate) async fn each<T>(
    count: usize,
    at_once: usize,
    request: impl AsyncFn(usize) -> anyhow::Result<T>,
) -> anyhow::Result<Vec<T>> {
    stream::iter(0..count).map(|number| request(number)).buffered(at_once).try_collect().await
}

/// Runs an open loop at a fixed rate until `during` completes. Latency is measured from the
/// scheduled send time, which avoids coordinated omission.
pub(crate) async fn paced<T>(
    per_second: usize,
    during: impl Future<Output = T>,
    request: impl AsyncFn(usize) -> anyhow::Result<()>,
) -> (Outcome, T) {
    let (ended, end) = tokio::sync::oneshot::channel::<()>();
    let during = async {
        let _ended = ended;
        during.await
    };
    tokio::join!(when_due(clock(per_second).take_until(end), UNDER_WAY_MAX, request), during)
}

async fn when_due(
    times: impl Stream<Item = Instant>,
    under_way_max: usize,
    request: impl AsyncFn(usize) -> anyhow::Result<()>,
) -> Outcome {
    let (begun, mut outcome) = (Instant::now(), Outcome::default());
    let mut reasons = BTreeMap::<String, (usize, Duration)>::new();
    let send = async |(number, due): (usize, Instant)| (request(number).await, due.elapsed());
    let mut answers = pin!(times.enumerate().map(send).buffer_unordered(under_way_max));
    while let Some((answer, latency)) = answers.next().await {
        if let Err(error) = answer {
            outcome.failed += 1;
            reasons.entry(error.to_string()).or_insert((0, begun.elapsed())).0 += 1;
        }
        outcome.latencies.push(latency.as_secs_f64());
    }
    for (reason, (count, first)) in reasons {
        println!("{count} requests failed, the first after {first:.1?}: {reason}");
    }
    Outcome { took: begun.elapsed(), ..outcome }
}

/// Yields each scheduled send time when it is reached. Uses a thread because Tokio timers fire up
/// to 1 ms late. Times are whole milliseconds to limit wakeups.
fn clock(per_second: usize) -> impl Stream<Item = Instant> {
    let (sender, times) = mpsc::channel(UNDER_WAY_MAX);
    thread::spawn(move || {
        let begun = Instant::now();
        (0..).try_for_each(|number: u64| {
            let due = begun + Duration::from_millis(number * 1000 / per_second as u64);
            thread::sleep(due.saturating_duration_since(Instant::now()));
            sender.blocking_send(due)
        })
    });
    ReceiverStream::new(times)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use anyhow::ensure;

    use super::*;

    #[tokio::test]
    async fn a_request_that_is_sent_late_counts_from_when_it_was_due() {
        let due = Instant::now() - Duration::from_secs(2);
        let mut outcome = when_due(stream::iter([due; 3]), 1, async |number| {
            ensure!(number != 1);
            Ok(())
        })
        .await;
        assert!(outcome.latency(0.0) >= 2.0);
        assert_eq!((outcome.done(), outcome.failed), (2.0, 1));
    }

    #[tokio::test]
    async fn requests_are_due_at_the_rate_however_late_they_are_taken() {
        let times: Vec<Instant> = clock(2000).take(5).collect().await;
        let offsets: Vec<u128> = times.iter().map(|due| (*due - times[0]).as_micros()).collect();
        assert_eq!(offsets, [0, 0, 1000, 1000, 2000]);
    }

    #[tokio::test]
    async fn a_closed_loop_gives_each_client_numbers_of_its_own_and_ends_at_an_error() {
        let seen = RefCell::new(Vec::new());
        let outcome = closed(3, Duration::from_hours(1), async |number| {
            ensure!(number < 9);
            seen.borrow_mut().push(number);
            tokio::task::yield_now().await;
            Ok(())
        });
        assert!(outcome.await.is_err());
        assert_eq!(seen.into_inner(), Vec::from_iter(0..9));
    }
}
