//! `orrery chaos drill`: injects a seeded sequence of faults.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use tokio::signal::unix::Signal as Signals;

use super::{
    fault::{Kind, LEADER, Target},
    inject::{EndReason, Injector, print_line},
};
use crate::{up::plan::Plan, wan::fault::Direction};
use orrery_cli::client::duration;
use orrery_fs::stall::SyncDelay;

/// Latency that a `slow` fault adds in each direction, and a `slow-disk` fault to each fsync.
const SLOW_LATENCY: Duration = Duration::from_millis(200);

/// Share of packets that a `lose-packets` fault loses.
const LOSS_PERCENT: u8 = 10;

#[derive(Debug, clap::Args)]
pub(super) struct Drill {
    /// Number of faults to inject.
    #[arg(long, default_value = "20")]
    faults: u32,

    /// How long the cluster must be stable before the next fault.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "15s")]
    settle: Duration,

    /// Random seed. The same seed gives the same sequence of faults.
    #[arg(long, default_value = "1")]
    seed: u64,

    /// Comma-separated fault kinds to cycle through [default: kill, pause, lose-zone, lose-region,
    /// isolate, isolate-member, slow, cut].
    #[arg(long, value_delimiter = ',')]
    kinds: Vec<Kind>,

    /// Always target the leader or its region. `cut` still picks two random regions.
    #[arg(long)]
    leader: bool,
}

impl Drill {
    /// Cycles through the fault kinds. Half of the faults target the leader, or all with
    /// `--leader`. Faults that would lose quorum are skipped.
    pub(super) async fn run(&self, injector: &Injector<'_>, stop: &mut Signals) -> Result<()> {
        let kinds = if self.kinds.is_empty() { &Kind::DEFAULT[..] } else { &self.kinds[..] };
        let mut rng = StdRng::seed_from_u64(self.seed);
        let (mut done, mut skipped) = (0, 0);
        for kind in kinds.iter().copied().cycle() {
            if done == self.faults {
                break;
            }
            tokio::select! {
                stable = injector.members.wait_stable(self.settle) => {
                    stable.context("the cluster did not recover")?;
                }
                _ = stop.recv() => break,
            }
            let leader = injector.members.leader().await?;
            let target = self.choose(kind, &injector.state.plan, &leader, &mut rng);
            let fault = match injector.plan(target).await {
                Ok(fault) => fault,
                Err(error) => {
                    print_line(&format!("skipped: {error:#}"));
                    skipped += 1;
                    ensure!(skipped < 10 * kinds.len(), "no fault can be injected");
                    continue;
                }
            };
            (done, skipped) = (done + 1, 0);
            print_line(&format!("fault {done} of {}", self.faults));
            if injector.run_fault(fault, stop).await? == EndReason::Interrupted {
                break;
            }
        }
        Ok(())
    }

    fn choose(&self, kind: Kind, plan: &Plan, leader: &str, rng: &mut StdRng) -> Target {
        let hits_leader = self.leader || rng.random_bool(0.5);
        let pick = |name: Option<&String>| match name {
            Some(name) if !hits_leader => name.clone(),
            Some(_) | None => LEADER.to_owned(),
        };
        let members: Vec<String> = plan.members.iter().map(|member| member.name.clone()).collect();
        let zones = plan.members.iter().map(|member| format!("{}/{}", member.region, member.zone));
        let zones: Vec<String> = zones.collect();
        let regions = plan.regions();
        match kind {
            Kind::Kill => Target::Kill(pick(members.choose(rng))),
            Kind::Pause => Target::Pause(pick(members.choose(rng))),
            Kind::LoseZone => Target::LoseZone(pick(zones.choose(rng))),
            Kind::LoseRegion => Target::LoseRegion(pick(regions.choose(rng))),
            Kind::Isolate => Target::Isolate(pick(regions.choose(rng))),
            Kind::IsolateMember => Target::IsolateMember(pick(members.choose(rng))),
            Kind::Slow => Target::Slow(pick(regions.choose(rng)), SLOW_LATENCY),
            Kind::Cut => {
                let mut pair = regions.sample(rng, 2).cloned();
                let (from, to) = (pair.next().unwrap_or_default(), pair.next().unwrap_or_default());
                Target::Cut(from, to)
            }
            Kind::CutLink => {
                let from = pick(members.choose(rng));
                let name = if from == LEADER { leader } else { &from };
                let others: Vec<&String> = members.iter().filter(|other| *other != name).collect();
                let to = others.choose(rng).copied().unwrap_or(&from).clone();
                Target::CutLink(from, to, Direction::Both)
            }
            Kind::LosePackets => Target::LosePackets(pick(members.choose(rng)), LOSS_PERCENT),
            Kind::HangDisk => Target::Disk(pick(members.choose(rng)), SyncDelay::Hung),
            Kind::SlowDisk => {
                Target::Disk(pick(members.choose(rng)), SyncDelay::Slow(SLOW_LATENCY))
            }
            Kind::Switch => {
                let specs = plan.members.iter();
                let others: Vec<String> = specs
                    .filter(|member| plan.failover_priority(&member.region).is_some())
                    .filter(|member| !hosts_leader(plan, &member.region, leader))
                    .map(|member| member.region.clone())
                    .collect();
                Target::Switch(others.choose(rng).cloned().unwrap_or(LEADER.to_owned()))
            }
        }
    }
}

/// Returns whether the leader is in `region`.
fn hosts_leader(plan: &Plan, region: &str, leader: &str) -> bool {
    plan.members.iter().any(|member| member.name == leader && member.region == region)
}
