//! Runs a three-member cluster under faults, over many seeds.
//!
//! `ORRERY_SIM_SEED=7` runs one seed and prints its full trace; add `ORRERY_SIM_LOG=orrery=debug`
//! for member logs. `ORRERY_SIM_SEEDS=2000` runs that many seeds, starting at `ORRERY_SIM_FROM`.

use std::{
    env,
    ops::RangeInclusive,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Instant,
};

use super::{
    coverage::Coverage,
    machine::{Bug, VOTERS, WITH_WITNESS},
    mutants::Forgery,
    world::{Failure, Report, join, liveness, run},
};

/// Small sample for regular test runs. `make simulate` runs thousands.
const SEEDS: u64 = 16;
const WITNESS_SEEDS: u64 = 8;
const JOIN_SEEDS: u64 = 8;
const GRAY_SEEDS: u64 = 12;

/// Runs one seed.
type RunFn = fn(u64) -> Result<Report, Failure>;

/// Number of trailing trace lines printed on failure. Rerun the seed for the full trace.
const TRACE_TAIL_LINES: usize = 30;

pub(crate) fn env_u64(name: &str) -> Option<u64> {
    let value = env::var(name).ok().filter(|value| !value.is_empty())?;
    Some(value.parse().unwrap_or_else(|_| panic!("{name}={value} is not a number")))
}

/// Runs seeds on all cores until one fails. Returns per-seed coverage and the failures.
pub(crate) fn run_all<C: Send, F: Send>(
    run: impl Fn(u64) -> Result<C, F> + Sync,
    from: u64,
    count: u64,
) -> (Vec<C>, Vec<(u64, F)>) {
    let next = AtomicU64::new(from);
    let (passed, failures) = (Mutex::new(Vec::new()), Mutex::new(Vec::new()));
    let threads = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while failures.lock().unwrap().is_empty() {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= from + count {
                        return;
                    }
                    match run(seed) {
                        Ok(coverage) => passed.lock().unwrap().push(coverage),
                        Err(failure) => failures.lock().unwrap().push((seed, failure)),
                    }
                }
            });
        }
    });
    (passed.into_inner().unwrap(), failures.into_inner().unwrap())
}

fn print_failure(seed: u64, failure: &Failure) {
    let skipped = failure.trace.len().saturating_sub(TRACE_TAIL_LINES);
    for line in &failure.trace[skipped..] {
        eprintln!("{line}");
    }
    eprintln!("seed {seed}: {}", failure.message);
    eprintln!("for the full trace: make simulate SEED={seed} (with the same other variables)");
}

#[test]
fn invariants_hold_with_three_members() {
    let total = check_invariants(|seed| run(seed, VOTERS, Bug::None), SEEDS);
    assert!(total.is_none_or(|total| total.redirected > 0), "no call was redirected");
}

#[test]
fn invariants_hold_with_gray_failure() {
    check_invariants(liveness::run, GRAY_SEEDS);
}

#[test]
fn invariants_hold_with_rejoin() {
    check_invariants(join::run, JOIN_SEEDS);
}

#[test]
fn invariants_hold_with_witness() {
    let total = check_invariants(|seed| run(seed, WITH_WITNESS, Bug::None), WITNESS_SEEDS);
    assert!(total.is_none_or(|total| total.witness_terms > 0), "the witness's log was never used");
}

