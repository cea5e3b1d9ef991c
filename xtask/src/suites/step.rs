//! Runs one step of a suite, and collects its outcome.
//!
//! A test that cannot run prints a line `SKIPPED NAME: REASON`. nextest hides the output of passing
//! tests, so Rust tests also append that line to the file in `ORRERY_SKIP_LOG`.

use std::{
    fs,
    io::{self, BufRead, BufReader},
    path::Path,
    process::Command,
    sync::Mutex,
    time::{Duration, Instant},
};

use anyhow::Context;
use tempfile::{NamedTempFile, TempDir};
use wait4::Wait4;

/// The result of one step.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) name: String,
    pub(crate) has_failed: bool,
    pub(crate) wall: Duration,
    pub(crate) cpu: Duration,
    /// The lines of standard output and standard error.
    pub(crate) output: Vec<String>,
    /// What could not be tested, each as `NAME: REASON`.
    pub(crate) skips: Vec<String>,
}

/// When a step's output is printed.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Output {
    Live,
    /// At the step's end, so that it does not mix with that of a concurrent step.
    Held,
}

/// Runs steps, also concurrently. A step that fails does not stop the others.
pub(crate) struct Runner {
    scratch: TempDir,
    outcomes: Mutex<Vec<Outcome>>,
}

impl Runner {
    /// Creates a runner and its temporary directory.
    pub(crate) fn new() -> io::Result<Runner> {
        Ok(Runner { scratch: TempDir::with_prefix("orrery-test-")?, outcomes: Mutex::default() })
    }

    /// Returns a directory that lasts as long as the runner.
    pub(crate) fn scratch(&self) -> &Path {
        self.scratch.path()
    }

    /// Runs `command` as the step `name`.
    ///
    /// # Errors
    /// Fails only if the command cannot be started or observed.
    pub(crate) fn run(
        &self,
        name: &str,
        command: Command,
        output: Output,
    ) -> anyhow::Result<Outcome> {
        if output == Output::Live {
            println!("=== {name}");
        }
        let outcome =
            self.observe(name, command, output).with_context(|| format!("step {name}"))?;
        if output == Output::Held {
            println!("=== {name}\n{}", outcome.output.join("\n"));
        }
        self.record(outcome.clone());
        Ok(outcome)
    }

    /// Records that the step `name` cannot run on this machine.
    pub(crate) fn skip(&self, name: &str, reason: &str) {
        println!("SKIPPED {name}: {reason}");
        let skips = vec![format!("{name}: {reason}")];
        self.record(Outcome { name: name.to_owned(), skips, ..Outcome::default() });
    }

    /// Returns the outcomes in the order in which their steps ended.
    pub(crate) fn into_outcomes(self) -> Vec<Outcome> {
        self.outcomes.into_inner().expect("no thread panics while it records")
    }

    fn record(&self, outcome: Outcome) {
        self.outcomes.lock().expect("no thread panics while it records").push(outcome);
    }

    fn observe(&self, name: &str, mut command: Command, mode: Output) -> io::Result<Outcome> {
        let start = Instant::now();
        let skip_log = NamedTempFile::new_in(self.scratch())?;
        let (reader, writer) = io::pipe()?;
        command.env("ORRERY_SKIP_LOG", skip_log.path()).stdout(writer.try_clone()?).stderr(writer);
        let child = command.spawn()?;
        // The command holds the pipe's writing end, so the output would never end.
        drop(command);
        let mut output = Vec::new();
        for line in BufReader::new(reader).split(b'\n') {
            let line = String::from_utf8_lossy(&line?).into_owned();
            if mode == Output::Live {
                println!("{line}");
            }
            output.push(line);
        }
        let ended = child.wait4()?;
        let logged = fs::read_to_string(skip_log.path())?;
        let lines = output.iter().map(String::as_str).chain(logged.lines());
        let skips = lines.filter_map(skipped_part).map(str::to_owned).collect();
        Ok(Outcome {
            name: name.to_owned(),
            has_failed: !ended.status.success(),
            wall: start.elapsed(),
            cpu: ended.rusage.utime + ended.rusage.stime,
            output,
            skips,
        })
    }
}

fn skipped_part(line: &str) -> Option<&str> {
    line.trim_start().strip_prefix("SKIPPED")?.trim_start_matches(':').strip_prefix(' ')
}
