//! Turns members' reports into a verdict and findings, for `orrery status` and the web UI.

mod certificates;
mod cluster;
mod code;
mod features;
mod history;
mod identity;
mod network;
mod progress;
mod quorum;
mod resources;
mod restarts;
mod row;
mod security;
mod skipped;

use serde::Serialize;

use self::cluster::Cluster;
pub use self::{
    code::Code,
    row::{CertificateRow, MemberRow},
};
use orrery_proto::{
    care::BackupStatus,
    connect::{CertificateEnd, ClusterReport},
    diagnosis::{DiagnoseResponse, MemberReport, PrefixQuotaUse},
};

/// Why a member may refuse diagnosis and recovery after its upgrade from 0.3.0 or earlier.
pub const UNCONFIRMED_ACCESS: &str = "users or roles changed just before this member's upgrade, so \
    it cannot check its callers without a quorum; start the other members, or restart this one \
    with --force-new-cluster";

/// Everything that is known about a cluster at one time.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    /// At most one per member.
    pub reports: Vec<MemberReport>,
    pub failures: Vec<EndpointFailure>,
    /// Whether a member denied its full report, because the observer is not root.
    pub is_denied: bool,
    pub quotas: Vec<PrefixQuotaUse>,
    pub migrations: Vec<ClusterReport>,
    /// The observer's own certificates.
    pub certificates: Vec<CertificateEnd>,
    /// The observer's time, in Unix seconds.
    pub now: i64,
}

/// A client endpoint that gave no report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndpointFailure {
    pub endpoint: String,
    /// The member that advertises the endpoint, if it was taken from the membership list.
    pub member: Option<u64>,
    pub error: String,
    pub cause: orrery_proto::diagnosis::FailureCause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Writes fail, or go to two clusters.
    Critical,
    Warning,
    /// Advice on a lasting choice. It does not affect the verdict.
    Note,
}

/// A problem and its remedy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    pub severity: Severity,
    pub code: Code,
    pub message: String,
    /// What to do. Commands are in backquotes, and each name in them has passed
    /// [`orrery_types::shell::quote`].
    pub fix: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    Healthy,
    NeedsAttention,
    NotServing,
}

/// The health of a cluster. Its JSON form is the output of `orrery status -w json`.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Assessment {
    pub verdict: Verdict,
    /// How many more voters may fail. `None` without a quorum.
    pub failure_tolerance: Option<usize>,
    pub cluster_id: Option<String>,
    pub revision: i64,
    pub write_region: Option<String>,
    /// The name of the read mode. `None` unless a member reports it.
    pub read_mode: Option<&'static str>,
    pub wanted: Vec<String>,
    pub members: Vec<MemberRow>,
    /// The backup's URL and the leader's status of it.
    #[serde(serialize_with = "features::serialize_backup")]
    pub backup: Option<(String, BackupStatus)>,
    /// Most severe first.
    pub findings: Vec<Finding>,
}

impl Finding {
    fn new(severity: Severity, code: Code, message: String, fix: &str) -> Finding {
        Finding { severity, code, message, fix: fix.to_owned() }
    }
}

impl Observation {
    /// Takes over one member's response. `now` is in Unix seconds.
    pub fn from_response(response: DiagnoseResponse, now: i64) -> Observation {
        let DiagnoseResponse { reports, quotas, migrations } = response;
        Observation { reports, quotas, migrations, now, ..Observation::default() }
    }

    pub fn assess(&self) -> Assessment {
        let cluster = Cluster::new(self);
        let checks = [
            identity::check,
            quorum::check,
            progress::check,
            network::check,
            history::check,
            certificates::check,
            restarts::check,
            resources::check,
            features::check,
            security::check,
            skipped::check,
        ];
        let mut findings: Vec<Finding> = checks.iter().flat_map(|check| check(&cluster)).collect();
        findings.sort_by_key(|finding| finding.severity);
        findings.dedup();
        restarts::defer_advice(&cluster, &mut findings);
        let verdict = match findings.first().map(|finding| finding.severity) {
            Some(Severity::Critical) => Verdict::NotServing,
            Some(Severity::Warning) => Verdict::NeedsAttention,
            Some(Severity::Note) | None => Verdict::Healthy,
        };
        let reference = cluster.reference;
        Assessment {
            verdict,
            failure_tolerance: cluster.failure_tolerance(),
            cluster_id: reference.map(|report| format!("{:x}", report.cluster_id)),
            revision: reference.map_or(0, |report| report.revision),
            write_region: cluster.write_region().map(str::to_owned),
            read_mode: reference
                .and_then(|report| Some(report.care.as_ref()?.reads.as_ref()?.mode().name())),
            wanted: reference.map(|report| report.wanted.clone()).unwrap_or_default(),
            members: cluster.rows(),
            backup: features::backup(&cluster),
            findings,
        }
    }
}

impl Assessment {
    /// Returns the verdict in a few words.
    pub fn heading(&self) -> &'static str {
        match self.verdict {
            _ if self.findings.iter().any(|found| found.code == Code::SplitBrain) => "Split brain",
            Verdict::Healthy => "Cluster is healthy",
            Verdict::NeedsAttention => "Needs attention",
            Verdict::NotServing => "Not serving",
        }
    }

    /// Says in one sentence how many more members may fail. Returns `None` if the cluster has a
    /// quorum and does not serve, since its spare members are then of no use.
    pub fn tolerance_sentence(&self) -> Option<String> {
        Some(match self.failure_tolerance {
            None => "No quorum is confirmed.".to_owned(),
            Some(_) if self.verdict == Verdict::NotServing => return None,
            Some(0) => "No further member may fail.".to_owned(),
            Some(1) => "1 more member may fail.".to_owned(),
            Some(count) => format!("{count} more members may fail."),
        })
    }
}

/// Formats an amount of seconds in its largest unit that gives a number of at least 2.
pub fn format_age(seconds: u64) -> String {
    match seconds {
        ..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests;
