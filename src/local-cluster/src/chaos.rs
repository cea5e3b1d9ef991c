//! `orrery chaos`: injects temporary faults into a cluster created by `orrery up`.
//!
//! A detached worker process injects the fault and reverts it when the duration ends or on SIGTERM,
//! even if the invoking process has died. Network and disk faults also have a lease, after which
//! they end on their own.

mod drill;
mod fault;
mod health;
mod inject;

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
    process::{ExitCode, Stdio},
    time::Duration,
};

use anyhow::{Context, anyhow, bail, ensure};
use clap::{Parser, Subcommand};
use tokio::signal::unix::{SignalKind, signal};

pub(super) use self::inject::clear_leftovers;
use self::{fault::Target, health::Members};
use super::{
    cluster_dir::{ClusterDir, DIRECTORY, Instance},
    detached,
    wan::fault::Direction,
};
use orrery_cli::{Invocation, client::duration, parse};
use orrery_fs::stall::SyncDelay;

/// Maximum duration of a fault.
const DURATION_MAX: Duration = Duration::from_secs(24 * 3600);

/// Inject a temporary fault into a local cluster created by `orrery up`.
///
/// MEMBER is a member name, or `leader` for the current leader. REGION is a region name, or
/// `leader` for the leader's region.
#[derive(Debug, Parser)]
#[command(name = "orrery chaos", disable_help_subcommand = true)]
pub(super) struct Arguments {
    /// Cluster directory created by `orrery up`.
    #[arg(long, short = 'o', global = true, value_name = "DIR", default_value = DIRECTORY)]
    #[arg(visible_alias = "dir")]
    output: PathBuf,

    /// Duration of the fault, such as 500ms, 30s or 10m. At most 24h.
    #[arg(long = "for", global = true, value_name = "DURATION", default_value = "30s")]
    #[arg(value_parser = duration)]
    lasting: Duration,

    /// Inject the fault even if the cluster loses quorum.
    #[arg(long, global = true)]
    without_majority: bool,

    /// Inject the fault from this process instead of a detached worker.
    #[arg(long, global = true, hide = true)]
    in_person: bool,

    #[command(subcommand)]
    what: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    #[command(flatten)]
    One(FaultCommand),
    /// Inject a sequence of faults with random targets, waiting for recovery between them.
    Drill(drill::Drill),
}

/// A single fault.
#[derive(Debug, Subcommand)]
enum FaultCommand {
    /// Kill a member's process, and restart it when the fault ends.
    Kill {
        /// Member name, or `leader`.
        #[arg(value_name = "MEMBER")]
        member: String,
    },
    /// Suspend a member's process to simulate a hung machine, and resume it when the fault ends.
    Pause {
        /// Member name, or `leader`.
        #[arg(value_name = "MEMBER")]
        member: String,
    },
    /// Simulate a zone outage: kill the zone's members and disconnect it.
    LoseZone {
        /// Zone as REGION/ZONE, or `leader` for the leader's zone.
        #[arg(value_name = "REGION/ZONE")]
        zone: String,
    },
    /// Simulate a region outage: kill the region's members and disconnect it, including its
    /// clients.
    LoseRegion {
        /// Region name, or `leader`.
        #[arg(value_name = "REGION")]
        region: String,
    },
    /// Partition a region from all others. Its members and clients can still reach each other.
    Isolate {
        /// Region name, or `leader`.
        #[arg(value_name = "REGION")]
        region: String,
    },
    /// Partition one member from all others.
    IsolateMember {
        /// Member name, or `leader`.
        #[arg(value_name = "MEMBER")]
        member: String,
    },
    /// Add latency to all traffic into and out of a region.
    Slow {
        /// Region name, or `leader`.
        #[arg(value_name = "REGION")]
        region: String,
        /// Latency added in each direction.
        #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "200ms")]
        by: Duration,
    },
    /// Drop all traffic from one region to another. The reverse direction is unaffected.
    Cut {
        /// Region whose outgoing traffic is dropped.
        #[arg(value_name = "FROM")]
        from: String,
        /// Region that no longer receives that traffic.
        #[arg(value_name = "TO")]
        to: String,
    },
    /// Cut the link between two members. Both can still reach all others.
    CutLink {
        /// Member name, or `leader`.
        #[arg(value_name = "FROM")]
        from: String,
        /// The member at the other end.
        #[arg(value_name = "TO")]
        to: String,
        /// Block only the traffic from FROM to TO.
        #[arg(long)]
        one_way: bool,
    },
    /// Imitate packet loss on a member's links, by the delays of TCP retransmissions.
    LosePackets {
        /// Member name, or `leader`.
        #[arg(value_name = "MEMBER")]
        member: String,
        /// Share of packets lost in each direction, from 1 to 99.
        #[arg(long, value_parser = clap::value_parser!(u8).range(1..=99), default_value = "10")]
        percent: u8,
    },
    /// Block every fsync of a member's Raft log until the fault ends.
    HangDisk {
        /// Member name, or `leader`.
        #[arg(value_name = "MEMBER")]
        member: String,
    },
    /// Add latency to every fsync of a member's Raft log.
    SlowDisk {
        /// Member name, or `leader`.
        #[arg(value_name = "MEMBER")]
        member: String,
        /// Latency added to each fsync.
        #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "200ms")]
        by: Duration,
    },
    /// Perform a planned failover of the write region. This is not a fault and is not reverted.
    Switch {
        /// The new write region.
        #[arg(value_name = "REGION")]
        region: String,
    },
}

