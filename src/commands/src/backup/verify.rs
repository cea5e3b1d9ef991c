//! `orrery backup verify`: restores each checkpoint, replays the log up to the next checkpoint, and
//! compares the two. With `--endpoints`, also compares the final state with the running cluster.

use clap::Args;
use indicatif::HumanBytes;
use serde_json::json;

use super::mark_json;
use crate::{
    history::{
        changes::Changes,
        reader::{Cluster, State},
        scope::prefix_range,
    },
    scratch::Scratch,
};
use orrery_backup::{
    BackupTimeline, Error, History, ObjectName, Restore, RestorePlan, RestoreTarget,
};
use orrery_cli::{
    Output,
    client::Connection,
    failure::{Failure, failed},
    print,
    progress::Progress,
    report::Report,
};
use orrery_etcd_format::state_digest;
use orrery_restore::point_in_time::BackupArgs;
use orrery_storage::{Storage, off_thread};

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    output: Output,

    #[command(flatten)]
    backup: BackupArgs,

    #[command(flatten)]
    #[command(next_help_heading = "Connection options (to compare with a running cluster)")]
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
        let result = self.verify(&mut report).await;
        let text = result.as_ref().cloned().unwrap_or_default();
        print(&report.fields(text, &json!({ "verified": result.is_ok() })));
        result.map(|_| String::new())
    }

    /// Verifies the backup and returns the summary line.
    async fn verify(&self, report: &mut Report) -> Result<String, Failure> {
        let store = self.backup.open("nothing to verify")?;
        let (mut live_prefix, mut selector) = (None, self.backup.selector());
        if self.connection.has_endpoints() {
            let cluster = Cluster::connect(&self.connection).await?;
            let member = cluster.member().await?;
            selector = cluster.selector(&self.backup, member.as_ref());
            live_prefix = Some(member.and_then(|member| member.standby_prefix).unwrap_or_default());
        }
        let history = History::select(&store, &selector).await.map_err(failed)?;
        let (scratch, progress) = (Scratch::new(None)?, Progress::new("verifying"));
        print(&report.list("checks"));
        let storage = scratch.storage()?;
        let mut verifier =
            Verifier { report, storage, progress, bytes: 0, expected: None, problems: 0 };
        let last = Box::pin(verifier.history(&history)).await.map_err(failed)?;
        let (name, bytes, problems) =
            (history.identity.name(), HumanBytes(verifier.bytes), verifier.problems);
        drop(verifier);
        let to = mark_json(last.as_ref().map(|state| state.reached));
        let json = json!({ "history": name, "bytes": bytes.0, "to": to });
        print(&report.fields(String::new(), &json));
        let (Some(last), 0) = (last, problems) else {
            return Err(failed(format!("history {name} has failed verification; see above")));
        };
        let summary = format!("Verified {bytes} of history {name}, up to {}", last.reached);
        let restored =
            State::restored(last, &history.timelines[history.timelines.len() - 1], scratch)?;
        let Some(prefix) = live_prefix else {
            return Ok(format!("{summary}. Pass --endpoints to compare it with the cluster.\n"));
        };
        // Reconnect, because the token may have expired.
        let cluster = Cluster::connect(&self.connection).await?;
        let live = State::Live(&cluster, restored.revision());
        let ranges = [prefix_range(prefix.as_bytes())];
        let change = Changes::new([&restored, &live], &ranges).await?.next().await?;
        match change.map(|change| orrery_values::key(&change.key)) {
            Some(key) => Err(failed(format!("{key} differs from the cluster's at {live}"))),
            None => Ok(format!("{summary}. The cluster has the same keys at that revision.\n")),
        }
    }
}

impl Verifier<'_> {
    /// Reports one check. `result` is `ok`, `empty` or `FAILED`.
    fn report_check(&mut self, result: &str, detail: &str) {
        let json = || json!({ "result": result.to_lowercase(), "detail": detail });
        self.progress.print(&self.report.item(format!("{result:8}{detail}\n"), json));
    }

    /// Verifies a history and returns its latest state, if that is restorable.
    async fn history(&mut self, history: &History) -> Result<Option<Restore>, Error> {
        let mut timelines = Vec::new();
        for timeline in &history.timelines {
            let checkpoints = timeline.checkpoints().await?;
            let start = checkpoints.first().map_or(u64::MAX, |name| name.last);
            let chunks = timeline.chunks_after(start).await?;
            let sizes = checkpoints.iter().chain(&chunks).map(|name| name.bytes);
            self.bytes = sizes.fold(self.bytes, u64::saturating_add);
            timelines.push((timeline, checkpoints, chunks.iter().map(|name| name.last).max()));
        }
        let mut last = None;
        for (timeline, checkpoints, log_end) in timelines {
            (last, self.expected) = (None, None);
            for error in timeline.verify_unused().await? {
                self.report_check("FAILED", &format!("{error}; no restore needs it"));
                self.problems += 1;
            }
            if checkpoints.is_empty() {
                self.report_check("empty", &format!("{} has no checkpoint", timeline.name()));
            }
            for (i, checkpoint) in checkpoints.iter().enumerate() {
                // A checkpoint may finish uploading before the log that leads up to it.
                let next = checkpoints.get(i + 1).filter(|next| Some(next.last) <= log_end);
                let target =
                    next.map_or(RestoreTarget::Latest, |next| RestoreTarget::Index(next.last));
                let result = self.verify_checkpoint(timeline, *checkpoint, target).await;
                let from = checkpoint.mark();
                match &result {
                    Ok(state) => self.report_check("ok", &format!("{from} to {}", state.reached)),
                    Err(error @ (Error::Unreachable(_) | Error::Config(_) | Error::Storage(_))) => {
                        return Err(error.clone());
                    }
                    Err(error) => self.report_check("FAILED", &format!("{from}: {error}")),
                }
                self.problems += usize::from(result.is_err());
                last = result.ok();
            }
        }
        Ok(last)
    }

    async fn verify_checkpoint(
        &mut self,
        timeline: &BackupTimeline,
        checkpoint: ObjectName,
        target: RestoreTarget,
    ) -> Result<Restore, Error> {
        let expected = self.expected.take();
        let plan = RestorePlan::from_checkpoint(timeline, checkpoint, target).await?;
        let mut count = |bytes| self.progress.add(bytes, self.bytes);
        let mut state = Restore::import(&plan, self.storage.clone(), &mut count).await?;
        if expected.is_some() && expected != Some(digest(&self.storage).await?) {
            return Err(Error::NotFound("the checkpoint does not match the replayed log".into()));
        }
        state.replay(&plan.range, &mut count, &mut |_, _| ()).await?;
        if !plan.range.missing.is_empty() {
            return Err(Error::NotFound(plan.range.missing.join("; ")));
        }
        if target != RestoreTarget::Latest {
            self.expected = Some(digest(&self.storage).await?);
        }
        Ok(state)
    }
}

async fn digest(storage: &Storage) -> Result<u64, Error> {
    let snapshot = storage.snapshot();
    off_thread(move || state_digest(&snapshot)).await.map_err(|e| Error::NotFound(e.to_string()))
}
