//! Rate limiting of watches. Live events are counted but never throttled. Replayed history is
//! charged like a list, to the tenants of the watched keys.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use prost::Message;
use tokio::time::{Duration, sleep};

use super::{
    Payer, attribution,
    charge::{Charge, Demand},
    estimate::Method,
    priority::Priority,
    tenants::Payers,
};
use crate::independently;
use orrery_proto::{
    etcdserverpb::WatchResponse,
    rate_limit::cost::{self, ONE, OpCost},
};
use orrery_storage::metering::Meter;
use orrery_types::KeyRange;
use orrery_watch_hub::{Metering, ReplayPermit};

/// Maximum lag in revisions at which a watcher still bypasses the queue. Covers lock waiters and
/// watchers that have just reconnected.
const RECENT_REVISIONS: i64 = 1000;

/// Delay before a watcher retries a full queue. Watchers cannot be rejected.
const RETRY: Duration = Duration::from_millis(100);

/// The charge for one read of the history, settled on drop.
struct Replay {
    charge: Charge,
    payers: Payers,
    range: KeyRange,
    /// Separate from the charge's meter, which would bill skipped rows to their own tenants.
    meter: Meter,
    /// The size of the matching events, from [`event_bytes`].
    events: BTreeMap<usize, (Bytes, usize)>,
}

impl Metering for Payer {
    fn admit(
        &self,
        range: KeyRange,
        lag: i64,
    ) -> BoxFuture<'static, Option<Box<dyn ReplayPermit>>> {
        if !self.usage.is_enabled() {
            return std::future::ready(None).boxed();
        }
        let payer = self.clone();
        let priority = if lag <= RECENT_REVISIONS { Priority::Replay } else { Priority::Normal };
        let acquire = async move {
            loop {
                let payers = payer.payers()?;
                let flow = (payer.connection, 0);
                let estimate = vec![OpCost { keys: Some(range.clone()), units: ONE, deleted: 0 }];
                let demand =
                    Demand { method: Method::Watch, priority, estimate, min_cost: ONE, flow };
                if let Ok(charge) = Charge::acquire(payers.clone(), demand).await {
                    let meter = Meter::new(payers.tenants.segments.clone());
                    let replay = Replay { charge, payers, range, meter, events: BTreeMap::new() };
                    return Some(Box::new(replay) as Box<dyn ReplayPermit>);
                }
                sleep(RETRY).await;
            }
        };
        independently(acquire).boxed()
    }

    fn count(&self, responses: &mut dyn Iterator<Item = &WatchResponse>) {
        let Some(payers) = self.payers() else { return };
        for response in responses {
            for (idx, (_, bytes)) in event_bytes(&payers, &mut [response].into_iter()) {
                payers.tenant(idx).record(Method::Watch, 1, cost::events(bytes));
            }
        }
    }
}

impl ReplayPermit for Replay {
    fn meter(&self) -> Meter {
        self.meter.clone()
    }

    fn record(&mut self, responses: &mut dyn Iterator<Item = &WatchResponse>) {
        self.events = event_bytes(&self.payers, responses);
    }
}

impl Drop for Replay {
    fn drop(&mut self) {
        let units = self.meter.take().iter().map(|(_, work)| attribution::work_cost(work)).sum();
        let mut items = vec![OpCost { keys: Some(self.range.clone()), units, deleted: 0 }];
        for (key, bytes) in self.events.values() {
            items.push(OpCost::new(key, &Bytes::new(), cost::events(*bytes)));
        }
        self.charge.pay(&items);
    }
}

/// Returns, by tenant index, one of the tenant's keys and the total size of its events.
fn event_bytes(
    payers: &Payers,
    responses: &mut dyn Iterator<Item = &WatchResponse>,
) -> BTreeMap<usize, (Bytes, usize)> {
    let mut all = BTreeMap::new();
    for event in responses.flat_map(|response| &response.events) {
        let Some(kv) = &event.kv else { continue };
        let (_, bytes) = all.entry(payers.for_key(&kv.key)).or_insert_with(|| (kv.key.clone(), 0));
        *bytes += event.encoded_len();
    }
    all
}
