//! Tests of log formatting, filtering and the panic hook.

use std::sync::{Arc, Mutex};

use tracing::{debug, error, info, info_span, warn};

use super::*;

#[derive(Clone, Default)]
struct Lines(Arc<Mutex<Vec<u8>>>);

impl std::io::Write for Lines {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().extend(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Runs `log` at `level` and returns the lines it wrote.
fn capture(level: Level, log: impl FnOnce()) -> Vec<String> {
    let lines = Lines::default();
    let writer = lines.clone();
    tracing::subscriber::with_default(subscriber(level, Format::Json, move || writer.clone()), log);
    let text = String::from_utf8(lines.0.lock().unwrap().clone()).unwrap();
    text.lines().map(str::to_owned).collect()
}

#[test]
fn json_format_matches_zap() {
    let lines = capture(Level::Info, || {
        let span = info_span!("member", member = "8e9e05c52164694d", term = 2);
        let _guard = span.enter();
        warn!(data_dir = "/a \"b\"", bytes = 7u64, secure = true, "slow\nline");
    });
    let [line] = lines.as_slice() else { panic!("{lines:?}") };
    assert!(line.starts_with(r#"{"level":"warn","ts":""#), "{line}");
    let value: Value = serde_json::from_str(line).unwrap();
    assert_eq!(value["msg"], "slow\nline");
    assert_eq!(value["data-dir"], "/a \"b\"");
    assert_eq!(value["bytes"], 7);
    assert_eq!(value["secure"], true);
    assert_eq!(value["member"], "8e9e05c52164694d");
    assert_eq!(value["term"], 2);
    let caller = value["caller"].as_str().unwrap();
    let line = caller.strip_prefix("telemetry/tests.rs:").unwrap();
    assert!(line.parse::<u32>().is_ok(), "{caller}");
}

#[test]
fn console_format_is_tab_separated() {
    let mut fields = Map::new();
    let line = |fields: &Map<String, Value>| {
        line::render(Format::Console, "info", "now", "a/b.rs:1", "hello", fields)
    };
    assert_eq!(line(&fields), "now\tinfo\ta/b.rs:1\thello\n");
    fields.insert("a".to_owned(), 1.into());
    fields.insert("b".to_owned(), "x".into());
    assert_eq!(line(&fields), "now\tinfo\ta/b.rs:1\thello\t{\"a\": 1, \"b\": \"x\"}\n");
}

#[test]
fn parses_zap_level_names() {
    assert_eq!(Level::parse(""), Some(Level::Info));
    assert_eq!(Level::parse("WARN"), Some(Level::Warn));
    assert_eq!(Level::parse("panic"), Some(Level::Fatal));
    assert_eq!(Level::parse("loud"), None);
}

#[test]
fn open_error_names_output() {
    let outputs = vec![Output::File("/no/such/file".into())];
    let options = Options { level: Level::Info, format: Format::Json, outputs };
    let error = Sinks::open(&options).err().unwrap().to_string();
    assert_eq!(
        error,
        "open sink \"/no/such/file\": open /no/such/file: No such file or directory (os error 2)"
    );
}

#[test]
fn timestamp_is_utc_with_microseconds() {
    let now = now();
    let shape: String = now.chars().map(|c| if c.is_ascii_digit() { '0' } else { c }).collect();
    assert_eq!(shape, "0000-00-00T00:00:00.000000Z", "{now}");
}

#[test]
fn fields_do_not_shadow_reserved_keys() {
    let lines = capture(Level::Info, || info!(level = 9, caller = "me", "hello"));
    let value: Value = serde_json::from_str(&lines[0]).unwrap();
    assert_eq!(value["level"], "info");
    assert_eq!(value["level_"], 9);
    assert_eq!(value["caller_"], "me");
}

#[test]
fn filters_by_level() {
    let logged = |level: Level| {
        let log = || {
            error!("e");
            warn!("w");
            info!("i");
            debug!("d");
            info!(target: "h2::codec", "library");
            warn!(target: "h2::codec", "library");
            warn!(target: "openraft::replication", "a member is away");
            error!(target: "openraft::core", "raft");
        };
        let levels = capture(level, log).into_iter().map(|line| {
            let value: Value = serde_json::from_str(&line).unwrap();
            format!("{}:{}", value["level"].as_str().unwrap(), value["msg"].as_str().unwrap())
        });
        levels.collect::<Vec<_>>().join(" ")
    };
    assert_eq!(logged(Level::Debug), "error:e warn:w info:i debug:d warn:library error:raft");
    assert_eq!(logged(Level::Info), "error:e warn:w info:i warn:library error:raft");
    assert_eq!(logged(Level::Error), "error:e error:raft");
    assert_eq!(logged(Level::Fatal), "");
}

#[test]
fn caller_is_dir_file_and_line() {
    assert_eq!(line::caller("src/raft/src/core.rs", 7), "raft/core.rs:7");
    assert_eq!(line::caller("src/main.rs", 7), "orrery/main.rs:7");
    assert_eq!(line::caller("/a/h2-0.4/src/codec/mod.rs", 7), "codec/mod.rs:7");
}

/// Re-runs this test in a child process that panics on another thread.
#[test]
fn panic_logs_fatal_and_aborts() {
    const CHILD: &str = "ORRERY_TEST_PANICS";
    if std::env::var_os(CHILD).is_some() {
        let options =
            Options { level: Level::Fatal, format: Format::Json, outputs: vec![Output::Stderr] };
        start(&options, None).unwrap();
        let _ = std::thread::spawn(|| panic!("boom {}", 7)).join();
        println!("still there");
        return;
    }
    let name = "tests::panic_logs_fatal_and_aborts";
    let output = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["--exact", name, "--nocapture"])
        .env(CHILD, "1")
        .env_remove("RUST_BACKTRACE")
        .output()
        .unwrap();
    let signal = std::os::unix::process::ExitStatusExt::signal(&output.status);
    assert_eq!(signal, Some(nix::sys::signal::Signal::SIGABRT as i32));
    assert!(!String::from_utf8_lossy(&output.stdout).contains("still there"));
    let line: Value = serde_json::from_slice(&output.stderr).unwrap();
    assert_eq!(line["level"], "fatal");
    assert_eq!(line["msg"], "panic: boom 7");
    assert!(line["caller"].as_str().unwrap().starts_with("telemetry/tests.rs:"), "{line}");
}
