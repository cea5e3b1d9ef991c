//! `orrery capacity`: shows and changes the cluster's space quota and compaction retention.

use clap::{ArgGroup, Args, Subcommand};
use indicatif::HumanBytes;
use serde_json::{Value, json};
use tonic::Code;

use super::{history::reader::Cluster, target::Target};
use orrery_cli::{
    Format,
    client::rpc_failure,
    failure::{Failure, failed},
    print,
    table::{Column, table},
};
use orrery_proto::capacity::{
    Capacity, CapacitySet, CompactionRetention, MemberCapacity, SetCapacityRequest,
};

const UNSUPPORTED: &str = "--endpoints must point to an Orrery release that has `orrery capacity`";

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show each member's size, quota, disk space and retention. Exits with status 1 if a member
    /// does not report them.
    Show(Target),
    /// Override --quota-backend-bytes or --auto-compaction-retention at all members.
    Set(Set),
    /// Let the members follow their flags again.
    Reset(Reset),
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("setting").required(true).multiple(true)))]
pub(super) struct Set {
    /// The space quota, such as 8GiB. It must fit on every member's disk.
    #[arg(long, group = "setting", value_name = "SIZE", value_parser = parse_quota)]
    quota: Option<i64>,

    /// Compact history that is older than this, such as 30m or 7d. Without an earlier period, the
    /// age counts from now. `unlimited` keeps all of it.
    #[arg(long, group = "setting", value_name = "DURATION", value_parser = parse_period)]
    retention: Option<CompactionRetention>,

    /// Keep this many revisions instead.
    #[arg(long, group = "setting", value_name = "COUNT", conflicts_with = "retention")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    retention_revisions: Option<u64>,

    #[command(flatten)]
    options: ChangeOptions,
}

#[derive(Debug, Args)]
pub(super) struct Reset {
    /// Reset only the quota.
    #[arg(long)]
    quota: bool,

    /// Reset only the retention.
    #[arg(long)]
    retention: bool,

    #[command(flatten)]
    options: ChangeOptions,
}

#[derive(Debug, Args)]
struct ChangeOptions {
    /// Only check the change.
    #[arg(long)]
    dry_run: bool,

    /// Change the quota although it is below a store's size, exceeds a disk, or a member does not
    /// respond.
    #[arg(long)]
    force: bool,

    #[command(flatten)]
    target: Target,
}

fn parse_quota(text: &str) -> Result<i64, String> {
    orrery_input::size::parse(text)?.try_into().map_err(|_| "the size is too large".to_owned())
}

/// A number without a unit is rejected: to etcd it means hours or revisions, by another flag.
fn parse_period(text: &str) -> Result<CompactionRetention, &'static str> {
    if text == "unlimited" {
        return Ok(CompactionRetention::default());
    }
    let period = orrery_input::duration::parse(text);
    match period.and_then(|period| period.as_millis().try_into().ok()) {
        Some(period_ms @ 1..) => Ok(CompactionRetention { period_ms, revisions: 0 }),
        _ => Err("expected a duration such as 30m, 12h or 7d, or `unlimited`"),
    }
}

impl Command {
    pub(super) async fn run(self) -> Result<String, Failure> {
        let (change, options) = match self {
            Command::Show(target) => {
                return target.connection.with_timeout(Box::pin(show(&target))).await;
            }
            Command::Set(Set { quota, retention, retention_revisions, options }) => {
                let count = |revisions| CompactionRetention { period_ms: 0, revisions };
                let retention = retention.or(retention_revisions.map(count));
                let values = Some(Capacity { quota_bytes: quota, retention });
                (CapacitySet { values, ..CapacitySet::default() }, options)
            }
            Command::Reset(Reset { quota, retention, options }) => {
                let (reset_quota, reset_retention) = (quota || !retention, retention || !quota);
                (CapacitySet { values: None, reset_quota, reset_retention }, options)
            }
        };
        options.target.connection.with_timeout(Box::pin(apply(change, &options))).await
    }
}

