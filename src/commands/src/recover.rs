//! `orrery recover`: reports the survivors of a cluster that has lost quorum, and recovers from one
//! of them.

mod backup;

use std::{
    ffi::OsString,
    process::ExitCode,
    time::{Duration, Instant},
};

use clap::Parser;
use futures::future::join_all;
use serde::Serialize;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

use crate::region::{
    Target,
    show::{Format, NONE, json},
    to_failure,
};
use orrery_cli::{
    Invocation,
    client::{Connection, interrupted},
    failure::{self, Failure},
    parse,
    table::{Column, table},
};
use orrery_proto::{
    etcdserverpb::{AuthStatusRequest, auth_client::AuthClient},
    region::{
        MemberLeft, MemberLog, Recovery, RegionsForceRecoverRequest, RegionsForceRecoverResponse,
        regions_client::RegionsClient,
    },
};
use orrery_types::ClusterId;

/// Time allowed for the member to restart, which includes replaying its unflushed entries.
const RESTART_TIMEOUT: Duration = Duration::from_secs(120);

/// Timeout of one health or readiness check.
const TIMEOUT: Duration = Duration::from_secs(2);

const POLL: Duration = Duration::from_millis(100);

/// Recover from a permanent loss of quorum by making a surviving member a new single-member
/// cluster. Without --accept-data-loss, only reports the survivors and their log positions.
#[derive(Debug, Parser)]
#[command(name = "orrery recover")]
pub(super) struct Arguments {
    #[command(flatten)]
    recover: ForceRecover,

    #[command(flatten)]
    target: Target,
}

#[derive(Clone, Copy, Debug, clap::Args)]
struct ForceRecover {
    /// Make the survivor with the most recent log a single-member cluster. Acknowledged writes that
    /// never reached it are lost.
    #[arg(long)]
    accept_data_loss: bool,

    /// Recover even if the backup has writes that the survivor lacks, or cannot be read.
    #[arg(long)]
    ignore_backup: bool,
}

/// Runs the command. `arguments` must start with `recover`.
pub(super) fn run(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    failure::finish(parse::<Arguments>(arguments).and_then(|parsed| match parsed {
        Invocation::Print(text) => Ok(text),
        Invocation::Run(Arguments { recover, target }) => {
            target.run(async |connection, format| recover.run(connection, format).await)
        }
    }))
}

impl ForceRecover {
    /// Runs the command and returns its output.
    async fn run(self, connection: &Connection, format: Format) -> Result<String, Failure> {
        let channel = connection.dial_any().await?;
        let report = send(connection, &channel, false).await?;
        let newest = newest(&report)?;
        if !self.accept_data_loss {
            // Print the report to stdout for scripts, because the command is about to return an
            // error.
            orrery_cli::print(&render(&report, None, format)?);
        }
        let lost = report.members.iter().filter(|member| member.log.is_none());
        let alive = join_all(lost.map(|member| probe_member(connection, member))).await;
        if let Some((member, url)) = alive.into_iter().flatten().next() {
            return Err(interrupted(format!(
                "nothing was changed: {} is not lost, it responds at {url} but {} cannot reach \
                 it; repair the network between them, or stop it permanently",
                member.name, newest.name
            )));
        }
        if !self.accept_data_loss {
            let (Ok(backup) | Err(backup)) = backup::compare(report.backup.as_ref(), newest);
            return Err(interrupted(format!(
                "nothing was changed; --accept-data-loss makes {} a single-member cluster and \
                 loses any acknowledged writes that never reached it; {backup}",
                newest.name
            )));
        }
        let channel = match report.header.as_ref().map(|header| header.member_id) {
            Some(id) if id == newest.id => channel,
            Some(_) | None => dial(connection, newest).await?,
        };
        if !self.ignore_backup {
            // The first member may be a witness, which has no backup store.
            let end = match report.backup.clone() {
                None => send(connection, &channel, false).await?.backup,
                end => end,
            };
            let end = match end {
                None => backup::unreported(connection, &channel).await,
                end => end,
            };
            let comparison = backup::compare(end.as_ref(), newest).map_err(|reason| {
                interrupted(format!(
                    "nothing was changed: {reason}; --ignore-backup recovers anyway"
                ))
            })?;
            eprintln!("Note: {comparison}.");
        }
        let report = send(connection, &channel, true).await?;
        let recovery = report.recovery.ok_or_else(|| interrupted("recovery did not start"))?;
        wait_serving(&channel, recovery.cluster_id).await?;
        render(&report, Some(recovery), format)
    }
}

