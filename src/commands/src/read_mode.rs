//! `orrery read-mode`: shows and changes how the cluster serves linearizable reads.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use serde_json::json;
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::{history::reader::Cluster, target::Target};
use orrery_cli::{
    Format,
    client::rpc_failure,
    failure::{Failure, failed},
    print,
    table::{Column, table},
};
use orrery_proto::{
    care::{CareStatusRequest, MemberCare},
    read_mode::{ReadMode, ReadModeSet, ReadModeStatus},
};

const UNSUPPORTED: &str = "--endpoints must point to an Orrery release that has `orrery read-mode`";

/// How long `set` waits for the members to confirm each other's clocks. Longer than a fallback
/// after a step lasts.
const SETTLING: Duration = Duration::from_secs(15);
/// The same with `--force`, where a fallback is expected.
const FORCED_SETTLING: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show each member's read mode and clock error bound. Exits with status 1 if a member falls
    /// back to the read index or does not report.
    Show(Options),
    /// Change the read mode of all members. Exits with status 1 if a member falls back to the read
    /// index.
    Set(Set),
}

#[derive(Debug, Args)]
pub(super) struct Options {
    /// Directory of a local `orrery up` cluster. Without this and --endpoints, the one in the
    /// default directory is used if it is running.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,

    #[command(flatten)]
    target: Target,
}

#[derive(Debug, Args)]
pub(super) struct Set {
    /// read-index assumes nothing about clocks. leader-lease makes reads local in the leader's
    /// region, and assumes bounded drift. commit-wait makes them local in every region, slows
    /// writes, and assumes a bounded offset.
    mode: ReadMode,

    /// Only check the change. For commit-wait, also show the members' clock error bounds.
    #[arg(long)]
    dry_run: bool,

    /// Set commit-wait although a member has no usable error bound or does not report one, and
    /// succeed even if members fall back.
    #[arg(long)]
    force: bool,

    #[command(flatten)]
    options: Options,
}

/// The members' answers, by name.
struct Report {
    members: Vec<(String, ReadModeStatus)>,
    unknown: Vec<String>,
    /// Whether the data of all that answered requires the format of the read modes.
    has_format: bool,
}

impl Command {
    pub(super) async fn run(mut self) -> Result<String, Failure> {
        let (Command::Show(options) | Command::Set(Set { options, .. })) = &mut self;
        orrery_local_cluster::use_local_cluster(
            &mut options.target.connection,
            options.dir.as_deref(),
        )
        .map_err(failed)?;
        match &self {
            Command::Show(Options { target, .. }) => {
                target.connection.with_timeout(Box::pin(show(target))).await
            }
            Command::Set(set) => {
                set.options.target.connection.with_timeout(Box::pin(set.run())).await
            }
        }
    }
}

async fn show(target: &Target) -> Result<String, Failure> {
    let cluster = Cluster::connect(&target.connection).await?;
    let report = Report::fetch(&cluster).await?;
    print(&report.render(target.output.format));
    report.problem().map_or(Ok(String::new()), |problem| Err(failed(problem)))
}

impl Set {
    async fn run(&self) -> Result<String, Failure> {
        let cluster = Cluster::connect(&self.options.target.connection).await?;
        let before = match self.mode {
            ReadMode::CommitWait => Report::check_clocks(&cluster).await?,
            ReadMode::ReadIndex | ReadMode::LeaderLease => Report::fetch(&cluster).await?,
        };
        if self.dry_run {
            print(&before.render(self.options.target.output.format));
        }
        self.check(&before)?;
        if !self.dry_run {
            let request = ReadModeSet { mode: self.mode.into() };
            cluster.admin().set_read_mode(request).await.map_err(rpc_failure)?;
        }
        if self.activates_format(&before) {
            eprintln!("Warning: {}.", orrery_proto::Format::READ_MODES.notice());
        }
        if self.dry_run {
            eprintln!("The read mode would be {}.", self.mode.name());
            return Ok(String::new());
        }
        // At once, because what follows may still fail.
        eprintln!("The read mode is {}.", self.mode.name());
        self.verify(&cluster).await
    }

    fn activates_format(&self, before: &Report) -> bool {
        !before.has_format && self.mode != ReadMode::ReadIndex
    }

    /// Fails unless the change can be made, and the members' clocks allow the mode.
    fn check(&self, before: &Report) -> Result<(), Failure> {
        let silent = before
            .unknown
            .iter()
            .map(|name| format!("{} is unreachable", orrery_values::escape(name)));
        let mut objections = Vec::from_iter(silent);
        if self.activates_format(before) && !objections.is_empty() {
            let objections = objections.join("; ");
            return Err(failed(format!(
                "nothing was changed: {objections}; every member must confirm the first change of \
                 the read mode"
            )));
        }
        for (name, status) in &before.members {
            // Release 0.3.0 reports only a bound from its flag, and does not judge it.
            let reason = match (&*status.fallback, status.clock_error_us) {
                ("", Some(_)) => continue,
                ("", None) => "it reports no error bound",
                (reason, _) => reason,
            };
            objections.push(format!("{}: {reason}", orrery_values::escape(name)));
        }
        if self.mode != ReadMode::CommitWait || self.force || objections.is_empty() {
            return Ok(());
        }
        let objections = objections.join("; ");
        Err(failed(format!("nothing was changed: {objections}; --force overrides this")))
    }

    /// Waits until the members that respond use the mode.
    async fn verify(&self, cluster: &Cluster) -> Result<String, Failure> {
        let deadline = Instant::now() + if self.force { FORCED_SETTLING } else { SETTLING };
        let uses = |it: &ReadModeStatus| it.mode() == self.mode && it.fallback.is_empty();
        loop {
            let report = Report::fetch(cluster).await?;
            let is_in_use = report.members.iter().all(|(_, status)| uses(status));
            if is_in_use || Instant::now() > deadline {
                print(&report.render(self.options.target.output.format));
                report.problem().inspect(|problem| eprintln!("Warning: {problem}."));
                return match is_in_use || self.force {
                    true => Ok(String::new()),
                    false => Err(failed("the mode is set, but not all members use it")),
                };
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl Report {
    async fn fetch(cluster: &Cluster) -> Result<Report, Failure> {
        Report::new(cluster, cluster.status(Default::default()).await?.unwrap_or_default()).await
    }

    /// Returns the error bounds that commit wait would use, and the fallbacks they would cause.
    async fn check_clocks(cluster: &Cluster) -> Result<Report, Failure> {
        match cluster.admin().check_clocks(CareStatusRequest::default()).await {
            Err(status) if status.code() == Code::Unimplemented => Report::fetch(cluster).await,
            resp => Report::new(cluster, resp.map_err(rpc_failure)?.into_inner().members).await,
        }
    }

    async fn new(cluster: &Cluster, statuses: Vec<MemberCare>) -> Result<Report, Failure> {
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
        let has_format =
            statuses.iter().all(|it| it.noted_format >= orrery_proto::Format::READ_MODES.to_wire());
        Ok(Report { members, unknown, has_format })
    }

    fn problem(&self) -> Option<String> {
        let affected = self.members.iter().filter(|(_, status)| !status.fallback.is_empty());
        let affected = Vec::from_iter(affected.map(|(name, _)| name.clone()));
        let groups =
            [("no response", &self.unknown), ("falling back to the read index", &affected)];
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
                    [
                        orrery_values::escape(name),
                        mode.into(),
                        bound,
                        fallback.unwrap_or("no").into(),
                    ]
                });
                table(["MEMBER", "MODE", "CLOCK ERROR BOUND", "FALLBACK"].map(Column::left), cells)
            }
        }
    }
}
