//! The `/metrics` endpoint: the process's metrics, plus gauges sampled from the node.

mod reference;

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, PoisonError},
};

use axum::{
    Router,
    extract::State,
    http::{HeaderMap, header},
    response::{IntoResponse, Response},
    routing::any,
};
use prometheus_client::{
    encoding::text,
    metrics::{counter::Counter, gauge::Gauge},
    registry::Registry,
};

use crate::{
    exposition::Format, gzip, health::HealthMetrics, process::ProcessCollector, zero_metrics,
};
use orrery_api::{compute, grpc::version};
use orrery_concurrency::watch;
use orrery_member::{Node, Status};
use orrery_requests::{Freshness, Quota, WatchStats};
use orrery_tables::alarm::{Alarm, Alarms};
use orrery_telemetry::{Family, Histogram, METRICS, Registrar, metrics};
use orrery_tls::LoadedCertificates;
use orrery_types::{Identity, MemberId, Revision, Version};

/// The registry of the process, and gauges that are set at each scrape.
pub struct Metrics {
    registry: Registry,
    server: ServerMetrics,
    health: HealthMetrics,
}

impl Metrics {
    /// `registry` must already hold the metrics of all other components.
    pub fn new(identity: Identity, features: &[Feature], mut registry: Registry) -> Metrics {
        let (server, health) = register(&mut registry);
        registry.register_collector(Box::new(ProcessCollector));
        server.version.with([version::SERVER]).set(1);
        server.id.with([&identity.member.to_string()]).set(1);
        for feature in features {
            server.features.with([feature.name, feature.stage]).set(feature.enabled.into());
        }
        Metrics { registry, server, health }
    }

    pub(super) fn health(&self) -> HealthMetrics {
        self.health.clone()
    }

    /// Starts recording the duration of defragmentations.
    pub fn observe_defrags(&self, quota: &Quota) {
        let seconds = self.server.defrag_duration.clone();
        quota.observe_defrags(move |took| seconds.observe(took));
    }

    /// Counts leader changes until the node stops.
    pub async fn count_leader_changes(&self, mut leader: watch::Receiver<Option<MemberId>>) {
        let mut last = None;
        loop {
            let now = *leader.borrow_and_update();
            // As in etcd, regaining the same leader counts as a change.
            if now.is_some() && now != last {
                self.server.leader_changes.inc();
            }
            last = now;
            if leader.changed().await.is_err() {
                return;
            }
        }
    }

    /// Renders the metrics in the format and encoding that the request `headers` accept.
    fn render(&self, sample: &Sample, headers: &HeaderMap) -> Response {
        self.server.set(sample);
        let mut page = String::new();
        // Writing to a string fails only if a metric cannot be encoded.
        if let Err(error) = text::encode(&mut page, &self.registry) {
            tracing::error!(%error, "failed to encode metrics");
        }
        let accept = headers.get(header::ACCEPT).and_then(|accept| accept.to_str().ok());
        let format = Format::negotiate(accept.unwrap_or_default());
        let page = gzip::page(format.render(&page), headers);
        ([(header::CONTENT_TYPE, format.content_type())], page).into_response()
    }
}

pub(super) fn router(node: &Node, metrics: Arc<Metrics>) -> Router {
    let state = (node.clone(), metrics);
    // Any HTTP method is accepted, as in etcd.
    Router::new().route("/metrics", any(scrape)).with_state(state)
}

async fn scrape(
    State((node, metrics)): State<(Node, Arc<Metrics>)>,
    headers: HeaderMap,
) -> Response {
    let sample = Sample::collect(&node).await;
    compute::run(move || metrics.render(&sample, &headers)).await
}

/// The gauge values of one scrape.
struct Sample {
    status: Status,
    defragmentations: i64,
    is_leader: bool,
    /// `None` when the store cannot be read.
    revision: Option<Revision>,
    compact_rev: Option<Revision>,
    auth_revision: Option<u64>,
    watches: WatchStats,
    open_views: u64,
    certificates: LoadedCertificates,
}

