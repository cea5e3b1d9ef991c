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

use orrery_testkit::statistics::quantile;

/// In-flight limit of the open loop. etcd rejects requests once 5,000 are unapplied.
const MAX_IN_FLIGHT: usize = 4096;

/// Results of a load run.
#[derive(Default)]
pub(crate) struct LoadStats {
    /// Latency of each request in seconds, including failed requests.
    pub(crate) latencies: Vec<f64>,
    pub(crate) failed: usize,
    /// Time until the last response.
    pub(crate) elapsed: Duration,
}

impl LoadStats {
    /// Returns the number of successful requests.
    pub(crate) fn succeeded(&self) -> f64 {
        (self.latencies.len() - self.failed) as f64
    }

    pub(crate) fn per_second(&self) -> f64 {
        self.succeeded() / self.elapsed.as_secs_f64()
    }

    /// Returns the latency at quantile `q`, in seconds.
    pub(crate) fn latency(&mut self, q: f64) -> f64 {
        quantile(&mut self.latencies, q)
    }
}

/// Runs a closed loop: each client sends its next request after the previous response, and sends at
/// least one. Client `c` issues requests `c`, `c + clients`, and so on. Stops at the first error.
pub(crate) async fn closed(
    clients: usize,
    time: Duration,
    request: impl AsyncFn(usize) -> anyhow::Result<()>,
) -> anyhow::Result<LoadStats> {
    let start = Instant::now();
    let client = async |first: usize| {
        let (mut latencies, mut sent) = (Vec::new(), Instant::now());
        while latencies.is_empty() || sent < start + time {
            request(first + latencies.len() * clients).await?;
            let now = Instant::now();
            latencies.push((now - sent).as_secs_f64());
            sent = now;
        }
        anyhow::Ok(latencies)
    };
    let latencies = try_join_all((0..clients).map(client)).await?;
    Ok(LoadStats { elapsed: start.elapsed(), latencies: latencies.concat(), failed: 0 })
}

/// Issues `count` requests with bounded concurrency and returns their results in order.
pub(crate) async fn each<T>(
    count: usize,
    concurrency: usize,
    request: impl AsyncFn(usize) -> anyhow::Result<T>,
) -> anyhow::Result<Vec<T>> {
    stream::iter(0..count).map(|i| request(i)).buffered(concurrency).try_collect().await
}

/// Runs an open loop at a fixed rate until `during` completes. Latency is measured from the
/// scheduled send time, which avoids coordinated omission.
pub(crate) async fn paced<T>(
    per_second: usize,
    during: impl Future<Output = T>,
    request: impl AsyncFn(usize) -> anyhow::Result<()>,
) -> (LoadStats, T) {
    let (tx, rx) = tokio::sync::oneshot::channel::<()>();
    let during = async {
        let _guard = tx;
        during.await
    };
    tokio::join!(dispatch(ticks(per_second).take_until(rx), MAX_IN_FLIGHT, request), during)
}

async fn dispatch(
    times: impl Stream<Item = Instant>,
    max_in_flight: usize,
    request: impl AsyncFn(usize) -> anyhow::Result<()>,
) -> LoadStats {
    let (start, mut stats) = (Instant::now(), LoadStats::default());
    let mut reasons = BTreeMap::<String, (usize, Duration)>::new();
    let send = async |(i, due): (usize, Instant)| (request(i).await, due.elapsed());
    let mut results = pin!(times.enumerate().map(send).buffer_unordered(max_in_flight));
    while let Some((result, latency)) = results.next().await {
        if let Err(error) = result {
            stats.failed += 1;
            reasons.entry(error.to_string()).or_insert((0, start.elapsed())).0 += 1;
        }
        stats.latencies.push(latency.as_secs_f64());
    }
    for (reason, (count, first)) in reasons {
        println!("{count} requests failed, the first after {first:.1?}: {reason}");
    }
    LoadStats { elapsed: start.elapsed(), ..stats }
}

/// Yields each scheduled send time when it is reached. Uses a thread because Tokio timers fire up
/// to 1 ms late. Times are whole milliseconds to limit wakeups.
fn ticks(per_second: usize) -> impl Stream<Item = Instant> {
    let (sender, times) = mpsc::channel(MAX_IN_FLIGHT);
    thread::spawn(move || {
        let start = Instant::now();
        (0..).try_for_each(|i: u64| {
            let due = start + Duration::from_millis(i * 1000 / per_second as u64);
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
    async fn latency_counts_from_scheduled_time() {
        let due = Instant::now() - Duration::from_secs(2);
        let mut stats = dispatch(stream::iter([due; 3]), 1, async |i| {
            ensure!(i != 1);
            Ok(())
        })
        .await;
        assert!(stats.latency(0.0) >= 2.0);
        assert_eq!((stats.succeeded(), stats.failed), (2.0, 1));
    }

    #[tokio::test]
    async fn schedule_is_independent_of_consumer() {
        let times: Vec<Instant> = ticks(2000).take(5).collect().await;
        let offsets: Vec<u128> = times.iter().map(|due| (*due - times[0]).as_micros()).collect();
        assert_eq!(offsets, [0, 0, 1000, 1000, 2000]);
    }

    #[tokio::test]
    async fn closed_loop_partitions_requests_and_stops_on_error() {
        let seen = RefCell::new(Vec::new());
        let load = closed(3, Duration::from_hours(1), async |i| {
            ensure!(i < 9);
            seen.borrow_mut().push(i);
            tokio::task::yield_now().await;
            Ok(())
        });
        assert!(load.await.is_err());
        assert_eq!(seen.into_inner(), Vec::from_iter(0..9));
    }
}