/// Runs the command. `args` must start with `chaos`.
pub(super) fn run(args: Vec<OsString>) -> anyhow::Result<ExitCode> {
    let raw_args = args.clone();
    let args: Arguments = match parse(args).map_err(|err| anyhow!("chaos: {}", err.message))? {
        Invocation::Print(text) => return Ok(orrery_cli::succeed(&text)),
        Invocation::Run(args) => args,
    };
    ensure!(
        !args.lasting.is_zero() && args.lasting <= DURATION_MAX,
        "chaos: --for must be greater than 0 and at most 24h"
    );
    if let Command::One(FaultCommand::SlowDisk { by, .. }) = &args.what {
        ensure!(!by.is_zero(), "chaos: --by must be greater than 0");
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.context("chaos: cannot start the runtime")?;
    if !args.in_person {
        return runtime.block_on(spawn_worker(&args.output, raw_args)).context("chaos");
    }
    runtime.block_on(inject(&args)).context("chaos")?;
    Ok(ExitCode::SUCCESS)
}

/// Name prefix of worker process records, followed by a PID.
const WORKER_PREFIX: &str = "chaos-";

/// Returns the running workers. Each reverts its fault on SIGTERM.
pub(super) fn running_workers(output: &ClusterDir) -> anyhow::Result<Vec<Instance>> {
    output.all_running(output.record_names()?.iter().filter(|name| name.starts_with(WORKER_PREFIX)))
}

/// Spawns a detached worker and waits for it. The worker survives if this process is killed.
async fn spawn_worker(dir: &Path, raw_args: Vec<OsString>) -> anyhow::Result<ExitCode> {
    let output = ClusterDir::new(dir)?;
    output.load_state()?;
    let record = output.record(&format!("{WORKER_PREFIX}{}", std::process::id()));
    let args = raw_args.into_iter().chain(["--in-person".into()]);
    let mut command = tokio::process::Command::from(detached::command(&record, args));
    let mut child = command.stdout(Stdio::inherit()).stderr(Stdio::inherit()).spawn()?;
    let mut stop = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let status = loop {
        tokio::select! {
            status = child.wait() => break status?,
            _ = stop.recv() => {}
            _ = interrupt.recv() => {}
        }
        // The child has not been reaped, so its PID cannot have been reused.
        if let Some(pid) = child.id() {
            let pid = nix::unistd::Pid::from_raw(pid as i32);
            let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM);
        }
    };
    let _ = std::fs::remove_file(&record);
    if status.code().is_none() {
        inject::revert_all(&output, &output.load_state()?).await?;
        bail!("the fault injector was killed ({status}); all faults were reverted");
    }
    Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn inject(args: &Arguments) -> anyhow::Result<()> {
    let output = ClusterDir::new(&args.output)?;
    let state = output.load_state()?;
    let mut stop = signal(SignalKind::terminate())?;
    let injector = inject::Injector {
        output: &output,
        state: &state,
        members: Members::new(&output, &state)?,
        duration: args.lasting,
        without_majority: args.without_majority,
    };
    match &args.what {
        Command::Drill(drill) => drill.run(&injector, &mut stop).await,
        Command::One(cmd) => {
            let fault = injector.plan(target(cmd)).await?;
            injector.run_fault(fault, &mut stop).await.map(drop)
        }
    }
}

fn target(cmd: &FaultCommand) -> Target {
    match cmd {
        FaultCommand::Kill { member } => Target::Kill(member.clone()),
        FaultCommand::Pause { member } => Target::Pause(member.clone()),
        FaultCommand::LoseZone { zone } => Target::LoseZone(zone.clone()),
        FaultCommand::LoseRegion { region } => Target::LoseRegion(region.clone()),
        FaultCommand::Isolate { region } => Target::Isolate(region.clone()),
        FaultCommand::IsolateMember { member } => Target::IsolateMember(member.clone()),
        FaultCommand::Slow { region, by } => Target::Slow(region.clone(), *by),
        FaultCommand::Cut { from, to } => Target::Cut(from.clone(), to.clone()),
        FaultCommand::CutLink { from, to, one_way } => {
            let ways = if *one_way { Direction::One } else { Direction::Both };
            Target::CutLink(from.clone(), to.clone(), ways)
        }
        FaultCommand::LosePackets { member, percent } => {
            Target::LosePackets(member.clone(), *percent)
        }
        FaultCommand::HangDisk { member } => Target::Disk(member.clone(), SyncDelay::Hung),
        FaultCommand::SlowDisk { member, by } => Target::Disk(member.clone(), SyncDelay::Slow(*by)),
        FaultCommand::Switch { region } => Target::Switch(region.clone()),
    }
}
