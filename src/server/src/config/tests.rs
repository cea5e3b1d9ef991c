//! Tests of whole configurations: defaults, etcd command lines and error messages.

mod labels;

use super::*;
use orrery_types::Timing;
use std::{ffi::OsString, time::Duration};

fn read(arguments: &str) -> Result<(Config, Vec<Warning>), Error> {
    match Config::read(arguments.split_whitespace().map(OsString::from), [])? {
        Action::Serve(config, warnings) => Ok((*config, warnings)),
        Action::Print(text) => panic!("{arguments}: {text}"),
    }
}

fn config(arguments: &str) -> Config {
    read(arguments).unwrap_or_else(|error| panic!("{arguments}: {error}")).0
}

#[track_caller]
fn rejects(arguments: &str, message: &str) {
    assert_eq!(read(arguments).unwrap_err().to_string(), message, "{arguments}");
}

#[test]
fn defaults_to_single_loopback_member() {
    let config = config("");
    assert_eq!(config.name, "default");
    assert_eq!(config.data_dir, PathBuf::from("default.orrery"));
    let addrs: Vec<_> = config.clients.listen.iter().map(|listen| listen.address.clone()).collect();
    assert_eq!(addrs, [Address::Tcp("127.0.0.1:2379".parse().unwrap())]);
    assert_eq!(config.peers.advertise[0].as_str(), "http://localhost:2380");
    assert_eq!(config.initial.to_string(), "default=http://localhost:2380");
    assert_eq!(config.initial.state, ClusterState::New);
    assert_eq!(config.timing, TimingPolicy::Measured);
    assert_eq!(config.settings, Settings::default());
    assert_eq!(config.auto_compaction, None);
    assert!(!config.token_is_set);
    assert_eq!(config.initial.check(&config.name, &config.peers.advertise), Ok(()));
}

#[test]
fn parses_auth_token_and_bcrypt_cost() {
    let simple = |secs| AuthToken::Simple { ttl: Duration::from_secs(secs) };
    let jwt = |method: &str, public: Option<&str>, private: &str, mins| AuthToken::Jwt {
        sign_method: method.to_owned(),
        public_key: public.map(Into::into),
        private_key: Some(private.into()),
        ttl: Duration::from_mins(mins),
    };
    for (arguments, token, bcrypt_cost) in [
        ("", simple(300), 10),
        ("--auth-token simple --auth-token-ttl 7 --bcrypt-cost 4", simple(7), 4),
        ("--auth-token-ttl 0 --bcrypt-cost 31", simple(300), 31),
        ("--auth-token=", AuthToken::None, 10),
        (
            "--auth-token jwt,pub-key=a.crt,priv-key=a.key,sign-method=RS256,ttl=10m",
            jwt("RS256", Some("a.crt"), "a.key", 10),
            10,
        ),
        ("--auth-token jwt,sign-method=HS256,priv-key=k", jwt("HS256", None, "k", 5), 10),
    ] {
        assert_eq!(config(arguments).auth, Auth { token, bcrypt_cost }, "{arguments}");
    }
    for (value, reason) in [
        ("opaque", "expected simple or jwt"),
        ("jwt", "sign-method is missing"),
        ("jwt,sign-method", "expected options as NAME=VALUE"),
        ("jwt,sign-method=a=b", "expected options as NAME=VALUE"),
        ("jwt,ttl=1m,ttl=2m,sign-method=RS256", "duplicate option"),
        ("jwt,ttl=soon,sign-method=RS256", "ttl is not a duration"),
    ] {
        let error = read(&format!("--auth-token={value}")).unwrap_err();
        assert_eq!(error.to_string(), "auth: invalid auth options");
        assert_eq!(error.setting(), Some(format!("--auth-token: {reason}")));
    }
    let (config, warnings) =
        read("--bcrypt-cost 99 --auth-token jwt,sign-method=RS256,x=y").unwrap();
    assert_eq!(config.auth.bcrypt_cost, 10);
    let unknown = Warning::UnknownTokenOptions(vec!["x".to_owned()]);
    assert_eq!(warnings, [Warning::BcryptCost(99), unknown]);
}

