//! The addresses of a peer: those advertised in the member list, and fallbacks.

use std::sync::Arc;

use arc_swap::{ArcSwap, ArcSwapOption};

use base::network::PeerUrl;

/// Shared through an [`Arc`] by all lanes to one peer.
#[derive(Default)]
pub(super) struct Addresses {
    listed: ArcSwap<Vec<PeerUrl>>,
    /// Tried only while the advertised addresses are unreachable.
    others: ArcSwap<Vec<PeerUrl>>,
    /// Addresses at which other members have reached the peer. Tried like `fallback`.
    reported: ArcSwap<Vec<PeerUrl>>,
    /// The last address that worked, unless it was advertised.
    found: ArcSwapOption<PeerUrl>,
}

impl Addresses {
    pub(super) fn new(listed: Vec<PeerUrl>) -> Addresses {
        Addresses { listed: ArcSwap::from_pointee(listed), ..Addresses::default() }
    }

    /// Returns whether the addresses changed.
    pub(super) fn list(&self, listed: Vec<PeerUrl>) -> bool {
        replace(&self.listed, listed)
    }

    /// Returns whether the addresses changed.
    pub(super) fn add(&self, others: Vec<PeerUrl>) -> bool {
        replace(&self.others, others)
    }

    /// Returns whether the addresses changed.
    pub(super) fn report(&self, reported: Vec<PeerUrl>) -> bool {
        replace(&self.reported, reported)
    }

    /// Returns the discovered address, if any, followed by the advertised ones.
    pub(super) fn known(&self) -> Vec<PeerUrl> {
        let (found, listed) = (self.found(), self.listed.load());
        let listed = listed.iter().filter(|url| found.as_ref() != Some(url));
        found.iter().chain(listed).cloned().collect()
    }

    /// Returns the fallback and reported addresses that are not in [`Addresses::primary`].
    pub(super) fn unknown(&self) -> Vec<PeerUrl> {
        let known = self.known();
        let (others, reported) = (self.others.load(), self.reported.load());
        let reported = reported.iter().filter(|url| !others.contains(url));
        others.iter().chain(reported).filter(|url| !known.contains(url)).cloned().collect()
    }

    /// Records a successful connection to `url`.
    pub(super) fn reached(&self, url: &PeerUrl) {
        let is_listed = self.listed.load().contains(url);
        self.found.store((!is_listed).then(|| Arc::new(url.clone())));
    }

    /// Returns the last address that worked, unless it is advertised.
    pub(super) fn found(&self) -> Option<PeerUrl> {
        let found = self.found.load_full()?;
        (!self.listed.load().contains(&found)).then(|| (*found).clone())
    }
}

fn replace(urls: &ArcSwap<Vec<PeerUrl>>, new: Vec<PeerUrl>) -> bool {
    let differs = **urls.load() != new;
    if differs {
        urls.store(Arc::new(new));
    }
    differs
}

#[cfg(test)]
mod tests {
    use super::*;

    fn urls(ports: &[u16]) -> Vec<PeerUrl> {
        ports.iter().map(|port| format!("http://h:{port}").parse().unwrap()).collect()
    }

    #[test]
    fn where_it_was_found_comes_first_until_it_is_listed() {
        let addresses = Addresses::new(urls(&[1]));
        assert!(addresses.add(urls(&[1, 2, 3])) && !addresses.add(urls(&[1, 2, 3])));
        assert_eq!((addresses.known(), addresses.unknown()), (urls(&[1]), urls(&[2, 3])));

        addresses.reached(&urls(&[3])[0]);
        assert_eq!((addresses.known(), addresses.unknown()), (urls(&[3, 1]), urls(&[2])));
        assert_eq!(addresses.found(), urls(&[3]).pop());

        assert!(addresses.list(urls(&[3])));
        assert_eq!((addresses.known(), addresses.found()), (urls(&[3]), None));
        addresses.reached(&urls(&[3])[0]);
        assert!(addresses.list(urls(&[1])));
        assert_eq!((addresses.known(), addresses.found()), (urls(&[1]), None));
    }
}
