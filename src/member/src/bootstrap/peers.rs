//! Connects the node to the peer transport: connection admission, request decoding and options.

use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use prost::Message;
use tokio_util::task::AbortOnDropHandle;

use crate::{ExitReason, Options, bootstrap::peer_requests::PeerRequestHandler};
use orrery_concurrency::watch;
use orrery_proto::{
    care::history_identity::Origin,
    peer::{self, request::Request},
};
use orrery_raft::{
    PAYLOAD_BYTES_MAX,
    message::RemoteError,
    transport::{self, PeerFilter, Refusal},
};
use orrery_requests::{peer_rpc::request, spans};
use orrery_storage::Storage;
use orrery_tables::membership::{Members, history};
use orrery_telemetry::traces;
use orrery_types::{ClusterId, MemberId, Timing};

/// Rejects members that have lost their data, and removed members that Raft no longer needs.
pub(crate) struct MemberFilter {
    /// This member's ID and incarnation.
    own: (MemberId, u64),
    members: watch::Receiver<Arc<Members>>,
    storage: Storage,
    /// Set before any peer connection is accepted.
    participants: OnceLock<watch::Receiver<BTreeSet<MemberId>>>,
    /// Whether this start has made the member the only one of a new cluster.
    is_forced: bool,
    /// Signalled when a peer reports that this member no longer belongs to the cluster.
    exit: watch::Sender<Option<ExitReason>>,
}

impl MemberFilter {
    pub(crate) fn new(
        own: (MemberId, u64),
        members: watch::Receiver<Arc<Members>>,
        storage: Storage,
        exit: watch::Sender<Option<ExitReason>>,
    ) -> MemberFilter {
        MemberFilter {
            own,
            members,
            storage,
            participants: OnceLock::new(),
            is_forced: false,
            exit,
        }
    }

    /// Sets whether this start has removed all other members by force.
    pub(crate) fn forced(self, is_forced: bool) -> MemberFilter {
        MemberFilter { is_forced, ..self }
    }

    pub(crate) fn set_participants(&self, participants: watch::Receiver<BTreeSet<MemberId>>) {
        // Only called once.
        let _ = self.participants.set(participants);
    }

    /// Returns whether `peer` may have the data from before a restore. A restored cluster can have
    /// the IDs of the old one, whose members then take the restored ones for damaged or removed.
    fn may_predate_restore(&self, peer: MemberId, incarnation: u64) -> bool {
        let members = self.members.borrow().clone();
        let (id, own_incarnation) = self.own;
        // Until a quorum has accepted this member, it may be the only one that was restored.
        members.has_incarnation(id, own_incarnation)
            && !members.was_published(peer, incarnation)
            && history::read(&self.storage.snapshot())
                .is_ok_and(|history| history.origin() == Origin::Restore)
    }

    fn is_participant(&self, member: MemberId) -> bool {
        self.participants.get().is_some_and(|participants| participants.borrow().contains(&member))
    }
}

impl PeerFilter for MemberFilter {
    /// Admits unlisted members: the local list may be stale, and the handshake has already verified
    /// the cluster id.
    fn admit(&self, member: MemberId, incarnation: u64) -> Result<(), Refusal> {
        let members = self.members.borrow();
        if members.is_removed(member) && !self.is_participant(member) {
            return Err(Refusal::RemovedMember);
        }
        let mut rows = members.rows.iter().chain(&members.removed);
        let row = rows.find(|row| row.member.id == member.0);
        match row.and_then(|row| row.incarnation) {
            Some(recorded) if recorded != incarnation => Err(Refusal::WrongIncarnation),
            Some(_) | None => Ok(()),
        }
    }

    fn is_former(&self, cluster: ClusterId) -> bool {
        self.members.borrow().former_ids.contains(&cluster)
    }

    fn on_refused(&self, peer: MemberId, incarnation: u64, refusal: &Refusal) {
        let reason = match refusal {
            Refusal::RemovedMember => ExitReason::Removed,
            Refusal::WrongIncarnation => ExitReason::DataLost,
            Refusal::ClusterRecovered => ExitReason::Excluded,
            // Not fatal: the peer may be mistaken, or may be fixed.
            Refusal::WrongCluster
            | Refusal::WrongTarget
            | Refusal::WrongGroup
            | Refusal::UnknownMember
            | Refusal::NewerFormat
            | Refusal::OlderRelease
            | Refusal::Other(_) => return,
        };
        // The former members are dialled until their removal has been applied.
        let was_left_behind = self.is_forced && !self.is_participant(peer);
        if !was_left_behind && !self.may_predate_restore(peer, incarnation) {
            self.exit.send_replace(Some(reason));
        }
    }
}

/// Decodes and handles a non-Raft peer request, and encodes the response.
pub(crate) async fn handle_request(
    handler: Arc<PeerRequestHandler>,
    from: MemberId,
    request: Bytes,
) -> Result<Bytes, RemoteError> {
    let request = peer::Request::decode(request).map_err(|error| RemoteError(error.to_string()))?;
    let mut request = request.request.ok_or(RemoteError(request::UNKNOWN.into()))?;
    let spans = spans::for_peer_request(&mut request);
    let is_brief = matches!(
        request,
        Request::ProposeOnce(_) | Request::ReadIndex(_) | Request::Health(_) | Request::Liveness(_)
    );
    let reply = Box::pin(async move {
        let reply = peer::Reply { reply: Some(handler.handle(from, request).await) };
        drop(spans);
        Bytes::from(reply.encode_to_vec())
    });
    if is_brief {
        return Ok(reply.await);
    }
    // Other requests may take long enough to delay the heartbeats on their connection.
    let task = AbortOnDropHandle::new(tokio::spawn(reply));
    task.await.map_err(|error| RemoteError(error.to_string()))
}

