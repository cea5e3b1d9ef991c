//! Span creation and trace context propagation across tasks and members.
//!
//! The sampling decision is made once, when a request arrives ([`request_span`]), before any span
//! exists. Within a task the trace follows the current span; work passed to another task or member
//! carries a [`TraceContext`]. With tracing disabled, each call costs one flag check.

use std::{
    str::FromStr,
    sync::atomic::{AtomicBool, Ordering},
};

use http::HeaderMap;
use opentelemetry::{
    Context, SpanId, TraceFlags, TraceId, Value,
    trace::{SpanContext, Status, TraceContextExt, TraceState},
};
use tracing::{Level, Span, span};
use tracing_opentelemetry::OpenTelemetrySpanExt;

use orrery_types::TraceContext;

/// Spans with this target are exported and never logged.
pub(super) const TARGET: &str = "trace";

/// Process-wide, like the subscriber.
static ENABLED: AtomicBool = AtomicBool::new(false);

pub(super) fn enable() {
    ENABLED.store(true, Ordering::Relaxed);
}

/// Returns true if this process exports traces.
#[inline]
pub fn is_enabled() -> bool {
    ENABLED.load(Ordering::Relaxed)
}

/// The OpenTelemetry span kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Internal,
    /// Sends a request and waits for the response.
    Client,
}

/// Starts a request's span, or returns `None` if it is not sampled. A caller's trace is continued
/// with its sampling decision; other requests are sampled at `rate` per million.
pub fn request_span(name: &str, headers: &HeaderMap, rate: u32) -> Option<Span> {
    let parent = remote_parent(headers);
    let is_sampled = match &parent {
        Some(parent) => parent.is_sampled(),
        None => rate > 0 && rand::random_range(0..RATE_MAX) < rate,
    };
    if !is_sampled {
        return None;
    }
    let span = span!(
        target: TARGET, parent: None, Level::INFO, "request", otel.name = name, otel.kind = "server"
    );
    if let Some(parent) = parent {
        set_parent(&span, parent);
    }
    Some(span)
}

/// The sampling rate that records every trace.
pub const RATE_MAX: u32 = 1_000_000;

fn remote_parent(headers: &HeaderMap) -> Option<SpanContext> {
    let header = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let (trace, span, flags) = traceparent(header("traceparent")?)?;
    // An invalid `tracestate` does not invalidate `traceparent`.
    let state = header("tracestate").and_then(|state| TraceState::from_str(state).ok());
    let (trace, span) = (TraceId::from_bytes(trace), SpanId::from_bytes(span));
    let flags = TraceFlags::new(flags) & TraceFlags::SAMPLED;
    let parent = SpanContext::new(trace, span, flags, true, state.unwrap_or_default());
    parent.is_valid().then_some(parent)
}

/// Parses a W3C `traceparent` into trace id, span id and flags. Later versions may add fields.
fn traceparent(text: &str) -> Option<([u8; 16], [u8; 8], u8)> {
    let mut parts = text.split('-');
    let [version] = hex(parts.next()?)?;
    let (trace, span) = (hex(parts.next()?)?, hex(parts.next()?)?);
    let [flags] = hex(parts.next()?)?;
    match version {
        0 if parts.next().is_none() && flags <= V0_FLAGS => Some((trace, span, flags)),
        0 | u8::MAX => None,
        _ => Some((trace, span, flags)),
    }
}

/// The flags defined in version 0: sampled and random.
const V0_FLAGS: u8 = 3;

/// Decodes exactly `N` bytes of lowercase hex.
fn hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let digit = |digit: u8| match digit {
        b'0'..=b'9' => Some(digit - b'0'),
        b'a'..=b'f' => Some(digit - b'a' + 10),
        _ => None,
    };
    let (pairs, []) = text.as_bytes().as_chunks::<2>() else { return None };
    let mut bytes = [0; N];
    if pairs.len() != N {
        return None;
    }
    for (byte, [high, low]) in bytes.iter_mut().zip(pairs) {
        *byte = digit(*high)? << 4 | digit(*low)?;
    }
    Some(bytes)
}