#[test]
fn name_determines_data_dir_and_cluster() {
    let config = config("--name m1 --initial-advertise-peer-urls http://m1:2380");
    assert_eq!(config.data_dir, PathBuf::from("m1.orrery"));
    assert_eq!(config.initial.to_string(), "m1=http://m1:2380");
}

#[test]
fn parses_kubeadm_static_pod() {
    let (config, warnings) = read(
        "--advertise-client-urls=https://10.0.0.1:2379 --cert-file=/pki/server.crt \
         --client-cert-auth=true --data-dir=/var/lib/etcd \
         --experimental-initial-corrupt-check=true \
         --watch-progress-notify-interval=5s \
         --initial-advertise-peer-urls=https://10.0.0.1:2380 \
         --initial-cluster=cp1=https://10.0.0.1:2380 --key-file=/pki/server.key \
         --listen-client-urls=https://127.0.0.1:2379,https://10.0.0.1:2379 \
         --listen-metrics-urls=http://127.0.0.1:2381 --listen-peer-urls=https://10.0.0.1:2380 \
         --name=cp1 --peer-cert-file=/pki/peer.crt --peer-client-cert-auth=true \
         --peer-key-file=/pki/peer.key --peer-trusted-ca-file=/pki/ca.crt \
         --snapshot-count=10000 --trusted-ca-file=/pki/ca.crt",
    )
    .unwrap();
    let renamed = Warning::Renamed {
        from: "experimental-initial-corrupt-check",
        to: "--feature-gates=InitialCorruptCheck=true".to_owned(),
    };
    assert_eq!(warnings, [renamed]);
    assert!(config.features.initial_corrupt_check && config.corruption.at_start);
    assert_eq!(config.clients.listen.len(), 2);
    assert_eq!(config.metrics_listen.len(), 1);
    assert_eq!(config.settings.watch_progress_notify_interval, Duration::from_secs(5));
    let orrery_tls::Source::Files(files) = config.peers.tls else {
        panic!("{:?}", config.peers.tls)
    };
    assert!(files.client_cert_auth);
    assert_eq!(files.trust, orrery_tls::Trust::File("/pki/ca.crt".into()));
}

#[test]
fn sorts_and_dedups_urls() {
    let config = config(
        "--listen-client-urls http://127.0.0.1:2,http://127.0.0.1:1,http://127.0.0.1:2 \
         --advertise-client-urls http://b:1,http://a:1",
    );
    let listen: Vec<_> = config.clients.listen.iter().map(|url| url.url.as_str()).collect();
    assert_eq!(listen, ["http://127.0.0.1:1", "http://127.0.0.1:2"]);
    assert_eq!(config.clients.advertise[0].as_str(), "http://a:1");
}

#[test]
fn rejects_invalid_urls() {
    rejects(
        "--listen-client-urls http://127.0.0.1:0",
        "--advertise-client-urls is required when --listen-client-urls is set explicitly",
    );
    let expected = "expected IP in URL for binding (http://example.com:1)";
    rejects("--listen-peer-urls http://example.com:1", expected);
    rejects("--listen-metrics-urls http://example.com:1", expected);
    rejects(
        "--initial-advertise-peer-urls http://:1",
        r#"--initial-advertise-peer-urls "http://:1" must be "host:port" (unexpected empty host (http://:1))"#,
    );
    rejects(
        "--advertise-client-urls http://:1",
        r#"--advertise-client-urls "http://:1" must be in the format "host:port", "unix:/path/to/socket" or "unixs:/path/to/socket" (unexpected empty host (http://:1))"#,
    );
    // etcd treats an empty URL list as unset.
    let config = config("--listen-peer-urls=");
    assert_eq!(config.peers.listen[0].url.as_str(), "http://localhost:2380");
}

#[test]
fn default_peer_urls_count_as_unset() {
    let are_set = |arguments: &str| config(arguments).peer_urls_are_set;
    assert!(are_set("--initial-advertise-peer-urls=http://m1:2380"));
    assert!(!are_set("--initial-advertise-peer-urls="));
    assert!(!are_set(""));
}

