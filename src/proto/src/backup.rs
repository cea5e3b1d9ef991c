//! Formatting helpers for admin messages, shared by the tools and the web UI.

use std::fmt;

use super::{
    care::{BackupStatus, HistoryIdentity, JoinRequest, KeyVersion, history_identity::Origin},
    command::Labels,
    mark::format_time,
    region::{RegionMember, Role},
};
use orrery_types::MemberId;

/// Backup lag above which a problem is reported.
const LAG_MAX_MS: u64 = 10_000;

impl BackupStatus {
    /// Returns the backup's current problems. Failures resolved by a retry are not included.
    pub fn problems(&self) -> Vec<String> {
        let is_behind = self.behind_ms > LAG_MAX_MS;
        let behind = is_behind.then(|| format!("uploads are {} s behind", self.behind_ms / 1000));
        let error =
            |prefix: &str, msg: &String| (!msg.is_empty()).then(|| format!("{prefix}{msg}"));
        let all = [
            self.shipped.is_none().then(|| "nothing can be restored yet".to_owned()),
            behind,
            error("", &self.trouble),
            error("the last restore test failed: ", &self.trial_trouble),
        ];
        all.into_iter().flatten().chain(self.unfit.iter().cloned()).collect()
    }
}

impl HistoryIdentity {
    /// Returns true if the history reuses its parent's data directories, and thus its incarnations.
    pub fn shares_members(&self) -> bool {
        matches!(self.origin(), Origin::ForcedRecovery | Origin::DiskCopy)
    }

    /// Returns the id in the form accepted by `--history`.
    pub fn name(&self) -> String {
        format!("{:016x}", self.id)
    }

    /// Describes the history's origin, such as "restore of 3f…9c at revision 17".
    pub fn describe_origin(&self) -> String {
        let mut text = self.origin().as_str_name().to_lowercase().replace('_', " ");
        if self.parent != 0 {
            text += &format!(" of {:016x}", self.parent);
        }
        if self.revision != 0 {
            text += &format!(" at revision {}", self.revision);
        }
        text
    }
}

impl fmt::Display for KeyVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (revision, version) =
            self.kv.as_ref().map_or((0, 0), |kv| (kv.mod_revision, kv.version));
        write!(f, "revision {revision}")?;
        if self.unix_ms > 0 {
            write!(f, " of {}", format_time(self.unix_ms))?;
        }
        match version {
            0 => f.write_str(": deleted")?,
            1 => f.write_str(": created")?,
            version => write!(f, ": version {version}")?,
        }
        self.record.as_ref().map_or(Ok(()), |record| write!(f, " ({record})"))
    }
}

impl RegionMember {
    /// Returns the member's name, or its id if it has not published a name yet.
    pub fn display_name(&self) -> String {
        if self.name.is_empty() { MemberId(self.id).to_string() } else { self.name.clone() }
    }

    /// Returns `leader`, `learner` or the name of the member's role.
    pub fn role_name(&self, leader: u64) -> &'static str {
        match self.role() {
            _ if self.id == leader => "leader",
            Role::Voter | Role::Witness if self.is_learner => "learner",
            role => role.name(),
        }
    }
}

impl Labels {
    /// Builds a join request with these labels, leaving the token unset.
    pub fn join_request(&self, id: MemberId, name: &str, peer_urls: Vec<String>) -> JoinRequest {
        let Labels { region, zone, role } = self.clone();
        let name = name.to_owned();
        JoinRequest { id: id.0, name, peer_urls, region, zone, role, ..Default::default() }
    }
}
