//! Trace contexts of recent log entries. Contexts are not stored in the log, so each member caches
//! them from an entry's arrival until newer entries evict it.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use tracing::Span;

use orrery_telemetry::traces::{self, Kind};
use orrery_types::{LogId, TraceContext};

/// Cache capacity, at about 100 bytes per entry. Lasts over a second unless a busy member samples
/// every trace. Spans of evicted entries are missing from their traces.
const ENTRIES_MAX: usize = 4096;

/// A span for one entry of a batch.
pub(crate) struct EntrySpan {
    pub(crate) position: u32,
    pub(crate) id: LogId,
    /// Parent context for remote spans: this span or, if this member records none, its would-be
    /// parent.
    pub(crate) context: TraceContext,
    pub(crate) span: Span,
}

/// Cache of trace contexts by log ID. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct EntryTraces(Arc<Inner>);

#[derive(Default)]
struct Inner {
    /// Highest index ever cached. Later entries skip the lookup.
    max_index: AtomicU64,
    entries: Mutex<BTreeMap<u64, (LogId, TraceContext)>>,
}

impl EntryTraces {
    /// Starts the span for appending an entry, and caches it as the parent of later spans.
    pub(crate) fn append(&self, id: LogId, trace: TraceContext) -> Span {
        let span = traces::follow(trace, "append", Kind::Internal);
        annotate(&span, id);
        let context = traces::context(&span).unwrap_or(trace);
        let mut entries = self.entries();
        entries.insert(id.index, (id, context));
        if entries.len() > ENTRIES_MAX {
            entries.pop_first();
        }
        self.0.max_index.fetch_max(id.index, Ordering::Release);
        span
    }

    /// Starts an apply span for each traced entry in `ids`.
    pub(crate) fn apply(&self, ids: impl Iterator<Item = LogId>) -> Vec<Span> {
        self.follow(ids, "apply", Kind::Internal).into_iter().map(|follow| follow.span).collect()
    }

    /// Starts a replication span for each traced entry in `ids`.
    pub(crate) fn replicate(&self, ids: impl Iterator<Item = LogId>) -> Vec<EntrySpan> {
        self.follow(ids, "replicate", Kind::Client)
    }

    /// `ids` must be consecutive. Does not allocate if none is traced.
    fn follow(
        &self,
        ids: impl Iterator<Item = LogId>,
        name: &'static str,
        kind: Kind,
    ) -> Vec<EntrySpan> {
        let max_index = self.0.max_index.load(Ordering::Acquire);
        let mut ids = (0..).zip(ids).peekable();
        if ids.peek().is_none_or(|(_, first)| first.index > max_index) {
            return Vec::new();
        }
        let entries = self.entries();
        let hits = ids.filter_map(|(i, id)| {
            let (cached, context) = entries.get(&id.index)?;
            (*cached == id).then_some((i, id, *context))
        });
        let hits: Vec<_> = hits.collect();
        drop(entries);
        let follow = |(position, id, context)| {
            let span = traces::follow(context, name, kind);
            annotate(&span, id);
            let context = traces::context(&span).unwrap_or(context);
            EntrySpan { position, id, context, span }
        };
        hits.into_iter().map(follow).collect()
    }

    /// Ignores poisoning, since a panic cannot leave the map inconsistent.
    fn entries(&self) -> MutexGuard<'_, BTreeMap<u64, (LogId, TraceContext)>> {
        self.0.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn annotate(span: &Span, id: LogId) {
    let number = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    traces::set(span, "raft.term", number(id.term));
    traces::set(span, "raft.index", number(id.index));
}

/// Spans of unacknowledged requests on an append stream.
#[derive(Default)]
pub(crate) struct InflightSpans {
    /// Each span with the index of its last entry, ascending. Bounded by the stream's window.
    spans: Mutex<Vec<(u64, Span)>>,
    /// Length of `spans`. Usually 0, in which case the lock is skipped.
    count: AtomicU64,
}

impl InflightSpans {
    pub(crate) fn push(&self, index: u64, span: Span) {
        self.spans.lock().unwrap_or_else(PoisonError::into_inner).push((index, span));
        self.count.fetch_add(1, Ordering::Release);
    }

    /// Closes the spans of all entries up to `index`.
    pub(crate) fn ack(&self, index: u64) {
        if self.count.load(Ordering::Acquire) == 0 {
            return;
        }
        let mut spans = self.spans.lock().unwrap_or_else(PoisonError::into_inner);
        let done = spans.partition_point(|(last, _)| *last <= index);
        spans.drain(..done);
        self.count.fetch_sub(done as u64, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(term: u64, index: u64) -> LogId {
        LogId { term, node: 1, index }
    }

    fn trace() -> TraceContext {
        TraceContext::decode(&[7; TraceContext::BYTES]).unwrap()
    }

    fn positions(cache: &EntryTraces, ids: &[LogId]) -> Vec<u32> {
        let spans = cache.replicate(ids.iter().copied());
        spans.into_iter().map(|span| span.position).collect()
    }

    #[test]
    fn looks_up_entries_by_log_id() {
        let cache = EntryTraces::default();
        assert_eq!(positions(&cache, &[id(1, 0), id(1, 1)]), [0; 0]);
        cache.append(id(1, 5), trace());
        cache.append(id(1, 7), trace());
        assert_eq!(positions(&cache, &[id(1, 5), id(1, 6), id(1, 7)]), [0, 2]);
        assert_eq!(positions(&cache, &[id(1, 8)]), [0; 0]);
        cache.append(id(2, 7), trace());
        assert_eq!(positions(&cache, &[id(1, 7)]), [0; 0], "another leader's entry");
        assert_eq!(positions(&cache, &[id(2, 7)]), [0]);
    }

    #[test]
    fn evicts_oldest_entries() {
        let cache = EntryTraces::default();
        let max_index = ENTRIES_MAX as u64 + 1;
        (1..=max_index).for_each(|index| drop(cache.append(id(1, index), trace())));
        assert_eq!(positions(&cache, &[id(1, 1), id(1, 2)]), [1]);
    }

    #[test]
    fn ack_closes_covered_spans() {
        let inflight = InflightSpans::default();
        (1..=3).for_each(|index| inflight.push(index * 10, Span::none()));
        inflight.ack(5);
        assert_eq!(inflight.spans.lock().unwrap().len(), 3);
        inflight.ack(20);
        assert_eq!(inflight.spans.lock().unwrap().len(), 1);
    }
}
