//! `orrery history`: shows each version of a key as a diff against the previous one.

pub(crate) mod blame;
pub(crate) mod changes;
pub(crate) mod diff;
pub(crate) mod reader;
pub(crate) mod scope;
pub(crate) mod undo;
mod versions;

use bytes::Bytes;
use clap::Args;
use serde_json::json;

use diff::{indent, lines};
use orrery_backup::{ReplayRange, RestoreTarget};
use orrery_cli::{
    Output,
    failure::{Failure, failed},
    print,
    report::Report,
};
use orrery_proto::{audit::AuditRecord, care::KeyVersion, mark::format_time};
use orrery_restore::point_in_time::{PointInTime, parse_point};
use orrery_state_machine::ApplyResult;
use reader::{Cluster, RestoredState, Sources, State, StateResolver};
use versions::{VersionReader, Versions};

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    output: Output,

    // The ID `key` is taken by `--key`, the client TLS key.
    /// Key whose history to show.
    #[arg(id = "KEY", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    key: String,

    /// Show versions since a revision, a time such as 2026-12-20T14:03:07Z, or an age such as 10m.
    /// Compacted versions are read from the backup [default: all versions in the cluster].
    #[arg(long, value_name = "REV|TIME", value_parser = parse_point)]
    since: Option<PointInTime>,

    #[command(flatten)]
    sources: Sources,
}

impl Arguments {
    pub(crate) async fn run(self) -> Result<String, Failure> {
        let cluster = self.sources.connect().await?;
        let key = Bytes::from(self.key.clone());
        let mut reader = VersionReader::new(&cluster, key.clone());
        let (mut versions, compact_rev) = reader.all().await?;
        let (mut text, mut older) = (String::new(), None);
        if let Some(start) = self.start_state(&cluster, compact_rev).await? {
            let current = start.get(&key).await?;
            let first = current.as_ref().map_or(start.revision() + 1, |kv| kv.mod_revision);
            if let Some((revision, version)) = versions.range(..first).next_back() {
                older = reader.complete(*revision, version.clone()).await?.kv;
            }
            versions = versions.split_off(&first);
            if let Some(kv) = current {
                versions.entry(first).or_insert(KeyVersion { kv: Some(kv), ..Default::default() });
            }
            if let State::Restored(mut restored) = start {
                let replayed = replay_versions(&mut restored, &key, compact_rev).await;
                versions.extend(replayed.map_err(failed)?);
                let rows = restored.restoration.storage().snapshot();
                for (revision, version) in versions.iter_mut().filter(|(_, v)| v.record.is_none()) {
                    version.record = orrery_audit::origin(&rows, *revision).map_err(failed)?;
                }
            }
        } else if compact_rev > 0 && !versions.is_empty() {
            text = format!(
                "History before revision {compact_rev} is compacted; use --since to read it from a backup.\n"
            );
        }
        if versions.is_empty() {
            text += &format!("There is no key {}.\n", orrery_values::quote(&key));
            if compact_rev > 0 && self.since.is_none() {
                text += &format!(
                    "If it was deleted before revision {compact_rev}, --since finds it in a backup.\n"
                );
            }
        }
        let (key, mut report) = (orrery_values::key(&key), Report::new(self.output.format));
        print(&report.fields(text, &json!({ "key": key, "compactRevision": compact_rev })));
        print(&report.list("versions"));
        for (revision, version) in versions {
            let version = reader.complete(revision, version).await?;
            let kv = version.kv.as_ref().filter(|kv| kv.version > 0);
            let lines = lines(
                &kv.map(|kv| orrery_values::version_diff(older.as_ref(), kv)).unwrap_or_default(),
            );
            let json = || {
                json!({
                    "revision": revision,
                    "time": (version.unix_ms > 0).then(|| format_time(version.unix_ms)),
                    "version": kv.map_or(0, |kv| kv.version),
                    "deleted": kv.is_none(),
                    "difference": lines,
                    "origin": version.record.as_ref().map(AuditRecord::to_json),
                })
            };
            print(&report.item(format!("{version}\n{}", indent(&lines)), json));
            older = kv.cloned();
        }
        Ok(String::new())
    }

    /// Resolves `--since`. `None` means all versions in the cluster.
    async fn start_state<'a>(
        &'a self,
        cluster: &'a Cluster,
        compact_rev: i64,
    ) -> Result<Option<State<'a>>, Failure> {
        let Some(since) = self.since else { return Ok(None) };
        let resolver = StateResolver::new(cluster, &self.key, &self.sources).await?;
        match resolver.state(Some(since)).await {
            // Nothing is compacted, so no version can be missing.
            Err(_) if compact_rev == 0 && resolver.predates_time_index(since).await => {
                eprintln!(
                    "Warning: that time predates the cluster's time index; showing all versions."
                );
                Ok(None)
            }
            state => state.map(Some),
        }
    }
}

/// Replays the backup from a restored state to the compact revision and returns the key's versions.
async fn replay_versions(
    restored: &mut RestoredState,
    key: &Bytes,
    compact_rev: i64,
) -> Result<Versions, orrery_backup::Error> {
    let (timeline, mut versions) = (&restored.timeline, Versions::new());
    let from = restored.restoration.reached;
    let target = RestoreTarget::Revision(compact_rev.max(from.revision));
    let range = ReplayRange::find(timeline, from, target).await?;
    let mut on_apply = |applied: &ApplyResult, unix_ms| {
        let changed = applied.events.iter().filter_map(|event| event.into_owned().kv);
        for kv in changed.filter(|kv| kv.key == key) {
            versions.insert(kv.mod_revision, KeyVersion { kv: Some(kv), unix_ms, record: None });
        }
    };
    restored.restoration.replay(&range, &mut |_| (), &mut on_apply).await?;
    Ok(versions)
}
