//! Logging in etcd's JSON and console formats, distributed tracing, and etcd-compatible metrics.

mod export;
mod histogram;
mod journal;
mod line;
mod metrics;
mod registrar;
mod rotate;
mod sinks;
pub mod traces;

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    fmt,
    io::{self, Write},
    panic,
    path::PathBuf,
    sync::{Arc, OnceLock},
};

use serde_json::{Map, Value};
use tracing::{Subscriber, level_filters::LevelFilter};
use tracing_subscriber::{
    Layer, filter::Targets, fmt::format::JsonFields, layer::SubscriberExt, registry::LookupSpan,
    util::SubscriberInitExt,
};

pub use export::{ExportConfig, ExportError, Exporter};
pub use histogram::{Buckets, Histogram};
use line::LineFormat;
pub use line::now;
pub use metrics::{METRICS, Metrics, PeerMetrics, TenantMetrics, WatchSendKind};
use orrery_concurrency::dependency::output::flush_all;
pub use registrar::{Descriptor, Family, Metric, Registrar};
pub use sinks::OpenError;
use sinks::{SinkAdapter, Sinks};

/// Logging configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    pub level: Level,
    pub format: Format,
    /// Distinct outputs. Empty disables logging.
    pub outputs: Vec<Output>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Json,
    Console,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    Stderr,
    Stdout,
    /// systemd's journal.
    Journal,
    /// A file opened for appending.
    File(PathBuf),
    Rotated(PathBuf, Rotation),
}

/// Log rotation and retention settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rotation {
    pub max_bytes: u64,
    /// Maximum age of rotated files; `None` for no limit.
    pub max_days: Option<u64>,
    /// Maximum number of rotated files; `None` for no limit.
    pub max_backups: Option<usize>,
    /// Uses local time instead of UTC in rotated file names.
    pub local_time: bool,
    pub compress: bool,
}

/// The minimum severity to log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    Debug,
    Info,
    Warn,
    Error,
    /// Only errors that terminate the process.
    Fatal,
}

impl Level {
    pub fn parse(name: &str) -> Option<Level> {
        match name.to_ascii_lowercase().as_str() {
            "debug" => Some(Level::Debug),
            // zap reads an empty level as its default.
            "info" | "" => Some(Level::Info),
            "warn" | "warning" => Some(Level::Warn),
            "error" => Some(Level::Error),
            "dpanic" | "panic" | "fatal" => Some(Level::Fatal),
            _ => None,
        }
    }

    fn filter(self) -> LevelFilter {
        match self {
            Level::Debug => LevelFilter::DEBUG,
            Level::Info => LevelFilter::INFO,
            Level::Warn => LevelFilter::WARN,
            Level::Error => LevelFilter::ERROR,
            Level::Fatal => LevelFilter::OFF,
        }
    }
}

/// The process-wide outputs, for lines that bypass the subscriber.
static SINKS: OnceLock<(Arc<Sinks>, Format)> = OnceLock::new();

/// Initializes logging, trace export if configured, and a panic hook that aborts the process. Call
/// once per process.
///
/// Reads no environment variables. Library logs below `warn` are dropped. Lines are written in the
/// background, so call [`flush_all`] before the process ends.
///
/// # Errors
/// Fails if an output cannot be opened.
pub fn start(options: &Options, traces: Option<&Exporter>) -> Result<(), OpenError> {
    let sinks = Arc::new(Sinks::open(options)?);
    let _ = SINKS.set((sinks.clone(), options.format));
    let logger = subscriber(options.level, options.format, SinkAdapter(sinks));
    logger.with(traces.map(Exporter::layer)).init();
    panic::set_hook(Box::new(|info| {
        let caller = info.location().map_or_else(
            || "unknown".to_owned(),
            |location| line::caller(location.file(), location.line()),
        );
        if orrery_concurrency::panics::is_contained() {
            METRICS.admin.panics.inc();
            let message = format!("panic in a background job: {}", panic_message(info.payload()));
            return write("error", &caller, &message, &Map::new());
        }
        log_fatal(&caller, &format!("panic: {}", panic_message(info.payload())), Map::new());
        // Abort: the panicked task's work is half done, and its waiters would hang forever. The
        // Raft log is crash-safe.
        std::process::abort();
    }));
    Ok(())
}

/// Formats the time `ago` before now as a log timestamp.
pub fn time_before(ago: std::time::Duration) -> String {
    line::timestamp(std::time::SystemTime::now().checked_sub(ago))
}

/// Logs at level `fatal`, and flushes the outputs. The caller must exit the process.
#[track_caller]
pub fn fatal(message: &str, fields: Map<String, Value>) {
    log_fatal(&call_site(), message, fields);
}

/// Logs a line regardless of the configured level. Uses stderr before [`start`] is called.
#[track_caller]
pub fn log_always(level: &str, message: &str, fields: &Map<String, Value>) {
    write(level, &call_site(), message, fields);
}

#[track_caller]
fn call_site() -> String {
    let location = panic::Location::caller();
    line::caller(location.file(), location.line())
}

fn log_fatal(caller: &str, message: &str, mut fields: Map<String, Value>) {
    let trace = Backtrace::capture();
    if trace.status() == BacktraceStatus::Captured {
        fields.insert("stacktrace".to_owned(), Value::String(trace.to_string()));
    }
    write("fatal", caller, message, &fields);
    flush_all();
}

fn write(level: &str, caller: &str, message: &str, fields: &Map<String, Value>) {
    let render = |format| line::render(format, level, &now(), caller, message, fields);
    match SINKS.get() {
        Some((sinks, format)) => sinks.write(level, render(*format).as_bytes()),
        // The error cannot be reported anywhere.
        None => drop(io::stderr().write_all(render(Format::Json).as_bytes())),
    }
}

fn panic_message(payload: &dyn std::any::Any) -> &str {
    payload
        .downcast_ref::<&str>()
        .copied()
        .or_else(|| payload.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("no message")
}

fn subscriber<W>(
    level: Level,
    format: Format,
    writer: W,
) -> impl Subscriber + for<'span> LookupSpan<'span> + Send + Sync
where
    W: for<'a> tracing_subscriber::fmt::MakeWriter<'a> + Send + Sync + 'static,
{
    let filter = level.filter();
    // openraft warns on every attempt to reach an unreachable member; the transport logs it once.
    let targets = Targets::new()
        .with_target("orrery", filter)
        .with_target("openraft", filter.min(LevelFilter::ERROR))
        // openraft's API logs an error for every call after shutdown, even a clean one. Callers
        // receive that error, and the member logs the cause of an unexpected shutdown.
        .with_target("openraft::raft", LevelFilter::OFF)
        .with_default(filter.min(LevelFilter::WARN));
    let logger = tracing_subscriber::fmt::layer()
        .with_writer(writer)
        .fmt_fields(JsonFields::new())
        .event_format(LineFormat(format));
    tracing_subscriber::registry().with(logger.with_filter(targets))
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Level::Debug => "debug",
            Level::Info => "info",
            Level::Warn => "warn",
            Level::Error => "error",
            Level::Fatal => "fatal",
        })
    }
}

#[cfg(test)]
mod tests;
