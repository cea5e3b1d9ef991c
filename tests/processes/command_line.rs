//! End-to-end tests of the command line: output, errors, signals and files created.

mod golden;
mod invalid_input;

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    os::unix::net::UnixDatagram,
    path::Path,
    process::{Child, Command, Output, Stdio},
};

use invalid_input::{command_error, last_line};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use orrery_proto::etcdserverpb::{DowngradeRequest, maintenance_client::MaintenanceClient};
use tempfile::TempDir;

/// Returns a command that runs the binary in `dir`, without `ETCD_*` environment variables.
fn orrery(dir: &Path) -> Command {
    let mut command = Command::new(orrery_testkit::orrery());
    command.current_dir(dir).stdin(Stdio::null());
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("ETCD_") {
            command.env_remove(name);
        }
    }
    command
}

fn run(dir: &Path, arguments: &[&str]) -> Output {
    orrery(dir).args(arguments).output().unwrap()
}

#[test]
fn lost_output_is_a_failure() {
    let dir = TempDir::new().unwrap();
    for arguments in [&["--version"][..], &["certs", "--host", "localhost", "--out", "."]] {
        let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
        let output = orrery(dir.path()).args(arguments).stdout(full).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{error}");
        assert!(error.contains("output could not be written: No space left"), "{error}");
    }
    let (reader, closed) = std::io::pipe().unwrap();
    drop(reader);
    assert!(orrery(dir.path()).arg("--help").stdout(closed).status().unwrap().success());
}

/// Flags for OS-assigned ports, so that tests do not collide.
const ANY_PORTS: [&str; 6] = [
    "--listen-client-urls",
    "http://127.0.0.1:0",
    "--advertise-client-urls",
    "http://127.0.0.1:0",
    "--listen-peer-urls",
    "http://127.0.0.1:0",
];

/// A member that runs until it is dropped.
struct Member {
    child: Child,
    lines: std::io::Lines<BufReader<std::process::ChildStderr>>,
}

impl Member {
    fn start(dir: &Path, arguments: &[&str]) -> Member {
        Member::spawn(orrery(dir).args(ANY_PORTS).args(arguments))
    }

    fn spawn(command: &mut Command) -> Member {
        let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stderr.take().unwrap()).lines();
        Member { child, lines }
    }

    /// Reads log lines up to the one with this message.
    #[track_caller]
    fn wait_for(&mut self, message: &str) -> Vec<serde_json::Value> {
        let mut seen = Vec::new();
        for line in &mut self.lines {
            let line = line.unwrap();
            let value: serde_json::Value = serde_json::from_str(&line).expect(&line);
            seen.push(value.clone());
            if value["msg"] == message {
                return seen;
            }
        }
        panic!("{message:?} was not logged: {seen:?}");
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.child.id() as i32), signal).unwrap();
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn prints_version_and_help_to_stdout() {
    let dir = TempDir::new().unwrap();
    let version = run(dir.path(), &["--version"]);
    assert!(version.status.success());
    assert!(version.stdout.starts_with(b"etcd Version: 3.7."));
    let help = run(dir.path(), &["-h"]);
    assert!(help.status.success());
    assert!(String::from_utf8(help.stdout).unwrap().contains("--listen-client-urls"));
}

#[test]
fn socket_reuse_port_shares_port() {
    let (one, two) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let mut first = Member::start(one.path(), &["--socket-reuse-port"]);
    let seen = first.wait_for("listening for clients");
    let url = seen.last().unwrap()["url"].as_str().unwrap().to_owned();
    let arguments = ["--socket-reuse-port", "--listen-client-urls", &url];
    Member::start(two.path(), &arguments).wait_for("ready to serve client requests");
}

