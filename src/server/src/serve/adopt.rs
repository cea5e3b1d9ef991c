//! `--adopt-etcd-data`: takes over an etcd data directory in place, keeping the member and cluster
//! IDs.
//!
//! etcd's files are moved aside first, so that its log stops growing. The members then elect the
//! one with the most up-to-date log in a majority, which therefore holds every acknowledged write
//! (`selection.rs`). The winner imports its files; the others start empty and receive the state
//! through Raft. Every step can be interrupted and resumes at the next start.

mod etcd_files;
mod selection;

use std::{collections::BTreeSet, fs, path::Path, time::Duration};

use anyhow::Context;
use futures::future::join_all;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

pub(super) use etcd_files::{preserve_etcd_files, wal_dir};
pub(super) use orrery_data_dir::is_adopted;

use self::selection::Action;
use super::peer_dialer::PeerDialer;
use crate::config::Config;
use orrery_concurrency::watch;
use orrery_data_dir::DataDir;
use orrery_etcd_format::{ClusterSpec, EtcdDataDir, Membership, Origin, Source};
use orrery_net::PeerUrl;
use orrery_raft::transport::{AdoptionVote, Claim, fetch_claim, serve_claim};
use orrery_storage::{Location, Storage, off_thread};
use orrery_types::{Identity, MemberId};

/// Interval between polls of the other members.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Interval between log messages that list the missing members.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Returns once this member has imported the state or knows that another member has won.
pub(super) async fn adopt(
    config: &Config,
    data_dir: &DataDir,
    dialer: &PeerDialer,
) -> anyhow::Result<Identity> {
    let etcd = etcd_files::etcd_data_dir(config);
    let source = etcd.clone();
    let max_learners = config.settings.max_learners.cast_unsigned();
    let membership = off_thread(move || source.membership(max_learners)).await?;
    let identity = membership.identity;
    let dir = data_dir.member();
    let own =
        Claim { member: identity.member.0, last: membership.last, stand: AdoptionVote::Undecided };
    let claim = watch::Sender::new(etcd_files::load_claim(dir)?.unwrap_or(own));
    etcd_files::save_claim(dir, *claim.borrow())?;
    let (term, index) = membership.last;
    info!(member = %identity.member, cluster = %identity.cluster, term, index, "adopting etcd's data");
    if membership.has_v2_keys {
        warn!("etcd v2 API keys are not adopted; they remain in etcd's files");
    }

    let current = || *claim.borrow();
    let mut servers = Vec::new();
    for listen in &config.peers.listen {
        let url: PeerUrl = listen.url.as_str().parse().context("--listen-peer-urls")?;
        let bound = dialer.network.bind(&url.address).await;
        let listener = bound.with_context(|| format!("--listen-peer-urls={url}: cannot listen"))?;
        let tls = dialer.tls.as_ref().filter(|_| url.tls);
        servers.push(serve_claim(listener, tls, identity.cluster, &current));
    }
    let adopting = async {
        if elect(config, dir, &membership, dialer, &claim).await? {
            import(data_dir, etcd, &membership).await?;
        } else {
            info!("another member's data was adopted; this member will replicate it");
        }
        Ok(identity)
    };
    tokio::select! {
        adopted = adopting => {
            info!(command = etcd_files::rollback_command(config, &membership), "to go back to etcd, run this");
            adopted
        }
        _ = join_all(servers), if !config.peers.listen.is_empty() => unreachable!("claim servers never exit"),
    }
}

/// Runs the election and returns whether this member's data was chosen.
async fn elect(
    config: &Config,
    dir: &Path,
    membership: &Membership,
    dialer: &PeerDialer,
    claim: &watch::Sender<Claim>,
) -> anyhow::Result<bool> {
    let Membership { identity, members, .. } = membership;
    let voters: Vec<u64> = members.iter().filter(|m| !m.is_learner).map(|m| m.id).collect();
    let others = members.iter().filter(|member| member.id != identity.member.0);
    // A member that was down for a long time may know the current members only from its flags.
    let configured = config.initial.members.iter().filter(|(name, _)| *name != config.name);
    let configured = configured.flat_map(|(_, urls)| urls).map(ToString::to_string);
    let urls: BTreeSet<String> =
        others.flat_map(|member| member.peer_ur_ls.clone()).chain(configured).collect();
    let urls: Vec<PeerUrl> = urls.iter().filter_map(|url| url.parse().ok()).collect();
    let mut last_log = Instant::now();
    loop {
        let fetch = |url| fetch_claim(&*dialer.network, dialer.tls.as_ref(), identity.cluster, url);
        let claims: Vec<Claim> =
            join_all(urls.iter().map(fetch)).await.into_iter().flatten().collect();
        let own = *claim.borrow();
        let next = if config.settings.force_new_cluster {
            Action::Import
        } else {
            selection::next(own, &claims, &voters)
        };
        let vote = match next {
            Action::Copy => return Ok(false),
            Action::Import => AdoptionVote::Won,
            Action::VoteFor(member) => AdoptionVote::For(member),
            Action::Wait => own.stand,
        };
        if vote != own.stand {
            // Persist the vote before publishing it.
            etcd_files::save_claim(dir, Claim { stand: vote, ..own })?;
            claim.send_replace(Claim { stand: vote, ..own });
        }
        if next == Action::Import {
            return Ok(true);
        }
        if last_log.elapsed() >= LOG_INTERVAL {
            let is_up = |id| id == own.member || claims.iter().any(|claim| claim.member == id);
            // A member that has never started has no name.
            let missing = members.iter().filter(|m| !is_up(m.id)).map(|m| match &*m.name {
                "" => m.peer_ur_ls.join(","),
                name => name.to_owned(),
            });
            let missing = missing.collect::<Vec<_>>().join(",");
            warn!(missing, "waiting for more members to be started with --adopt-etcd-data");
            last_log = Instant::now();
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn import(
    data_dir: &DataDir,
    etcd: EtcdDataDir,
    membership: &Membership,
) -> anyhow::Result<()> {
    let state = data_dir.state();
    let members = membership.members.clone();
    let voters = members.iter().filter(|m| !m.is_learner).map(|m| MemberId(m.id));
    let spec = ClusterSpec {
        cluster: membership.identity.cluster,
        membership: orrery_raft::initial_membership(voters),
        members,
        origin: Origin::Adoption { removed: membership.removed.clone() },
    };
    let keys = data_dir.keys().clone();
    let imported = off_thread(move || {
        // Remove the leftovers of an interrupted import.
        orrery_fs::ignore_not_found(fs::remove_dir_all(&state))?;
        let storage = Storage::open(Location::WithKeys(&state, &keys))?;
        orrery_etcd_format::restore(Source::DataDir(&etcd), &storage, None, &spec, &mut |_, _| ())
    });
    let revision = imported.await.context("--adopt-etcd-data")?.revision.get();
    info!(revision, "adopted this member's etcd data");
    Ok(())
}