#[test]
fn https_requires_certificate() {
    let https = "--listen-client-urls https://127.0.0.1:0 --advertise-client-urls https://h:1";
    rejects(
        https,
        "TLS key/cert (--cert-file, --key-file) must be provided for client url \
         https://127.0.0.1:0 with HTTPS scheme",
    );
    rejects(
        "--listen-peer-urls https://127.0.0.1:0",
        "TLS key/cert (--peer-cert-file, --peer-key-file) must be provided for peer url \
         https://127.0.0.1:0 with HTTPS scheme",
    );
    rejects(
        "--listen-metrics-urls https://127.0.0.1:0",
        "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url",
    );
    rejects(
        &format!("{https} --cert-file a.crt"),
        "KeyFile and CertFile must both be present[key: , cert: a.crt]",
    );
    rejects(
        "--peer-client-key-file a.key",
        "ClientKeyFile and ClientCertFile must both be present or both absent: key: a.key, cert: ]",
    );
    let automatic = config(&format!("{https} --auto-tls --self-signed-cert-validity 3"));
    let protocol = orrery_tls::Protocol::default();
    assert_eq!(automatic.clients.tls, orrery_tls::Source::Automatic { years: 3, protocol });
    rejects(
        &format!("{https} --auto-tls --self-signed-cert-validity 0"),
        "selfSignedCertValidity is invalid,it should be greater than 0",
    );
}

#[test]
fn ignores_tls_files_without_https_listener() {
    let (config, warnings) = read("--cert-file a").unwrap();
    assert_eq!(config.clients.tls, orrery_tls::Source::None);
    let plain = Warning::TlsUnused("--listen-client-urls http://localhost:2379".to_owned());
    assert_eq!(warnings, std::slice::from_ref(&plain));
    let args = "--auto-tls --cert-file a --key-file b --listen-metrics-urls https://127.0.0.1:0";
    let (config, warnings) = read(args).unwrap();
    assert!(matches!(config.clients.tls, orrery_tls::Source::Files(_)));
    assert_eq!(warnings, [Warning::AutoTlsUnused("auto-tls"), plain]);
}

