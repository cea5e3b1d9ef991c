//! Tests of real-world config files, and of etcd's error messages for invalid ones.

use super::*;
use crate::config::{self, Config};
use orrery_member::auto_compaction::Retention;

/// The sample file of older etcd releases, with null values and obsolete keys.
const SAMPLE: &str = "\
name: 'default'
data-dir:
wal-dir:
snapshot-count: 10000
heartbeat-interval: 100
election-timeout: 1000
quota-backend-bytes: 0
listen-peer-urls: http://localhost:2380
listen-client-urls: http://localhost:2379
max-snapshots: 5
max-wals: 5
cors:
initial-advertise-peer-urls: http://localhost:2380
advertise-client-urls: http://localhost:2379
discovery:
discovery-fallback: 'proxy'
discovery-proxy:
discovery-srv:
initial-cluster:
initial-cluster-token: 'etcd-cluster'
initial-cluster-state: 'new'
strict-reconfig-check: false
enable-pprof: true
proxy: 'off'
proxy-failure-wait: 5000
proxy-refresh-interval: 30000
proxy-dial-timeout: 1000
proxy-write-timeout: 5000
proxy-read-timeout: 0
client-transport-security:
  cert-file:
  key-file:
  client-cert-auth: false
  trusted-ca-file:
  auto-tls: false
peer-transport-security:
  cert-file:
  key-file:
  client-cert-auth: false
  trusted-ca-file:
  auto-tls: false
self-signed-cert-validity: 1
log-level: debug
logger: zap
log-outputs: [stderr]
force-new-cluster: false
auto-compaction-mode: periodic
auto-compaction-retention: \"1\"
cipher-suites: [
  TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
  TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384
]
tls-min-version: 'TLS1.2'
tls-max-version: 'TLS1.3'
";

/// Loads a config file together with `arguments` and an `ETCD_NAME` environment variable.
fn load(text: impl AsRef<[u8]>, arguments: &[&str]) -> Result<(Config, Vec<Warning>), Error> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), text).unwrap();
    let mut args = vec!["--config-file".into(), file.path().as_os_str().to_owned()];
    args.extend(arguments.iter().map(Into::into));
    match Config::read(args, [("ETCD_NAME".into(), "variable".into())])? {
        config::Action::Serve(config, warnings) => Ok((*config, warnings)),
        config::Action::Print(text) => panic!("{text}"),
    }
}

fn config(text: &str) -> Config {
    load(text, &[]).unwrap_or_else(|error| panic!("{text}: {error}")).0
}

#[track_caller]
fn rejects(text: &str, expected: &str) {
    let error = load(text, &[]).unwrap_err();
    assert_eq!(error.to_string(), expected, "{text}");
    assert!(!error.is_usage());
}

#[test]
fn loads_etcd_sample() {
    let (config, warnings) = load(SAMPLE, &[]).unwrap();
    assert_eq!(config.log.level, orrery_telemetry::Level::Debug);
    assert!(!config.settings.strict_reconfig_check && config.http.pprof);
    let hour = std::time::Duration::from_secs(3600);
    assert_eq!(config.auto_compaction, Some(Retention::Period(hour)));
    assert_eq!(config.initial.to_string(), "default=http://localhost:2380");
    assert_eq!(config.data_dir, std::path::PathBuf::from("default.orrery"));
    assert!(matches!(&warnings[0], Warning::FileLoaded(_)));
    let fallback = Warning::UnknownKey("discovery-fallback".to_owned());
    assert!(warnings.contains(&fallback), "{warnings:?}");
    assert!(warnings.contains(&Warning::Obsolete("proxy")), "{warnings:?}");
}

#[test]
fn file_replaces_flags_and_env() {
    let (config, _) = load("name: file\n", &["--name", "flag", "--auto-tls"]).unwrap();
    assert_eq!(config.name, "file");
    assert_eq!(config.clients.tls, orrery_tls::Source::None);
    assert_eq!(self::config("").name, "default");
    assert!(matches!(load("name: file\n", &["--no-such"]).unwrap_err(), Error::UnknownFlag(_)));
}

