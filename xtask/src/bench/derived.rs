//! Scenarios that derive one figure from the runs of another harness.

use std::{
    fs::{self, Permissions},
    io,
    os::unix::fs::{PermissionsExt, symlink},
    process::Command,
};

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;
use xshell::{Shell, cmd};

use super::speed_program;
use crate::{
    checks::{rust, shipped},
    task::option_or,
};

/// The least share of its throughput that a cluster must keep while it makes a backup.
const BACKUP_RATIO_MIN: f64 = 0.97;

/// The checkers hold a run's whole history in memory.
const RUN_MINUTES_MAX: usize = 10;

/// Compares the peak put rate with and without a backup.
pub(super) fn backup_cost(sh: &Shell) -> anyhow::Result<()> {
    let (server, work) = (shipped(sh)?, TempDir::with_prefix("orrery-backup-")?);
    let dir = work.path();
    sh.write_file(dir.join("key"), cmd!(sh, "openssl rand -hex 32").read()?)?;
    let with_backup = dir.join("orrery");
    let script = r#"#!/bin/sh
        dir=$(dirname "$0")
        exec "$dir/server" "$@" --backup-to="file://$dir/backup" --backup-key-file="$dir/key""#;
    sh.write_file(&with_backup, script)?;
    fs::set_permissions(&with_backup, Permissions::from_mode(0o755))?;
    symlink(&server, dir.join("server"))?;

    let (speed, rounds) = (speed_program(sh)?, option_or(sh, "ROUNDS", "15"));
    let compare = cmd!(sh, "{speed} --ours {with_backup} --other {server} --benchmark -");
    let tables = compare.args(["--rounds", &rounds, "put"]).read()?;
    let logs = cmd!(sh, "find {dir}/backup -path '*/log/*' -size +100k").read()?;
    ensure!(!logs.is_empty(), "the members have made no backup");

    let metrics: Value = serde_json::from_str(tables.lines().last().unwrap_or_default())?;
    let mut rows = metrics["rows"].as_array().into_iter().flatten();
    let ratio = rows.find(|row| row[0] == "per second").and_then(|row| row[3].as_str());
    let ratio = ratio.context("the benchmark reports no rate")?.trim_start_matches('~');
    let is_met = ratio.parse::<f64>()? >= BACKUP_RATIO_MIN;
    let what = "peak puts/s with backup, relative to no backup";
    print_figure(what, ratio, &format!(">= {BACKUP_RATIO_MIN}"), is_met);
    Ok(())
}

/// Counts the leader changes on a lossy network, for `MINUTES`.
pub(super) fn stability(sh: &Shell) -> anyhow::Result<()> {
    let minutes: usize = option_or(sh, "MINUTES", "60").parse().context("MINUTES")?;
    let mut changes = 0;
    for left in (1..=minutes).rev().step_by(RUN_MINUTES_MAX) {
        let out = TempDir::with_prefix("orrery-stability-")?;
        let seconds = 60 * left.min(RUN_MINUTES_MAX);
        let mut run = Command::from(rust::jepsen(sh)?);
        run.args(["run", "--nemesis=rough", &format!("--seconds={seconds}")]);
        run.stdout(io::stderr());
        // A leader change also fails the run, so its status says nothing more.
        run.arg(format!("--seed={left}")).arg("--out").arg(out.path()).status()?;
        let cell: Value = serde_json::from_str(&sh.read_file(out.path().join("cell.json"))?)?;
        changes += cell["leaders_lost"].as_u64().context("the run has left no figure")?;
    }
    let what = format!("leader changes in {minutes} min of jitter, loss and load");
    print_figure(&what, &changes.to_string(), "<= 0", changes == 0);
    Ok(())
}

/// Prints a table of `testkit::results`, on which this crate does not depend, to build quickly.
fn print_figure(what: &str, result: &str, target: &str, is_met: bool) {
    let row = [what, result, target, if is_met { "met" } else { "MISSED" }];
    println!("{}", json!({"head": ["measurement", "result", "target", "verdict"], "rows": [row]}));
}
