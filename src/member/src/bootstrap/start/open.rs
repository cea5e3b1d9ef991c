//! Opens a member's store and Raft log at startup.

use std::sync::Arc;

use tracing::warn;

use super::Options;
use crate::{
    bootstrap::{metered_fs::MeteredFileSystem, roles},
    memory::MemoryTuner,
    recovery,
};
use orrery_proto::etcdserverpb::Member;
use orrery_raft::StartError;
use orrery_raft_log::{Log, Writer};
use orrery_state_machine::StateMachine;
use orrery_storage::Storage;
use orrery_tables::membership::Members;
use orrery_telemetry::METRICS;
use orrery_types::{LogId, Version};
use orrery_watch_hub::WatchHub;

/// The open store and Raft log of a member.
pub(super) struct OpenedStorage {
    pub(super) storage: Storage,
    pub(super) log: Log,
    pub(super) writer: Writer,
    pub(super) hub: WatchHub,
    pub(super) memory: Option<MemoryTuner>,
    /// Non-empty only on the first start of a member that bootstraps a cluster.
    pub(super) initial_members: Vec<Member>,
}

impl OpenedStorage {
    pub(super) fn open(options: &Options) -> Result<OpenedStorage, StartError> {
        if options.force_new_cluster.is_some() {
            Log::accept_lost_segments(options.files.clone(), &options.log)?;
        }
        let storage = open_state(options)?.with_scope(roles::scope(options));
        orrery_storage::observe_writes(|took| METRICS.disk.commit.observe(took));
        let members = Members::read(&storage.snapshot())?;
        check_version(&options.version, members.versions.cluster)?;
        roles::check(options, &members)?;
        if let Some(request) = &options.force_new_cluster {
            recovery::force_new_cluster(options, &storage, request)?;
        }
        // A store that was never flushed is empty, and the log had all of its data.
        let is_unflushed = options.had_store && storage.durable().is_none();
        let needs_log = orrery_raft::needs_log(storage.durable())
            || is_unflushed && options.force_new_cluster.is_none();
        if needs_log && Log::is_absent(&*options.files, &options.log) {
            return Err(StartError::LogMissing(options.log.dir.clone()));
        }
        let files = Arc::new(MeteredFileSystem(options.files.clone()));
        let (log, writer) = Log::open(files, options.log.clone()).map_err(|error| match error {
            orrery_raft_log::Error::SegmentLost { file } => StartError::LogMissing(file),
            error => error.into(),
        })?;
        if !log.can_replay_after(storage.durable())? {
            return Err(StartError::StoreMissing(options.state_dir.clone().unwrap_or_default()));
        }
        let is_new = log.state().last.is_none() && storage.durable().is_none();
        let initial_members = if is_new { options.initial_members.clone() } else { Vec::new() };
        let head = StateMachine::open(storage.clone())?.revision();
        let hub = WatchHub::new(storage.clone(), head);
        let memory = MemoryTuner::start(options, &storage, &log.reader());
        Ok(OpenedStorage { storage, log, writer, hub, memory, initial_members })
    }
}

/// Opens the store. A data directory copied from a running member may lack some store files. In
/// that case, opens an earlier consistent state if the log has all later entries, which are then
/// replayed as after a crash.
fn open_state(options: &Options) -> Result<Storage, StartError> {
    let Some(dir) = &options.state_dir else {
        return Ok(Storage::open(orrery_storage::Location::Memory)?);
    };
    let location = orrery_storage::Location::WithKeys(dir, &options.log.keys);
    let err = match Storage::open(location) {
        Ok(storage) => return Ok(storage),
        Err(err) => err,
    };
    // Opening it would create an empty log, which appears to have purged nothing. Only a forced
    // start accepts that loss.
    if options.force_new_cluster.is_none() && Log::is_absent(&*options.files, &options.log) {
        return Err(err.into());
    }
    let Ok((log, _)) = Log::open(options.files.clone(), options.log.clone()) else {
        return Err(err.into());
    };
    let purged = log.state().purged;
    drop(log);
    let in_log = |applied: LogId| purged.is_none_or(|purged| purged.index <= applied.index);
    match Storage::open_partial(location, in_log) {
        Ok(storage) => {
            let applied = storage.durable().map_or(0, |id| id.index);
            warn!(
                refused = %err, applied,
                "state lacks files; replaying the log from an earlier state"
            );
            Ok(storage)
        }
        Err(_) => Err(err.into()),
    }
}

/// Rejects a binary older than the cluster version, whose data it may not understand.
fn check_version(server: &str, cluster: Option<Version>) -> Result<(), StartError> {
    match cluster {
        Some(cluster) if Version::parse(server).is_some_and(|server| server < cluster) => {
            Err(StartError::OlderThanCluster { server: server.to_owned(), cluster })
        }
        Some(_) | None => Ok(()),
    }
}
