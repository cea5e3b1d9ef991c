//! `--adopt-etcd-data`: takes over an etcd data directory in place, keeping the member and cluster
//! IDs.
//!
//! etcd's files are moved aside first, so that its log stops growing. The members then elect the
//! one with the most up-to-date log in a majority, which therefore holds every acknowledged write
//! (`choice.rs`). The winner imports its files; the others start empty and receive the state
//! through Raft. Every step can be interrupted and resumes at the next start.

mod etcd_files;
mod selection;

use std::{collections::BTreeSet, fs, io, path::Path, time::Duration};

use anyhow::Context;
use futures::future::join_all;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

pub(super) use etcd_files::{is_adopted, set_aside, wal_dir};

use self::selection::Next;
use super::identity::Reach;
use crate::{
    config::Config,
    etcd_format::{self, LeftBehind, Membership, Origin, Restored, Source},
    raft::{
        self,
        transport::{Claim, Stand, fetch_claim, tell_claim},
    },
    storage::{Format, Place, Storage, off_thread},
};
use base::{
    data_dir::DataDir,
    network::PeerUrl,
    sync::watch,
    types::{Identity, MemberId},
};

/// Interval between polls of the other members.
const ROUND: Duration = Duration::from_millis(100);

/// Interval between log messages that list the missing members.
const TELLING: Duration = Duration::from_secs(10);

/// Returns once this member has imported the state or knows that another member has won.
pub(super) async fn adopt(
    config: &Config,
    data_dir: &DataDir,
    reach: &Reach,
) -> anyhow::Result<Identity> {
    let left = etcd_files::left_behind(config);
    let (read, max_learners) = (left.clone(), config.settings.max_learners.cast_unsigned());
    let membership = off_thread(move || read.membership(max_learners)).await?;
    let (identity, dir) = (membership.identity, data_dir.path());
    let own = Claim { member: identity.member.0, last: membership.last, stand: Stand::Undecided };
    let claim = watch::Sender::new(etcd_files::claim(dir)?.unwrap_or(own));
    etcd_files::put_claim(dir, *claim.borrow())?;
    let (term, index) = membership.last;
    info!(member = %identity.member, cluster = %identity.cluster, term, index, "adopting etcd's data");
    if membership.has_v2_keys {
        warn!("etcd v2 API keys are not adopted; they remain in etcd's files");
    }

    let told = || *claim.borrow();
    let mut telling = Vec::new();
    for listen in &config.peers.listen {
        let url: PeerUrl = listen.url.as_str().parse().context("--listen-peer-urls")?;
        let bound = reach.network.bind(&url.address).await;
        let listener = bound.with_context(|| format!("--listen-peer-urls={url}: cannot listen"))?;
        let tls = reach.tls.as_ref().filter(|_| url.tls);
        telling.push(tell_claim(listener, tls, identity.cluster, &told));
    }
    let adopting = async {
        if choose(config, dir, &membership, reach, &claim).await? {
            import(config, data_dir, left, &membership).await?;
        } else {
            info!("another member's data was adopted; this member will replicate it");
        }
        Ok(identity)
    };
    tokio::select! {
        adopted = adopting => {
            info!(command = etcd_files::way_back(config, &membership), "to go back to etcd, run this");
            adopted
        }
        _ = join_all(telling), if !config.peers.listen.is_empty() => unreachable!("claim servers never exit"),
    }
}

/// Runs the election and returns whether this member's data was chosen.
async fn choose(
    config: &Config,
    dir: &Path,
    membership: &Membership,
    reach: &Reach,
    claim: &watch::Sender<Claim>,
) -> anyhow::Result<bool> {
    let Membership { identity, members, .. } = membership;
    let voters: Vec<u64> = members.iter().filter(|it| !it.is_learner).map(|it| it.id).collect();
    let others = members.iter().filter(|member| member.id != identity.member.0);
    // A member that was down for a long time may know the current members only from its flags.
    let flagged = config.founding.members.iter().filter(|(name, _)| *name != config.name);
    let flagged = flagged.flat_map(|(_, urls)| urls).map(ToString::to_string);
    let urls: BTreeSet<String> =
        others.flat_map(|it| it.peer_ur_ls.clone()).chain(flagged).collect();
    let urls: Vec<PeerUrl> = urls.iter().filter_map(|url| url.parse().ok()).collect();
    let mut told = Instant::now();
    loop {
        let ask = |url| fetch_claim(&*reach.network, reach.tls.as_ref(), (identity.cluster, url));
        let claims: Vec<Claim> =
            join_all(urls.iter().map(ask)).await.into_iter().flatten().collect();
        let own = *claim.borrow();
        let next = match config.settings.force_new_cluster {
            true => Next::Import,
            false => selection::next(own, &claims, &voters),
        };
        let stand = match next {
            Next::Copy => return Ok(false),
            Next::Import => Stand::Won,
            Next::BeFor(member) => Stand::For(member),
            Next::Wait => own.stand,
        };
        if stand != own.stand {
            // Persist the vote before publishing it.
            etcd_files::put_claim(dir, Claim { stand, ..own })?;
            claim.send_replace(Claim { stand, ..own });
        }
        if next == Next::Import {
            return Ok(true);
        }
        if told.elapsed() >= TELLING {
            let is_there = |id| id == own.member || claims.iter().any(|claim| claim.member == id);
            // A member that has never started has no name.
            let missing = members.iter().filter(|it| !is_there(it.id)).map(|it| match &*it.name {
                "" => it.peer_ur_ls.join(","),
                name => name.to_owned(),
            });
            let missing = missing.collect::<Vec<_>>().join(",");
            warn!(missing, "waiting for more members to be started with --adopt-etcd-data");
            told = Instant::now();
        }
        sleep(ROUND).await;
    }
}

async fn import(
    config: &Config,
    data_dir: &DataDir,
    left: LeftBehind,
    membership: &Membership,
) -> anyhow::Result<()> {
    let (state, members) = (data_dir.state(), membership.members.clone());
    let voters = members.iter().filter(|it| !it.is_learner).map(|it| MemberId(it.id));
    let restored = Restored {
        cluster: membership.identity.cluster,
        membership: raft::founding_membership(voters),
        members,
        origin: Origin::Adoption { removed: membership.removed.clone() },
    };
    let format = Format::of(config.settings.store_format).unwrap_or(Format::NEWEST);
    let settled = off_thread(move || {
        // Remove the leftovers of an interrupted import.
        match fs::remove_dir_all(&state) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
            Ok(()) | Err(_) => {}
        }
        let storage = Storage::open_as(Place::Directory(&state), format)?;
        etcd_format::restore(Source::DataDir(&left), &storage, None, &restored, &mut |_, _| ())
    });
    let revision = settled.await.context("--adopt-etcd-data")?.revision.get();
    info!(revision, "adopted this member's etcd data");
    Ok(())
}