impl Sample {
    async fn collect(node: &Node) -> Sample {
        let certificates = node.admin.certificates().await;
        let status = node.status.current();
        let view = node.reader.view(Freshness::Any).await.ok();
        Sample {
            is_leader: status.leader == Some(node.identity.member),
            status,
            certificates,
            revision: view.as_ref().map(|view| view.keys().revision()),
            compact_rev: view.as_ref().and_then(|view| view.keys().compact_rev()),
            auth_revision: view.and_then(|view| view.auth().ok()).map(|auth| auth.revision),
            defragmentations: node.quota.defragmentations(),
            watches: node.watch.stats(),
            // Read after this scrape's own view is closed, so that it is not counted.
            open_views: node.status.open_views(),
        }
    }
}

/// A feature gate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Feature {
    pub name: &'static str,
    /// `ALPHA` or `BETA`.
    pub stage: &'static str,
    pub enabled: bool,
}

/// Registers the process-wide, server and health check metrics.
fn register(registry: &mut impl Registrar) -> (ServerMetrics, HealthMetrics) {
    let (server, health) = (ServerMetrics::default(), HealthMetrics::default());
    server.register(registry);
    METRICS.register(registry);
    zero_metrics::register(registry);
    health.register(registry);
    (server, health)
}

metrics! {
    struct ServerMetrics {
        features: Family<Gauge, 2> = Family::new(["name", "stage"]), "etcd_server_feature_enabled",
            "Whether a feature gate is enabled";
        version: Family<Gauge, 1> = Family::new(["server_version"]), "etcd_server_version",
            "Always 1; the label is the etcd version that this member is compatible with";
        id: Family<Gauge, 1> = Family::new(["server_id"]), "etcd_server_id",
            "Always 1; the label is this member's ID in hexadecimal";
        cluster_version: Family<Gauge, 1> = Family::new(["cluster_version"]),
            "etcd_cluster_version", "1 for the current cluster version, 0 for previous ones";
        alarms: Family<Gauge, 2> = Family::new(["server_id", "alarm_type"]),
            "etcd_debugging_server_alarms", "Whether an alarm is active for a member";
        has_leader: Gauge, "etcd_server_has_leader", "Whether this member has a leader";
        is_leader: Gauge, "etcd_server_is_leader", "Whether this member is the leader";
        is_learner: Gauge, "etcd_server_is_learner", "Whether this member is a learner";
        // The next two are gauges in etcd, too, despite their names.
        committed: Gauge, "etcd_server_proposals_committed_total",
            "Index of the last committed Raft entry";
        applied: Gauge, "etcd_server_proposals_applied_total",
            "Index of the last applied Raft entry";
        quota_bytes: Gauge, "etcd_server_quota_backend_bytes", "Storage quota of the backend";
        size_bytes: Gauge, "etcd_mvcc_db_total_size_in_bytes",
            "Size of the backend before compression, including data that is not yet reclaimed";
        used_bytes: Gauge, "etcd_mvcc_db_total_size_in_use_in_bytes",
            "Size of the live data in the backend";
        revision: Gauge, "etcd_debugging_mvcc_current_revision", "Current revision of the store";
        compact_rev: Gauge, "etcd_debugging_mvcc_compact_revision",
            "Revision of the last compaction, or -1 if there has been none";
        watch_streams: Gauge, "etcd_debugging_mvcc_watch_stream_total",
            "Number of open watch streams";
        watchers: Gauge, "etcd_debugging_mvcc_watcher_total", "Number of watchers";
        slow_watchers: Gauge, "etcd_debugging_mvcc_slow_watcher_total",
            "Number of unsynced watchers, which are catching up from the store";
        pending_events: Gauge, "etcd_debugging_mvcc_pending_events_total",
            "Number of events queued for watch streams";
        account_bytes: Gauge, "orrery_memory_account_bytes",
            "Memory that requests, responses, streams, watch events and connections may use";
        account_used_bytes: Gauge, "orrery_memory_account_used_bytes",
            "Memory that is charged or reserved for them";
        account_excess_bytes: Gauge, "orrery_memory_account_excess_bytes",
            "The part of that which the process holds without a charge, beyond half of its limit";
        account_refusals: Counter, "orrery_memory_refusals",
            "Requests, streams and watchers that were refused by a limit of the memory";
        open_views: Gauge, "etcd_mvcc_db_open_read_transactions",
            "Number of open read transactions";
        defragmentations: Gauge, "etcd_disk_defrag_inflight",
            "Whether a defragmentation is in progress";
        auth_revision: Gauge, "etcd_debugging_auth_revision", "Current revision of the auth store";
        leader_changes: Counter, "etcd_server_leader_changes_seen",
            "Number of leader changes seen by this member";
        commit_write: Histogram = METRICS.disk.commit.clone(),
            "etcd_debugging_disk_backend_commit_write_duration_seconds",
            "Write latency of backend commits. Unlike in etcd, a commit has no other phase";
        defrag_duration: Histogram = Histogram::exponential(0.1, 13),
            "etcd_disk_backend_defrag_duration_seconds", "Duration of defragmentations";
        certificate_end: Family<Gauge, 1> = Family::new(["flag"]),
            "orrery_certificate_expiration_timestamp_seconds",
            "Unix time at which the certificate that was loaded from the flag's file expires";
        certificate_lifetime: Family<Gauge, 1> = Family::new(["flag"]),
            "orrery_certificate_lifetime_seconds", "Validity period of the loaded certificate";
        tls_reload_failing: Gauge, "orrery_tls_reload_failing",
            "Whether the TLS files cannot be loaded, so that the member could not restart";
        last_version: Mutex<Option<Version>>;
        /// Every alarm that was ever active, so that a cleared alarm is reset to 0.
        alarms_seen: Mutex<BTreeSet<Alarm>>;
    }
}

