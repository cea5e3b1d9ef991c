//! Builds the components that answer other members. They come first, because a leader sends its
//! own requests through the same handler.

use std::sync::Arc;

use futures::FutureExt;

use super::Foundation;
use crate::{
    admin::AdminRpcHandler,
    bootstrap::{
        peer_requests::PeerRequestHandler,
        peers::{delayed_reply, handle_request},
    },
    election::{placement::Placement, timing::ElectionTimeoutTuner},
    membership::{peer_address::PeerAddressResolver, publish::set_addresses},
    recovery::QuorumRecovery,
};
use orrery_migration::MigrationSender;
use orrery_raft::{RaftHandler, RaftService, transport::BoundListener};
use orrery_requests::{
    health::HealthMonitor, lease::lessor::Lessor, peer_rpc::versions::PeerVersions,
    proposal::handler::ProposalHandler, rate_limit::LocalUsage, version::VersionInfo,
};

/// Returns the handler of peer requests, which holds these components.
pub(super) fn build(base: &Foundation, migration: MigrationSender) -> PeerRequestHandler {
    let Foundation { options, raft, storage, state, exit, .. } = base;
    let health = HealthMonitor::new(raft, options.epoch);
    let placement = Placement::new(options, raft, &health, &state.members, &state.policy);
    let versions = PeerVersions::new(raft, &options.version, &options.formats, options.epoch);
    PeerRequestHandler {
        raft: raft.clone(),
        participants: raft.membership().participants(),
        lessor: Lessor::new(raft.clone(), state.members.clone(), state.migrations.clone()),
        hashes: state.hashes.clone(),
        tuner: ElectionTimeoutTuner::new(options.timing, raft, &state.members, &placement),
        placement,
        recovery: QuorumRecovery::new(raft, storage, &state.members, options, exit.clone()),
        proposals: Arc::new(ProposalHandler::new(raft.clone())),
        resolver: PeerAddressResolver::new(raft, &versions),
        versions,
        migration,
        usage: LocalUsage::default(),
        health,
        admin: AdminRpcHandler::default(),
    }
}

/// Starts serving peer requests, and registers the addresses of the initial members.
pub(super) fn serve(
    base: &Foundation,
    listeners: Vec<BoundListener>,
    incoming: RaftService,
    handler: &PeerRequestHandler,
) {
    let version = base.options.version.clone();
    let admin = handler.admin.clone();
    let recovery = handler.recovery.clone();
    let handler = Arc::new(handler.clone());
    let service = Arc::new(RaftHandler {
        incoming,
        call: Box::new(move |from, request| handle_request(handler.clone(), from, request).boxed()),
        delayed_reply: delayed_reply(),
        join: Box::new(move |req| {
            let admin = admin.clone();
            async move { admin.join(req).await }.boxed()
        }),
        members: base.state.members.clone(),
        initial_members: base.options.initial_members.clone(),
        forced_history: Box::new(move || recovery.forced_history()),
        version: Box::new(move |versions| VersionInfo::new(&version, versions).json()),
    });
    let peers = base.raft.peers();
    listeners.into_iter().for_each(|listener| peers.serve(listener, service.clone()));
    base.options.initial_members.iter().for_each(|member| set_addresses(peers, member));
}
