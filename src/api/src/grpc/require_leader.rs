//! Support for etcd's `WithRequireLeader`: fails RPCs on a member that has no leader.
//!
//! Clients opt in with the metadata `hasleader: true`, as kube-apiserver does for its watches.

use std::{sync::Arc, time::Duration};

use http::HeaderMap;
use tokio::time::timeout;

use crate::grpc::http_header;
use orrery_concurrency::watch;
use orrery_types::MemberId;

/// Election timeouts for which a stream survives without a leader. An election takes about 1, and
/// reopening the stream costs more than waiting.
pub(crate) const GRACE_ELECTIONS: u32 = 3;

/// Tracks whether this member has a leader.
#[derive(Clone)]
pub struct LeaderMonitor {
    leader: watch::Receiver<Option<MemberId>>,
    /// Returns the active election timeout.
    election_timeout: Arc<dyn Fn() -> Duration + Send + Sync>,
}

impl LeaderMonitor {
    pub fn new(
        leader: watch::Receiver<Option<MemberId>>,
        election_timeout: impl Fn() -> Duration + Send + Sync + 'static,
    ) -> LeaderMonitor {
        LeaderMonitor { leader, election_timeout: Arc::new(election_timeout) }
    }

    pub(crate) fn has_leader(&self) -> bool {
        self.leader.borrow().is_some()
    }

    /// Resolves once there has been no leader for [`GRACE_ELECTIONS`] election timeouts.
    pub(crate) fn lost_leader(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut leader = self.leader.clone();
        let election_timeout = self.election_timeout.clone();
        async move {
            while leader.wait_for(Option::is_none).await.is_ok() {
                let grace = election_timeout() * GRACE_ELECTIONS;
                let elected = timeout(grace, leader.wait_for(Option::is_some)).await;
                if !matches!(elected, Ok(Ok(_))) {
                    return;
                }
            }
            // The node has stopped, so there will never be a leader again.
        }
    }
}

/// Returns whether the request requires a leader.
pub(crate) fn is_required(headers: &HeaderMap) -> bool {
    http_header::find(headers, "hasleader").is_some_and(|value| value == "true")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::Instant;

    use super::*;

    const ELECTION: Duration = Duration::from_secs(1);

    fn monitor(leader: Option<u64>) -> (watch::Sender<Option<MemberId>>, LeaderMonitor) {
        let (sender, receiver) = watch::channel(leader.map(MemberId));
        (sender, LeaderMonitor::new(receiver, || ELECTION))
    }

    #[tokio::test(start_paused = true)]
    async fn stream_survives_brief_leader_loss() {
        let (sender, monitor) = monitor(Some(1));
        let lost = tokio::spawn(monitor.lost_leader());
        sender.send_replace(None);
        tokio::time::sleep(ELECTION * 2).await;
        sender.send_replace(Some(MemberId(2)));
        tokio::time::sleep(ELECTION * 10).await;
        assert!(!lost.is_finished());
        sender.send_replace(None);
        let since = Instant::now();
        lost.await.unwrap();
        assert_eq!(since.elapsed().as_secs(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn stopped_node_has_no_leader() {
        let (sender, monitor) = monitor(Some(1));
        drop(sender);
        monitor.lost_leader().await;
    }

    #[test]
    fn header_must_be_exactly_true() {
        for (value, required) in [("true", true), ("1", false), ("True", false)] {
            let headers = HeaderMap::from_iter([(
                http::HeaderName::from_static("hasleader"),
                http::HeaderValue::from_static(value),
            )]);
            assert_eq!(is_required(&headers), required, "{value}");
        }
        assert!(!is_required(&HeaderMap::new()));
    }
}
