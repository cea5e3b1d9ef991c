//! Listen and advertise URLs. The parser is hand-written to reproduce the rules and error messages
//! of etcd and Go's `net/url`.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
};

/// A member URL as etcd accepts it: `http://host:port`, `https://host:port`, `unix://path` or
/// `unixs://path`. Ordered and displayed by its string form.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Url {
    text: String,
    pub tls: bool,
    pub location: Location,
}

/// The host and port, or the socket path, of a URL.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Location {
    /// `host` is a name or an IP address, without brackets.
    Tcp {
        host: String,
        port: u16,
    },
    Unix(PathBuf),
}

/// A URL with a bindable address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenUrl {
    pub url: Url,
    pub address: Address,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    /// Port 0 lets the system choose.
    Tcp(SocketAddr),
    Unix(PathBuf),
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("URL scheme must be http, https, unix, or unixs: {0}")]
    Scheme(String),
    #[error("URL address does not have the form \"host:port\": {0}")]
    HostPort(String),
    #[error("URL must not contain a path: {0}")]
    Path(String),
    #[error("URL has no socket path: {0}")]
    NoSocket(String),
    /// An error of Go's URL parser, with its message.
    #[error("parse {text:?}: {reason}")]
    Malformed { text: String, reason: String },
    #[error("listen tcp: address {0}: invalid port")]
    Port(String),
    #[error("expected IP in URL for binding ({0})")]
    NotAnAddress(String),
    #[error("unexpected empty host ({0})")]
    NoHost(String),
}

impl Url {
    pub fn parse(text: &str) -> Result<Url, Error> {
        let text = text.trim();
        let (scheme, rest) = split_scheme(text)?;
        let rest = rest.strip_prefix("//").unwrap_or(rest);
        let (tls, location) = match scheme.as_str() {
            "http" => (false, tcp(text, rest)?),
            "https" => (true, tcp(text, rest)?),
            "unix" | "unixs" if rest.is_empty() => return Err(Error::NoSocket(text.to_owned())),
            "unix" => (false, Location::Unix(PathBuf::from(rest))),
            "unixs" => (true, Location::Unix(PathBuf::from(rest))),
            _ => return Err(Error::Scheme(text.to_owned())),
        };
        let text = format!("{scheme}://{rest}");
        Ok(Url { text, tls, location })
    }

    /// Parses a URL to advertise, which must have a host.
    pub fn parse_advertised(text: &str) -> Result<Url, Error> {
        let url = Url::parse(text)?;
        match &url.location {
            Location::Tcp { host, .. } if host.is_empty() => Err(Error::NoHost(url.text)),
            Location::Tcp { .. } | Location::Unix(_) => Ok(url),
        }
    }

    pub fn as_str(&self) -> &str {
        &self.text
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl ListenUrl {
    /// Parses a listen URL. The host must be an IP address, or `localhost` for 127.0.0.1.
    pub fn parse(text: &str) -> Result<ListenUrl, Error> {
        let url = Url::parse(text)?;
        let address = match &url.location {
            Location::Unix(path) => Address::Unix(path.clone()),
            Location::Tcp { host, port } => {
                let ip = match host.as_str() {
                    "localhost" => IpAddr::V4(Ipv4Addr::LOCALHOST),
                    host => host.parse().map_err(|_| Error::NotAnAddress(url.text.clone()))?,
                };
                Address::Tcp(SocketAddr::new(ip, *port))
            }
        };
        Ok(ListenUrl { url, address })
    }

    /// Returns whether the address is `0.0.0.0` or `[::]`.
    pub fn is_wildcard(&self) -> bool {
        matches!(self.address, Address::Tcp(address) if address.ip().is_unspecified())
    }

    /// Returns whether the system chooses the port.
    pub fn is_ephemeral(&self) -> bool {
        matches!(self.address, Address::Tcp(address) if address.port() == 0)
    }
}

/// Splits a URL as Go does, into the lower-cased scheme and the part after the colon.
fn split_scheme(text: &str) -> Result<(String, &str), Error> {
    let malformed =
        |reason: &str| Error::Malformed { text: text.to_owned(), reason: reason.to_owned() };
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '+' | '-' | '.'));
    match end {
        Some(0) if text.starts_with(':') => Err(malformed("missing protocol scheme")),
        Some(end) if text[end..].starts_with(':') && text.starts_with(char::is_alphabetic) => {
            Ok((text[..end].to_ascii_lowercase(), &text[end + 1..]))
        }
        _ if text.split('/').next().is_some_and(|segment| segment.contains(':')) => {
            Err(malformed("first path segment in URL cannot contain colon"))
        }
        _ => Err(Error::Scheme(text.to_owned())),
    }
}

