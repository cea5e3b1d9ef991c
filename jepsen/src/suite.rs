//! The smoke, matrix and soak suites.

use std::{
    fs::{self, File},
    num::NonZero,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
    sync::{Mutex, PoisonError},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};

use crate::{
    matrix::{self, Plan, summary::Cell},
    nemesis::Nemesis,
    server::Kind,
    smoke::{Broken, CONTROL_SEEDS, Control, Extent},
    workload::Workload,
    world::isolate,
};

/// Duration of one soak segment. Valid segments are deleted to bound disk usage.
const SEGMENT_SECONDS: u64 = 600;

/// Exit status of a run with a violation.
const VIOLATED: Option<i32> = Some(1);

/// Output locations.
#[derive(Clone, Debug)]
pub struct Places {
    /// Histories, reports and logs of runs.
    pub runs: PathBuf,
    /// One file per finished cell.
    pub results: PathBuf,
    pub summary: PathBuf,
}

/// Runs the smoke tests, which must all be valid, and the controls, which must all be detected.
///
/// # Errors
/// Fails on harness errors.
pub fn smoke(places: &Places, extent: Extent, seed: u64, say: &dyn Fn(&str)) -> Result<ExitCode> {
    let (runs, controls) = (extent.runs(), extent.controls());
    let _machine = isolate::machine()?;
    fs::create_dir_all(&places.runs)?;
    let (begin, mut worst) = (Instant::now(), 0);
    for (number, one) in runs.iter().enumerate() {
        // The last run uses a fresh seed, which is printed.
        let seed = if number + 1 == runs.len() { seed } else { number as u64 + 1 };
        let plan = Plan {
            server: Kind::Orrery,
            workload: one.workload,
            nemesis: one.nemesis,
            members: 3,
            seconds: one.seconds,
            seed,
        };
        let secure = one.secure.then(|| "--secure".to_owned());
        let (code, out) = run(&plan, &places.runs, secure.as_slice())?;
        tell(&plan, code, &out, say);
        worst = worst.max(code.unwrap_or(3));
    }
    let mut missed = 0;
    for control in controls {
        missed += u32::from(!is_found(control, places, say)?);
    }
    let took = begin.elapsed().as_secs();
    let found = controls.len() as u32 - missed;
    say(&format!(
        "smoke: {} runs, worst exit status {worst}; {found} of {} injected bugs found; {took} s",
        runs.len(),
        controls.len()
    ));
    let code = if missed > 0 { 3 } else { worst };
    Ok(ExitCode::from(u8::try_from(code).unwrap_or(3)))
}

/// Returns the path of the `orrery` binary next to this one.
///
/// # Errors
/// Fails if the current executable's path is unknown.
pub fn beside() -> Result<PathBuf> {
    Ok(std::env::current_exe()?.with_file_name("orrery"))
}

fn is_found(control: &Control, places: &Places, say: &dyn Fn(&str)) -> Result<bool> {
    let mut extra = Vec::new();
    match control.how {
        Broken::Clients => {}
        Broken::WithoutSyncing => extra.push("--without-syncing".to_owned()),
        Broken::Failpoint(failpoint) => {
            // ORRERY_BIN may point to a build without failpoints.
            extra.push(format!("--binary={}", beside()?.display()));
            extra.push(format!("--failpoints={failpoint}"));
        }
    }
    for seed in 1..=CONTROL_SEEDS {
        let plan = Plan {
            server: Kind::Orrery,
            workload: control.smoke.workload,
            nemesis: control.smoke.nemesis,
            members: 3,
            seconds: control.smoke.seconds,
            seed,
        };
        let (code, out) = run(&plan, &places.runs.join("broken"), &extra)?;
        // For a client-side bug, the violation must be a lost element.
        let is_meant = !matches!(control.how, Broken::Clients) || found(&out).contains("lost");
        if code == VIOLATED && is_meant {
            say(&format!("FOUND with seed {seed}: {}: {}", control.what, found(&out)));
            return Ok(true);
        }
        say(&format!("not found with seed {seed}: {} (exit status {code:?})", control.what));
    }
    say(&format!("NOT FOUND: {}", control.what));
    Ok(false)
}

