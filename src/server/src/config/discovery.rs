//! Discovery flags, used by a member that has neither data nor `--initial-cluster`.

use std::{collections::BTreeSet, fmt, path::PathBuf, time::Duration};

use super::{ClusterState, Error, Url, raw::RawConfig};

#[derive(Clone, Debug, PartialEq)]
pub enum Discovery {
    /// Static bootstrap: the flags list all initial members.
    None,
    /// DNS SRV discovery.
    Srv(Domain),
    /// v3 discovery through another etcd cluster.
    Registry(Box<Registry>),
}

/// A domain with SRV records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Domain {
    pub name: String,
    /// Suffix of the SRV service name; may be empty.
    pub service_name: String,
}

/// The v3 discovery service: an etcd cluster in which the initial members register under a token.
#[derive(Clone, Debug, PartialEq)]
pub struct Registry {
    /// Sorted, deduplicated and non-empty.
    pub endpoints: Vec<Endpoint>,
    pub token: String,
    pub dial_timeout: Duration,
    pub request_timeout: Duration,
    pub keepalive_time: Duration,
    pub keepalive_timeout: Duration,
    /// Applies to the endpoints that use TLS.
    pub tls: orrery_tls::DialTls,
    pub user: Option<User>,
}

/// An endpoint of the discovery service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Endpoint {
    /// IPv6 addresses have no brackets.
    pub host: String,
    pub port: u16,
    pub tls: bool,
}

#[derive(Clone, PartialEq, Eq)]
pub struct User {
    pub name: String,
    pub password: String,
}

/// Keeps the password out of logs.
impl fmt::Debug for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("User").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Discovery {
    /// Parses the discovery flags, with etcd's checks in etcd's order.
    pub(crate) fn parse(raw: &RawConfig) -> Result<Discovery, Error> {
        let domain = raw.text("discovery-srv");
        let token = raw.text("discovery-token");
        let endpoints: BTreeSet<String> = raw.list("discovery-endpoints").into_iter().collect();
        let is_static = raw.is_set("initial-cluster") && !raw.text("initial-cluster").is_empty();
        let methods = [is_static, !domain.is_empty(), !endpoints.is_empty()];
        if methods.into_iter().filter(|used| *used).count() > 1 {
            return Err(Error::ConflictingBootstrap);
        }
        if token.is_empty() != endpoints.is_empty() {
            return Err(Error::IncompleteDiscovery);
        }
        if !domain.is_empty() {
            let service_name = raw.text("discovery-srv-name").to_owned();
            return Ok(Discovery::Srv(Domain { name: domain.to_owned(), service_name }));
        }
        if endpoints.is_empty() {
            return Ok(Discovery::None);
        }
        Ok(Discovery::Registry(Box::new(registry(raw, token, &endpoints)?)))
    }

    /// Checks that this discovery method is allowed with `state`.
    pub fn check(&self, state: ClusterState) -> Result<(), Error> {
        match (self, state) {
            (Discovery::Registry(_), ClusterState::Existing) => Err(Error::DiscoveryWhenJoining),
            (Discovery::Registry(_), ClusterState::New)
            | (Discovery::None | Discovery::Srv(_), _) => Ok(()),
        }
    }
}

fn registry(raw: &RawConfig, token: &str, endpoints: &BTreeSet<String>) -> Result<Registry, Error> {
    let settings = raw.settings();
    let secure = !settings.discovery_insecure_transport;
    let file = |flag| Some(PathBuf::from(raw.text(flag))).filter(|path| path.as_os_str() != "");
    let pair = match (file("discovery-cert"), file("discovery-key")) {
        (Some(cert), Some(key)) => Some(orrery_tls::CertPair { cert, key }),
        (None, None) => None,
        (Some(_), None) | (None, Some(_)) => {
            return Err(Error::PartialKeyPair {
                cert_flag: "discovery-cert",
                key_flag: "discovery-key",
                cert: raw.text("discovery-cert").to_owned(),
                key: raw.text("discovery-key").to_owned(),
            });
        }
    };
    let ca = file("discovery-cacert");
    // As in etcd's client, the flags determine whether an endpoint without a scheme uses TLS.
    let tls = secure || pair.is_some() || ca.is_some();
    let trust = match ca {
        _ if settings.discovery_insecure_skip_tls_verify => orrery_tls::Trust::SkipVerify,
        Some(path) => orrery_tls::Trust::File(path),
        None => orrery_tls::Trust::System,
    };
    if endpoints.iter().any(|part| part.trim().is_empty()) {
        return Err(Error::EmptyDiscoveryEndpoint);
    }
    let endpoints = endpoints.iter().map(|part| endpoint(part, tls));
    let name = raw.text("discovery-user");
    Ok(Registry {
        endpoints: endpoints.collect::<Result<_, _>>()?,
        token: token.to_owned(),
        dial_timeout: settings.discovery_dial_timeout,
        request_timeout: settings.discovery_request_timeout,
        keepalive_time: settings.discovery_keepalive_time,
        keepalive_timeout: settings.discovery_keepalive_timeout,
        tls: orrery_tls::DialTls { cert: pair, trust, flags: FLAGS },
        user: (!name.is_empty()).then(|| User {
            name: name.to_owned(),
            password: raw.text("discovery-password").to_owned(),
        }),
    })
}

