//! `--adopt-etcd-data`: going on in the data directory of an etcd, as the same member of the same
//! cluster.
//!
//! First etcd's files are set aside, so that its log grows no more. The members then choose the one
//! whose log goes furthest among a majority, which therefore has all that was acknowledged
//! (`choice.rs`). That one imports its files; the others start empty, and Raft sends them the
//! state. Each step can be interrupted, and is taken up again at the next start.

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

/// Time between two rounds of asking the other members.
const ROUND: Duration = Duration::from_millis(100);

/// How often the log says who is waited for.
const TELLING: Duration = Duration::from_secs(10);

/// Returns once this member has the state, or knows that another one has.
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
        warn!("etcd has keys of the v2 API, which are not adopted; they stay in etcd's files");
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
            info!("the data of another member is adopted; this one copies it");
        }
        Ok(identity)
    };
    tokio::select! {
        adopted = adopting => {
            info!(command = etcd_files::way_back(config, &membership), "to go back to etcd, run this");
            adopted
        }
        _ = join_all(telling), if !config.peers.listen.is_empty() => unreachable!("they tell for ever"),
    }
}

/// Whether this member's data is the one that the cluster goes on with.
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
    // A member that was down for long may know none of today's members but by its flags.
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
            // On disk before anybody hears of it.
            etcd_files::put_claim(dir, Claim { stand, ..own })?;
            claim.send_replace(Claim { stand, ..own });
        }
        if next == Next::Import {
            return Ok(true);
        }
        if told.elapsed() >= TELLING {
            let is_there = |id| id == own.member || claims.iter().any(|claim| claim.member == id);
            // One that has never started has no name.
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
        // What an interrupted import has left.
        match fs::remove_dir_all(&state) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
            Ok(()) | Err(_) => {}
        }
        let storage = Storage::open_as(Place::Directory(&state), format)?;
        etcd_format::restore(Source::DataDir(&left), &storage, None, &restored, &mut |_, _| ())
    });
    let revision = settled.await.context("--adopt-etcd-data")?.revision.get();
    info!(revision, "the data of this member is adopted");
    Ok(())
}
