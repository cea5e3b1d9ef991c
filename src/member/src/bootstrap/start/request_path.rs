//! Builds the components that a client's request passes, from Raft upwards.

use futures::FutureExt;

use super::{Foundation, Jobs};
use crate::{RequestRouter, admission::Admission, bootstrap::peer_requests::PeerRequestHandler};
use orrery_migration::{MigrationRouter, RouterDeps};
use orrery_requests::{
    audit::{AuditDeps, Auditor},
    auth::{self, AuthDeps, Authenticator},
    lease::Leases,
    peer_rpc::leader_client::LeaderClient,
    proposal::{Proposer, ProposerDeps},
    quota::{Quota, QuotaDeps},
    rate_limit::{RateLimiter, RateLimiterDeps},
    read::{Reader, ReaderDeps},
    version::format_upgrade::FormatUpgrader,
};

/// The handles of the request path.
pub(super) struct RequestPath {
    pub(super) proposer: Proposer,
    pub(super) reader: Reader,
    pub(super) leases: Leases,
    pub(super) auth: Authenticator,
    pub(super) quota: Quota,
    pub(super) formats: FormatUpgrader,
    pub(super) limiter: RateLimiter,
    pub(super) router: RequestRouter,
    pub(super) admission: Admission,
}

/// Builds the request path, and adds its tasks to `jobs`.
pub(super) fn build(
    base: &Foundation,
    services: &PeerRequestHandler,
    leader: &LeaderClient,
    jobs: &mut Jobs,
) -> RequestPath {
    let Foundation { options, raft, storage, state, .. } = base;
    let timeout = options.request_timeout;

    let (proposer, task) = Proposer::new(ProposerDeps {
        raft: raft.clone(),
        leader: leader.clone(),
        pending: base.pending.clone(),
        members: state.members.clone(),
        settings: options.settings,
        timeout,
        seed: options.seed,
    });
    jobs.push(task);

    let (reader, task) = Reader::new(ReaderDeps {
        raft: raft.clone(),
        leader: leader.clone(),
        storage: storage.clone(),
        hub: base.hub.clone(),
        compactions: state.compactions.clone(),
        hashes: state.hashes.clone(),
        timeout,
    });
    jobs.push(task.boxed());

    let (leases, task) = Leases::new(raft.clone(), leader.clone(), reader.clone(), timeout);
    jobs.push(task.boxed());

    let unconfirmed = || auth::last_unconfirmed_change(&raft.log(), &options.formats);
    let auth = Authenticator::new(AuthDeps {
        options: options.credentials.clone(),
        tokens: state.auth.tokens.clone(),
        cache: state.auth.cache.clone(),
        changes: state.auth.changes.subscribe(),
        unconfirmed_change: options.is_log_converted.then(unconfirmed).flatten(),
        replayed: raft.log().state().last.map_or(0, |id| id.index),
        storage: storage.clone(),
        raft: raft.clone(),
        proposer: proposer.clone(),
        reader: reader.clone(),
        timeout,
        members: state.members.clone(),
        member: (options.identity.member, options.incarnation),
    });

    let quota = Quota::new(QuotaDeps {
        identity: options.identity,
        storage: storage.clone(),
        proposer: proposer.clone(),
        reader: reader.clone(),
        alarms: state.alarms.clone(),
        members: state.members.clone(),
        settings: options.settings,
        disk_paths: options.disk_paths.clone(),
    });

    let exposure = &options.admin.exposure;
    let (migration, task) = MigrationRouter::new(RouterDeps {
        raft: raft.clone(),
        proposer: proposer.clone(),
        reader: reader.clone(),
        leases: leases.clone(),
        auth: auth.clone(),
        connections: state.migrations.clone(),
        verifies_clients: !exposure.clients_without_tls && !exposure.clients_unverified,
        timeout,
    });
    jobs.push(task.boxed());
    let router = RequestRouter {
        proposer: proposer.clone(),
        leases: leases.clone(),
        connections: state.migrations.clone(),
        migration,
    };

    let formats = FormatUpgrader {
        proposer: proposer.clone(),
        members: state.members.clone(),
        versions: services.versions.clone(),
    };
    let deps = RateLimiterDeps {
        local_id: options.identity.member,
        region: options.labels.region.clone(),
        raft: raft.clone(),
        proposer: proposer.clone(),
        reader: reader.clone(),
        formats: formats.clone(),
        members: state.members.clone(),
        budgets: state.budgets.clone(),
    };
    let (limiter, task) = RateLimiter::new(deps, services.usage.clone());
    jobs.push(task.boxed());

    let (auditor, task) = Auditor::new(AuditDeps {
        member: options.identity.member,
        destination: options.admin.audit_log.clone(),
        members: state.members.clone(),
        storage: storage.clone(),
        reader: reader.clone(),
        compactions: state.compactions.clone(),
    });
    jobs.push(task);

    let admission = Admission::new(&auth, &reader, &quota, &router, &limiter, auditor);
    RequestPath { proposer, reader, leases, auth, quota, formats, limiter, router, admission }
}
