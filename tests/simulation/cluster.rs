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
    machine::{Broken, VOTERS, WITH_A_WITNESS},
    mutants::Lie,
    world::{Finding, Report, join, run},
};

/// Small sample for regular test runs. `make simulate` runs thousands.
const SEEDS: u64 = 16;
const SEEDS_WITH_A_WITNESS: u64 = 8;
const SEEDS_WITH_A_JOIN: u64 = 8;

/// Runs one seed.
type Run = fn(u64) -> Result<Report, Finding>;

/// Number of trailing trace lines printed on failure. Rerun the seed for the full trace.
const LINES_SHOWN: usize = 30;

fn number(variable: &str) -> Option<u64> {
    let value = env::var(variable).ok().filter(|value| !value.is_empty())?;
    Some(value.parse().unwrap_or_else(|_| panic!("{variable}={value} is not a number")))
}

/// Runs seeds on all cores until one fails. Returns per-seed coverage and the failures.
fn run_all(run: Run, from: u64, count: u64) -> (Vec<Coverage>, Vec<(u64, Finding)>) {
    let (next, covered, findings) =
        (AtomicU64::new(from), Mutex::new(Vec::new()), Mutex::new(Vec::new()));
    let threads = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while findings.lock().unwrap().is_empty() {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= from + count {
                        return;
                    }
                    match run(seed) {
                        Ok(report) => covered.lock().unwrap().push(report.coverage),
                        Err(finding) => findings.lock().unwrap().push((seed, finding)),
                    }
                }
            });
        }
    });
    (covered.into_inner().unwrap(), findings.into_inner().unwrap())
}

fn show(seed: u64, finding: &Finding) {
    let skipped = finding.trace.len().saturating_sub(LINES_SHOWN);
    for line in &finding.trace[skipped..] {
        eprintln!("{line}");
    }
    eprintln!("seed {seed}: {}", finding.what);
    eprintln!("for the full trace: make simulate SEED={seed} (and WITNESS=1 or JOIN=1)");
}

#[test]
fn three_members_under_faults_keep_every_promise() {
    check_promises(|seed| run(seed, VOTERS, Broken::Not), SEEDS);
}

#[test]
fn a_member_that_joins_again_under_faults_keeps_every_promise() {
    check_promises(join::run, SEEDS_WITH_A_JOIN);
}

#[test]
fn a_witness_among_members_under_faults_keeps_every_promise() {
    let total = check_promises(|seed| run(seed, WITH_A_WITNESS, Broken::Not), SEEDS_WITH_A_WITNESS);
    assert!(total.is_none_or(|total| total.terms_lent > 0), "the witness's log was never used");
}

/// Runs the seeds and returns their total coverage, or `None` in single-seed mode.
fn check_promises(run: Run, seeds: u64) -> Option<Coverage> {
    if let Some(seed) = number("ORRERY_SIM_SEED") {
        if let Ok(filter) = env::var("ORRERY_SIM_LOG") {
            let log = tracing_subscriber::fmt().with_env_filter(filter).without_time();
            log.with_ansi(false).init();
        }
        let (trace, end) = match run(seed) {
            Ok(report) => (report.trace, Ok(report.coverage)),
            Err(finding) => (finding.trace, Err(finding.what)),
        };
        trace.iter().for_each(|line| eprintln!("{line}"));
        eprintln!("{:?}", end.unwrap());
        return None;
    }
    let count = number("ORRERY_SIM_SEEDS").unwrap_or(seeds);
    let from = number("ORRERY_SIM_FROM").unwrap_or(1);
    let begin = Instant::now();
    let (covered, findings) = run_all(run, from, count);
    for (seed, finding) in &findings {
        show(*seed, finding);
    }
    let total = covered.iter().copied().reduce(Coverage::plus).unwrap_or_default();
    let effective = covered.iter().filter(|coverage| coverage.is_effective()).count();
    eprintln!(
        "{} seeds in {:?}, {effective} effective: {total:?}",
        covered.len(),
        begin.elapsed()
    );
    let seeds: Vec<u64> = findings.iter().map(|(seed, _)| *seed).collect();
    assert!(seeds.is_empty(), "failed seeds: {seeds:?}");
    assert!(effective * 4 >= covered.len() * 3, "too few effective runs");
    assert!(total.cancelled > 0, "no call was cancelled");
    Some(total)
}

