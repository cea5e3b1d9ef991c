//! `orrery encryption`: shows the members' data keys, and rotates them.

mod confirm;

use std::time::Duration;

use clap::Subcommand;
use indicatif::HumanBytes;
use serde_json::{Value, json};
use tokio::time::sleep;
use tonic::Code;

use super::{history::reader::Cluster, target::Target};
use orrery_cli::{
    Format,
    client::{duration, rpc_failure},
    failure::{Failure, failed},
    print,
    table::{Column, table},
};
use orrery_proto::{
    encryption::{DataKeyStatus, EncryptionStatus, RotateKeysRequest},
    mark::format_time,
};

const UNSUPPORTED: &str = "--endpoints must point to an Orrery release with encryption at rest";

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Consecutive polls that a member may miss while it is waited for, as during a restart.
const MISSED_POLLS_MAX: u32 = 50;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show each member's data keys, and how much is encrypted with each. Exits with status 1 if a
    /// member does not respond or has a problem.
    Status {
        /// First wait until no member is rewriting its files.
        #[arg(long)]
        wait: bool,

        #[command(flatten)]
        target: Target,
    },
    /// Wait until every member has proved that it needs no other master key. Remove an old key or
    /// KMS plugin only after this has succeeded.
    Confirm {
        /// The key to keep: the path of a key file that begins with it, a plugin's unix:///PATH, or
        /// an ID from `encryption status`. Name several if the members have different keys.
        #[arg(value_name = "KEY", required = true)]
        keys: Vec<String>,

        /// How long to wait for the members.
        #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "30s")]
        timeout: Duration,

        #[command(flatten)]
        target: Target,
    },
    /// Give each member a new data key, and wait until it has rewritten its files and deleted the
    /// old key. The members keep serving. Exits with status 1 if data that was set aside still has
    /// an old key.
    Rotate {
        /// Return once the keys are created.
        #[arg(long)]
        no_wait: bool,

        #[command(flatten)]
        target: Target,
    },
}

/// What is known about one member.
struct MemberState {
    name: String,
    has_responded: bool,
    /// The default if nothing is encrypted.
    status: EncryptionStatus,
}

impl Command {
    pub(super) async fn run(self) -> Result<String, Failure> {
        let (Command::Status { target, .. }
        | Command::Confirm { target, .. }
        | Command::Rotate { target, .. }) = &self;
        let cluster = Cluster::connect(&target.connection).await?;
        let (wait, mut problems) = match self {
            Command::Confirm { ref keys, timeout, .. } => {
                return confirm::run(&cluster, keys, timeout, target.output.format).await;
            }
            Command::Status { wait, .. } => (wait, Vec::new()),
            Command::Rotate { no_wait, .. } => (!no_wait, rotate(&cluster).await?),
        };
        // The others continue in the background.
        let members = match wait && problems.is_empty() {
            true => wait_for_rewrites(&cluster).await?,
            false => members(&cluster).await?,
        };
        print(&match target.output.format {
            Format::Json => {
                format!(
                    "{:#}\n",
                    json!({ "members": Value::from_iter(members.iter().map(MemberState::json)) })
                )
            }
            Format::Table => render(&members),
        });
        if problems.is_empty() {
            problems.extend(members.iter().flat_map(MemberState::problems));
        }
        if problems.is_empty() && matches!(self, Command::Rotate { no_wait: false, .. }) {
            problems.extend(members.iter().flat_map(MemberState::unrotated_data));
        }
        if problems.is_empty() { Ok(String::new()) } else { Err(failed(problems.join("; "))) }
    }
}

/// Returns a message for each member that has not confirmed a new key.
async fn rotate(cluster: &Cluster) -> Result<Vec<String>, Failure> {
    let response = cluster.admin().rotate_keys(RotateKeysRequest {}).await;
    let response = response.map_err(|status| match status.code() {
        Code::Unimplemented => failed(UNSUPPORTED),
        _ => rpc_failure(status),
    })?;
    let unrotated = response.into_inner().members.into_iter().filter(|m| !m.error.is_empty());
    Ok(unrotated.map(|m| format!("cannot rotate the key of {}: {}", m.name, m.error)).collect())
}