#[test]
fn leftover_unix_socket_does_not_block_restart() {
    let dir = TempDir::new().unwrap();
    let socket = dir.path().join("clients:1");
    let url = format!("unix://{}", socket.display());
    let arguments = ["--listen-client-urls", &url];
    for (signal, remains) in [(Signal::SIGKILL, true), (Signal::SIGTERM, false)] {
        let mut member = Member::start(dir.path(), &arguments);
        member.wait_for("ready to serve client requests");
        std::os::unix::net::UnixStream::connect(&socket).unwrap();
        member.signal(signal);
        member.child.wait().unwrap();
        assert_eq!(socket.exists(), remains, "{signal}");
    }
}

#[test]
fn locks_data_dir_and_stops_on_signal() {
    for signal in [Signal::SIGTERM, Signal::SIGINT] {
        let dir = TempDir::new().unwrap();
        let flags = ["--wal-dir", "elsewhere", "--backend-bbolt-freelist-type", "array"];
        let mut member = Member::start(dir.path(), &flags);
        let seen = member.wait_for("starting member");
        assert_eq!(seen[0]["msg"], "flag has no effect here");
        assert_eq!(seen[0]["about"], "--backend-bbolt-freelist-type");
        assert_eq!(seen[0]["level"], "warn");

        let second = run(dir.path(), &ANY_PORTS);
        let msg = "--data-dir default.orrery is in use by another process";
        assert_eq!(last_line(&second)["error"], msg);
        assert_eq!(second.status.code(), Some(1));
        member.wait_for("ready to serve client requests");
        let segments = std::fs::read_dir(dir.path().join("elsewhere")).unwrap().count();
        assert!(segments > 1, "no log segments in --wal-dir");

        member.signal(signal);
        assert_eq!(member.child.wait().unwrap().code(), Some(0), "{signal}");
        assert!(dir.path().join("default.orrery/member/orrery.json").exists());
    }
}

/// Checks every log line from startup to shutdown.
#[test]
fn clean_run_logs_zap_format_without_errors() {
    let dir = TempDir::new().unwrap();
    let config = dir.path().join("member.yml");
    let text = "name: m1\nlog-level: debug\nlisten-client-urls: http://127.0.0.1:0\n\
                advertise-client-urls: http://127.0.0.1:0\nlisten-peer-urls: http://127.0.0.1:0\n\
                initial-advertise-peer-urls: http://127.0.0.1:0\n\
                log-outputs: [stderr, logs/member.log]\n\
                enable-log-rotation: true\n";
    std::fs::write(&config, text).unwrap();
    let mut member = Member::spawn(orrery(dir.path()).arg("--config-file").arg(&config));
    let mut seen = member.wait_for("ready to serve client requests");
    member.signal(Signal::SIGTERM);
    seen.extend(member.lines.by_ref().map(|line| {
        let line = line.unwrap();
        serde_json::from_str::<serde_json::Value>(&line).expect(&line)
    }));
    assert_eq!(member.child.wait().unwrap().code(), Some(0));
    for line in &seen {
        for field in ["level", "ts", "caller", "msg"] {
            assert!(line[field].is_string(), "{field}: {line}");
        }
        assert!(["debug", "info", "warn"].contains(&line["level"].as_str().unwrap()), "{line}");
    }
    let logged = |msg: &str| seen.iter().any(|line| line["msg"] == msg);
    assert!(logged("serving client traffic insecurely; this is strongly discouraged!"));
    let file = std::fs::read_to_string(dir.path().join("logs/member.log")).unwrap();
    assert_eq!(file.lines().count(), seen.len());
}