#[test]
fn a_seed_replays_exactly() {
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
        let (one, other) = (run(seed, VOTERS, Broken::Not), run(seed, VOTERS, Broken::Not));
        let (one, other) = (trace(&one), trace(&other));
        let differs = one.iter().zip(other).position(|(one, other)| one != other);
        if let Some(at) = differs {
            panic!("seed {seed} differs: {} and {}", one[at], other[at]);
        }
        assert_eq!(one.len(), other.len(), "seed {seed}");
    }
}

fn trace(outcome: &Result<Report, Finding>) -> &[String] {
    match outcome {
        Ok(report) => &report.trace,
        Err(finding) => &finding.trace,
    }
}

/// Asserts that one of the first `seeds` seeds detects the injected bug.
#[track_caller]
fn check_found(broken: Broken, seeds: u64) {
    check_found_by(broken, seeds, "");
}

/// Like [`assert_detected`], but the failure message must start with `prefix`.
#[track_caller]
fn check_found_by(broken: Broken, seeds: u64, words: &str) {
    for seed in 1..=seeds {
        if let Err(finding) = run(seed, VOTERS, broken)
            && finding.what.starts_with(words)
        {
            eprintln!("{broken:?} detected by seed {seed}: {:.300}", finding.what);
            return;
        }
    }
    panic!("{broken:?} not detected in {seeds} seeds");
}

#[test]
fn a_member_that_forgets_its_vote_is_found() {
    check_found(Broken::VoteForgotten, 20);
}

#[test]
#[ignore = "long"]
fn a_leader_that_asks_no_quorum_is_found() {
    check_found(Broken::Flattered(Lie::Stored), 20);
}

#[test]
#[ignore = "long"]
fn a_successor_that_asks_nobody_is_found() {
    check_found(Broken::Flattered(Lie::Elected), 60);
}

#[test]
#[ignore = "long"]
fn a_leader_that_reads_unconfirmed_is_found() {
    check_found(Broken::Flattered(Lie::Confirmed), 60);
}

#[test]
fn a_log_that_is_not_synced_is_found() {
    check_found(Broken::NoSync, 20);
}

#[test]
fn a_leader_that_mistakes_where_a_log_ends_is_found() {
    check_found(Broken::Flattered(Lie::Complete), 60);
}

#[test]
fn a_round_that_is_answered_with_what_was_true_before_it_is_found_by_bounded_reads() {
    check_found_by(Broken::Flattered(Lie::Echoed), 20, "too old:");
}

/// Failpoints are process-wide, so run this test and the following ones alone, e.g. `cargo test
/// --test simulation -- --ignored late_timestamp`.
#[test]
#[ignore = "sets a process-wide failpoint"]
fn a_beacon_that_stamps_rounds_late_is_found_by_bounded_reads() {
    fail::cfg("freshness-stamped-late", "return").unwrap();
    check_found_by(Broken::Not, 100, "too old:");
}

#[test]
#[ignore = "sets a process-wide failpoint"]
fn a_newer_command_that_a_member_does_not_know_is_found() {
    fail::cfg("format-not-asked", "return").unwrap();
    check_found(Broken::Not, 20);
}

#[test]
#[ignore = "sets a process-wide failpoint"]
fn a_raft_that_starts_anew_without_its_vote_is_found() {
    fail::cfg("vote-not-read", "return").unwrap();
    check_found(Broken::WhereRaftRestarts, 100);
}

#[test]
#[ignore = "sets a process-wide failpoint"]
fn a_lost_write_that_is_proposed_again_at_once_is_found() {
    fail::cfg("lost-proposals-repeated", "return").unwrap();
    check_found(Broken::Not, 100);
}

#[test]
#[ignore = "sets a process-wide failpoint"]
fn a_count_that_misses_deletions_is_found() {
    fail::cfg("deletions-not-counted", "return").unwrap();
    check_found(Broken::Not, 20);
}

#[test]
#[ignore = "sets a process-wide failpoint"]
fn an_outdated_newest_version_is_found() {
    fail::cfg("newest-not-replaced", "return").unwrap();
    check_found(Broken::Not, 20);
}

#[test]
#[ignore = "sets a process-wide failpoint"]
fn a_compaction_that_leaves_versions_in_the_index_is_found() {
    fail::cfg("replaced-versions-stay", "return").unwrap();
    check_found(Broken::Not, 20);
}
