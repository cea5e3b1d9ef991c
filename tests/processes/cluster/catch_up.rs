//! Snapshot catch-up over a slow link that keeps breaking, under write load.

use std::{io, net::SocketAddr, time::Duration};

use etcd_client::GetOptions;
use tokio::{
    io::{AsyncReadExt, copy},
    net::{TcpListener, TcpStream},
    time::sleep,
};

use testkit::{
    members::Setup,
    port::Port,
    wait::{expect, until},
};

const STATE_MEBIBYTES: usize = 20;

/// Data forwarded before each connection breaks. A transfer that restarts from zero never
/// completes.
const CONNECTION_MEBIBYTES: usize = 6;

/// Pause after each MiB, which gives the leader several chances to purge its log.
const LINK_PAUSE: Duration = Duration::from_millis(150);

#[tokio::test]
async fn snapshot_transfer_resumes_over_flaky_link() {
    let mut setup = Setup::new(3);
    // Avoid elections: a new leader would start a new snapshot.
    let flags = ["--snapshot-count=5", "--snapshot-catchup-entries=2", "--election-timeout=5000"];
    setup.flags = flags.map(str::to_owned).into();
    let mut cluster = setup.start().await;
    let leader = cluster.leader().await;
    let (follower, mut client) = ((leader + 1) % 3, cluster.client(leader).await);
    cluster.stop(follower).await;
    for number in 0..STATE_MEBIBYTES {
        client.put(number.to_string(), vec![b'x'; 1 << 20], None).await.unwrap();
    }
    // The log is purged after each such line, so the second line proves one purge.
    write_during(&mut client, cluster.wait_log_again(leader, "saved snapshot", 2)).await;

    let backend = Port::reserve("http");
    let listener = TcpListener::bind(cluster.peer_address(follower)).await.unwrap();
    tokio::spawn(relay(listener, backend.address));
    cluster.set_member_flags(follower, &[&format!("--listen-peer-urls={}", backend.url())]);
    let offset = cluster.log(follower).len();
    cluster.spawn(follower);
    write_during(&mut client, cluster.wait_process_log(follower, "applied snapshot")).await;
    client.put("after it", "", None).await.unwrap();
    let mut reader = cluster.client(follower).await;
    let caught_up = until("the follower to catch up", async || {
        let read = reader.get("after it", Some(GetOptions::new().with_serializable())).await;
        expect(read.as_ref().is_ok_and(|read| read.count() == 1), format!("{read:?}"))
    });
    write_during(&mut client, caught_up).await;
    cluster.stop(follower).await;
    let logged = |msg| cluster.log(follower)[offset..].matches(msg).count();
    assert!(logged("resuming interrupted snapshot transfer") > 0);
    assert_eq!(logged("applied snapshot"), 1, "entries after the snapshot were purged");
}

/// Keeps writing until `done` completes.
async fn write_during(client: &mut etcd_client::Client, done: impl Future) {
    let write = async {
        loop {
            client.put("meanwhile", "", None).await.unwrap();
            sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::select! {
        _ = done => {}
        () = write => {}
    }
}

async fn relay(listener: TcpListener, to: SocketAddr) {
    while let Ok((near, _)) = listener.accept().await {
        tokio::spawn(forward(near, to));
    }
}

async fn forward(mut near: TcpStream, to: SocketAddr) -> io::Result<()> {
    let mut far = TcpStream::connect(to).await?;
    let ((mut from_near, mut to_near), (mut from_far, mut to_far)) = (near.split(), far.split());
    let upstream = async {
        for _ in 0..CONNECTION_MEBIBYTES {
            copy(&mut (&mut from_near).take(1 << 20), &mut to_far).await?;
            sleep(LINK_PAUSE).await;
        }
        Ok(())
    };
    tokio::select! {
        result = upstream => result,
        result = copy(&mut from_far, &mut to_near) => result.map(drop),
    }
}
