//! Recognizes the retries of a redirected call.
//!
//! A retry has no marker, but it arrives on the same connection and with the same deadline. So do
//! different calls that share a context. Such a mistake delays one of them.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use tokio::time::Instant;

/// Difference up to which two deadlines are the same, since the network delay varies. It is less
/// than the delay of a redirection, so a new call with the same timeout is not taken for a retry.
const TOLERANCE: Duration = Duration::from_millis(10);

/// Number of calls at which all are forgotten (about 2 MiB). Most never return.
const CALLS_MAX: usize = 16_384;

/// A call's client address and deadline.
type Key = (Option<SocketAddr>, Instant);

/// The number of redirections of each call.
#[derive(Default)]
pub(super) struct Attempts(BTreeMap<Key, u32>);

impl Attempts {
    pub(super) fn insert(&mut self, client: Option<SocketAddr>, deadline: Instant, count: u32) {
        if self.0.len() >= CALLS_MAX {
            self.0.clear();
        }
        self.0.insert((client, deadline), count);
    }

    /// Returns the call's count, or 0 if it is new.
    pub(super) fn get(&self, client: Option<SocketAddr>, deadline: Instant) -> u32 {
        self.find(client, deadline).map_or(0, |key| self.0[&key])
    }

    /// Removes the call and returns its count, or 0 if it is new.
    pub(super) fn take(&mut self, client: Option<SocketAddr>, deadline: Instant) -> u32 {
        self.find(client, deadline).and_then(|key| self.0.remove(&key)).unwrap_or(0)
    }

    fn find(&self, client: Option<SocketAddr>, deadline: Instant) -> Option<Key> {
        let first = deadline.checked_sub(TOLERANCE).unwrap_or(deadline);
        let last = deadline.checked_add(TOLERANCE).unwrap_or(deadline);
        let similar = self.0.range((client, first)..=(client, last));
        similar.max_by_key(|(_, count)| **count).map(|(key, _)| *key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_has_same_connection_and_deadline() {
        let client = |port| Some(SocketAddr::from(([127, 0, 0, 1], port)));
        let deadline = Instant::now();
        let mut attempts = Attempts::default();
        attempts.insert(client(1), deadline, 3);
        assert_eq!(attempts.take(client(2), deadline), 0);
        assert_eq!(attempts.take(client(1), deadline + TOLERANCE * 2), 0);
        assert_eq!(attempts.take(client(1), deadline + TOLERANCE / 2), 3);
        assert_eq!(attempts.take(client(1), deadline), 0);
    }
}
