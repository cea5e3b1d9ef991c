//! Log outputs, the backup directory, the key file and TLS files.

use std::fs;

use etcd_client::{Txn, TxnOp};

use super::member::{Fault, Member};
use orrery_testkit::{machine::resident_bytes, members::Setup, wait::until};

/// Checks that the member serves, names the dependency, and stops in order during `fault`.
async fn tolerates(mut member: Member, fault: Fault, expected: &[&str]) -> Member {
    member.inject(fault);
    member.put(1).await.unwrap();
    member.reports(expected).await;
    member.put(1).await.unwrap();
    member.stops().await;
    member
}

/// Starts a member that logs each put.
async fn logging(path: &str) -> Member {
    Member::start(path, &["--log-level=debug", "--log-outputs=DIR/output,stderr"]).await
}

async fn backed_up() -> Member {
    let flags = ["--backup-to=file://DIR/backup", "--backup-key-file=DIR/secret"];
    let member = Member::start("/backup/", &flags).await;
    until("the first checkpoint", async || member.run("backup status").await).await;
    member
}

#[tokio::test]
async fn tolerates_hung_stderr() {
    let expected = ["dependency-stalled", "m0: the log output stderr has not responded"];
    tolerates(logging("m0.log").await, Fault::Hung, &expected).await;
}

/// Each transaction logs 8 KiB of its keys, which makes 64 MiB in all.
#[tokio::test]
async fn hung_log_output_holds_bounded_memory() {
    let member = logging("/output").await;
    let mut client = member.cluster.client(0).await;
    member.inject(Fault::Hung);
    let before = resident_bytes(member.cluster.pid(0));
    let reads = Txn::new().and_then(vec![TxnOp::get([0xff; 512], None); 4]);
    for _ in 0..8192 {
        client.txn(reads.clone()).await.unwrap();
    }
    let growth = resident_bytes(member.cluster.pid(0)).saturating_sub(before);
    assert!(growth < 40 << 20, "the member grew by {growth} bytes");
    member.repair();
    until("the count of dropped lines", async || {
        let log = fs::read_to_string(member.dir.path().join("output")).unwrap();
        log.contains("dropped output lines").then_some(()).ok_or(format!("{} bytes", log.len()))
    })
    .await;
}

#[tokio::test]
async fn slow_log_file_does_not_delay_other_outputs() {
    let member =
        tolerates(logging("/output").await, Fault::Slow, &["/output", "not respond"]).await;
    assert!(member.cluster.log(0).contains("member stopped"));
}

#[tokio::test]
async fn counts_the_lines_that_a_full_log_file_drops() {
    let member = logging("/output").await;
    member.inject(Fault::Full);
    member.put(1).await.unwrap();
    member.reports(&["/output fails: No space left", "lines dropped: "]).await;
    member.repair();
    member.put(1).await.unwrap();
    member.logs("dropped output lines").await;
}

#[tokio::test]
async fn tolerates_hung_backup_directory() {
    tolerates(backed_up().await, Fault::Hung, &["the backup directory has not responded"]).await;
}

#[tokio::test]
async fn tolerates_slow_backup_directory() {
    tolerates(backed_up().await, Fault::Slow, &["the backup directory", "not respond"]).await;
}

#[tokio::test]
async fn tolerates_full_backup_directory() {
    tolerates(backed_up().await, Fault::Full, &["backup-failing", "No space left"]).await;
}

#[tokio::test]
async fn tolerates_hung_key_file() {
    let member = Member::start("/secret", &["--encryption-key-file=DIR/secret"]).await;
    tolerates(member, Fault::Hung, &["/secret has not responded"]).await;
}

#[tokio::test]
async fn tolerates_hung_and_slow_tls_files() {
    for fault in [Fault::Hung, Fault::Slow] {
        let mut member = Member::prepare_from(Setup::secure(1), "/certs/", &[]);
        member.cluster.restart(&[0]).await.unwrap();
        // The next handshake then reads the file.
        let file = member.certificates.as_ref().unwrap().join("server.crt");
        fs::write(&file, fs::read(&file).unwrap()).unwrap();
        tolerates(member, fault, &["m0: the volume of the TLS files"]).await;
    }
}

#[tokio::test]
async fn tolerates_slow_key_file() {
    let member = Member::start("/secret", &["--encryption-key-file=DIR/secret"]).await;
    tolerates(member, Fault::Slow, &["/secret", "not respond"]).await;
}