async fn send(
    connection: &Connection,
    channel: &Channel,
    accept_data_loss: bool,
) -> Result<RegionsForceRecoverResponse, Failure> {
    let (user, password) = connection.login()?.unwrap_or_default();
    let (user, password) = (user.to_owned(), password.to_owned());
    let request = RegionsForceRecoverRequest { accept_data_loss, user, password };
    let resp = RegionsClient::new(channel.clone()).force_recover(request).await;
    resp.map(tonic::Response::into_inner).map_err(to_failure)
}

/// Returns a URL at which a supposedly lost member responds. If there is one, the survivors may be
/// the partitioned side.
async fn probe_member<'a>(
    connection: &Connection,
    member: &'a MemberLeft,
) -> Option<(&'a MemberLeft, &'a str)> {
    for url in &member.client_urls {
        let Ok(channel) = connection.dial(url).await else { continue };
        let mut health = HealthClient::new(channel);
        let resp = health.check(HealthCheckRequest::default());
        if let Ok(Ok(_)) = timeout(TIMEOUT, resp).await {
            return Some((member, url));
        }
    }
    None
}

fn newest(report: &RegionsForceRecoverResponse) -> Result<&MemberLeft, Failure> {
    let newest = report.members.iter().find(|member| member.id == report.newest);
    newest.ok_or_else(|| interrupted("the contacted member is not in the member list"))
}

/// Connects to the member to recover from, when another member was contacted first.
async fn dial(connection: &Connection, member: &MemberLeft) -> Result<Channel, Failure> {
    let mut reason = "it has no client URLs".to_owned();
    for url in &member.client_urls {
        match connection.dial(url).await {
            Ok(channel) => return Ok(channel),
            Err(error) => reason = format!("{url}: {}", error.message),
        }
    }
    Err(interrupted(format!(
        "nothing was changed: {} has the most recent log but is unreachable ({reason}); point \
         --endpoints at that member",
        member.name
    )))
}

/// Waits until the member serves under the new cluster ID. The channel reconnects automatically.
async fn wait_serving(channel: &Channel, cluster: u64) -> Result<(), Failure> {
    let start = Instant::now();
    while start.elapsed() < RESTART_TIMEOUT {
        // AuthStatus succeeds only on a member that has a leader.
        let mut client = AuthClient::new(channel.clone());
        if let Ok(Ok(status)) = timeout(TIMEOUT, client.auth_status(AuthStatusRequest {})).await
            && status.get_ref().header.is_some_and(|header| header.cluster_id == cluster)
        {
            return Ok(());
        }
        sleep(POLL).await;
    }
    Err(interrupted(format!(
        "the member accepted the recovery but is not serving after {} s; check its log, then \
         rerun the command",
        RESTART_TIMEOUT.as_secs()
    )))
}

const HEADINGS: [&str; 8] =
    ["REGION", "MEMBER", "ROLE", "LOG", "COMMITTED", "APPLIED", "REVISION", "NO LEADER FOR"];

