//! The openraft configuration, derived from etcd's flags. Each non-default value states its reason.

use std::time::Duration;

use openraft::{Config, SnapshotPolicy};

use orrery_settings::Settings;
use orrery_types::Timing;

/// Returns how long a follower must be without leader contact before it may campaign.
///
/// openraft waits for the lease plus a random 50% to 100% of it, so failover takes 1.5 to 2 leases.
/// Using 4/5 of the election timeout keeps that within what etcd users expect from the flag.
fn leader_lease(timing: Timing) -> Duration {
    timing.election * 4 / 5
}

/// # Errors
/// Fails if the values are inconsistent, for example if the election timeout does not exceed the
/// heartbeat interval.
pub(crate) fn openraft_config(
    timing: Timing,
    settings: &Settings,
) -> Result<Config, openraft::ConfigError> {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    Config {
        cluster_name: "orrery".into(),
        // Used only as the heartbeat timeout. Heartbeats are triggered in `supervisor.rs`.
        heartbeat_interval: millis(timing.election * 3 / 10),
        enable_heartbeat: false,
        election_timeout_min: millis(timing.election * 2 / 5),
        election_timeout_max: millis(leader_lease(timing)),
        // A member returning from a partition must not disrupt a healthy leader.
        enable_pre_vote: Some(true),
        // This would also withhold entries and snapshots, which a quorum may need to recover. A
        // leader without a quorum withholds only heartbeats instead (`outgoing.rs`).
        quorum_loss_probe_interval: None,
        // A restarted leader must win an election again before it leads.
        enable_leader_restore: Some(false),
        // Snapshots are triggered by entry count and size in `log_retention.rs` of `member`.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: settings.snapshot_catchup_entries,
        // The log is deleted in whole segments, so purging entry by entry would be wasted work.
        purge_batch_size: settings.snapshot_catchup_entries.clamp(1, 1024),
        // The log reader also bounds batches by size.
        max_payload_entries: 4096,
        max_append_entries: Some(4096),
        // Replicate as soon as entries are appended, in parallel with the local fsync.
        broadcast_submitted_on_append: Some(true),
        // One slot per commit awaiting apply. A full channel blocks openraft's core, and with it
        // heartbeats and lease renewals. Memory is allocated on demand.
        state_machine_channel_size: Some(1 << 24),
        // Only a hint: the transport has its own idle timeouts.
        install_snapshot_timeout: 60_000,
        // Retrying a disconnected member is free, whereas a reconnected member and its clients wait
        // out the backoff.
        backoff: Some("50ms ...50ms".into()),
        ..Config::default()
    }
    .validate()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A growing backoff reaches 1 s between replication attempts, so a returning member receives
    /// no entries for up to 1.5 s.
    #[test]
    fn replication_backoff_is_constant() {
        let timing =
            Timing { heartbeat: Duration::from_millis(100), election: Duration::from_secs(1) };
        let config = openraft_config(timing, &Settings::default()).unwrap();
        let delays: Vec<Duration> = config.build_backoff().take(100).collect();
        assert!(delays.iter().all(|delay| *delay == Duration::from_millis(50)), "{delays:?}");
    }
}
