//! `orrery read-mode`: shows and changes how the cluster serves linearizable reads.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::{history::reader::Cluster, target::Target};
use base::{
    kubernetes,
    proto::read_mode::{ReadMode, ReadModeSet, ReadModeStatus},
    tool::{
        Format,
        client::rpc_failure,
        failure::{Failure, failed},
        print,
        table::{Column, table},
    },
};

const UNSUPPORTED: &str = "--endpoints must point to an Orrery release that has `orrery read-mode`";

/// How long `set` waits for the members to confirm each other's clocks.
const SETTLING: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show each member's read mode and clock error bound. Exits with status 1 if a member falls
    /// back to the read index or does not report.
    Show(Target),
    /// Change the read mode of all members. Once it was changed, releases up to 0.2.0 cannot open
    /// the members' data.
    Set(Set),
}

#[derive(Debug, Args)]
pub(super) struct Set {
    /// read-index assumes nothing about clocks. leader-lease makes reads local in the leader's
    /// region, and assumes bounded drift. commit-wait makes them local in every region, slows
    /// writes, and assumes a bounded offset.
    mode: ReadMode,

    #[command(flatten)]
    target: Target,
}

/// The members' answers, by name.
struct Report {
    members: Vec<(String, ReadModeStatus)>,
    unknown: Vec<String>,
}

impl Command {
    pub(super) async fn run(self) -> Result<String, Failure> {
        match &self {
            Command::Show(target) => target.connection.with_timeout(Box::pin(show(target))).await,
            Command::Set(set) => set.target.connection.with_timeout(Box::pin(set.run())).await,
        }
    }
}

async fn show(target: &Target) -> Result<String, Failure> {
    let report = Report::fetch(&Cluster::connect(&target.connection).await?).await?;
    print(&report.render(target.output.format));
    report.problem().map_or(Ok(String::new()), |problem| Err(failed(problem)))
}

impl Set {
    async fn run(&self) -> Result<String, Failure> {
        let cluster = Cluster::connect(&self.target.connection).await?;
        let request = ReadModeSet { mode: self.mode.into() };
        cluster.admin().set_read_mode(request).await.map_err(|status| match status.code() {
            Code::Unimplemented => failed(UNSUPPORTED),
            _ => rpc_failure(status),
        })?;
        // At once, because what follows may still fail.
        eprintln!("The read mode is {}.", self.mode.name());
        let deadline = Instant::now() + SETTLING;
        loop {
            let report = Report::fetch(&cluster).await?;
            let uses = |it: &ReadModeStatus| it.mode() == self.mode && it.fallback.is_empty();
            if report.members.iter().all(|(_, status)| uses(status)) || Instant::now() > deadline {
                report.problem().inspect(|problem| eprintln!("Warning: {problem}."));
                return Ok(report.render(self.target.output.format));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl Report {
    async fn fetch(cluster: &Cluster) -> Result<Report, Failure> {
        let statuses = cluster.status(Default::default()).await?.unwrap_or_default();
        if statuses.iter().all(|status| status.reads.is_none()) {
            return Err(failed(UNSUPPORTED));
        }
        let (mut members, mut unknown) = (Vec::new(), Vec::new());
        for (name, status) in cluster.by_member(&statuses).await? {
            match status.and_then(|status| status.reads.clone()) {
                Some(reads) => members.push((name, reads)),
                None => unknown.push(name),
            }
        }
        members.sort_by(|a, b| a.0.cmp(&b.0));
        Ok(Report { members, unknown })
    }

    fn problem(&self) -> Option<String> {
        let affected = self.members.iter().filter(|(_, status)| !status.fallback.is_empty());
        let affected = Vec::from_iter(affected.map(|(name, _)| name.clone()));
        let groups = [
            ("no response, or an earlier release", &self.unknown),
            ("falling back to the read index", &affected),
        ];
        let groups = groups.into_iter().filter(|(_, names)| !names.is_empty());
        let texts = groups.map(|(what, names)| format!("{what}: {}", names.join(", ")));
        texts.reduce(|first, second| format!("{first}; {second}"))
    }

    fn render(&self, format: Format) -> String {
        let rows = self.members.iter().map(|(name, status)| {
            let fallback = Some(status.fallback.as_str()).filter(|text| !text.is_empty());
            (name, status.mode().name(), status.clock_error_us.map(|us| us as f64), fallback)
        });
        match format {
            Format::Json => {
                let members = Vec::from_iter(rows.map(|(name, mode, error_us, fallback)| {
                    json!({
                        "name": name, "mode": mode, "fallback": fallback,
                        "clockErrorBoundSeconds": error_us.map(|us| us / 1e6),
                    })
                }));
                format!("{:#}\n", json!({ "members": members, "unknown": self.unknown }))
            }
            Format::Table => {
                let cells = rows.map(|(name, mode, error_us, fallback)| {
                    let bound = error_us.map_or("unknown".into(), |us| format!("{} ms", us / 1e3));
                    [kubernetes::escape(name), mode.into(), bound, fallback.unwrap_or("no").into()]
                });
                table(["MEMBER", "MODE", "CLOCK ERROR BOUND", "FALLBACK"].map(Column::left), cells)
            }
        }
    }
}
