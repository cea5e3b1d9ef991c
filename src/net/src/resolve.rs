//! URL comparison that treats a host name and the addresses it resolves to as equal.

use std::net::{IpAddr, ToSocketAddrs};

use super::{Address, PeerUrl};

/// Returns true if every URL in each list has an equivalent in the other. Differing host names are
/// resolved, which can block for the resolver's full timeout.
pub fn urls_equivalent<T: AsRef<str>>(left: &[T], right: &[T]) -> bool {
    let covers = |urls: &[T], targets: &[T]| {
        targets.iter().all(|b| urls.iter().any(|a| is_equivalent(a.as_ref(), b.as_ref())))
    };
    left.len() == right.len() && covers(left, right) && covers(right, left)
}

fn is_equivalent(a: &str, b: &str) -> bool {
    if a == b {
        return true;
    }
    let (Ok(a), Ok(b)) = (a.parse::<PeerUrl>(), b.parse::<PeerUrl>()) else { return false };
    a == b || a.tls == b.tls && resolve_to_same(&a.address, &b.address)
}

fn resolve_to_same(a: &Address, b: &Address) -> bool {
    let (Address::Tcp { host: host_a, port }, Address::Tcp { host: host_b, port: port_b }) = (a, b)
    else {
        return false;
    };
    port == port_b && {
        let addrs = resolve(host_b);
        resolve(host_a).iter().any(|ip| addrs.contains(ip))
    }
}

/// Resolves `host`. Returns no addresses if the lookup fails.
fn resolve(host: &str) -> Vec<IpAddr> {
    let addrs = (host, 0).to_socket_addrs();
    addrs.map_or_else(|_| Vec::new(), |addrs| addrs.map(|addr| addr.ip().to_canonical()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(left: &[&str], right: &[&str], expected: bool) {
        assert_eq!(urls_equivalent(left, right), expected, "{left:?} {right:?}");
    }

    #[test]
    fn matches_equivalent_urls() {
        check(&["http://[::1]:1"], &["http://[0:0:0:0:0:0:0:1]:1"], true);
        check(&["http://[::1]:1"], &["http://[0000::0001]:1"], true);
        check(&["http://[::ffff:127.0.0.1]:1"], &["http://127.0.0.1:1"], true);
        check(&["http://M1.Example:1"], &["HTTP://m1.example:1"], true);
        check(&["http://localhost:1"], &["http://127.0.0.1:1"], true);
        check(&["http://a:1", "http://b:1"], &["http://b:1", "http://a:1"], true);
        check(&["unix:///a"], &["unix:///a"], true);
    }

    #[test]
    fn distinguishes_different_urls() {
        check(&["http://127.0.0.1:1"], &["http://127.0.0.1:2"], false);
        check(&["http://127.0.0.1:1"], &["https://127.0.0.1:1"], false);
        check(&["http://127.0.0.1:1"], &["http://127.0.0.2:1"], false);
        check(&["http://a:1"], &["http://a:1", "http://b:1"], false);
        check(&["http://a:1", "http://a:1"], &["http://a:1", "http://b:1"], false);
        check(&["unix:///a"], &["unix:///A"], false);
    }
}
