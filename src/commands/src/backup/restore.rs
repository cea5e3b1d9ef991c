//! `orrery backup restore`: restores a data directory or snapshot file and reports the restored
//! state.

use std::{
    io,
    path::{Path, PathBuf},
};

use clap::Args;
use indicatif::HumanBytes;
use serde_json::json;

use super::mark_json;
use crate::{new_member::NewMember, scratch::Scratch};
use orrery_backup::{History, Restore, RestorePlan};
use orrery_cli::{
    Output,
    failure::{Failure, failed},
    print,
    report::Report,
};
use orrery_data_dir::RestoreDir;
use orrery_etcd_format::ClusterSpec;
use orrery_fs::{AtomicFile, IfExists};
use orrery_proto::mark::format_time;
use orrery_restore::{
    ClusterRestore,
    point_in_time::{BackupArgs, Fallback, PointInTime, parse_point},
};
use orrery_state_machine::REVISION_BUMP;
use orrery_storage::{Storage, off_thread};
use orrery_tables::membership::ids;
use orrery_types::{ClusterId, Identity, MemberId, Revision};

const KUBERNETES_ADVICE: &str = "\
Stop all API servers and any remaining old members before starting the new members.
Start the API servers once the new cluster has a quorum. Then restart controller managers,
schedulers and kubelets, which may have cached state that was rolled back.\n";

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    output: Output,

    /// Point to restore to: a revision, a time such as 2026-12-20T14:03:07Z, or an age such as 10m
    /// [default: the latest state].
    #[arg(long, value_name = "REV|TIME", value_parser = parse_point)]
    to: Option<PointInTime>,

    #[command(flatten)]
    fallback: Fallback,

    /// Increase the revision by this amount and mark the history compacted, so that watchers
    /// relist. 0 disables both [default: 1000000000, or a multiple that exceeds all histories in
    /// the backup].
    #[arg(long, value_name = "N")]
    bump_revision: Option<u64>,

    /// Write an etcd snapshot file instead of a data directory.
    #[arg(long, value_name = "FILE", conflicts_with = "data_dir")]
    snapshot: Option<PathBuf>,

    /// Restore into a temporary directory and only report the result.
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    member: NewMember,

    #[command(flatten)]
    backup: BackupArgs,
}

/// A restore, and the clusters that the backup store already has.
struct Plan {
    restore: ClusterRestore,
    clusters: Vec<ClusterId>,
}

