//! openraft's settings, derived from etcd's flags. Each that differs from openraft's default says
//! why.

use std::time::Duration;

use openraft::{Config, SnapshotPolicy};

use crate::settings::Settings;
use base::types::Timing;

/// Silence of the leader after which a follower may stand for election.
///
/// openraft waits for this and then for a random time, from half of it to all of it, so failover
/// takes one and a half to two of these. Four fifths of the flag's value keep it within what etcd's
/// users expect of the flag.
fn leader_lease(timing: Timing) -> Duration {
    timing.election * 4 / 5
}

/// # Errors
/// The values contradict each other, for example an election timeout not above the heartbeat
/// interval.
pub(crate) fn openraft_config(
    timing: Timing,
    settings: &Settings,
) -> Result<Config, openraft::ConfigError> {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    Config {
        cluster_name: "orrery".into(),
        // How long a heartbeat may take to be answered. They are sent by us: see `runs.rs`.
        heartbeat_interval: millis(timing.election * 3 / 10),
        enable_heartbeat: false,
        election_timeout_min: millis(timing.election * 2 / 5),
        election_timeout_max: millis(leader_lease(timing)),
        // A member that was cut off must not depose a working leader when it returns.
        enable_pre_vote: Some(true),
        // Without the probe a one-way partition can leave a cluster leaderless for good.
        quorum_loss_probe_interval: Some(millis(timing.election * 2)),
        // A restarted leader must win an election again before it leads.
        enable_leader_restore: Some(false),
        // We say when: by entries and by bytes, see `retain.rs`.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: settings.snapshot_catchup_entries,
        // Whole segments go at once, so purging entry by entry would be wasted work.
        purge_batch_size: settings.snapshot_catchup_entries.clamp(1, 1024),
        // Batches are bounded in bytes where the log is read.
        max_payload_entries: 4096,
        max_append_entries: Some(4096),
        // Replicate as soon as entries are in the log, in parallel with our own fsync.
        broadcast_submitted_on_append: Some(true),
        // One place for each commit that waits to be applied. When they are taken, openraft's core
        // waits too, and with it heartbeats and lease renewals. Memory is allocated on demand.
        state_machine_channel_size: Some(1 << 24),
        // Only a hint: the transport has progress timeouts of its own.
        install_snapshot_timeout: 60_000,
        // An attempt at a member that is not connected costs nothing; a member that has come back
        // waits this long for entries, and so do its clients.
        backoff: "50ms ...50ms".into(),
        ..Config::default()
    }
    .validate()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_member_that_comes_back_waits_little_for_entries_however_long_it_was_away() {
        let timing =
            Timing { heartbeat: Duration::from_millis(100), election: Duration::from_secs(1) };
        let config = openraft_config(timing, &Settings::default()).unwrap();
        let pauses: Vec<Duration> = config.build_backoff().take(100).collect();
        assert!(pauses.iter().all(|pause| *pause == Duration::from_millis(50)), "{pauses:?}");
    }
}
