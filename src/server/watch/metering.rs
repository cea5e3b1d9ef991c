//! How a stream reports its work to the rate limits, which are a layer above.

use futures::future::BoxFuture;

use crate::storage::metering::Meter;
use base::{proto::etcdserverpb::WatchResponse, types::KeyRange};

/// Prices the work of one stream.
pub trait Metering: Send + Sync {
    /// Waits until history may be read for a watcher that is `behind` by so many revisions. `None`
    /// while nothing is priced.
    fn admit(
        &self,
        range: KeyRange,
        behind: i64,
    ) -> BoxFuture<'static, Option<Box<dyn ReplayTicket>>>;

    /// Counts events that are delivered as they happen.
    fn count(&self, responses: &mut dyn Iterator<Item = &WatchResponse>);
}

/// Permission for one read of the history, which is paid for when this is dropped.
pub trait ReplayTicket: Send {
    /// Measures the read.
    fn meter(&self) -> Meter;

    /// Reports the responses that were made of it.
    fn found(&mut self, responses: &mut dyn Iterator<Item = &WatchResponse>);
}