/// Runs the seeds and returns their total coverage, or `None` in single-seed mode.
pub(crate) fn check_invariants(run: RunFn, seeds: u64) -> Option<Coverage> {
    if let Some(seed) = env_u64("ORRERY_SIM_SEED") {
        if let Ok(filter) = env::var("ORRERY_SIM_LOG") {
            use tracing_subscriber::{filter::Targets, fmt, prelude::*, registry};
            let targets: Targets = filter.parse().expect("ORRERY_SIM_LOG");
            registry().with(fmt::layer().without_time()).with(targets).init();
        }
        let (trace, end) = match run(seed) {
            Ok(report) => (report.trace, Ok(report.coverage)),
            Err(failure) => (failure.trace, Err(failure.message)),
        };
        trace.iter().for_each(|line| eprintln!("{line}"));
        eprintln!("{:?}", end.unwrap());
        return None;
    }
    let count = env_u64("ORRERY_SIM_SEEDS").unwrap_or(seeds);
    let from = env_u64("ORRERY_SIM_FROM").unwrap_or(1);
    let start = Instant::now();
    let (passed, failures) = run_all(|seed| run(seed).map(|report| report.coverage), from, count);
    for (seed, failure) in &failures {
        print_failure(*seed, failure);
    }
    let total = passed.iter().copied().reduce(Coverage::merge).unwrap_or_default();
    let effective = passed.iter().filter(|coverage| coverage.is_effective()).count();
    eprintln!("{} seeds in {:?}, {effective} effective: {total:?}", passed.len(), start.elapsed());
    let seeds: Vec<u64> = failures.iter().map(|(seed, _)| *seed).collect();
    assert!(seeds.is_empty(), "failed seeds: {seeds:?}");
    assert!(effective * 4 >= passed.len() * 3, "too few effective runs");
    assert!(total.cancelled > 0, "no call was cancelled");
    Some(total)
}

#[test]
fn seed_replays_exactly() {
    check_replays(1..=2);
}

#[test]
#[ignore = "long"]
fn more_seeds_replay_exactly() {
    check_replays(3..=5);
}

#[track_caller]
fn check_replays(seeds: RangeInclusive<u64>) {
    for seed in seeds {
        let (a, b) = (run(seed, VOTERS, Bug::None), run(seed, VOTERS, Bug::None));
        let (a, b) = (trace(&a), trace(&b));
        let mismatch = a.iter().zip(b).position(|(a, b)| a != b);
        if let Some(at) = mismatch {
            panic!("seed {seed} differs: {} and {}", a[at], b[at]);
        }
        assert_eq!(a.len(), b.len(), "seed {seed}");
    }
}

fn trace(outcome: &Result<Report, Failure>) -> &[String] {
    match outcome {
        Ok(report) => &report.trace,
        Err(failure) => &failure.trace,
    }
}

/// Asserts that one of the first `seeds` seeds detects the injected bug.
#[track_caller]
fn assert_detected(bug: Bug, seeds: u64) {
    assert_detected_by(bug, seeds, "");
}

/// Like [`assert_detected`], but the failure message must start with `prefix`.
#[track_caller]
fn assert_detected_by(bug: Bug, seeds: u64, prefix: &str) {
    for seed in 1..=seeds {
        if let Err(failure) = run(seed, VOTERS, bug)
            && failure.message.starts_with(prefix)
        {
            eprintln!("{bug:?} detected by seed {seed}: {:.300}", failure.message);
            return;
        }
    }
    panic!("{bug:?} not detected in {seeds} seeds");
}

#[test]
fn detects_lost_vote() {
    assert_detected(Bug::LostVote, 20);
}

#[test]
#[ignore = "long"]
fn detects_commit_without_quorum() {
    assert_detected(Bug::Forged(Forgery::AppendAck), 20);
}

#[test]
#[ignore = "long"]
fn detects_election_without_votes() {
    assert_detected(Bug::Forged(Forgery::Vote), 60);
}

#[test]
#[ignore = "long"]
fn detects_unconfirmed_read_index() {
    assert_detected(Bug::Forged(Forgery::Leadership), 60);
}

#[test]
fn detects_missing_fsync() {
    assert_detected(Bug::NoSync, 20);
}

/// The last log id in a vote response is only a hint, and must never count as replicated.
#[test]
fn tolerates_wrong_follower_log_end() {
    for seed in 1..=4 {
        if let Err(failure) = run(seed, VOTERS, Bug::Forged(Forgery::LastLogId)) {
            panic!("seed {seed}: {}", failure.message);
        }
    }
}

#[test]
fn bounded_reads_detect_stale_read_index() {
    assert_detected_by(Bug::Forged(Forgery::ReadIndex), 20, "too old:");
}

/// Failpoints are process-wide, so run this test and the following ones alone, e.g. `cargo test
/// --test simulation -- --ignored late_timestamp`.
#[test]
#[ignore = "sets a process-wide failpoint"]
fn bounded_reads_detect_late_timestamp() {
    fail::cfg("freshness-stamped-late", "return").unwrap();
    assert_detected_by(Bug::None, 100, "too old:");
}

