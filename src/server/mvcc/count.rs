//! Counts the keys in a range. Parts missing from the key count cache are scanned and then cached.

use bytes::Bytes;

use super::index::Live;
use crate::storage::{Census, Error, Fences, Part, Rows};
use base::types::{KeyRange, Revision};

/// Returns the number of keys in `range` at `rev`. `head` is the current revision of `rows`.
pub(super) fn count(
    rows: &dyn Rows,
    range: &KeyRange,
    at: Revision,
    head: Revision,
) -> Result<i64, Error> {
    let planned = rows.census().and_then(|census| Some((census, census.plan(range, at, head)?)));
    let Some((census, plan)) = planned else {
        let (mut live, mut keys) = (Live::over(rows, range, at)?, 0);
        while live.step()?.is_some() {
            keys += 1;
        }
        return Ok(keys);
    };
    let walked = plan.unknown.iter().map(|part| survey(rows, census, part, at, plan.spacing));
    Ok(plan.known + walked.sum::<Result<i64, Error>>()?)
}

/// Counts `part` by scanning it, and records a boundary every `spacing` keys.
fn survey(
    rows: &dyn Rows,
    census: &Census,
    part: &Part,
    at: Revision,
    spacing: i64,
) -> Result<i64, Error> {
    let (mut live, mut found) = (Live::over(rows, &part.range, at)?, Fences::spaced(spacing));
    // Copy the start key: it may be a slice of a request and would pin the whole buffer.
    let (mut fence, mut before_fence, mut keys) =
        (Bytes::copy_from_slice(part.range.start()), 0, 0);
    while live.step()?.is_some() {
        if keys - before_fence >= found.spacing()
            && let Some(next) = Some(live.key()?).filter(|key| Fences::takes(key))
        {
            found.push(std::mem::replace(&mut fence, next), keys - before_fence);
            before_fence = keys;
        }
        keys += 1;
    }
    // Every page of a list starts between two boundaries, which does not justify new ones.
    if part.is_fenced || keys > 2 * spacing {
        found.push(fence, keys - before_fence);
        census.learn(&part.range, at, found);
    }
    Ok(keys)
}
