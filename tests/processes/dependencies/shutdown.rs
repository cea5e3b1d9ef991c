//! SIGTERM while the member's own disks hang.

use super::member::{Fault, Member};

/// Hangs `path` under a put, and returns the last log line. The member must keep its data.
async fn forced_exit(path: &str) -> String {
    let mut member = Member::start(path, &["--wal-dir=DIR/log-disk"]).await;
    let revision = member.put(1).await.unwrap();
    let mut client = member.cluster.client(0).await;
    member.inject(Fault::Hung);
    let puts = tokio::spawn(async move {
        for _ in 0..10_000 {
            client.put("other", "", None).await.ok()?;
        }
        Some(())
    });
    member.has_hung_thread().await;
    let line = member.stops_by_force().await;
    puts.abort();
    member.repair();
    member.cluster.restart(&[0]).await.unwrap();
    assert!(member.put(1).await.unwrap() > revision);
    line
}

#[tokio::test]
async fn exits_while_the_log_disk_hangs() {
    let line = forced_exit("/log-disk/").await;
    assert!(line.contains("log disks"), "{line}");
}

/// Admission queries the free space, so this also blocks the runtime's only worker.
#[tokio::test]
async fn exits_while_the_data_disk_hangs() {
    let line = forced_exit("m0.data").await;
    assert!(line.contains("waiting-for"), "{line}");
}

#[tokio::test]
async fn exits_while_a_file_delays_the_start() {
    let mut member = Member::prepare("/secret", &["--encryption-key-file=DIR/secret"]);
    member.inject(Fault::Hung);
    member.cluster.spawn(0);
    member.has_hung_thread().await;
    let line = member.stops_by_force().await;
    assert!(line.contains("files to be opened"), "{line}");
}
