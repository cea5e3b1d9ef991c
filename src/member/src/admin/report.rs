//! Members' reports for `orrery status` and the web UI. Nothing here needs a leader.

use std::{collections::BTreeSet, time::Duration};

use futures::future::join_all;
use prost::Message;
use tokio::time::{Instant, timeout, timeout_at};

use super::{Admin, KeyFile};
use crate::admin_rpc::AdminRpcError;
use orrery_concurrency::dependency::{self, Dependency, single_flight::SingleFlight};
use orrery_proto::{
    care::{ClockRequest, ReportRequest, admin_peer_request::Query},
    diagnosis::{Exposure, FailureCause, ListedMember, MemberReport, PeerLink},
    etcdserverpb::Member,
    mark::now_ms,
};
use orrery_requests::Freshness;
use orrery_tables::{alarm::Kind, membership::Members};
use orrery_tls::{LoadedCertificates, ServerTls};
use orrery_types::MemberId;

/// Time for all probes of one link.
const PROBE_TIME: Duration = Duration::from_millis(1100);

/// The lowest of this many round trips is reported, so that one busy moment is not a slow link.
const PROBES: usize = 3;

/// Time for a peer's report, which includes its own probes.
const REPORT_TIMEOUT: Duration = Duration::from_millis(1500);

impl Admin {
    /// Returns the certificates of all listeners. Waits at most 0.5 s for their files.
    pub async fn certificates(&self) -> LoadedCertificates {
        join_all(self.ctx.options.tls.iter().map(ServerTls::certificates))
            .await
            .into_iter()
            .collect()
    }

    /// Returns this member's report, without probing its links.
    pub async fn local_report(&self) -> MemberReport {
        let ctx = &self.ctx;
        let members = self.ctx.members();
        let status = self.status.current();
        let view = ctx.reader.view(Freshness::Any).await.ok();
        let keys = view.as_ref().map(|view| view.keys());
        let (revision, is_compacted) =
            keys.map_or((0, true), |k| (k.revision().get(), k.compact_rev().is_some()));
        let auth = view.as_ref().and_then(|view| view.auth().ok());
        let is_auth_disabled = auth.is_some_and(|auth| !auth.enabled);
        let policy = view.and_then(|view| view.region_policy().ok()?);
        let listed = members.rows.iter().map(|row| ListedMember {
            member: Some(row.member.clone()),
            labels: Some(members.labels(MemberId(row.member.id)).clone()),
        });
        let key_files = join_all(ctx.options.key_files.iter().map(KeyFile::difference));
        let (certificates, key_files, excluded_data) =
            futures::join!(self.certificates(), key_files, self.excluded_data());
        let (quota_forecast, disk_forecast) = self.activity.forecasts();
        let retention = members.capacity.effective_retention(ctx.options.retention);
        let care = self.local_status();
        let (changes, leader_age) = self.activity.leader_changes();
        let (disk_free, disk_reserve) = self.quota.fullest_disk().unwrap_or_default();
        MemberReport {
            id: ctx.identity.member.0,
            cluster_id: ctx.identity.cluster.0,
            release: care.release.clone(),
            care: Some(care),
            leader: status.leader.map_or(0, |leader| leader.0),
            term: status.term,
            committed: status.committed_index,
            applied: status.applied_index,
            revision,
            is_uncompacted: !is_compacted && !retention.compacts(),
            members: listed.collect(),
            wanted: members.wanted.iter().cloned().collect(),
            alarms: status.alarms.list(Kind::from_wire(0)),
            db_size: status.sizes.on_disk,
            quota: u64::try_from(status.quota_bytes).unwrap_or(0),
            disk_free,
            disk_reserve,
            fsync_p99_us: self.activity.fsync_p99().map_or(0, |seconds| (seconds * 1e6) as u64),
            certificates: certificates.in_use,
            certificate_files: certificates.in_files,
            tls_errors: certificates.errors,
            changed_key_files: key_files.into_iter().flatten().collect(),
            weak_secrets: ctx.options.weak_secrets(),
            former_cluster_ids: members.former_ids.iter().map(|id| id.0).collect(),
            excluded_data,
            removed_members: removed_members(&members),
            quota_forecast,
            disk_forecast,
            links: Vec::new(),
            region_policy: policy.map(|policy| policy.to_wire()),
            exposure: Some(Exposure { is_auth_disabled, ..ctx.options.exposure }),
            leader_changes: changes,
            leader_age_ms: leader_age.as_millis() as u64,
        }
    }

