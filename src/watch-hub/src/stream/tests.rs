//! Tests of individual watch protocol rules. `model_tests.rs` tests them in
//! combination.

use super::{
    harness::{Harness, LIMITS, render},
    *,
};
use crate::{Limits, feed::FeedLimits};
use orrery_proto::etcdserverpb::watch_create_request::FilterType;

fn filters(filters: &[FilterType]) -> Vec<i32> {
    filters.iter().map(|filter| (*filter).into()).collect()
}

#[test]
fn events_start_after_created_response() {
    let mut h = Harness::new();
    h.put("k", "before");
    h.watch("k", |_| ());
    h.put("k", "after");
    h.check(&["0 @2 created", "0 @3 +k=after/3"]);
    h.put("other", "");
    h.delete("k");
    h.check(&["0 @5 -k/5"]);
}

#[test]
fn past_start_revision_replays_history() {
    let mut h = Harness::new();
    for value in ["a", "b", "c"] {
        h.put("k", value);
    }
    h.watch("k", |create| create.start_revision = 3);
    h.put("k", "d");
    h.check(&["0 @4 created", "0 @5 +k=b/3 +k=c/4 +k=d/5"]);
    h.put("k", "e");
    h.check(&["0 @6 +k=e/6"]);
}

#[test]
fn future_start_revision_suppresses_events_and_progress() {
    let mut h = Harness::new();
    h.watch("k", |create| (create.start_revision, create.progress_notify) = (4, true));
    h.put("k", "too early");
    h.request_progress();
    h.stream.tick();
    h.check(&["0 @1 created"]);
    h.install("k", "too early, and by a snapshot");
    h.check(&[]);
    h.put("k", "now");
    h.check(&["0 @4 +k=now/4"]);
    h.request_progress();
    h.check(&["-1 @4"]);
}

#[test]
fn cancels_start_below_compact_revision() {
    let mut h = Harness::new();
    h.put("k", "a");
    h.put("k", "b");
    h.delete("k");
    h.store.compact(Revision::from_wire(4).unwrap());
    h.watch("k", |create| create.start_revision = 3);
    h.check(&["0 @4 created", "0 @0 canceled compacted 4"]);
    h.watch("k", |create| create.start_revision = 4);
    h.check(&["1 @4 created", "1 @4 -k/4"]);
    assert_eq!(h.hub.stats().watchers, 1);
    // A compacted watcher's id stays reserved until the client also cancels it.
    h.watch("k", |create| create.watch_id = 5);
    h.check(&["5 @4 created"]);
    h.watch("k", |create| (create.watch_id, create.start_revision) = (6, 3));
    h.check(&["6 @4 created", "6 @0 canceled compacted 4"]);
    h.watch("k", |create| create.watch_id = 6);
    h.check(&["-1 @4 created canceled: mvcc: duplicate watch ID provided on the WatchStream"]);
    h.cancel(6);
    h.check(&["6 @4 canceled"]);
    h.cancel(6);
    h.check(&[]);
}

#[test]
fn compaction_cancels_only_unsynced_watchers() {
    let mut h = Harness::new();
    h.watch("k", |_| ());
    h.watch("quiet", |_| ());
    h.check(&["0 @1 created", "1 @1 created"]);
    for value in ["a", "b", "c"] {
        h.put("k", value); // the third overflows the feed
    }
    h.store.compact(Revision::from_wire(3).unwrap());
    h.check(&["0 @0 canceled compacted 3", "1 @0 canceled compacted 3"]);

    let mut h = Harness::new();
    h.watch("k", |_| ());
    h.put("k", "a");
    h.check(&["0 @1 created", "0 @2 +k=a/2"]);
    for value in ["b", "c", "d"] {
        h.put("other", value);
    }
    h.put("k", "e");
    h.store.compact(Revision::from_wire(6).unwrap());
    h.check(&["0 @6 +k=e/6"]);
}