/// Formats the survivor report, or the result if `recovery` is set.
fn render(
    report: &RegionsForceRecoverResponse,
    recovery: Option<Recovery>,
    format: Format,
) -> Result<String, Failure> {
    let newest = newest(report)?;
    let log = newest.log.unwrap_or_default();
    match (format, recovery) {
        (Format::Json, _) => json(&ReportJson {
            newest: newest.id,
            members: report.members.iter().map(member).collect(),
            recovery: recovery.map(|recovery| RecoveryJson {
                cluster_id: recovery.cluster_id,
                epoch: report.epoch,
                committed_before: log.committed,
                committed: report.committed,
                revision_before: log.revision,
                revision: recovery.revision,
            }),
        }),
        (Format::Table, None) => {
            let mut members: Vec<&MemberLeft> = report.members.iter().collect();
            members.sort_by_key(|member| (&member.region, &member.name, member.id));
            let table = table(HEADINGS.map(Column::left), members.into_iter().map(row));
            Ok(format!("{table}\n{}", summary(report, newest)))
        }
        (Format::Table, Some(recovery)) => Ok(format_result(report, &newest.name, &log, recovery)),
    }
}

fn row(member: &MemberLeft) -> [String; 8] {
    let text = |text: &str| if text.is_empty() { NONE.to_owned() } else { text.to_owned() };
    let role = if member.is_learner { "learner" } else { "voter" };
    let [log, committed, applied, revision, leaderless] = match &member.log {
        None => ["no answer", NONE, NONE, NONE, NONE].map(str::to_owned),
        Some(log) => [
            format!("{} (term {})", log.last_index, log.last_term),
            log.committed.to_string(),
            log.applied.to_string(),
            log.revision.to_string(),
            format!("{} s", log.leaderless_ms / 1000),
        ],
    };
    let (region, name) = (text(&member.region), text(&member.name));
    [region, name, role.to_owned(), log, committed, applied, revision, leaderless]
}

fn summary(report: &RegionsForceRecoverResponse, newest: &MemberLeft) -> String {
    let voters = || report.members.iter().filter(|member| !member.is_learner);
    let alive = voters().filter(|member| member.log.is_some()).count();
    format!(
        "{alive} of {} voters respond: no majority; {} has the most recent log\n{}",
        voters().count(),
        newest.name,
        witness_warnings(report, newest)
    )
}

/// Warns about reachable witnesses whose log is ahead of the chosen member's. A witness cannot be
/// chosen because it holds no keys.
fn witness_warnings(report: &RegionsForceRecoverResponse, newest: &MemberLeft) -> String {
    let end = |member: &MemberLeft| member.log.map(|log| (log.last_term, log.last_index));
    let ahead = report.members.iter().filter(|member| end(member) > end(newest));
    let warning = |member: &MemberLeft| {
        format!(
            "{}, a witness, has entries that {} lacks: any acknowledged writes among them are \
             lost unless a lost member returns\n",
            member.name, newest.name
        )
    };
    ahead.map(warning).collect()
}