#[test]
fn reads_path_from_env() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "name: m1\n").unwrap();
    let variable = ("ETCD_CONFIG_FILE".into(), file.path().as_os_str().to_owned());
    let config::Action::Serve(config, _) = Config::read([], [variable]).unwrap() else { panic!() };
    assert_eq!(config.name, "m1");
}

#[test]
fn maps_sections_to_flags() {
    let config = config(
        "listen-client-urls: https://127.0.0.1:1\n\
         client-transport-security:\n  cert-file: a\n  key-file: b\n  client-cert-auth: yes\n  \
         allowed-cn: ['x,y', z]\n\
         peer-transport-security: {cert-file: c, key-file: d, trusted-ca-file: e, \
         allowed-hostname: [m1, m2], skip-client-san-verification: true, crl-file: f}\n\
         socket-options: {reuse-port: true}\n\
         watch-progress-notify-interval: 5000000000\n\
         feature-gates: InitialCorruptCheck=true\n\
         experimental-warning-apply-duration: 7000000\n",
    );
    let orrery_tls::Source::Files(clients) = config.clients.tls else { panic!() };
    assert!(clients.client_cert_auth);
    let names = vec!["x,y".to_owned(), "z".to_owned()];
    assert_eq!(clients.allowed, orrery_tls::AllowList::Names(names));
    let orrery_tls::Source::Files(peers) = config.peers.tls else { panic!() };
    assert!(!peers.check_address);
    assert_eq!(peers.crl, Some("f".into()));
    let hosts = vec!["m1".to_owned(), "m2".to_owned()];
    assert_eq!(peers.allowed, orrery_tls::AllowList::Hosts(hosts));
    assert!(config.settings.socket_reuse_port);
    assert_eq!(config.settings.watch_progress_notify_interval, std::time::Duration::from_secs(5));
    assert_eq!(config.settings.warning_apply_duration, std::time::Duration::from_millis(7));
    assert!(config.features.initial_corrupt_check);
}

#[test]
fn keys_are_case_insensitive_and_last_wins() {
    assert_eq!(config("Name: a\n").name, "a");
    assert_eq!(config("name: a\nname: b\n").name, "b");
    let (_, warnings) = load("foo: 1\nsocket-options: {bar: 2}\n", &[]).unwrap();
    let unknown = ["foo", "socket-options.bar"];
    assert_eq!(warnings[1..], unknown.map(|key| Warning::UnknownKey(key.to_owned())));
    // In etcd these exist only within a section.
    let (config, _) = load("cert-file: a\nkey-file: b\n", &[]).unwrap();
    assert_eq!(config.clients.tls, orrery_tls::Source::None);
}