#[test]
fn rejects_invalid_create_with_etcd_reasons() {
    let mut h = Harness::new();
    h.put("k", "");
    h.watch("k", |create| create.start_revision = -1);
    h.watch("k", |create| create.range_end = "a".into());
    h.watch("k", |create| create.range_end = "k".into());
    h.watch("", |create| create.range_end = "\0".into());
    h.watch("k", |create| create.watch_id = 7);
    h.watch("k", |create| create.watch_id = 7);
    h.check(&[
        "-1 @2 created canceled: etcdserver: mvcc: required revision has been compacted",
        "-1 @2 created canceled: mvcc: watcher range is empty",
        "-1 @2 created canceled: mvcc: watcher range is empty",
        "0 @2 created",
        "7 @2 created",
        "-1 @2 created canceled: mvcc: duplicate watch ID provided on the WatchStream",
    ]);
}

#[test]
fn key_ranges_match_etcd() {
    let mut h = Harness::new();
    h.watch("b", |create| create.range_end = "d".into());
    h.watch("b", |create| create.range_end = "\0".into());
    h.watch("", |create| create.range_end = "\0".into());
    h.watch("", |_| ());
    h.receive();
    h.write(&[("a", Some("")), ("b", Some("")), ("c", Some("")), ("d", Some(""))]);
    h.check(&["0 @2 +b=/2 +c=/2", "1 @2 +b=/2 +c=/2 +d=/2", "2 @2 +a=/2 +b=/2 +c=/2 +d=/2"]);
    h.put("\0", "");
    h.check(&["2 @3 +\0=/3", "3 @3 +\0=/3"]);
}

#[test]
fn auto_ids_skip_client_chosen_ids() {
    let mut h = Harness::new();
    for id in [1, 0, 0, -5, 0] {
        h.watch("k", |create| create.watch_id = id);
    }
    h.cancel(0);
    h.watch("k", |_| ());
    h.watch("k", |create| create.watch_id = 1);
    h.cancel(1);
    h.watch("k", |create| create.watch_id = 1);
    h.check(&[
        "1 @1 created",
        "0 @1 created",
        "2 @1 created",
        "-5 @1 created",
        "3 @1 created",
        "0 @1 canceled",
        "4 @1 created",
        "-1 @1 created canceled: mvcc: duplicate watch ID provided on the WatchStream",
        "1 @1 canceled",
        "1 @1 created",
    ]);
}

#[test]
fn cancel_stops_events_and_ignores_unknown_id() {
    let mut h = Harness::new();
    h.put("k", "a");
    h.watch("k", |_| ());
    h.watch("k", |create| create.start_revision = 2);
    h.put("k", "b");
    h.cancel(0);
    h.cancel(1);
    h.cancel(1);
    h.cancel(99);
    h.stream.request(WatchRequest { request_union: None });
    h.check(&["0 @2 created", "1 @2 created", "0 @3 canceled", "1 @3 canceled"]);
    assert_eq!(h.hub.stats().watchers, 0);
}

#[test]
fn in_flight_read_ignores_reused_watch_id() {
    let mut h = Harness::new();
    h.put("old", "a");
    h.put("new", "a");
    h.watch("old", |create| (create.watch_id, create.start_revision) = (7, 2));
    let read = h.stream.next_read().unwrap();
    let chunk = read.run(&*h.store.state()).unwrap();
    h.cancel(7);
    h.watch("new", |create| (create.watch_id, create.start_revision) = (7, 2));
    h.stream.finish_read(&read, chunk);
    h.check(&["7 @3 created", "7 @3 canceled", "7 @3 created", "7 @3 +new=a/3"]);
}

#[test]
fn filters_drop_events_and_empty_responses() {
    let mut h = Harness::new();
    h.watch("k", |create| create.filters = filters(&[FilterType::Noput]));
    h.watch("k", |create| create.filters = filters(&[FilterType::Nodelete]));
    h.watch("k", |create| create.filters = filters(&[FilterType::Noput, FilterType::Nodelete]));
    h.watch("k", |create| create.filters = vec![17]);
    h.receive();
    h.put("k", "a");
    h.delete("k");
    h.check(&["1 @2 +k=a/2", "3 @2 +k=a/2", "0 @3 -k/3", "3 @3 -k/3"]);
    h.watch("k", |create| {
        (create.filters, create.start_revision) = (filters(&[FilterType::Noput]), 1);
    });
    h.check(&["4 @3 created", "4 @3 -k/3"]);
}

