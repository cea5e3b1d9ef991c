//! An in-process OTLP collector with span lookups for tests.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use opentelemetry_proto::tonic::{
    collector::trace::v1::{
        ExportTraceServiceRequest, ExportTraceServiceResponse,
        trace_service_server::{TraceService, TraceServiceServer},
    },
    common::v1::{AnyValue, KeyValue, any_value},
    trace::v1::{Span, span::SpanKind},
};
use orrery_testkit::wait::until;
use tokio::net::TcpListener;
use tonic::{Request, Response, Status, transport::server::TcpIncoming};

/// A received span with its member's resource attributes.
#[derive(Clone, Debug)]
pub(crate) struct SpanData {
    pub resource: BTreeMap<String, String>,
    pub attributes: BTreeMap<String, String>,
    span: Span,
}

impl SpanData {
    pub(crate) fn member(&self) -> &str {
        self.resource.get("member.name").map_or("", String::as_str)
    }

    pub(crate) fn id(&self) -> Vec<u8> {
        self.span.span_id.clone()
    }

    pub(crate) fn trace(&self) -> Vec<u8> {
        self.span.trace_id.clone()
    }

    pub(crate) fn parent(&self) -> Vec<u8> {
        self.span.parent_span_id.clone()
    }

    pub(crate) fn name(&self) -> &str {
        &self.span.name
    }

    pub(crate) fn kind(&self) -> SpanKind {
        self.span.kind()
    }

    /// Returns the start and end in nanoseconds. All members of a test share one clock.
    pub(crate) fn times(&self) -> (u64, u64) {
        (self.span.start_time_unix_nano, self.span.end_time_unix_nano)
    }
}

/// Collects spans until the test's runtime shuts down. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Collector(Arc<Mutex<Vec<SpanData>>>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let mut received = self.0.lock().unwrap();
        for batch in request.into_inner().resource_spans {
            let resource = batch.resource.unwrap_or_default();
            let resource = to_map(&resource.attributes);
            let spans = batch.scope_spans.into_iter().flat_map(|scope| scope.spans);
            received.extend(spans.map(|span| SpanData {
                resource: resource.clone(),
                attributes: to_map(&span.attributes),
                span,
            }));
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

fn to_map(attributes: &[KeyValue]) -> BTreeMap<String, String> {
    let text = |value: &Option<AnyValue>| match value.as_ref().and_then(|v| v.value.as_ref()) {
        Some(any_value::Value::StringValue(text)) => text.clone(),
        Some(any_value::Value::IntValue(number)) => number.to_string(),
        Some(any_value::Value::BoolValue(flag)) => flag.to_string(),
        other => format!("{other:?}"),
    };
    attributes.iter().map(|kv| (kv.key.clone(), text(&kv.value))).collect()
}

impl Collector {
    pub(crate) async fn start() -> (Collector, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let collector = Collector::default();
        let server = tonic::transport::Server::builder()
            .add_service(TraceServiceServer::new(collector.clone()))
            .serve_with_incoming(TcpIncoming::from(listener));
        tokio::spawn(server);
        (collector, address)
    }

    pub(crate) fn all(&self) -> Vec<SpanData> {
        self.0.lock().unwrap().clone()
    }

    pub(crate) fn traces(&self) -> BTreeSet<Vec<u8>> {
        self.all().iter().map(SpanData::trace).collect()
    }

    /// Waits for a span called `name` from `member`.
    pub(crate) async fn named(&self, member: &str, name: &str) -> SpanData {
        let pred = |s: &SpanData| s.member() == member && s.name() == name;
        self.wait_for(format!("{name} at {member}"), pred).await
    }

    /// Waits for the parent of `child`.
    pub(crate) async fn parent(&self, child: &SpanData) -> SpanData {
        self.wait_for(format!("parent of {}", child.name()), |s| s.id() == child.parent()).await
    }

    /// Waits for a span called `name` from `member` with the given parent.
    pub(crate) async fn child(&self, member: &str, name: &str, parent: Vec<u8>) -> SpanData {
        let pred = |s: &SpanData| s.member() == member && s.name() == name && s.parent() == parent;
        self.wait_for(format!("{name} at {member}"), pred).await
    }

    /// Waits for the first span that matches `pred`.
    pub(crate) async fn wait_for(
        &self,
        label: String,
        pred: impl Fn(&SpanData) -> bool,
    ) -> SpanData {
        until(&format!("a span {label}"), async || {
            let all = self.all();
            let names =
                Vec::from_iter(all.iter().map(|s| format!("{} at {}", s.name(), s.member())));
            all.into_iter().find(&pred).ok_or_else(|| format!("received {}", names.join(", ")))
        })
        .await
    }
}
