//! `orrery verify`: smoke test of a local cluster. Covers the operations that the articles on etcd
//! in Cosmos DB tried, and those they had to omit.

mod checks;
mod kubernetes;

use std::{ffi::OsString, path::PathBuf, process::ExitCode};

use anyhow::{Context, anyhow};
use clap::Parser;
use serde::Serialize;

use self::checks::Connections;
use super::cluster_dir::{self, ClusterDir, State};
use orrery_cli::{
    Format, Invocation, parse,
    table::{Column, table},
};

/// Run smoke tests against the cluster started by orrery up.
///
/// Checks a keys-only range, a write and a read in every region, locks, leases, watches and, if
/// there is a control plane, Kubernetes nodes. Exits with status 1 if a check fails.
#[derive(Debug, Parser)]
#[command(name = "orrery verify")]
pub(super) struct Arguments {
    /// Cluster directory created by orrery up.
    #[arg(long, short = 'o', value_name = "DIR", default_value = cluster_dir::DIRECTORY)]
    #[arg(alias = "output-directory", visible_alias = "dir")]
    output: PathBuf,

    /// Output format.
    #[arg(long, short = 'w', value_enum, default_value_t = Format::Table)]
    write_out: Format,
}

/// The results of all checks.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Report {
    cluster: String,
    is_healthy: bool,
    /// `null` if there is no leader.
    leader_region: Option<String>,
    checks: Vec<Check>,
    members: Vec<MemberStatus>,
}

#[derive(Debug, Serialize)]
struct Check {
    check: &'static str,
    /// The region the check ran in; empty if it is not region-specific.
    region: String,
    #[serde(flatten)]
    outcome: Outcome,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "outcome", content = "detail", rename_all = "lowercase")]
enum Outcome {
    Ok(String),
    Failed(String),
    /// The check does not apply.
    Skipped(String),
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct MemberStatus {
    region: String,
    member: String,
    is_leader: bool,
    /// `null` if the member did not respond.
    revision: Option<i64>,
    /// Revisions behind the most up-to-date member.
    lag: Option<i64>,
    version: String,
}

impl From<anyhow::Result<String>> for Outcome {
    fn from(result: anyhow::Result<String>) -> Outcome {
        match result {
            Ok(detail) => Outcome::Ok(detail),
            Err(error) => Outcome::Failed(format!("{error:#}").replace('\n', " ")),
        }
    }
}

/// Runs the command. The first argument is `verify`.
pub(super) fn run(args: Vec<OsString>) -> anyhow::Result<ExitCode> {
    let args: Arguments = match parse(args).map_err(|err| anyhow!("verify: {}", err.message))? {
        Invocation::Print(text) => return Ok(orrery_cli::succeed(&text)),
        Invocation::Run(args) => args,
    };
    let output = ClusterDir::new(&args.output).context("verify")?;
    let state = output.load_state().context("verify")?;
    // Fail early on a bad client certificate, rather than once per check.
    output.strong_pair().context("verify")?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let report = runtime.block_on(verify(&output, &state));
    let text = match args.write_out {
        Format::Json => serde_json::to_string_pretty(&report)? + "\n",
        Format::Table => report.render(&etcdctl(&args.output, &state)),
    };
    orrery_cli::print(&text);
    Ok(if report.is_healthy { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn verify(output: &ClusterDir, state: &State) -> Report {
    let connections = Connections::open(output, state).await;
    let mut checks = connections.check_all().await;
    checks.extend(connections.check_witness(state).await);
    checks.extend(kubernetes::check_all(output, state).await);
    let members = connections.statuses().await;
    let leader = members.iter().find(|status| status.is_leader);
    let leader_region = leader.map(|leader| leader.region.clone());
    let passed = |check: &Check| !matches!(check.outcome, Outcome::Failed(_));
    let all_respond = members.iter().all(|status| status.revision.is_some());
    Report {
        cluster: state.plan.cluster.clone(),
        is_healthy: checks.iter().all(passed) && leader_region.is_some() && all_respond,
        leader_region,
        checks,
        members,
    }
}

/// Returns the etcdctl command from the articles, which Cosmos DB rejected as `Unimplemented`. The
/// CA is passed as an environment variable so that the command also works after sourcing
/// `_output/env`: etcdctl rejects a variable combined with its flag.
fn etcdctl(output: &std::path::Path, state: &State) -> String {
    let dir = orrery_types::shell::quote(output);
    let first = state.plan.serving_regions().into_iter().next().unwrap_or_default();
    let endpoints = state.endpoints(&first);
    let url = endpoints.first().map(|endpoint| endpoint.url.as_str()).unwrap_or_default();
    format!(
        "ETCDCTL_CACERT={dir}/ca.crt etcdctl --cert={dir}/etcdclient.crt \
         --key={dir}/etcdclient.key --endpoints={url} get /registry --prefix --keys-only"
    )
}

impl Report {
    fn render(&self, etcdctl: &str) -> String {
        let checks = self.checks.iter().map(|check| {
            let (outcome, detail) = match &check.outcome {
                Outcome::Ok(detail) => ("ok", detail),
                Outcome::Failed(detail) => ("FAILED", detail),
                Outcome::Skipped(detail) => ("skipped", detail),
            };
            [check.check.to_owned(), check.region.clone(), outcome.to_owned(), detail.clone()]
        });
        let number = |number: Option<i64>| number.map_or("-".to_owned(), |n| n.to_string());
        let members = self.members.iter().map(|status| {
            let role = if status.is_leader { "leader" } else { "" };
            let revision = match status.revision {
                None => "no response".to_owned(),
                revision => number(revision),
            };
            let (region, member) = (status.region.clone(), status.member.clone());
            [region, member, role.to_owned(), revision, number(status.lag)]
        });
        let headings = ["CHECK", "REGION", "RESULT", "DETAIL"].map(Column::left);
        let member_columns = [
            Column::left("REGION"),
            Column::left("MEMBER"),
            Column::left("ROLE"),
            Column::right("REVISION"),
            Column::right("LAG"),
        ];
        let leader = match &self.leader_region {
            Some(region) => format!("The leader is in {region}."),
            None => "There is no leader.".to_owned(),
        };
        let failed = self.checks.iter().filter(|c| matches!(c.outcome, Outcome::Failed(_)));
        let verdict = match (self.is_healthy, failed.count()) {
            (true, _) => "All checks passed.".to_owned(),
            (false, 0) => "Some members did not respond.".to_owned(),
            (false, 1) => "1 check failed.".to_owned(),
            (false, failed) => format!("{failed} checks failed."),
        };
        format!(
            "To run the keys-only check with etcdctl:\n  {etcdctl}\n\n{}\n{}\n{leader} {verdict}\n",
            table(headings, checks),
            table(member_columns, members)
        )
    }
}
