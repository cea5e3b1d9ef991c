//! The limits that follow from the member's memory. `docs/reference/limits.md` lists them.

use std::sync::atomic::Ordering::Relaxed;

use crate::LIMIT;

/// The charge for a client connection, in bytes: the buffers of HTTP and TLS.
pub const CONNECTION_BYTES: usize = 64 << 10;

/// The charge for an open stream or a waiter in a queue, in bytes.
pub const STREAM_BYTES: usize = 16 << 10;

/// Returns the size of the account, in bytes. The store's budget takes up to a third of the limit,
/// and Raft, apply and the program itself take the rest.
pub fn account_bytes() -> usize {
    memory() / 8 * 3
}

/// Returns the number of client connections, which then take a quarter of the account.
pub fn connections() -> usize {
    account_bytes() / 4 / CONNECTION_BYTES
}

/// Returns the number of concurrent calls on an HTTP/2 connection, beyond which its client waits.
/// Streams can take only half of them, so that they are refused instead of blocking other calls.
pub fn calls_per_connection() -> usize {
    account_bytes() / 2 / STREAM_BYTES
}

/// Returns the number of events of one revision that one reader may hold.
pub fn revision_events() -> usize {
    memory() / 2560
}

/// Returns the number of leases. The leader holds about 250 bytes of each.
pub fn leases() -> usize {
    memory() / (2 << 10)
}

/// Returns the bytes that apply may hold for the keys that one command deletes.
pub fn deletion_bytes() -> usize {
    account_bytes() / 2
}

/// Returns the bytes that all users, roles and permissions may take.
pub fn access_bytes() -> usize {
    memory() / 32
}

/// A longer key counts towards [`long_key_bytes`].
pub const SHORT_KEY_BYTES: usize = 4 << 10;

/// Returns the size of the store's index of keys beyond which long keys are refused. RocksDB holds
/// the index of a file in memory, and it has each revision of such a key in full.
pub fn long_key_bytes() -> usize {
    memory() / 32
}

/// Returns the bytes that are reserved for a response of unknown size. Up to 2 GiB of memory, that
/// is enough to list all leases, users or roles. More would only keep such calls from running together.
pub fn listing_bytes() -> usize {
    (memory() / 64).min(32 << 20)
}

pub(crate) fn memory() -> usize {
    LIMIT.load(Relaxed)
}
