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
use orrery_cli::{
    Format,
    client::rpc_failure,
    failure::{Failure, failed},
    print,
    table::{Column, table},
};
use orrery_proto::audit::{AuditSet, AuditStatus};

/// The error of a member whose status is unknown.
const NO_RESPONSE: &str = "no response";

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Record the origin of every change from now on. Once it was enabled, releases without
    /// auditing cannot open the members' data.
    Enable(Enable),
    /// Stop recording. Existing records are kept.
    Disable(Target),
    /// Show the settings, and how far each member's audit log is. Exits with status 1 if one cannot
    /// be written, or a member does not respond.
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
    let (members, noted) = members(&cluster).await?;
    let read_prefixes = reads.unwrap_or_else(|| config(&members).read_prefixes);
    let set = cluster.admin().set_audit(AuditSet { enabled, read_prefixes, unix_ms: 0 }).await;
    let config = set.map_err(|status| match status.code() {
        Code::Unimplemented => failed(UNSUPPORTED),
        _ => rpc_failure(status),
    })?;
    if enabled && noted < orrery_proto::Format::AUDIT {
        eprintln!("Warning: {}.", orrery_proto::Format::AUDIT.notice());
    }
    for (name, status) in members.iter().filter(|(_, status)| !status.error.is_empty()) {
        eprintln!("Warning: {name}: {}.", status.error);
    }
    if enabled && members.iter().all(|(_, s)| s.directory.is_empty() && s.error.is_empty()) {
        eprintln!("Warning: no member has --audit-log-dir, so no audit log is written.");
    }
    Ok(match target.output.format {
        Format::Json => format!("{:#}\n", config_json(config.get_ref())),
        Format::Table => describe(config.get_ref()),
    })
}

async fn status(target: &Target) -> Result<String, Failure> {
    let (members, _) = members(&Cluster::connect(&target.connection).await?).await?;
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
    let problem = |(name, status): &(String, AuditStatus)| match &*status.error {
        "" if status.has_ended() => Some(format!("{name}: auditing has ended with a restore")),
        "" => None,
        error => Some(format!("{name}: {error}")),
    };
    let problems = Vec::from_iter(members.iter().filter_map(problem));
    if problems.is_empty() { Ok(String::new()) } else { Err(failed(problems.join("; "))) }
}

/// Returns the name and status of every member, and the newest format that all their data requires.
/// A member that does not respond has only an error.
async fn members(
    cluster: &Cluster,
) -> Result<(Vec<(String, AuditStatus)>, orrery_proto::Format), Failure> {
    let statuses = cluster.status(Default::default()).await?.unwrap_or_default();
    if statuses.iter().all(|status| status.audit.is_none()) {
        return Err(failed(UNSUPPORTED));
    }
    let members = cluster.by_member(&statuses).await?.into_iter();
    let members = members.map(|(name, status)| match status {
        Some(status) => (name, status.audit.clone().unwrap_or_default()),
        None => (name, AuditStatus { error: NO_RESPONSE.to_owned(), ..AuditStatus::default() }),
    });
    let noted =
        statuses.iter().map(|status| orrery_proto::Format::from_wire(status.noted_format)).min();
    Ok((members.collect(), noted.unwrap_or_default()))
}

/// Returns the settings according to the member that has applied the most.
fn config(members: &[(String, AuditStatus)]) -> AuditSet {
    let newest = members.iter().map(|(_, status)| status).max_by_key(|status| status.sequence);
    newest.and_then(|status| status.config.clone()).unwrap_or_default()
}

fn prefixes(config: &AuditSet) -> Vec<String> {
    config.read_prefixes.iter().map(|prefix| orrery_values::key(prefix)).collect()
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
    let AuditStatus { sequence, directory, written, hash, events_hash, error, .. } = status;
    json!({
        "name": name, "sequence": sequence, "directory": directory, "written": written,
        "lastHash": hash, "lastEventsHash": events_hash, "error": error,
    })
}

fn row((name, status): &(String, AuditStatus)) -> [String; 5] {
    let AuditStatus { sequence, directory, written, hash, .. } = status.clone();
    let written = if directory.is_empty() { String::new() } else { written.to_string() };
    let sequence =
        if status.error == NO_RESPONSE { "unknown".into() } else { sequence.to_string() };
    let cells = [name.clone(), sequence, written, directory, hash];
    cells.map(|cell| if cell.is_empty() { "-".to_owned() } else { cell })
}
