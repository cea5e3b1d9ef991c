//! Tests for the logging of rejected peers.

use std::fmt::Debug;

use tracing::{
    Event, Level, Metadata, Subscriber,
    field::Field,
    span::{Attributes, Id, Record},
};

use super::*;
use crate::transport::error_log::LogDeduplicator;

/// Captures each warning as a line of `field=value` pairs.
#[derive(Clone, Default)]
struct LogCapture(Arc<Mutex<Vec<String>>>);

impl LogCapture {
    /// Returns whether any line contains all of `parts`.
    fn contains(&self, parts: &[&str]) -> bool {
        self.0.lock().unwrap().iter().any(|line| parts.iter().all(|part| line.contains(*part)))
    }
}

impl Subscriber for LogCapture {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::WARN
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| {
            line.push_str(&format!("{field}={value:?} "));
        });
        self.0.lock().unwrap().push(line);
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

#[tokio::test]
async fn both_sides_log_remote_address_on_rejection() {
    let logs = LogCapture::default();
    // Must be global: tracing permanently disables a callsite that is first hit on a thread without
    // a subscriber.
    tracing::subscriber::set_global_default(logs.clone()).unwrap();
    let two = Node::start(2).await;
    let wiped = Node::start_at(1, 11, "http://127.0.0.1:0", None).await;
    wiped.add_peer(&two);
    let error = wiped.peers.call(two.id, Bytes::new(), TIMEOUT).await.unwrap_err();
    let expected = ["refused a peer: member's data", "remote_addr=\"127.0.0.1:"];
    eventually(|| logs.contains(&expected)).await;

    LogDeduplicator::default().log(two.id, &error);
    let url = format!("url=\"{}\"", two.url);
    assert!(logs.contains(&["connection rejected by peer", &url]), "{:?}", logs.0);
}
