//! Hooks through which a watch stream reports its work to the rate limiter in the layer above.

use futures::future::BoxFuture;

use orrery_proto::etcdserverpb::WatchResponse;
use orrery_storage::metering::Meter;
use orrery_types::KeyRange;

/// Accounts for the work of one stream.
pub trait Metering: Send + Sync {
    /// Waits for permission to read history for a watcher that is `lag` revisions behind. Yields
    /// `None` while rate limiting is off.
    fn admit(&self, range: KeyRange, lag: i64)
    -> BoxFuture<'static, Option<Box<dyn ReplayPermit>>>;

    /// Records events delivered to synced watchers.
    fn count(&self, responses: &mut dyn Iterator<Item = &WatchResponse>);
}

/// A permit for one history read. The cost is charged on drop.
pub trait ReplayPermit: Send {
    /// Returns the meter for the read.
    fn meter(&self) -> Meter;

    /// Records the responses that the read produced.
    fn record(&mut self, responses: &mut dyn Iterator<Item = &WatchResponse>);
}
