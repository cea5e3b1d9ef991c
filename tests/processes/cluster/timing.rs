//! Tests of changing the election timing of a running cluster under load.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use etcd_client::{Client, GetOptions};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    task::JoinHandle,
    time::sleep,
};

use testkit::members::{Cluster, Setup};

/// Ample time for the members to agree and switch one at a time.
const PATIENCE: Duration = Duration::from_secs(60);

const POLL: Duration = Duration::from_millis(50);

const ELECTION: &str = "orrery_election_timeout_seconds";
const CHANGES: &str = "orrery_timing_changes_total";

/// Returns the value of a member's metric.
async fn shown(cluster: &Cluster, at: usize, name: &str) -> f64 {
    let mut socket = TcpStream::connect(cluster.client_address(at)).await.unwrap();
    let request = "GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut page = String::new();
    socket.read_to_string(&mut page).await.unwrap();
    let mut lines = page.lines();
    let value = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.unwrap_or_else(|| panic!("no {name} in {page}")).parse().unwrap()
}

/// Waits until the members use the expected election timeouts, in seconds.
async fn until_all_wait(cluster: &Cluster, expected: [f64; 3]) {
    let begin = Instant::now();
    loop {
        let mut now = [0.0; 3];
        for (at, timeout) in now.iter_mut().enumerate() {
            *timeout = shown(cluster, at, ELECTION).await;
        }
        if now == expected {
            return;
        }
        assert!(begin.elapsed() < PATIENCE, "{now:?} instead of {expected:?}");
        sleep(POLL).await;
    }
}

/// Writes distinct keys sequentially.
struct Writer {
    stop: Arc<AtomicBool>,
    written: JoinHandle<Written>,
}

#[derive(Default)]
struct Written {
    acknowledged: BTreeSet<String>,
    failed: Vec<String>,
    longest: Duration,
}

impl Writer {
    fn start(mut client: Client, name: usize) -> Writer {
        let stop = Arc::new(AtomicBool::new(false));
        let is_stopped = stop.clone();
        let written = tokio::spawn(async move {
            let mut written = Written::default();
            for number in 0.. {
                if is_stopped.load(Ordering::Relaxed) {
                    break;
                }
                let (key, begin) = (format!("{name}/{number:08}"), Instant::now());
                match client.put(key.clone(), "", None).await {
                    Ok(_) => drop(written.acknowledged.insert(key)),
                    Err(error) => written.failed.push(error.to_string()),
                }
                written.longest = written.longest.max(begin.elapsed());
            }
            written
        });
        Writer { stop, written }
    }

    async fn stop(self) -> Written {
        self.stop.store(true, Ordering::Relaxed);
        self.written.await.unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_timing_costs_no_request() {
    let mut setup = Setup::new(3);
    setup.flags = vec!["--timing=regional".to_owned()];
    let mut cluster = setup.start().await;
    until_all_wait(&cluster, [1.0; 3]).await;
    let mut writers = Vec::new();
    for at in [0, 1] {
        writers.push(Writer::start(cluster.client(at).await, at));
    }
    // The longest timeout that any member requests wins, both when it rises and when it falls.
    for (timing, election) in [("global", 2.5), ("regional", 1.0)] {
        cluster.set_flags(&[&format!("--timing={timing}")]);
        cluster.stop(2).await;
        cluster.restart(&[2]).await.unwrap();
        until_all_wait(&cluster, [election; 3]).await;
    }
    for at in [0, 1] {
        assert!(shown(&cluster, at, CHANGES).await >= 2.0);
    }
    let all = GetOptions::new().with_prefix().with_keys_only();
    for (at, writer) in writers.into_iter().enumerate() {
        let written = writer.stop().await;
        let count = written.acknowledged.len();
        println!("{count} writes at m{at}, the longest took {:?}", written.longest);
        assert_eq!(written.failed, [""; 0]);
        let found = cluster.client(2).await.get(format!("{at}/"), Some(all.clone())).await.unwrap();
        let kept = found.kvs().iter().map(|kv| kv.key_str().unwrap().to_owned());
        assert!(kept.collect::<BTreeSet<_>>() == written.acknowledged, "lost or spurious keys");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn flags_of_a_member_win_over_what_the_others_agree_on() {
    let mut setup = Setup::new(3);
    setup.own_flags = vec![
        vec!["--timing=global".to_owned()],
        Vec::new(),
        vec!["--heartbeat-interval=100".to_owned(), "--election-timeout=1500".to_owned()],
    ];
    let mut cluster = setup.start().await;
    until_all_wait(&cluster, [2.5, 2.5, 1.5]).await;
    // The agreed timing is persisted, so it applies from startup.
    cluster.stop(1).await;
    cluster.restart(&[1]).await.unwrap();
    until_all_wait(&cluster, [2.5, 2.5, 1.5]).await;
    assert_eq!(shown(&cluster, 1, CHANGES).await, 0.0);
}
