//! Counts the keys in a range. Parts missing from the key count cache are scanned and then cached.

use bytes::Bytes;

use super::index::LiveKeys;
use orrery_storage::{CountGap, Error, KeyCountCache, RangeBoundaries, Rows};
use orrery_types::{KeyRange, Revision};

/// Returns the number of keys in `range` at `rev`. `head` is the current revision of `rows`.
pub(super) fn count(
    rows: &dyn Rows,
    range: &KeyRange,
    rev: Revision,
    head: Revision,
) -> Result<i64, Error> {
    let planned = rows.key_counts().and_then(|cache| Some((cache, cache.plan(range, rev, head)?)));
    let Some((cache, plan)) = planned else {
        let mut live = LiveKeys::new(rows, range, rev)?;
        let mut keys = 0;
        while live.step()?.is_some() {
            keys += 1;
        }
        return Ok(keys);
    };
    let scanned = plan.gaps.iter().map(|gap| scan_gap(rows, cache, gap, rev, plan.spacing));
    Ok(plan.cached + scanned.sum::<Result<i64, Error>>()?)
}

/// Counts `gap` by scanning it, and records a boundary every `spacing` keys.
fn scan_gap(
    rows: &dyn Rows,
    cache: &KeyCountCache,
    gap: &CountGap,
    rev: Revision,
    spacing: i64,
) -> Result<i64, Error> {
    let mut live = LiveKeys::new(rows, &gap.range, rev)?;
    let mut bounds = RangeBoundaries::with_spacing(spacing);
    // Copy the start key: it may be a slice of a request and would pin the whole buffer.
    let mut boundary = Bytes::copy_from_slice(gap.range.start());
    let mut offset = 0;
    let mut keys = 0;
    while live.step()?.is_some() {
        if keys - offset >= bounds.spacing()
            && let Some(next) = Some(live.key()?).filter(|key| RangeBoundaries::fits(key))
        {
            bounds.push(std::mem::replace(&mut boundary, next), keys - offset);
            offset = keys;
        }
        keys += 1;
    }
    // Every page of a list starts between two boundaries, which does not justify new ones.
    if gap.aligned || keys > 2 * spacing {
        bounds.push(boundary, keys - offset);
        cache.insert(&gap.range, rev, bounds);
    }
    Ok(keys)
}
