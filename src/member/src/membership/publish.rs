//! Bootstraps a new cluster, publishes this member's attributes, and keeps the transport's peer
//! addresses in sync with the membership list.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tracing::{debug, warn};

use crate::{ExitReason, Node, Options};
use orrery_concurrency::watch;
use orrery_proto::{
    command::{Bootstrap, MemberPublish, command::Operation},
    etcdserverpb::Member,
};
use orrery_raft::{Peers, Raft};
use orrery_requests::Error;
use orrery_state_machine::Rejection;
use orrery_tables::membership::{self, Labels, Members};
use orrery_types::MemberId;

/// The attributes that a member publishes to the cluster.
pub(crate) struct MemberAttributes {
    /// From the flags. Empty for a member that joined an existing cluster.
    initial_members: Vec<Member>,
    /// True on this member's first start.
    is_new: bool,
    name: String,
    client_urls: Vec<String>,
    labels: Labels,
    incarnation: u64,
    /// Signalled if the cluster rejects this member's role.
    exit: watch::Sender<Option<ExitReason>>,
}

impl MemberAttributes {
    pub(crate) fn new(
        options: &Options,
        is_new: bool,
        exit: watch::Sender<Option<ExitReason>>,
    ) -> MemberAttributes {
        MemberAttributes {
            initial_members: options.initial_members.clone(),
            is_new,
            name: options.name.clone(),
            client_urls: options.client_urls.clone(),
            labels: options.labels.clone(),
            incarnation: options.incarnation,
            exit,
        }
    }
}

/// Delay before a failed proposal is retried.
const PUBLISH_RETRY: Duration = Duration::from_millis(100);

/// Bootstraps the cluster if it is new, then publishes this member's name, client URLs, region,
/// zone and role.
pub(crate) async fn publish(
    node: Node,
    raft: Raft,
    mut members: watch::Receiver<Arc<Members>>,
    attrs: MemberAttributes,
) {
    let MemberAttributes { initial_members, is_new, name, client_urls, labels, incarnation, exit } =
        attrs;
    if is_new {
        let ids: Vec<MemberId> = initial_members.iter().map(|member| MemberId(member.id)).collect();
        if raft.membership().initialize(&ids).await.is_err() {
            return;
        }
    }
    let id = node.identity.member;
    while !raft.is_stopped() {
        let current = members.borrow_and_update().clone();
        let row = current.rows.iter().find(|row| row.member.id == id.0);
        let operation = match row {
            // Every initial member proposes this, and the first wins. It cannot depend on `is_new`:
            // all members may have restarted before they first formed a quorum.
            None if current.cluster.is_none() && !initial_members.is_empty() => {
                Operation::Bootstrap(Bootstrap {
                    cluster_id: node.identity.cluster.0,
                    members: initial_members.clone(),
                })
            }
            Some(row)
                if row.member.name != name
                    || row.member.client_ur_ls != client_urls
                    || row.incarnation != Some(incarnation)
                    || *current.labels(id) != labels =>
            {
                Operation::MemberPublish(MemberPublish {
                    id: id.0,
                    name: name.clone(),
                    client_urls: client_urls.clone(),
                    incarnation,
                    labels: Some(labels.clone()),
                    history: None,
                })
            }
            // Already published, or not listed yet. Wait for the list to change.
            None | Some(_) => {
                if members.changed().await.is_err() {
                    return;
                }
                continue;
            }
        };
        if let Err(error) = node.proposer.command(operation).await {
            if let Some(reason) = fatal_reason(&error) {
                exit.send_replace(Some(ExitReason::Failed(reason.to_owned())));
                return;
            }
            debug!(%error, "failed to publish member attributes; retrying");
            tokio::time::sleep(PUBLISH_RETRY).await;
        }
    }
}

/// Returns the reason if `error` means that publishing can never succeed.
fn fatal_reason(error: &Error) -> Option<&'static str> {
    match error {
        Error::Rejected(Rejection::Cluster(membership::Rejection::AlreadyVoter(_))) => {
            Some("--role=read: this member is registered as a voter")
        }
        Error::Rejected(Rejection::Cluster(membership::Rejection::NoDataVoter)) => {
            Some("--role=witness: no other voter of the cluster holds keys")
        }
        _ => None,
    }
}

/// Keeps the transport's peer addresses in sync with the membership list and the Raft
/// configuration.
pub(crate) async fn sync_addresses(
    peers: Peers,
    mut members: watch::Receiver<Arc<Members>>,
    mut participants: watch::Receiver<BTreeSet<MemberId>>,
) {
    loop {
        {
            let members = members.borrow_and_update();
            let participants = participants.borrow_and_update();
            for row in &members.rows {
                set_addresses(&peers, &row.member);
            }
            for row in &members.removed {
                if participants.contains(&MemberId(row.member.id)) {
                    set_addresses(&peers, &row.member)
                } else {
                    peers.remove(MemberId(row.member.id))
                }
            }
        }
        let changed = tokio::select! {
            changed = members.changed() => changed,
            changed = participants.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

pub(crate) fn set_addresses(peers: &Peers, member: &Member) {
    let mut addresses = Vec::new();
    for url in &member.peer_ur_ls {
        match url.parse() {
            Ok(address) => addresses.push(address),
            Err(error) => warn!(member = %MemberId(member.id), %error, "cannot dial a peer URL"),
        }
    }
    peers.set_addresses(MemberId(member.id), addresses);
}
