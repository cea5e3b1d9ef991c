//! Output of `--help` and `--version`.

use std::fmt::Write;

use super::{
    Features,
    flags::{self, Effect, Kind, Section},
};
use orrery_api::grpc::version::SERVER;

pub const USAGE: &str = "\
Usage:

  orrery [flags]
    Start a member. Accepts etcd's flags and their ETCD_* environment variables.

  orrery --config-file FILE
    Start a member from a YAML file. etcd's flags and their variables are then ignored.
    A duration without a unit is in nanoseconds.

  orrery status
    Show whether the cluster is healthy, how many members may fail, and how to fix each problem.

  orrery support-bundle
    Write an archive with the status and metrics of all members, for a bug report.

  orrery certs --out DIR --host NAME...
    Generate a CA and TLS certificates for members and clients.

  orrery members set NAME... | clear
    Set the wanted members, and remove all others from the cluster.

  orrery capacity show | set | reset
    Change the space quota and the compaction retention without a restart.

  orrery read-mode show | set
    Serve linearizable reads without a round trip to another region.

  orrery backup list | status | verify | restore
    Inspect the continuous backup, and restore a cluster to a point in time.

  orrery history KEY | diff | undo
    Show how keys have changed, and revert them to earlier values.

  orrery blame KEY | --prefix PREFIX
    Show who changed keys last, when and from where.

  orrery audit enable | disable | status | verify
    Record who changes what, and check an audit log.

  orrery encryption status | rotate | confirm
    Show which keys the members' files are encrypted with, and replace these keys.

  orrery upgrade check
    Check that a running cluster is ready for a rolling upgrade to this binary.

  orrery migrate connect | list | show | cutover | rollback | delete
    Monitor a running etcd, keep a standby of it, migrate from it live, or roll back.

  orrery rate-limit show | set | calibrate
    Set per-tenant rate limits in request units, and show usage.

  orrery region list | configure | failover | set-priorities | offline | online | add | remove
    Manage regions, leader placement and regional failover.

  orrery recover
    Recover from a permanent loss of quorum, using a surviving member's data.

  orrery snapshot save | status | restore FILE
    Save or inspect a snapshot, or restore from a snapshot or an etcd data directory.

  orrery up | verify | down
    Start, check or stop a multi-region cluster on this machine.

  orrery chaos | sla
    Inject faults into the local cluster; measure availability, latency and consistency.

  orrery completion SHELL
    Print the completion script for bash, zsh or fish.

  orrery version | --version
    Show the version.

  orrery help [COMMAND]
    Show this list, or the help of a command.

  orrery -h | --help
    Show this list and all server flags.
";

/// Help sections and their headings, in display order.
pub(super) const SECTIONS: [(Section, &str); 10] = [
    (Section::Member, "Member"),
    (Section::Clustering, "Clustering"),
    (Section::Security, "Security"),
    (Section::Auth, "Auth"),
    (Section::Monitoring, "Profiling and Monitoring"),
    (Section::Logging, "Logging"),
    (Section::Tracing, "Distributed tracing"),
    (Section::Features, "Features"),
    (Section::Recovery, "Backup and recovery"),
    (Section::Unsafe, "Unsafe feature"),
];

pub(crate) fn help() -> String {
    let mut help = USAGE.to_owned();
    for (section, heading) in SECTIONS {
        let _ = write!(help, "\n{heading}:\n");
        for flag in flags::all().filter(|flag| flag.section == section) {
            let note = match flag.effect {
                Effect::Active | Effect::Removed | Effect::FileOnly => "",
                Effect::Inert => " (accepted, without effect here)",
            };
            let name = flag.name;
            let default = flag.default;
            let text = flag.help;
            let _ = writeln!(help, "  --{name} '{default}'\n    {text}{note}");
            if name == "feature-gates" {
                for gate in Features::help() {
                    let _ = writeln!(help, "    {gate}");
                }
            }
        }
    }
    help
}

/// Describes the flags of `--help` for completions and man pages. The server has its own parser.
pub fn arguments() -> impl Iterator<Item = clap::Arg> {
    let is_listed = |section| SECTIONS.iter().any(|(listed, _)| *listed == section);
    flags::all().filter(move |flag| is_listed(flag.section) && flag.name != "help").map(|flag| {
        let arg = clap::Arg::new(flag.name).long(flag.name).help(flag.help).value_name("VALUE");
        match flag.kind {
            Kind::Bool => arg.value_name(None).action(clap::ArgAction::SetTrue),
            Kind::Choice(values) => arg.value_parser(values.to_vec()),
            _ => arg.default_value(Some(flag.default).filter(|default| !default.is_empty())),
        }
    })
}

/// Returns the version text in etcd's format. Tools parse the first line for the etcd version that
/// Orrery is compatible with.
pub fn version() -> String {
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    format!(
        "etcd Version: {SERVER}\nGit SHA: orrery-{}\nGo Version: none\nGo OS/Arch: {}/{arch}\n",
        orrery_cli::version::full(),
        std::env::consts::OS,
    )
}
