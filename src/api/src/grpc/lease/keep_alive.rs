//! Serves a keep-alive stream in order, coalescing duplicate requests for the same lease.
//!
//! etcd's Go client resends a keep-alive twice per second until it gets a response. After a stall,
//! a client with many leases sends duplicates faster than they could be renewed individually, and
//! the backlog would grow until the leases expire. All buffered requests therefore form one batch,
//! in which duplicates get a copy of the response. This is linearizable, because each renewal
//! starts after the last request of its batch has arrived.

use std::{
    collections::{HashMap, hash_map::Entry},
    sync::{Arc, OnceLock},
    task::Poll,
};

use futures::{Stream, StreamExt, TryStreamExt, stream};
use tonic::Status;

use orrery_memory::{Charge, Class, Share};
use orrery_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};

/// Maximum concurrent renewals per stream. Concurrent renewals share a round trip to the leader.
const RENEWALS_IN_FLIGHT: usize = 1024;

/// Maximum requests per batch: about the capacity of a stream's read-ahead buffer.
const BATCH_MAX: usize = 1 << 18;

/// Memory of a renewal in progress, of one that waits in a batch, and of a duplicate, in bytes.
const IN_FLIGHT_BYTES: usize = 2 << 10;
const WAITING_BYTES: usize = 256;
const REPEAT_BYTES: usize = 16;

/// What the charge of the stream includes: two renewals, so that it never waits for memory.
const INCLUDED_BYTES: usize = 2 * IN_FLIGHT_BYTES;

/// Holds the response once the renewal completes.
type Slot = Arc<OnceLock<LeaseKeepAliveResponse>>;

/// The first request for a lease in a batch, and the duplicate requests that directly follow it.
struct Renewal {
    id: i64,
    slot: Slot,
    /// Each refers to the slot of this renewal or of an earlier one.
    repeats: Vec<Slot>,
    /// In the last renewal of a batch: its charge, and a token that shows that it is in progress.
    charge: Option<(Charge, Arc<()>)>,
}

/// Returns one response per request, in order. `renew` takes a lease id. The stream must not be
/// polled after its first error, which comes from `requests` or `renew`.
pub(super) fn responses<F>(
    requests: impl Stream<Item = Result<LeaseKeepAliveRequest, Status>> + Unpin,
    share: Share,
    renew: impl Fn(i64) -> F,
) -> impl Stream<Item = Result<LeaseKeepAliveResponse, Status>>
where
    F: Future<Output = Result<LeaseKeepAliveResponse, Status>>,
{
    let start = move |renewal: Result<Renewal, Status>| {
        let started = renewal.map(|renewal| (renew(renewal.id), renewal));
        async move {
            let (renewed, Renewal { slot, repeats, charge, .. }) = started?;
            let response = renewed.await?;
            slot.get_or_init(|| response);
            // The slots are read lazily, after all earlier renewals have completed.
            let slots = std::iter::once(slot).chain(repeats);
            let slots = slots.inspect(move |_| _ = &charge);
            Ok::<_, Status>(stream::iter(slots.filter_map(|s| s.get().copied().map(Ok))))
        }
    };
    batches(requests, share)
        .flat_map(stream::iter)
        .map(start)
        .buffered(RENEWALS_IN_FLIGHT)
        .try_flatten()
}

/// Drains the buffered requests into a batch whenever there are any. A batch ends early if it gets
/// no memory.
fn batches(
    requests: impl Stream<Item = Result<LeaseKeepAliveRequest, Status>> + Unpin,
    share: Share,
) -> impl Stream<Item = impl Iterator<Item = Result<Renewal, Status>>> {
    let mut requests = requests.fuse();
    let in_progress = Arc::new(());
    stream::poll_fn(move |context| {
        let mut batch = Batch::default();
        let mut charge = share.empty(Class::Call);
        let included = if Arc::strong_count(&in_progress) == 1 { INCLUDED_BYTES } else { 0 };
        let mut error = None;
        for _ in 0..BATCH_MAX {
            if charge.resize((batch.bytes + IN_FLIGHT_BYTES).saturating_sub(included)).is_err() {
                if batch.renewals.is_empty() {
                    // An earlier batch is in progress. This stream is polled again when it ends.
                    return Poll::Pending;
                }
                break;
            }
            match requests.poll_next_unpin(context) {
                Poll::Ready(Some(Ok(request))) => batch.add(request.id),
                Poll::Ready(Some(Err(status))) => {
                    error = Some(status);
                    break;
                }
                Poll::Ready(None) if batch.renewals.is_empty() => return Poll::Ready(None),
                Poll::Pending if batch.renewals.is_empty() => return Poll::Pending,
                Poll::Ready(None) | Poll::Pending => break,
            }
        }
        if let Some(last) = batch.renewals.last_mut() {
            last.charge = Some((charge, in_progress.clone()));
        }
        Poll::Ready(Some(batch.renewals.into_iter().map(Ok).chain(error.map(Err))))
    })
}

