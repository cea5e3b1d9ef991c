//! `orrery backup restore`: says what it has found, and then makes a data directory or a snapshot.

use std::{
    io,
    path::{Path, PathBuf},
};

use clap::Args;
use indicatif::HumanBytes;

use super::{Backup, moment};
use crate::{
    backup::{Goal, Plan, Restoration},
    cli::{new_member::NewMember, progress::Progress},
    cluster::ids,
    connection,
    exchange::{self, Bump, Restored},
    state_machine::RAISED_BY,
    storage::{Place, Storage},
};
use base::{
    data_dir::Restoring,
    proto::mark::time,
    tool::{
        failure::{Failure, failed},
        print,
    },
    types::{Identity, MemberId, Revision},
};

const API_SERVERS: &str = "\
Stop all API servers, and what is left of the old cluster, before the new members start.
Start the API servers once a majority of these is up; then restart controller managers,
schedulers and kubelets, which may remember what has not happened now.\n";

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// A revision, a time such as 2026-12-20T14:03:07Z, or how long ago [default: the newest
    /// state].
    #[arg(long, value_name = "MOMENT", value_parser = moment)]
    to: Option<Goal>,

    /// Add this to the revision and compact the history, so that clients list anew; 0 for neither.
    #[arg(long, value_name = "N", default_value_t = RAISED_BY.cast_unsigned())]
    bump_revision: u64,

    /// Write a snapshot as etcd saves them, and no data directory.
    #[arg(long, value_name = "FILE", conflicts_with = "data_dir")]
    snapshot: Option<PathBuf>,

    /// Only say what is found.
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    member: NewMember,

    #[command(flatten)]
    backup: Backup,
}

impl Arguments {
    pub(super) async fn run(self) -> Result<String, Failure> {
        let (target, goal) =
            (self.backup.open("there is no backup to restore")?, self.to.unwrap_or(Goal::Newest));
        let (identity, restored) = self.member.cluster()?;
        let plan = Plan::find(&target, self.backup.cluster, goal).await.map_err(failed)?;
        let restored = self.apart(restored, &plan, goal);
        print(&self.found(&plan, goal, restored.members.len()));
        if self.dry_run {
            return Ok(String::new());
        }
        if let Some(file) = &self.snapshot {
            let revision = self.write_snapshot(&plan, &restored, file).await?;
            return Ok(format!("Saved {} at revision {revision}.\n", file.display()));
        }
        let (dir, cluster) = (self.member.data_dir(), restored.cluster);
        let restoring = Restoring::begin(
            &dir,
            &self.member.initial_cluster_token,
            Identity { cluster, ..identity },
        );
        let restoring = restoring.map_err(failed)?;
        let (_, revision) = self.fill(&plan, &restored, &restoring.state()).await?;
        restoring.finish().map_err(failed)?;
        Ok(format!("Made {} for cluster {cluster}, at revision {revision}.\n", dir.display()))
    }

    /// Gives the cluster an id that depends on its state. Members that were restored to different
    /// states then refuse each other, and so do those of the old cluster.
    fn apart(&self, restored: Restored, plan: &Plan, goal: Goal) -> Restored {
        let (end, by_revision) = (plan.stretch.end, matches!(goal, Goal::Revision(_)));
        let state = format!(
            "{} {} {} {by_revision} {}",
            plan.line().name(),
            end.index,
            end.revision,
            self.bump_revision
        );
        let members = restored.members.iter().map(|member| MemberId(member.id));
        Restored {
            cluster: ids::cluster_id(members.chain([ids::member_id(&[], &state, None)])),
            ..restored
        }
    }

    fn found(&self, plan: &Plan, goal: Goal, members: usize) -> String {
        let (end, checkpoint) = (plan.stretch.end, plan.checkpoint);
        let mut text = format!(
            "Found {end} of cluster {}:\na checkpoint of {} at revision {}, and {} of log.\n",
            plan.line().cluster,
            HumanBytes(checkpoint.bytes),
            checkpoint.revision,
            HumanBytes(plan.stretch.bytes())
        );
        text += &match plan.stretch.missing.join(";\n").as_str() {
            "" if goal == Goal::Newest => {
                "Nothing that was shipped is missing; later writes never reached the backup.\n"
                    .to_owned()
            }
            "" => "Nothing before that is missing.\n".to_owned(),
            missing => format!("Missing: {missing}.\n"),
        };
        text += &match self.bump_revision {
            0 => "Revisions go on from there. Clients that have seen later ones will miss events unnoticed.\n".to_owned(),
            by => format!("The revision is raised by {by} and the history compacted, so that clients list anew.\n"),
        };
        if members > 1 && self.snapshot.is_none() {
            let to = if let Goal::Revision(revision) = goal {
                revision.to_string()
            } else {
                time(end.unix_ms)
            };
            text += &format!("Restore the other members with --to {to}.\n");
        }
        text + API_SERVERS
    }

    async fn fill(
        &self,
        plan: &Plan,
        restored: &Restored,
        dir: &Path,
    ) -> Result<(Storage, Revision), Failure> {
        let storage = Storage::open(Place::Directory(dir)).map_err(failed)?;
        restore(plan, &storage).await?;
        if connection::standby(&storage.snapshot()).map_err(failed)?.copy.is_some() {
            return Err(failed(
                "the cluster was copying its source just then; choose another moment",
            ));
        }
        let bump = (self.bump_revision > 0).then_some(Bump(self.bump_revision));
        let settled = exchange::rehouse(&storage, bump, restored).map_err(failed)?;
        settled.warnings().for_each(|warning| eprintln!("Warning: {warning}."));
        Ok((storage, settled.revision))
    }

    async fn write_snapshot(
        &self,
        plan: &Plan,
        restored: &Restored,
        file: &Path,
    ) -> Result<Revision, Failure> {
        let unwritten = |error: io::Error| failed(format!("{}: {error}", file.display()));
        if file.exists() {
            return Err(unwritten(io::ErrorKind::AlreadyExists.into()));
        }
        let beside = std::path::absolute(file).map_err(unwritten)?.with_file_name("");
        let scratch = exchange::scratch_dir(&beside).map_err(unwritten)?;
        let (storage, revision) = self.fill(plan, restored, scratch.path()).await?;
        let part = tempfile::NamedTempFile::new_in(&beside).map_err(unwritten)?;
        exchange::save_for_any(&storage.snapshot(), part.as_file(), part.as_file())
            .map_err(failed)?;
        part.persist_noclobber(file).map_err(|error| unwritten(error.error))?;
        Ok(revision)
    }
}

/// Fills a store, with a progress bar if that takes long.
pub(super) async fn restore(plan: &Plan, storage: &Storage) -> Result<Restoration, Failure> {
    let (mut progress, mut done) = (Progress::new("restoring"), 0);
    let all = plan.checkpoint.bytes + plan.stretch.bytes();
    let mut count = |bytes| {
        done += bytes;
        progress.at(done, all);
    };
    Restoration::of(plan, storage.clone(), &mut count).await.map_err(failed)
}
