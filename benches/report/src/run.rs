//! Runs one benchmark program, prints its output, and saves it.

use std::{
    ffi::OsString,
    io::{BufRead, BufReader},
    path::Path,
    process::{Command, ExitCode, Stdio},
};

use anyhow::Context;
use orrery_testkit::{
    machine,
    results::{self, Block, MISSED, Table},
    tool,
};

use crate::{Measurement, markdown, results_file, steal::CpuTicks};

/// Fraction of CPU steal time above which a result is flagged.
const STEAL_MAX: f64 = 0.1;

/// Ends the machine's description of a failed run, so that the manual shows the failure.
const FAILED: &str = ", **in a run that failed**";

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Save the result in benches/results/SUITE.jsonl
    #[arg(long, requires = "scenario")]
    suite: Option<String>,
    /// The name under which the result is saved
    #[arg(long)]
    scenario: Option<String>,
    /// Print the saved result instead, if it is of this commit
    #[arg(long)]
    resume: bool,
    /// Exit with status 1 if a target is missed
    #[arg(long)]
    targets: bool,
    /// The benchmark and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// Runs the benchmark. The status is 1 if it has failed, or has missed a target that counts.
pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let file = args.suite.as_deref().map(results_file);
    let has_passed = run_with(args, file.as_deref(), tool::commit())?;
    Ok(if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn run_with(args: &Args, file: Option<&Path>, commit: String) -> anyhow::Result<bool> {
    let scenario = args.scenario.clone().unwrap_or_default();
    let saved = file.filter(|_| args.resume).map(results::read).transpose()?.unwrap_or_default();
    let is_current = |saved: &Measurement| saved.scenario == scenario && saved.commit == commit;
    let measurement = if let Some(saved) = saved.into_iter().find(is_current) {
        println!("{}", markdown::measurement(&saved));
        saved
    } else {
        let (machine, result) = measure(&args.command)?;
        let measurement = Measurement { scenario, commit, machine, result };
        // A failed run is published too, provided that it has figures.
        if let Some(file) = file.filter(|_| tables(&measurement).next().is_some()) {
            results::save(file, &measurement)?;
        }
        measurement
    };
    let is_missed = tables(&measurement).flat_map(|it| it.rows.concat()).any(|it| it == MISSED);
    Ok(!(measurement.machine.ends_with(FAILED) || args.targets && is_missed))
}

fn tables(measurement: &Measurement) -> impl Iterator<Item = &Table> {
    measurement.result.iter().filter_map(Block::table)
}

/// Returns the description of the machine during the run, and the output.
fn measure(command: &[OsString]) -> anyhow::Result<(String, Vec<Block>)> {
    let mut machine = machine::description();
    let before = CpuTicks::now()?;
    let child = Command::new(&command[0]).args(&command[1..]).stdout(Stdio::piped()).spawn();
    let mut child = child.with_context(|| format!("starting {}", command[0].display()))?;
    let output = read(BufReader::new(child.stdout.take().expect("it is piped")));
    let status = child.wait()?;
    let steal = CpuTicks::now()?.steal_since(before);
    if steal > STEAL_MAX {
        machine += &format!(", **{:.0} % CPU steal**", steal * 100.0);
        println!("Noisy host: {machine}");
    }
    if !status.success() {
        eprintln!("The run has failed: {status}");
        machine += FAILED;
    }
    Ok((machine, output?))
}

/// Prints and returns a program's output. Consecutive tables with the same head become one.
fn read(output: impl BufRead) -> anyhow::Result<Vec<Block>> {
    let mut blocks = Vec::new();
    let print_last_table = |blocks: &[Block]| {
        if let Some(table) = blocks.last().and_then(Block::table) {
            println!("\n{}", markdown::table(table));
        }
    };
    for line in output.lines() {
        let line = line?;
        match (serde_json::from_str::<Table>(&line), blocks.last_mut()) {
            (Ok(table), Some(Block::Table(last))) if last.head == table.head => {
                last.rows.extend(table.rows);
            }
            (Ok(table), _) => {
                print_last_table(&blocks);
                blocks.push(table.into());
            }
            // It may separate two tables with the same head.
            (Err(_), _) => {
                print_last_table(&blocks);
                if !line.is_empty() {
                    println!("{line}");
                }
                blocks.push(Block::Text(line));
            }
        }
    }
    print_last_table(&blocks);
    blocks.retain(|block| !matches!(block, Block::Text(line) if line.is_empty()));
    Ok(blocks)
}

#[cfg(test)]
mod tests {
    use tempfile::NamedTempFile;

    use super::*;

    /// Returns the shell command that prints a table with one cell.
    fn cell(text: &str) -> String {
        format!(r#"echo '{{"head":["verdict"],"rows":[["{text}"]]}}';"#)
    }

    /// Runs `script` as the scenario `a`, and returns whether it passes and all that is saved.
    fn run(file: &NamedTempFile, commit: &str, script: &str) -> (bool, String) {
        let args = Args {
            suite: None,
            scenario: Some("a".to_owned()),
            resume: true,
            targets: true,
            command: ["sh", "-c", script].map(OsString::from).into(),
        };
        let has_passed = run_with(&args, Some(file.path()), commit.to_owned()).unwrap();
        let saved: Vec<Measurement> = results::read(file.path()).unwrap();
        (has_passed, saved.iter().map(|saved| markdown::blocks(&saved.result)).collect())
    }

    #[test]
    fn saves_text_and_joins_consecutive_rows() {
        let script = format!("echo note; {}{} echo; {}", cell("1"), cell("2"), cell("3"));
        let head = "| verdict |\n| ---     |\n";
        let saved = format!("note\n\n{head}| 1       |\n| 2       |\n\n{head}| 3       |\n");
        assert_eq!(run(&NamedTempFile::new().unwrap(), "1", &script), (true, saved));
    }

    #[test]
    fn resumed_scenario_keeps_its_verdict_until_the_commit_changes() {
        for bad in [cell(MISSED), cell("met") + "exit 1"] {
            let file = NamedTempFile::new().unwrap();
            let (has_passed, saved) = run(&file, "1", &bad);
            assert!(!has_passed, "{bad}");
            assert_eq!(run(&file, "1", &cell("new")), (false, saved));
            let (has_passed, saved) = run(&file, "2", &cell("new"));
            assert!(has_passed && saved.ends_with("| ---     |\n| new     |\n"), "{saved}");
        }
    }

    #[test]
    fn failure_without_figures_keeps_the_saved_result() {
        let file = NamedTempFile::new().unwrap();
        let (_, saved) = run(&file, "1", &cell("met"));
        assert_eq!(run(&file, "2", "echo usage; exit 2"), (false, saved));
    }
}
