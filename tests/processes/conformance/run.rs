//! Runs scripts against a target and compares the responses.

use std::{env, fs, path::PathBuf};

use super::{
    machine::Machine,
    offsets::translate,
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

    pub(crate) fn merge(mut self, other: Outcome) -> Outcome {
        self.cases += other.cases;
        self.exchanges += other.exchanges;
        self.skipped += other.skipped;
        self.differences.extend(other.differences);
        self
    }

    fn compare(&mut self, script: &Script, case: &Case, exchange: &Exchange, resp: &Lines) {
        self.exchanges += 1;
        if *resp != exchange.response {
            self.differences.push(format!(
                "{}:{} ({})\n{}\nexpected:\n  {}\nactual:\n  {}\n",
                script.name,
                exchange.line,
                case.title,
                exchange.text.join("\n"),
                exchange.response.join("\n  "),
                resp.join("\n  ")
            ));
        }
    }
}

/// Loads all scripts, or those selected with, for example, `ORRERY_CONFORMANCE=put,txn`.
pub(crate) fn scripts() -> Vec<Script> {
    let only = env::var("ORRERY_CONFORMANCE").unwrap_or_default();
    let selected = |path: &PathBuf| {
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        path.extension().is_some_and(|extension| extension == "txt")
            && (only.is_empty() || only.split(',').any(|n| n == name))
    };
    let mut paths: Vec<PathBuf> = fs::read_dir(script_dir())
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(selected)
        .collect();
    paths.sort();
    paths.iter().map(|path| Script::read(path)).collect()
}

pub(crate) fn script_dir() -> PathBuf {
    // Read at run time: a cached build may come from a checkout that no longer exists.
    PathBuf::from(env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default()).join("tests/conformance")
}

/// Runs each case on a new state machine.
pub(crate) fn on_state_machines(scripts: &[Script]) -> Outcome {
    let mut outcome = Outcome::default();
    for script in scripts {
        for (case, exchanges) in script.cases() {
            let mut machine = Machine::new();
            let responses: Option<Vec<Lines>> = match case.edge {
                true => None,
                false => {
                    let execute = |exchange: &&Exchange| machine.execute(exchange.request.clone());
                    exchanges.iter().map(execute).collect()
                }
            };
            let Some(responses) = responses else {
                outcome.skipped += 1;
                continue;
            };
            outcome.cases += 1;
            for (exchange, resp) in exchanges.iter().zip(&responses) {
                outcome.compare(script, case, exchange, resp);
            }
        }
    }
    outcome
}

/// A hook that runs before each exchange of a case.
pub(crate) trait Hook {
    async fn before(&mut self, server: &mut Server, case: &[&Exchange], next: usize);
}

/// A hook that injects no faults.
pub(crate) struct NoFaults;

impl Hook for NoFaults {
    async fn before(&mut self, _: &mut Server, _: &[&Exchange], _: usize) {}
}

/// Runs one case on `server` and passes each response to `sink`. Returns false if the case does not
/// apply. A case that needs a fresh store must be the only one on its server.
pub(crate) async fn on_server(
    server: &mut Server,
    script: &Script,
    case: &Case,
    exchanges: &[&Exchange],
    hook: &mut impl Hook,
    mut sink: impl FnMut(&Exchange, Lines),
) -> bool {
    if case.since.is_some_and(|since| since > server.minor) || case.orrery_only && server.is_etcd {
        return false;
    }
    if case.fresh {
        assert_eq!(server.fmt.base, 0, "{}: {} needs a fresh store", script.name, case.title);
    } else {
        server.begin_case().await;
    }
    for (number, exchange) in exchanges.iter().enumerate() {
        hook.before(server, exchanges, number).await;
        let request = translate(exchange.request.clone(), server.fmt);
        let resp = server.execute(request).await;
        sink(exchange, resp);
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
        hook: &mut impl Hook,
    ) {
        let mut responses = Vec::new();
        let sink = |exchange: &Exchange, resp| responses.push((exchange.line, resp));
        if !on_server(server, script, case, exchanges, hook, sink).await {
            self.skipped += 1;
            return;
        }
        self.cases += 1;
        for (exchange, (_, resp)) in exchanges.iter().zip(&responses) {
            self.compare(script, case, exchange, resp);
        }
    }
}
