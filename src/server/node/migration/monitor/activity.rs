//! Write statistics of a source cluster by resource kind and key, and key counts per kind.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use bytes::Bytes;
use tokio::time::Instant;

use crate::source_client::{self, Link};
use base::{
    proto::{
        connect::{ClusterReport, HotKey, KindOfKeys},
        etcdserverpb::RangeRequest,
        mvccpb::KeyValue,
    },
    types::{KINDS_MAX, kind_of},
};

/// Length of a counting window. Reports cover 1 to 2 windows.
const PERIOD: Duration = Duration::from_secs(300);

/// Maximum number of keys tracked per window.
const KEYS_MAX: usize = 10_000;

/// Number of hot keys reported.
const HOTTEST: usize = 10;

pub(crate) struct Activity {
    earlier: Option<Counts>,
    latest: Counts,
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
        Activity { earlier: None, latest: Counts::new(now), keys: None }
    }

    /// Records a put, or a delete if the version is 0.
    pub(crate) fn add(&mut self, kv: &KeyValue, now: Instant) {
        self.turn(now);
        let Counts { kinds, writes, .. } = &mut self.latest;
        let prefix = Some(kind_of(&kv.key));
        let prefix = prefix.filter(|it| kinds.len() < KINDS_MAX || kinds.contains_key(*it));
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

    fn turn(&mut self, now: Instant) {
        if now - self.latest.since >= PERIOD {
            self.earlier = Some(std::mem::replace(&mut self.latest, Counts::new(now)));
        }
    }

    pub(crate) fn tell(&mut self, report: &mut ClusterReport, now: Instant) {
        self.turn(now);
        let mut kinds: BTreeMap<&Bytes, KindOfKeys> = BTreeMap::new();
        let mut writes: HashMap<&Bytes, u64> = HashMap::new();
        for (prefix, keys) in self.keys.iter().flatten() {
            kinds.entry(prefix).or_default().keys = Some(*keys);
        }
        for counts in self.earlier.iter().chain([&self.latest]) {
            for (prefix, counted) in &counts.kinds {
                let kind = kinds.entry(prefix).or_default();
                kind.writes += counted.writes;
                kind.bytes += counted.bytes;
                kind.growth += counted.growth;
            }
            counts.writes.iter().for_each(|(key, count)| *writes.entry(key).or_default() += count);
        }
        let named = |(prefix, kind): (&Bytes, _)| KindOfKeys { prefix: prefix.clone(), ..kind };
        report.kinds = kinds.into_iter().map(named).collect();
        report.kinds.sort_by_key(|kind| Reverse((kind.bytes, kind.keys)));
        let mut writes: Vec<_> = writes.into_iter().map(|(key, it)| (Reverse(it), key)).collect();
        writes.sort_unstable();
        let hot = |(Reverse(writes), key): (_, &Bytes)| HotKey { key: key.clone(), writes };
        report.hottest = writes.into_iter().take(HOTTEST).map(hot).collect();
        let observed = now - self.earlier.as_ref().unwrap_or(&self.latest).since;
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
pub(crate) async fn count_keys(link: &Link) -> Result<BTreeMap<Bytes, i64>, source_client::Error> {
    let all = source_client::everything(0);
    let (key, range_end) = (all.key, all.range_end);
    let mut next = RangeRequest { key, range_end, limit: 1, keys_only: true, ..Default::default() };
    let (mut counts, mut last) = (BTreeMap::<Bytes, i64>::new(), None);
    for asked in 1.. {
        let rest = link.call(next.clone()).await?;
        if let Some(prefix) = last.take() {
            *counts.entry(prefix).or_default() -= rest.count;
        }
        let Some(first) = rest.kvs.first() else { break };
        let prefix =
            Bytes::copy_from_slice(if asked < KINDS_MAX { kind_of(&first.key) } else { b"" });
        *counts.entry(prefix.clone()).or_default() += rest.count;
        next.key = match prefix.split_last() {
            // A kind's prefix ends with a slash.
            Some((slash, before)) => [before, &[slash + 1]].concat().into(),
            None if asked < KINDS_MAX => [&first.key[..], &[0]].concat().into(),
            None => break,
        };
        if next.revision == 0 {
            next.revision = rest.header.unwrap_or_default().revision;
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

    fn told(activity: &mut Activity, now: Instant) -> ClusterReport {
        let mut report = ClusterReport::default();
        activity.tell(&mut report, now);
        report
    }

    #[test]
    fn a_hot_key_is_found_among_more_keys_and_kinds_than_are_counted() {
        let now = Instant::now();
        let mut activity = Activity::new(now);
        for number in 0..3 * KEYS_MAX {
            write(&mut activity, format!("{number}/x"), 1, now);
            if number % 100 == 0 {
                write(&mut activity, "0/hot".to_owned(), 2, now);
            }
        }
        let report = told(&mut activity, now);
        assert_eq!(report.hottest[0].key, "0/hot");
        assert!((297..=300).contains(&report.hottest[0].writes), "{:?}", report.hottest[0]);
        assert_eq!(report.kinds.len(), KINDS_MAX + 1);
        assert_eq!(report.kinds.iter().map(|kind| kind.growth).sum::<i64>(), 30_000);
    }

    #[test]
    fn writes_are_forgotten_after_two_periods() {
        let now = Instant::now();
        let mut activity = Activity::new(now);
        write(&mut activity, "a/1".to_owned(), 0, now);
        assert_eq!(told(&mut activity, now + PERIOD).kinds[0].growth, -1);
        let later = told(&mut activity, now + PERIOD * 2);
        assert_eq!((later.kinds.len(), later.observed_ms), (0, 300_000));
    }
}
