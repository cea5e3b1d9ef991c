//! Output of `--help` and `--version`.

use std::fmt::Write;

use super::{
    Features,
    flags::{self, Effect, Section},
};
use crate::grpc::version::SERVER;

pub const USAGE: &str = "\
Usage:

  orrery [flags]
    Start a member. Takes etcd's flags, and its variables: ETCD_ and the flag in capitals.

  orrery --config-file FILE
    Start a member configured by a YAML file, which replaces all other flags and variables.
    A duration without a unit is in nanoseconds.

  orrery certs --out DIR --host NAME...
    Create an authority and certificates for members and clients.

  orrery backup list | status | verify | restore
    See what --backup-to has made, and make a cluster of any moment in it.

  orrery history KEY | diff | undo
    Show how keys have changed, and bring back what they were.

  orrery upgrade check
    Check a running cluster before it is upgraded to this program.

  orrery cluster connect | list | show | cutover | rollback | delete
    Watch over a running etcd, keep a standby of it, move it here while it runs, and back.

  orrery throughput show | set | calibrate
    Give tenants budgets of request units, and see what they use.

  orrery region list | configure | failover | set-priorities | offline | online | add | remove
    Choose the region of the leader, and what happens when that region is lost.

  orrery region force-recover
    Show what survives the permanent loss of a majority, and continue with it.

  orrery snapshot save | status | restore FILE
    Save a member's state, inspect it, and start a member from it or from etcd's data.

  orrery up | verify | down
    Start a cluster of several regions on this machine, check it, stop it.

  orrery chaos | sla
    Break a part of that cluster for a while; measure what its clients get.

  orrery version | --version
    Show the version.

  orrery help [COMMAND]
    Show this list, or the help of a command.

  orrery -h | --help
    Show the flags of a member, too.
";

/// Help sections and their headings, in display order.
const SECTIONS: [(Section, &str); 10] = [
    (Section::Member, "Member"),
    (Section::Clustering, "Clustering"),
    (Section::Security, "Security"),
    (Section::Auth, "Auth"),
    (Section::Monitoring, "Profiling and Monitoring"),
    (Section::Logging, "Logging"),
    (Section::Tracing, "Distributed tracing"),
    (Section::Features, "Features"),
    (Section::Care, "Backup and recovery"),
    (Section::Unsafe, "Unsafe feature"),
];

pub(crate) fn help() -> String {
    let mut help = USAGE.to_owned();
    for (section, heading) in SECTIONS {
        let _ = write!(help, "\n{heading}:\n");
        for flag in flags::all().filter(|flag| flag.section == section) {
            let note = match flag.effect {
                Effect::Acts | Effect::Removed | Effect::FileOnly => "",
                Effect::Inert => " (accepted, without effect here)",
            };
            let (name, default, text) = (flag.name, flag.default, flag.help);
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

/// Returns the version text in etcd's format. Tools parse the first line for the etcd version that
/// Orrery is compatible with.
pub(crate) fn version() -> String {
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    format!(
        "etcd Version: {SERVER}\nGit SHA: orrery-{}\nGo Version: none\nGo OS/Arch: {}/{arch}\n",
        env!("CARGO_PKG_VERSION"),
        std::env::consts::OS,
    )
}
