//! Opens a member's store and Raft log at startup.

use std::sync::Arc;

use tracing::warn;

use super::Options;
use crate::{
    membership::Members,
    node::{
        bootstrap::{metered_fs::MeteredFiles, roles},
        recovery,
    },
    raft::StartError,
    state_machine::StateMachine,
    storage::{self, Format, Storage},
    watch::WatchHub,
};
use base::{
    log::{Log, Meter, Writer},
    proto::etcdserverpb::Member,
    telemetry::METERS,
    types::{LogId, Version},
};

/// The open store and Raft log of a member.
pub(super) struct Opened {
    pub(super) storage: Storage,
    pub(super) log: Log,
    pub(super) writer: Writer,
    pub(super) meter: Meter,
    pub(super) hub: WatchHub,
    /// Non-empty only on the first start of a member that bootstraps a cluster.
    pub(super) founders: Vec<Member>,
}

impl Opened {
    pub(super) fn open(options: &Options) -> Result<Opened, StartError> {
        let storage = open_state(options)?.limited_to(roles::scope(options));
        storage::observe_writes(|took| METERS.disk.commit.observe(took));
        let members = Members::read(&storage.snapshot())?;
        refuse_older(&options.version, members.versions.cluster)?;
        roles::check(options, &members)?;
        if let Some(request) = &options.force_new_cluster {
            recovery::force(options, &storage, request)?;
        }
        let files = Arc::new(MeteredFiles(options.files.clone()));
        let (log, writer) = Log::open(files, options.log.clone())?;
        let is_new = log.state().last.is_none() && storage.durable().is_none();
        let founders = if is_new { options.founders.clone() } else { Vec::new() };
        let head = StateMachine::open(storage.clone())?.revision();
        let hub = WatchHub::new(storage.clone(), head);
        let meter = log.meter();
        Ok(Opened { storage, log, writer, meter, hub, founders })
    }
}

/// Opens the store. A data directory copied from a running member may lack some store files. In
/// that case, opens an earlier consistent state if the log has all later entries, which are then
/// replayed as after a crash.
fn open_state(options: &Options) -> Result<Storage, StartError> {
    let Some(dir) = &options.state_dir else { return Ok(Storage::open(storage::Place::Memory)?) };
    let format = Format::of(options.settings.store_format).unwrap_or(Format::NEWEST);
    let refused = match Storage::open_as(storage::Place::Directory(dir), format) {
        Ok(storage) => return Ok(storage),
        Err(refused) => refused,
    };
    let Ok((log, _)) = Log::open(options.files.clone(), options.log.clone()) else {
        return Err(refused.into());
    };
    let purged = log.state().purged;
    drop(log);
    let in_log = |applied: LogId| purged.is_none_or(|purged| purged.index <= applied.index);
    match Storage::open_earlier(dir, format, in_log) {
        Ok(storage) => {
            let applied = storage.durable().map_or(0, |id| id.index);
            warn!(%refused, applied, "state lacks files; replaying the log from an earlier state");
            Ok(storage)
        }
        Err(_) => Err(refused.into()),
    }
}

/// Rejects a binary older than the cluster version, whose data it may not understand.
fn refuse_older(server: &str, cluster: Option<Version>) -> Result<(), StartError> {
    match cluster {
        Some(cluster) if Version::parse(server).is_some_and(|server| server < cluster) => {
            Err(StartError::OlderThanCluster { server: server.to_owned(), cluster })
        }
        Some(_) | None => Ok(()),
    }
}