/// Starts a child of the current span. Returns a disabled span if there is none.
pub fn child(name: &'static str) -> Span {
    if !is_enabled() || Span::current().is_none() {
        return Span::none();
    }
    span!(target: TARGET, Level::INFO, "part", otel.name = name, otel.kind = "internal")
}

/// Returns the current span's context if it is sampled.
pub fn current() -> Option<TraceContext> {
    if is_enabled() { context(&Span::current()) } else { None }
}

/// Starts a span whose parent is in another task or process.
pub fn follow(parent: TraceContext, name: &'static str, kind: Kind) -> Span {
    if !is_enabled() {
        return Span::none();
    }
    let kind = match kind {
        Kind::Internal if parent.is_remote => "server",
        Kind::Internal => "internal",
        Kind::Client => "client",
    };
    let span = span!(
        target: TARGET, parent: None, Level::INFO, "follow", otel.name = name, otel.kind = kind
    );
    set_parent(&span, to_otel(parent));
    span
}

/// Returns the context to propagate for `span`, or `None` if the span is disabled.
pub fn context(span: &Span) -> Option<TraceContext> {
    if span.is_none() {
        return None;
    }
    let context = span.context();
    let context = context.span().span_context().clone();
    context.is_valid().then(|| TraceContext {
        trace: context.trace_id().to_bytes(),
        span: context.span_id().to_bytes(),
        is_remote: context.is_remote(),
    })
}

/// Sets a span attribute.
pub fn set(span: &Span, key: &'static str, value: impl Into<Value>) {
    if !span.is_none() {
        span.set_attribute(key, value);
    }
}

/// Sets a span's status to error.
pub fn set_failed(span: &Span, message: &str) {
    span.set_status(Status::error(message.to_owned()));
}

/// Ends a span now, given its last reference. A span's end time is its last exit, which is too
/// early for a span that outlives its task.
pub fn end(span: Span) {
    span.in_scope(|| ());
}

fn to_otel(context: TraceContext) -> SpanContext {
    let (trace, span) = (TraceId::from_bytes(context.trace), SpanId::from_bytes(context.span));
    SpanContext::new(trace, span, TraceFlags::SAMPLED, context.is_remote, TraceState::NONE)
}

fn set_parent(span: &Span, parent: SpanContext) {
    // Fails only for spans that have started, which this one has not, or that are not recorded.
    let _ = span.set_parent(Context::new().with_remote_span_context(parent));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_traceparent() {
        #[track_caller]
        fn check(traceparent: &'static str, expected: Option<bool>) {
            let mut headers = HeaderMap::new();
            headers.insert("traceparent", http::HeaderValue::from_static(traceparent));
            assert_eq!(remote_parent(&headers).map(|ctx| ctx.is_sampled()), expected);
        }
        check("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01", Some(true));
        check("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00", Some(false));
        check("00-00000000000000000000000000000000-b7ad6b7169203331-01", None);
        check("00-0af7651916cd43dd8448eb211c80319c-b7ad6b71692033-01", None);
        check("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-02", Some(false));
        check("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-04", None);
        check("00-0AF7651916CD43DD8448EB211C80319C-b7ad6b7169203331-01", None);
        check("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01-more", None);
        check("01-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01-more", Some(true));
        check("ff-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01", None);
        check("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331", None);
        check("nonsense", None);
        check("", None);
    }

    #[test]
    fn creates_no_spans_when_disabled() {
        assert!(child("child").is_none());
        assert_eq!(current(), None);
        let parent = TraceContext::decode(&[7; TraceContext::BYTES]).unwrap();
        assert!(follow(parent, "follower", Kind::Internal).is_none());
    }
}
