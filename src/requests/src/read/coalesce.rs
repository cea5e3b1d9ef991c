//! Request coalescing: all queued requests share one round trip.

use std::time::Duration;

use futures::{StreamExt, stream::FuturesUnordered};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};

/// Minimum interval between the starts of overlapping rounds. On a LAN a round is shorter than
/// this, and requests that arrive during it share the next one. Over a WAN, requests would wait for
/// almost two round trips if rounds did not overlap.
const OVERLAP_INTERVAL: Duration = Duration::from_millis(2);

/// Maximum number of concurrent rounds: enough for a 250 ms round trip.
const IN_FLIGHT_MAX: usize = 125;

/// Calls `round` with batches of requests from `rx` until the channel closes. A request never joins
/// a round in flight, whose response may predate the request.
pub async fn run<T, R: Future<Output = ()>>(
    mut rx: mpsc::Receiver<T>,
    batch_max: usize,
    round: impl Fn(Vec<T>) -> R,
) {
    let mut in_flight = FuturesUnordered::new();
    let mut next = Instant::now();
    loop {
        let is_first = in_flight.is_empty();
        let is_full = in_flight.len() >= IN_FLIGHT_MAX;
        let mut batch = Vec::new();
        let recv = async {
            if !is_first {
                sleep_until(next).await;
            }
            rx.recv_many(&mut batch, batch_max).await
        };
        tokio::select! {
            biased;
            Some(()) = in_flight.next() => {}
            count = recv, if !is_full => {
                if count == 0 {
                    return;
                }
                next = Instant::now() + OVERLAP_INTERVAL;
                in_flight.push(round(batch));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::{sync::oneshot, time::sleep};

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Checks the completion time of each request, given its arrival time. All times are in ms.
    #[track_caller]
    fn check(round_trip_ms: u64, arrivals: &[u64], expected: &[u64]) {
        let runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = { runtime }.enable_time().start_paused(true).build().unwrap();
        let actual = runtime.block_on(async {
            let start = Instant::now();
            let (sender, rx) = mpsc::channel::<oneshot::Sender<()>>(100);
            tokio::spawn(run(rx, 100, move |batch| async move {
                sleep(round_trip_ms as u32 * MS).await;
                batch.into_iter().for_each(|waiter| waiter.send(()).unwrap());
            }));
            let waits = arrivals.iter().map(|after| {
                let (sender, after) = (sender.clone(), *after as u32 * MS);
                async move {
                    sleep(after).await;
                    let (done_tx, done_rx) = oneshot::channel();
                    sender.send(done_tx).await.unwrap();
                    done_rx.await.unwrap();
                    start.elapsed().as_millis() as u64
                }
            });
            futures::future::join_all(waits).await
        });
        assert_eq!(actual, expected, "{round_trip_ms} ms, {arrivals:?}");
    }

    #[test]
    fn requests_during_short_round_share_next() {
        check(1, &[0, 0, 0], &[1, 1, 1]);
        check(2, &[10, 11, 11], &[12, 14, 14]);
    }

    #[test]
    fn long_rounds_overlap() {
        check(200, &[10, 11, 11, 60], &[210, 212, 212, 260]);
        check(200, &[10, 11, 13, 15], &[210, 212, 214, 216]);
    }
}
