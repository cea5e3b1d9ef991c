//! gRPC server metrics, under the names that etcd's dashboards and alerts use.

mod clients;

use std::{sync::Arc, time::Instant};

use prometheus_client::metrics::counter::Counter;
use tonic::Code;

use crate::grpc::method;
pub(crate) use clients::ClientVersions;
use orrery_telemetry::{Family, Histogram, Registrar, metrics};

/// The `grpc_code` label values, in numeric order.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

const LABELS: [&str; 3] = ["grpc_type", "grpc_service", "grpc_method"];
const CODE_LABELS: [&str; 4] = ["grpc_type", "grpc_service", "grpc_method", "grpc_code"];

metrics! {
    /// The families that are exposed at every [`MetricsLevel`].
    struct Families {
        started: Family<Counter, 3, &'static str> = Family::new(LABELS), "grpc_server_started",
            "Number of RPCs started";
        handled: Family<Counter, 4, &'static str> = Family::new(CODE_LABELS), "grpc_server_handled",
            "Number of RPCs completed, by status code";
        messages_received: Family<Counter, 3, &'static str> = Family::new(LABELS),
            "grpc_server_msg_received", "Number of gRPC messages received";
        messages_sent: Family<Counter, 3, &'static str> = Family::new(LABELS),
            "grpc_server_msg_sent", "Number of gRPC messages sent";
        received_bytes: Counter, "etcd_network_client_grpc_received_bytes",
            "Total bytes received from gRPC clients";
        sent_bytes: Counter, "etcd_network_client_grpc_sent_bytes",
            "Total bytes sent to gRPC clients";
    }
}

/// The metrics of the gRPC layer. Cheap to clone.
///
/// Every counter of every method is initialized to 0, because `rate()` misses the first increment
/// of a series that appears with it.
#[derive(Clone)]
pub struct Metrics {
    methods: Arc<[MethodCounters]>,
    pub(crate) received_bytes: Counter,
    pub(crate) sent_bytes: Counter,
    pub(crate) clients: ClientVersions,
}

/// The value of `--metrics`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricsLevel {
    Basic,
    /// Adds RPC latency histograms.
    Extensive,
}

/// The default buckets of Prometheus client libraries, in seconds.
const HANDLING_SECS: [f64; 11] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// Counters of one method.
pub(crate) struct MethodCounters {
    pub(crate) started: Counter,
    pub(crate) messages_received: Counter,
    pub(crate) messages_sent: Counter,
    handled: Vec<Counter>,
    /// Latency from the start of the RPC to the end of its response.
    handling: Option<Histogram>,
}

impl MethodCounters {
    pub(crate) fn handled(&self, code: Code) -> &Counter {
        // Codes range from 0 to 16, matching `CODES`.
        &self.handled[code as usize]
    }

    /// Returns the current time if latency is being measured.
    pub(crate) fn begin(&self) -> Option<Instant> {
        self.handling.is_some().then(Instant::now)
    }

    pub(crate) fn end(&self, start: Option<Instant>) {
        if let (Some(handling), Some(start)) = (&self.handling, start) {
            handling.observe(start.elapsed());
        }
    }
}

impl Metrics {
    pub fn register(registry: &mut impl Registrar, level: MetricsLevel) -> Metrics {
        let families = Families::default();
        families.register(registry);
        let handling = (level == MetricsLevel::Extensive).then(|| {
            let help = "RPC latency until the end of the response. Requires --metrics=extensive";
            let family: Family<_, 3> = Family::new_with(LABELS, || Histogram::new(HANDLING_SECS));
            registry.register("grpc_server_handling_seconds", help, family)
        });
        let for_method = |method: &method::Method| {
            let labels @ [kind, service, name] = [method.kind.name(), method.service, method.name];
            let with_code = |code| families.handled.with([kind, service, name, code]);
            MethodCounters {
                started: families.started.with(labels),
                messages_received: families.messages_received.with(labels),
                messages_sent: families.messages_sent.with(labels),
                handled: CODES.into_iter().map(with_code).collect(),
                handling: handling.as_ref().map(|family| family.with(labels)),
            }
        };
        Metrics {
            methods: method::ALL.iter().map(for_method).collect(),
            received_bytes: families.received_bytes,
            sent_bytes: families.sent_bytes,
            clients: ClientVersions::register(registry),
        }
    }

    /// Returns the counters of the method at `index` in [`method::ALL`].
    pub(crate) fn method(&self, index: usize) -> &MethodCounters {
        &self.methods[index]
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::registry::Registry;

    use super::*;

    #[test]
    fn initializes_all_counters() {
        let mut registry = Registry::default();
        Metrics::register(&mut registry, MetricsLevel::Extensive)
            .method(0)
            .handled(Code::OutOfRange)
            .inc();
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        for line in [
            "grpc_server_started_total{grpc_type=\"bidi_stream\",\
             grpc_service=\"etcdserverpb.Watch\",grpc_method=\"Watch\"} 0",
            "grpc_server_handled_total{grpc_type=\"unary\",grpc_service=\"etcdserverpb.KV\",\
             grpc_method=\"Range\",grpc_code=\"OutOfRange\"} 1",
            "grpc_server_handled_total{grpc_type=\"unary\",grpc_service=\"etcdserverpb.KV\",\
             grpc_method=\"Put\",grpc_code=\"Unavailable\"} 0",
            "grpc_server_msg_received_total{grpc_type=\"unary\",\
             grpc_service=\"etcdserverpb.KV\",grpc_method=\"Txn\"} 0",
            "etcd_network_client_grpc_received_bytes_total 0",
            "etcd_network_client_grpc_sent_bytes_total 0",
            "grpc_server_handling_seconds_bucket{le=\"0.005\",grpc_type=\"unary\",\
             grpc_service=\"etcdserverpb.KV\",grpc_method=\"Put\"} 0",
        ] {
            assert!(text.lines().any(|l| l == line), "{line}\n{text}");
        }
    }

    #[test]
    fn codes_are_in_numeric_order() {
        for (number, name) in CODES.iter().enumerate() {
            let code = Code::from(i32::try_from(number).unwrap());
            let name = if *name == "Canceled" { "Cancelled" } else { name };
            assert_eq!(format!("{code:?}").to_lowercase(), name.to_lowercase());
        }
    }
}
