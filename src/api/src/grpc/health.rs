//! The standard gRPC health service, which follows the member's health state.

use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic_health::{
    ServingStatus,
    pb::health_server::HealthServer,
    server::{HealthReporter, HealthService},
};

use orrery_proto::health::Condition;
use orrery_requests::{HealthMonitor, HealthState};

/// The service name for liveness probes. The empty name reports readiness.
const LIVENESS: &str = "livez";

/// Returns the service, and updates it in a task of `tasks` until `stopping` is cancelled.
pub(super) fn service(
    health: &HealthMonitor,
    stopping: &CancellationToken,
    tasks: &TaskTracker,
) -> HealthServer<HealthService> {
    let reporter = HealthReporter::new();
    let service = HealthService::from_health_reporter(reporter.clone());
    let mut states = health.subscribe();
    tasks.spawn(stopping.clone().run_until_cancelled_owned(async move {
        let mut reported = None;
        while let Ok(state) = states.wait_for(|state| Some(statuses(state)) != reported).await {
            let (ready, live) = statuses(&state);
            reporter.set_service_status("", ready).await;
            reporter.set_service_status(LIVENESS, live).await;
            reported = Some((ready, live));
        }
    }));
    HealthServer::new(service)
}

/// Returns the readiness and the liveness.
fn statuses(state: &HealthState) -> (ServingStatus, ServingStatus) {
    let status = |is_ok| if is_ok { ServingStatus::Serving } else { ServingStatus::NotServing };
    (status(state.condition == Condition::Healthy), status(!state.needs_restart))
}
