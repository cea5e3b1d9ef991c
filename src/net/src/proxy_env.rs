//! Proxy selection from `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`.
//!
//! Hand-written to behave exactly like Go's `http.ProxyFromEnvironment`, which etcd uses;
//! `hyper-util`'s matcher follows different rules.

use std::{fmt, net::IpAddr};

use base64::{Engine, prelude::BASE64_STANDARD};

use super::{Address, PeerUrl};

/// The parsed proxy settings. Invalid values are ignored, as in Go.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Proxies {
    /// For `https://` URLs.
    https: Option<Proxy>,
    /// For `http://` URLs.
    http: Option<Proxy>,
    /// Destinations that are dialled directly.
    no_proxy: Vec<NoProxy>,
}

/// A proxy server. `Display` and `Debug` omit its credentials.
#[derive(Clone, PartialEq, Eq)]
pub struct Proxy {
    pub scheme: String,
    pub host: String,
    pub port: u16,
    /// The `Proxy-Authorization` header value.
    pub authorization: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum NoProxy {
    All,
    Cidr {
        base: IpAddr,
        bits: u8,
    },
    Ip {
        ip: IpAddr,
        port: Option<String>,
    },
    /// Matches names that end in `suffix`, which starts with a dot. With `match_host`, also matches
    /// the domain itself.
    Domain {
        suffix: String,
        match_host: bool,
        port: Option<String>,
    },
}

impl Proxies {
    /// Parses the values of `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`. Empty means unset.
    pub fn parse(https: &str, http: &str, no_proxy: &str) -> Proxies {
        let no_proxy = parse_no_proxy(no_proxy);
        Proxies { https: Proxy::parse(https), http: Proxy::parse(http), no_proxy }
    }

    /// Like [`Proxies::parse`], but for flag values, which must be valid.
    ///
    /// # Errors
    /// Fails on an invalid proxy URL. The error omits the value, which may contain a password.
    pub fn from_flags(https: &str, http: &str, no_proxy: &str) -> Result<Proxies, String> {
        for (flag, text) in [("--proxy-https", https), ("--proxy-http", http)] {
            let is_supported = |proxy: Proxy| ["http", "https"].contains(&proxy.scheme.as_str());
            if !text.is_empty() && !Proxy::parse(text).is_some_and(is_supported) {
                return Err(format!(
                    "{flag} is not a URL like http://host:3128 or https://host:443"
                ));
            }
        }
        Ok(Proxies::parse(https, http, no_proxy))
    }

    /// Returns the proxy for `url`, if any. Loopback addresses are never proxied.
    pub fn for_url(&self, url: &PeerUrl) -> Option<&Proxy> {
        let Address::Tcp { host, .. } = &url.address else { return None };
        let is_loopback = host == "localhost" || ip(host).is_some_and(|ip| ip.is_loopback());
        self.for_url_explicit(url).filter(|_| !is_loopback)
    }

