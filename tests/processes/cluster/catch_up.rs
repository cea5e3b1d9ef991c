//! Snapshot catch-up over a slow link that keeps breaking, under write load.

use std::{
    io,
    net::SocketAddr,
    time::{Duration, Instant},
};

use etcd_client::GetOptions;
use tokio::{
    io::{AsyncReadExt, copy},
    net::{TcpListener, TcpStream},
    time::sleep,
};

use testkit::{members::Setup, port::Port};

const STATE_MEBIBYTES: usize = 20;

/// Data forwarded before each connection breaks. A transfer that restarts from zero never
/// completes.
const CONNECTION_MEBIBYTES: usize = 6;

/// Pause after each MiB, which gives the leader several chances to purge its log.
const LINK_PAUSE: Duration = Duration::from_millis(150);

const PATIENCE: Duration = Duration::from_secs(60);

#[tokio::test]
async fn one_snapshot_is_enough_although_its_link_breaks_and_writes_go_on() {
    let mut setup = Setup::new(3);
    // Avoid elections: a new leader would start a new snapshot.
    let flags = ["--snapshot-count=5", "--snapshot-catchup-entries=2", "--election-timeout=5000"];
    setup.flags = flags.map(str::to_owned).into();
    let mut cluster = setup.start().await;
    let leader = cluster.leader().await;
    let (at, mut client) = ((leader + 1) % 3, cluster.client(leader).await);
    cluster.stop(at).await;
    for number in 0..STATE_MEBIBYTES {
        client.put(number.to_string(), vec![b'x'; 1 << 20], None).await.unwrap();
    }
    let begin = Instant::now();
    let mut write = async |key: &str| {
        assert!(begin.elapsed() < PATIENCE, "still writing {key:?}");
        client.put(key, "", None).await.unwrap();
        sleep(Duration::from_millis(20)).await;
    };
    // The log is purged after each such line, so the second line proves one purge.
    let purges = || cluster.log(leader).matches("saved snapshot").count();
    let before = purges();
    while purges() < before + 2 {
        write("until the log is purged").await;
    }

    let behind = Port::reserve("http");
    let front = TcpListener::bind(cluster.peer_address(at)).await.unwrap();
    tokio::spawn(relay(front, behind.address));
    cluster.set_own_flags(at, &[&format!("--listen-peer-urls={}", behind.url())]);
    let earlier = cluster.log(at).len();
    cluster.spawn(at);
    let logged = |words| cluster.log(at)[earlier..].matches(words).count();
    while logged("applied snapshot") == 0 {
        write("during the snapshot").await;
    }
    let (mut returned, own) = (cluster.client(at).await, GetOptions::new().with_serializable());
    while !returned.get("after it", Some(own.clone())).await.is_ok_and(|got| got.count() == 1) {
        write("after it").await;
    }
    assert!(logged("going on with an interrupted snapshot") > 0);
    assert_eq!(logged("applied snapshot"), 1, "entries after the snapshot were purged");
}

async fn relay(front: TcpListener, to: SocketAddr) {
    while let Ok((near, _)) = front.accept().await {
        tokio::spawn(carry(near, to));
    }
}

async fn carry(mut near: TcpStream, to: SocketAddr) -> io::Result<()> {
    let mut far = TcpStream::connect(to).await?;
    let ((mut from_near, mut to_near), (mut from_far, mut to_far)) = (near.split(), far.split());
    let there = async {
        for _ in 0..CONNECTION_MEBIBYTES {
            copy(&mut (&mut from_near).take(1 << 20), &mut to_far).await?;
            sleep(LINK_PAUSE).await;
        }
        Ok(())
    };
    tokio::select! {
        ended = there => ended,
        ended = copy(&mut from_far, &mut to_near) => ended.map(drop),
    }
}
