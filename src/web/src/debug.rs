//! The `/debug/…` endpoints: the subset of etcd's that makes sense outside Go.
//!
//! `/debug/vars` omits Go's memory statistics. `/debug/pprof/` serves process information from the
//! kernel, and its index points to `perf` for profiling.

use axum::{
    Router,
    extract::State,
    http::{HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
    routing::any,
};
use procfs::process::Process;
use serde_json::{Map, json};

use crate::{get_only, process, text};
use orrery_member::Node;

/// The debug endpoints that are served in addition to `/debug/vars`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DebugRoutes {
    Off,
    /// `--enable-pprof`.
    Profiles,
    /// `--log-level=debug`, which implies `--enable-pprof`.
    All,
}

pub(super) fn router(node: &Node, debug: DebugRoutes) -> Router {
    let variables = Router::new().route("/debug/vars", any(variables)).with_state(node.clone());
    let router = get_only(variables);
    match debug {
        DebugRoutes::Off => router,
        DebugRoutes::Profiles => router.merge(profiles()),
        DebugRoutes::All => router.merge(profiles()).merge(traces()),
    }
}

/// Serves etcd's expvars in the same order, without `memstats`.
async fn variables(State(node): State<Node>) -> Response {
    let status = node.status.current();
    let id = node.identity.member;
    let leader = status.leader.map(|leader| leader.to_string());
    let raft = json!({
        "id": id.to_string(),
        "term": status.term,
        "commit": status.committed_index,
        "lead": leader.unwrap_or_else(|| "0".to_owned()),
        "raftState": match status.leader {
            _ if status.is_learner => "StateLearner",
            Some(leader) if leader == id => "StateLeader",
            Some(_) | None => "StateFollower",
        },
        "applied": status.applied_index,
    });
    let mut variables = Map::new();
    variables.insert("cmdline".to_owned(), command_line().into());
    variables.insert("file_descriptor_limit".to_owned(), json!(process::open_files_max()));
    variables.insert("raft.status".to_owned(), raft);
    let content_type = HeaderValue::from_static("application/json; charset=utf-8");
    let lines: Vec<String> =
        variables.iter().map(|(name, value)| format!("{name:?}: {value}")).collect();
    let page = format!("{{\n{}\n}}\n", lines.join(",\n"));
    ([(header::CONTENT_TYPE, content_type)], page).into_response()
}

/// Returns the process's command line with secrets redacted, as the endpoints are unauthenticated.
fn command_line() -> Vec<String> {
    let line = Vec::from_iter(std::env::args_os().map(|word| word.to_string_lossy().into_owned()));
    orrery_input::secrets::redact_arguments(line.iter().map(String::as_str))
}

const INDEX: &str = "/debug/pprof/

cmdline       the command line
threadcreate  the threads of this process and what each of them does

Profiles of CPU, heap and locks are Go's and are not served here. This server has symbols and line
tables, so that the kernel's profiler shows where it spends its time:

  perf record --call-graph dwarf -p PID -- sleep 30
";

fn profiles() -> Router {
    let unsupported = || async {
        text(StatusCode::NOT_IMPLEMENTED, "Go profiles are not supported\n".to_owned())
    };
    ["profile", "symbol", "trace", "heap", "goroutine", "block", "mutex", "allocs"]
        .into_iter()
        .fold(Router::new(), |router, name| {
            router.route(&format!("/debug/pprof/{name}"), any(unsupported))
        })
        .route("/debug/pprof/", any(|| async { text(StatusCode::OK, INDEX.to_owned()) }))
        .route("/debug/pprof/cmdline", any(cmdline))
        .route("/debug/pprof/threadcreate", any(threads))
}

async fn cmdline() -> Response {
    text(StatusCode::OK, command_line().join("\0"))
}

/// Lists the name, state and kernel wait channel of each thread.
async fn threads() -> Response {
    let tasks = Process::myself().and_then(|process| process.tasks()).into_iter().flatten();
    let mut lines: Vec<String> = tasks
        .filter_map(|task| {
            let stat = task.ok()?.stat().ok()?;
            let channel = Process::new(stat.pid).and_then(|task| task.wchan()).unwrap_or_default();
            Some(format!("{} {} {} {channel}\n", stat.pid, stat.comm, stat.state))
        })
        .collect();
    lines.sort();
    text(StatusCode::OK, format!("threads: total {}\n{}", lines.len(), lines.concat()))
}

/// Stubs for Go's `x/net/trace` pages, which etcd serves but leaves empty.
fn traces() -> Router {
    let page = || async {
        let content_type = HeaderValue::from_static("text/html; charset=utf-8");
        let page = "<html><body><p>No traces are kept here: see \
                    --enable-distributed-tracing.</p></body></html>\n";
        ([(header::CONTENT_TYPE, content_type)], page).into_response()
    };
    Router::new().route("/debug/requests", any(page)).route("/debug/events", any(page))
}