impl Arguments {
    pub(crate) async fn run(self) -> Result<String, Failure> {
        let store = self.backup.open("nothing to restore")?;
        let (identity, spec) = self.member.cluster()?;
        let history = History::select(&store, &self.backup.selector()).await.map_err(failed)?;
        let all = History::all(&store).await.map_err(failed)?;
        let mut restore = ClusterRestore::plan(&history, &all, self.to, self.fallback).await?;
        restore.bump = self.bump_revision.unwrap_or(restore.bump);
        self.check_encryption(&restore)?;
        let plan = Plan { restore, clusters: all.iter().map(|history| history.cluster).collect() };
        let report = &mut Report::new(self.output.format);
        if self.dry_run {
            let scratch = Scratch::new(None)?;
            self.restore_into(&plan, spec, &scratch.storage()?, report).await?;
            return Ok(String::new());
        }
        if let Some(file) = &self.snapshot {
            let revision = self.write_snapshot(&plan, spec, file, report).await?;
            let text = format!("Saved {} at revision {revision}.\n", file.display());
            let json = json!({ "snapshot": file.to_string_lossy(), "revision": revision.get() });
            print(&report.fields(text, &json));
            return Ok(String::new());
        }
        let (dir, token) = (self.member.data_dir(), &self.member.initial_cluster_token);
        let mut restoring = RestoreDir::begin(&dir, token, identity).map_err(failed)?;
        let storage = self.member.create_store(&restoring).await?;
        let (cluster, revision) = self.restore_into(&plan, spec, &storage, report).await?;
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

    /// Fails if the result would be in plaintext without the operator's choice.
    fn check_encryption(&self, restore: &ClusterRestore) -> Result<(), Failure> {
        if self.dry_run {
            return Ok(());
        }
        let masters = self.member.master_keys()?;
        let is_protected = masters.wrap_with.is_some() || restore.was_encrypted == Some(true);
        if self.snapshot.is_some() && is_protected && !masters.is_plaintext_chosen {
            return Err(failed(
                "a snapshot file cannot be encrypted; pass --encrypt-with=none to write the \
                 encrypted cluster's data in plaintext",
            ));
        }
        restore.check_encryption(&masters)?.inspect(|warning| eprintln!("Warning: {warning}."));
        Ok(())
    }

    /// Returns a value of `--to` that selects the same state at any later time.
    fn fixed_point(&self, result: &Restore) -> String {
        match self.to {
            Some(PointInTime::Time(unix_ms, _)) => format_time(unix_ms),
            Some(PointInTime::Revision(_)) | None => result.reached.revision.to_string(),
        }
    }

    fn summary(&self, restore: &ClusterRestore, result: &Restore, members: usize) -> String {
        let ClusterRestore { plan, bump, .. } = restore;
        let (end, checkpoint) = (result.reached, plan.checkpoint);
        let mut text = format!(
            "Found {end} of cluster {}:\na checkpoint of {} at revision {}, and {} of log.\n",
            plan.timeline().cluster,
            HumanBytes(checkpoint.bytes),
            checkpoint.revision,
            HumanBytes(plan.range.bytes())
        );
        text += &match result.missing.join(";\n").as_str() {
            "" if self.to.is_none() => {
                "Nothing that was uploaded is missing; later writes never reached the backup.\n"
                    .to_owned()
            }
            "" => "Nothing before that is missing.\n".to_owned(),
            missing => format!("Missing: {missing}.\n"),
        };
        text += &match bump {
            0 => "The revision is not bumped. Clients that saw later revisions will silently miss events.\n".to_owned(),
            by => format!("The revision is bumped by {by} and the history compacted, so that clients relist.\n"),
        };
        if self.dry_run && restore.was_encrypted == Some(true) {
            text += "The cluster was encrypted, so a restore needs a master key.\n";
        }
        if members > 1 && self.snapshot.is_none() {
            let mut to = self.fixed_point(result);
            if self.fallback.allow_earlier && matches!(self.to, Some(PointInTime::Time(..))) {
                to += " --allow-earlier";
            }
            // Both defaults change as soon as the restored cluster has begun its own backup.
            to += &format!(" --bump-revision {bump} --cluster {}", plan.timeline().cluster);
            text += &format!("Restore the other members with --to {to}.\n");
        }
        text + KUBERNETES_ADVICE
    }

    /// Restores `plan` into `storage` and returns the new cluster's ID and revision.
    async fn restore_into(
        &self,
        plan: &Plan,
        spec: ClusterSpec,
        storage: &Storage,
        report: &mut Report,
    ) -> Result<(ClusterId, Revision), Failure> {
        let Plan { restore, clusters } = plan;
        let result = restore.load(storage).await?;
        let json = json!({
            "found": mark_json(Some(result.reached)),
            "to": self.fixed_point(&result),
            "bumpRevision": restore.bump,
            "sourceCluster": restore.plan.timeline().cluster.to_string(),
            "missing": result.missing,
            "encrypted": restore.was_encrypted,
            "dryRun": self.dry_run,
        });
        print(&report.fields(self.summary(restore, &result, spec.members.len()), &json));
        let cluster_id = |bump| cluster_id(&spec, &restore.plan, result.last_change, bump);
        let previous = restore.bump.saturating_sub(REVISION_BUMP.cast_unsigned());
        if self.bump_revision.is_none() && clusters.contains(&cluster_id(previous)) {
            eprintln!(
                "Warning: cluster {} was already restored from this state, and this is a new one. \
                 For a member of that cluster that has never started, pass --bump-revision \
                 {previous}.",
                cluster_id(previous)
            );
        }
        let cluster = cluster_id(restore.bump);
        let outcome = restore.finish(storage, ClusterSpec { cluster, ..spec }).await?;
        outcome.warnings.iter().for_each(|warning| eprintln!("Warning: {warning}."));
        Ok((cluster, outcome.revision))
    }

    async fn write_snapshot(
        &self,
        plan: &Plan,
        spec: ClusterSpec,
        file: &Path,
        report: &mut Report,
    ) -> Result<Revision, Failure> {
        let write_error = |error: io::Error| failed(format!("{}: {error}", file.display()));
        if file.exists() {
            return Err(write_error(io::ErrorKind::AlreadyExists.into()));
        }
        let parent = std::path::absolute(file).map_err(write_error)?.with_file_name("");
        let scratch = Scratch::new(Some(&parent))?;
        let storage = scratch.storage()?;
        let (_, revision) = self.restore_into(plan, spec, &storage, report).await?;
        let temp =
            AtomicFile::create(&scratch.path().join("snapshot"), 0o600).map_err(write_error)?;
        let save = move || {
            orrery_etcd_format::save_portable(&storage.snapshot(), &temp.file, &temp.file)
                .map(|_| temp)
        };
        let temp = off_thread(save).await.map_err(failed)?;
        temp.commit(file, IfExists::Fail, drop).map_err(write_error)?;
        Ok(revision)
    }
}

/// Derives the cluster ID from the restored state, however `--to` expressed it. Members restored to
/// different states then reject each other, and members of the old cluster.
fn cluster_id(spec: &ClusterSpec, plan: &RestorePlan, index: u64, bump: u64) -> ClusterId {
    let state = format!("{} {index} {bump}", plan.timeline().name());
    let members = spec.members.iter().map(|member| MemberId(member.id));
    ids::cluster_id(members.chain([ids::member_id(&[], &state, None)]))
}
