//! Checks, after the faults have ended, that the cluster agrees with everything its clients
//! observed.

use std::collections::{BTreeMap, HashMap};

use etcd_client::GetOptions;
use tokio::{sync::watch, time::timeout};

use crate::cluster::traffic::{Change, PREFIX, Record, watch_all};
use orrery_testkit::{members::Cluster, wait::DEADLINE};

/// Returns a description of each violation. All members must be running.
pub(crate) async fn violations(cluster: &Cluster, record: &Record) -> Vec<String> {
    let mut violations = record.violations.clone();
    let (_tx, last) = watch::channel(record.last_revision);
    for i in cluster.indices() {
        let endpoint = cluster.endpoint(i);
        let result = timeout(DEADLINE, watch_all(vec![endpoint], last.clone())).await;
        let Ok(history) = result else {
            violations.push(format!("member {i}: history does not reach the last write"));
            continue;
        };
        violations
            .extend(lost_writes(&history, record).into_iter().map(|v| format!("member {i}: {v}")));
        violations.extend(diverged(&history, &record.watched));
        violations.extend(check_latest(cluster, i, &history).await);
    }
    violations.extend(check_hashes(cluster, record.last_revision).await);
    violations
}

/// Reports acknowledged writes that are missing from the history.
fn lost_writes(history: &[Change], record: &Record) -> Vec<String> {
    let by_revision: HashMap<i64, &Change> =
        history.iter().map(|change| (change.revision, change)).collect();
    let missing = |ack: &&Change| by_revision.get(&ack.revision) != Some(ack);
    let lost = record.acknowledged.iter().filter(missing);
    lost.map(|ack| format!("acknowledged write lost: {ack:?}")).collect()
}

/// Reports watchers that saw a missing, duplicate, spurious or reordered event.
fn diverged(history: &[Change], watched: &[Vec<Change>]) -> Vec<String> {
    let watchers = watched.iter().enumerate().filter(|(_, seen)| *seen != history);
    let describe = |(watcher, seen): (usize, &Vec<Change>)| {
        let i = seen.iter().zip(history).position(|(seen, want)| seen != want);
        let i = i.unwrap_or(seen.len().min(history.len()));
        let (got, want) = (seen.get(i), history.get(i));
        format!("watcher {watcher}: event {i} was {got:?}, expected {want:?}")
    };
    watchers.map(describe).collect()
}

/// Checks that a linearizable read matches the final state of the history.
async fn check_latest(cluster: &Cluster, i: usize, history: &[Change]) -> Option<String> {
    let expected: BTreeMap<&str, &str> =
        history.iter().map(|change| (change.key.as_str(), change.value.as_str())).collect();
    let options = GetOptions::new().with_prefix();
    let reply = match cluster.client(i).await.get(PREFIX, Some(options)).await {
        Ok(reply) => reply,
        Err(error) => return Some(format!("member {i}: read failed: {error}")),
    };
    let kvs = reply.kvs().iter();
    let actual: BTreeMap<&str, &str> =
        kvs.map(|kv| (kv.key_str().unwrap(), kv.value_str().unwrap())).collect();
    (actual != expected).then(|| format!("member {i}: read differs from history"))
}

async fn check_hashes(cluster: &Cluster, revision: i64) -> Option<String> {
    let mut hashes = Vec::new();
    for i in cluster.indices() {
        match cluster.client(i).await.hash_kv(revision).await {
            Ok(reply) => hashes.push((reply.hash(), reply.compact_version())),
            Err(error) => return Some(format!("member {i}: HashKV failed: {error}")),
        }
    }
    let equal = hashes.windows(2).all(|pair| pair[0] == pair[1]);
    (!equal).then(|| format!("HashKV at {revision} differs between members: {hashes:?}"))
}

/// Panics with the first 20 violations, if there are any.
#[track_caller]
pub(crate) fn assert_none(violations: &[String]) {
    let first = violations.iter().take(20).cloned().collect::<Vec<_>>().join("\n");
    assert!(violations.is_empty(), "{} violations:\n{first}", violations.len());
}

#[cfg(test)]
mod tests {
    use super::{Change, Record, diverged, lost_writes};

    fn change(revision: i64) -> Change {
        Change { revision, key: "key".to_owned(), value: revision.to_string() }
    }

    #[test]
    fn detects_lost_write() {
        let record = Record { acknowledged: vec![change(2), change(3)], ..Record::default() };
        assert_eq!(lost_writes(&[change(2), change(3), change(4)], &record), Vec::<String>::new());
        assert_eq!(lost_writes(&[change(2), change(4)], &record).len(), 1);
    }

    #[test]
    fn detects_missing_duplicate_or_reordered_events() {
        let history = [change(2), change(3), change(4)];
        assert_eq!(diverged(&history, &[history.to_vec()]), Vec::<String>::new());
        assert_eq!(diverged(&history, &[vec![change(2), change(4)]]).len(), 1);
        assert_eq!(diverged(&history, &[vec![change(2), change(3)]]).len(), 1);
        let duplicated = vec![change(2), change(2), change(3), change(4)];
        assert_eq!(diverged(&history, &[duplicated]).len(), 1);
        assert_eq!(diverged(&history, &[vec![change(3), change(2), change(4)]]).len(), 1);
    }
}
