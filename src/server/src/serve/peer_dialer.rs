//! Access to peers before this member has started.

use std::sync::Arc;

use orrery_net::{Network, PeerUrl, Tls, UrlError};
use orrery_raft::transport::{ClusterInfo, fetch_members};

/// Network and TLS settings for connecting to peers.
#[derive(Clone)]
pub(super) struct PeerDialer {
    pub(super) network: Arc<dyn Network>,
    pub(super) tls: Option<Tls>,
}

impl PeerDialer {
    /// Fetches the membership from the peer at `url`.
    pub(super) async fn fetch_cluster(&self, url: &str) -> Result<ClusterInfo, String> {
        let url: PeerUrl = url.parse().map_err(|error: UrlError| error.to_string())?;
        let fetched = fetch_members(&*self.network, self.tls.as_ref(), &url).await;
        fetched.map_err(|error| error.to_string())
    }
}