#[test]
#[ignore = "sets a process-wide failpoint"]
fn detects_unsupported_command_format() {
    fail::cfg("format-not-asked", "return").unwrap();
    assert_detected(Bug::None, 20);
}

#[test]
#[ignore = "sets a process-wide failpoint"]
fn detects_vote_lost_on_raft_restart() {
    fail::cfg("vote-not-read", "return").unwrap();
    assert_detected(Bug::OnRaftRestart, 100);
}

#[test]
#[ignore = "sets a process-wide failpoint"]
fn detects_premature_proposal_retry() {
    fail::cfg("lost-proposals-repeated", "return").unwrap();
    assert_detected(Bug::None, 100);
}

/// Makes the leader hold concurrent proposals. Simulated members use no CPU time, so it rarely
/// would otherwise. The interval is long enough for faults to begin and end within it.
fn hold_proposals() {
    fail::cfg("batch-interval-ms", "return(150)").unwrap();
}

#[test]
#[ignore = "sets a process-wide failpoint"]
fn invariants_hold_with_held_proposals_and_deferred_writes() {
    hold_proposals();
    fail::cfg("small-batches-deferred", "return").unwrap();
    check_invariants(|seed| run(seed, VOTERS, Bug::None), SEEDS);
}

#[test]
#[ignore = "sets a process-wide failpoint"]
fn detects_repeated_held_proposals() {
    hold_proposals();
    fail::cfg("held-proposals-repeated", "return").unwrap();
    assert_detected(Bug::None, 20);
}

#[test]
#[ignore = "sets a process-wide failpoint"]
fn detects_overtaken_held_proposals() {
    hold_proposals();
    fail::cfg("held-proposals-overtaken", "return").unwrap();
    assert_detected(Bug::None, 100);
}

#[test]
#[ignore = "sets a process-wide failpoint"]
fn detects_hidden_deferred_writes() {
    fail::cfg("small-batches-deferred", "return").unwrap();
    fail::cfg("deferred-rows-hidden", "return").unwrap();
    assert_detected(Bug::None, 20);
}

#[test]
#[ignore = "sets a process-wide failpoint"]
fn detects_cache_use_behind_queued_deletion() {
    fail::cfg("queued-deletion-ignored", "return").unwrap();
    assert_detected(Bug::None, 20);
}

#[test]
#[ignore = "sets a process-wide failpoint"]
fn detects_key_count_missing_deletes() {
    fail::cfg("deletions-not-counted", "return").unwrap();
    assert_detected(Bug::None, 20);
}

#[test]
#[ignore = "sets a process-wide failpoint"]
fn detects_stale_latest_version_cache() {
    fail::cfg("newest-not-replaced", "return").unwrap();
    assert_detected(Bug::None, 20);
}

#[test]
#[ignore = "sets a process-wide failpoint"]
fn detects_write_that_overtakes_backlog() {
    fail::cfg("backlog-overtaken", "return").unwrap();
    assert_detected(Bug::None, 20);
}

#[test]
#[ignore = "sets a process-wide failpoint"]
fn detects_versions_left_by_compaction() {
    fail::cfg("replaced-versions-stay", "return").unwrap();
    assert_detected_by(Bug::None, 20, "the index has versions without a revision");
}

#[test]
#[ignore = "sets a process-wide failpoint"]
fn detects_reordered_inline_apply() {
    fail::cfg("inline-apply-reordered", "return").unwrap();
    assert_detected(Bug::None, 20);
}

#[test]
#[ignore = "sets a process-wide failpoint"]
fn detects_redirection_of_proposed_write() {
    fail::cfg("proposed-write-redirected", "return").unwrap();
    assert_detected(Bug::None, 40);
}

#[test]
#[ignore = "sets a process-wide failpoint"]
fn detects_hung_leader_that_keeps_leading() {
    fail::cfg("degraded-leader-stays", "return").unwrap();
    let is_found = |failure: &Failure| {
        let has_disk_fault = failure.trace.iter().any(|line| line.contains("SlowDisk {"));
        has_disk_fault && failure.message.contains("liveness:")
    };
    let found = (1..=40).filter_map(|seed| liveness::run(seed).err()).find(is_found);
    eprintln!("{:?}", found.expect("not detected in 40 seeds"));
}