#[test]
fn validates_tls_versions_and_suites() {
    rejects(
        "--tls-min-version TLS1.3 --tls-max-version TLS1.2",
        "min version (TLS1.3) is greater than max version (TLS1.2)",
    );
    let expected = r#"unexpected TLS version "TLS1.1" (must be one of: TLS1.2, TLS1.3)"#;
    rejects("--tls-min-version TLS1.1", expected);
    let expected = r#"unexpected TLS version "1.3" (must be one of: TLS1.2, TLS1.3)"#;
    rejects("--tls-max-version 1.3", expected);
    let suite = "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256";
    rejects(
        &format!("--tls-min-version TLS1.3 --cipher-suites {suite}"),
        "cipher suites cannot be configured when only TLS1.3 is enabled",
    );
    config(&format!("--cipher-suites {suite},TLS_RSA_WITH_RC4_128_SHA"));
    rejects("--cipher-suites foo", r#"unexpected TLS cipher suite "foo""#);
    rejects(
        "--cipher-suites TLS_RSA_WITH_RC4_128_SHA",
        r#"unexpected TLS cipher suite "TLS_RSA_WITH_RC4_128_SHA""#,
    );
    config(&format!("--cipher-suites {suite},TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305"));
}

#[test]
fn uri_flags_need_verified_certificates() {
    let (files, uri) = ("--peer-cert-file a --peer-key-file b", "--peer-cert-allowed-uri s://a/b");
    let needs = "has no effect without an https URL in --listen-peer-urls, a certificate and \
                 --peer-trusted-ca-file";
    rejects(&format!("{files} {uri}"), &format!("--peer-cert-allowed-uri {needs}"));
    rejects(
        "--client-cert-identity uri",
        "--client-cert-identity has no effect without an https URL in --listen-client-urls, a \
         certificate and --trusted-ca-file",
    );
    let flags = format!("{files} --peer-trusted-ca-file c {uri}");
    rejects(
        &format!("{flags} --peer-cert-allowed-cn d"),
        "--peer-cert-allowed-uri and --peer-cert-allowed-cn are mutually exclusive",
    );
    rejects(
        &format!("{flags}/*"),
        "--peer-cert-allowed-uri \"s://a/b/*\": wildcards are not supported; a URI also allows \
         all URIs below it",
    );
    let orrery_tls::Source::Files(files) = config(&flags).peers.tls else { panic!("no TLS") };
    assert!(!files.check_address);
}

#[test]
fn allowed_cn_and_hostname_conflict() {
    let files = "--peer-cert-file a --peer-key-file b";
    rejects(
        &format!("{files} --peer-cert-allowed-cn c,d --peer-cert-allowed-hostname e"),
        r#"AllowedCNs and AllowedHostnames are mutually exclusive (cns=["c" "d"], hostnames=["e"])"#,
    );
    let peers = config(&format!("{files} --peer-cert-allowed-cn c,d")).peers;
    let orrery_tls::Source::Files(files) = peers.tls else { panic!("{:?}", peers.tls) };
    assert_eq!(files.allowed, orrery_tls::AllowList::Names(vec!["c".to_owned(), "d".to_owned()]));
    assert!(files.check_address);
}

#[test]
fn timing_errors_match_etcd() {
    rejects("--heartbeat-interval 0", "--heartbeat-interval must be >0 (set to 0ms)");
    rejects("--election-timeout 0", "--election-timeout must be >0 (set to 0ms)");
    rejects(
        "--heartbeat-interval 100 --election-timeout 499",
        "--election-timeout[499ms] should be at least as 5 times as --heartbeat-interval[100ms]",
    );
    rejects(
        "--heartbeat-interval 18446744073709551615",
        "--election-timeout[1000ms] should be at least as 5 times as \
         --heartbeat-interval[18446744073709551615ms]",
    );
    rejects(
        "--election-timeout 50001",
        "--election-timeout[50001ms] is too long, and should be set less than 50000ms",
    );
    let [heartbeat, election] = [100, 500].map(Duration::from_millis);
    let shortest = TimingPolicy::Fixed(Timing { heartbeat, election });
    assert_eq!(config("--election-timeout 500").timing, shortest);
}

#[test]
fn etcd_timing_flags_override_preset() {
    #[track_caller]
    fn check(arguments: &str, policy: fn(Timing) -> TimingPolicy, times_ms: [u64; 2]) {
        let [heartbeat, election] = times_ms.map(Duration::from_millis);
        assert_eq!(config(arguments).timing, policy(Timing { heartbeat, election }), "{arguments}");
    }
    assert_eq!(config("--timing=auto").timing, TimingPolicy::Measured);
    check("--timing lan", TimingPolicy::Preferred, [50, 500]);
    check("--timing regional", TimingPolicy::Preferred, [100, 1000]);
    check("--timing global", TimingPolicy::Preferred, [250, 2500]);
    check("--heartbeat-interval 20", TimingPolicy::Fixed, [20, 1000]);
    check("--election-timeout 1000", TimingPolicy::Fixed, [100, 1000]);
    check("--timing global --election-timeout 1500", TimingPolicy::Fixed, [100, 1500]);
    rejects("--timing fast", r#"invalid value "fast" for flag -timing: invalid value"#);
}

#[test]
fn checks_limit_bounds() {
    rejects("--max-request-bytes 0", "--max-request-bytes 0 is out of range: expected 1 or more");
    rejects(
        "--max-request-bytes 1073741825",
        "--max-request-bytes 1073741825 is out of range: expected at most 1073741824 (1 GiB)",
    );
    rejects("--max-txn-ops 0", "--max-txn-ops 0 is out of range: expected 1 or more");
    rejects(
        "--max-txn-ops 4294967296",
        "--max-txn-ops 4294967296 is out of range: expected at most 4294967295",
    );
    assert_eq!(config("--quota-backend-bytes -1").settings.quota_backend_bytes, -1);
    assert_eq!(config("--quota-backend-bytes 7").settings.quota_backend_bytes, 7);
    assert_eq!(config("--snapshot-count 0").settings.snapshot_count, 10_000);
}

#[test]
fn parses_auto_compaction_modes() {
    let compaction = |arguments: &str| config(arguments).auto_compaction;
    let hours = |hours| Some(Retention::Period(Duration::from_hours(hours)));
    assert_eq!(compaction("--auto-compaction-retention 8"), hours(8));
    assert_eq!(compaction("--auto-compaction-retention 2h"), hours(2));
    let mode = "--auto-compaction-mode revision --auto-compaction-retention";
    assert_eq!(compaction(&format!("{mode} 1000")), Some(Retention::Revisions(1000)));
    assert_eq!(compaction(&format!("{mode} 0")), None);
    rejects(
        &format!("{mode} 5m"),
        r#"error parsing CompactionRetention: time: invalid duration "5m""#,
    );
    rejects("--auto-compaction-mode daily", r#"unknown auto-compaction-mode "daily""#);
    rejects("--auto-compaction-mode=", "undefined auto-compaction-mode");
}

/// The expected messages are those of etcd 3.7.3.
#[test]
fn conflict_errors_match_etcd() {
    rejects("--logger=capnslog", "--logger=capnslog is removed in v3.5");
    rejects("--logger=foo", r#"unknown logger option "foo""#);
    rejects("--log-level=loud", r#"unrecognized level: "loud""#);
    rejects("--log-format=x", "unknown log format: x, supported values json, console");
    let expected = r#"multi logoutput for "default" is not supported yet"#;
    rejects("--log-outputs=default,stdout", expected);
    rejects(
        "--log-outputs=systemd/journal,stdout",
        r#"running with systemd/journal but other '--log-outputs' values (["stdout" "systemd/journal"]) are configured with 'default'; override 'default' value with something else"#,
    );
    let expected =
        "--log-outputs requires a single file path when --log-rotate-config-json is defined";
    rejects("--enable-log-rotation", expected);
    rejects("--enable-log-rotation --log-outputs=/tmp/a,/tmp/b", expected);
    let rotation = "--enable-log-rotation --log-outputs=/tmp/a --log-rotation-config-json=";
    rejects(
        &format!(r#"{rotation}{{"maxsize":1"#),
        "improperly formatted log rotation config: unexpected end of JSON input",
    );
    rejects(
        &format!(r#"{rotation}{{"maxsize":"x"}}"#),
        "invalid log rotation config: json: cannot unmarshal string into Go struct field \
         logRotationConfig.maxsize of type int",
    );
    rejects(
        "--feature-gates=LeaseCheckpointPersist=true",
        "enabling feature gate LeaseCheckpointPersist requires enabling feature gate \
         LeaseCheckpoint",
    );
    rejects("--compact-hash-check-time=0s", "--compact-hash-check-time must be >0 (set to 0s)");
    rejects(
        "--enable-distributed-tracing --distributed-tracing-sampling-rate=-1",
        "distributed tracing configurition is not valid: (tracing sampling rate must be positive)",
    );
    rejects(
        "--discovery-fallback=proxy",
        r#"v2 proxy is deprecated, and --discovery-fallback can't be configured as "proxy""#,
    );
    let expected = "both --discovery-token and --discovery-endpoints must be set";
    rejects("--discovery-token=x", expected);
    rejects("--discovery-endpoints=,", expected);
    rejects(
        "--discovery-endpoints=x --initial-cluster=a=http://a:1",
        "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \
         \"discovery-endpoints\" or \"discovery-srv\"",
    );
    rejects("--auth-token=foo", "auth: invalid auth options");
    rejects("--auth-token=jwt,a", "auth: invalid auth options");
}

#[test]
fn parses_typed_settings() {
    use orrery_telemetry::{Format, Level, Options, Output, Rotation};
    let config = config(
        "--corrupt-check-time 1m --enable-log-rotation \
         --log-outputs=/var/log/a,stderr --log-format console --log-level WARN \
         --log-rotation-config-json={\"maxsize\":1,\"MaxAge\":2,\"compress\":true} \
         --grpc-keepalive-interval 0s --compaction-batch-limit 7 --max-concurrent-streams 9",
    );
    assert_eq!(config.corruption.period, Some(Duration::from_secs(60)));
    let rotation = Rotation {
        max_bytes: 1 << 20,
        max_days: Some(2),
        max_backups: None,
        local_time: false,
        compress: true,
    };
    let outputs = vec![Output::Rotated("/var/log/a".into(), rotation), Output::Stderr];
    let log = Options { level: Level::Warn, format: Format::Console, outputs };
    assert_eq!(config.log, log);
    assert_eq!(config.settings.grpc_keepalive_interval, Duration::ZERO);
    assert_eq!(config.settings.compaction_batch_limit, 7);
    assert_eq!(config.settings.max_concurrent_streams, 9);
}

#[test]
fn help_lists_all_flags_and_version_matches_etcd() {
    let output = |flag: &str| match Config::read([OsString::from(flag)], []).unwrap() {
        Action::Print(text) => text,
        Action::Serve(..) => panic!("{flag}"),
    };
    let help = output("--help");
    for flag in flags::all() {
        assert!(help.contains(&format!("\n  --{} '", flag.name)), "--{}", flag.name);
    }
    assert!(help.lines().all(|line| line.len() <= 120), "{help}");
    let version = output("--version");
    let lines: Vec<&str> = version.lines().collect();
    assert_eq!(lines[0], "etcd Version: 3.7.0");
    let names: Vec<&str> =
        lines[1..].iter().filter_map(|line| Some(line.split_once(": ")?.0)).collect();
    assert_eq!(names, ["Git SHA", "Go Version", "Go OS/Arch"]);
}

#[test]
fn gates_and_legacy_flags_enable_corruption_checks() {
    #[track_caller]
    fn check(arguments: &str, at_start: bool, period: Option<u64>, compaction: Option<u64>) {
        let checks = config(arguments).corruption;
        let secs = |time: Option<Duration>| time.map(|time| time.as_secs());
        let actual = (checks.at_start, secs(checks.period), secs(checks.compaction_period));
        assert_eq!(actual, (at_start, period, compaction), "{arguments}");
    }
    check("", false, None, None);
    check("--feature-gates InitialCorruptCheck=true", true, None, None);
    check("--experimental-initial-corrupt-check=true", true, None, None);
    check("--experimental-initial-corrupt-check=false", false, None, None);
    check("--feature-gates=CompactHashCheck=true,InitialCorruptCheck=false", false, None, Some(60));
    check("--feature-gates=AllAlpha=true,InitialCorruptCheck=false", false, None, Some(60));
    check("--corrupt-check-time=5m --compact-hash-check-time=7s", false, Some(300), None);
    let enabled = "--experimental-compact-hash-check-enabled=true --compact-hash-check-time=7s";
    check(enabled, false, None, Some(7));
}

#[test]
fn parses_tracing_flags_when_enabled() {
    let tracing = |arguments: &str| config(arguments).tracing;
    // Tracing flags are not validated while tracing is disabled.
    assert_eq!(tracing("--distributed-tracing-sampling-rate=-1"), None);
    let defaults = Tracing {
        address: "localhost:4317".into(),
        service_name: "etcd".into(),
        instance_id: None,
        sampling_rate: 0,
    };
    let on = "--enable-distributed-tracing=true";
    assert_eq!(tracing(on), Some(defaults));
    let all = Tracing {
        address: "collector:1".into(),
        service_name: "store".into(),
        instance_id: Some("one".into()),
        sampling_rate: 1_000_000,
    };
    let flags = "--distributed-tracing-address=collector:1 --distributed-tracing-service-name=store \
                 --distributed-tracing-instance-id=one --distributed-tracing-sampling-rate=1000000";
    assert_eq!(tracing(&format!("{on} {flags}")), Some(all));
    for (rate, reason) in [("-1", "must be positive"), ("1000001", "must be less than 1000000")] {
        let expected = format!(
            "distributed tracing configurition is not valid: (tracing sampling rate {reason})"
        );
        rejects(&format!("{on} --distributed-tracing-sampling-rate={rate}"), &expected);
    }
}