#[test]
fn logs_slow_requests_without_values() {
    let dir = TempDir::new().unwrap();
    let slow = ["--warning-unary-request-duration", "1ns", "--warning-apply-duration", "1ns"];
    let mut member = Member::start(dir.path(), &slow);
    let seen = member.wait_for("listening for clients");
    let url = seen.last().unwrap()["url"].as_str().unwrap().to_owned();
    member.wait_for("ready to serve client requests");
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut client = etcd_client::Client::connect([url], None).await.unwrap();
        client.put("k", "secret", None).await.unwrap();
        client.get("k", None).await.unwrap();
    });
    let seen = member.wait_for("request stats");
    let put = seen.last().unwrap();
    assert_eq!(put["level"], "warn");
    assert_eq!(put["response type"], "/etcdserverpb.KV/Put");
    assert_eq!(put["request count"], 1);
    assert_eq!(put["request content"], r#"key:"k" value_size:6 "#);
    assert!(put["remote"].as_str().unwrap().starts_with("127.0.0.1:"), "{put}");
    let seen = member.wait_for("request stats");
    let is_read = |line: &&serde_json::Value| line["prefix"] == "read-only range ";
    let read = seen.iter().find(is_read).expect("slow read was not logged");
    assert_eq!(read["msg"], "apply request took too long");
    assert_eq!(read["request"], r#"key:"k" "#);
    assert_eq!(read["expected-duration"], "1ns");
    assert!(read["response"].as_str().unwrap().starts_with("range_response_count:1 size:"));
}

#[test]
fn raises_open_file_limit_to_hard_limit() {
    let dir = TempDir::new().unwrap();
    let mut shell = Command::new("sh");
    shell.current_dir(dir.path()).args(["-c", "ulimit -S -n 256 && exec \"$0\" \"$@\""]);
    let mut member = Member::spawn(shell.arg(orrery_testkit::orrery()).args(ANY_PORTS));
    member.wait_for("ready to serve client requests");
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", member.child.id())).unwrap();
    let files = limits.lines().find_map(|line| line.strip_prefix("Max open files")).unwrap();
    let [soft, hard] = [0, 1].map(|i| files.split_whitespace().nth(i).unwrap());
    assert!(soft == hard && soft != "256", "{files}");
}

/// Covers systemd services with `Type=notify`.
#[test]
fn notifies_systemd_of_ready_and_stopping() {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    let recv = || {
        let mut text = [0; 64];
        let length = socket.recv(&mut text).unwrap();
        String::from_utf8_lossy(&text[..length]).into_owned()
    };
    let mut command = orrery(dir.path());
    command.args(ANY_PORTS).env("NOTIFY_SOCKET", &path).stderr(Stdio::null());
    let mut child = command.spawn().unwrap();
    assert_eq!(recv(), "READY=1\n");
    kill(Pid::from_raw(child.id() as i32), Signal::SIGTERM).unwrap();
    assert_eq!(recv(), "STOPPING=1\n");
    assert!(child.wait().unwrap().success());
}

#[test]
fn waiting_member_gives_systemd_the_reason() {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    std::fs::write(dir.path().join("token"), "0123456789abcdef".repeat(4)).unwrap();
    // The other member accepts connections, but never responds.
    let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let members = format!("--members=other=http://{}", other.local_addr().unwrap());
    let mut command = orrery(dir.path());
    command.args(ANY_PORTS).args([&members, "--join-token-file=token"]);
    let mut child = command.env("NOTIFY_SOCKET", &path).spawn().unwrap();
    socket.set_read_timeout(Some(orrery_testkit::wait::DEADLINE)).unwrap();
    let mut text = [0; 256];
    let length = socket.recv(&mut text);
    child.kill().unwrap();
    child.wait().unwrap();
    let text = String::from_utf8_lossy(&text[..length.unwrap()]);
    assert_eq!(text, "STATUS=contacting the listed members\n");
}

/// Container images and pods invoke the binary as `etcd`.
#[test]
fn runs_when_invoked_as_etcd() {
    let dir = TempDir::new().unwrap();
    let etcd = dir.path().join("etcd");
    std::os::unix::fs::symlink(orrery_testkit::orrery(), &etcd).unwrap();
    let version = Command::new(etcd).arg("--version").output().unwrap();
    assert!(version.stdout.starts_with(b"etcd Version: 3.7."), "{version:?}");
}

#[test]
fn unsafe_flags_log_warnings() {
    let dir = TempDir::new().unwrap();
    for _ in 0..2 {
        let flags = ["--unsafe-no-fsync", "--unsafe-disk-faults", "--force-new-cluster=true"];
        let mut member = Member::start(dir.path(), &flags);
        let seen = member.wait_for("ready to serve client requests");
        for flag in ["--unsafe-no-fsync", "--unsafe-disk-faults", "--force-new-cluster"] {
            let msg = format!("UNSAFE: {flag} is set");
            let warns = |line: &serde_json::Value| {
                line["level"] == "warn" && line["msg"].as_str().unwrap().starts_with(&msg)
            };
            assert!(seen.iter().any(warns), "{seen:?}");
        }
        member.signal(Signal::SIGTERM);
        assert_eq!(member.child.wait().unwrap().code(), Some(0));
    }
}

#[test]
fn ignores_disk_fault_without_its_flag() {
    use orrery_fs::stall::{Stall, StallControl, SyncDelay};
    let dir = TempDir::new().unwrap();
    let until = std::time::SystemTime::now() + std::time::Duration::from_hours(1);
    StallControl::new(dir.path()).set(Stall { delay: SyncDelay::Hung, until }).unwrap();
    Member::start(dir.path(), &["--data-dir=."]).wait_for("ready to serve client requests");
    assert!(dir.path().join("member/log").exists());
}

/// Returns the body of an HTTP GET to the member at `url`.
fn http_get(url: &str, path: &str) -> String {
    let address = url.strip_prefix("http://").unwrap();
    let mut stream = TcpStream::connect(address).unwrap();
    write!(stream, "GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n").unwrap();
    let mut resp = String::new();
    stream.read_to_string(&mut resp).unwrap();
    resp.split_once("\r\n\r\n").unwrap().1.to_owned()
}

#[tokio::test]
async fn sets_reports_and_downgrades_cluster_version() {
    let dir = TempDir::new().unwrap();
    let mut member = Member::start(dir.path(), &[]);
    let mut seen = member.wait_for("updated storage version");
    // The version may be set before the listeners open.
    if !seen.iter().any(|line| line["msg"] == "listening for clients") {
        seen.extend(member.wait_for("listening for clients"));
    }
    let logged = |message: &str| seen.iter().find(|line| line["msg"] == message).cloned();
    assert_eq!(logged("set initial cluster version").unwrap()["cluster-version"], "3.7");
    let url = logged("listening for clients").unwrap()["url"].as_str().unwrap().to_owned();
    let versions = r#"{"etcdserver":"3.7.0","etcdcluster":"3.7.0","storage":"3.7.0"}"#;
    assert_eq!(http_get(&url, "/version"), versions);

    let mut client = MaintenanceClient::connect(url.clone()).await.unwrap();
    let mut call = async |action, version: &str| {
        let version = version.to_owned();
        let resp = client.downgrade(DowngradeRequest { action, version }).await;
        resp.map(|resp| resp.into_inner().version).map_err(|e| e.message().to_owned())
    };
    let (validate, enable, cancel) = (0, 1, 2);
    let error = |text: &str| Err(format!("etcdserver: {text}"));
    assert_eq!(call(cancel, "").await, Ok("3.7".to_owned()));
    assert_eq!(call(validate, "v3.6").await, error("wrong downgrade target version format"));
    assert_eq!(call(validate, "3.5").await, error("invalid downgrade target version"));
    assert_eq!(call(validate, "3.6").await, Ok("3.7".to_owned()));
    assert_eq!(call(7, "3.6").await, error("unknown method"));
    assert_eq!(call(enable, "3.6.1").await, Ok("3.7".to_owned()));
    let ready = member.wait_for("The server is ready to downgrade");
    assert_eq!(ready.last().unwrap()["target-version"], "3.6.0");
    let versions = r#"{"etcdserver":"3.7.0","etcdcluster":"3.6.0","storage":"3.6.0"}"#;
    assert_eq!(http_get(&url, "/version"), versions);
    assert_eq!(call(enable, "3.5").await, error("cluster has a downgrade job in progress"));
    let metrics = http_get(&url, "/metrics");
    assert!(metrics.contains("etcd_cluster_version{cluster_version=\"3.6\"} 1\n"), "{metrics}");

    assert_eq!(call(cancel, "").await, Ok("3.6".to_owned()));
    let lines = member.wait_for("updated storage version");
    assert_eq!(lines.last().unwrap()["new-storage-version"], "3.7.0");
}

/// The process must wait for the apply thread to close the store. If exit races with it, about 1 in
/// 400 stops ends with SIGABRT.
#[test]
fn stops_cleanly_right_after_start() {
    start_and_stop(5);
}

#[test]
#[ignore = "long"]
fn stops_cleanly_right_after_start_stress() {
    start_and_stop(50);
}

/// Starts and stops a member `times` times in each of 8 threads.
fn start_and_stop(times: usize) {
    let rounds = || {
        for _ in 0..times {
            let dir = TempDir::new().unwrap();
            let mut member = Member::start(dir.path(), &[]);
            member.wait_for("ready to serve client requests");
            member.signal(Signal::SIGTERM);
            let last = member.lines.by_ref().map(Result::unwrap).last();
            assert_eq!(member.child.wait().unwrap().code(), Some(0), "{last:?}");
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(rounds);
        }
    });
}

