//! Validates raw settings and builds a [`Config`].

mod logging;
mod security;

use std::time::Duration;

use security::{CLIENTS, ListenerFlags, PEERS};

use super::{
    ClusterState, Config, Discovery, Error, Features, InitialCluster, ListenUrl, Listeners, Url,
    Warning, admin, auth, consistency, http,
    raw::{RawConfig, parse_urls, urls},
    services, timing,
};
use orrery_data_dir::{DataDir, has_etcd_data};
use orrery_input::duration;
use orrery_member::auto_compaction::Retention;
use orrery_net::Proxies;
use orrery_settings::Settings;
use orrery_tables::membership::{Labels, Role};

/// Upper bound of `--max-request-bytes`, set by the size of one gRPC message and one log record.
const REQUEST_BYTES_MAX: usize = 1 << 30;

/// Name used in the default initial cluster if `--name` is empty. The member then fails to find
/// itself in that list.
const NAME_DEFAULT: &str = "default";

pub(crate) fn check(raw: RawConfig) -> Result<(Config, Vec<Warning>), Error> {
    let mut warnings = raw.warnings.clone();
    if raw.file.is_none() && raw.text("discovery-fallback") == "proxy" {
        return Err(Error::FallbackToProxy);
    }
    let log = logging::options(&raw)?;
    let name = raw.text("name").to_owned();
    let peers = listeners(&raw, &PEERS, &mut warnings)?;
    let clients = listeners(&raw, &CLIENTS, &mut warnings)?;
    let http_listen = extra_listeners(&raw, "listen-client-http-urls", &clients)?;
    let http = http::http(&raw, http_listen, &clients)?;
    let metrics_listen = extra_listeners(&raw, METRICS, &clients)?;
    // With a config file, etcd falls back to the default advertised URL.
    if raw.is_set("listen-client-urls")
        && !raw.is_set("advertise-client-urls")
        && raw.file.is_none()
    {
        return Err(Error::NoAdvertiseClientUrls);
    }
    let discovery = Discovery::parse(&raw)?;
    let config = Config {
        initial: initial_cluster(&raw, &name, &peers.advertise, &discovery)?,
        data_dir: data_dir(&raw, &name)?.into(),
        wal_dir: Some(raw.text("wal-dir")).filter(|dir| !dir.is_empty()).map(Into::into),
        name,
        labels: labels(&raw)?,
        proxies: Proxies::default(),
        // An empty value means the default, which is not the member's real address.
        peer_urls_are_set: raw.is_set(PEERS.advertise) && !raw.text(PEERS.advertise).is_empty(),
        // A discovery token overrides `--initial-cluster-token`.
        token_is_set: raw.is_set("initial-cluster-token")
            && !matches!(discovery, Discovery::Registry(_)),
        discovery,
        timing: timing::timing(&raw, &mut warnings)?,
        settings: settings(&raw)?,
        auto_compaction: auto_compaction(&raw)?,
        corruption: services::corruption_checks(&raw)?,
        admin: admin::check(&raw)?,
        features: features(&raw, &mut warnings)?,
        auth: auth::check(&raw, &mut warnings)?,
        consistency: consistency::defaults(&raw, [&clients.listen, &http.listen], &mut warnings)?,
        http,
        tracing: services::tracing(&raw)?,
        peers,
        clients,
        metrics_listen,
        log,
    };
    // Validate the TLS protocol flags even if TLS is unused.
    security::protocol(&raw)?;
    let skipped = raw
        .list("cipher-suites")
        .into_iter()
        .filter(|name| orrery_tls::Suites::is_unsupported(name));
    warnings.extend(skipped.map(Warning::SuiteSkipped));
    Ok((config, warnings))
}

