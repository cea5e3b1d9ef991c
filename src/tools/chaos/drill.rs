//! `orrery chaos drill`: injects a seeded sequence of faults.

use std::time::Duration;

use anyhow::{Context, ensure};
use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use tokio::signal::unix::Signal as Signals;

use super::{
    fault::{Kind, LEADER, Target},
    inject::{Ended, Surgeon, say},
};
use crate::up::plan::Plan;
use base::tool::client::duration;

/// Latency that a `slow` fault adds in each direction.
const SLOWER: Duration = Duration::from_millis(200);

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

    /// Comma-separated fault kinds to cycle through [default: all except switch].
    #[arg(long, value_delimiter = ',')]
    kinds: Vec<Kind>,

    /// Always target the leader or its region. `cut` still picks two random regions.
    #[arg(long)]
    leader: bool,
}

impl Drill {
    /// Cycles through the fault kinds. Half of the faults target the leader, or all with
    /// `--leader`. Faults that would lose quorum are skipped.
    pub(super) async fn run(
        &self,
        surgeon: &Surgeon<'_>,
        stop: &mut Signals,
    ) -> anyhow::Result<()> {
        let kinds = if self.kinds.is_empty() { &Kind::ALL[..] } else { &self.kinds[..] };
        let mut random = StdRng::seed_from_u64(self.seed);
        let (mut done, mut refused) = (0, 0);
        for kind in kinds.iter().copied().cycle() {
            if done == self.faults {
                break;
            }
            tokio::select! {
                calm = surgeon.members.be_calm(self.settle) => {
                    calm.context("the cluster did not recover")?;
                }
                _ = stop.recv() => break,
            }
            let leader = surgeon.members.leader().await?;
            let target = self.choose(kind, &surgeon.state.plan, &leader, &mut random);
            let fault = match surgeon.plan(target).await {
                Ok(fault) => fault,
                Err(error) => {
                    say(&format!("skipped: {error:#}"));
                    refused += 1;
                    ensure!(refused < 10 * kinds.len(), "no fault can be injected");
                    continue;
                }
            };
            (done, refused) = (done + 1, 0);
            say(&format!("fault {done} of {}", self.faults));
            if surgeon.do_and_undo(fault, stop).await? == Ended::Told {
                break;
            }
        }
        Ok(())
    }

    fn choose(&self, kind: Kind, plan: &Plan, leader: &str, random: &mut StdRng) -> Target {
        let hits_leader = self.leader || random.random_bool(0.5);
        let of = |name: Option<&String>| match name {
            Some(name) if !hits_leader => name.clone(),
            Some(_) | None => LEADER.to_owned(),
        };
        let members: Vec<String> = plan.members.iter().map(|seat| seat.name.clone()).collect();
        let zones: Vec<String> =
            plan.members.iter().map(|seat| format!("{}/{}", seat.region, seat.zone)).collect();
        let regions = plan.regions();
        match kind {
            Kind::Kill => Target::Kill(of(members.choose(random))),
            Kind::Pause => Target::Pause(of(members.choose(random))),
            Kind::LoseZone => Target::LoseZone(of(zones.choose(random))),
            Kind::LoseRegion => Target::LoseRegion(of(regions.choose(random))),
            Kind::Isolate => Target::Isolate(of(regions.choose(random))),
            Kind::IsolateMember => Target::IsolateMember(of(members.choose(random))),
            Kind::Slow => Target::Slow(of(regions.choose(random)), SLOWER),
            Kind::Cut => {
                let mut two = regions.choose_multiple(random, 2).cloned();
                let (from, to) = (two.next().unwrap_or_default(), two.next().unwrap_or_default());
                Target::Cut(from, to)
            }
            Kind::Switch => {
                let seats = plan.members.iter();
                let others: Vec<String> = seats
                    .filter(|seat| plan.failover_priority(&seat.region).is_some())
                    .filter(|seat| !stands_with(plan, &seat.region, leader))
                    .map(|seat| seat.region.clone())
                    .collect();
                Target::Switch(others.choose(random).cloned().unwrap_or(LEADER.to_owned()))
            }
        }
    }
}

/// Returns whether the leader is in `region`.
fn stands_with(plan: &Plan, region: &str, leader: &str) -> bool {
    plan.members.iter().any(|seat| seat.name == leader && seat.region == region)
}