#[test]
fn prev_kv_works_for_synced_and_unsynced_watchers() {
    let mut h = Harness::new();
    h.watch("k", |create| create.prev_kv = true);
    h.watch("k", |_| ());
    h.receive();
    h.put("k", "a");
    h.put("k", "b");
    h.check(&["0 @2 +k=a/2", "1 @2 +k=a/2", "0 @3 +k=b/3(was a)", "1 @3 +k=b/3"]);
    h.delete("k");
    h.put("k", "c");
    h.check(&["0 @4 -k/4(was b)", "1 @4 -k/4", "0 @5 +k=c/5", "1 @5 +k=c/5"]);
    h.watch("k", |create| (create.prev_kv, create.start_revision) = (true, 3));
    h.check(&["2 @5 created", "2 @5 +k=b/3(was a) -k/4(was b) +k=c/5"]);
    h.store.compact(Revision::from_wire(3).unwrap());
    h.watch("k", |create| (create.prev_kv, create.start_revision) = (true, 3));
    h.check(&["3 @5 created", "3 @5 +k=b/3 -k/4(was b) +k=c/5"]);
}

#[test]
fn watchers_share_encoded_events() {
    let mut h = Harness::new();
    for _ in 0..2 {
        h.watch("a", |create| create.range_end = "z".into());
    }
    h.receive();
    h.write(&[("a", Some("1")), ("b", Some("2"))]);
    let responses = h.receive();
    assert_eq!(
        responses.iter().map(render).collect::<Vec<_>>(),
        ["0 @2 +a=1/2 +b=2/2", "1 @2 +a=1/2 +b=2/2",]
    );
    let address = |i: usize| std::ptr::from_ref(responses[i].events[0].kv.as_ref().unwrap());
    assert_eq!(address(0), address(1));
}

#[test]
fn fragments_only_when_requested() {
    let mut h = Harness::new();
    h.stream.max_response_bytes = 50;
    h.watch("a", |create| (create.range_end, create.fragment) = ("z".into(), true));
    h.watch("a", |create| create.range_end = "z".into());
    h.receive();
    h.write(&[("a", Some("1")), ("b", Some("2")), ("c", Some("3"))]);
    h.check(&["0 @2 fragment +a=1/2 +b=2/2", "0 @2 +c=3/2", "1 @2 +a=1/2 +b=2/2 +c=3/2"]);
}

#[test]
fn history_response_limits_revision_count() {
    let responses = ResponseLimits { revisions: 2, ..LIMITS.responses };
    let mut h = Harness::with_limits(Limits { responses, ..LIMITS });
    for value in ["1", "2", "3", "4", "5"] {
        h.write(&[("a", Some(value)), ("b", Some(value))]);
    }
    h.watch("a", |create| (create.range_end, create.start_revision) = ("z".into(), 2));
    h.check(&[
        "0 @6 created",
        "0 @3 +a=1/2 +b=1/2 +a=2/3 +b=2/3",
        "0 @5 +a=3/4 +b=3/4 +a=4/5 +b=4/5",
        "0 @6 +a=5/6 +b=5/6",
    ]);
}

/// Returns a harness whose feed is large enough for clients to lag without becoming unsynced.
fn with_backlog(responses: ResponseLimits) -> Harness {
    let feed = FeedLimits { batches: 100, ..LIMITS.feed };
    Harness::with_limits(Limits { feed, responses, ..LIMITS })
}