/// Returns the reply to proposals that were all committed. The proposing member learns that by
/// applying them, and needs the reply only to end a trace span.
pub(crate) fn delayed_reply() -> Option<Bytes> {
    let reply = Some(peer::reply::Reply::ProposeOnce(peer::ProposeReply::default()));
    (!traces::is_enabled()).then(|| peer::Reply { reply }.encode_to_vec().into())
}

/// Builds the options of the peer transport.
pub(crate) fn transport_options(
    options: &Options,
    timing: Timing,
    filter: Arc<MemberFilter>,
) -> transport::Options {
    transport::Options {
        identity: transport::Identity {
            cluster: options.identity.cluster,
            member: options.identity.member,
            incarnation: options.incarnation,
            group: options.log.group,
        },
        network: options.network.clone(),
        tls: options.peer_tls.clone(),
        filter,
        idle_timeout: timing.election,
        payload_bytes_max: payload_bytes_max(options.settings.max_request_bytes),
        formats: options.formats.clone(),
        seed: options.seed,
    }
}

/// Returns the payload limit, which must fit both one log read and one maximum-size request.
fn payload_bytes_max(request_bytes: usize) -> usize {
    PAYLOAD_BYTES_MAX.max(request_bytes.saturating_mul(2))
}

#[cfg(test)]
mod tests {
    use super::*;
    use orrery_proto::{care::HistoryIdentity, etcdserverpb::Member};
    use orrery_tables::membership::MemberRow;

    /// Member 1 is listed. 2 is removed but still in the Raft configuration. 3 is fully removed.
    fn filter() -> (MemberFilter, watch::Receiver<Option<ExitReason>>) {
        let row = |id, incarnation| MemberRow {
            member: Member { id, ..Member::default() },
            incarnation: Some(incarnation),
        };
        let members = Members {
            rows: vec![row(1, 11)],
            removed: vec![row(2, 22), row(3, 33)],
            ..Members::default()
        };
        let (exit, exit_rx) = watch::channel(None);
        let storage = Storage::open(orrery_storage::Location::Memory).unwrap();
        let members = watch::channel(Arc::new(members)).1;
        let filter = MemberFilter::new((MemberId(1), 11), members, storage, exit);
        filter.set_participants(watch::channel(BTreeSet::from([MemberId(1), MemberId(2)])).1);
        (filter, exit_rx)
    }

    #[test]
    fn admits_removed_member_while_raft_needs_it() {
        let (filter, _) = filter();
        #[track_caller]
        fn check(
            filter: &MemberFilter,
            member: u64,
            incarnation: u64,
            expected: Result<(), Refusal>,
        ) {
            assert_eq!(filter.admit(MemberId(member), incarnation), expected);
        }
        check(&filter, 1, 11, Ok(()));
        check(&filter, 1, 12, Err(Refusal::WrongIncarnation));
        check(&filter, 2, 22, Ok(()));
        check(&filter, 2, 23, Err(Refusal::WrongIncarnation));
        check(&filter, 3, 33, Err(Refusal::RemovedMember));
        check(&filter, 9, 99, Ok(()));
    }

    #[test]
    fn exits_on_fatal_rejection() {
        #[track_caller]
        fn check(refusal: Refusal, expected: Option<ExitReason>) {
            let (filter, exit_rx) = filter();
            filter.on_refused(MemberId(9), 99, &refusal);
            assert_eq!(*exit_rx.borrow(), expected);
        }
        check(Refusal::RemovedMember, Some(ExitReason::Removed));
        check(Refusal::WrongIncarnation, Some(ExitReason::DataLost));
        check(Refusal::ClusterRecovered, Some(ExitReason::Excluded));
        check(Refusal::WrongCluster, None);
    }

    #[test]
    fn forced_member_heeds_only_members_of_its_new_cluster() {
        for refusal in [Refusal::RemovedMember, Refusal::ClusterRecovered] {
            let (filter, exit_rx) = filter();
            let filter = filter.forced(true);
            filter.on_refused(MemberId(3), 33, &refusal);
            assert_eq!(*exit_rx.borrow(), None);
            filter.on_refused(MemberId(2), 22, &refusal);
            assert!(exit_rx.borrow().is_some());
        }
    }

    #[test]
    fn restored_member_heeds_only_members_of_its_own_history() {
        for refusal in [Refusal::RemovedMember, Refusal::WrongIncarnation] {
            let (filter, exit_rx) = filter();
            let snapshot = filter.storage.snapshot();
            let mut batch = snapshot.batch();
            let restored = HistoryIdentity { origin: Origin::Restore.into(), ..Default::default() };
            history::put(&mut batch, &restored);
            batch.write().unwrap();
            filter.on_refused(MemberId(2), 23, &refusal);
            assert_eq!(*exit_rx.borrow(), None);
            filter.on_refused(MemberId(2), 22, &refusal);
            assert!(exit_rx.borrow().is_some());
        }
    }
}