/// etcd 3.7.3 has the same messages for these files.
#[test]
fn type_errors_match_etcd() {
    let check = |text: &str, detail: &str| {
        let prefix = "error unmarshaling JSON: while decoding JSON: json: cannot unmarshal ";
        rejects(text, &format!("{prefix}{detail}"));
    };
    let field = "into Go struct field configYAML.Config.";
    let detail = format!("string {field}watch-progress-notify-interval of type time.Duration");
    check("watch-progress-notify-interval: soon\n", &detail);
    let heartbeat = format!("{field}heartbeat-interval of type uint");
    check("heartbeat-interval: fast\n", &format!("string {heartbeat}"));
    check("heartbeat-interval: -1\n", &format!("number -1 {heartbeat}"));
    check("heartbeat-interval: 1.5\n", &format!("number 1.5 {heartbeat}"));
    let strict = format!("{field}strict-reconfig-check of type bool");
    check("strict-reconfig-check: 1\n", &format!("number {strict}"));
    check("strict-reconfig-check: \"true\"\n", &format!("string {strict}"));
    check("name: [a]\n", &format!("array {field}name of type string"));
    check("name: true\n", &format!("bool {field}name of type string"));
    let outputs = format!("{field}log-outputs of type ");
    check("name: 5\nlog-outputs: stderr\n", &format!("string {outputs}[]string"));
    check("log-outputs: [a, yes]\n", &format!("bool {outputs}string"));
    let detail = format!("number 99999999999 {field}max-concurrent-streams of type uint32");
    check("max-concurrent-streams: 99999999999\n", &detail);
    check("max-wals: 1e+21\n", &format!("number 1e+21 {field}max-wals of type uint"));
    check(
        "peer-transport-security: a\n",
        "string into Go struct field configYAML.configJSON.peer-transport-security of type \
         embed.securityConfig",
    );
    check(
        "client-transport-security: {client-cert-auth: yes, cert-file: [a]}\n",
        "array into Go struct field securityConfig.configJSON.client-transport-security.cert-file \
         of type string",
    );
    let detail = format!("number {field}socket-options of type transport.SocketOpts");
    check("socket-options: 5\n", &detail);
    check(
        "socket-options: {reuse-port: 5}\n",
        "number into Go struct field SocketOpts.Config.socket-options.reuse-port of type bool",
    );
    check(
        "discovery-config: {client: {endpoints: a}}\n",
        "string into Go struct field ConfigSpec.Config.discovery-config.client.endpoints of type \
         []string",
    );
    check("hello\n", "string into Go value of type embed.configYAML");
}

