//! Health probes: etcd's `/health`, and the Kubernetes-style `/livez` and `/readyz`.

use std::sync::Arc;

use axum::{
    Router,
    extract::{Query, State},
    http::{HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
    routing::any,
};
use futures::future::BoxFuture;
use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use tracing::warn;

use crate::{get_only, text};
use orrery_member::{Node, ServingMode};
use orrery_proto::health::Condition;
use orrery_requests::{Error, Freshness, ReadView, Service};
use orrery_tables::alarm::{Alarm, Kind};
use orrery_telemetry::{Family, metrics};

/// A health check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Check {
    /// No alarm is active, other than the excluded types.
    Alarms {
        excluded: Vec<String>,
    },
    Leader,
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

impl Check {
    fn name(&self) -> &'static str {
        match self {
            Check::Alarms { .. } => "alarms",
            Check::Leader => "leader",
            Check::DataCorruption => "data_corruption",
            Check::SerializableRead => "serializable_read",
            Check::LinearizableRead => "linearizable_read",
            Check::NonLearner => "non_learner",
        }
    }
}

/// Liveness checks: a failure means that the process needs a restart.
const LIVE: &[Check] = &[Check::SerializableRead];

/// Readiness checks: a failure means that clients should not be routed here.
const READY: &[Check] =
    &[Check::DataCorruption, Check::SerializableRead, Check::LinearizableRead, Check::NonLearner];

/// Runs a check. The error is the reason for its failure.
pub(super) type Checker =
    Arc<dyn Fn(Check) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

pub(super) fn checker(node: &Node) -> Checker {
    let node = node.clone();
    Arc::new(move |check| {
        let node = node.clone();
        Box::pin(async move { run_check(check, &node).await })
    })
}

async fn run_check(check: Check, node: &Node) -> Result<(), String> {
    match check {
        Check::DataCorruption | Check::Alarms { .. } if node.admin.integrity.is_diverged() => {
            Err("the data of this member differs from the cluster's".to_owned())
        }
        Check::Leader => {
            node.status.leader().borrow().map(drop).ok_or_else(|| "RAFT NO LEADER".to_owned())
        }
        Check::Alarms { excluded } => {
            let alarms = node.status.alarms();
            let mut alarms = alarms.iter();
            match alarms.find(|alarm| !excluded.contains(&alarm.kind.name())) {
                None => Ok(()),
                Some(alarm) => Err(reason(alarm)),
            }
        }
        Check::DataCorruption if node.status.alarms().has(Kind::CORRUPT) => {
            Err("alarm activated: CORRUPT".to_owned())
        }
        Check::DataCorruption => Ok(()),
        Check::SerializableRead if node.status.health().state().needs_restart => {
            Err(unhealthy(Condition::LogStalled))
        }
        Check::SerializableRead => read(node, Freshness::Any).await,
        Check::LinearizableRead => read_if_healthy(node).await,
        Check::NonLearner if node.status.serving_mode() == ServingMode::Learner => {
            Err("not supported for learner".to_owned())
        }
        Check::NonLearner if node.status.serving_mode() == ServingMode::Witness => {
            Err("a witness serves no clients".to_owned())
        }
        Check::NonLearner => Ok(()),
    }
}

fn reason(alarm: Alarm) -> String {
    match alarm.kind {
        Kind::NO_SPACE | Kind::CORRUPT => format!("ALARM {}", alarm.kind.name()),
        _ => "ALARM UNKNOWN".to_owned(),
    }
}

/// Fails as soon as the member is degraded. The health state has no check of its own, because
/// probes that exclude this one expect to pass without a quorum.
async fn read_if_healthy(node: &Node) -> Result<(), String> {
    let health = node.status.health();
    let mut states = health.subscribe();
    let degraded = states
        .wait_for(|state| state.condition.is_degraded() || state.service == Service::Redirect);
    let ready = async {
        read(node, Freshness::Linearizable).await?;
        health.wait_healthy().await;
        Ok(())
    };
    tokio::select! {
        biased;
        Ok(state) = degraded => Err(unhealthy(state.condition)),
        result = ready => result,
    }
}

fn unhealthy(condition: Condition) -> String {
    format!("this member {}", condition.describe())
}

async fn read(node: &Node, freshness: Freshness) -> Result<(), String> {
    let view = node.reader.view(freshness).await.map_err(status_message)?;
    // Only readiness depends on a standby's source cluster, since a restart would not help.
    if matches!(freshness, Freshness::Linearizable) {
        let fresh = node.router.refresh(ReadView { view, staleness: None }, freshness).await;
        fresh.map_err(status_message)?;
    }
    Ok(())
}

fn status_message(error: Error) -> String {
    tonic::Status::from(error).message().to_owned()
}

metrics! {
    /// Health check metrics, under etcd's names. Cheap to clone.
    #[derive(Clone)]
    pub(super) struct HealthMetrics {
        success: Counter, "etcd_server_health_success", "Number of successful /health checks";
        failures: Counter, "etcd_server_health_failures", "Number of failed /health checks";
        last: Family<Gauge, 2, &'static str> = Family::new(["type", "name"]),
            "etcd_server_healthcheck",
            "Whether the last run of a /livez or /readyz check succeeded";
        total: Family<Counter, 3, &'static str> = Family::new(["type", "name", "status"]),
            "etcd_server_healthchecks", "Number of /livez and /readyz checks, by result";
    }
}