#[derive(Default)]
struct Batch {
    renewals: Vec<Renewal>,
    slots: HashMap<i64, Slot>,
    /// The memory that serving the batch takes.
    bytes: usize,
}

impl Batch {
    fn add(&mut self, id: i64) {
        match (self.slots.entry(id), self.renewals.last_mut()) {
            (Entry::Occupied(entry), Some(last)) => {
                last.repeats.push(entry.get().clone());
                self.bytes += REPEAT_BYTES;
            }
            (entry, _) => {
                let slot = entry.or_default().clone();
                let waits = self.renewals.len() >= RENEWALS_IN_FLIGHT;
                self.bytes += if waits { WAITING_BYTES } else { IN_FLIGHT_BYTES };
                self.renewals.push(Renewal { id, slot, repeats: Vec::new(), charge: None });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicI64, Ordering},
        time::Duration,
    };

    use futures::channel::mpsc;
    use tokio::time::sleep;

    use super::*;
    use crate::memory::tests::{exhaust, share};

    /// Responds with each renewal's sequence number as its TTL. Lower lease ids take longer, and id
    /// 0 fails.
    fn numbered(
        requests: impl Stream<Item = Result<i64, Status>> + Unpin,
        share: Share,
    ) -> impl Stream<Item = Result<(i64, i64), String>> + Unpin {
        let renewals = AtomicI64::new(0);
        let renew = move |id: i64| {
            let ttl = renewals.fetch_add(1, Ordering::Relaxed);
            async move {
                sleep(Duration::from_millis(10_000 - id.cast_unsigned())).await;
                let response = LeaseKeepAliveResponse { header: None, id, ttl };
                (id != 0).then_some(response).ok_or_else(|| Status::internal("renewal"))
            }
        };
        let all = responses(requests.map_ok(|id| LeaseKeepAliveRequest { id }), share, renew);
        Box::pin(all.map_ok(|r| (r.id, r.ttl)).map_err(|r| r.message().to_owned()))
    }

    #[tokio::test(start_paused = true)]
    async fn coalesces_duplicates_and_preserves_order() {
        let leases = 1..=3000;
        let ids: Vec<i64> = leases.clone().flat_map(|id| [id, 1]).chain(leases.rev()).collect();
        let replies = numbered(stream::iter(ids.clone()).map(Ok), share());
        let expected: Vec<_> = ids.iter().map(|id| Ok((*id, id - 1))).collect();
        assert_eq!(replies.collect::<Vec<_>>().await, expected);
    }

    #[tokio::test(start_paused = true)]
    async fn renews_two_leases_at_a_time_without_memory() {
        let share = share();
        let _others = exhaust(&share);
        let _small_call = share.charge(orrery_memory::Class::Call, 16 << 10).unwrap();
        let start = tokio::time::Instant::now();
        let replies = numbered(stream::iter(1..=100).map(Ok), share);
        let expected = Vec::from_iter((1..=100).map(|id| Ok((id, id - 1))));
        assert_eq!(replies.collect::<Vec<_>>().await, expected);
        assert_eq!(start.elapsed().as_secs().div_ceil(10), 50, "each takes just under 10 s");
    }

    #[tokio::test(start_paused = true)]
    async fn late_request_gets_own_renewal() {
        let (requests, received) = mpsc::unbounded();
        let mut replies = numbered(received, share());
        requests.unbounded_send(Ok(7)).unwrap();
        assert!(futures::poll!(replies.next()).is_pending());
        requests.unbounded_send(Ok(7)).unwrap();
        drop(requests);
        assert_eq!(replies.collect::<Vec<_>>().await, [Ok((7, 0)), Ok((7, 1))]);
    }

    #[tokio::test(start_paused = true)]
    async fn error_follows_earlier_responses() {
        for (last, error) in [(Ok(0), "renewal"), (Err(Status::internal("request")), "request")] {
            let replies = numbered(stream::iter([Ok(5), Ok(5), last, Ok(5)]), share());
            let expected = [Ok((5, 0)), Ok((5, 0)), Err(error.to_owned())];
            assert_eq!(replies.take(3).collect::<Vec<_>>().await, expected);
        }
    }
}