    /// Like [`Proxies::for_url`], for proxies configured explicitly for a connection. Loopback
    /// addresses are proxied too, and then refer to the proxy's host.
    pub fn for_url_explicit(&self, url: &PeerUrl) -> Option<&Proxy> {
        let Address::Tcp { host, port } = &url.address else { return None };
        let proxy = if url.tls { self.https.as_ref() } else { self.http.as_ref() }?;
        let (ip, host, port) = (ip(host), host.trim().to_lowercase(), port.to_string());
        (!self.no_proxy.iter().any(|rule| rule.matches(&host, ip, &port))).then_some(proxy)
    }
}

fn ip(host: &str) -> Option<IpAddr> {
    host.parse().ok().map(|ip: IpAddr| ip.to_canonical())
}

impl NoProxy {
    fn matches(&self, host: &str, ip: Option<IpAddr>, port: &str) -> bool {
        let port_ok = |expected: &Option<String>| expected.as_deref().is_none_or(|p| p == port);
        match (self, ip) {
            (NoProxy::All, _) => true,
            (NoProxy::Cidr { base, bits }, Some(ip)) => same_prefix(*base, ip, *bits),
            (NoProxy::Ip { ip: rule_ip, port }, Some(ip)) => *rule_ip == ip && port_ok(port),
            (NoProxy::Domain { suffix, match_host, port }, None) => {
                let is_exact = *match_host && host == &suffix[1..];
                (is_exact || host.ends_with(suffix.as_str())) && port_ok(port)
            }
            (NoProxy::Cidr { .. } | NoProxy::Ip { .. }, None)
            | (NoProxy::Domain { .. }, Some(_)) => false,
        }
    }
}

/// Returns true if both addresses have the same family and the same first `bits` bits.
fn same_prefix(a: IpAddr, b: IpAddr, bits: u8) -> bool {
    let bits = u32::from(bits);
    match (a, b) {
        (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros() >= bits,
        (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros() >= bits,
        (IpAddr::V4(_), IpAddr::V6(_)) | (IpAddr::V6(_), IpAddr::V4(_)) => false,
    }
}

fn parse_no_proxy(text: &str) -> Vec<NoProxy> {
    let mut rules = Vec::new();
    for part in text.split(',').map(|part| part.trim().to_lowercase()) {
        match part.as_str() {
            "" => {}
            "*" => return vec![NoProxy::All],
            part => rules.extend(parse_rule(part)),
        }
    }
    rules
}

/// Parses one `NO_PROXY` entry. Returns `None` if it has no host.
fn parse_rule(part: &str) -> Option<NoProxy> {
    if let Some((ip, bits)) = part.split_once('/')
        && let (Ok(base), Ok(bits)) = (ip.parse::<IpAddr>(), bits.parse::<u8>())
        && bits <= if base.is_ipv4() { 32 } else { 128 }
    {
        return Some(NoProxy::Cidr { base, bits });
    }
    let (host, port) = split_port(part).unwrap_or((part, ""));
    let port = (!port.is_empty()).then(|| port.to_owned());
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Some(NoProxy::Ip { ip: ip.to_canonical(), port });
    }
    let host = host.strip_prefix('*').filter(|rest| rest.starts_with('.')).unwrap_or(host);
    match host.strip_prefix('.') {
        _ if host.is_empty() => None,
        Some(_) => Some(NoProxy::Domain { suffix: host.to_owned(), match_host: false, port }),
        None => Some(NoProxy::Domain { suffix: format!(".{host}"), match_host: true, port }),
    }
}

/// Splits `host:port` or `[ip]:port`. Returns `None` for any other form.
fn split_port(text: &str) -> Option<(&str, &str)> {
    let (host, port) = text.rsplit_once(':')?;
    match host.strip_prefix('[') {
        Some(inner) => Some((inner.strip_suffix(']')?, port)),
        None if host.contains([':', ']']) => None,
        None => Some((host, port)),
    }
}

impl Proxy {
    /// Parses a URL, or `host:port` with an implied `http` scheme. Returns `None` if invalid.
    fn parse(text: &str) -> Option<Proxy> {
        if text.is_empty() {
            return None;
        }
        let parts = text.split_once("://").filter(|(scheme, rest)| {
            let is_scheme = |c: char| c.is_ascii_alphanumeric() || matches!(c, '+' | '-' | '.');
            scheme.starts_with(char::is_alphabetic)
                && scheme.chars().all(is_scheme)
                && !rest.starts_with('/')
        });
        let (scheme, rest) = parts.unwrap_or(("http", text));
        let scheme = scheme.to_ascii_lowercase();
        let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
        let (user, addr) = match authority.rsplit_once('@') {
            Some((user, addr)) => (Some(user), addr),
            None => (None, authority),
        };
        let (host, port) = match split_port(addr) {
            Some((host, "")) => (host, None),
            Some((host, port)) => (host, Some(port.parse().ok()?)),
            None => {
                (addr.strip_prefix('[').and_then(|s| s.strip_suffix(']')).unwrap_or(addr), None)
            }
        };
        let default_port = if scheme == "https" { 443 } else { 80 };
        (!host.is_empty()).then(|| Proxy {
            port: port.unwrap_or(default_port),
            host: host.to_owned(),
            authorization: user.map(authorization),
            scheme,
        })
    }
}

/// Encodes a URL's `user:password` as an HTTP Basic authorization value.
fn authorization(user: &str) -> String {
    let (name, password) = user.split_once(':').unwrap_or((user, ""));
    let mut decoded = unescape(name);
    decoded.push(b':');
    decoded.extend(unescape(password));
    format!("Basic {}", BASE64_STANDARD.encode(decoded))
}

/// Percent-decodes `text`, leaving invalid escapes unchanged.
fn unescape(text: &str) -> Vec<u8> {
    let (mut decoded, mut rest) = (Vec::new(), text.as_bytes());
    while let [first, tail @ ..] = rest {
        let escaped = match (*first, tail) {
            (b'%', [high, low, ..]) => {
                let digit = |byte: u8| char::from(byte).to_digit(16);
                digit(*high).zip(digit(*low)).map(|(high, low)| (high * 16 + low) as u8)
            }
            _ => None,
        };
        decoded.push(escaped.unwrap_or(*first));
        rest = if escaped.is_some() { &tail[2..] } else { tail };
    }
    decoded
}

impl fmt::Display for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Proxy { scheme, host, port, .. } = self;
        match host.contains(':') {
            true => write!(f, "{scheme}://[{host}]:{port}"),
            false => write!(f, "{scheme}://{host}:{port}"),
        }
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the URL of the proxy selected for `url`.
    fn proxy_for(proxies: &Proxies, url: &str) -> Option<String> {
        proxies.for_url(&url.parse().unwrap()).map(ToString::to_string)
    }

    #[test]
    fn selects_proxy_by_scheme_except_loopback() {
        let proxies = Proxies::parse("http://s:1", "p:2", "");
        #[track_caller]
        fn check(proxies: &Proxies, url: &str, expected: Option<&str>) {
            assert_eq!(proxy_for(proxies, url).as_deref(), expected, "{url}");
        }
        check(&proxies, "https://m1.example:2380", Some("http://s:1"));
        check(&proxies, "http://m1.example:2380", Some("http://p:2"));
        check(&proxies, "https://10.0.0.1:2380", Some("http://s:1"));
        check(&proxies, "https://localhost:2380", None);
        check(&proxies, "https://127.3.2.1:2380", None);
        check(&proxies, "https://[::1]:2380", None);
        check(&proxies, "https://[::ffff:127.0.0.1]:2380", None);
        check(&proxies, "unixs:///run/peer.sock", None);
        let http_only = Proxies::parse("", "http://p:2", "");
        check(&http_only, "https://m1.example:2380", None);
    }

    #[test]
    fn parses_url_or_host_port() {
        #[track_caller]
        fn check(text: &str, expected: Option<(&str, Option<&str>)>) {
            let proxy = Proxy::parse(text);
            let actual = proxy.as_ref().map(|p| (p.to_string(), p.authorization.clone()));
            let expected = expected.map(|(url, auth)| (url.to_owned(), auth.map(str::to_owned)));
            assert_eq!(actual, expected, "{text}");
        }
        check("", None);
        check("http://p", Some(("http://p:80", None)));
        check("HTTPS://p/", Some(("https://p:443", None)));
        check("p:3128", Some(("http://p:3128", None)));
        check("127.0.0.1:3128", Some(("http://127.0.0.1:3128", None)));
        check("http://[::1]:3128", Some(("http://[::1]:3128", None)));
        check("http://m1@p:1", Some(("http://p:1", Some("Basic bTE6"))));
        check("http://a%3Ab:c%20d@p:1", Some(("http://p:1", Some("Basic YTpiOmMgZA=="))));
        check("socks5://p:1", Some(("socks5://p:1", None)));
        check("http://p:99999", None);
        check("http://:1", None);
        assert!(!format!("{:?}", Proxy::parse("http://a:secret@p:1")).contains("secret"));
    }

    #[test]
    fn no_proxy_matches_go() {
        #[track_caller]
        fn check(no_proxy: &str, url: &str, is_exempt: bool) {
            let proxies = Proxies::parse("http://p:1", "", no_proxy);
            assert_eq!(proxy_for(&proxies, url).is_none(), is_exempt, "{no_proxy}: {url}");
        }
        for (url, is_exempt) in [
            ("https://foo.com:1", true),
            ("https://bar.FOO.com:1", true),
            ("https://xfoo.com:1", false),
        ] {
            check("x,foo.com", url, is_exempt);
            check(" Foo.Com:1 ", url, is_exempt);
            check("foo.com:2", url, false);
            check("*", url, true);
            check("10.0.0.0/8", url, false);
        }
        for dotted in [".foo.com", "*.foo.com"] {
            check(dotted, "https://foo.com:1", false);
            check(dotted, "https://bar.foo.com:1", true);
        }
        check("10.0.0.0/8,192.168.1.1", "https://10.9.8.7:1", true);
        check("10.0.0.0/8,192.168.1.1", "https://11.9.8.7:1", false);
        check("192.168.1.1:2", "https://192.168.1.1:1", false);
        check("192.168.1.1:1", "https://192.168.1.1:1", true);
        check("fd00::/8", "https://[fd00::1]:1", true);
        check("[fd00::1]:1", "https://[fd00::1]:1", true);
        check("fd00::1", "https://[fd00::1]:7", true);
        check("0.0.0.0/0", "https://[fd00::1]:1", false);
        check(",:8,.", "https://foo.com:1", false);
        check("foo.*", "https://foo.com:1", false);
    }
}