impl HealthMetrics {
    fn record(&self, endpoint: &'static str, check: &Check, is_ok: bool) {
        let status = if is_ok { "success" } else { "error" };
        self.last.with([endpoint, check.name()]).set(i64::from(is_ok));
        self.total.with([endpoint, check.name(), status]).inc();
    }
}

/// Runs the checks and counts their results.
#[derive(Clone)]
struct Probes {
    checker: Checker,
    metrics: HealthMetrics,
}

/// Builds the probe routes.
pub(super) fn router(checker: Checker, metrics: HealthMetrics) -> Router {
    let router = Router::new()
        .route("/health", any(health))
        .merge(check_routes("livez", LIVE))
        .merge(check_routes("readyz", READY));
    get_only(router.with_state(Probes { checker, metrics }))
}

/// Builds `/{endpoint}`, which runs all `checks`, and `/{endpoint}/{name}` for each one.
fn check_routes(endpoint: &'static str, checks: &'static [Check]) -> Router<Probes> {
    let all = move |State(probes): State<Probes>, Query(query): Query<Params>| async move {
        let excluded = |check: &&Check| query.has("exclude", check.name());
        let selected: Vec<&Check> = checks.iter().filter(|c| !excluded(c)).collect();
        query.warn_unknown(checks);
        report(&probes, endpoint, &selected, query.is_verbose()).await
    };
    let router = Router::new().route(&format!("/{endpoint}"), any(all));
    checks.iter().fold(router, |router, check| {
        let one = move |State(probes): State<Probes>, Query(query): Query<Params>| async move {
            report(&probes, endpoint, &[check], query.is_verbose()).await
        };
        router.route(&format!("/{endpoint}/{}", check.name()), any(one))
    })
}

/// Runs `checks`. The response lists the results if any check fails or `is_verbose` is set.
async fn report(
    probes: &Probes,
    endpoint: &'static str,
    checks: &[&Check],
    is_verbose: bool,
) -> Response {
    let mut lines = String::new();
    let mut status = StatusCode::OK;
    for check in checks {
        let name = check.name();
        let result = (probes.checker)((*check).clone()).await;
        probes.metrics.record(endpoint, check, result.is_ok());
        match result {
            Ok(()) => lines += &format!("[+]{name} ok\n"),
            Err(reason) => {
                lines += &format!("[-]{name} failed: {reason}\n");
                status = StatusCode::SERVICE_UNAVAILABLE;
            }
        }
    }
    match (status, is_verbose) {
        (StatusCode::OK, true) => text(status, lines + "ok\n"),
        (StatusCode::OK, false) => text(status, "ok\n".to_owned()),
        // etcd appends an extra newline.
        _ => text(status, lines + "\n"),
    }
}

/// Serves `/health`. `serializable=true` checks only this member; `exclude` names alarms to ignore.
async fn health(State(probes): State<Probes>, Query(query): Query<Params>) -> Response {
    match check_health(&probes.checker, &query).await {
        Ok(()) => {
            probes.metrics.success.inc();
            // etcd lets Go detect the content type.
            let kind = HeaderValue::from_static("text/plain; charset=utf-8");
            ([(header::CONTENT_TYPE, kind)], health_line("true", "")).into_response()
        }
        Err(reason) => {
            probes.metrics.failures.inc();
            warn!(reason, "serving /health false");
            text(StatusCode::SERVICE_UNAVAILABLE, health_line("false", &reason) + "\n")
        }
    }
}

async fn check_health(checker: &Checker, query: &Params) -> Result<(), String> {
    checker(Check::Alarms { excluded: query.all("exclude") }).await?;
    let is_local = query.first("serializable") == Some("true");
    let read = if is_local { Check::SerializableRead } else { Check::LinearizableRead };
    if !is_local {
        checker(Check::Leader).await?;
    }
    checker(read).await.map_err(|reason| format!("RANGE ERROR:{reason}"))
}

pub(super) fn health_line(health: &str, reason: &str) -> String {
    // Serializing a string cannot fail; the fallback would still be valid JSON.
    let reason = serde_json::to_string(reason).unwrap_or_else(|_| "\"\"".to_owned());
    format!("{{\"health\":\"{health}\",\"reason\":{reason}}}")
}

/// The query parameters; a name may occur more than once.
#[derive(serde::Deserialize)]
#[serde(transparent)]
struct Params(Vec<(String, String)>);

impl Params {
    fn has(&self, name: &str, value: &str) -> bool {
        self.0.iter().any(|(k, v)| k == name && v == value)
    }

    fn first(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(k, _)| k == name).map(|(_, value)| value.as_str())
    }

    fn all(&self, name: &str) -> Vec<String> {
        let named = self.0.iter().filter(|(k, _)| k == name);
        named.map(|(_, value)| value.clone()).collect()
    }

    /// Excluding an unknown check only warns, because probe configurations outlive server versions.
    fn warn_unknown(&self, checks: &[Check]) {
        let is_known = |name: &String| checks.iter().any(|check| check.name() == name);
        let unknown: Vec<String> =
            self.all("exclude").into_iter().filter(|c| !c.is_empty() && !is_known(c)).collect();
        if !unknown.is_empty() {
            warn!(checks = ?unknown, "some health checks cannot be excluded");
        }
    }

    fn is_verbose(&self) -> bool {
        self.0.iter().any(|(name, _)| name == "verbose")
    }
}
