//! Write statistics of a source cluster by resource kind and key, and key counts per kind.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use bytes::Bytes;
use tokio::time::Instant;

use orrery_proto::{
    connect::{ClusterReport, HotKey, KindOfKeys},
    etcdserverpb::RangeRequest,
    mvccpb::KeyValue,
};
use orrery_source_client::Link;
use orrery_types::{KINDS_MAX, kind_of};

/// Length of a counting window. Reports cover 1 to 2 windows.
const WINDOW: Duration = Duration::from_secs(300);

/// Maximum number of keys tracked per window.
const KEYS_MAX: usize = 10_000;

/// Number of hot keys reported.
const HOT_KEYS: usize = 10;

pub(crate) struct Activity {
    previous: Option<Counts>,
    current: Counts,
    /// Latest key count per kind.
    pub(crate) keys: Option<BTreeMap<Bytes, i64>>,
}

struct Counts {
    since: Instant,
    kinds: BTreeMap<Bytes, KindOfKeys>,
    writes: HashMap<Bytes, u64>,
}

impl Activity {
    pub(crate) fn new(now: Instant) -> Activity {
        Activity { previous: None, current: Counts::new(now), keys: None }
    }

    /// Records a put, or a delete if the version is 0.
    pub(crate) fn add(&mut self, kv: &KeyValue, now: Instant) {
        self.rotate(now);
        let Counts { kinds, writes, .. } = &mut self.current;
        let prefix = Some(kind_of(&kv.key));
        let prefix = prefix.filter(|p| kinds.len() < KINDS_MAX || kinds.contains_key(*p));
        // Copy the prefix so that it does not pin the whole response buffer.
        let kind = kinds.entry(Bytes::copy_from_slice(prefix.unwrap_or_default())).or_default();
        kind.writes += 1;
        kind.bytes += (kv.key.len() + kv.value.len()) as u64;
        kind.growth += i64::from(kv.version == 1) - i64::from(kv.version == 0);
        match (writes.len() < KEYS_MAX, writes.get_mut(&kv.key)) {
            (_, Some(count)) => *count += 1,
            (true, None) => drop(writes.insert(Bytes::copy_from_slice(&kv.key), 1)),
            // Misra-Gries: decrement every counter, so that only frequently written keys remain.
            (false, None) => writes.retain(|_, count| {
                *count -= 1;
                *count > 0
            }),
        }
    }

    fn rotate(&mut self, now: Instant) {
        if now - self.current.since >= WINDOW {
            self.previous = Some(std::mem::replace(&mut self.current, Counts::new(now)));
        }
    }

    pub(crate) fn fill_report(&mut self, report: &mut ClusterReport, now: Instant) {
        self.rotate(now);
        let mut kinds: BTreeMap<&Bytes, KindOfKeys> = BTreeMap::new();
        let mut writes: HashMap<&Bytes, u64> = HashMap::new();
        for (prefix, keys) in self.keys.iter().flatten() {
            kinds.entry(prefix).or_default().keys = Some(*keys);
        }
        for counts in self.previous.iter().chain([&self.current]) {
            for (prefix, stats) in &counts.kinds {
                let kind = kinds.entry(prefix).or_default();
                kind.writes += stats.writes;
                kind.bytes += stats.bytes;
                kind.growth += stats.growth;
            }
            counts.writes.iter().for_each(|(key, count)| *writes.entry(key).or_default() += count);
        }
        let named = |(prefix, kind): (&Bytes, _)| KindOfKeys { prefix: prefix.clone(), ..kind };
        report.kinds = kinds.into_iter().map(named).collect();
        report.kinds.sort_by_key(|kind| Reverse((kind.bytes, kind.keys)));
        let mut writes: Vec<_> = writes.into_iter().map(|(key, n)| (Reverse(n), key)).collect();
        writes.sort_unstable();
        let hot = |(Reverse(writes), key): (_, &Bytes)| HotKey { key: key.clone(), writes };
        report.hottest = writes.into_iter().take(HOT_KEYS).map(hot).collect();
        let observed = now - self.previous.as_ref().unwrap_or(&self.current).since;
        report.observed_ms = u64::try_from(observed.as_millis()).unwrap_or(u64::MAX);
    }
}

impl Counts {
    fn new(since: Instant) -> Counts {
        Counts { since, kinds: BTreeMap::new(), writes: HashMap::new() }
    }
}

/// Counts the keys of each kind with one range request per kind. Each returns the first key after
/// the previous kind and the number of keys from there on.
pub(crate) async fn count_keys(
    link: &Link,
) -> Result<BTreeMap<Bytes, i64>, orrery_source_client::Error> {
    let all = orrery_source_client::watch_all(0);
    let key = all.key;
    let range_end = all.range_end;
    let mut next = RangeRequest { key, range_end, limit: 1, keys_only: true, ..Default::default() };
    let mut counts = BTreeMap::<Bytes, i64>::new();
    let mut last = None;
    for reads in 1.. {
        let resp = link.call(next.clone()).await?;
        if let Some(prefix) = last.take() {
            *counts.entry(prefix).or_default() -= resp.count;
        }
        let Some(first) = resp.kvs.first() else { break };
        let prefix =
            Bytes::copy_from_slice(if reads < KINDS_MAX { kind_of(&first.key) } else { b"" });
        *counts.entry(prefix.clone()).or_default() += resp.count;
        next.key = match prefix.split_last() {
            // A kind's prefix ends with a slash.
            Some((slash, before)) => [before, &[slash + 1]].concat().into(),
            None if reads < KINDS_MAX => [&first.key[..], &[0]].concat().into(),
            None => break,
        };
        if next.revision == 0 {
            next.revision = resp.header.unwrap_or_default().revision;
        }
        (last, next.serializable) = (Some(prefix), true);
    }
    Ok(counts)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(activity: &mut Activity, key: String, version: i64, now: Instant) {
        activity.add(&KeyValue { key: key.into(), version, ..KeyValue::default() }, now);
    }

    fn report(activity: &mut Activity, now: Instant) -> ClusterReport {
        let mut report = ClusterReport::default();
        activity.fill_report(&mut report, now);
        report
    }

    #[test]
    fn finds_hot_key_beyond_tracking_limits() {
        let now = Instant::now();
        let mut activity = Activity::new(now);
        for number in 0..3 * KEYS_MAX {
            write(&mut activity, format!("{number}/x"), 1, now);
            if number % 100 == 0 {
                write(&mut activity, "0/hot".to_owned(), 2, now);
            }
        }
        let report = report(&mut activity, now);
        assert_eq!(report.hottest[0].key, "0/hot");
        assert!((297..=300).contains(&report.hottest[0].writes), "{:?}", report.hottest[0]);
        assert_eq!(report.kinds.len(), KINDS_MAX + 1);
        assert_eq!(report.kinds.iter().map(|kind| kind.growth).sum::<i64>(), 30_000);
    }

    #[test]
    fn drops_writes_after_two_windows() {
        let now = Instant::now();
        let mut activity = Activity::new(now);
        write(&mut activity, "a/1".to_owned(), 0, now);
        assert_eq!(report(&mut activity, now + WINDOW).kinds[0].growth, -1);
        let later = report(&mut activity, now + WINDOW * 2);
        assert_eq!((later.kinds.len(), later.observed_ms), (0, 300_000));
    }
}