/// Polls until all members are done, or one cannot continue.
async fn wait_for_rewrites(cluster: &Cluster) -> Result<Vec<MemberState>, Failure> {
    let mut missed = 0;
    loop {
        let members = members(cluster).await?;
        missed = if members.iter().all(|member| member.has_responded) { 0 } else { missed + 1 };
        let is_pending = |m: &MemberState| m.status.is_rewriting || !m.has_responded;
        let has_failed = members.iter().any(|member| !member.status.rewrite_error.is_empty());
        if has_failed || missed > MISSED_POLLS_MAX || !members.iter().any(is_pending) {
            return Ok(members);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns all members of the cluster, by name.
async fn members(cluster: &Cluster) -> Result<Vec<MemberState>, Failure> {
    let statuses = cluster.status(Default::default()).await?.ok_or_else(|| failed(UNSUPPORTED))?;
    let members = cluster.by_member(&statuses).await?.into_iter();
    let mut members = Vec::from_iter(members.map(|(name, status)| MemberState {
        name,
        has_responded: status.is_some(),
        status: status.and_then(|status| status.encryption.clone()).unwrap_or_default(),
    }));
    members.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(members)
}

fn render(members: &[MemberState]) -> String {
    let columns =
        ["MEMBER", "STATE", "DATA KEY", "SIZE", "CREATED", "MASTER KEY"].map(Column::left);
    let mut text = table(columns, members.iter().flat_map(MemberState::rows));
    for MemberState { name, status, .. } in members {
        if !status.weak_master_key.is_empty() {
            text += &format!("{name} has a weak master key: {}.\n", status.weak_master_key);
        }
        for dir in &status.plaintext_dirs {
            text += &format!(
                "{name}: {dir} is not encrypted; delete it when it is no longer needed.\n"
            );
        }
    }
    text
}

impl MemberState {
    fn state(&self) -> &'static str {
        if self.has_responded { self.status.state() } else { "unknown" }
    }

    fn problems(&self) -> impl Iterator<Item = String> {
        let silence = if self.has_responded { "" } else { "no response" };
        let errors = [silence, &self.status.master_key_error, &self.status.rewrite_error];
        let errors = errors.into_iter().chain(self.status.former_key_errors.iter().map(|e| &**e));
        errors.filter(|error| !error.is_empty()).map(|error| format!("{}: {error}", self.name))
    }

    /// Names the data that a rotation has not rewritten.
    fn unrotated_data(&self) -> impl Iterator<Item = String> {
        self.status.former_dirs.iter().map(|dir| {
            let name = &self.name;
            format!("{name} has a new data key, but {dir} keeps an old one; delete or move it")
        })
    }

    /// Returns a row for each key, the newest first, and one for the files without a key.
    fn rows(&self) -> Vec<[String; 6]> {
        let (status, none) = (&self.status, || "-".to_owned());
        let row = |[key, size, created, master]: [String; 4]| {
            [self.name.clone(), self.state().to_owned(), key, size, created, master]
        };
        let key_row = |key: &DataKeyStatus| {
            let (size, created) =
                (HumanBytes(key.bytes).to_string(), format_time(key.created_unix_ms));
            row([key.id.clone(), size, created, key.master_key.clone()])
        };
        let plain = match status.plaintext_bytes {
            0 => status.keys.is_empty().then(|| row([none(), none(), none(), none()])),
            bytes => Some(row(["none".to_owned(), HumanBytes(bytes).to_string(), none(), none()])),
        };
        status.keys.iter().rev().map(key_row).chain(plain).collect()
    }

    fn json(&self) -> Value {
        let status = &self.status;
        let key = |key: &DataKeyStatus| {
            json!({
                "id": key.id, "active": key.is_active, "bytes": key.bytes,
                "created": format_time(key.created_unix_ms), "masterKey": key.master_key,
            })
        };
        json!({
            "name": self.name, "state": self.state(),
            "keys": Value::from_iter(status.keys.iter().rev().map(key)),
            "plaintextBytes": status.plaintext_bytes, "plaintextDirs": status.plaintext_dirs,
            "masterKeyError": status.master_key_error, "rewriteError": status.rewrite_error,
            "weakMasterKey": status.weak_master_key,
            "formerDirs": status.former_dirs, "formerKeyErrors": status.former_key_errors,
        })
    }
}
