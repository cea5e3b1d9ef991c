//! Tests of the apply pipeline's validation and notifications.

use super::*;
use orrery_proto::{
    command::{ForceNewCluster, command::Operation},
    etcdserverpb::{
        Compare, DeleteRangeRequest, Member, PutRequest, TxnRequest, WatchCreateRequest,
        WatchRequest, watch_request::RequestUnion,
    },
    region::Recovery,
};
use orrery_storage::Location;

#[test]
fn rejects_log_gap() {
    #[track_caller]
    fn check(applied: Option<u64>, entries: &[u64], is_ok: bool) {
        let id = |index| LogId { term: 1, node: 1, index };
        let entry =
            |index: &u64| orrery_state_machine::Entry { id: id(*index), payload: Payload::Blank };
        let entries: Vec<_> = entries.iter().map(entry).collect();
        assert_eq!(check_contiguous(applied.map(id), &entries).is_ok(), is_ok);
    }
    check(None, &[0, 1], true);
    check(Some(4), &[5, 6], true);
    check(Some(4), &[6], false);
    check(Some(4), &[4, 5], false);
    check(Some(4), &[5, 7], false);
}

fn applier() -> Applier {
    let storage = Storage::open(Location::Memory).unwrap();
    let machine = StateMachine::open(storage.clone()).unwrap();
    let hub = WatchHub::new(storage.clone(), machine.revision());
    Applier {
        machine,
        storage,
        hub,
        applied: ApplyProgress::default(),
        listener: Box::new(|_| ()),
        auth_cache: AuthCache::default(),
        gaps: GapPolicy::Reject,
        tracer: EntryTraces::default(),
        formats: Formats::default(),
        settings: Settings::default(),
    }
}

fn put() -> Operation {
    Operation::Put(PutRequest { key: "k".into(), ..PutRequest::default() })
}

fn recover() -> Operation {
    let member = Some(Member { id: 1, ..Member::default() });
    let recovery = Some(Recovery { cluster_id: 9, revision: 1000 });
    Operation::ForceNewCluster(ForceNewCluster { member, cluster_id: 9, recovery, history_id: 7 })
}

#[test]
fn rejects_command_from_newer_release() {
    let check = |command: Command, message: &str| {
        let decoded = decode_command(command.encode_to_vec().into(), &Formats::default());
        let error = decoded.map_err(|error| error.to_string()).unwrap_err();
        assert_eq!(error, format!("cannot decode command: {message}"));
    };
    let newest = orrery_proto::Format::NEWEST;
    check(
        Command { operation: Some(put()), format: 999, ..Command::default() },
        &format!("format 999 is from a newer release; this release supports up to {newest}"),
    );
    // An operation added by a newer release decodes as `None`.
    check(
        Command { proposal: 1, ..Command::default() },
        "unknown to this release; start the newer one again",
    );
}

/// A client may be waiting for revisions that only the lost members had, so its watch must be
/// canceled.
#[tokio::test]
async fn forced_recovery_cancels_watchers_as_compacted() {
    for start_revision in [0, 50] {
        let mut applier = applier();
        let mut session = applier.hub.open(1 << 20);
        let key = "k".into();
        let create = WatchCreateRequest { key, start_revision, ..Default::default() };
        let request_union = Some(RequestUnion::CreateRequest(create));
        session.request(WatchRequest { request_union });
        assert!(session.next_response().await.unwrap().created);
        // A single batch, as on a member that is catching up.
        let entry = |(index, operation)| orrery_state_machine::Entry {
            id: LogId { term: 1, node: 1, index },
            payload: Payload::Command(Command { operation: Some(operation), ..Command::default() }),
        };
        let entries = (1..).zip([put(), recover(), put()]).map(entry).collect();
        applier.apply(entries).unwrap();
        if start_revision == 0 {
            assert_eq!(session.next_response().await.unwrap().events.len(), 1);
        }
        let canceled = session.next_response().await.unwrap();
        assert_eq!((canceled.canceled, canceled.compact_revision), (true, 1000));
    }
}

/// Offers `operations` for inline apply as the next entries, and returns whether they were applied.
fn is_applied_inline(
    inline: &mut inline::InlineApplier,
    progress: &ApplyProgress,
    operations: Vec<Operation>,
) -> bool {
    let entry = |(index, operation)| orrery_state_machine::Entry {
        id: LogId { term: 1, node: 1, index },
        payload: Payload::Command(Command { operation: Some(operation), ..Command::default() }),
    };
    let (before, count) = (progress.index(), operations.len());
    let mut entries: Vec<_> = (before + 1..).zip(operations).map(entry).collect();
    inline.try_apply(&mut entries, 100).unwrap();
    assert_eq!(progress.index() - before, (count - entries.len()) as u64);
    entries.is_empty()
}

#[tokio::test(start_paused = true)]
async fn only_bounded_work_is_applied_inline() {
    let applier = applier();
    let (progress, applier) = (applier.applied.clone(), Arc::new(Mutex::new(applier)));
    let mut inline = inline::InlineApplier::new(Arc::downgrade(&applier));
    let mut offer = |operations| is_applied_inline(&mut inline, &progress, operations);
    for (end, is_inline) in [("", true), ("z", false)] {
        let delete = DeleteRangeRequest { key: "k".into(), range_end: end.into(), prev_kv: false };
        assert_eq!(offer(vec![put(), Operation::DeleteRange(delete)]), is_inline);
        let compare =
            vec![Compare { key: "k".into(), range_end: end.into(), ..Compare::default() }];
        assert_eq!(
            offer(vec![Operation::Txn(TxnRequest { compare, ..TxnRequest::default() })]),
            is_inline
        );
    }
    assert!(!offer(vec![put(); 100]));
    assert!(!offer(vec![Operation::LeaseRevoke(Default::default())]));
}

#[test]
fn slow_batch_suspends_inline_apply() {
    let listener: ApplyListener = Box::new(|_| std::thread::sleep(Duration::from_millis(200)));
    let applier = Applier { listener, ..applier() };
    let (progress, applier) = (applier.applied.clone(), Arc::new(Mutex::new(applier)));
    let mut inline = inline::InlineApplier::new(Arc::downgrade(&applier));
    assert!(is_applied_inline(&mut inline, &progress, vec![put()]));
    assert!(!is_applied_inline(&mut inline, &progress, vec![put()]));
}
