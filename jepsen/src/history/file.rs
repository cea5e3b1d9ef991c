//! Reads and writes a history as JSON lines. Each line is an object whose only key is the record
//! type. Op fields use Jepsen's names.

use std::{
    fs::File,
    io::{BufRead, BufReader, BufWriter, Write},
    path::Path,
};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use super::{Call, Fault, FinalState, History, Op, Run, Sample, Watch};

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Line {
    Run(Run),
    Step(Op),
    Call(Box<Call>),
    Watch(Watch),
    Fault(Fault),
    Sample(Sample),
    Ending(FinalState),
}

impl History {
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write(&self, path: &Path) -> Result<()> {
        let file = File::create(path).with_context(|| path.display().to_string())?;
        let mut file = BufWriter::new(file);
        let mut lines = vec![Line::Run(self.run.clone())];
        lines.extend(self.ops.iter().cloned().map(Line::Step));
        lines.extend(self.calls.iter().cloned().map(|call| Line::Call(Box::new(call))));
        lines.extend(self.watches.iter().cloned().map(Line::Watch));
        lines.extend(self.faults.iter().cloned().map(Line::Fault));
        lines.extend(self.samples.iter().cloned().map(Line::Sample));
        lines.push(Line::Ending(self.ending.clone()));
        for line in lines {
            serde_json::to_writer(&mut file, &line)?;
            file.write_all(b"\n")?;
        }
        file.flush().with_context(|| path.display().to_string())
    }

    /// # Errors
    /// Fails if the file cannot be read, or with the line number if a line is malformed.
    pub fn read(path: &Path) -> Result<History> {
        let file = File::open(path).with_context(|| path.display().to_string())?;
        let mut history = History::default();
        for (i, line) in BufReader::new(file).lines().enumerate() {
            let location = || format!("{}:{}", path.display(), i + 1);
            match serde_json::from_str(&line.with_context(location)?).with_context(location)? {
                Line::Run(run) => history.run = run,
                Line::Step(op) => history.ops.push(op),
                Line::Call(call) => history.calls.push(*call),
                Line::Watch(watch) => history.watches.push(watch),
                Line::Fault(fault) => history.faults.push(fault),
                Line::Sample(sample) => history.samples.push(sample),
                Line::Ending(ending) => history.ending = ending,
            }
        }
        Ok(history)
    }
}

#[cfg(test)]
mod tests {
    use orrery_proto::etcdserverpb::{PutRequest, PutResponse, WatchCreateRequest, WatchResponse};
    use serde_json::json;

    use super::*;
    use crate::{
        check::fixtures::info,
        history::{Failure, Outcome},
    };

    #[test]
    fn history_round_trips() {
        let put = PutRequest { key: "\0key".into(), value: vec![255].into(), ..Default::default() };
        let call = |outcome| Call {
            process: 1,
            member: 2,
            began: 3,
            ended: 4,
            request: put.clone().into(),
            outcome,
        };
        let failure = Failure { code: "Unavailable".into(), message: "\"gone\"\n".into() };
        let history = History {
            ops: vec![info("cas", json!([1, 2])).by(1).on("k").at(1, 2)],
            calls: vec![
                call(Outcome::Ok(PutResponse::default().into())),
                call(Outcome::Info(failure)),
            ],
            watches: vec![Watch {
                name: "all".into(),
                member: 0,
                began: 0,
                ended: 9,
                request: WatchCreateRequest { key: "\0".into(), ..Default::default() },
                received: vec![(7, WatchResponse { watch_id: 3, ..Default::default() })],
                error: String::new(),
            }],
            ..Default::default()
        };
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history.jsonl");
        history.write(&path).unwrap();
        assert_eq!(History::read(&path).unwrap(), history);
    }

    #[test]
    fn parse_error_names_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history.jsonl");
        std::fs::write(&path, "{\"nothing\":1}\n").unwrap();
        let error = format!("{:#}", History::read(&path).unwrap_err());
        assert!(error.contains("history.jsonl:1"), "{error}");
    }
}
