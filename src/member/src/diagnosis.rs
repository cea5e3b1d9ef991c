//! Collects everything that the health findings are derived from.

use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::timeout;

use crate::Node;
use orrery_proto::{
    connect::{ClusterReport, ClustersListRequest, migration_request::Action},
    diagnosis::{Depth, DiagnoseResponse, PrefixQuotaUse},
    throughput::ThroughputResponse,
};
use orrery_requests::{Freshness, Role};

/// Time for the parts that ask other members.
const TIMEOUT: Duration = Duration::from_millis(1400);

impl Node {
    /// Returns the reports for `depth`, and the rate limits if they were collected. Leaves out
    /// whatever does not respond within about 1.5 s.
    pub fn diagnose(
        &self,
        depth: Depth,
    ) -> BoxFuture<'_, (DiagnoseResponse, Option<ThroughputResponse>)> {
        // Boxed, because a future is otherwise compiled in each crate that polls it.
        Box::pin(self.collect_reports(depth))
    }

    async fn collect_reports(
        &self,
        depth: Depth,
    ) -> (DiagnoseResponse, Option<ThroughputResponse>) {
        // Without the users, this member could not check the caller's role.
        let has_users = self.status.has_initial_state() && self.labels.role() != Role::Witness;
        if depth != Depth::Cluster || !has_users {
            let mut report = match depth {
                Depth::Local => self.admin.local_report().await,
                Depth::Links | Depth::Cluster => self.admin.probed_report().await,
            };
            for care in report.care.iter_mut().filter(|_| !has_users) {
                care.flags.clear();
                care.backup_to.clear();
            }
            return (DiagnoseResponse { reports: vec![report], ..Default::default() }, None);
        }
        let migrations = async {
            self.status.leader().borrow().as_ref()?;
            self.migrations.request(Action::List(ClustersListRequest::default())).await.ok()
        };
        let (reports, limits, migrations) = tokio::join!(
            self.admin.all_reports(),
            timeout(TIMEOUT, self.rate_limiter.show(Freshness::Any)),
            timeout(TIMEOUT, migrations),
        );
        let limits = limits.ok().and_then(Result::ok);
        let quotas = limits.iter().flat_map(ThroughputResponse::quota_use);
        let quotas =
            quotas.map(|(percent, used)| PrefixQuotaUse { prefix: used.prefix.clone(), percent });
        let migrations = migrations.ok().flatten().unwrap_or_default().clusters;
        // Key names may be confidential, and reports end up in support bundles.
        let migrations = migrations.iter().map(ClusterReport::without_keys).collect();
        (DiagnoseResponse { reports, quotas: quotas.collect(), migrations }, limits)
    }
}
