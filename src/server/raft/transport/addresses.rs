//! Where a member may be reached: where the membership list has it, and where else it may be.

use std::sync::Arc;

use arc_swap::{ArcSwap, ArcSwapOption};

use base::network::PeerUrl;

/// Shared by the lanes to one member, in an [`Arc`].
#[derive(Default)]
pub(super) struct Addresses {
    listed: ArcSwap<Vec<PeerUrl>>,
    /// Tried only while it can't be reached where it is listed.
    others: ArcSwap<Vec<PeerUrl>>,
    /// Where other members have reached it. Tried like `others`.
    reported: ArcSwap<Vec<PeerUrl>>,
    /// Where it was reached last, if that is one of the others.
    found: ArcSwapOption<PeerUrl>,
}

impl Addresses {
    pub(super) fn new(listed: Vec<PeerUrl>) -> Addresses {
        Addresses { listed: ArcSwap::from_pointee(listed), ..Addresses::default() }
    }

    /// Whether that changes anything.
    pub(super) fn list(&self, listed: Vec<PeerUrl>) -> bool {
        replace(&self.listed, listed)
    }

    /// Whether that changes anything.
    pub(super) fn add(&self, others: Vec<PeerUrl>) -> bool {
        replace(&self.others, others)
    }

    /// Whether that changes anything.
    pub(super) fn report(&self, reported: Vec<PeerUrl>) -> bool {
        replace(&self.reported, reported)
    }

    /// Where it was reached last, and where it is listed.
    pub(super) fn known(&self) -> Vec<PeerUrl> {
        let (found, listed) = (self.found(), self.listed.load());
        let listed = listed.iter().filter(|url| found.as_ref() != Some(url));
        found.iter().chain(listed).cloned().collect()
    }

    /// Those that [`Addresses::known`] lacks.
    pub(super) fn unknown(&self) -> Vec<PeerUrl> {
        let known = self.known();
        let (others, reported) = (self.others.load(), self.reported.load());
        let reported = reported.iter().filter(|url| !others.contains(url));
        others.iter().chain(reported).filter(|url| !known.contains(url)).cloned().collect()
    }

    /// Notes that it was reached there.
    pub(super) fn reached(&self, url: &PeerUrl) {
        let is_listed = self.listed.load().contains(url);
        self.found.store((!is_listed).then(|| Arc::new(url.clone())));
    }

    /// Where it was reached last, if that is not listed.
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
