//! Discovers the addresses of unreachable members through other peers.
//!
//! A member whose address has changed announces it to the peers that it can reach
//! (`peer_address.rs`). Two members that change simultaneously dial each other's old address and
//! miss each other's announcement. A third member that both can reach knows both new addresses.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::join_all;

use orrery_concurrency::watch;
use orrery_net::PeerUrl;
use orrery_proto::peer::{AddressesReply, AddressesRequest, MemberAddresses};
use orrery_raft::Raft;
use orrery_requests::peer_rpc::request;
use orrery_tables::membership::Members;
use orrery_types::MemberId;

/// Polling interval while any member is unreachable.
const INTERVAL: Duration = Duration::from_secs(1);

const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// Polls connected peers for the addresses of unreachable members, until Raft stops.
pub(crate) async fn discover_peers(raft: Raft, members: watch::Receiver<Arc<Members>>) {
    while !raft.is_stopped() {
        raft.ticks().sleep(INTERVAL).await;
        let listed: Vec<MemberId> = members.borrow().ids().collect();
        let missing = listed.iter().filter(|id| !raft.links().unreachable_for(**id).is_zero());
        let req = AddressesRequest { members: missing.map(|id| id.0).collect() };
        if req.members.is_empty() {
            continue;
        }
        let query = |id| request::call(raft.peers(), id, req.clone(), PEER_TIMEOUT);
        let replies = join_all(raft.peers().connected_members().into_iter().map(query)).await;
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

/// Returns the addresses of the requested members that this member is connected to.
pub(crate) fn handle(raft: &Raft, req: AddressesRequest) -> AddressesReply {
    let addresses = |id: u64| {
        raft.links().connected_since(MemberId(id))?;
        let urls = raft.peers().known_addresses(MemberId(id));
        Some(MemberAddresses { id, peer_urls: urls.iter().map(ToString::to_string).collect() })
    };
    AddressesReply { members: req.members.into_iter().filter_map(addresses).collect() }
}
