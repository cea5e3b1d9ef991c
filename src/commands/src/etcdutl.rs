//! Entry point when the binary is invoked as `etcdutl`.

use std::{ffi::OsString, process::ExitCode};

use clap::{Parser, Subcommand};

use super::snapshot::{self, Offline, Output};
use orrery_api::grpc::version;
use orrery_cli::{
    Invocation,
    failure::{self, Exit, Failure, failed},
    parse,
};
use orrery_data_dir::DataDir;

/// etcdutl-compatible commands for data directories and snapshot files.
#[derive(Debug, Parser)]
#[command(name = "etcdutl", disable_help_subcommand = true)]
struct Arguments {
    #[command(flatten)]
    output: Output,

    /// Accepted for etcdutl compatibility and ignored: no command waits for a file lock.
    #[arg(long, global = true, default_value = "10s")]
    timeout: String,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Inspect and restore snapshots.
    #[command(subcommand)]
    Snapshot(Offline),
    /// Print the hash of the key history in a snapshot file.
    Hashkv {
        /// Snapshot file to hash.
        #[arg(value_name = "FILE")]
        files: Vec<String>,
        /// Maximum revision to hash (default: latest revision).
        #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
        rev: i64,
    },
    /// Print the version.
    Version,
    /// Accepted for etcdutl compatibility. Orrery needs no offline defragmentation; prints what to
    /// do instead.
    Defrag {
        /// Path to the data directory.
        #[arg(long, value_name = "DIR", default_value = "")]
        data_dir: String,
    },
    /// Accepted for etcdutl compatibility. Orrery needs no schema migration; prints what to do
    /// instead.
    Migrate {
        /// Path to the data directory.
        #[arg(long, value_name = "DIR", default_value = "")]
        data_dir: String,
        /// Target etcd version, as MAJOR.MINOR.
        #[arg(long, value_name = "VERSION", default_value = "")]
        target_version: String,
        /// Accepted for etcdutl compatibility and ignored.
        #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = false,
              default_missing_value = "true", action = clap::ArgAction::Set)]
        force: bool,
    },
}

/// Runs an etcdutl command. `args` exclude the binary name.
pub fn run(args: Vec<OsString>) -> anyhow::Result<ExitCode> {
    orrery_fs::permissions::restrict_umask();
    let args = [vec!["etcdutl".into()], args].concat();
    failure::finish(parse(args).and_then(|parsed| match parsed {
        Invocation::Print(text) => Ok(text),
        Invocation::Run(args) => execute(args),
    }))
}

fn execute(args: Arguments) -> Result<String, Failure> {
    let Arguments { output, command, timeout: _ } = args;
    match command {
        Command::Snapshot(offline) => offline.run(&output),
        Command::Hashkv { files, rev } => match files.as_slice() {
            [file] => snapshot::hash_kv(file, rev, &output),
            files => Err(failed(format!("accepts 1 arg(s), received {}", files.len()))),
        },
        Command::Version => {
            let api = version::SERVER.rsplit_once('.').map_or("", |(minor, _)| minor);
            Ok(format!("etcdutl version: {}\nAPI version: {api}\n", version::SERVER))
        }
        Command::Defrag { data_dir } => {
            check_data_dir("defrag", &data_dir)?;
            Ok(format!(
                "{data_dir} needs no defragmentation: a running member reclaims space \
                 automatically, or immediately on `etcdctl defrag`\n"
            ))
        }
        Command::Migrate { data_dir, target_version, .. } => migrate(&data_dir, &target_version),
    }
}

fn migrate(data_dir: &str, target: &str) -> Result<String, Failure> {
    if target.is_empty() {
        return Err(failed("required flag(s) \"target-version\" not set"));
    }
    check_data_dir("migrate", data_dir)?;
    match version::SERVER.starts_with(target) {
        true => Ok(format!("{data_dir} needs no migration: storage version up-to-date\n")),
        false => Err(failed(format!(
            "{data_dir} is not an etcd data directory, so etcd versions do not apply; to move to \
             etcd {target}, save a snapshot and restore it with that release's etcdutl"
        ))),
    }
}

/// Fails unless `data_dir` is an Orrery data directory.
fn check_data_dir(command: &str, data_dir: &str) -> Result<(), Failure> {
    if data_dir.is_empty() {
        return Err(Failure::new(Exit::Error, "required flag(s) \"data-dir\" not set"));
    }
    let path = std::path::Path::new(data_dir);
    if orrery_etcd_format::find(path).is_some() {
        return Err(failed(format!(
            "{data_dir} holds etcd data, which Orrery never modifies; {command} it with etcd's \
             own etcdutl, or import it with `etcdutl snapshot restore {} --data-dir NEW`",
            orrery_types::shell::quote(data_dir)
        )));
    }
    match DataDir::holds_member(path) {
        true => Ok(()),
        false => Err(failed(format!("{data_dir} contains no member data"))),
    }
}