fn labels(raw: &RawConfig) -> Result<Labels, Error> {
    let text = |flag| raw.text(flag).to_owned();
    // The value was validated during parsing.
    let role = Role::parse(raw.text("role")).unwrap_or_default();
    let labels = Labels { region: text("region"), zone: text("zone"), role: role.into() };
    if labels.region.is_empty() && !labels.zone.is_empty() {
        return Err(Error::ZoneWithoutRegion(labels.zone));
    }
    match role {
        Role::Witness if raw.settings().force_new_cluster => Err(Error::WitnessForced),
        Role::Read if raw.settings().force_new_cluster => Err(Error::ReaderForced),
        Role::Voter | Role::Read | Role::Witness => Ok(labels),
    }
}

fn data_dir(raw: &RawConfig, name: &str) -> Result<String, Error> {
    let dir = raw.text("data-dir");
    if raw.is_set("data-dir") && !dir.is_empty() {
        return Ok(dir.to_owned());
    }
    // etcd's default, so that a member does not start empty beside the data of the same flags.
    let own = format!("{name}.orrery");
    let etcds = format!("{name}.etcd");
    let has_member = |dir: &str| DataDir::exists(dir.as_ref()) || has_etcd_data(dir.as_ref());
    if has_member(&own) && DataDir::exists(etcds.as_ref()) {
        return Err(Error::TwoDataDirs(name.to_owned()));
    }
    Ok(if !has_member(&own) && has_member(&etcds) { etcds } else { own })
}

fn listen_urls(raw: &RawConfig, flag: &'static str) -> Result<Vec<ListenUrl>, Error> {
    urls(raw, flag, ListenUrl::parse, |listen| listen.url.to_string())
}

/// Flags whose listeners use the client-facing server certificate.
const CLIENT_LISTENERS: [&str; 3] = ["listen-client-urls", "listen-client-http-urls", METRICS];

const METRICS: &str = "listen-metrics-urls";

fn listeners(
    raw: &RawConfig,
    names: &ListenerFlags,
    warnings: &mut Vec<Warning>,
) -> Result<Listeners, Error> {
    let listen = listen_urls(raw, names.listen)?;
    let advertise = parse_urls(raw, names.advertise, Url::parse_advertised, Url::to_string);
    let advertise = advertise.map_err(|reason| {
        let value = raw.text(names.advertise).to_owned();
        if names.advertise == PEERS.advertise {
            Error::BadPeerUrls { value, reason }
        } else {
            Error::BadClientUrls { value, reason }
        }
    })?;
    // Peer TLS is always loaded, because dialing may need it even if the listeners are plaintext.
    let is_needed = names.listen == PEERS.listen || clients_need_tls(raw)?;
    let tls = security::source(raw, names, is_needed, warnings)?;
    security::check_uris(raw, names, &tls)?;
    for listener in &listen {
        let url = &listener.url;
        if url.tls && tls == orrery_tls::Source::None {
            return Err(no_certificate(names, url));
        }
        if !url.tls && security::is_requested(raw, names) {
            warnings.push(Warning::TlsUnused(format!("--{} {url}", names.listen)));
        }
    }
    Ok(Listeners { listen, advertise, tls })
}

