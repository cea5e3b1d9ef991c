//! The `/metrics` endpoint: the process's metrics, plus gauges sampled from the node.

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
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

use crate::{
    alarm::{Alarm, Alarms},
    grpc::version,
    http::{
        exposition::Format, gzip, health::HealthMetrics, process::ProcessCollector, zero_metrics,
    },
    node::{Freshness, Node, Quota, Status, WatchCounts},
};
use base::{
    sync::watch,
    telemetry::{Histogram, METRICS},
    types::{Identity, MemberId, Revision, Version},
};

/// The registry of the process, and gauges that are set at each scrape.
pub struct Metrics {
    registry: Registry,
    gauges: Gauges,
    leader_changes: Counter,
    health: HealthMetrics,
    defragmentation_seconds: Histogram,
}

impl Metrics {
    /// `registry` must already hold the metrics of all other components.
    pub fn new(identity: Identity, features: &[Feature], mut registry: Registry) -> Metrics {
        register_features(features, &mut registry);
        let gauges = Gauges::register(&mut registry, identity);
        let leader_changes = Counter::default();
        registry.register(
            "etcd_server_leader_changes_seen",
            "Leader changes seen",
            leader_changes.clone(),
        );
        registry.register_collector(Box::new(ProcessCollector));
        METRICS.register(&mut registry);
        // Unlike in etcd, a backend commit consists only of the write.
        registry.register(
            "etcd_debugging_disk_backend_commit_write_duration_seconds",
            "Writing what a batch of entries changed",
            METRICS.disk.commit.clone(),
        );
        zero_metrics::register(&mut registry);
        let health = HealthMetrics::register(&mut registry);
        let defragmentation_seconds = Histogram::exponential(0.1, 13);
        registry.register(
            "etcd_disk_backend_defrag_duration_seconds",
            "How long defragmentations took",
            defragmentation_seconds.clone(),
        );
        Metrics { registry, gauges, leader_changes, health, defragmentation_seconds }
    }

    pub(super) fn health(&self) -> HealthMetrics {
        self.health.clone()
    }

    /// Starts recording the duration of defragmentations.
    pub fn observe_defrags(&self, quota: &Quota) {
        let seconds = self.defragmentation_seconds.clone();
        quota.observe_defrags(move |took| seconds.observe(took));
    }

    /// Counts leader changes until the node stops.
    pub async fn count_leader_changes(&self, mut leader: watch::Receiver<Option<MemberId>>) {
        let mut last = None;
        loop {
            let now = *leader.borrow_and_update();
            // As in etcd, regaining the same leader counts as a change.
            if now.is_some() && now != last {
                self.leader_changes.inc();
            }
            last = now;
            if leader.changed().await.is_err() {
                return;
            }
        }
    }

