//! Deduplicated logging of peer connection failures and rejections.

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;
use tracing::{debug, warn};

use super::PeerError;
use base::types::MemberId;

/// Interval after which a persistent failure is logged again.
const AGAIN: Duration = Duration::from_secs(600);

/// Maximum number of remembered reasons. In practice there are few.
const REASONS_MAX: usize = 100;

/// Length to which a remembered reason is truncated, since the peer controls the text.
const REASON_CHARS_MAX: usize = 2000;

/// Precedes the current time in errors about expired or not yet valid certificates.
const BEFORE_TIME: &str = "current time ";

/// Recently logged reasons, oldest first. An instance covers either dialing one member or rejecting
/// incoming connections.
#[derive(Default)]
pub(super) struct Trouble(VecDeque<(Instant, String)>);

impl Trouble {
    pub(super) fn tell(&mut self, member: MemberId, error: &PeerError) {
        let reason = error.to_string();
        let url = match error {
            PeerError::Refused(refused) | PeerError::Unrecognised(refused) => {
                Some(refused.url.to_string())
            }
            _ => None, // the reason already includes any address
        };
        if !self.is_due(&format!("{url:?} {reason}")) {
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
    pub(super) fn is_over(&mut self) {
        self.0.clear();
    }

    /// Returns whether `reason` should be logged now, and if so records it as logged.
    pub(super) fn is_due(&mut self, reason: &str) -> bool {
        let (now, reason) = (Instant::now(), lasting(reason));
        self.0.retain(|(told, _)| now - *told < AGAIN);
        if self.0.iter().any(|(_, known)| *known == reason) {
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
fn lasting(reason: &str) -> String {
    let mut parts = reason.split(BEFORE_TIME);
    let first = parts.next();
    let others = parts.map(|part| part.split_once(' ').map_or("", |(_time, rest)| rest));
    first.into_iter().chain(others).flat_map(str::chars).take(REASON_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;
    use base::tls::{self, chain::Refusal};

    #[tokio::test(start_paused = true)]
    async fn each_reason_is_told_once_and_again_after_a_while() {
        let mut trouble = Trouble::default();
        let due = |trouble: &mut Trouble| ["refused", "expired"].map(|it| trouble.is_due(it));
        assert_eq!(due(&mut trouble), [true, true]);
        assert_eq!(due(&mut trouble), [false, false]);
        tokio::time::advance(AGAIN).await;
        assert_eq!(due(&mut trouble), [true, true]);
        trouble.is_over();
        assert_eq!(due(&mut trouble), [true, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_reason_stays_the_same_while_the_time_in_it_changes() {
        let mut trouble = Trouble::default();
        let mut is_due = |refusal: Refusal| {
            let words = tls::words(&io::Error::other(rustls::Error::from(refusal)));
            assert!(words.contains("2030-01-01T00:00:0"), "{words}");
            trouble.is_due(&format!("https://a:2380: {words}; https://b:2380: {words}"))
        };
        let now = 1_893_456_000;
        let expired = [(now, 7), (now + 1, 7), (now + 2, 8)];
        assert_eq!(
            expired.map(|(now, end)| is_due(Refusal::Expired { now, end })),
            [true, false, true]
        );
        let early = [now, now + 1].map(|now| Refusal::NotYetValid { now, start: 2_000_000_000 });
        assert_eq!(early.map(is_due), [true, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_oldest_of_too_many_reasons_is_forgotten() {
        let mut trouble = Trouble::default();
        assert!((0..=REASONS_MAX).all(|number| trouble.is_due(&number.to_string())));
        assert_eq!(trouble.0.len(), REASONS_MAX);
        assert_eq!(["1", "0"].map(|it| trouble.is_due(it)), [false, true]);
    }
}
