//! `orrery snapshot save | status | restore`, and `etcdutl snapshot`. Flags, messages, output
//! formats and exit statuses match etcdctl and etcdutl.

mod diagnose;
mod restore;
mod save;
mod show;

#[cfg(test)]
mod tests;

use std::{ffi::OsString, fs::File, path::Path, process::ExitCode};

use clap::{Args, Parser, Subcommand};

use orrery_cli::{
    Invocation,
    failure::{self, Exit, Failure, failed},
    io_message, parse,
    progress::Progress,
};
use orrery_etcd_format::bbolt::Database;

/// Save, inspect and restore snapshots in etcd's file format.
#[derive(Debug, Parser)]
#[command(name = "orrery snapshot", disable_help_subcommand = true)]
pub(super) struct Arguments {
    #[command(flatten)]
    output: Output,

    #[command(subcommand)]
    command: Command,
}

/// Output format flag.
#[derive(Debug, Args)]
pub(super) struct Output {
    /// Output format (fields, json, protobuf, simple, table).
    #[arg(short = 'w', long = "write-out", global = true, default_value = "simple")]
    write_out: String,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Save a snapshot of a running member to a file.
    Save(Box<save::Arguments>),
    #[command(flatten)]
    Offline(Offline),
}

/// Commands that need no running member.
#[derive(Debug, Subcommand)]
pub(super) enum Offline {
    /// Print a snapshot's hash, revision, key count, size and storage version.
    Status {
        /// Snapshot file to inspect.
        #[arg(value_name = "FILE")]
        files: Vec<String>,
    },
    /// Create a member's data directory from a snapshot file or an etcd data directory.
    Restore(Box<restore::Arguments>),
}

/// Runs the command. `args` must start with `snapshot`.
pub(super) fn run(args: Vec<OsString>) -> anyhow::Result<ExitCode> {
    orrery_fs::permissions::restrict_umask();
    failure::finish(parse(args).and_then(|parsed| match parsed {
        Invocation::Print(text) => Ok(text),
        Invocation::Run(args) => execute(args),
    }))
}

fn execute(args: Arguments) -> Result<String, Failure> {
    match args.command {
        Command::Save(args) => save::run(*args),
        Command::Offline(offline) => offline.run(&args.output),
    }
}

impl Offline {
    /// Runs the command and returns its output.
    pub(super) fn run(self, output: &Output) -> Result<String, Failure> {
        match self {
            Offline::Status { files } => status(&files, output),
            Offline::Restore(args) => restore::run(*args),
        }
    }
}

fn status(files: &[String], output: &Output) -> Result<String, Failure> {
    let [file] = files else {
        let message = "snapshot status requires exactly one argument";
        return Err(Failure::new(Exit::BadArguments, message));
    };
    stat(file)?;
    let format = show::Format::parse(&output.write_out)?;
    let database = open(file)?;
    let mut progress = Progress::new("reading");
    let status =
        orrery_etcd_format::status(&database, &mut |done, total| progress.set(done, total));
    drop(progress);
    let status = status.map_err(|error| match error {
        orrery_etcd_format::Error::Database(error) => {
            failed(format!("snapshot file integrity check failed. 1 errors found.\n{error}"))
        }
        error => failed(error),
    })?;
    format.status(&status)
}

/// `etcdutl hashkv`: computes HashKV of a snapshot file.
pub(super) fn hash_kv(file: &str, revision: i64, output: &Output) -> Result<String, Failure> {
    let format = show::Format::parse(&output.write_out)?;
    stat(file)?;
    let hash =
        orrery_etcd_format::hash_kv(&open(file)?, revision).map_err(|error| match error {
            orrery_etcd_format::Error::Mvcc(orrery_tables::mvcc::Error::Compacted(_)) => {
                failed("mvcc: required revision has been compacted")
            }
            orrery_etcd_format::Error::Mvcc(orrery_tables::mvcc::Error::FutureRevision(_)) => {
                failed("mvcc: required revision is a future revision")
            }
            error => failed(error),
        })?;
    format.hash_kv(&hash)
}

fn stat(file: &str) -> Result<std::fs::Metadata, Failure> {
    std::fs::metadata(file).map_err(|error| failed(format!("stat {file}: {}", io_message(&error))))
}

fn open(file: &str) -> Result<Database, Failure> {
    diagnose::check_file(file)?;
    let handle = File::open(Path::new(file));
    let handle = handle.map_err(|error| failed(format!("open {file}: {}", io_message(&error))))?;
    Database::open(handle).map_err(failed)
}
