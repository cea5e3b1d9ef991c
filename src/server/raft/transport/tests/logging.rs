//! Tests for the logging of rejected peers.

use std::fmt::Debug;

use tracing::{
    Event, Level, Metadata, Subscriber,
    field::Field,
    span::{Attributes, Id, Record},
};

use super::*;
use crate::raft::transport::error_log::Trouble;

/// Captures each warning as a line of `field=value` pairs.
#[derive(Clone, Default)]
struct Lines(Arc<Mutex<Vec<String>>>);

impl Lines {
    /// Returns whether any line contains all of `parts`.
    fn have(&self, parts: &[&str]) -> bool {
        self.0.lock().unwrap().iter().any(|line| parts.iter().all(|part| line.contains(*part)))
    }
}

impl Subscriber for Lines {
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
async fn both_sides_log_the_address_of_the_other_when_one_is_refused() {
    let lines = Lines::default();
    // Must be global: tracing permanently disables a callsite that is first hit on a thread without
    // a subscriber.
    tracing::subscriber::set_global_default(lines.clone()).unwrap();
    let two = Node::start(2).await;
    let wiped = Node::start_at(1, 11, "http://127.0.0.1:0", None).await;
    wiped.meet(&two);
    let error = wiped.peers.call(two.id, Bytes::new(), LONG).await.unwrap_err();
    eventually(|| lines.have(&["refused a peer: its data", "remote_addr=\"127.0.0.1:"])).await;

    Trouble::default().tell(two.id, &error);
    let url = format!("url=\"{}\"", two.url);
    assert!(lines.have(&["connection rejected by peer", &url]), "{:?}", lines.0);
}
