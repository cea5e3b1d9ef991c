//! Bootstrap with `--members` under wiped disks, crashes, partitions and delayed messages.
//!
//! At no time may two disks belong to different clusters. After the faults, all members must become
//! voters of one cluster, unless so many disks were lost that it has no quorum.

mod member;

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::StdRng};

use self::member::Disk;
use super::{
    cluster::{env_u64, run_all},
    machine::host,
};

/// Sample for regular test runs. `make simulate-bootstrap` runs thousands.
const SEEDS: u64 = 24;

const TICK: Duration = Duration::from_millis(10);

/// Fault-free ticks within which the cluster must form.
const SETTLE_TICKS: u64 = 6000;

/// What a seed exercised.
#[derive(Clone, Copy, Debug, Default)]
struct Coverage {
    wipes: usize,
    /// Wipes of a disk that belonged to a cluster.
    member_wipes: usize,
    /// Clusters that existed, one after the other.
    clusters: usize,
    is_converged: bool,
}

struct World {
    sim: turmoil::Sim<'static>,
    disks: Vec<Arc<Mutex<Disk>>>,
    rng: StdRng,
    clusters: BTreeSet<u64>,
    coverage: Coverage,
    trace: Vec<String>,
}

impl World {
    fn new(seed: u64) -> World {
        let mut rng = StdRng::seed_from_u64(seed);
        let size = [1, 2, 3, 3, 3, 3, 3, 5][rng.random_range(0..8)];
        let mut sim = turmoil::Builder::new()
            .rng_seed(rng.random())
            .tick_duration(TICK)
            .simulation_duration(Duration::from_hours(1))
            .tcp_capacity(1024)
            .max_message_latency(Duration::from_millis(rng.random_range(1..80)))
            .build();
        let disks: Vec<_> = (0..size).map(|_| Arc::new(Mutex::new(Disk::new(&mut rng)))).collect();
        for (i, disk) in disks.iter().enumerate() {
            let disk = disk.clone();
            sim.host(host(i), move || Box::pin(member::run(i, size, disk.clone())));
        }
        World {
            sim,
            disks,
            rng,
            clusters: BTreeSet::new(),
            coverage: Coverage::default(),
            trace: vec![],
        }
    }

    fn step(&mut self) -> Result<(), String> {
        self.sim.step().map_err(|error| error.to_string())?;
        let current: BTreeSet<u64> =
            self.disks.iter().filter_map(|d| d.lock().unwrap().cluster()).collect();
        self.clusters.extend(&current);
        if current.len() > 1 { Err(format!("two clusters: {current:x?}")) } else { Ok(()) }
    }

    fn inject_fault(&mut self) {
        let size = self.disks.len();
        let (i, j) = (self.rng.random_range(0..size), self.rng.random_range(0..size));
        let (a, b) = (host(i), host(j));
        let fault = match self.rng.random_range(0..12) {
            0..3 => {
                self.wipe(i);
                "wipe"
            }
            3 => {
                self.sim.crash(&*a);
                "stop"
            }
            4 | 5 => {
                self.sim.bounce(&*a);
                "restart"
            }
            6 => {
                self.disks[i].lock().unwrap().has_stale_list ^= true;
                "change the list of"
            }
            _ if i == j => return,
            7 => {
                self.sim.partition(&*a, &*b);
                "partition"
            }
            8 | 9 => {
                self.sim.hold(&*a, &*b);
                "delay"
            }
            _ => {
                self.repair(i, j);
                "repair"
            }
        };
        self.trace.push(format!("{:?}: {fault} {a} ({b})", self.sim.elapsed()));
    }

    fn wipe(&mut self, i: usize) {
        self.sim.crash(host(i));
        let old = std::mem::replace(&mut *self.disks[i].lock().unwrap(), Disk::new(&mut self.rng));
        self.coverage.wipes += 1;
        self.coverage.member_wipes += usize::from(old.cluster().is_some());
        self.sim.bounce(host(i));
    }

