//! Runs scripts against a target and compares the responses.

use std::{env, fs, path::PathBuf};

use super::{
    machine::Machine,
    offsets::in_numbers_of_the_server,
    response::Lines,
    script::{Case, Exchange, Script},
    server::Server,
};

/// The results of running scripts on one target.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub cases: usize,
    pub exchanges: usize,
    /// Cases that do not apply to the target, or need a newer version.
    pub skipped: usize,
    pub differences: Vec<String>,
}

impl Outcome {
    /// Prints a summary, and panics if any response differed.
    #[track_caller]
    pub(crate) fn check(&self, target: &str) {
        let Outcome { cases, exchanges, skipped, differences } = self;
        super::announce(&format!(
            "conformance of {target}: {cases} cases with {exchanges} exchanges, {skipped} cases \
             skipped, {} differences",
            differences.len()
        ));
        assert!(*cases > 0, "no case ran");
        assert!(differences.is_empty(), "{target}:\n{}", differences.join("\n"));
    }

    pub(crate) fn with(mut self, other: Outcome) -> Outcome {
        self.cases += other.cases;
        self.exchanges += other.exchanges;
        self.skipped += other.skipped;
        self.differences.extend(other.differences);
        self
    }

    fn compare(&mut self, script: &Script, case: &Case, exchange: &Exchange, answer: &Lines) {
        self.exchanges += 1;
        if *answer != exchange.answer {
            self.differences.push(format!(
                "{}:{} ({})\n{}\nexpected:\n  {}\nactual:\n  {}\n",
                script.name,
                exchange.line,
                case.title,
                exchange.text.join("\n"),
                exchange.answer.join("\n  "),
                answer.join("\n  ")
            ));
        }
    }
}

/// Loads all scripts, or those selected with, for example, `ORRERY_CONFORMANCE=put,txn`.
pub(crate) fn scripts() -> Vec<Script> {
    let only = env::var("ORRERY_CONFORMANCE").unwrap_or_default();
    let wanted = |path: &PathBuf| {
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        path.extension().is_some_and(|extension| extension == "txt")
            && (only.is_empty() || only.split(',').any(|wanted| wanted == name))
    };
    let mut paths: Vec<PathBuf> =
        fs::read_dir(folder()).unwrap().map(|entry| entry.unwrap().path()).filter(wanted).collect();
    paths.sort();
    paths.iter().map(|path| Script::read(path)).collect()
}

pub(crate) fn folder() -> PathBuf {
    // Read at run time: a cached build may come from a checkout that no longer exists.
    PathBuf::from(env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default()).join("tests/conformance")
}

/// Runs each case on a new state machine.
pub(crate) fn on_state_machines(scripts: &[Script]) -> Outcome {
    let mut outcome = Outcome::default();
    for script in scripts {
        for (case, exchanges) in script.cases() {
            let mut machine = Machine::new();
            let answers: Option<Vec<Lines>> = match case.edge {
                true => None,
                false => {
                    let answer = |exchange: &&Exchange| machine.answer(exchange.request.clone());
                    exchanges.iter().map(answer).collect()
                }
            };
            let Some(answers) = answers else {
                outcome.skipped += 1;
                continue;
            };
            outcome.cases += 1;
            for (exchange, answer) in exchanges.iter().zip(&answers) {
                outcome.compare(script, case, exchange, answer);
            }
        }
    }
    outcome
}

/// A hook that runs before each exchange of a case.
pub(crate) trait Between {
    async fn exchange(&mut self, server: &mut Server, case: &[&Exchange], next: usize);
}

/// A hook that injects no faults.
pub(crate) struct Peace;

impl Between for Peace {
    async fn exchange(&mut self, _: &mut Server, _: &[&Exchange], _: usize) {}
}

/// Runs one case on `server` and passes each response to `sink`. Returns false if the case does not
/// apply. A case that needs a fresh store must be the only one on its server.
pub(crate) async fn on_server(
    server: &mut Server,
    script: &Script,
    case: &Case,
    exchanges: &[&Exchange],
    between: &mut impl Between,
    mut told: impl FnMut(&Exchange, Lines),
) -> bool {
    if case.since.is_some_and(|since| since > server.minor) || case.ours && server.is_etcd {
        return false;
    }
    if case.fresh {
        assert_eq!(server.frame.base, 0, "{}: {} needs a fresh store", script.name, case.title);
    } else {
        server.begin_case().await;
    }
    for (number, exchange) in exchanges.iter().enumerate() {
        between.exchange(server, exchanges, number).await;
        let request = in_numbers_of_the_server(exchange.request.clone(), server.frame);
        let answer = server.answer(request).await;
        told(exchange, answer);
    }
    true
}

impl Outcome {
    /// Runs one case and records any differences.
    pub(crate) async fn run(
        &mut self,
        server: &mut Server,
        script: &Script,
        (case, exchanges): (&Case, &[&Exchange]),
        between: &mut impl Between,
    ) {
        let mut answers = Vec::new();
        let told = |exchange: &Exchange, answer| answers.push((exchange.line, answer));
        if !on_server(server, script, case, exchanges, between, told).await {
            self.skipped += 1;
            return;
        }
        self.cases += 1;
        for (exchange, (_, answer)) in exchanges.iter().zip(&answers) {
            self.compare(script, case, exchange, answer);
        }
    }
}
