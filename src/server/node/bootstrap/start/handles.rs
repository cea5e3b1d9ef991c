//! Constructs the components of a member and wires them together.

use std::time::Duration;

use futures::{FutureExt, future::BoxFuture};

use crate::{
    node::{
        Ended, Node, Options,
        admin::{self, Care, Reception},
        admission::Admission,
        auth::{self, Credentials},
        bootstrap::{applied_state::Told, peer_requests::Answers},
        election::{placement::Placement, timing::Timekeeper},
        lease::{Leases, lessor::LeaseKeeper},
        membership::Membership,
        migration::{self, Clusters, Desk, Passage, PassageParts},
        peer_rpc::{leader_client::Leader, versions::Programs},
        proposal::{Proposer, pending::Replies},
        quota::Space,
        rate_limit::{self, Ledger, Throughput},
        read::Reader,
        recovery::Survivors,
        region::Regions,
        snapshot::Saver,
        status::StatusHandle,
        version::{VersionKeeper, downgrade::Downgrades, format_upgrade::FormatKeeper},
    },
    raft::Raft,
    storage::Storage,
    watch::WatchHub,
};
use base::sync::watch;

/// The handles of a member's components, and their background tasks.
pub(super) struct Handles {
    pub(super) node: Node,
    pub(super) keeper: LeaseKeeper,
    pub(super) answers: Answers,
    pub(super) placement: Placement,
    pub(super) leader: Leader,
    pub(super) timekeeper: Timekeeper,
    /// The tasks for proposals, reads, lease renewals, migrations and version monitoring.
    pub(super) work: Vec<BoxFuture<'static, ()>>,
}

impl Handles {
    pub(super) fn new(
        options: &Options,
        raft: &Raft,
        storage: &Storage,
        (watch, end): (WatchHub, watch::Sender<Option<Ended>>),
        replies: Replies,
        told: &Told,
    ) -> Handles {
        let timeout = options.request_timeout;
        let keeper = LeaseKeeper::new(raft.clone(), told.members.clone(), told.connections.clone());
        let placement = Placement::new(options, raft, &told.members, &told.account);
        let timekeeper = Timekeeper::new(options.timing, raft, &told.members, &placement);
        let survivors =
            Survivors::new(raft, storage, &told.members, options.labels.role(), end.clone());
        let programs = Programs::new(raft, &options.version, &options.formats, options.epoch);
        let ((desk, inbox), hashes) = (Desk::new(), told.hashes.clone());
        let (regions, ledger) =
            ((placement.clone(), timekeeper.clone(), survivors.clone()), Ledger::default());
        let asked = (programs.clone(), desk, ledger.clone(), Reception::default());
        let answers = Answers::new(raft.clone(), keeper.clone(), hashes, regions, asked);
        let leader = Leader::new(raft.clone(), answers.to_itself());
        let (members, limits) = (told.members.clone(), (options.settings, timeout, options.seed));
        let (proposer, proposing) =
            Proposer::new(raft.clone(), leader.clone(), replies, members, limits);
        let (state, kept) =
            ((storage.clone(), watch.clone()), (told.compactions.clone(), told.hashes.clone()));
        let (reader, reading) = Reader::new(raft.clone(), leader.clone(), state, kept, timeout);
        let credentials = credentials(options, raft, storage, told, (&proposer, &reader));
        let membership = membership(options, raft, &leader, (&proposer, &reader), &end);
        let versions = versions(options, raft, told, (&proposer, &programs));
        let space = space(options, storage, told, (&proposer, &reader));
        let (leases, renewing) = Leases::new(raft.clone(), leader.clone(), reader.clone(), timeout);
        let (passage, passing) =
            passage(raft, told, (&proposer, &reader), (&leases, &credentials), timeout);
        let formats =
            FormatKeeper { proposer: proposer.clone(), members: told.members.clone(), programs };
        let priced = priced(options, raft, told, (&proposer, &reader), &formats);
        let (throughput, pricing) = Throughput::new(priced, ledger);
        let admission = Admission::new(&credentials, &reader, &space, &passage, &throughput);
        let cared = cared(options, (raft, storage), told, (&proposer, &reader), end);
        let (care, caring) = Care::new(cared, &answers.reception);
        let node = Node {
            care,
            downgrades: Downgrades { proposer: proposer.clone(), reader: reader.clone() },
            throughput,
            formats,
            clusters: Clusters { raft: raft.clone(), leader: leader.clone() },
            passage,
            identity: options.identity,
            labels: options.labels.clone(),
            settings: options.settings,
            proposer,
            reader,
            watch,
            leases,
            regions: Regions::new(&admission, &membership, &placement),
            survivors,
            membership,
            saver: Saver::new(storage.clone(), options.state_dir.clone()),
            status: status(options, raft, storage, told),
            space,
            credentials,
            admission,
        };
        let connected = migration::run(connected(options, raft, told, &node), inbox).boxed();
        let serving = [proposing.boxed(), reading.boxed(), renewing.boxed(), passing, caring];
        let work = serving.into_iter().chain([versions, connected, pricing.boxed()]).collect();
        Handles { node, keeper, answers, placement, leader, timekeeper, work }
    }
}

