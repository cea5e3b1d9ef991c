//! The commands for backups, cluster settings, key history, auditing, encryption and upgrades.

use std::{ffi::OsString, io::IsTerminal, process::ExitCode};

use clap::{Parser, Subcommand};
use tokio::signal::unix::{SignalKind, signal};

use super::{audit, backup, capacity, encryption, history, read_mode, upgrade};
use orrery_cli::{
    Invocation,
    client::interrupted,
    failure::{self, Failure, failed},
};

#[derive(Debug, Parser)]
#[command(name = "orrery", no_binary_name = true, disable_help_subcommand = true)]
pub(super) enum Command {
    /// Inspect the continuous backup, and restore a cluster to a point in time.
    #[command(subcommand, disable_help_subcommand = true)]
    Backup(BackupCommand),
    /// Show or change the space quota and the compaction retention, without a restart.
    #[command(subcommand, disable_help_subcommand = true)]
    Capacity(capacity::Command),
    /// Show or change how linearizable reads are served, without a restart.
    #[command(subcommand, disable_help_subcommand = true)]
    ReadMode(read_mode::Command),
    /// Show the change history of a key.
    History(history::Arguments),
    /// Show who changed keys last, when and from where. Needs `orrery audit enable`.
    Blame(history::blame::Arguments),
    /// Show the changes between two revisions or points in time.
    Diff(history::diff::Arguments),
    /// Revert keys to an earlier revision or time by writing their old values. Shows the plan
    /// first.
    Undo(history::undo::Arguments),
    /// Record who changes what, and check an audit log.
    #[command(subcommand, disable_help_subcommand = true)]
    Audit(audit::Command),
    /// Show which keys the members' files are encrypted with, and replace these keys.
    #[command(subcommand, disable_help_subcommand = true)]
    Encryption(encryption::Command),
    /// Prepare a rolling upgrade to the version of this binary.
    #[command(subcommand, disable_help_subcommand = true)]
    Upgrade(UpgradeCommand),
}

#[derive(Debug, Subcommand)]
pub(super) enum BackupCommand {
    /// List the restorable time and revision ranges. Needs neither the encryption key nor a running
    /// cluster.
    List(backup::List),
    /// Show the backup lag and health of a running cluster. Exits with status 1 if the backup is
    /// unhealthy.
    Status(backup::Status),
    /// Restore the backup to the data directory of a new cluster's member, or to an etcd snapshot
    /// file.
    Restore(backup::restore::Arguments),
    /// Verify the backup: read every object, restore into a temporary directory, and check the
    /// result.
    Verify(backup::verify::Arguments),
}

#[derive(Debug, Subcommand)]
pub(super) enum UpgradeCommand {
    /// Check that a running cluster can be upgraded, and show the restart order and how to roll
    /// back. Exits with status 1 if the upgrade is blocked.
    Check(upgrade::Arguments),
}

/// Runs a command. `args` must start with its name.
pub(super) fn run(args: Vec<OsString>) -> anyhow::Result<ExitCode> {
    orrery_fs::permissions::restrict_umask();
    failure::finish(orrery_cli::parse::<Command>(args).and_then(|parsed| match parsed {
        Invocation::Print(text) => Ok(text),
        Invocation::Run(command) => {
            // Reads FAILPOINTS; a no-op except in test builds.
            let _failpoints = fail::FailScenario::setup();
            tokio::runtime::Runtime::new().map_err(failed)?.block_on(command.run_until_signal())
        }
    }))
}

impl Command {
    /// Runs the command. A signal drops its future, which deletes any temporary data.
    async fn run_until_signal(self) -> Result<String, Failure> {
        let mut interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
        let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
        // Handle SIGHUP only on a terminal, because a handler would defeat `nohup`.
        let hangup = std::io::stderr().is_terminal().then(|| signal(SignalKind::hangup()));
        let mut hangup = hangup.transpose().map_err(failed)?;
        tokio::select! {
            result = Box::pin(self.run()) => return result,
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            Some(()) = async { hangup.as_mut()?.recv().await } => {}
        }
        Err(interrupted("interrupted"))
    }

    /// Runs the command and returns its remaining output.
    async fn run(self) -> Result<String, Failure> {
        match self {
            Command::Backup(BackupCommand::List(cmd)) => cmd.run().await,
            Command::Backup(BackupCommand::Status(cmd)) => cmd.run().await,
            Command::Backup(BackupCommand::Restore(cmd)) => Box::pin(cmd.run()).await,
            Command::Backup(BackupCommand::Verify(cmd)) => Box::pin(cmd.run()).await,
            Command::Capacity(cmd) => Box::pin(cmd.run()).await,
            Command::ReadMode(cmd) => Box::pin(cmd.run()).await,
            Command::History(cmd) => Box::pin(cmd.run()).await,
            Command::Blame(cmd) => Box::pin(cmd.run()).await,
            Command::Audit(cmd) => Box::pin(cmd.run()).await,
            Command::Encryption(cmd) => Box::pin(cmd.run()).await,
            Command::Diff(cmd) => Box::pin(cmd.run()).await,
            Command::Undo(cmd) => Box::pin(cmd.run()).await,
            Command::Upgrade(UpgradeCommand::Check(cmd)) => cmd.run().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn argument_names_are_unique() {
        <Command as clap::CommandFactory>::command().debug_assert();
    }
}
