//! `orrery backup verify`: restores each checkpoint, replays the log up to the next checkpoint, and
//! compares the two. With `--endpoints`, also compares the final state with the running cluster.

use clap::Args;
use indicatif::HumanBytes;
use serde_json::json;

use super::as_json;
use crate::{
    backup::{Error, Goal, History, Line, Name, Plan, Restoration},
    cli::{
        admin::Backup,
        history::{
            changes::Changes,
            reader::{Cluster, State},
            scope::below,
        },
        progress::Progress,
        scratch::Scratch,
    },
    etcd_format::state_digest,
    storage::{Storage, off_thread},
};
use base::{
    kubernetes,
    tool::{
        Output,
        client::Connection,
        failure::{Failure, failed},
        print,
        report::Report,
    },
};

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    output: Output,

    #[command(flatten)]
    backup: Backup,

    #[command(flatten, next_help_heading = "Connection options (to compare with a running cluster)")]
    connection: Connection,
}

struct Verifier<'a> {
    report: &'a mut Report,
    storage: Storage,
    progress: Progress,
    /// Total size of all objects, as recorded in their names.
    bytes: u64,
    /// Digest that the next checkpoint must have, from replaying the log before it.
    expected: Option<u64>,
    problems: usize,
}

impl Arguments {
    pub(crate) async fn run(self) -> Result<String, Failure> {
        let mut report = Report::new(self.output.format);
        let verified = self.verify(&mut report).await;
        let text = verified.as_ref().cloned().unwrap_or_default();
        print(&report.fields(text, &json!({ "verified": verified.is_ok() })));
        verified.map(|_| String::new())
    }

    /// Verifies the backup and returns the summary line.
    async fn verify(&self, report: &mut Report) -> Result<String, Failure> {
        let target = self.backup.open("nothing to verify")?;
        let (mut running, mut choice) = (None, self.backup.choice());
        if self.connection.has_endpoints() {
            let cluster = Cluster::reach(&self.connection).await?;
            let member = cluster.member().await?;
            choice = cluster.choice(&self.backup, member.as_ref());
            running = Some(member.and_then(|it| it.standby_prefix).unwrap_or_default());
        }
        let history = History::choose(&target, &choice).await.map_err(failed)?;
        let (scratch, progress) = (Scratch::new(None)?, Progress::new("verifying"));
        print(&report.list("checks"));
        let mut verifier = Verifier {
            report,
            storage: scratch.storage()?,
            progress,
            bytes: 0,
            expected: None,
            problems: 0,
        };
        let last = Box::pin(verifier.history(&history)).await.map_err(failed)?;
        let (name, bytes, problems) =
            (history.identity.name(), HumanBytes(verifier.bytes), verifier.problems);
        drop(verifier);
        let to = as_json(last.as_ref().map(|it| it.reached));
        print(
            &report.fields(String::new(), &json!({ "history": name, "bytes": bytes.0, "to": to })),
        );
        let (Some(last), 0) = (last, problems) else {
            return Err(failed(format!("history {name} has failed verification; see above")));
        };
        let verified = format!("Verified {bytes} of history {name}, up to {}", last.reached);
        let restored = State::restored(last, &history.lines[history.lines.len() - 1], scratch)?;
        let Some(prefix) = running else {
            return Ok(format!("{verified}. Pass --endpoints to compare it with the cluster.\n"));
        };
        // Reconnect, because the token may have expired.
        let cluster = Cluster::reach(&self.connection).await?;
        let live = State::Here(&cluster, restored.revision());
        match Changes::new([&restored, &live], &[below(prefix.as_bytes())]).await?.next().await? {
            Some(it) => Err(failed(format!(
                "{} differs from the cluster's at {live}",
                kubernetes::key(&it.key)
            ))),
            None => Ok(format!("{verified}. The cluster has the same keys at that revision.\n")),
        }
    }
}

impl Verifier<'_> {
    /// Reports one check. `result` is `ok`, `empty` or `FAILED`.
    fn tell(&mut self, result: &str, detail: &str) {
        let json = || json!({ "result": result.to_lowercase(), "detail": detail });
        self.progress.print(&self.report.item(format!("{result:8}{detail}\n"), json));
    }

    /// Verifies a history and returns its latest state, if that is restorable.
    async fn history(&mut self, history: &History) -> Result<Option<Restoration>, Error> {
        let mut lines = Vec::new();
        for line in &history.lines {
            let checkpoints = line.checkpoints().await?;
            let pieces =
                line.pieces_after(checkpoints.first().map_or(u64::MAX, |it| it.last)).await?;
            self.bytes = checkpoints
                .iter()
                .chain(&pieces)
                .map(|it| it.bytes)
                .fold(self.bytes, u64::saturating_add);
            lines.push((line, checkpoints, pieces.iter().map(|name| name.last).max()));
        }
        let mut last = None;
        for (line, checkpoints, log_end) in lines {
            (last, self.expected) = (None, None);
            for error in line.read_unused().await? {
                self.tell("FAILED", &format!("{error}; no restore needs it"));
                self.problems += 1;
            }
            if checkpoints.is_empty() {
                self.tell("empty", &format!("{} has no checkpoint", line.name()));
            }
            for (at, checkpoint) in checkpoints.iter().enumerate() {
                // A checkpoint may finish uploading before the log that leads up to it.
                let next = checkpoints.get(at + 1).filter(|next| Some(next.last) <= log_end);
                let goal = next.map_or(Goal::Newest, |next| Goal::Index(next.last));
                let (verified, from) =
                    (self.part(line, *checkpoint, goal).await, checkpoint.mark());
                match &verified {
                    Ok(made) => self.tell("ok", &format!("{from} to {}", made.reached)),
                    Err(
                        error @ (Error::Unreachable(_) | Error::Setting(_) | Error::Storage(_)),
                    ) => return Err(error.clone()),
                    Err(error) => self.tell("FAILED", &format!("{from}: {error}")),
                }
                self.problems += usize::from(verified.is_err());
                last = verified.ok();
            }
        }
        Ok(last)
    }

    async fn part(
        &mut self,
        line: &Line,
        checkpoint: Name,
        goal: Goal,
    ) -> Result<Restoration, Error> {
        let expected = self.expected.take();
        let plan = Plan::from_checkpoint(line, checkpoint, goal).await?;
        let mut count = |bytes| self.progress.add(bytes, self.bytes);
        let mut made = Restoration::import(&plan, self.storage.clone(), &mut count).await?;
        if expected.is_some() && expected != Some(digest(&self.storage).await?) {
            return Err(Error::Lacks(
                "the checkpoint does not match the replayed log".into(),
            ));
        }
        made.replay(&plan.stretch, &mut count, &mut |_, _| ()).await?;
        if !plan.stretch.missing.is_empty() {
            return Err(Error::Lacks(plan.stretch.missing.join("; ")));
        }
        if goal != Goal::Newest {
            self.expected = Some(digest(&self.storage).await?);
        }
        Ok(made)
    }
}

async fn digest(storage: &Storage) -> Result<u64, Error> {
    let snapshot = storage.snapshot();
    off_thread(move || state_digest(&snapshot)).await.map_err(|it| Error::Lacks(it.to_string()))
}