fn passage(
    raft: &Raft,
    told: &Told,
    (proposer, reader): (&Proposer, &Reader),
    (leases, credentials): (&Leases, &Credentials),
    timeout: Duration,
) -> (Passage, BoxFuture<'static, ()>) {
    let (passage, passing) = Passage::new(PassageParts {
        raft: raft.clone(),
        proposer: proposer.clone(),
        reader: reader.clone(),
        leases: leases.clone(),
        credentials: credentials.clone(),
        connections: told.connections.clone(),
        timeout,
    });
    (passage, passing.boxed())
}

fn priced(
    options: &Options,
    raft: &Raft,
    told: &Told,
    (proposer, reader): (&Proposer, &Reader),
    formats: &FormatKeeper,
) -> rate_limit::Parts {
    rate_limit::Parts {
        own: options.identity.member,
        region: options.labels.region.clone(),
        raft: raft.clone(),
        proposer: proposer.clone(),
        reader: reader.clone(),
        formats: formats.clone(),
        members: told.members.clone(),
        budgets: told.budgets.clone(),
    }
}

fn cared(
    options: &Options,
    (raft, storage): (&Raft, &Storage),
    told: &Told,
    (proposer, reader): (&Proposer, &Reader),
    end: watch::Sender<Option<Ended>>,
) -> admin::Parts {
    admin::Parts {
        options: options.care.clone(),
        identity: options.identity,
        incarnation: options.incarnation,
        name: options.name.clone(),
        labels: options.labels.clone(),
        settings: options.settings,
        places: options.places.clone(),
        raft: raft.clone(),
        storage: storage.clone(),
        reader: reader.clone(),
        proposer: proposer.clone(),
        formats: options.formats.clone(),
        members: told.members.clone(),
        end,
    }
}

fn connected(options: &Options, raft: &Raft, told: &Told, node: &Node) -> migration::Parts {
    let rebuild = options.care.rebuild_source_with.clone().zip(options.care.scratch.clone());
    migration::Parts {
        rebuild: rebuild.map(|(program, dir)| migration::Rebuild { program, dir }),
        compacts: options.care.compacts,
        saver: node.saver.clone(),
        identity: options.identity,
        run: options.epoch,
        settings: options.settings,
        dir: options.state_dir.clone(),
        raft: raft.clone(),
        proposer: node.proposer.clone(),
        reader: node.reader.clone(),
        hub: node.watch.clone(),
        space: node.space.clone(),
        formats: node.formats.clone(),
        passage: node.passage.clone(),
        members: told.members.clone(),
        connections: told.connections.clone(),
    }
}

fn membership(
    options: &Options,
    raft: &Raft,
    leader: &Leader,
    (proposer, reader): (&Proposer, &Reader),
    end: &watch::Sender<Option<Ended>>,
) -> Membership {
    Membership {
        ended: end.subscribe(),
        identity: options.identity,
        raft: raft.clone(),
        leader: leader.clone(),
        proposer: proposer.clone(),
        reader: reader.clone(),
        settings: options.settings,
        timeout: options.request_timeout,
    }
}

fn status(options: &Options, raft: &Raft, storage: &Storage, told: &Told) -> StatusHandle {
    let lists = (told.members.clone(), told.alarms.clone());
    StatusHandle::new(options, raft.clone(), storage.clone(), lists)
}

/// Returns the task that monitors the cluster version.
fn versions(
    options: &Options,
    raft: &Raft,
    told: &Told,
    (proposer, programs): (&Proposer, &Programs),
) -> BoxFuture<'static, ()> {
    let versions = VersionKeeper {
        raft: raft.clone(),
        proposer: proposer.clone(),
        members: told.members.clone(),
        identity: options.identity,
        programs: programs.clone(),
        server: options.version.clone(),
        settings: options.settings,
    };
    versions.run().boxed()
}

fn space(
    options: &Options,
    storage: &Storage,
    told: &Told,
    (proposer, reader): (&Proposer, &Reader),
) -> Space {
    Space::new(
        options.identity,
        storage.clone(),
        proposer.clone(),
        reader.clone(),
        told.alarms.clone(),
        (options.settings, options.places.clone()),
    )
}

fn credentials(
    options: &Options,
    raft: &Raft,
    storage: &Storage,
    told: &Told,
    (proposer, reader): (&Proposer, &Reader),
) -> Credentials {
    Credentials::new(auth::Parts {
        options: options.credentials.clone(),
        tokens: told.authority.tokens.clone(),
        in_force: told.authority.in_force.clone(),
        storage: storage.clone(),
        raft: raft.clone(),
        proposer: proposer.clone(),
        reader: reader.clone(),
        timeout: options.request_timeout,
        members: told.members.clone(),
        own: (options.identity.member, options.incarnation),
    })
}
