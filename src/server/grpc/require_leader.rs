//! Support for etcd's `WithRequireLeader`: fails RPCs on a member that has no leader.
//!
//! Clients opt in with the metadata `hasleader: true`, as kube-apiserver does for its watches.

use std::{sync::Arc, time::Duration};

use http::HeaderMap;
use tokio::time::timeout;

use crate::grpc::http_header;
use base::{sync::watch, types::MemberId};

/// Election timeouts for which a stream survives without a leader. An election takes about 1, and
/// reopening the stream costs more than waiting.
const STREAM_PATIENCE: u32 = 3;

/// Tracks whether this member has a leader.
#[derive(Clone)]
pub(crate) struct Leadership {
    leader: watch::Receiver<Option<MemberId>>,
    /// Returns the active election timeout.
    election_timeout: Arc<dyn Fn() -> Duration + Send + Sync>,
}

impl Leadership {
    pub(crate) fn new(
        leader: watch::Receiver<Option<MemberId>>,
        election_timeout: impl Fn() -> Duration + Send + Sync + 'static,
    ) -> Leadership {
        Leadership { leader, election_timeout: Arc::new(election_timeout) }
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
                let patience = election_timeout() * STREAM_PATIENCE;
                let found = timeout(patience, leader.wait_for(Option::is_some)).await;
                if !matches!(found, Ok(Ok(_))) {
                    return;
                }
            }
            // The node has stopped, so there will never be a leader again.
        }
    }
}

/// Returns whether the request requires a leader.
pub(crate) fn is_asked(headers: &HeaderMap) -> bool {
    http_header::find(headers, "hasleader").is_some_and(|value| value == "true")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::Instant;

    use super::*;

    const ELECTION: Duration = Duration::from_secs(1);

    fn leadership(leader: Option<u64>) -> (watch::Sender<Option<MemberId>>, Leadership) {
        let (sender, receiver) = watch::channel(leader.map(MemberId));
        (sender, Leadership::new(receiver, || ELECTION))
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_outlives_a_short_absence_of_the_leader() {
        let (sender, leadership) = leadership(Some(1));
        let lost = tokio::spawn(leadership.lost_leader());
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
    async fn a_node_that_is_gone_has_no_leader() {
        let (sender, leadership) = leadership(Some(1));
        drop(sender);
        leadership.lost_leader().await;
    }

    #[test]
    fn only_the_word_true_asks() {
        for (value, asked) in [("true", true), ("1", false), ("True", false)] {
            let headers = HeaderMap::from_iter([(
                http::HeaderName::from_static("hasleader"),
                http::HeaderValue::from_static(value),
            )]);
            assert_eq!(is_asked(&headers), asked, "{value}");
        }
        assert!(!is_asked(&HeaderMap::new()));
    }
}
