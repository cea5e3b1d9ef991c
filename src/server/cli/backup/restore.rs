//! `orrery backup restore`: restores a data directory or snapshot file and reports the restored
//! state.

use std::{
    io,
    path::{Path, PathBuf},
};

use clap::Args;
use indicatif::HumanBytes;
use serde_json::json;

use super::as_json;
use crate::{
    backup::{Goal, History, Plan, Restoration},
    cli::{
        admin::{Backup, Fallback, Moment, moment},
        new_member::NewMember,
        progress::Progress,
        scratch::Scratch,
    },
    etcd_format::{self, Bump, Restored},
    membership::ids,
    migration,
    state_machine::{self, RAISED_BY},
    storage::{Place, Storage, off_thread},
};
use base::{
    data_dir::Restoring,
    proto::{connect::Stage, mark::time},
    tool::{
        Output,
        failure::{Failure, failed},
        print,
        report::Report,
    },
    types::{ClusterId, Identity, MemberId, Revision},
};

const API_SERVERS: &str = "Stop all API servers and any remaining old members before starting \
     the new members.\nStart the API servers once the new cluster has a quorum. Then restart \
     controller managers,\nschedulers and kubelets, which may have cached state that was rolled \
     back.\n";

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    output: Output,

    /// Point to restore to: a revision, a time such as 2026-12-20T14:03:07Z, or an age such as 10m
    /// [default: the latest state].
    #[arg(long, value_name = "MOMENT", value_parser = moment)]
    to: Option<Moment>,

    #[command(flatten)]
    fallback: Fallback,

    /// Increase the revision by this amount and mark the history compacted, so that watchers
    /// relist. 0 disables both.
    #[arg(long, value_name = "N", default_value_t = RAISED_BY.cast_unsigned())]
    bump_revision: u64,

    /// Write an etcd snapshot file instead of a data directory.
    #[arg(long, value_name = "FILE", conflicts_with = "data_dir")]
    snapshot: Option<PathBuf>,

    /// Restore into a temporary directory and only report the result.
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    member: NewMember,

    #[command(flatten)]
    backup: Backup,
}

impl Arguments {
    pub(crate) async fn run(self) -> Result<String, Failure> {
        let target = self.backup.open("nothing to restore")?;
        let (identity, restored) = self.member.cluster()?;
        let history = History::choose(&target, &self.backup.choice()).await.map_err(failed)?;
        let goal = match self.to {
            Some(moment) => self.fallback.goal(&history, moment).await?,
            None => Goal::Newest,
        };
        let plan = history.plan(goal).await.map_err(failed)?;
        let (missing, end) = (plan.stretch.missing.join("; "), plan.stretch.end);
        if goal == Goal::Newest && !missing.is_empty() && !self.fallback.allow_earlier {
            return Err(failed(format!(
                "the newest state is missing: {missing}; --allow-earlier restores {end}"
            )));
        }
        let report = &mut Report::new(self.output.format);
        if self.dry_run {
            let scratch = Scratch::new(None)?;
            self.fill(&plan, restored, &scratch.storage()?, report).await?;
            return Ok(String::new());
        }
        if let Some(file) = &self.snapshot {
            let revision = self.write_snapshot(&plan, restored, file, report).await?;
            let text = format!("Saved {} at revision {revision}.\n", file.display());
            let json = json!({ "snapshot": file.to_string_lossy(), "revision": revision.get() });
            print(&report.fields(text, &json));
            return Ok(String::new());
        }
        let (dir, token) = (self.member.data_dir(), &self.member.initial_cluster_token);
        let mut restoring = Restoring::begin(&dir, token, identity).map_err(failed)?;
        let storage = Storage::open(Place::Directory(&restoring.state())).map_err(failed)?;
        let (cluster, revision) = self.fill(&plan, restored, &storage, report).await?;
        drop(storage);
        restoring.bind(Identity { cluster, ..identity }).map_err(failed)?;
        restoring.finish().map_err(failed)?;
        let text =
            format!("Created {} for cluster {cluster}, at revision {revision}.\n", dir.display());
        let json = json!({
            "dataDir": dir.to_string_lossy(),
            "cluster": cluster.to_string(),
            "revision": revision.get(),
        });
        print(&report.fields(text, &json));
        Ok(String::new())
    }

    /// Derives the cluster ID from the restored state, however `--to` expressed it. Members
    /// restored to different states then reject each other, and members of the old cluster.
    fn cluster_id(&self, restored: &Restored, plan: &Plan, index: u64) -> ClusterId {
        let state = format!("{} {index} {}", plan.line().name(), self.bump_revision);
        let members = restored.members.iter().map(|member| MemberId(member.id));
        ids::cluster_id(members.chain([ids::member_id(&[], &state, None)]))
    }

