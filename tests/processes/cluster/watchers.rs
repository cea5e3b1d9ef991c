//! Tests with thousands of watchers, and with watchers that never read.

use std::collections::BTreeMap;

use etcd_client::{WatchOptions, WatchStream};

use orrery_testkit::{
    machine::{announce, peak_resident_bytes},
    members::Cluster,
};

#[tokio::test]
async fn routes_events_to_2000_watchers_on_one_stream() {
    check_routing(2000).await;
}

#[tokio::test]
#[ignore = "long"]
async fn routes_events_to_5000_watchers_on_one_stream() {
    check_routing(5000).await;
}

async fn check_routing(watchers: usize) {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.client(0).await;
    let mut stream = client.watch("0", None).await.unwrap();
    let mut keys = BTreeMap::from([(wait_created(&mut stream).await, "0".to_owned())]);
    for number in 1..watchers {
        let key = number.to_string();
        stream.watch(key.clone(), None).await.unwrap();
        keys.insert(wait_created(&mut stream).await, key);
    }
    assert_eq!(keys.len(), watchers);
    for (number, key) in keys.values().enumerate() {
        client.put(key.clone(), number.to_string(), None).await.unwrap();
    }
    let mut received = BTreeMap::new();
    while received.len() < watchers {
        let response = stream.message().await.unwrap().expect("stream closed");
        assert_eq!(response.events().len(), 1);
        let kv = response.events()[0].kv().unwrap();
        assert_eq!(kv.key_str().unwrap(), keys[&response.watch_id()]);
        let before = received.insert(response.watch_id(), kv.mod_revision());
        assert_eq!(before, None, "each key is written once");
    }
}

async fn wait_created(stream: &mut WatchStream) -> i64 {
    let response = stream.message().await.unwrap().expect("stream closed");
    assert!(response.created());
    response.watch_id()
}

/// Number of writes made while the stalled watchers do not read.
const WRITES: usize = 1500;
const VALUE_BYTES: usize = 100_000;

/// More than the transport buffers hold, but only a third of the data written.
const MEMORY_BYTES_MAX: u64 = (WRITES * VALUE_BYTES / 3) as u64;

#[tokio::test]
async fn stalled_watchers_use_bounded_memory_and_do_not_block() {
    let cluster = Cluster::start(1).await;
    // Measure a baseline without stalled watchers. Both runs overwrite the same keys.
    write_and_watch(&cluster, "a").await;
    let before = peak_resident_bytes(cluster.pid(0));
    let mut stalled = Vec::new();
    for _ in 0..20 {
        let mut stream = watch_all(&cluster).await;
        wait_created(&mut stream).await;
        stalled.push(stream);
    }
    write_and_watch(&cluster, "b").await;
    let growth = peak_resident_bytes(cluster.pid(0)).saturating_sub(before);
    let mib = |bytes: u64| bytes >> 20;
    announce(&format!(
        "20 stalled watchers with a backlog of {} MiB use {} MiB of memory",
        mib((WRITES * VALUE_BYTES) as u64),
        mib(growth)
    ));
    assert!(growth < MEMORY_BYTES_MAX, "RSS grew by {} MiB", mib(growth));
    // A stalled watcher that resumes still receives every event.
    let mut late = stalled.pop().unwrap();
    assert_eq!(read(&mut late, "b").await, WRITES);
}

async fn watch_all(cluster: &Cluster) -> WatchStream {
    let options = WatchOptions::new().with_all_keys();
    cluster.client(0).await.watch("", Some(options)).await.unwrap()
}

/// Writes while an active watcher checks that it receives every event.
async fn write_and_watch(cluster: &Cluster, value: &str) {
    let mut stream = watch_all(cluster).await;
    wait_created(&mut stream).await;
    let reader = read(&mut stream, value);
    let writer = async {
        let mut client = cluster.client(0).await;
        for number in 0..WRITES {
            let key = (number % 10).to_string();
            client.put(key, value.repeat(VALUE_BYTES), None).await.unwrap();
        }
    };
    let (read, ()) = tokio::join!(reader, writer);
    assert_eq!(read, WRITES);
}

/// Reads `WRITES` events, checking their value and order.
async fn read(stream: &mut WatchStream, value: &str) -> usize {
    let (mut count, mut newest) = (0, 0);
    while count < WRITES {
        let response = stream.message().await.unwrap().expect("stream closed");
        for event in response.events() {
            let kv = event.kv().unwrap();
            assert!(kv.value().starts_with(value.as_bytes()) && kv.mod_revision() > newest);
            newest = kv.mod_revision();
            count += 1;
        }
    }
    count
}
