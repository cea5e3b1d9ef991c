//! The tools for a bad day, and for the day before: `backup`, `history`, `diff`, `undo`, `upgrade`.

use std::{ffi::OsString, io::IsTerminal, path::PathBuf, process::ExitCode, time::Duration};

use chrono::DateTime;
use clap::{Args, Parser, Subcommand};
use tokio::signal::unix::{SignalKind, signal};

use crate::backup::{Access, Choice, Goal, History, Target, Variables};
use base::{
    proto::{
        care::{Coverage, Mark},
        mark::{now_ms, time},
    },
    tool::{
        self, Parsed,
        client::{duration, interrupted},
        failure::{self, Failure, failed},
    },
    types::ClusterId,
};

pub(super) const WORDS: [&str; 5] = ["backup", "history", "diff", "undo", "upgrade"];

#[derive(Debug, Parser)]
#[command(name = "orrery", no_binary_name = true, disable_help_subcommand = true)]
enum Command {
    /// See what a backup has and how it is doing, and make a cluster of it.
    #[command(subcommand, disable_help_subcommand = true)]
    Backup(Backups),
    /// Show how a key has changed.
    History(crate::cli::history::Arguments),
    /// Show what has changed between two moments.
    Diff(crate::cli::history::diff::Arguments),
    /// Write the values of an earlier moment as new ones, after showing what that would do.
    Undo(crate::cli::history::undo::Arguments),
    /// Prepare an upgrade to this program.
    #[command(subcommand, disable_help_subcommand = true)]
    Upgrade(Upgrades),
}

#[derive(Debug, Subcommand)]
enum Backups {
    /// List the times and revisions that can be restored. Needs neither the key nor the cluster.
    List(crate::cli::backup::List),
    /// Ask a running cluster how far behind its backup is; exit status 1 if something is wrong.
    Status(crate::cli::backup::Status),
    /// Make the data directory of a member of a new cluster, or a snapshot for etcd.
    Restore(crate::cli::backup::restore::Arguments),
    /// Read every object, restore the backup into a temporary directory, and compare it.
    Verify(crate::cli::backup::verify::Arguments),
}

#[derive(Debug, Subcommand)]
enum Upgrades {
    /// Check a running cluster, and show the order of its members and the way back; exit status 1
    /// if something is in the way.
    Check(crate::cli::upgrade::Arguments),
}

/// Where a backup is. The variables are those of a member.
#[derive(Debug, Args)]
#[command(next_help_heading = "The backup")]
pub(crate) struct Backup {
    /// What members have as --backup-to.
    #[arg(long, value_name = "URL", env = "ETCD_BACKUP_TO", alias = "backup-to")]
    #[arg(hide_env_values = true)]
    pub(super) backup: Option<String>,

    /// The key that it is encrypted with.
    #[arg(long, value_name = "FILE", env = "ETCD_BACKUP_KEY_FILE")]
    pub(super) backup_key_file: Option<PathBuf>,

    /// The object store's keys, as NAME=VALUE, if they are not in variables.
    #[arg(long, value_name = "FILE", env = "ETCD_BACKUP_CREDENTIALS_FILE")]
    backup_credentials_file: Option<PathBuf>,

    /// Ask the cloud's metadata service for credentials.
    #[arg(long, env = "ETCD_BACKUP_METADATA_SERVICE", value_parser = clap::builder::BoolishValueParser::new())]
    backup_metadata_service: bool,

    /// How long to wait for an object store that is busy.
    #[arg(long, value_name = "TIME", value_parser = duration, default_value = "5m")]
    backup_timeout: Duration,

    /// The cluster, if the backup has several; see `orrery backup list`.
    #[arg(long, value_name = "ID", value_parser = cluster_id)]
    pub(super) cluster: Option<ClusterId>,

    /// The history, if several have one cluster id; see `orrery backup list`.
    #[arg(long, value_name = "ID", value_parser = hexadecimal)]
    pub(super) history: Option<u64>,
}

/// What to do if the state that is asked for is not known.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Fallback {
    /// Take the nearest earlier state if a time is not covered, or the end of the backup is lost.
    #[arg(long)]
    pub(super) allow_earlier: bool,
}

/// A state as people name it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Moment {
    Revision(i64),
    /// Milliseconds since 1970 by this machine's clock, and how long ago, if it was given so.
    Time(i64, Option<i64>),
}

/// `arguments` begin with one of [`WORDS`].
pub(super) fn run(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    failure::end(tool::parse::<Command>(arguments).and_then(|parsed| match parsed {
        Parsed::Print(text) => Ok(text),
        Parsed::Run(command) => {
            // Reads FAILPOINTS; does nothing except in a build for tests.
            let _failures = fail::FailScenario::setup();
            tokio::runtime::Runtime::new().map_err(failed)?.block_on(command.run_until_signal())
        }
    }))
}

impl Command {
    /// A signal drops the work, which removes what it has decrypted.
    async fn run_until_signal(self) -> Result<String, Failure> {
        let mut interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
        let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
        // Not without a terminal: a handler would defeat `nohup`.
        let hangup = std::io::stderr().is_terminal().then(|| signal(SignalKind::hangup()));
        let mut hangup = hangup.transpose().map_err(failed)?;
        tokio::select! {
            done = Box::pin(self.run()) => return done,
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            Some(()) = async { hangup.as_mut()?.recv().await } => {}
        }
        Err(interrupted("interrupted"))
    }

