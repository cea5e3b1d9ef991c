//! The name in a rejected client certificate, which rustls does not return with its error.

use std::cell::Cell;

use super::NameSource;

tokio::task_local! {
    static REJECTED: Cell<Option<String>>;
}

/// Runs a server's `handshake`. Also returns the unverified name in a certificate that it rejects.
pub async fn with_rejected_name<T>(handshake: impl Future<Output = T>) -> (T, Option<String>) {
    REJECTED.scope(Cell::new(None), async { (handshake.await, REJECTED.with(Cell::take)) }).await
}

pub(super) fn note_rejected(certificate: &[u8], source: NameSource) {
    // Only client ports ask for the name.
    let _ = REJECTED.try_with(|name| name.set(Some(source.name(certificate))));
}