fn clients_need_tls(raw: &RawConfig) -> Result<bool, Error> {
    for flag in CLIENT_LISTENERS {
        if listen_urls(raw, flag)?.iter().any(|listen| listen.url.tls) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn no_certificate(names: &ListenerFlags, url: &Url) -> Error {
    let kind = if names.listen == PEERS.listen { "peer url" } else { "client url" };
    let flags = format!("--{}, --{}", names.tls.cert, names.tls.key);
    Error::NoCertificate { kind, url: url.to_string(), flags }
}

/// Parses additional listeners that share the client-facing server certificate.
fn extra_listeners(
    raw: &RawConfig,
    flag: &'static str,
    clients: &Listeners,
) -> Result<Vec<ListenUrl>, Error> {
    let listen = listen_urls(raw, flag)?;
    match listen.iter().find(|listener| listener.url.tls) {
        Some(_) if clients.tls == orrery_tls::Source::None && flag == METRICS => {
            Err(Error::NoMetricsCertificate)
        }
        Some(listener) if clients.tls == orrery_tls::Source::None => {
            Err(no_certificate(&CLIENTS, &listener.url))
        }
        _ => Ok(listen),
    }
}

fn initial_cluster(
    raw: &RawConfig,
    name: &str,
    advertise: &[Url],
    discovery: &Discovery,
) -> Result<InitialCluster, Error> {
    let state = match raw.text("initial-cluster-state") {
        "new" => ClusterState::New,
        "existing" => ClusterState::Existing,
        "" if raw.file.is_some() => ClusterState::New,
        other => return Err(Error::UnknownClusterState(other.to_owned())),
    };
    // By default the cluster consists of this member alone, whatever its name and URLs.
    let only_self = |name: &str| vec![(name.to_owned(), advertise.to_vec())];
    let token = raw.text("initial-cluster-token").to_owned();
    match discovery {
        // A placeholder until discovery completes. Member IDs derive from the discovery token.
        Discovery::Registry(registry) => {
            Ok(InitialCluster { state, token: registry.token.clone(), members: only_self(name) })
        }
        Discovery::Srv(_) => Ok(InitialCluster { state, token, members: only_self(name) }),
        Discovery::None if raw.is_set("initial-cluster") => {
            InitialCluster::parse(raw.text("initial-cluster"), state, token)
        }
        Discovery::None => {
            let name = if name.is_empty() { NAME_DEFAULT } else { name };
            Ok(InitialCluster { state, token, members: only_self(name) })
        }
    }
}

fn out_of_range(raw: &RawConfig, flag: &'static str, reason: &'static str) -> Error {
    Error::OutOfRange { flag, value: raw.text(flag).to_owned(), reason }
}

/// Returns the numeric and boolean settings after checking their bounds.
fn settings(raw: &RawConfig) -> Result<Settings, Error> {
    let settings = raw.settings();
    for (flag, value, max, reason) in [
        (
            "max-request-bytes",
            settings.max_request_bytes,
            REQUEST_BYTES_MAX,
            "expected at most 1073741824 (1 GiB)",
        ),
        ("max-txn-ops", settings.max_txn_ops, u32::MAX as usize, "expected at most 4294967295"),
    ] {
        if value == 0 {
            return Err(out_of_range(raw, flag, "expected 1 or more"));
        }
        if value > max {
            return Err(out_of_range(raw, flag, reason));
        }
    }
    if (1..orrery_storage::MemoryBudget::MIN_BYTES).contains(&settings.memory_budget_bytes) {
        let reason = "expected 0, or at least 33554432 (32 MiB)";
        return Err(out_of_range(raw, "memory-budget-bytes", reason));
    }
    if settings.max_learners < 0 {
        return Err(Error::NegativeLearners);
    }
    Ok(settings)
}

fn auto_compaction(raw: &RawConfig) -> Result<Option<Retention>, Error> {
    let retention = match raw.text("auto-compaction-retention") {
        "" => "0",
        retention => retention,
    };
    let number = retention.parse::<u64>().ok();
    let invalid = || Error::BadRetention(duration::error_message(retention));
    match raw.text("auto-compaction-mode") {
        "periodic" => {
            // A bare number means hours.
            let period = match number {
                Some(hours) => hours.checked_mul(3_600).map(Duration::from_secs),
                None => duration::parse(retention),
            };
            match period.ok_or_else(invalid)? {
                Duration::ZERO => Ok(None),
                period => Ok(Some(Retention::Period(period))),
            }
        }
        "revision" => match number.ok_or_else(invalid)? {
            0 => Ok(None),
            revisions => Ok(Some(Retention::Revisions(revisions))),
        },
        "" => Err(Error::NoCompactionMode),
        mode => Err(Error::UnknownCompactionMode(mode.to_owned())),
    }
}

fn features(raw: &RawConfig, warnings: &mut Vec<Warning>) -> Result<Features, Error> {
    let features = raw.features();
    if features.lease_checkpoint_persist && !features.lease_checkpoint {
        return Err(Error::CheckpointPersist);
    }
    let inert = features.changed().filter(|gate| !gate.has_effect());
    warnings.extend(inert.map(Warning::GateNoEffect));
    Ok(features)
}
