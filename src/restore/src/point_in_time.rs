//! Flags that select a backup and a point in time, shared by the backup and history commands.

use std::{path::PathBuf, time::Duration};

use chrono::DateTime;
use clap::{Args, builder::BoolishValueParser};

use orrery_backup::{BackupStore, CloudEnv, History, HistoryFilter, RestoreTarget, StoreConfig};
use orrery_cli::{
    client::duration,
    failure::{Failure, failed},
};
use orrery_proto::{
    care::{Coverage, Mark},
    mark::{format_time, now_ms},
};
use orrery_types::ClusterId;

/// Flags that locate a backup. They read the same environment variables as the server.
#[derive(Debug, Args)]
#[command(next_help_heading = "Backup options")]
pub struct BackupArgs {
    /// URL of the backup store, as in the members' --backup-to.
    #[arg(long, value_name = "URL", env = "ETCD_BACKUP_TO", alias = "backup-to")]
    #[arg(hide_env_values = true)]
    pub backup: Option<String>,

    /// Path to the backup encryption key.
    #[arg(long, value_name = "FILE", env = "ETCD_BACKUP_KEY_FILE")]
    pub backup_key_file: Option<PathBuf>,

    /// Comma-separated paths of earlier backup keys, for the states before a key rotation.
    #[arg(long, value_name = "FILE", env = "ETCD_BACKUP_OTHER_KEY_FILES", value_delimiter = ',')]
    backup_other_key_files: Vec<PathBuf>,

    /// Path to a file of NAME=VALUE object store credentials, if they are not in the environment.
    #[arg(long, value_name = "FILE", env = "ETCD_BACKUP_CREDENTIALS_FILE")]
    backup_credentials_file: Option<PathBuf>,

    /// Fetch object store credentials from the cloud instance metadata service.
    #[arg(long, env = "ETCD_BACKUP_METADATA_SERVICE", value_parser = BoolishValueParser::new())]
    backup_metadata_service: bool,

    /// How long to retry while the object store is busy.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "5m")]
    backup_timeout: Duration,

    /// Cluster ID to use if the backup holds several clusters; see `orrery backup list`.
    #[arg(long, value_name = "ID", value_parser = cluster_id)]
    pub cluster: Option<ClusterId>,

    /// History ID to use if several histories share a cluster ID; see `orrery backup list`.
    #[arg(long, value_name = "ID", value_parser = parse_hex)]
    pub history: Option<u64>,
}

/// Controls what happens if the requested state is unavailable.
#[derive(Clone, Copy, Debug, Args)]
pub struct Fallback {
    /// Use the nearest earlier state if the requested time is not covered or the end of the backup
    /// is missing.
    #[arg(long)]
    pub allow_earlier: bool,

    /// A member restores by `--restore`, so errors must not suggest the tools' flags.
    #[arg(skip)]
    pub is_unattended: bool,
}

/// A revision or time given on the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PointInTime {
    Revision(i64),
    /// Unix time in milliseconds by the local clock, and the age in milliseconds if the time was
    /// relative.
    Time(i64, Option<i64>),
}

impl Fallback {
    /// Resolves `point` to a restore target in `history`.
    pub async fn resolve(
        self,
        history: &History,
        point: PointInTime,
    ) -> Result<RestoreTarget, Failure> {
        match point {
            PointInTime::Revision(revision) => Ok(RestoreTarget::Revision(revision)),
            PointInTime::Time(unix_ms, _) => {
                let coverage = history.coverage(unix_ms).await.map_err(failed)?;
                Ok(RestoreTarget::Index(self.state(&coverage, "the backup")?.index))
            }
        }
    }

    /// Like [`Coverage::state`], but warns when falling back to an earlier state.
    pub fn state(self, coverage: &Coverage, source: &str) -> Result<Mark, Failure> {
        let mark = coverage.state(self.allow_earlier, source).map_err(|reason| {
            failed(if self.is_unattended {
                reason.replace(Coverage::EARLIER_HINT, "")
            } else {
                reason
            })
        })?;
        if coverage.states.is_empty() {
            let (requested, actual) = (format_time(coverage.unix_ms), format_time(mark.unix_ms));
            eprintln!("Warning: {requested} is not covered by {source}; using {actual}.");
        }
        Ok(mark)
    }
}

impl BackupArgs {
    pub fn selector(&self) -> HistoryFilter {
        HistoryFilter { cluster: self.cluster, id: self.history, owner: None }
    }

    /// Opens the backup store. `reason` starts the error message if `--backup` is not set.
    pub fn open(&self, reason: &str) -> Result<BackupStore, Failure> {
        let Some(url) = self.backup.clone() else {
            return Err(failed(format!("{reason}; specify a backup with --backup")));
        };
        let config = StoreConfig {
            url,
            key_file: self.backup_key_file.clone(),
            other_key_files: self.backup_other_key_files.clone(),
            credentials_file: self.backup_credentials_file.clone(),
            metadata_service: self.backup_metadata_service,
            env: CloudEnv::new(orrery_cli::env_vars()),
        };
        config.warnings().iter().for_each(|warning| eprintln!("Warning: {warning}."));
        let store = BackupStore::open(&config).map_err(failed)?;
        Ok(store.with_retry(self.backup_timeout, |error| eprintln!("Waiting for {error}")))
    }
}

fn cluster_id(text: &str) -> Result<ClusterId, String> {
    parse_hex(text).map(ClusterId)
}

fn parse_hex(text: &str) -> Result<u64, String> {
    u64::from_str_radix(text, 16).map_err(|_| "expected hexadecimal digits".to_owned())
}

/// Parses a revision, an RFC 3339 time, or a duration before now.
pub fn parse_point(text: &str) -> Result<PointInTime, String> {
    if let Ok(revision @ 1..) = text.parse() {
        return Ok(PointInTime::Revision(revision));
    }
    // Go accepts the duration `0` without a unit, but here a plain number is a revision.
    if text.parse::<i64>().is_err()
        && let Ok(ago) = duration(text.trim_end_matches(" ago"))
    {
        let ago_ms = ago.as_millis().try_into().unwrap_or(i64::MAX);
        return Ok(PointInTime::Time(now_ms().saturating_sub(ago_ms), Some(ago_ms)));
    }
    let expected = "expected a revision, a time with its zone such as 2026-12-20T14:03:07Z, or an age such as 10m";
    let time = DateTime::parse_from_rfc3339(text).map_err(|_| expected)?;
    Ok(PointInTime::Time(time.timestamp_millis(), None))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_revisions_zoned_times_and_ages() {
        assert_eq!(parse_point("17"), Ok(PointInTime::Revision(17)));
        for text in
            ["1970-01-01T00:01:00Z", "1970-01-01 02:01:00+02:00", "1970-01-01t00:01:00.000z"]
        {
            assert_eq!(parse_point(text), Ok(PointInTime::Time(60_000, None)), "{text}");
        }
        let before = now_ms() - 600_000;
        let point = parse_point("10m ago");
        let Ok(PointInTime::Time(unix_ms, Some(600_000))) = point else { panic!("{point:?}") };
        assert!((before..=now_ms() - 600_000).contains(&unix_ms));
        for (text, seconds) in [("1h30m", 5400), ("1m30s", 90), ("2d", 172_800)] {
            let point = parse_point(text);
            assert!(matches!(point, Ok(PointInTime::Time(_, Some(ms))) if ms == seconds * 1000));
        }
        for text in ["0", "-5", "1h30", "1h-5m", "1970-01-01T00:01:00", "yesterday", ""] {
            assert!(parse_point(text).is_err(), "{text}");
        }
    }
}
