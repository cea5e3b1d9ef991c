//! `orrery audit`: enables auditing, shows its state, and verifies audit logs.

mod verify;

use bytes::Bytes;
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use tonic::Code;

use super::{
    history::{blame::UNSUPPORTED, reader::Cluster},
    target::Target,
};
use base::{
    kubernetes,
    proto::{
        audit::{AuditSet, AuditStatus},
        care::MemberCare,
    },
    tool::{
        Format,
        client::rpc_failure,
        failure::{Failure, failed},
        print,
        table::{Column, table},
    },
};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Record the origin of every change from now on. Once it was enabled, releases without
    /// auditing cannot open the members' data.
    Enable(Enable),
    /// Stop recording. Existing records are kept.
    Disable(Target),
    /// Show the settings, and how far each member's audit log is. Exits with status 1 if one cannot
    /// be written.
    Status(Target),
    /// Check that no line of an audit log was changed, removed or reordered. Needs no cluster.
    Verify(verify::Arguments),
}

#[derive(Debug, Args)]
pub(super) struct Enable {
    /// Comma-separated key prefixes whose reads and watches are logged too; '' selects all keys
    /// [default: unchanged].
    #[arg(long, value_name = "PREFIX", value_delimiter = ',')]
    reads: Option<Vec<String>>,

    /// Log no reads.
    #[arg(long, conflicts_with = "reads")]
    no_reads: bool,

    #[command(flatten)]
    target: Target,
}

impl Command {
    pub(super) async fn run(self) -> Result<String, Failure> {
        match self {
            Command::Enable(Enable { reads, no_reads, target }) => {
                let reads = reads.or(no_reads.then(Vec::new));
                set(&target, true, reads.map(|all| all.into_iter().map(Bytes::from).collect()))
                    .await
            }
            Command::Disable(target) => set(&target, false, None).await,
            Command::Status(target) => status(&target).await,
            Command::Verify(arguments) => arguments.run(),
        }
    }
}

async fn set(target: &Target, enabled: bool, reads: Option<Vec<Bytes>>) -> Result<String, Failure> {
    let cluster = Cluster::connect(&target.connection).await?;
    let members = members(&cluster).await?;
    let read_prefixes = reads.unwrap_or_else(|| config(&members).read_prefixes);
    let set = cluster.admin().set_audit(AuditSet { enabled, read_prefixes, unix_ms: 0 }).await;
    let config = set.map_err(|status| match status.code() {
        Code::Unimplemented => failed(UNSUPPORTED),
        _ => rpc_failure(status),
    })?;
    if enabled && members.iter().all(|(_, status)| status.directory.is_empty()) {
        eprintln!("Warning: no member has --audit-log-dir, so no audit log is written.");
    }
    Ok(match target.output.format {
        Format::Json => format!("{:#}\n", config_json(config.get_ref())),
        Format::Table => describe(config.get_ref()),
    })
}

async fn status(target: &Target) -> Result<String, Failure> {
    let members = members(&Cluster::connect(&target.connection).await?).await?;
    let config = config(&members);
    print(&match target.output.format {
        Format::Json => {
            let mut json = config_json(&config);
            json["members"] = members.iter().map(member_json).collect();
            format!("{json:#}\n")
        }
        Format::Table => {
            let columns = ["MEMBER", "CHANGES", "WRITTEN", "DIRECTORY", "LAST HASH"];
            describe(&config) + "\n" + &table(columns.map(Column::left), members.iter().map(row))
        }
    });
    match members.iter().find(|(_, status)| !status.error.is_empty()) {
        Some((name, status)) => Err(failed(format!("{name}: {}", status.error))),
        None => Ok(String::new()),
    }
}

/// Returns the name and status of each member that responds and supports auditing.
async fn members(cluster: &Cluster) -> Result<Vec<(String, AuditStatus)>, Failure> {
    let members = cluster.status(Default::default()).await?.unwrap_or_default();
    let status = |MemberCare { name, audit, .. }| Some((name, audit?));
    let members: Vec<_> = members.into_iter().filter_map(status).collect();
    if members.is_empty() { Err(failed(UNSUPPORTED)) } else { Ok(members) }
}

/// Returns the settings according to the member that has applied the most.
fn config(members: &[(String, AuditStatus)]) -> AuditSet {
    let newest = members.iter().map(|(_, status)| status).max_by_key(|status| status.sequence);
    newest.and_then(|status| status.config.clone()).unwrap_or_default()
}

fn prefixes(config: &AuditSet) -> Vec<String> {
    config.read_prefixes.iter().map(|prefix| kubernetes::key(prefix)).collect()
}

fn describe(config: &AuditSet) -> String {
    match (config.enabled, prefixes(config)) {
        (false, _) => "Auditing is disabled.\n".to_owned(),
        (true, reads) if reads.is_empty() => {
            "Auditing is enabled. Reads are not logged.\n".to_owned()
        }
        (true, reads) => format!("Auditing is enabled. Reads are logged under {reads:?}.\n"),
    }
}

fn config_json(config: &AuditSet) -> Value {
    json!({ "enabled": config.enabled, "reads": prefixes(config) })
}

fn member_json((name, status): &(String, AuditStatus)) -> Value {
    let AuditStatus { sequence, directory, written, hash, error, .. } = status;
    json!({
        "name": name, "sequence": sequence, "directory": directory, "written": written,
        "lastHash": hash, "error": error,
    })
}

fn row((name, status): &(String, AuditStatus)) -> [String; 5] {
    let AuditStatus { sequence, directory, written, hash, .. } = status.clone();
    let written = if directory.is_empty() { String::new() } else { written.to_string() };
    let cells = [name.clone(), sequence.to_string(), written, directory, hash];
    cells.map(|cell| if cell.is_empty() { "-".to_owned() } else { cell })
}