    fn found(&self, plan: &Plan, made: &Restoration, members: usize) -> String {
        let (end, checkpoint) = (made.reached, plan.checkpoint);
        let mut text = format!(
            "Found {end} of cluster {}:\na checkpoint of {} at revision {}, and {} of log.\n",
            plan.line().cluster,
            HumanBytes(checkpoint.bytes),
            checkpoint.revision,
            HumanBytes(plan.stretch.bytes())
        );
        text += &match made.missing.join(";\n").as_str() {
            "" if self.to.is_none() => {
                "Nothing that was uploaded is missing; later writes never reached the backup.\n"
                    .to_owned()
            }
            "" => "Nothing before that is missing.\n".to_owned(),
            missing => format!("Missing: {missing}.\n"),
        };
        text += &match self.bump_revision {
            0 => "The revision is not bumped. Clients that saw later revisions will silently miss events.\n".to_owned(),
            by => format!("The revision is bumped by {by} and the history compacted, so that clients relist.\n"),
        };
        if members > 1 && self.snapshot.is_none() {
            let to = match self.to {
                Some(Moment::Time(unix_ms, _)) if self.fallback.allow_earlier => {
                    time(unix_ms) + " --allow-earlier"
                }
                Some(Moment::Time(unix_ms, _)) => time(unix_ms),
                Some(Moment::Revision(_)) | None => end.revision.to_string(),
            };
            text += &format!("Restore the other members with --to {to}.\n");
        }
        text + API_SERVERS
    }

    /// Restores `plan` into `storage` and returns the new cluster's ID and revision.
    async fn fill(
        &self,
        plan: &Plan,
        restored: Restored,
        storage: &Storage,
        report: &mut Report,
    ) -> Result<(ClusterId, Revision), Failure> {
        let made = restore(plan, storage).await?;
        let json = json!({
            "found": as_json(Some(made.reached)),
            "sourceCluster": plan.line().cluster.to_string(),
            "missing": made.missing,
            "dryRun": self.dry_run,
        });
        print(&report.fields(self.found(plan, &made, restored.members.len()), &json));
        let cluster = self.cluster_id(&restored, plan, made.reached.index);
        let (storage, bump) =
            (storage.clone(), (self.bump_revision > 0).then_some(Bump(self.bump_revision)));
        let rehouse =
            move || etcd_format::rehouse(&storage, bump, &Restored { cluster, ..restored });
        let settled = off_thread(rehouse).await.map_err(failed)?;
        settled.warnings().for_each(|warning| eprintln!("Warning: {warning}."));
        Ok((cluster, settled.revision))
    }

    async fn write_snapshot(
        &self,
        plan: &Plan,
        restored: Restored,
        file: &Path,
        report: &mut Report,
    ) -> Result<Revision, Failure> {
        let unwritten = |error: io::Error| failed(format!("{}: {error}", file.display()));
        if file.exists() {
            return Err(unwritten(io::ErrorKind::AlreadyExists.into()));
        }
        let beside = std::path::absolute(file).map_err(unwritten)?.with_file_name("");
        let scratch = Scratch::new(Some(&beside))?;
        let storage = scratch.storage()?;
        let (_, revision) = self.fill(plan, restored, &storage, report).await?;
        let part = tempfile::NamedTempFile::new_in(scratch.path()).map_err(unwritten)?;
        let save = move || {
            etcd_format::save_for_any(&storage.snapshot(), part.as_file(), part.as_file())
                .map(|_| part)
        };
        let part = off_thread(save).await.map_err(failed)?;
        part.persist_noclobber(file).map_err(|error| unwritten(error.error))?;
        Ok(revision)
    }
}

/// Restores `plan` into `storage`, showing a progress bar if it takes long.
pub(crate) async fn restore(plan: &Plan, storage: &Storage) -> Result<Restoration, Failure> {
    let (mut progress, all) = (Progress::new("restoring"), plan.bytes());
    let made = Restoration::of(plan, storage.clone(), &mut |bytes| progress.add(bytes, all)).await;
    drop(progress);
    let made = made.map_err(failed)?;
    made.skipped.iter().for_each(|why| eprintln!("Warning: {why}; using an earlier checkpoint."));
    let standby = migration::standby(&storage.snapshot()).map_err(failed)?;
    if standby.stage() == Stage::Copying {
        return Err(failed("the cluster was still copying its source then; choose another time"));
    }
    if standby.copy.is_some() {
        let storage = storage.clone();
        off_thread(move || state_machine::discard_copy(&storage)).await.map_err(failed)?;
    }
    Ok(made)
}
