//! Deduplicated logging of peer connection failures and rejections.

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;
use tracing::{debug, warn};

use super::PeerError;
use orrery_types::MemberId;

/// Interval after which a persistent failure is logged again.
const REPEAT_INTERVAL: Duration = Duration::from_secs(600);

/// Maximum number of remembered reasons. In practice there are few.
const REASONS_MAX: usize = 100;

/// Length to which a remembered reason is truncated, since the peer controls the text.
const REASON_CHARS_MAX: usize = 2000;

/// Precedes the current time in errors about expired or not yet valid certificates.
const TIME_PREFIX: &str = "current time ";

/// Recently logged reasons, oldest first. An instance covers either dialing one member or rejecting
/// incoming connections.
#[derive(Default)]
pub(super) struct LogDeduplicator(VecDeque<(Instant, String)>);

impl LogDeduplicator {
    pub(super) fn log(&mut self, member: MemberId, error: &PeerError) {
        let reason = error.to_string();
        let url = match error {
            PeerError::Refused(err) | PeerError::Unrecognised(err) => Some(err.url.to_string()),
            _ => None, // the reason already includes any address
        };
        if !self.should_log(&format!("{url:?} {reason}")) {
            debug!(remote_peer_id = %member, url, error = reason, "peer is still unreachable");
        } else if let PeerError::Refused(refusal) = error {
            warn!(by = %member, url, %refusal, "connection rejected by peer");
        } else {
            warn!(
                remote_peer_id = %member, url, error = reason,
                "prober detected unhealthy status"
            );
        }
    }

    /// Clears the history after a successful connection, so that the next failure is logged.
    pub(super) fn reset(&mut self) {
        self.0.clear();
    }

    /// Returns whether `reason` should be logged now, and if so records it as logged.
    pub(super) fn should_log(&mut self, reason: &str) -> bool {
        let now = Instant::now();
        let reason = dedup_key(reason);
        self.0.retain(|(logged_at, _)| now - *logged_at < REPEAT_INTERVAL);
        if self.0.iter().any(|(_, logged)| *logged == reason) {
            return false;
        }
        if self.0.len() >= REASONS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((now, reason));
        true
    }
}

/// Strips the current time from `reason`, which would otherwise differ on every attempt.
fn dedup_key(reason: &str) -> String {
    let mut parts = reason.split(TIME_PREFIX);
    let first = parts.next();
    let others = parts.map(|part| part.split_once(' ').map_or("", |(_time, rest)| rest));
    first.into_iter().chain(others).flat_map(str::chars).take(REASON_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;
    use orrery_tls::chain::CertError;

    #[tokio::test(start_paused = true)]
    async fn logs_each_reason_once_per_interval() {
        let mut dedup = LogDeduplicator::default();
        let check = |dedup: &mut LogDeduplicator| {
            ["refused", "expired"].map(|reason| dedup.should_log(reason))
        };
        assert_eq!(check(&mut dedup), [true, true]);
        assert_eq!(check(&mut dedup), [false, false]);
        tokio::time::advance(REPEAT_INTERVAL).await;
        assert_eq!(check(&mut dedup), [true, true]);
        dedup.reset();
        assert_eq!(check(&mut dedup), [true, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn ignores_current_time_in_reason() {
        let mut dedup = LogDeduplicator::default();
        let mut should_log = |error: CertError| {
            let message = orrery_tls::go_error(&io::Error::other(rustls::Error::from(error)));
            assert!(message.contains("2030-01-01T00:00:0"), "{message}");
            dedup.should_log(&format!("https://a:2380: {message}; https://b:2380: {message}"))
        };
        let now = 1_893_456_000;
        let expired = [(now, 7), (now + 1, 7), (now + 2, 8)];
        let logged = expired.map(|(now, end)| should_log(CertError::Expired { now, end }));
        assert_eq!(logged, [true, false, true]);
        let early = [now, now + 1].map(|now| CertError::NotYetValid { now, start: 2_000_000_000 });
        assert_eq!(early.map(should_log), [true, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn evicts_oldest_reason() {
        let mut dedup = LogDeduplicator::default();
        assert!((0..=REASONS_MAX).all(|number| dedup.should_log(&number.to_string())));
        assert_eq!(dedup.0.len(), REASONS_MAX);
        assert_eq!(["1", "0"].map(|reason| dedup.should_log(reason)), [false, true]);
    }
}