/// Parses `host:port`. An IPv6 address must be in brackets, and nothing may follow the port.
fn tcp(text: &str, rest: &str) -> Result<Location, Error> {
    let malformed = |reason: String| Error::Malformed { text: text.to_owned(), reason };
    let no_host_and_port = || Error::HostPort(text.to_owned());
    let authority = rest.split('/').next().unwrap_or_default();
    let bracket = authority.rfind(']');
    if authority.starts_with('[') && bracket.is_none() {
        return Err(malformed("missing ']' in host".to_owned()));
    }
    // Without brackets, the port begins at the first colon.
    let end = authority[bracket.unwrap_or(0)..].find(':').map(|i| i + bracket.unwrap_or(0));
    let (host, port) = authority.split_at(end.ok_or_else(no_host_and_port)?);
    let port = &port[1..];
    if !port.bytes().all(|digit| digit.is_ascii_digit()) {
        return Err(malformed(format!("invalid port {:?} after host", format!(":{port}"))));
    }
    let host = match host.strip_prefix('[') {
        Some(host) => host.strip_suffix(']').ok_or_else(no_host_and_port)?,
        None => host,
    };
    if authority.len() < rest.len() {
        return Err(Error::Path(text.to_owned()));
    }
    let is_valid = |c: char| c.is_alphanumeric() || matches!(c, '.' | '-' | '_' | ':' | '%');
    if let Some(invalid) = host.chars().find(|c| !is_valid(*c)) {
        let invalid = format!("invalid character {:?} in host name", invalid.to_string());
        return Err(malformed(invalid));
    }
    let port = match port {
        "" => 0,
        port => port.parse().map_err(|_| Error::Port(port.to_owned()))?,
    };
    Ok(Location::Tcp { host: host.to_owned(), port })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn listens(text: &str, expected: &str) {
        let address = match ListenUrl::parse(text).expect(text).address {
            Address::Tcp(address) => address.to_string(),
            Address::Unix(path) => path.display().to_string(),
        };
        assert_eq!(address, expected, "{text}");
    }

    #[track_caller]
    fn rejects(text: &str, message: &str) {
        assert_eq!(ListenUrl::parse(text).unwrap_err().to_string(), message);
    }

    #[test]
    fn parses_tcp_and_unix_listen_urls() {
        listens("http://127.0.0.1:2379", "127.0.0.1:2379");
        listens("https://0.0.0.0:0", "0.0.0.0:0");
        listens("http://localhost:2380", "127.0.0.1:2380");
        listens("http://[::1]:2379", "[::1]:2379");
        listens("unix:///run/orrery.sock", "/run/orrery.sock");
        listens("unix://localhost:m1", "localhost:m1");
        listens(" HTTP://127.0.0.1:1 ", "127.0.0.1:1");
    }

    #[test]
    fn listen_url_errors_match_etcd() {
        rejects(
            "127.0.0.1:2379",
            r#"parse "127.0.0.1:2379": first path segment in URL cannot contain colon"#,
        );
        rejects(":2379", r#"parse ":2379": missing protocol scheme"#);
        rejects("h:2379", "URL scheme must be http, https, unix, or unixs: h:2379");
        rejects(
            "ftp://1.2.3.4:1",
            "URL scheme must be http, https, unix, or unixs: ftp://1.2.3.4:1",
        );
        rejects("", "URL scheme must be http, https, unix, or unixs: ");
        rejects(
            "http://1.2.3.4",
            r#"URL address does not have the form "host:port": http://1.2.3.4"#,
        );
        rejects("http://::1:80", r#"parse "http://::1:80": invalid port "::1:80" after host"#);
        rejects("http://a@b:80", r#"parse "http://a@b:80": invalid character "@" in host name"#);
        rejects("http://[::1:80", r#"parse "http://[::1:80": missing ']' in host"#);
        rejects("http://1.2.3.4:80/x", "URL must not contain a path: http://1.2.3.4:80/x");
        rejects("http://1.2.3.4:65536", "listen tcp: address 65536: invalid port");
        rejects("http://1.2.3.4:+1", r#"parse "http://1.2.3.4:+1": invalid port ":+1" after host"#);
        rejects("http://example.com:80", "expected IP in URL for binding (http://example.com:80)");
        rejects("http://:80", "expected IP in URL for binding (http://:80)");
        rejects("unix://", "URL has no socket path: unix://");
    }

    #[test]
    fn advertised_url_requires_host() {
        let url = Url::parse_advertised("https://m1.example.com:2380").unwrap();
        assert!(url.tls);
        assert_eq!(url.to_string(), "https://m1.example.com:2380");
        let error = Url::parse_advertised("http://:2380").unwrap_err().to_string();
        assert_eq!(error, "unexpected empty host (http://:2380)");
    }
}
