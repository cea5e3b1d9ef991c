//! Trace export to a collector over OTLP/gRPC.
//!
//! Finished spans are queued for a dedicated thread and dropped if the queue is full, so a slow or
//! unreachable collector only loses traces.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use opentelemetry::{KeyValue, trace::TracerProvider};
use opentelemetry_otlp::{
    ExporterBuildError, RetryPolicy, SpanExporter, WithExportConfig, WithTonicConfig,
};
use opentelemetry_sdk::{
    Resource,
    error::{OTelSdkError, OTelSdkResult},
    trace::{
        self as sdk, BatchConfigBuilder, BatchSpanProcessor, Sampler, SdkTracerProvider, SpanData,
    },
};
use tokio::runtime::{Builder, Runtime};
use tracing::{Subscriber, info, level_filters::LevelFilter, warn};
use tracing_subscriber::{Layer, filter::Targets, registry::LookupSpan};

use super::traces::{TARGET, enable};
use orrery_concurrency::dependency::{Dependency, Kind};

/// Maximum number of queued spans, as in etcd. Each takes a few hundred bytes.
const QUEUE_MAX: usize = 2048;

/// Maximum number of spans per export request.
const BATCH_MAX: usize = 512;

/// Timeout of one export, including retries. New spans are queued meanwhile.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for flushing the remaining spans at shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The collector address and the resource attributes of exported traces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportConfig {
    /// Host and port.
    pub address: String,
    pub service_name: String,
    pub instance_id: Option<String>,
    /// Name of the member.
    pub member: String,
}

/// An error creating the exporter.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Address(#[from] ExporterBuildError),
}

/// A trace exporter. Cheap to clone.
#[derive(Clone)]
pub struct Exporter(SdkTracerProvider);

impl Exporter {
    /// Creates an exporter that connects lazily, so the collector may start later or restart.
    ///
    /// # Errors
    /// Fails if the address is malformed.
    pub fn new(config: ExportConfig) -> Result<Exporter, ExportError> {
        let exporter = SyncExporter::new(&config.address)?;
        let batches = BatchConfigBuilder::default()
            .with_max_queue_size(QUEUE_MAX)
            .with_max_export_batch_size(BATCH_MAX)
            .build();
        let processor = BatchSpanProcessor::builder(exporter).with_batch_config(batches).build();
        let provider = SdkTracerProvider::builder()
            .with_span_processor(processor)
            .with_resource(resource(config))
            // The sampling decision is made before the root span is created.
            .with_sampler(Sampler::AlwaysOn)
            .build();
        Ok(Exporter(provider))
    }

    /// Returns a subscriber layer that exports only spans with the trace target.
    pub(super) fn layer<S>(&self) -> impl Layer<S> + use<S>
    where
        S: Subscriber + for<'span> LookupSpan<'span> + Send + Sync,
    {
        enable();
        tracing_opentelemetry::layer()
            .with_tracer(self.0.tracer("orrery"))
            .with_location(false)
            .with_threads(false)
            .with_target(false)
            .with_tracked_inactivity(false)
            .with_context_activation(false)
            .with_filter(Targets::new().with_target(TARGET, LevelFilter::INFO))
    }

    /// Flushes queued spans, blocking for at most `FLUSH_TIMEOUT`. Later spans are dropped.
    pub fn stop(self) {
        // The process exits regardless of the result.
        let _ = self.0.shutdown_with_timeout(FLUSH_TIMEOUT);
    }
}

fn resource(config: ExportConfig) -> Resource {
    let id = config.instance_id.map(|id| KeyValue::new("service.instance.id", id));
    Resource::builder()
        .with_service_name(config.service_name)
        .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
        .with_attribute(KeyValue::new("member.name", config.member))
        .with_attributes(id)
        .build()
}

/// Exports on the calling thread. Logs only transitions between failure and success.
#[derive(Debug)]
struct SyncExporter {
    inner: SpanExporter,
    /// A dedicated runtime, which isolates the collector connection from the server.
    runtime: Arc<Runtime>,
    collector: Dependency,
    is_failing: AtomicBool,
}

impl SyncExporter {
    fn new(address: &str) -> Result<SyncExporter, ExportError> {
        // The blocking pool runs DNS lookups, which keep their thread after an export times out.
        let runtime = Builder::new_current_thread().max_blocking_threads(1).enable_all().build()?;
        let guard = runtime.enter();
        let inner = SpanExporter::builder()
            .with_tonic()
            .with_endpoint(format!("http://{address}"))
            .with_timeout(EXPORT_TIMEOUT)
            .with_retry_policy(RetryPolicy::recommended())
            .build()?;
        drop(guard);
        let collector =
            Dependency::new(Kind::TraceCollector, format!("the trace collector {address}"));
        Ok(SyncExporter {
            inner,
            collector,
            runtime: Arc::new(runtime),
            is_failing: AtomicBool::new(false),
        })
    }

    fn log_transition(&self, outcome: &OTelSdkResult) {
        let failed = outcome.is_err();
        if self.is_failing.swap(failed, Ordering::Relaxed) == failed {
            return;
        }
        match outcome {
            Ok(()) => info!("trace export recovered"),
            Err(error) => {
                warn!(%error, "failed to export traces; dropping them until export recovers")
            }
        }
    }
}

impl sdk::SpanExporter for SyncExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let result = self.runtime.block_on(async {
            let _pending = self.collector.begin();
            let result = tokio::time::timeout(EXPORT_TIMEOUT, self.inner.export(batch)).await;
            result.unwrap_or(Err(OTelSdkError::Timeout(EXPORT_TIMEOUT)))
        });
        if result.is_err() {
            self.collector.report("does not accept traces".to_owned());
        }
        self.log_transition(&result);
        result
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.inner.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.inner.set_resource(resource);
    }
}