    /// Returns this member's report with the state of its links. The report is taken first, so that
    /// those of all members describe the same moment.
    pub async fn probed_report(&self) -> MemberReport {
        // Each may take over half of `REPORT_TIMEOUT`.
        let probes = join_all(self.peers().map(|id| self.probe(id)));
        let (report, links) = tokio::join!(self.local_report(), probes);
        MemberReport { links, ..report }
    }

    /// Returns this member's report, followed by those of the peers that respond.
    pub async fn all_reports(&self) -> Vec<MemberReport> {
        let fetch = async |id| {
            let reply = self.ctx.call(id, Query::Report(ReportRequest {}), REPORT_TIMEOUT).await;
            MemberReport::decode(reply.ok()?.report).ok()
        };
        let (own, others) = tokio::join!(self.probed_report(), join_all(self.peers().map(fetch)));
        [own].into_iter().chain(others.into_iter().flatten()).collect()
    }

    /// Returns the directories with excluded data, unless they are known to have been moved.
    async fn excluded_data(&self) -> Vec<String> {
        static CHECKS: SingleFlight<bool> = SingleFlight::new("excluded-data");
        let checks = self.ctx.options.excluded_data.iter().cloned().map(|dir| async move {
            let name = dir.display().to_string();
            let disk = Dependency::new(dependency::Kind::Unknown, &*name);
            let exists = timeout(PROBE_TIME, CHECKS.run(disk, move || dir.exists())).await;
            (!matches!(exists, Ok(Ok(false)))).then_some(name)
        });
        join_all(checks).await.into_iter().flatten().collect()
    }

    fn peers(&self) -> impl Iterator<Item = MemberId> {
        let ids: Vec<MemberId> = self.ctx.members().ids().collect();
        ids.into_iter().filter(|id| *id != self.ctx.identity.member)
    }

    async fn probe(&self, id: MemberId) -> PeerLink {
        let deadline = Instant::now() + PROBE_TIME;
        let link = self.probe_connection(id, deadline).await;
        if !link.error.is_empty() {
            return link;
        }
        // Only afterwards, because concurrent TLS handshakes would add to the round-trip times.
        let dial_error =
            timeout_at(deadline, Box::pin(self.ctx.raft.links().reconnect_error(id))).await;
        PeerLink { dial_error: dial_error.ok().flatten().unwrap_or_default(), ..link }
    }

    async fn probe_connection(&self, id: MemberId, deadline: Instant) -> PeerLink {
        let raft = &self.ctx.raft;
        let usual = raft.peers().lowest_round_trip(id).unwrap_or_default().as_micros() as u64;
        let mut best: Option<(Duration, i64)> = None;
        for _ in 0..PROBES {
            let start = Instant::now();
            let sent_ms = now_ms();
            let clock =
                match self.ctx.call(id, Query::Clock(ClockRequest {}), deadline - start).await {
                    Ok(reply) => reply.now,
                    // The member is still starting.
                    Err(AdminRpcError::Failed(_)) => None,
                    Err(AdminRpcError::NoResponse) => break,
                };
            let rtt = start.elapsed();
            let midpoint = sent_ms + (rtt.as_millis() / 2) as i64;
            let offset = clock.map_or(0, |clock| clock.unix_ms.saturating_sub(midpoint));
            best = best.into_iter().chain([(rtt, offset)]).min();
            if Instant::now() + rtt >= deadline {
                break;
            }
        }
        let (rtt, clock_offset_ms) = best.unwrap_or_default();
        let (cause, error) = match (best, raft.links().dial_error(id)) {
            (Some(_), _) => (FailureCause::Unspecified, String::new()),
            (None, Some(error)) => (error.failure_cause(), error.to_string()),
            (None, None) => (FailureCause::NoResponse, AdminRpcError::NoResponse.to_string()),
        };
        let round_trip_us = rtt.as_micros() as u64;
        PeerLink {
            member: id.0,
            error,
            round_trip_us,
            usual_round_trip_us: usual,
            clock_offset_ms,
            dial_error: String::new(),
            cause: cause.into(),
        }
    }
}

/// Returns one removed member for each set of client URLs that no member uses. A member that is
/// replaced again and again thus does not enlarge the report.
fn removed_members(members: &Members) -> Vec<Member> {
    let urls = members.rows.iter().map(|row| &row.member.client_ur_ls);
    let mut seen = BTreeSet::from_iter(urls);
    let removed = members.removed.iter().map(|row| &row.member);
    removed
        .filter(|member| !member.name.is_empty() && seen.insert(&member.client_ur_ls))
        .cloned()
        .collect()
}
