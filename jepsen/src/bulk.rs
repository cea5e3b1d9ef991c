//! Large writes that fill the members' write buffers. A member with a hung disk keeps applying
//! entries until those are full, which the workloads' small values would not achieve in a run.
//!
//! The values are padded only on the wire. The history holds them without the padding, so it stays
//! small and the checkers treat them like any other write.

use std::time::Duration;

use bytes::Bytes;
use orrery_proto::{
    SharedEvent,
    etcdserverpb::{PutRequest, PutResponse, WatchResponse},
    mvccpb::Event,
};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::client::Client;

/// Disk size at which Orrery's memtables hold less than 1 MiB each, so that even an unoptimized
/// build fills them within seconds.
pub(crate) const DISK_MIB: u32 = 128;

const KEY: &str = "bulk";

/// Size of a value with its padding.
const VALUE_BYTES: usize = 256 << 10;

/// Size of a value without its padding: a time in nanoseconds, which makes it unique.
const STAMP_BYTES: usize = 20;

/// Number of values: 6 MiB, which is more than the 4 memtables of a member with [`DISK_MIB`].
const VALUES: u32 = 24;

/// Delay between writes, which leaves the members time for the workload.
const PAUSE: Duration = Duration::from_millis(25);

/// Writes until all values are acknowledged, `limit` has passed or `stop` is cancelled.
pub(crate) async fn write(mut client: Client, limit: Duration, stop: &CancellationToken) {
    let (start, mut written) = (Instant::now(), 0);
    while written < VALUES && start.elapsed() < limit && !stop.is_cancelled() {
        let value = format!("{:0STAMP_BYTES$}", client.now()).into();
        let request = PutRequest { key: KEY.into(), value, ..PutRequest::default() };
        written += u32::from(client.call::<PutResponse>(request).await.is_ok());
        sleep(PAUSE).await;
    }
}

/// Adds the padding to a bulk write. Returns any other request unchanged.
pub(crate) fn pad(mut request: PutRequest) -> PutRequest {
    if request.key == KEY {
        let mut value = vec![0; VALUE_BYTES];
        value[..request.value.len()].copy_from_slice(&request.value);
        request.value = value.into();
    }
    request
}

/// Removes the padding from the events of bulk writes.
pub(crate) fn unpad(mut response: WatchResponse) -> WatchResponse {
    for shared in &mut response.events {
        let mut event = Event::clone(shared);
        for kv in event.kv.iter_mut().chain(&mut event.prev_kv) {
            if kv.key == KEY && kv.value.len() == VALUE_BYTES {
                // Slices would keep the whole receive buffer allocated.
                (kv.key, kv.value) = (KEY.into(), Bytes::copy_from_slice(&kv.value[..STAMP_BYTES]));
            }
        }
        *shared = SharedEvent::new(event);
    }
    response
}
