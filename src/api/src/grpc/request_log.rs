//! Request logging: every unary RPC at debug level, and otherwise the slow ones. The formatting is
//! hand-written to match etcd's log lines.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use tracing::{debug, warn};

use crate::grpc::log_sampler::LogSampler;
use orrery_requests::RedirectScope;

pub(crate) const KV: &str = "etcdserverpb.KV";

static SLOW_REQUESTS: LogSampler = LogSampler::new();
static SLOW_READS: LogSampler = LogSampler::new();

/// Times one RPC for the request log.
pub(crate) struct RequestLog {
    start: Instant,
    remote: Option<SocketAddr>,
    service: &'static str,
    method: &'static str,
}

/// The logged fields of an RPC; -1 means not counted.
pub(crate) struct Stats {
    pub(crate) request_count: i64,
    pub(crate) request_size: i64,
    pub(crate) response_count: i64,
    pub(crate) response_size: i64,
    pub(crate) content: String,
}

pub(crate) const UNCOUNTED: Stats = Stats {
    request_count: -1,
    request_size: -1,
    response_count: -1,
    response_size: -1,
    content: String::new(),
};

impl RequestLog {
    pub(crate) fn start(
        service: &'static str,
        method: &'static str,
        remote: Option<SocketAddr>,
    ) -> Self {
        Self { start: Instant::now(), remote, service, method }
    }

    /// Logs an RPC that has no request or response statistics.
    pub(crate) fn end(self, slow: Duration) {
        self.log(slow, || UNCOUNTED);
    }

    pub(crate) fn log(&self, slow: Duration, stats: impl FnOnce() -> Stats) {
        let took = self.start.elapsed();
        let is_debug = tracing::enabled!(tracing::Level::DEBUG);
        let is_slow = is_slow(took, slow);
        if !(is_debug || is_slow && SLOW_REQUESTS.admits(self.start + took)) {
            return;
        }
        let stats = stats();
        if is_slow {
            super::slow_log::record(self.method, took, &stats.content);
        }
        let path = format!("/{}/{}", self.service, self.method);
        let start_time = orrery_telemetry::time_before(took);
        let remote = match self.remote {
            Some(remote) => remote.to_string(),
            None => "No remote client info.".to_owned(),
        };
        macro_rules! line {
            ($level:ident) => {
                $level!(
                    "start time" = start_time,
                    "time spent" = ?took,
                    remote,
                    "response type" = path,
                    "request count" = stats.request_count,
                    "request size" = stats.request_size,
                    "response count" = stats.response_count,
                    "response size" = stats.response_size,
                    "request content" = stats.content,
                    "request stats"
                )
            };
        }
        // As in etcd, even a slow RPC is logged at debug level if that is enabled.
        if is_debug {
            line!(debug);
        } else {
            line!(warn);
        }
    }

    /// Logs a local read that took longer than `slow`.
    pub(crate) fn log_slow_read(
        &self,
        slow: Duration,
        prefix: &str,
        request: impl FnOnce() -> String,
        response: impl FnOnce() -> Result<String, String>,
    ) {
        let took = self.start.elapsed();
        if !is_slow(took, slow) || !SLOW_READS.admits(self.start + took) {
            return;
        }
        let (response, error) = match response() {
            Ok(response) => (response, None),
            Err(error) => (String::new(), Some(error)),
        };
        warn!(
            ?took,
            expected_duration = ?slow,
            prefix,
            request = request(),
            response,
            error,
            "apply request took too long"
        );
    }
}

/// A redirection is delayed on purpose, and its client may repeat it 100 times.
fn is_slow(took: Duration, limit: Duration) -> bool {
    took > limit && !RedirectScope::is_redirected()
}
