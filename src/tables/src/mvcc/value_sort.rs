//! Sorts versions by value without holding all values: runs are sorted in memory, then merged.

use std::cmp::Ordering;

use bytes::Bytes;

use super::index::{self, Version};
use orrery_storage::{Caching, Error, Rows};

/// Size of the values of a run. Tests use a small one, so that they merge.
const RUN_BYTES: usize = if cfg!(test) { 16 } else { 16 << 20 };

/// Values per read.
const READ_KEYS: usize = if cfg!(test) { 2 } else { 8 };

/// Returns `versions` in the order of their values. Ties keep their order.
pub(super) fn sort(
    versions: &[Version],
    rows: &dyn Rows,
    descending: bool,
) -> Result<Vec<Version>, Error> {
    let compare = |a: &Bytes, b: &Bytes| if descending { b.cmp(a) } else { a.cmp(b) };
    let mut runs = Vec::new();
    let mut parts = versions.chunks(READ_KEYS);
    while parts.len() > 0 {
        let mut run = Vec::new();
        let mut bytes = 0;
        while bytes < RUN_BYTES
            && let Some(part) = parts.next()
        {
            let revs = Vec::from_iter(part.iter().map(|version| version.rev));
            for (kv, version) in
                index::read_all(&revs, rows, Caching::Bypass)?.into_iter().zip(part)
            {
                bytes += super::size_in_memory(&kv);
                run.push((kv.value, *version));
            }
        }
        run.sort_by(|(a, _), (b, _)| compare(a, b));
        runs.push(Vec::from_iter(run.into_iter().map(|(_, version)| version)));
    }
    if runs.len() <= 1 { Ok(runs.pop().unwrap_or_default()) } else { merge(&runs, rows, compare) }
}

fn merge(
    runs: &[Vec<Version>],
    rows: &dyn Rows,
    compare: impl Fn(&Bytes, &Bytes) -> Ordering,
) -> Result<Vec<Version>, Error> {
    // The next value of each run, with the run and the position in it. The first in order is last.
    let mut heads: Vec<(Bytes, usize, usize)> = Vec::new();
    let mut sorted = Vec::new();
    let mut unread = Vec::from_iter((0..runs.len()).map(|run| (run, 0)));
    loop {
        for (run, at) in unread.drain(..).filter(|(run, at)| *at < runs[*run].len()) {
            let value = runs[run][at].read(rows)?.value;
            let place =
                heads.partition_point(|(v, r, _)| compare(v, &value).then(r.cmp(&run)).is_gt());
            heads.insert(place, (value, run, at));
        }
        let Some((_, run, at)) = heads.pop() else { return Ok(sorted) };
        sorted.push(runs[run][at]);
        unread.push((run, at + 1));
    }
}