async fn apply(change: CapacitySet, options: &ChangeOptions) -> Result<String, Failure> {
    let ChangeOptions { dry_run, force, ref target } = *options;
    let cluster = Cluster::connect(&target.connection).await?;
    let request = SetCapacityRequest { change: Some(change), dry_run, force };
    let response =
        cluster.admin().set_capacity(request).await.map_err(|status| match status.code() {
            Code::Unimplemented => failed(UNSUPPORTED),
            _ => rpc_failure(status),
        })?;
    let response = response.into_inner();
    if !force && !response.objections.is_empty() {
        let objections = response.objections.join("; ");
        return Err(failed(format!("nothing was changed: {objections}; --force overrides this")));
    }
    response.objections.iter().for_each(|objection| eprintln!("Warning: {objection}."));
    if response.new_format != 0 {
        eprintln!("Warning: {}.", orrery_proto::Format::from_wire(response.new_format).notice());
    }
    if cluster.initial_status.errors.iter().any(|error| error.contains("NOSPACE")) {
        eprintln!(
            "Warning: a NOSPACE alarm is active. Once there is space, run `etcdctl alarm disarm`."
        );
    }
    let settings = response.settings.unwrap_or_default();
    Ok(match target.output.format {
        Format::Json => {
            let retention = settings.retention.map(retention_json);
            let json = json!({ "quotaBytes": settings.quota_bytes, "retention": retention, "dryRun": dry_run });
            format!("{json:#}\n")
        }
        Format::Table if dry_run => format!("The settings would be: {settings}.\n"),
        Format::Table => format!("The settings are: {settings}.\n"),
    })
}

async fn show(target: &Target) -> Result<String, Failure> {
    let cluster = Cluster::connect(&target.connection).await?;
    let statuses = cluster.status(Default::default()).await?.unwrap_or_default();
    if statuses.iter().all(|status| status.capacity.is_none()) {
        return Err(failed(UNSUPPORTED));
    }
    let (mut members, mut unknown) = (Vec::new(), Vec::new());
    for (name, status) in cluster.by_member(&statuses).await? {
        match status.filter(|status| status.format >= orrery_proto::Format::CAPACITY.to_wire()) {
            // A witness stores no keys.
            Some(status) => members.extend(status.capacity.map(|space| (name, space))),
            None => unknown.push(name),
        }
    }
    members.sort_by(|a, b| a.0.cmp(&b.0));
    print(&match target.output.format {
        Format::Json => {
            let members = Vec::from_iter(members.iter().map(member_json));
            format!("{:#}\n", json!({ "members": members, "unknown": unknown }))
        }
        Format::Table => {
            let columns = ["MEMBER", "SIZE", "QUOTA", "DISK ALLOWS", "RETENTION"];
            table(columns.map(Column::left), members.iter().map(row))
        }
    });
    match unknown.is_empty() {
        true => Ok(String::new()),
        false => Err(failed(format!("no response: {}", unknown.join(", ")))),
    }
}

/// Returns where the quota and the retention come from.
fn sources(space: &MemberCapacity) -> [&'static str; 2] {
    let Capacity { quota_bytes, retention } = space.cluster.unwrap_or_default();
    [quota_bytes.is_some(), retention.is_some()]
        .map(|is_set| if is_set { "cluster" } else { "flags" })
}

fn row((name, space): &(String, MemberCapacity)) -> [String; 5] {
    let size = |bytes| HumanBytes(bytes).to_string();
    let [quota_source, retention_source] = sources(space);
    [
        orrery_values::escape(name),
        size(space.db_size),
        format!("{} ({quota_source})", space.quota().map_or("unlimited".to_owned(), size)),
        space.room().map_or("unknown".to_owned(), size),
        format!("{} ({retention_source})", space.retention()),
    ]
}

fn member_json((name, space): &(String, MemberCapacity)) -> Value {
    let [quota_source, retention_source] = sources(space);
    json!({
        "name": name, "dbSizeBytes": space.db_size, "diskAllowsBytes": space.room(),
        "quotaBytes": space.quota(), "quotaSource": quota_source,
        "retention": retention_json(space.retention()), "retentionSource": retention_source,
    })
}

fn retention_json(retention: CompactionRetention) -> Value {
    json!({ "seconds": retention.period_ms as f64 / 1e3, "revisions": retention.revisions })
}
