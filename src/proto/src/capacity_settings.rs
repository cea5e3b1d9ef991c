//! How the cluster's capacity settings combine with changes and with a member's flags.

use std::fmt;

use indicatif::HumanBytes;

use super::capacity::{Capacity, CapacitySet, CompactionRetention, MemberCapacity};

impl Capacity {
    /// Returns the settings after `change`.
    pub fn with(self, change: CapacitySet) -> Capacity {
        let new = change.values.unwrap_or_default();
        Capacity {
            quota_bytes: new.quota_bytes.or(self.quota_bytes.filter(|_| !change.reset_quota)),
            retention: new.retention.or(self.retention.filter(|_| !change.reset_retention)),
        }
    }

    /// Returns the quota of a member with this `--quota-backend-bytes`. A negative one is disabled.
    pub fn effective_quota(&self, flag: i64) -> i64 {
        self.quota_bytes.unwrap_or(flag)
    }

    /// Returns the retention of a member with this `--auto-compaction-retention`.
    pub fn effective_retention(&self, flag: CompactionRetention) -> CompactionRetention {
        self.retention.unwrap_or(flag)
    }
}

impl fmt::Display for Capacity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let quota = self.quota_bytes.map(|bytes| HumanBytes(bytes.unsigned_abs()).to_string());
        let [quota, retention] = [quota, self.retention.map(|retention| retention.to_string())]
            .map(|value| value.unwrap_or_else(|| "from the flags".to_owned()));
        write!(f, "quota {quota}, retention {retention}")
    }
}

/// Audit records store this text, so it must not change.
impl fmt::Display for CapacitySet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let new = self.values.unwrap_or_default();
        let parts = [
            self.reset_quota.then(|| "reset quota".to_owned()),
            self.reset_retention.then(|| "reset retention".to_owned()),
            new.quota_bytes.map(|bytes| format!("quota {bytes}")),
            new.retention.map(|retention| format!("retention {retention}")),
        ];
        f.write_str(&Vec::from_iter(parts.into_iter().flatten()).join(", "))
    }
}

impl CompactionRetention {
    /// Returns whether anything is compacted automatically.
    pub fn compacts(self) -> bool {
        self != CompactionRetention::default()
    }
}

/// Audit records store this text, so it must not change.
impl fmt::Display for CompactionRetention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.period_ms, self.revisions) {
            (0, 0) => f.write_str("unlimited"),
            (0, revisions) => write!(f, "{revisions} revisions"),
            (ms, _) if ms % 3_600_000 == 0 => write!(f, "{}h", ms / 3_600_000),
            (ms, _) if ms % 60_000 == 0 => write!(f, "{}m", ms / 60_000),
            (ms, _) if ms % 1000 == 0 => write!(f, "{}s", ms / 1000),
            (ms, _) => write!(f, "{ms}ms"),
        }
    }
}

impl MemberCapacity {
    /// Returns the quota in effect, in bytes, if there is one.
    pub fn quota(&self) -> Option<u64> {
        let cluster = self.cluster.unwrap_or_default();
        cluster.effective_quota(self.flag_quota_bytes).try_into().ok()
    }

    /// Returns the retention in effect.
    pub fn retention(&self) -> CompactionRetention {
        self.cluster
            .unwrap_or_default()
            .effective_retention(self.flag_retention.unwrap_or_default())
    }

    /// Returns the size in bytes at which the store would reach the disk's reserve, if it is known.
    pub fn room(&self) -> Option<u64> {
        Some(self.db_size.saturating_add(self.disk_usable?))
    }
}