/// Runs the pending cells, `jobs` at a time, saving each result immediately.
///
/// # Errors
/// Fails on harness errors.
pub fn matrix(
    places: &Places,
    nemeses: &[String],
    limit: Option<usize>,
    jobs: NonZero<usize>,
    say: &(dyn Fn(&str) + Sync),
) -> Result<ExitCode> {
    fs::create_dir_all(&places.results)?;
    let mut left = matrix::left(&places.results)?;
    let is_wanted = |name: &str| nemeses.iter().any(|begin| name.starts_with(begin));
    left.retain(|plan| nemeses.is_empty() || is_wanted(&plan.nemesis.name()));
    say(&format!("{} of {} cells left", left.len(), matrix::cells().len()));
    left.truncate(limit.unwrap_or(usize::MAX));
    let _machine = isolate::machine()?;
    let left = Mutex::new(left.into_iter());
    let lock = || left.lock().unwrap_or_else(PoisonError::into_inner);
    let work = || -> Result<i32> {
        let mut worst = 0;
        for plan in std::iter::from_fn(|| lock().next()) {
            let (code, out) = run(&plan, &places.runs, &[])?;
            let _one_writes = lock();
            tell(&plan, code, &out, say);
            worst = worst.max(code.unwrap_or(3));
            if code == Some(3) || code.is_none() {
                continue;
            }
            let cell = fs::read_to_string(out.join("cell.json")).context("cell.json")?;
            serde_json::from_str::<Cell>(&cell)?.write(&places.results)?;
            matrix::summarize(&places.results, &places.summary)?;
        }
        Ok(worst)
    };
    let codes = thread::scope(|scope| {
        let workers: Vec<_> = (0..jobs.get()).map(|_| scope.spawn(work)).collect();
        workers.into_iter().map(|worker| worker.join().unwrap_or(Ok(3))).collect::<Result<Vec<_>>>()
    })?;
    Ok(ExitCode::from(u8::try_from(codes.into_iter().max().unwrap_or(0)).unwrap_or(3)))
}

/// Runs all faults for `hours`, in segments. The next segment number is persisted, so an
/// interrupted soak resumes.
///
/// # Errors
/// Fails on harness errors.
pub fn soak(places: &Places, hours: f64, say: &dyn Fn(&str)) -> Result<ExitCode> {
    fs::create_dir_all(&places.runs)?;
    let counter = places.runs.join("soak-segment");
    let (begin, mut worst) = (Instant::now(), 0);
    while begin.elapsed() < Duration::from_secs_f64(hours * 3600.0) {
        let _machine = isolate::machine()?;
        let kept = fs::read_to_string(&counter).unwrap_or_default();
        let segment: u64 = kept.trim().parse().unwrap_or(0);
        let plan = Plan {
            server: Kind::Orrery,
            workload: Workload::Mix,
            nemesis: Nemesis::All,
            members: if segment % 3 == 2 { 5 } else { 3 },
            seconds: SEGMENT_SECONDS,
            seed: segment + 1,
        };
        let (code, out) = run(&plan, &places.runs.join("soak"), &[])?;
        tell(&plan, code, &out, say);
        worst = worst.max(code.unwrap_or(3));
        fs::write(&counter, (segment + 1).to_string())?;
        if code == Some(0) {
            fs::remove_dir_all(&out)?;
        }
    }
    Ok(ExitCode::from(u8::try_from(worst).unwrap_or(3)))
}

/// Executes `plan` in a subprocess. Returns its exit status and output directory.
fn run(plan: &Plan, runs: &Path, extra: &[String]) -> Result<(Option<i32>, PathBuf)> {
    let out = runs.join(plan.name());
    let _ = fs::remove_dir_all(&out);
    fs::create_dir_all(&out)?;
    let printed = File::create(out.join("printed.txt"))?;
    let status = Command::new(std::env::current_exe()?)
        .args(plan.arguments(&out))
        .args(extra)
        // This process already holds the machine lock.
        .env(isolate::LOCKED, "1")
        .stdout(printed.try_clone()?)
        .stderr(printed)
        .status()?;
    Ok((status.code(), out))
}

fn tell(plan: &Plan, code: Option<i32>, out: &Path, say: &dyn Fn(&str)) {
    let verdict = match code {
        Some(0) => "valid".to_owned(),
        VIOLATED => format!("VIOLATED: {}", found(out)),
        Some(2) => format!("UNKNOWN: {}", found(out)),
        other => format!("the harness failed ({other:?}): {}", last(out)),
    };
    say(&format!("{}: {verdict}", plan.name()));
}

/// Returns the start of the output for the first violation or, if there is none, the first unknown
/// verdict.
fn found(out: &Path) -> String {
    let printed = fs::read_to_string(out.join("printed.txt")).unwrap_or_default();
    let lines: Vec<&str> = printed.lines().collect();
    let telling = |word: &str| lines.iter().position(|line| line.contains(word));
    let Some(at) = telling("VIOLATED").or_else(|| telling("UNKNOWN")) else { return String::new() };
    let told: Vec<&str> = lines.iter().skip(at).take(2).copied().collect();
    told.join(" ").chars().take(250).collect()
}

fn last(out: &Path) -> String {
    let printed = fs::read_to_string(out.join("printed.txt")).unwrap_or_default();
    printed.lines().next_back().unwrap_or_default().chars().take(300).collect()
}
