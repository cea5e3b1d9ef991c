//! URL comparison that treats a host name and the addresses it resolves to as equal.

use std::net::{IpAddr, ToSocketAddrs};

use super::{Address, PeerUrl};

/// Returns true if every URL in each list has an equivalent in the other. Differing host names are
/// resolved, which can block for the resolver's full timeout.
pub fn same_places<T: AsRef<str>>(some: &[T], others: &[T]) -> bool {
    let covers = |these: &[T], those: &[T]| {
        those.iter().all(|that| these.iter().any(|this| is_same(this.as_ref(), that.as_ref())))
    };
    some.len() == others.len() && covers(some, others) && covers(others, some)
}

fn is_same(one: &str, other: &str) -> bool {
    if one == other {
        return true;
    }
    let (Ok(one), Ok(other)) = (one.parse::<PeerUrl>(), other.parse::<PeerUrl>()) else {
        return false;
    };
    one == other || one.tls == other.tls && leads_alike(&one.address, &other.address)
}

fn leads_alike(one: &Address, other: &Address) -> bool {
    let (Address::Tcp { host: this, port }, Address::Tcp { host: that, port: its }) = (one, other)
    else {
        return false;
    };
    port == its && {
        let found = addresses(that);
        addresses(this).iter().any(|ip| found.contains(ip))
    }
}

/// Resolves `host`. Returns no addresses if the lookup fails.
fn addresses(host: &str) -> Vec<IpAddr> {
    let found = (host, 0).to_socket_addrs();
    found.map_or_else(|_| Vec::new(), |found| found.map(|it| it.ip().to_canonical()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(some: &[&str], others: &[&str], expected: bool) {
        assert_eq!(same_places(some, others), expected, "{some:?} {others:?}");
    }

    #[test]
    fn a_place_has_many_spellings() {
        check(&["http://[::1]:1"], &["http://[0:0:0:0:0:0:0:1]:1"], true);
        check(&["http://[::1]:1"], &["http://[0000::0001]:1"], true);
        check(&["http://[::ffff:127.0.0.1]:1"], &["http://127.0.0.1:1"], true);
        check(&["http://M1.Example:1"], &["HTTP://m1.example:1"], true);
        check(&["http://localhost:1"], &["http://127.0.0.1:1"], true);
        check(&["http://a:1", "http://b:1"], &["http://b:1", "http://a:1"], true);
        check(&["unix:///a"], &["unix:///a"], true);
    }

    #[test]
    fn other_places_stay_others() {
        check(&["http://127.0.0.1:1"], &["http://127.0.0.1:2"], false);
        check(&["http://127.0.0.1:1"], &["https://127.0.0.1:1"], false);
        check(&["http://127.0.0.1:1"], &["http://127.0.0.2:1"], false);
        check(&["http://a:1"], &["http://a:1", "http://b:1"], false);
        check(&["http://a:1", "http://a:1"], &["http://a:1", "http://b:1"], false);
        check(&["unix:///a"], &["unix:///A"], false);
    }
}