#[test]
fn auto_tls_stores_certificates_in_data_dir() {
    let dir = TempDir::new().unwrap();
    let arguments = [
        "--data-dir",
        "d",
        "--auto-tls",
        "--peer-auto-tls",
        "--listen-client-urls",
        "https://127.0.0.1:0",
    ];
    let mut member = Member::start(dir.path(), &arguments);
    member.wait_for("starting member");
    for file in ["client/cert.pem", "client/key.pem", "peer/cert.pem", "peer/key.pem"] {
        assert!(dir.path().join("d/fixtures").join(file).exists(), "{file}");
    }
}

#[test]
fn certs_generates_usable_certificates() {
    let dir = TempDir::new().unwrap();
    let output = run(dir.path(), &["certs", "--out", "c", "--host", "localhost", "127.0.0.1"]);
    assert!(output.status.success(), "{output:?}");
    for name in ["ca", "server", "peer", "etcdclient"] {
        for extension in ["crt", "key"] {
            assert!(dir.path().join(format!("c/{name}.{extension}")).exists(), "{name}");
        }
    }
    let arguments = [
        "--cert-file=c/server.crt",
        "--key-file=c/server.key",
        "--trusted-ca-file=c/ca.crt",
        "--client-cert-auth",
        "--listen-client-urls=https://127.0.0.1:0",
    ];
    Member::start(dir.path(), &arguments).wait_for("starting member");
    let msg = "certs: the following required arguments were not provided: --host <NAME>...";
    command_error(&["certs", "--out", "c"], msg);
}