#[test]
fn slow_client_gets_batched_revisions() {
    let mut h = with_backlog(ResponseLimits { unbatched: 2, revisions: 3, ..LIMITS.responses });
    h.watch("a", |_| ());
    h.watch("b", |_| ());
    h.receive();
    for (key, value) in
        [("a", "1"), ("a", "2"), ("b", "1"), ("a", "3"), ("a", "4"), ("a", "5"), ("b", "2")]
    {
        h.put(key, value);
    }
    h.check(&["0 @2 +a=1/2", "0 @6 +a=2/3 +a=3/5 +a=4/6", "1 @8 +b=1/4 +b=2/8", "0 @7 +a=5/7"]);
}

#[test]
fn batching_respects_size_limit() {
    let mut h = with_backlog(ResponseLimits { unbatched: 0, bytes: 100, ..LIMITS.responses });
    h.watch("k", |create| create.prev_kv = true);
    h.receive();
    let large = "v".repeat(100);
    for value in ["a", "b", large.as_str(), "c", "d", "e"] {
        h.put("k", value);
    }
    h.check(&[
        "0 @3 +k=a/2 +k=b/3(was a)",
        &format!("0 @4 +k={large}/4(was b)"),
        &format!("0 @5 +k=c/5(was {large})"),
        "0 @7 +k=d/6(was c) +k=e/7(was d)",
    ]);
}

#[test]
fn buffer_limit_loses_no_events() {
    let mut h = with_backlog(ResponseLimits { unbatched: 0, ready_bytes: 20, ..LIMITS.responses });
    for value in ["a", "b", "c"] {
        h.put("k", value);
    }
    h.watch("k", |create| create.start_revision = 2);
    h.watch("k", |create| create.start_revision = 2);
    h.check(&[
        "0 @4 created",
        "1 @4 created",
        "0 @2 +k=a/2",
        "1 @2 +k=a/2",
        "0 @3 +k=b/3",
        "1 @3 +k=b/3",
        "0 @4 +k=c/4",
        "1 @4 +k=c/4",
    ]);
    for value in ["d", "e"] {
        h.put("k", value);
    }
    h.check(&["0 @5 +k=d/5", "1 @5 +k=d/5", "0 @6 +k=e/6", "1 @6 +k=e/6"]);
}

#[test]
fn prev_kv_size_bounds_history_read() {
    let mut h = Harness::with_limits(Limits { read_bytes: 300, ..LIMITS });
    let (keys, large) = (["a", "b", "c"], "v".repeat(200));
    for value in [large.as_str(), ""] {
        keys.iter().for_each(|key| h.put(key, value));
    }
    h.watch("a", |create| {
        (create.range_end, create.start_revision, create.prev_kv) = ("z".into(), 5, true);
    });
    let was = |key: &str, revision: i64| format!(" +{key}=/{revision}(was {large})");
    h.check(&[
        "0 @7 created",
        &format!("0 @6{}{}", was("a", 5), was("b", 6)),
        &format!("0 @7{}", was("c", 7)),
    ]);
}

#[test]
fn watchers_with_similar_lag_share_round_robin_reads() {
    let mut h = Harness::new();
    for _ in 0..SHARED_READ_REVISIONS + 10 {
        h.put("k", "");
    }
    for start in [2, 5, 1005, 1006] {
        h.watch("k", |create| create.start_revision = start);
    }
    assert_eq!(h.hub.stats().unsynced, 4);
    let ids = |read: HistoryRead| read.watchers.iter().map(|reader| reader.id).collect::<Vec<_>>();
    let mut next = || ids(h.stream.next_read().unwrap());
    assert_eq!([next(), next(), next(), next()], [vec![1, 2], vec![2, 3], vec![3], vec![0, 1],]);
}

#[test]
fn progress_request_waits_for_all_watchers_to_sync() {
    let mut h = Harness::new();
    h.request_progress();
    h.check(&[]);
    h.put("k", "a");
    h.watch("k", |_| ());
    h.watch("k", |create| create.start_revision = 1);
    h.request_progress();
    h.request_progress();
    let sent: Vec<String> = h.advance().iter().map(render).collect();
    assert_eq!(sent, ["0 @2 created", "1 @2 created"]);
    h.put("other", "a");
    h.check(&["1 @3 +k=a/2", "-1 @3"]);
    h.request_progress();
    h.put("k", "b");
    h.check(&["0 @4 +k=b/4", "1 @4 +k=b/4", "-1 @4"]);
    h.check(&[]);
    h.request_progress();
    h.request_progress();
    h.check(&["-1 @4", "-1 @4"]);
}

