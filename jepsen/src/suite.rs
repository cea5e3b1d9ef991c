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
    smoke::{Bug, CONTROL_SEEDS, Control, Scope, Smoke},
    workload::Workload,
    world::isolate,
};

/// Duration of one soak segment. Valid segments are deleted to bound disk usage.
const SEGMENT_SECONDS: u64 = 600;

/// Exit status of a run with a violation.
const VIOLATED: Option<i32> = Some(1);

/// Output locations.
#[derive(Clone, Debug)]
pub struct Paths {
    /// Histories, reports and logs of runs.
    pub runs: PathBuf,
    /// One file per finished cell.
    pub results: PathBuf,
}

/// Runs the smoke tests, which must all be valid, and the controls, which must all be detected.
///
/// # Errors
/// Fails on harness errors.
pub fn smoke(paths: &Paths, scope: Scope, seed: u64, print: &dyn Fn(&str)) -> Result<ExitCode> {
    let (runs, controls) = (scope.runs(), scope.controls());
    let _lock = isolate::lock_unless_inherited();
    fs::create_dir_all(&paths.runs)?;
    let (start, mut worst) = (Instant::now(), 0);
    for (i, test) in runs.iter().enumerate() {
        // The last run uses a fresh seed, which is printed.
        let seed = if i + 1 == runs.len() { seed } else { i as u64 + 1 };
        let plan = smoke_plan(test, seed);
        let (code, out) = run(&plan, &paths.runs, &test.flags())?;
        print_verdict(&plan, code, &out, print);
        worst = worst.max(code.unwrap_or(3));
    }
    let mut missed = 0;
    for control in controls {
        missed += u32::from(!is_detected(control, paths, print)?);
    }
    let secs = start.elapsed().as_secs();
    let found = controls.len() as u32 - missed;
    print(&format!(
        "smoke: {} runs, worst exit status {worst}; {found} of {} injected bugs found; {secs} s",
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
pub fn default_binary() -> Result<PathBuf> {
    Ok(std::env::current_exe()?.with_file_name("orrery"))
}

fn smoke_plan(test: &Smoke, seed: u64) -> Plan {
    let Smoke { workload, nemesis, seconds, .. } = *test;
    Plan { server: Kind::Orrery, workload, nemesis, members: 3, seconds, seed }
}

fn is_detected(control: &Control, paths: &Paths, print: &dyn Fn(&str)) -> Result<bool> {
    let mut extra = control.smoke.flags();
    match control.bug {
        Bug::Clients => {}
        Bug::NoFsync => extra.push("--without-syncing".to_owned()),
        Bug::Failpoint(failpoint) => {
            // ORRERY_BIN may point to a build without failpoints.
            extra.push(format!("--binary={}", default_binary()?.display()));
            extra.push(format!("--failpoints={failpoint}"));
        }
    }
    for seed in 1..=CONTROL_SEEDS {
        let plan = smoke_plan(&control.smoke, seed);
        let (code, out) = run(&plan, &paths.runs.join("broken"), &extra)?;
        // For a client-side bug, the violation must be a lost element.
        let expected = !matches!(control.bug, Bug::Clients) || failure(&out).contains("lost");
        if code == VIOLATED && expected {
            print(&format!("FOUND with seed {seed}: {}: {}", control.name, failure(&out)));
            return Ok(true);
        }
        print(&format!("not found with seed {seed}: {} (exit status {code:?})", control.name));
    }
    print(&format!("NOT FOUND: {}", control.name));
    Ok(false)
}

/// Runs the pending cells, `jobs` at a time, saving each result immediately.
///
/// # Errors
/// Fails on harness errors.
pub fn matrix(
    paths: &Paths,
    nemeses: &[String],
    limit: Option<usize>,
    jobs: NonZero<usize>,
    print: &(dyn Fn(&str) + Sync),
) -> Result<ExitCode> {
    let mut pending = matrix::pending(&paths.results)?;
    let matches = |name: &str| nemeses.iter().any(|prefix| name.starts_with(prefix));
    pending.retain(|plan| nemeses.is_empty() || matches(&plan.nemesis.name()));
    print(&format!("{} of {} cells left", pending.len(), matrix::cells().len()));
    pending.truncate(limit.unwrap_or(usize::MAX));
    matrix::write_index(&paths.results)?;
    let _lock = isolate::lock_unless_inherited();
    let pending = Mutex::new(pending.into_iter());
    let lock = || pending.lock().unwrap_or_else(PoisonError::into_inner);
    let work = || -> Result<i32> {
        let mut worst = 0;
        for plan in std::iter::from_fn(|| lock().next()) {
            let (code, out) = run(&plan, &paths.runs, &[])?;
            let _guard = lock();
            print_verdict(&plan, code, &out, print);
            worst = worst.max(code.unwrap_or(3));
            if code == Some(3) || code.is_none() {
                continue;
            }
            let cell = fs::read_to_string(out.join("cell.json")).context("cell.json")?;
            serde_json::from_str::<Cell>(&cell)?.write(&paths.results)?;
            matrix::write_index(&paths.results)?;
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
pub fn soak(paths: &Paths, hours: f64, print: &dyn Fn(&str)) -> Result<ExitCode> {
    fs::create_dir_all(&paths.runs)?;
    let counter = paths.runs.join("soak-segment");
    let (start, mut worst) = (Instant::now(), 0);
    while start.elapsed() < Duration::from_secs_f64(hours * 3600.0) {
        let _lock = isolate::lock_unless_inherited();
        let saved = fs::read_to_string(&counter).unwrap_or_default();
        let segment: u64 = saved.trim().parse().unwrap_or(0);
        let plan = Plan {
            server: Kind::Orrery,
            workload: Workload::Mix,
            nemesis: Nemesis::All,
            members: if segment % 3 == 2 { 5 } else { 3 },
            seconds: SEGMENT_SECONDS,
            seed: segment + 1,
        };
        let (code, out) = run(&plan, &paths.runs.join("soak"), &[])?;
        print_verdict(&plan, code, &out, print);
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
    let output = File::create(out.join("printed.txt"))?;
    let status = Command::new(std::env::current_exe()?)
        .args(plan.args(&out))
        .args(extra)
        // This process already holds the machine lock.
        .env(isolate::LOCKED_ENV, "1")
        .stdout(output.try_clone()?)
        .stderr(output)
        .status()?;
    Ok((status.code(), out))
}

fn print_verdict(plan: &Plan, code: Option<i32>, out: &Path, print: &dyn Fn(&str)) {
    let verdict = match code {
        Some(0) => "valid".to_owned(),
        VIOLATED => format!("VIOLATED: {}", failure(out)),
        Some(2) => format!("UNKNOWN: {}", failure(out)),
        other => format!("the harness failed ({other:?}): {}", last_line(out)),
    };
    print(&format!("{}: {verdict}", plan.name()));
}

/// Returns the start of the output for the first violation or, if there is none, the first unknown
/// verdict.
fn failure(out: &Path) -> String {
    let output = fs::read_to_string(out.join("printed.txt")).unwrap_or_default();
    let lines: Vec<&str> = output.lines().collect();
    let find = |needle: &str| lines.iter().position(|line| line.contains(needle));
    let Some(i) = find("VIOLATED").or_else(|| find("UNKNOWN")) else { return String::new() };
    let excerpt: Vec<&str> = lines.iter().skip(i).take(2).copied().collect();
    excerpt.join(" ").chars().take(250).collect()
}

fn last_line(out: &Path) -> String {
    let output = fs::read_to_string(out.join("printed.txt")).unwrap_or_default();
    output.lines().next_back().unwrap_or_default().chars().take(300).collect()
}