    /// Renders the metrics in the format and encoding that the request `headers` accept.
    fn render(&self, sample: &Sample, headers: &HeaderMap) -> Response {
        self.gauges.set(sample);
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
    metrics.render(&Sample::collect(&node).await, &headers)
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
    watches: WatchCounts,
    open_views: u64,
}

impl Sample {
    async fn collect(node: &Node) -> Sample {
        let status = node.status.current();
        let is_leader = status.leader == Some(node.identity.member);
        let view = node.reader.view(Freshness::Any).await.ok();
        let revision = view.as_ref().map(|view| view.keys().revision());
        let compact_rev = view.as_ref().and_then(|view| view.keys().compact_rev());
        let auth_revision = view.and_then(|view| view.auth().ok()).map(|auth| auth.revision);
        let defragmentations = node.quota.defragmentations();
        // Read after this scrape's own view is closed, so that it is not counted.
        let (watches, open_views) = (node.watch.stats(), node.status.open_views());
        Sample {
            status,
            defragmentations,
            is_leader,
            revision,
            compact_rev,
            auth_revision,
            watches,
            open_views,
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

fn register_identity(identity: Identity, registry: &mut Registry) {
    let member = identity.member.to_string();
    for (name, help, label, value) in [
        ("etcd_server_version", "The version that runs", "server_version", version::SERVER),
        ("etcd_server_id", "This member's id in hexadecimal", "server_id", &member),
    ] {
        let family = Family::<[(&'static str, String); 1], Gauge>::default();
        family.get_or_create_owned(&[(label, value.to_owned())]).set(1);
        registry.register(name, help, family);
    }
}

fn register_features(features: &[Feature], registry: &mut Registry) {
    let family = Family::<[(&'static str, &'static str); 2], Gauge>::default();
    for Feature { name, stage, enabled } in features {
        let labels = [("name", *name), ("stage", *stage)];
        family.get_or_create_owned(&labels).set(i64::from(*enabled));
    }
    registry.register("etcd_server_feature_enabled", "1 for each feature that is on", family);
}

/// 1 for the active version, 0 for earlier ones.
type ClusterVersions = Family<[(&'static str, String); 1], Gauge>;

struct Gauges {
    cluster_version: ClusterVersions,
    last_version: Mutex<Option<Version>>,
    has_leader: Gauge,
    is_leader: Gauge,
    is_learner: Gauge,
    committed: Gauge,
    applied: Gauge,
    quota_bytes: Gauge,
    size_bytes: Gauge,
    used_bytes: Gauge,
    revision: Gauge,
    compact_rev: Gauge,
    watch_streams: Gauge,
    watchers: Gauge,
    slow_watchers: Gauge,
    pending_events: Gauge,
    open_views: Gauge,
    defragmentations: Gauge,
    alarms: Family<[(&'static str, String); 2], Gauge>,
    /// Every alarm that was ever active, so that a cleared alarm is reset to 0.
    alarms_seen: Mutex<BTreeSet<Alarm>>,
    auth_revision: Gauge,
}

impl Gauges {
    fn register(registry: &mut Registry, identity: Identity) -> Gauges {
        register_identity(identity, registry);
        let cluster_version = ClusterVersions::default();
        registry.register("etcd_cluster_version", "Everybody's version", cluster_version.clone());
        let alarms = Family::default();
        registry.register(
            "etcd_debugging_server_alarms",
            "1 for each alarm that is active",
            alarms.clone(),
        );
        let mut gauge = |name: &str, help: &str| {
            let gauge = Gauge::default();
            registry.register(name, help, gauge.clone());
            gauge
        };
        Gauges {
            cluster_version,
            last_version: Mutex::default(),
            has_leader: gauge("etcd_server_has_leader", "1 when there is a leader, 0 when not"),
            is_leader: gauge("etcd_server_is_leader", "1 when this member leads, 0 when not"),
            is_learner: gauge("etcd_server_is_learner", "1 when this member learns, 0 when not"),
            // These are gauges in etcd, too, despite their names.
            committed: gauge(
                "etcd_server_proposals_committed_total",
                "Index of the newest committed entry",
            ),
            applied: gauge(
                "etcd_server_proposals_applied_total",
                "Index of the newest applied entry",
            ),
            quota_bytes: gauge(
                "etcd_server_quota_backend_bytes",
                "Bytes that the store may take on disk",
            ),
            size_bytes: gauge(
                "etcd_mvcc_db_total_size_in_bytes",
                "Bytes that the store takes on disk",
            ),
            used_bytes: gauge(
                "etcd_mvcc_db_total_size_in_use_in_bytes",
                "Bytes of the store that hold live data",
            ),
            revision: gauge("etcd_debugging_mvcc_current_revision", "The newest revision"),
            compact_rev: gauge(
                "etcd_debugging_mvcc_compact_revision",
                "The revision of the last compaction, -1 before the first",
            ),
            watch_streams: gauge("etcd_debugging_mvcc_watch_stream_total", "Streams of watchers"),
            watchers: gauge("etcd_debugging_mvcc_watcher_total", "Watchers"),
            slow_watchers: gauge(
                "etcd_debugging_mvcc_slow_watcher_total",
                "Watchers that are behind and read the store",
            ),
            pending_events: gauge(
                "etcd_debugging_mvcc_pending_events_total",
                "Events of the revisions that wait for watch streams to take them",
            ),
            open_views: gauge("etcd_mvcc_db_open_read_transactions", "Open views of the store"),
            defragmentations: gauge(
                "etcd_disk_defrag_inflight",
                "1 while the store is being defragmented, 0 when not",
            ),
            alarms,
            alarms_seen: Mutex::default(),
            auth_revision: gauge("etcd_debugging_auth_revision", "The auth revision"),
        }
    }

    fn set_cluster_version(&self, version: Version) {
        let label = |version: Version| [("cluster_version", version.short())];
        let mut last = self.last_version.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(prev) = last.replace(version) {
            self.cluster_version.get_or_create_owned(&label(prev)).set(0);
        }
        self.cluster_version.get_or_create_owned(&label(version)).set(1);
    }

    fn set(&self, sample: &Sample) {
        let Sample {
            status,
            defragmentations,
            is_leader,
            revision,
            compact_rev,
            auth_revision,
            watches,
            open_views,
        } = sample;
        if let Some(version) = status.versions.cluster {
            self.set_cluster_version(version);
        }
        let to_i64 = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        self.watch_streams.set(to_i64(watches.streams));
        self.watchers.set(to_i64(watches.watchers));
        self.slow_watchers.set(to_i64(watches.unsynced));
        self.pending_events.set(to_i64(watches.pending_events));
        self.open_views.set(open_views.cast_signed());
        self.has_leader.set(i64::from(status.leader.is_some()));
        self.is_leader.set(i64::from(*is_leader));
        self.is_learner.set(i64::from(status.is_learner));
        self.committed.set(status.committed_index.cast_signed());
        self.applied.set(status.applied_index.cast_signed());
        self.quota_bytes.set(status.quota_bytes);
        self.size_bytes.set(status.sizes.on_disk.cast_signed());
        self.used_bytes.set(status.sizes.in_use.cast_signed());
        self.defragmentations.set((*defragmentations).min(1));
        self.set_alarms(&status.alarms);
        if let Some(revision) = revision {
            self.revision.set(revision.get());
            self.compact_rev.set(compact_rev.map_or(-1, Revision::get));
        }
        if let Some(revision) = auth_revision {
            self.auth_revision.set(revision.cast_signed());
        }
    }

    fn set_alarms(&self, alarms: &Alarms) {
        let mut seen = self.alarms_seen.lock().unwrap_or_else(PoisonError::into_inner);
        seen.extend(alarms.iter());
        for alarm in seen.iter() {
            let labels =
                [("server_id", alarm.member.to_string()), ("alarm_type", alarm.kind.name())];
            self.alarms.get_or_create_owned(&labels).set(i64::from(alarms.contains(*alarm)));
        }
    }
}

#[cfg(test)]
mod tests;