#[test]
fn compacted_watcher_blocks_progress_response() {
    let mut h = Harness::new();
    h.put("k", "a");
    h.put("k", "b");
    h.store.compact(Revision::from_wire(3).unwrap());
    h.watch("k", |_| ());
    h.watch("k", |create| create.start_revision = 2);
    h.check(&["0 @3 created", "1 @3 created", "1 @0 canceled compacted 3"]);
    h.request_progress();
    h.check(&[]);
    h.cancel(1);
    h.check(&["1 @3 canceled"]);
    h.request_progress();
    h.check(&["-1 @3"]);
}

#[test]
fn progress_notify_fires_for_idle_watchers() {
    let mut h = Harness::new();
    h.watch("k", |create| create.progress_notify = true);
    h.watch("quiet", |create| create.progress_notify = true);
    h.watch("silent", |_| ());
    h.receive();
    h.put("k", "a");
    h.stream.tick();
    h.check(&["0 @2 +k=a/2", "1 @2"]);
    h.stream.tick();
    h.check(&["0 @2", "1 @2"]);
    h.check(&[]);
}

#[test]
fn feed_overflow_frees_queue_and_loses_no_events() {
    let mut h = Harness::new();
    h.watch("k", |_| ());
    h.receive();
    for value in ["a", "b", "c", "d"] {
        h.put("k", value);
    }
    let queued = h.stream.subscription.feed.take();
    assert_eq!(queued.0.len(), 0);
    h.stream.subscription.feed.add_gap(queued.1.unwrap());
    h.check(&["0 @5 +k=a/2 +k=b/3 +k=c/4 +k=d/5"]);
    h.put("k", "e");
    h.check(&["0 @6 +k=e/6"]);
}

#[test]
fn slow_stream_does_not_affect_others() {
    let mut h = Harness::new();
    let mut slow = Stream::new(h.hub.subscribe(), 1 << 20);
    std::mem::swap(&mut h.stream, &mut slow);
    h.watch("k", |_| ());
    std::mem::swap(&mut h.stream, &mut slow);
    h.watch("k", |_| ());
    h.receive();
    for (i, value) in ["a", "b", "c", "d"].into_iter().enumerate() {
        h.put("k", value);
        h.check(&[&format!("0 @{0} +k={value}/{0}", i + 2)]);
        assert_eq!(h.hub.stats().unsynced, 0);
    }
    slow.next_response();
    slow.advance();
    assert!(slow.has_unsynced());
    assert_eq!(h.hub.stats().unsynced, 1);
    drop(slow);
    let stats = h.hub.stats();
    assert_eq!((stats.streams, stats.watchers, stats.unsynced), (1, 1, 0));
}

#[test]
fn unwatched_keys_do_not_wake_stream() {
    let mut h = Harness::new();
    h.watch("k", |_| ());
    h.receive();
    for value in ["a", "b", "c", "d"] {
        h.put("other", value);
    }
    let (queue, gap) = h.stream.subscription.feed.take();
    assert_eq!((queue.len(), gap), (0, None));
    h.request_progress();
    h.check(&["-1 @5"]);
}

#[test]
fn watchers_resume_after_snapshot_install() {
    let mut h = Harness::new();
    h.watch("k", |_| ());
    h.put("k", "a");
    h.watch("k", |_| ());
    h.put("k", "b");
    h.install("k", "c");
    h.put("k", "d");
    h.check(&[
        "0 @1 created",
        "1 @2 created",
        "0 @2 +k=a/2",
        "0 @3 +k=b/3",
        "1 @3 +k=b/3",
        "0 @5 +k=c/4 +k=d/5",
        "1 @5 +k=c/4 +k=d/5",
    ]);
    h.put("k", "e");
    h.check(&["0 @6 +k=e/6", "1 @6 +k=e/6"]);
}