fn format_result(
    report: &RegionsForceRecoverResponse,
    name: &str,
    log: &MemberLog,
    recovery: Recovery,
) -> String {
    format!(
        "{name} is serving as a single-member cluster: {cluster}, epoch {epoch}\n\
         entries known to be committed: {} before, {} now\n\
         revision: {seen} before, {} now; all earlier revisions are compacted\n\
         may be lost: writes that the lost members acknowledged after revision {seen} and that \
         never reached {name}\n\
         the other members must rejoin with empty data directories: see \
         docs/recover/disaster-recovery.md\n",
        log.committed,
        report.committed,
        recovery.revision,
        cluster = ClusterId(recovery.cluster_id),
        epoch = report.epoch,
        seen = log.revision,
    )
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ReportJson<'a> {
    members: Vec<MemberJson<'a>>,
    /// ID of the member with the most recent log.
    newest: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    recovery: Option<RecoveryJson>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct MemberJson<'a> {
    id: u64,
    name: &'a str,
    region: &'a str,
    zone: &'a str,
    is_learner: bool,
    answers: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    log: Option<LogJson>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct LogJson {
    last_index: u64,
    last_term: u64,
    committed: u64,
    applied: u64,
    revision: i64,
    leaderless_ms: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct RecoveryJson {
    cluster_id: u64,
    epoch: u64,
    committed_before: u64,
    committed: u64,
    revision_before: i64,
    revision: i64,
}

fn member(member: &MemberLeft) -> MemberJson<'_> {
    let log = |log: MemberLog| LogJson {
        last_index: log.last_index,
        last_term: log.last_term,
        committed: log.committed,
        applied: log.applied,
        revision: log.revision,
        leaderless_ms: log.leaderless_ms,
    };
    MemberJson {
        id: member.id,
        name: &member.name,
        region: &member.region,
        zone: &member.zone,
        is_learner: member.is_learner,
        answers: member.log.is_some(),
        log: member.log.map(log),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report() -> RegionsForceRecoverResponse {
        let member = |id: u64, region: &str, log| MemberLeft {
            id,
            name: format!("m{id}"),
            region: region.to_owned(),
            log,
            ..MemberLeft::default()
        };
        let log = MemberLog {
            last_index: 45,
            last_term: 3,
            committed: 41,
            applied: 41,
            revision: 32,
            leaderless_ms: 125_700,
            ..MemberLog::default()
        };
        RegionsForceRecoverResponse {
            members: vec![
                member(1, "westeurope", None),
                member(2, "japaneast", Some(log)),
                member(3, "eastus", None),
            ],
            newest: 2,
            epoch: 1,
            committed: 47,
            ..RegionsForceRecoverResponse::default()
        }
    }

    #[test]
    fn report_lists_survivors_and_log_positions() {
        let table = "\
REGION      MEMBER  ROLE   LOG          COMMITTED  APPLIED  REVISION  NO LEADER FOR
eastus      m3      voter  no answer    -          -        -         -
japaneast   m2      voter  45 (term 3)  41         41       32        125 s
westeurope  m1      voter  no answer    -          -        -         -

1 of 3 voters respond: no majority; m2 has the most recent log
";
        assert_eq!(render(&report(), None, Format::Table).unwrap(), table);
        let json = render(&report(), None, Format::Json).unwrap();
        let json: serde_json::Value = serde_json::from_str(&json).unwrap();
        assert_eq!((&json["newest"], &json["members"][0]["answers"]), (&2.into(), &false.into()));
        assert_eq!(json["members"][1]["log"]["leaderlessMs"], 125_700);
        assert_eq!(json["recovery"], serde_json::Value::Null);
    }

    #[test]
    fn warns_about_witness_with_newer_log() {
        let mut report = report();
        let ahead = MemberLog { last_index: 46, last_term: 3, ..MemberLog::default() };
        report.members[0].log = Some(ahead);
        let output = summary(&report, newest(&report).unwrap());
        assert!(output.ends_with(
            "m1, a witness, has entries that m2 lacks: any acknowledged writes among them are \
             lost unless a lost member returns\n"
        ));
    }

    #[test]
    fn result_reports_possible_data_loss() {
        let recovery = Recovery { cluster_id: 0xabc, revision: 1_000_000_036 };
        let output = render(&report(), Some(recovery), Format::Table).unwrap();
        let expected = "\
m2 is serving as a single-member cluster: abc, epoch 1
entries known to be committed: 41 before, 47 now
revision: 32 before, 1000000036 now; all earlier revisions are compacted
may be lost: writes that the lost members acknowledged after revision 32 and that never reached m2
the other members must rejoin with empty data directories: see \
docs/recover/disaster-recovery.md
";
        assert_eq!(output, expected);
        let json = render(&report(), Some(recovery), Format::Json).unwrap();
        let json: serde_json::Value = serde_json::from_str(&json).unwrap();
        assert_eq!(json["recovery"]["committedBefore"], 41);
        assert_eq!(json["recovery"]["revision"], 1_000_000_036);
    }
}