const FLAGS: orrery_tls::DialFlags = orrery_tls::DialFlags {
    cert: "discovery-cert",
    key: "discovery-key",
    trusted_ca: "discovery-cacert",
};

/// Parses `http://host:port`, `https://host:port` or `host:port`.
fn endpoint(text: &str, tls: bool) -> Result<Endpoint, Error> {
    let text = text.trim();
    let scheme = if tls { "https" } else { "http" };
    let url = if text.contains("://") { text.to_owned() } else { format!("{scheme}://{text}") };
    let invalid = |reason: String| Error::BadValue {
        setting: "--discovery-endpoints".to_owned(),
        value: text.to_owned(),
        reason,
    };
    let url = Url::parse_advertised(url.trim_end_matches('/'))
        .map_err(|error| invalid(error.to_string()))?;
    match url.location {
        super::Location::Tcp { host, port } => Ok(Endpoint { host, port, tls: url.tls }),
        super::Location::Unix(_) => Err(invalid("expected a host and a port".to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::{super::args, *};

    fn discovery(arguments: &str) -> Result<Discovery, Error> {
        let arguments = arguments.split_whitespace().map(Into::into);
        match args::read(arguments, []).unwrap() {
            args::Action::Serve(raw) => Discovery::parse(&raw),
            args::Action::Help | args::Action::Version => panic!("no config"),
        }
    }

    #[track_caller]
    fn rejects(arguments: &str, message: &str) {
        assert_eq!(discovery(arguments).unwrap_err().to_string(), message, "{arguments}");
    }

    /// Asserts that the flags select v3 discovery with these (host, port, TLS) endpoints.
    #[track_caller]
    fn check_endpoints(arguments: &str, endpoints: &[(&str, u16, bool)]) -> Registry {
        let Ok(Discovery::Registry(registry)) = discovery(arguments) else { panic!("{arguments}") };
        let actual = registry.endpoints.iter();
        let actual: Vec<_> = actual.map(|e| (e.host.as_str(), e.port, e.tls)).collect();
        assert_eq!(actual, endpoints, "{arguments}");
        *registry
    }

    #[test]
    fn rejects_conflicting_flags_like_etcd() {
        let many = "multiple discovery or bootstrap flags are set. Choose one of \
                    \"initial-cluster\", \"discovery-endpoints\" or \"discovery-srv\"";
        rejects("--discovery-srv=x --initial-cluster=a=http://h:1", many);
        rejects("--discovery-srv=x --discovery-endpoints=y --discovery-token=t", many);
        rejects("--initial-cluster=a=http://h:1 --discovery-endpoints=y", many);
        let half = "both --discovery-token and --discovery-endpoints must be set";
        rejects("--discovery-endpoints=y:1", half);
        rejects("--discovery-token=t", half);
        let empty = "--discovery-endpoints must not contain empty endpoints";
        rejects("--discovery-token=t --discovery-endpoints=y:1,,z:1", empty);
        let joining = "discovery URL should not be set when joining existing initial cluster";
        let registry = discovery("--discovery-token=t --discovery-endpoints=y:1").unwrap();
        let error = registry.check(ClusterState::Existing).unwrap_err();
        assert_eq!(error.to_string(), joining);
        assert!(registry.check(ClusterState::New).is_ok());
    }

    #[test]
    fn selects_static_or_srv_bootstrap() {
        assert_eq!(discovery("--initial-cluster=a=http://h:1"), Ok(Discovery::None));
        assert_eq!(discovery("--initial-cluster= --discovery-srv-name=x"), Ok(Discovery::None));
        let domain = Domain { name: "example.com".to_owned(), service_name: "two".to_owned() };
        let actual = discovery("--discovery-srv=example.com --discovery-srv-name=two");
        assert_eq!(actual, Ok(Discovery::Srv(domain)));
    }

    #[test]
    fn endpoint_tls_follows_scheme_then_flags() {
        let token = "--discovery-token=t --discovery-endpoints";
        let registry = check_endpoints(
            &format!("{token}=https://b:2,http://a:1,a:1,[::1]:3"),
            &[("::1", 3, false), ("a", 1, false), ("a", 1, false), ("b", 2, true)],
        );
        assert_eq!(registry.tls.trust, orrery_tls::Trust::System);
        assert_eq!(registry.user, None);
        let args = format!("{token}=a:1 --discovery-insecure-transport=false");
        check_endpoints(&args, &[("a", 1, true)]);
        check_endpoints(&format!("{token}=http://a:1 --discovery-cacert=c"), &[("a", 1, false)]);
        let args = format!(
            "{token}=a:1 --discovery-cert=c --discovery-key=k --discovery-user=u \
             --discovery-password=secret --discovery-insecure-skip-tls-verify"
        );
        let registry = check_endpoints(&args, &[("a", 1, true)]);
        assert_eq!(registry.tls.trust, orrery_tls::Trust::SkipVerify);
        assert!(!format!("{registry:?}").contains("secret"));
        let half = "KeyFile and CertFile must both be present[key: , cert: c]";
        rejects(&format!("{token}=a:1 --discovery-cert=c"), half);
        rejects(
            &format!("{token}=a"),
            "invalid value \"a\" for --discovery-endpoints: URL address does not have the form \
             \"host:port\": http://a",
        );
    }
}