#[test]
fn validation_errors_match_etcd() {
    rejects("feature-gates: Foo=true\n", "unrecognized feature gate: Foo");
    rejects("initial-cluster-state: old\n", r#"unexpected clusterState "old""#);
    rejects(
        "listen-peer-urls: 127.0.0.1:1\n",
        "unexpected error setting up listen-peer-urls: parse \"127.0.0.1:1\": first path segment \
         in URL cannot contain colon",
    );
    rejects("listen-client-urls: http://a:1\n", "expected IP in URL for binding (http://a:1)");
    rejects(
        "tls-min-version: TLS1.0\n",
        r#"unexpected TLS version "TLS1.0" (must be one of: TLS1.2, TLS1.3)"#,
    );
    rejects("log-format: x\n", "unknown log format: x, supported values json, console");
    rejects("cipher-suites: [foo]\n", r#"unexpected TLS cipher suite "foo""#);
    let prefix = "error converting YAML to JSON: yaml: ";
    rejects("a: b: c\n", &format!("{prefix}mapping values are not allowed in this context"));
    rejects(&"- ".repeat(20_000), &format!("{prefix}exceeded max depth of 10000"));
    let missing = Config::read(["--config-file=/no/such".into()], []).unwrap_err().to_string();
    assert_eq!(missing, "open /no/such: no such file or directory");
}

/// A parser that ignores `<<` drops a `client-cert-auth` that comes from a shared section, so the
/// member accepts clients without certificates.
#[test]
fn applies_merge_keys() {
    let shared = "x-auth: &auth {client-cert-auth: true, trusted-ca-file: ca}\n\
                  x-names: &names {allowed-cn: [m1]}\n\
                  listen-client-urls: https://127.0.0.1:1\nadvertise-client-urls: https://a:1\n\
                  listen-peer-urls: https://127.0.0.1:2\n\
                  initial-advertise-peer-urls: https://a:2\ninitial-cluster: default=https://a:2\n";
    #[track_caller]
    fn check(source: orrery_tls::Source, names: &[&str]) {
        let orrery_tls::Source::Files(files) = source else { panic!("{source:?}") };
        assert!(files.client_cert_auth);
        assert_eq!(files.trust, orrery_tls::Trust::File("ca".into()));
        let allowed = match names {
            [] => orrery_tls::AllowList::All,
            names => orrery_tls::AllowList::Names(names.iter().map(ToString::to_string).collect()),
        };
        assert_eq!(files.allowed, allowed);
    }
    let config = config(&format!(
        "{shared}client-transport-security:\n  <<: *auth\n  cert-file: a\n  key-file: b\n\
         peer-transport-security: {{<<: [*auth, *names], cert-file: a, key-file: b}}\n"
    ));
    check(config.clients.tls, &[]);
    check(config.peers.tls, &["m1"]);
    let everything = "x-all: &all {client-transport-security: {client-cert-auth: yes, \
                      trusted-ca-file: ca, cert-file: a, key-file: b}}\n<<: *all\n";
    let https = "listen-client-urls: https://127.0.0.1:1\nadvertise-client-urls: https://a:1\n";
    check(self::config(&format!("{everything}{https}")).clients.tls, &[]);
}

#[test]
fn accepts_all_number_forms() {
    #[track_caller]
    fn quota(literal: &str) {
        let config = config(&format!("quota-backend-bytes: {literal}\n"));
        assert_eq!(config.settings.quota_backend_bytes, 1 << 33, "{literal}");
    }
    quota("8.589934592e+09");
    quota("8GiB");
    quota("8_589_934_592");
    quota("0x2_0000_0000");
    quota("0100000000000");
    quota("\t8589934592.0");
    assert_eq!(config("snapshot-count: 1e4\n").settings.snapshot_count, 10_000);
    for form in ["1000000", "1e+06", "1_000_000", "1000000.0", "01000000"] {
        let file = format!("auto-compaction-mode: revision\nauto-compaction-retention: {form}\n");
        assert_eq!(config(&file).auto_compaction, Some(Retention::Revisions(1_000_000)), "{form}");
    }
    // The spelling is preserved, so that the name matches `initial-cluster`.
    let config = config("name: 007\ninitial-cluster: 007=http://localhost:2380\n");
    assert_eq!(config.name, "007");
}

#[test]
fn reads_bom_crlf_and_utf16() {
    let name = |bytes: Vec<u8>| load(bytes, &[]).unwrap().0.name;
    let text = "\u{feff}name: m1\r\ninitial-cluster: m1=http://localhost:2380\r\n";
    assert_eq!(name(text.into()), "m1");
    assert_eq!(name(text.encode_utf16().flat_map(u16::to_le_bytes).collect()), "m1");
}

/// Ignoring such a key could silently disable authentication.
#[test]
fn rejects_unknown_tls_key() {
    let known = "cert-file, key-file, client-cert-file, client-key-file, client-cert-auth, \
                 trusted-ca-file, auto-tls, allowed-cn, allowed-hostname, \
                 skip-client-san-verification, crl-file, allowed-uri";
    let unknown =
        |side, key| format!("{side}-transport-security: unknown key {key:?}; valid keys: {known}");
    let expected = unknown("client", "ca-file") + ", identity";
    rejects("client-transport-security: {ca-file: ca}\n", &expected);
    let expected = unknown("peer", "peer-client-cert-auth");
    rejects("peer-transport-security: {peer-client-cert-auth: true}\n", &expected);
    // From etcd 3.2's sample file.
    config("client-transport-security: {ca-file: , cert-file: ''}\n");
    let names = config(
        "listen-client-urls: https://127.0.0.1:1\nadvertise-client-urls: https://a:1\n\
         client-transport-security: {cert-file: a, key-file: b, allowed-cn: ['']}\n",
    );
    let orrery_tls::Source::Files(files) = names.clients.tls else { panic!() };
    assert_eq!(files.allowed, orrery_tls::AllowList::Names(vec![String::new()]));
}

#[test]
fn obsolete_keys_accept_any_value() {
    let (_, warnings) = load("proxy: off\ndebug: 3\n", &[]).unwrap();
    assert_eq!(warnings[1..], [Warning::Obsolete("debug"), Warning::Obsolete("proxy")]);
}

#[test]
fn section_flags_exist() {
    fn check((_, keys): &Section) {
        for (key, mapping) in *keys {
            match mapping {
                F(flag) => assert!(flags::find(flag).is_some(), "{key}: --{flag}"),
                S(section) => check(section),
                Ignored => {}
            }
        }
    }
    SECTIONS.iter().for_each(|section| check(section));
}