    /// What is left to be printed.
    async fn run(self) -> Result<String, Failure> {
        match self {
            Command::Backup(Backups::List(it)) => it.run().await,
            Command::Backup(Backups::Status(it)) => it.run().await,
            Command::Backup(Backups::Restore(it)) => Box::pin(it.run()).await,
            Command::Backup(Backups::Verify(it)) => Box::pin(it.run()).await,
            Command::History(it) => Box::pin(it.run()).await,
            Command::Diff(it) => Box::pin(it.run()).await,
            Command::Undo(it) => Box::pin(it.run()).await,
            Command::Upgrade(Upgrades::Check(it)) => it.run().await,
        }
    }
}

impl Fallback {
    /// The state of a history that a moment means.
    pub(super) async fn goal(self, history: &History, moment: Moment) -> Result<Goal, Failure> {
        match moment {
            Moment::Revision(revision) => Ok(Goal::Revision(revision)),
            Moment::Time(unix_ms, _) => {
                let coverage = history.coverage(unix_ms).await.map_err(failed)?;
                Ok(Goal::Index(self.state(&coverage, "the backup")?.index))
            }
        }
    }

    /// As [`Coverage::state`], with a warning if it is an earlier one.
    pub(super) fn state(self, coverage: &Coverage, record: &str) -> Result<Mark, Failure> {
        let mark = coverage.state(self.allow_earlier, record).map_err(failed)?;
        if coverage.states.is_empty() {
            let (asked, taken) = (time(coverage.unix_ms), time(mark.unix_ms));
            eprintln!("Warning: {asked} is not covered by {record}; taking {taken}.");
        }
        Ok(mark)
    }
}

impl Backup {
    pub(super) fn choice(&self) -> Choice {
        Choice { cluster: self.cluster, id: self.history, owner: None }
    }

    /// `why` is said if none is named.
    pub(super) fn open(&self, why: &str) -> Result<Target, Failure> {
        let url =
            self.backup.clone().ok_or_else(|| failed(format!("{why}; name one with --backup")))?;
        let access = Access {
            url,
            key_file: self.backup_key_file.clone(),
            credentials_file: self.backup_credentials_file.clone(),
            metadata_service: self.backup_metadata_service,
            variables: Variables::of(tool::variables()),
        };
        access.warnings().iter().for_each(|warning| eprintln!("Warning: {warning}."));
        let target = Target::open(&access).map_err(failed)?;
        Ok(target.waiting(self.backup_timeout, |error| eprintln!("Waiting for {error}")))
    }
}

fn cluster_id(text: &str) -> Result<ClusterId, String> {
    hexadecimal(text).map(ClusterId)
}

fn hexadecimal(text: &str) -> Result<u64, String> {
    u64::from_str_radix(text, 16).map_err(|_| "expected hexadecimal digits".to_owned())
}

/// A revision, a time, or how long ago.
pub(super) fn moment(text: &str) -> Result<Moment, String> {
    if let Ok(revision @ 1..) = text.parse() {
        return Ok(Moment::Revision(revision));
    }
    // Go's `0` needs no unit, but here a plain number is a revision.
    if text.parse::<i64>().is_err()
        && let Ok(ago) = duration(text.trim_end_matches(" ago"))
    {
        let ago_ms = ago.as_millis().try_into().unwrap_or(i64::MAX);
        return Ok(Moment::Time(now_ms().saturating_sub(ago_ms), Some(ago_ms)));
    }
    let expected = "expected a revision, a time with its zone such as 2026-12-20T14:03:07Z, or how long ago, such as 10m";
    let time = DateTime::parse_from_rfc3339(text).map_err(|_| expected)?;
    Ok(Moment::Time(time.timestamp_millis(), None))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_arguments_of_a_command_have_one_name() {
        <Command as clap::CommandFactory>::command().debug_assert();
    }

    #[test]
    fn a_moment_is_a_revision_or_a_time_that_is_the_same_everywhere() {
        assert_eq!(moment("17"), Ok(Moment::Revision(17)));
        for text in
            ["1970-01-01T00:01:00Z", "1970-01-01 02:01:00+02:00", "1970-01-01t00:01:00.000z"]
        {
            assert_eq!(moment(text), Ok(Moment::Time(60_000, None)), "{text}");
        }
        let before = now_ms() - 600_000;
        assert!(
            matches!(moment("10m ago"), Ok(Moment::Time(it, Some(600_000))) if (before..=now_ms() - 600_000).contains(&it))
        );
        for (text, seconds) in [("1h30m", 5400), ("1m30s", 90), ("2d", 172_800)] {
            assert!(matches!(moment(text), Ok(Moment::Time(_, Some(it))) if it == seconds * 1000));
        }
        for text in ["0", "-5", "1h30", "1h-5m", "1970-01-01T00:01:00", "yesterday", ""] {
            assert!(moment(text).is_err(), "{text}");
        }
    }
}