impl ServerMetrics {
    fn set_cluster_version(&self, version: Version) {
        let mut last = self.last_version.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(prev) = last.replace(version) {
            self.cluster_version.with([&prev.short()]).set(0);
        }
        self.cluster_version.with([&version.short()]).set(1);
    }

    fn set(&self, sample: &Sample) {
        let Sample { status, watches, .. } = sample;
        if let Some(version) = status.versions.cluster {
            self.set_cluster_version(version);
        }
        let to_i64 = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        self.watch_streams.set(to_i64(watches.streams));
        self.watchers.set(to_i64(watches.watchers));
        self.slow_watchers.set(to_i64(watches.unsynced));
        self.pending_events.set(to_i64(watches.pending_events));
        let account = orrery_memory::ACCOUNT.usage();
        self.account_bytes.set(to_i64(account.size_bytes));
        self.account_used_bytes.set(to_i64(account.used_bytes));
        self.account_excess_bytes.set(to_i64(account.excess_bytes));
        self.account_refusals
            .inner()
            .fetch_max(account.refusals, std::sync::atomic::Ordering::Relaxed);
        self.open_views.set(sample.open_views.cast_signed());
        self.has_leader.set(i64::from(status.leader.is_some()));
        self.is_leader.set(i64::from(sample.is_leader));
        self.is_learner.set(i64::from(status.is_learner));
        self.committed.set(status.committed_index.cast_signed());
        self.applied.set(status.applied_index.cast_signed());
        self.quota_bytes.set(status.quota_bytes);
        self.size_bytes.set(status.sizes.on_disk.cast_signed());
        self.used_bytes.set(status.sizes.in_use.cast_signed());
        self.defragmentations.set(sample.defragmentations.min(1));
        self.set_alarms(&status.alarms);
        self.tls_reload_failing.set(i64::from(!sample.certificates.errors.is_empty()));
        for certificate in &sample.certificates.in_use {
            let flag = certificate.of.trim_start_matches('-');
            self.certificate_end.with([flag]).set(certificate.end);
            self.certificate_lifetime.with([flag]).set(certificate.lifetime);
        }
        if let Some(revision) = sample.revision {
            self.revision.set(revision.get());
            self.compact_rev.set(sample.compact_rev.map_or(-1, Revision::get));
        }
        if let Some(revision) = sample.auth_revision {
            self.auth_revision.set(revision.cast_signed());
        }
    }

    fn set_alarms(&self, alarms: &Alarms) {
        let mut seen = self.alarms_seen.lock().unwrap_or_else(PoisonError::into_inner);
        seen.extend(alarms.iter());
        for alarm in seen.iter() {
            let active = self.alarms.with([&alarm.member.to_string(), &alarm.kind.name()]);
            active.set(i64::from(alarms.contains(*alarm)));
        }
    }
}

#[cfg(test)]
mod tests;
