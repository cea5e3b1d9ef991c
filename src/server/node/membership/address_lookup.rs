//! Asks other members for the addresses of members that can't be reached.
//!
//! A member that has moved announces its new address to those that it can reach (`whereabouts.rs`).
//! Two members that move at the same time dial each other's old address, and neither gets the
//! other's announcement. A third member that both reach knows both new addresses.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::time::sleep;

use crate::{membership::Members, node::peer_rpc::request, raft::Raft};
use base::{
    network::PeerUrl,
    proto::peer::{AddressesAsked, AddressesReply, MemberAddresses},
    sync::watch,
    types::MemberId,
};

/// The time between two rounds of questions, while a member can't be reached.
const INTERVAL: Duration = Duration::from_secs(1);

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs until Raft has ended.
pub(crate) async fn look_for_members(raft: Raft, members: watch::Receiver<Arc<Members>>) {
    while !raft.is_stopped() {
        sleep(INTERVAL).await;
        let listed: Vec<MemberId> = members.borrow().ids().collect();
        let missing = listed.iter().filter(|id| !raft.silent_for(**id).is_zero());
        let asked = AddressesAsked { members: missing.map(|id| id.0).collect() };
        if asked.members.is_empty() {
            continue;
        }
        let ask = |id| request::ask(raft.peers(), id, asked.clone(), ANSWER_TIMEOUT);
        // Earlier releases fail at the question, and add nothing.
        let replies = join_all(raft.peers().connected_members().into_iter().map(ask)).await;
        let mut reported: BTreeMap<u64, Vec<PeerUrl>> = BTreeMap::new();
        for member in replies.into_iter().flatten().flat_map(|reply| reply.members) {
            let urls = reported.entry(member.id).or_default();
            for url in member.peer_urls.iter().filter_map(|url| url.parse().ok()) {
                if !urls.contains(&url) {
                    urls.push(url);
                }
            }
        }
        for (id, urls) in reported {
            raft.peers().set_reported_addresses(MemberId(id), urls);
        }
    }
}

/// The addresses of those of the members that this one is connected to.
pub(crate) fn answer(raft: &Raft, asked: AddressesAsked) -> AddressesReply {
    let addresses = |id: u64| {
        raft.connected_since(MemberId(id))?;
        let urls = raft.peers().known_addresses(MemberId(id));
        Some(MemberAddresses { id, peer_urls: urls.iter().map(ToString::to_string).collect() })
    };
    AddressesReply { members: asked.members.into_iter().filter_map(addresses).collect() }
}
