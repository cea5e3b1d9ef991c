//! Counts RPCs by their `client-api-version` header.

use std::sync::Arc;

use arc_swap::ArcSwap;
use http::HeaderValue;
use prometheus_client::metrics::counter::Counter;

use orrery_telemetry::{Family, Registrar};

/// Maximum distinct versions. Further ones are counted as `other`, since series are never removed.
const VERSIONS_MAX: usize = 32;

/// RPC counters by client API version. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ClientVersions {
    family: Family<Counter, 2>,
    /// Nearly always one or two, so a linear search is faster than any map.
    versions: Arc<ArcSwap<Vec<Counters>>>,
}

#[derive(Clone)]
struct Counters {
    version: Box<[u8]>,
    unary: Counter,
    stream: Counter,
}

impl ClientVersions {
    pub(super) fn register(registry: &mut impl Registrar) -> ClientVersions {
        let family = registry.register(
            "etcd_server_client_requests",
            "Number of client RPCs, by the API version that the client reports",
            Family::new(["type", "client_api_version"]),
        );
        ClientVersions { family, versions: Arc::default() }
    }

    pub(crate) fn count(&self, version: Option<&HeaderValue>, is_stream: bool) {
        let version = version.map_or(&b"unknown"[..], HeaderValue::as_bytes);
        let inc = |entry: &Counters| {
            let counter = if is_stream { &entry.stream } else { &entry.unary };
            counter.inc();
        };
        let versions = self.versions.load();
        match versions.iter().find(|entry| *entry.version == *version) {
            Some(entry) => inc(entry),
            None if versions.len() >= VERSIONS_MAX => inc(&self.counters(b"other")),
            None => {
                let new = self.counters(version);
                inc(&new);
                // A race may add a version twice, which is harmless: both share their counters.
                self.versions.rcu(|versions| {
                    let mut versions = Vec::clone(versions);
                    versions.push(new.clone());
                    versions
                });
            }
        }
    }

    fn counters(&self, version: &[u8]) -> Counters {
        let text = String::from_utf8_lossy(version);
        let counter = |kind: &str| self.family.with([kind, &text]);
        Counters { version: version.into(), unary: counter("unary"), stream: counter("stream") }
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::{encoding::text, registry::Registry};

    use super::*;

    #[test]
    fn counts_by_version_with_bounded_cardinality() {
        let mut registry = Registry::default();
        let clients = ClientVersions::register(&mut registry);
        clients.count(None, false);
        clients.count(None, true);
        clients.count(None, true);
        for version in 0..100 {
            let version = HeaderValue::try_from(format!("3.{version}")).unwrap();
            clients.count(Some(&version), false);
            clients.count(Some(&version), false);
        }
        let mut page = String::new();
        text::encode(&mut page, &registry).unwrap();
        let name = "etcd_server_client_requests_total";
        for line in [
            r#"{type="unary",client_api_version="unknown"} 1"#,
            r#"{type="stream",client_api_version="unknown"} 2"#,
            r#"{type="unary",client_api_version="3.7"} 2"#,
            r#"{type="unary",client_api_version="other"} 138"#,
        ] {
            assert!(page.lines().any(|l| l == format!("{name}{line}")), "{line}\n{page}");
        }
        assert_eq!(page.lines().filter(|line| line.starts_with(name)).count(), 66);
    }
}