    /// Delays the link between two members, wipes a third, and releases the link as soon as that
    /// one has bootstrapped. A round then has answers from before and after, which is rare
    /// otherwise.
    fn wipe_during_round(&mut self) -> Result<(), String> {
        let size = self.disks.len();
        let first = self.rng.random_range(0..size);
        let [i, j, third] = [0, 1, 2].map(|offset| (first + offset) % size);
        (0..self.rng.random_range(10..90)).try_for_each(|_| self.step())?;
        self.sim.hold(host(i), host(j));
        (0..self.rng.random_range(5..40)).try_for_each(|_| self.step())?;
        self.wipe(third);
        let (now, [a, b, c]) = (self.sim.elapsed(), [i, j, third].map(host));
        self.trace.push(format!("{now:?}: wipe {c}, with a delay between {a} and {b}"));
        for _ in 0..200 {
            self.step()?;
            if self.disks[third].lock().unwrap().cluster().is_some() {
                break;
            }
        }
        self.repair(i, j);
        Ok(())
    }

    fn repair(&mut self, i: usize, j: usize) {
        self.sim.repair(host(i), host(j));
        self.sim.release(host(i), host(j));
    }

    fn run(&mut self) -> Result<Coverage, String> {
        if self.disks.len() >= 3 && self.rng.random_ratio(1, 4) {
            self.wipe_during_round()?;
        }
        // A bootstrap takes about 100 ticks. Short runs end while it is in progress.
        let (ticks, faults) = (self.rng.random_range(50..500), self.rng.random_range(1..16));
        for _ in 0..ticks {
            if self.rng.random_ratio(faults, ticks) {
                self.inject_fault();
            }
            self.step()?;
        }
        let size = self.disks.len();
        for i in 0..size {
            (0..i).for_each(|j| self.repair(i, j));
            self.disks[i].lock().unwrap().has_stale_list = false;
            if !self.sim.is_host_running(host(i)) {
                self.sim.bounce(host(i));
            }
        }
        let must_converge = self.coverage.wipes <= (size - 1) / 2;
        for _ in 0..if must_converge { SETTLE_TICKS } else { SETTLE_TICKS / 15 } {
            self.step()?;
            if self.disks.iter().all(|disk| disk.lock().unwrap().is_voter_among(size)) {
                let clusters = self.clusters.len();
                return Ok(Coverage { clusters, is_converged: true, ..self.coverage });
            }
        }
        if must_converge {
            let reasons: Vec<_> =
                self.disks.iter().map(|d| d.lock().unwrap().reason.clone()).collect();
            return Err(format!("the cluster did not form: {reasons:#?}"));
        }
        Ok(Coverage { clusters: self.clusters.len(), ..self.coverage })
    }
}

fn run(seed: u64) -> Result<Coverage, String> {
    let mut world = World::new(seed);
    world.run().map_err(|error| format!("{error}\n{}", world.trace.join("\n")))
}

#[test]
fn invariants_hold_during_bootstrap() {
    let one = env_u64("ORRERY_SIM_SEED").map(|seed| (seed, 1));
    let (from, count) = one.unwrap_or((1, env_u64("ORRERY_SIM_SEEDS").unwrap_or(SEEDS)));
    let (passed, failures) = run_all(run, from, count);
    if let Some((seed, failure)) = failures.first() {
        panic!("seed {seed}: {failure}");
    }
    let seeds = |has: fn(&Coverage) -> bool| passed.iter().filter(|seed| has(seed)).count();
    let (converged, replaced) =
        (seeds(|c| c.is_converged), seeds(|c| c.is_converged && c.member_wipes > 0));
    eprintln!(
        "{} seeds: {converged} converged, {replaced} of them after losing a member's disk; {} wiped \
         an empty disk; {} bootstrapped again after losing all disks",
        passed.len(),
        seeds(|c| c.wipes > c.member_wipes),
        seeds(|c| c.clusters > 1),
    );
    assert!(
        one.is_some() || converged * 2 > passed.len() && replaced > 0,
        "too few effective runs"
    );
}

/// Runs seeds with a failpoint until one has two clusters. The failpoint is process-wide.
#[track_caller]
fn check_detects(failpoint: &str) {
    fail::cfg(failpoint, "return").unwrap();
    let has_two =
        |seed| run(seed).err().filter(|e| e.starts_with("two clusters")).map(|e| (seed, e));
    let (seed, failure) = (1..=500).find_map(has_two).expect("bug not detected");
    eprintln!("{failpoint} detected by seed {seed}: {failure}");
}

#[test]
#[ignore = "sets a process-wide failpoint"]
fn detects_silence_taken_for_empty() {
    check_detects("silence-is-empty");
}

#[test]
#[ignore = "sets a process-wide failpoint"]
fn detects_bootstrap_without_agreement() {
    check_detects("view-not-agreed");
}
