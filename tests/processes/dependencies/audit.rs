//! The audit directory, and the copy of the audit log on stdout.

use etcd_client::{AlarmAction, AlarmType, CompactionOptions};
use tokio::time::timeout;

use super::member::{Fault, Member};
use orrery_testkit::wait::{DEADLINE, until};

const VALUE_BYTES: usize = 1 << 20;

async fn audited(path: &str, flag: &str) -> Member {
    let member = Member::start(path, &["--audit-log-dir=DIR/audit", flag]).await;
    member.run("audit enable").await.unwrap();
    has_written(&member, 1).await;
    member
}

async fn has_written(member: &Member, records: u64) {
    until("the audit log", async || {
        let status = member.run("audit status -w json").await?;
        let json: serde_json::Value = serde_json::from_str(&status).unwrap();
        (json["members"][0]["written"] == records).then_some(()).ok_or(status)
    })
    .await;
}

/// Overwrites and compacts one key beyond the quota, while `fault` blocks compaction.
async fn rejects_writes_at_the_quota(fault: Fault, cause: &str) {
    let member = audited("/audit/", "--quota-backend-bytes=8388608").await;
    let mut client = member.cluster.client(0).await;
    member.inject(fault);
    let physical = Some(CompactionOptions::new().with_physical());
    let compact = timeout(DEADLINE, client.compact(member.put(1).await.unwrap(), physical)).await;
    let defragment = timeout(DEADLINE, client.defragment()).await;
    let fill = async {
        for _ in 0..20 {
            client.compact(member.put(VALUE_BYTES).await?, None).await.unwrap();
        }
        Ok::<(), String>(())
    };
    let errors = [compact.unwrap().unwrap_err(), defragment.unwrap().unwrap_err()];
    for error in errors.iter().map(ToString::to_string).chain([fill.await.unwrap_err()]) {
        assert!(error.contains("waits for the audit log") && error.contains(cause), "{error}");
    }
    member.reports(&["audit-failing", cause]).await;

    member.repair();
    until("a put", async || member.put(VALUE_BYTES).await).await;
    assert!(
        client.alarm(AlarmAction::Get, AlarmType::None, None).await.unwrap().alarms().is_empty()
    );
    until("the audit log", async || member.run("audit status").await).await;
}

#[tokio::test]
async fn full_directory_rejects_writes_at_the_quota() {
    rejects_writes_at_the_quota(Fault::Full, "No space left").await;
}

#[tokio::test]
async fn hung_directory_rejects_writes_at_the_quota() {
    rejects_writes_at_the_quota(Fault::Hung, "s behind").await;
}

#[tokio::test]
async fn slow_directory_is_reported_until_it_has_caught_up() {
    let member = audited("/audit/", "--audit-log-stdout=false").await;
    member.inject(Fault::Slow);
    member.put(1).await.unwrap();
    member.logs("is over 5 s behind").await;
    has_written(&member, 2).await;
}

#[tokio::test]
async fn forced_exit_names_a_hung_directory_and_loses_no_record() {
    let mut member = audited("/audit/", "--audit-log-stdout=false").await;
    member.inject(Fault::Hung);
    member.put(1).await.unwrap();
    member.reports(&["audit-failing"]).await;
    let line = member.stops_by_force().await;
    assert!(line.contains("/audit has not responded"), "{line}");
    member.repair();
    member.cluster.restart(&[0]).await.unwrap();
    has_written(&member, 2).await;
}

#[tokio::test]
async fn files_continue_while_stdout_hangs() {
    let member = audited("m0.log", "--audit-log-stdout").await;
    member.inject(Fault::Hung);
    for records in 2..=3 {
        member.put(1).await.unwrap();
        has_written(&member, records).await;
    }
    member.reports(&["m0: the output of --audit-log-stdout has not responded"]).await;
    member.repair();
    member.logs(r#""stream":"changes","line":3"#).await;
}
