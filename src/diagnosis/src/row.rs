//! The member table of `orrery status` and the web UI.

use serde::Serialize;

use orrery_proto::{connect::CertificateEnd, diagnosis::MemberReport};

/// A member's line in the overview. Unknown values are `None`.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct MemberRow {
    pub id: String,
    pub name: String,
    pub region: String,
    pub zone: String,
    /// `leader`, `voter`, `learner`, `read` or `witness`.
    pub role: &'static str,
    /// `up`, `down`, `cut off` (from the leader), `stalled`, `behind`, `no quorum` or `unknown`.
    pub state: &'static str,
    /// The name of the member's own health condition.
    pub health: Option<&'static str>,
    pub release: Option<String>,
    /// Committed entries that the member has not applied.
    pub lag: Option<u64>,
    pub fsync_p99_seconds: Option<f64>,
    pub db_size_bytes: Option<u64>,
    pub quota_bytes: Option<u64>,
    pub disk_free_bytes: Option<u64>,
    /// Time until the first of its loaded certificates expires; negative afterwards.
    pub certificate_seconds_left: Option<i64>,
    pub certificates: Vec<CertificateRow>,
}

/// The expiry of a certificate that a member uses, and of the one in its file, in Unix seconds.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct CertificateRow {
    pub flag: String,
    pub loaded_not_after: i64,
    /// `None` if the file is unreadable, or the member's release does not report it.
    pub file_not_after: Option<i64>,
}

impl CertificateRow {
    pub(super) fn all(report: &MemberReport) -> Vec<CertificateRow> {
        let row = |loaded: &CertificateEnd| {
            let file = report.certificate_files.iter().find(|file| file.of == loaded.of);
            let file_not_after = file.map(|file| file.end);
            CertificateRow { flag: loaded.of.clone(), loaded_not_after: loaded.end, file_not_after }
        };
        report.certificates.iter().map(row).collect()
    }
}

impl MemberRow {
    /// The headings of [`MemberRow::cells`].
    pub const HEADINGS: [&str; 10] =
        ["NAME", "ZONE", "ROLE", "STATE", "RELEASE", "LAG", "FSYNC", "QUOTA", "DISK FREE", "CERT"];

    /// Returns the unescaped text of each column, or `-` where it is unknown.
    pub fn cells(&self) -> [String; 10] {
        let zone = [&*self.region, &self.zone].into_iter().filter(|part| !part.is_empty());
        let usage = self.db_size_bytes.zip(self.quota_bytes);
        let certificate = self.certificate_seconds_left.map(|left| match left {
            ..0 => "expired".to_owned(),
            _ => format!("{} d", left / 86_400),
        });
        [
            Some(self.name.clone()),
            Some(Vec::from_iter(zone).join("/")).filter(|zone| !zone.is_empty()),
            Some(self.role.to_owned()),
            Some(self.state.to_owned()),
            self.release.clone(),
            self.lag.map(|lag| lag.to_string()),
            self.fsync_p99_seconds.map(|seconds| format!("{:.0}ms", (seconds * 1e3).ceil())),
            usage.map(|(size, quota)| format!("{} %", size.saturating_mul(100) / quota)),
            self.disk_free_bytes.map(|free| format!("{:.1} GiB", free as f64 / f64::from(1 << 30))),
            certificate,
        ]
        .map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
    }
}