#[test]
fn completions_and_man_pages_cover_all_commands() {
    let dir = TempDir::new().unwrap();
    let run = |arguments: &[&str]| {
        let output = orrery(dir.path()).args(arguments).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    run(&["completion", "--man", "man"]);
    let usage =
        orrery_server::config::USAGE.lines().filter_map(|line| line.strip_prefix("  orrery "));
    let names = usage.filter_map(|line| line.split(' ').next());
    for name in names.filter(|name| name.starts_with(char::is_lowercase) && *name != "help") {
        assert!(dir.path().join(format!("man/orrery-{name}.1")).exists(), "{name}");
    }
    let complete = |words: &str| {
        let count = words.split(' ').count();
        let script = format!(
            "{}\nCOMP_WORDS=(orrery {words}) COMP_CWORD={count}\n\
             _orrery orrery ${{COMP_WORDS[-1]}} ${{COMP_WORDS[-2]}}; echo ${{COMPREPLY[*]}}",
            run(&["completion", "bash"])
        );
        orrery_testkit::tool::run_with_input("bash", &[], &script).unwrap()
    };
    assert_eq!(complete("--members-f"), "--members-file\n");
    assert_eq!(complete("backup restore --dry"), "--dry-run\n");
    assert_eq!(complete("rate-limit cal"), "calibrate\n");
}
