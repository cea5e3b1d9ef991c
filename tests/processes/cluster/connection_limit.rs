//! Tests a member with more client connections than its open-file limit.

use tokio::net::TcpStream;

use orrery_testkit::{http, members::Setup};

const OPEN_FILES: u32 = 400;

/// Exceeds both a log segment and the memtable, so that both need new files.
const WRITTEN_MEBIBYTES: usize = 80;

#[tokio::test]
async fn serves_when_idle_connections_exceed_fd_limit() {
    let mut setup = Setup::new(1);
    setup.open_files = Some(OPEN_FILES);
    let cluster = setup.start().await;
    let mut client = cluster.client(0).await;
    client.put("before", "the crowd", None).await.unwrap();
    let addr = cluster.client_address(0);
    let mut idle = Vec::new();
    for _ in 0..OPEN_FILES + 100 {
        idle.push(TcpStream::connect(addr).await.unwrap());
    }
    for _ in 0..WRITTEN_MEBIBYTES {
        client.put("key", vec![0; 1 << 20], None).await.unwrap();
    }
    assert!(http::get(addr, "/health").await.body.contains(r#""health":"true""#));
    let metrics = http::get(addr, "/metrics").await.body;
    let waits =
        |line: &str| line.strip_prefix("orrery_client_connections_waits_total ")?.parse().ok();
    assert!(metrics.lines().find_map(waits) > Some(0u64), "{metrics}");
    cluster.wait_log(0, "too many client connections").await;
}
