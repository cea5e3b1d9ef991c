//! Raft timing: the `--timing` preset, unless `--heartbeat-interval` or `--election-timeout`
//! overrides it.

use std::time::Duration;

use super::{
    Error, Warning,
    flags::{ELECTION_MS_MAX, TIMING_PRESETS},
    raw::RawConfig,
};
use orrery_member::TimingPolicy;
use orrery_types::Timing;

const HEARTBEAT: &str = "heartbeat-interval";
const ELECTION: &str = "election-timeout";

pub(super) fn timing(raw: &RawConfig, warnings: &mut Vec<Warning>) -> Result<TimingPolicy, Error> {
    let flags = from_flags(raw)?;
    let name = raw.text("timing");
    let preset = |heartbeat_ms| {
        let heartbeat = Duration::from_millis(heartbeat_ms);
        TimingPolicy::Preferred(Timing { heartbeat, election: heartbeat * 10 })
    };
    // A value from a config file has not been validated yet.
    let policy = match name {
        "auto" => TimingPolicy::Measured,
        "lan" => preset(50),
        "regional" => preset(100),
        "global" => preset(250),
        other => {
            let setting = "timing".to_owned();
            let value = other.to_owned();
            let reason = format!("expected one of {}", TIMING_PRESETS.join(", "));
            return Err(Error::BadValue { setting, value, reason });
        }
    };
    if !raw.is_set(HEARTBEAT) && !raw.is_set(ELECTION) {
        return Ok(policy);
    }
    if raw.is_set("timing") {
        warnings.push(Warning::TimingUnused(name.to_owned()));
    }
    Ok(TimingPolicy::Fixed(flags))
}

/// Validates etcd's timing flags. The election timeout must be at least 5 heartbeat intervals.
fn from_flags(raw: &RawConfig) -> Result<Timing, Error> {
    let settings = raw.settings();
    let heartbeat_ms = settings.heartbeat_interval;
    let election_ms = settings.election_timeout;
    if heartbeat_ms == 0 {
        return Err(Error::ZeroInterval(HEARTBEAT));
    }
    if election_ms == 0 {
        return Err(Error::ZeroInterval(ELECTION));
    }
    if election_ms < heartbeat_ms.saturating_mul(5) {
        return Err(Error::ElectionTooShort { election_ms, heartbeat_ms });
    }
    if election_ms > ELECTION_MS_MAX {
        return Err(Error::ElectionTooLong(election_ms));
    }
    Ok(Timing {
        heartbeat: Duration::from_millis(heartbeat_ms),
        election: Duration::from_millis(election_ms),
    })
}
