//! The background tasks that maintain a member and its cluster, by subject.

use std::sync::Arc;

use futures::FutureExt;

use super::{Foundation, Jobs};
use crate::{
    Node,
    bootstrap::{peer_requests::PeerRequestHandler, roles},
    election::witness,
    integrity::corruption::{CorruptionChecker, HashChecker},
    membership::{
        address_lookup,
        peer_address::AddressAnnouncer,
        publish::{MemberAttributes, publish, sync_addresses},
        reconcile,
    },
    memory::MemoryTuner,
};
use orrery_concurrency::watch;
use orrery_migration::{MigrationDeps, MigrationReceiver, RebuildConfig};
use orrery_raft_log::LogReader;
use orrery_requests::{
    Error, Freshness, lease::lessor, peer_rpc::leader_client::LeaderClient, version::VersionMonitor,
};
use orrery_tables::membership::Members;

/// Returns the tasks that publish this member, and keep Raft's configuration, the peer connections
/// and the cluster version in line with the membership list. `is_new` says that it bootstraps.
pub(super) fn membership(base: &Foundation, node: &Node, is_new: bool) -> Jobs {
    let Foundation { options, raft, state, exit, .. } = base;
    let members = &state.members;
    let attributes = MemberAttributes::new(options, is_new, exit.clone());
    let versions = VersionMonitor {
        raft: raft.clone(),
        proposer: node.proposer.clone(),
        members: members.clone(),
        identity: options.identity,
        versions: node.formats.versions.clone(),
        server: options.version.clone(),
        settings: options.settings,
    };
    vec![
        publish(node.clone(), raft.clone(), members.clone(), attributes).boxed(),
        AddressAnnouncer::new(options, &node.membership, members, exit).run().boxed(),
        sync_addresses(raft.peers().clone(), members.clone(), raft.membership().participants())
            .boxed(),
        address_lookup::discover_peers(raft.clone(), members.clone()).boxed(),
        reconcile::run(raft.clone(), members.clone()).boxed(),
        versions.run().boxed(),
    ]
}

/// Returns the tasks that manage the leader, its timing, its leases and the read mode.
pub(super) fn leadership(
    base: &Foundation,
    node: &Node,
    services: &PeerRequestHandler,
    leader: LeaderClient,
) -> Jobs {
    let Foundation { raft, state, .. } = base;
    let PeerRequestHandler { lessor, placement, tuner, .. } = services;
    vec![
        lessor::run(lessor.clone(), raft.clone()).boxed(),
        witness::run(raft.clone(), leader, placement.clone()).boxed(),
        placement.clone().run(node.proposer.clone()).boxed(),
        tuner.clone().run_failure_detector().boxed(),
        tuner.clone().run(node.proposer.clone()).boxed(),
        raft.reads().follow_read_mode(state.members.clone()),
    ]
}

/// Returns the tasks that write the store's backlog, compact it, size its caches, watch its space
/// and purge the log.
pub(super) fn storage(base: &Foundation, node: &Node, memory: Option<MemoryTuner>) -> Jobs {
    let Foundation { options, raft, storage, state, .. } = base;
    let mut jobs = vec![
        storage.backlog_task().boxed(),
        state.compactions.clone().run(storage.clone(), raft.clone()).boxed(),
        node.quota.clone().run(raft.clone()).boxed(),
        roles::retain_log(options, raft.clone(), storage.clone(), raft.log(), &node.quota),
    ];
    // Both use real time, which simulated members do not have.
    if let Some(tuner) = memory {
        jobs.push(tuner.run(raft.clone()).boxed());
        jobs.push(state.compactions.clone().measure_sizes(storage.clone(), raft.clone()).boxed());
    }
    jobs
}

/// Returns the tasks that maintain the health state, and compare the data with that of the peers.
pub(super) fn health(base: &Foundation, node: &Node, checker: HashChecker) -> Jobs {
    let Foundation { options, raft, state, .. } = base;
    let pending = base.pending.clone();
    let health = node.status.health().clone();
    let monitor = health
        .run(state.members.clone(), options.initial_members.clone(), move || pending.oldest());
    let checks = CorruptionChecker::new(
        checker,
        options.corruption,
        node.reader.clone(),
        node.proposer.clone(),
        state.alarms.clone(),
    );
    vec![
        monitor.boxed(),
        catch_up(node.clone(), raft.log(), state.members.clone(), options.incarnation)
            .map(drop)
            .boxed(),
        checks.run(raft.clone()).boxed(),
        raft.history().clone().watch_connections().boxed(),
    ]
}

/// Returns the task that runs migrations while this member leads.
pub(super) fn migration(base: &Foundation, node: &Node, requests: MigrationReceiver) -> Jobs {
    let Foundation { options, raft, state, .. } = base;
    let deps = MigrationDeps {
        rebuild: RebuildConfig::new(
            options.admin.rebuild_source_with.as_deref(),
            options.admin.scratch.as_deref(),
            options.admin.keys.as_ref(),
            options.identity.member,
        ),
        retention: options.admin.retention,
        exporter: node.exporter.clone(),
        identity: options.identity,
        run_id: options.epoch,
        settings: options.settings,
        dir: options.state_dir.clone(),
        raft: raft.clone(),
        proposer: node.proposer.clone(),
        reader: node.reader.clone(),
        hub: node.watch.clone(),
        quota: node.quota.clone(),
        formats: node.formats.clone(),
        router: node.router.migration.clone(),
        members: state.members.clone(),
        connections: state.migrations.clone(),
    };
    vec![orrery_migration::run(deps, requests)]
}

/// Tells the health monitor when this process has caught up. Returns `None` if it stops first.
async fn catch_up(
    node: Node,
    log: LogReader,
    mut members: watch::Receiver<Arc<Members>>,
    incarnation: u64,
) -> Option<()> {
    let id = node.identity.member;
    members.wait_for(|members| members.has_incarnation(id, incarnation)).await.ok()?;
    // An earlier process may have published the member, so only a read index proves anything.
    loop {
        node.status.leader().wait_for(Option::is_some).await.ok()?;
        match node.reader.wait_fresh(Freshness::Linearizable, None).await {
            Ok(()) => break,
            Err(Error::Stopped) => return None,
            Err(_) => (),
        }
    }
    // After a crash, a new member must still know that it has the cluster's users and roles.
    log.flush().await.ok()?;
    node.status.health().set_caught_up();
    Some(())
}
