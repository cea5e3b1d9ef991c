//! Registry of inbound peer connections: at most one per member and lane.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Mutex, MutexGuard, PoisonError},
};

use tokio::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

use super::{
    error_log::LogDeduplicator,
    handshake::{Hello, Lane},
};
use orrery_types::MemberId;

/// How long a dial's evidence of an older release holds. The peer is dialled every second, unless
/// it has moved or was removed; it must then be heard again.
const OLDER_RELEASE_TTL: Duration = Duration::from_secs(5);

/// The open inbound connections. A member that redials has abandoned its previous connection,
/// possibly unnoticed here, so the new one replaces it.
#[derive(Default)]
pub(super) struct InboundConnections(Mutex<Connections>);

#[derive(Default)]
struct Connections {
    by_lane: BTreeMap<(MemberId, Lane), (u64, CancellationToken)>,
    count: u64,
    /// When a dial last found that a member's release is too old.
    older: BTreeMap<MemberId, Instant>,
}

impl InboundConnections {
    /// Records whether the release of `member` is too old, and closes its connections if so.
    pub(super) fn set_older_release(&self, member: MemberId, is_older: bool) {
        let mut connections = self.lock();
        if !is_older {
            connections.older.remove(&member);
            return;
        }
        connections.older.insert(member, Instant::now());
        let own = connections.by_lane.iter().filter(|((from, _), _)| *from == member);
        own.for_each(|(_, (_, close))| close.cancel());
    }

    /// Returns whether a recent dial found that the release of `member` is too old.
    pub(super) fn is_older_release(&self, member: MemberId) -> bool {
        self.lock().older.get(&member).is_some_and(|seen| seen.elapsed() < OLDER_RELEASE_TTL)
    }

    /// Registers a connection, closes the previous one, and returns the new id. Cancelling `close`
    /// closes the new connection.
    pub(super) fn register(&self, hello: &Hello, close: CancellationToken) -> u64 {
        let mut connections = self.lock();
        connections.count += 1;
        let id = connections.count;
        let entry = (id, close);
        if let Some((_, older)) = connections.by_lane.insert((hello.member, hello.lane), entry) {
            older.cancel();
        }
        id
    }

    /// Removes connection `id`, unless it has been replaced.
    pub(super) fn unregister(&self, hello: &Hello, id: u64) {
        let mut connections = self.lock();
        let key = (hello.member, hello.lane);
        if connections.by_lane.get(&key).is_some_and(|(current, _)| *current == id) {
            connections.by_lane.remove(&key);
        }
    }

    /// Closes all connections from `member`.
    pub(super) fn close(&self, member: MemberId) {
        self.lock().by_lane.retain(|(from, _), (_, close)| {
            if *from == member {
                close.cancel();
            }
            *from != member
        });
    }

    /// Returns the number of open connections.
    #[cfg(test)]
    pub(super) fn count(&self) -> usize {
        self.lock().by_lane.len()
    }

    /// Returns the number of connections ever registered.
    #[cfg(test)]
    pub(super) fn total(&self) -> u64 {
        self.lock().count
    }

    /// Ignores poisoning: a panic cannot leave a change half done.
    fn lock(&self) -> MutexGuard<'_, Connections> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Rate-limits log lines about failed connections: one per reason and address, with rare repeats,
/// and at most 1 per second overall.
#[derive(Default)]
pub(super) struct LogRateLimiter(Mutex<LimiterState>);

#[derive(Default)]
struct LimiterState {
    reasons: LogDeduplicator,
    last: Option<Instant>,
    suppressed: u64,
}

impl LogRateLimiter {
    /// Returns `None` to suppress the line, or else the number suppressed since the last line.
    pub(super) fn allow(&self, from: Option<SocketAddr>, reason: &str) -> Option<u64> {
        let now = Instant::now();
        // Omit the port, which differs for each connection.
        let reason = format!("{:?} {reason}", from.map(|from| from.ip()));
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_early = state.last.is_some_and(|last| now - last < Duration::from_secs(1));
        // A line dropped by the global limit is not recorded, so its next occurrence is logged.
        if is_early || !state.reasons.should_log(&reason) {
            state.suppressed += 1;
            return None;
        }
        state.last = Some(now);
        Some(std::mem::take(&mut state.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn forgets_an_older_release_that_no_dial_confirms() {
        let connections = InboundConnections::default();
        connections.set_older_release(MemberId(2), true);
        assert!(connections.is_older_release(MemberId(2)));
        tokio::time::advance(OLDER_RELEASE_TTL).await;
        assert!(!connections.is_older_release(MemberId(2)));
    }

    #[tokio::test(start_paused = true)]
    async fn deduplicates_by_reason_and_address() {
        let (limiter, mut port) = (LogRateLimiter::default(), 0_u16);
        let mut allow = |host: u8, reason: &str| {
            port += 1;
            limiter.allow(Some(SocketAddr::from(([10, 0, 0, host], port))), reason)
        };
        let second = Duration::from_secs(1);
        assert_eq!([allow(1, "wrong"), allow(2, "wrong")], [Some(0), None], "rate limit");
        tokio::time::advance(second).await;
        assert_eq!([allow(1, "wrong"), allow(2, "wrong")], [None, Some(2)]);
        tokio::time::advance(second).await;
        assert_eq!(allow(1, "removed"), Some(0));
        for _ in 0..100 {
            tokio::time::advance(second).await;
            assert_eq!(allow(1, "wrong"), None);
        }
        tokio::time::advance(600 * second).await;
        assert_eq!(allow(1, "wrong"), Some(100));
    }
}
