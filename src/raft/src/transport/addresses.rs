//! The addresses of a peer: those advertised in the member list, and fallbacks.

use std::sync::Arc;

use arc_swap::{ArcSwap, ArcSwapOption};

use orrery_net::PeerUrl;

/// Shared through an [`Arc`] by all lanes to one peer.
#[derive(Default)]
pub(super) struct Addresses {
    advertised: ArcSwap<Vec<PeerUrl>>,
    /// Tried only while the advertised addresses are unreachable.
    fallback: ArcSwap<Vec<PeerUrl>>,
    /// Addresses at which other members have reached the peer. Tried like `fallback`.
    reported: ArcSwap<Vec<PeerUrl>>,
    /// The last address that worked, unless it was advertised at that time.
    preferred: ArcSwapOption<PeerUrl>,
    /// The last address that worked.
    last: ArcSwapOption<PeerUrl>,
}

impl Addresses {
    pub(super) fn new(advertised: Vec<PeerUrl>) -> Addresses {
        Addresses { advertised: ArcSwap::from_pointee(advertised), ..Addresses::default() }
    }

    /// Returns whether the addresses changed.
    pub(super) fn set_advertised(&self, advertised: Vec<PeerUrl>) -> bool {
        replace(&self.advertised, advertised)
    }

    /// Returns whether the addresses changed.
    pub(super) fn set_fallback(&self, fallback: Vec<PeerUrl>) -> bool {
        replace(&self.fallback, fallback)
    }

    /// Returns whether the addresses changed.
    pub(super) fn set_reported(&self, reported: Vec<PeerUrl>) -> bool {
        replace(&self.reported, reported)
    }

    /// Returns the preferred address, if any, followed by the advertised ones.
    pub(super) fn primary(&self) -> Vec<PeerUrl> {
        let preferred = self.unadvertised(&self.preferred);
        let advertised = self.advertised.load();
        let advertised = advertised.iter().filter(|url| preferred.as_ref() != Some(url));
        preferred.iter().chain(advertised).cloned().collect()
    }

    /// Returns the fallback and reported addresses that are not in [`Addresses::primary`].
    pub(super) fn secondary(&self) -> Vec<PeerUrl> {
        let primary = self.primary();
        let fallback = self.fallback.load();
        let reported = self.reported.load();
        let reported = reported.iter().filter(|url| !fallback.contains(url));
        fallback.iter().chain(reported).filter(|url| !primary.contains(url)).cloned().collect()
    }

    /// Records a successful connection to `url`.
    pub(super) fn on_connect(&self, url: &PeerUrl) {
        let is_advertised = self.advertised.load().contains(url);
        self.last.store(Some(Arc::new(url.clone())));
        self.preferred.store((!is_advertised).then(|| Arc::new(url.clone())));
    }

    /// Returns the last address that worked, unless it is advertised now. A connection outlives a
    /// change of the advertised addresses.
    pub(super) fn discovered(&self) -> Option<PeerUrl> {
        self.unadvertised(&self.last)
    }

    fn unadvertised(&self, url: &ArcSwapOption<PeerUrl>) -> Option<PeerUrl> {
        let url = url.load_full()?;
        (!self.advertised.load().contains(&url)).then(|| (*url).clone())
    }
}

fn replace(urls: &ArcSwap<Vec<PeerUrl>>, new: Vec<PeerUrl>) -> bool {
    let changed = **urls.load() != new;
    if changed {
        urls.store(Arc::new(new));
    }
    changed
}

#[cfg(test)]
mod tests {
    use super::*;

    fn urls(ports: &[u16]) -> Vec<PeerUrl> {
        ports.iter().map(|port| format!("http://h:{port}").parse().unwrap()).collect()
    }

    #[test]
    fn prefers_discovered_address_until_advertised() {
        let addrs = Addresses::new(urls(&[1]));
        assert!(addrs.set_fallback(urls(&[1, 2, 3])) && !addrs.set_fallback(urls(&[1, 2, 3])));
        assert_eq!((addrs.primary(), addrs.secondary()), (urls(&[1]), urls(&[2, 3])));

        addrs.on_connect(&urls(&[3])[0]);
        assert_eq!((addrs.primary(), addrs.secondary()), (urls(&[3, 1]), urls(&[2])));
        assert_eq!(addrs.discovered(), urls(&[3]).pop());

        assert!(addrs.set_advertised(urls(&[3])));
        assert_eq!((addrs.primary(), addrs.discovered()), (urls(&[3]), None));
        addrs.on_connect(&urls(&[3])[0]);
        assert!(addrs.set_advertised(urls(&[1])));
        assert_eq!((addrs.primary(), addrs.discovered()), (urls(&[1]), urls(&[3]).pop()));
    }
}
