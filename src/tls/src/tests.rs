//! In-memory handshake tests with generated certificates.

mod existing_ca;
pub(super) mod fixtures;

use std::io::{Read, Write};

use rustls::{ClientConnection, ServerConnection, pki_types::ServerName};
use tempfile::TempDir;

use super::*;

const HOST: &str = "127.0.0.1";

/// A CA and its issued certificates in a temporary directory.
struct TestPki {
    dir: TempDir,
    ca: CertificateAuthority,
}

impl TestPki {
    fn new() -> TestPki {
        let dir = TempDir::new().unwrap();
        let ca = CertificateAuthority::open_or_create(dir.path(), 1).unwrap();
        TestPki { dir, ca }
    }

    fn issue(&self, name: &str, usage: Usage) -> CertPair {
        self.ca.issue(self.dir.path(), name, &[HOST.to_owned()], usage).unwrap()
    }

    fn files(&self, server: CertPair) -> TlsInfo {
        TlsInfo {
            server,
            client: None,
            trust: Trust::File(self.dir.path().join("ca.crt")),
            client_cert_auth: true,
            crl: None,
            allowed: AllowList::All,
            name_source: NameSource::CommonName,
            check_address: false,
            protocol: Protocol::default(),
            flags: FlagNames::PEERS,
        }
    }

    /// Returns a signed CRL that revokes `pair`.
    fn crl(&self, pair: &CertPair) -> String {
        let key = std::fs::read_to_string(self.dir.path().join("ca.key")).unwrap();
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(rcgen::DnType::CommonName, "orrery authority");
        params.key_usages = vec![rcgen::KeyUsagePurpose::CrlSign];
        let issuer = rcgen::Issuer::new(params, rcgen::KeyPair::from_pem(&key).unwrap());
        let revoked = rcgen::RevokedCertParams {
            serial_number: serial(&pair.cert),
            revocation_time: rcgen::date_time_ymd(2026, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let crl = rcgen::CertificateRevocationListParams {
            this_update: rcgen::date_time_ymd(2026, 1, 1),
            next_update: rcgen::date_time_ymd(3026, 1, 1),
            crl_number: rcgen::SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: vec![revoked],
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        crl.signed_by(&issuer).unwrap().pem().unwrap()
    }
}

/// Extracts the serial number, which follows the version: `[0] { INTEGER 2 } INTEGER serial`.
fn serial(cert: &Path) -> rcgen::SerialNumber {
    use rustls::pki_types::{CertificateDer, pem::PemObject};
    let der = CertificateDer::from_pem_file(cert).unwrap();
    let version = [0xa0, 3, 2, 1, 2, 2];
    let pos = der.windows(6).position(|bytes| bytes == version).unwrap() + version.len();
    rcgen::SerialNumber::from_slice(&der[pos + 1..pos + 1 + der[pos] as usize])
}

/// Returns the negotiated protocol and server certificate, or an error prefixed with its side.
fn handshake(server: &ServerTls, client: &ClientTls) -> Result<(Option<Vec<u8>>, Vec<u8>), String> {
    let client = connect(server, client)?;
    let cert = client.peer_certificates().unwrap()[0].to_vec();
    Ok((client.alpn_protocol().map(<[u8]>::to_vec), cert))
}

/// Completes a handshake, sends a byte and returns the client connection.
fn connect(server: &ServerTls, client: &ClientTls) -> Result<ClientConnection, String> {
    connect_with(block_on(server.current()), block_on(client.current()))
}

fn connect_with(
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
) -> Result<ClientConnection, String> {
    let mut server = ServerConnection::new(server).unwrap();
    let name = ServerName::try_from(HOST).unwrap();
    let mut client = ClientConnection::new(client, name).unwrap();
    let mut wire = Vec::new();
    for _ in 0..10 {
        wire.clear();
        client.write_tls(&mut wire).unwrap();
        server.read_tls(&mut wire.as_slice()).unwrap();
        server.process_new_packets().map_err(|error| format!("server: {error}"))?;
        wire.clear();
        server.write_tls(&mut wire).unwrap();
        client.read_tls(&mut wire.as_slice()).unwrap();
        client.process_new_packets().map_err(|error| format!("client: {error}"))?;
    }
    client.writer().write_all(b"x").unwrap();
    wire.clear();
    client.write_tls(&mut wire).unwrap();
    server.read_tls(&mut wire.as_slice()).unwrap();
    server.process_new_packets().map_err(|error| format!("server: {error}"))?;
    let mut byte = [0];
    server.reader().read_exact(&mut byte).map_err(|error| error.to_string())?;
    Ok(client)
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(future)
}

/// A resumed session presents no certificate, so resumption readmits a client or peer whose
/// certificate has since expired or been revoked.
#[test]
fn disables_session_resumption() {
    let pki = TestPki::new();
    for versions in [Versions::Only12, Versions::Only13] {
        let mut files = pki.files(pki.issue("peer", Usage::Both));
        files.protocol.versions = versions;
        let (server, client) = (ServerTls::load(&files, &[]), ClientTls::load(&files, &[]));
        let (server, client) =
            (block_on(server.unwrap().current()), block_on(client.unwrap().current()));
        // Each side must disable resumption independently of the other.
        let (mut lax_server, mut lax_client) = ((*server).clone(), (*client).clone());
        lax_server.session_storage = rustls::server::ServerSessionMemoryCache::new(16);
        lax_server.send_tls13_tickets = 2;
        lax_client.resumption = rustls::client::Resumption::default();
        let (lax_server, lax_client) = (Arc::new(lax_server), Arc::new(lax_client));
        for (server, client, expected) in [
            (&server, &lax_client, rustls::HandshakeKind::Full),
            (&lax_server, &client, rustls::HandshakeKind::Full),
            (&lax_server, &lax_client, rustls::HandshakeKind::Resumed),
        ] {
            connect_with(server.clone(), client.clone()).unwrap();
            let kind = connect_with(server.clone(), client.clone()).unwrap().handshake_kind();
            assert_eq!(kind, Some(expected), "{versions:?}");
        }
    }
}

/// Loads both configurations and completes a handshake.
fn dial(server: &TlsInfo, client: &TlsInfo) -> Result<(), String> {
    let server = ServerTls::load(server, &[]).unwrap();
    handshake(&server, &ClientTls::load(client, &[]).unwrap()).map(drop)
}

#[track_caller]
fn assert_rejected(server: &TlsInfo, client: &TlsInfo, prefix: &str) {
    let error = dial(server, client).unwrap_err();
    assert!(error.starts_with(prefix), "{error}");
}

#[test]
fn negotiates_alpn_with_shared_ca() {
    let pki = TestPki::new();
    let files = pki.files(pki.issue("peer", Usage::Both));
    for (versions, offered, expected) in [
        (Versions::Both, [b"http/1.1".as_slice()].as_slice(), b"http/1.1".as_slice()),
        (Versions::Only12, &[b"http/1.1", b"h2"], b"h2"),
        (Versions::Only13, &[b"h2"], b"h2"),
    ] {
        let protocol = Protocol { versions, ..Protocol::default() };
        let server = ServerTls::load(&TlsInfo { protocol, ..files.clone() }, CLIENT_PROTOCOLS);
        let client = ClientTls::load(&files, offered).unwrap();
        let (protocol, _) = handshake(&server.unwrap(), &client).unwrap();
        assert_eq!(protocol.as_deref(), Some(expected), "{versions:?}");
    }
}

#[test]
fn both_sides_reject_foreign_ca() {
    let (pki, other_pki) = (TestPki::new(), TestPki::new());
    let local = pki.files(pki.issue("peer", Usage::Both));
    let foreign = other_pki.files(other_pki.issue("peer", Usage::Both));
    assert_rejected(&foreign, &local, "client: invalid peer certificate");
    // The foreign client trusts the server, but its own certificate is rejected.
    let trusting = TlsInfo { trust: local.trust.clone(), ..foreign };
    assert_rejected(&local, &trusting, "server: invalid peer certificate");
}

#[test]
fn rejects_server_cert_for_client_auth() {
    let pki = TestPki::new();
    let server = pki.files(pki.issue("peer", Usage::Both));
    let client = pki.files(pki.issue("server", Usage::Server));
    assert_rejected(&server, &client, "server: invalid peer certificate");
}

#[test]
fn dials_with_separate_client_cert() {
    let pki = TestPki::new();
    let client = Some(pki.issue("client", Usage::Client));
    let files = TlsInfo { client, ..pki.files(pki.issue("server", Usage::Server)) };
    dial(&files, &files).unwrap();
}

#[test]
fn auto_certs_are_reused_and_accepted_by_peers() {
    let (one, other) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let create = |dir: &TempDir| {
        let dir = dir.path().join("fixtures/peer");
        let hosts = [HOST.to_owned()];
        TlsInfo::automatic(&dir, &hosts, 1, Protocol::default(), FlagNames::PEERS).unwrap()
    };
    let server = ServerTls::load(&create(&one), &[]).unwrap();
    let client = ClientTls::load(&create(&other), &[]).unwrap();
    let (_, first) = handshake(&server, &client).unwrap();
    let server = ServerTls::load(&create(&one), &[]).unwrap();
    let (_, second) = handshake(&server, &client).unwrap();
    assert_eq!(first, second);
    let key = std::fs::metadata(one.path().join("fixtures/peer/key.pem")).unwrap();
    assert_eq!(std::os::unix::fs::PermissionsExt::mode(&key.permissions()) & 0o777, 0o600);
}

#[test]
fn auto_cert_verifies_when_trusted() {
    let dir = TempDir::new().unwrap();
    let hosts = [HOST.to_owned()];
    let protocol = Protocol::default();
    let automatic =
        TlsInfo::automatic(dir.path(), &hosts, 1, protocol, FlagNames::CLIENTS).unwrap();
    let trust = Trust::File(automatic.server.cert.clone());
    dial(&automatic, &TlsInfo { trust, ..automatic.clone() }).unwrap();
}

#[test]
fn reloads_changed_files() {
    let pki = TestPki::new();
    let files = pki.files(pki.issue("peer", Usage::Both));
    let server = ServerTls::load(&files, &[]).unwrap();
    let client = ClientTls::load(&files, &[]).unwrap();
    let (_, before) = handshake(&server, &client).unwrap();
    assert!(
        Arc::ptr_eq(&block_on(server.current()), &block_on(server.current())),
        "nothing changed"
    );
    pki.issue("peer", Usage::Both);
    let (_, after) = handshake(&server, &client).unwrap();
    assert_ne!(before, after);
}

#[test]
fn keeps_old_config_during_partial_update() {
    let pki = TestPki::new();
    let files = pki.files(pki.issue("peer", Usage::Both));
    let server = ServerTls::load(&files, &[]).unwrap();
    let client = ClientTls::load(&files, &[]).unwrap();
    let (_, before) = handshake(&server, &client).unwrap();
    let other = pki.issue("other", Usage::Both);
    std::fs::copy(&other.cert, &files.server.cert).unwrap();
    let (_, half) = handshake(&server, &client).unwrap();
    assert_eq!(before, half);
    std::fs::copy(&other.key, &files.server.key).unwrap();
    let (_, after) = handshake(&server, &client).unwrap();
    assert_ne!(before, after);
    std::fs::remove_file(&files.server.cert).unwrap();
    let (_, gone) = handshake(&server, &client).unwrap();
    assert_eq!(after, gone);
}

#[test]
fn rejects_revoked_cert() {
    let pki = TestPki::new();
    let peer = pki.issue("peer", Usage::Both);
    let crl = pki.dir.path().join("revoked.pem");
    let other = pki.issue("other", Usage::Both);
    std::fs::write(&crl, pki.crl(&other)).unwrap();
    let files = TlsInfo { crl: Some(crl.clone()), ..pki.files(peer.clone()) };
    let server = ServerTls::load(&files, &[]).unwrap();
    let client = ClientTls::load(&files, &[]).unwrap();
    handshake(&server, &client).unwrap();
    std::fs::write(&crl, pki.crl(&peer)).unwrap();
    let error = handshake(&server, &client).unwrap_err();
    assert!(error.contains("Revoked"), "{error}");
}

/// Fails closed, because the revocation status is unknown.
#[test]
fn rejects_all_certs_if_crl_signature_is_invalid() {
    let (pki, same_name) = (TestPki::new(), TestPki::new());
    let crl = pki.dir.path().join("revoked.pem");
    let other = same_name.issue("other", Usage::Both);
    std::fs::write(&crl, same_name.crl(&other)).unwrap();
    let local = pki.files(pki.issue("peer", Usage::Both));
    assert_rejected(&TlsInfo { crl: Some(crl), ..local.clone() }, &local, "server: invalid peer");
}

/// Trusts the old CA, then both, then only the new one.
#[test]
fn rotates_ca_without_restart() {
    let (old, new) = (TestPki::new(), TestPki::new());
    let trusted = old.dir.path().join("trusted.pem");
    let read_ca = |pki: &TestPki| std::fs::read_to_string(pki.dir.path().join("ca.crt"));
    let (old_ca, new_ca) = (read_ca(&old).unwrap(), read_ca(&new).unwrap());
    std::fs::write(&trusted, &old_ca).unwrap();
    let trust = Trust::File(trusted.clone());
    let files = TlsInfo { trust: trust.clone(), ..old.files(old.issue("peer", Usage::Both)) };
    let renewed = TlsInfo { trust, ..new.files(new.issue("peer", Usage::Both)) };
    let server = ServerTls::load(&files, &[]).unwrap();
    let old_client = ClientTls::load(&files, &[]).unwrap();
    let new_client = ClientTls::load(&renewed, &[]).unwrap();
    handshake(&server, &old_client).unwrap();
    assert!(handshake(&server, &new_client).is_err());

    std::fs::write(&trusted, format!("{old_ca}{new_ca}")).unwrap();
    handshake(&server, &old_client).unwrap();
    handshake(&server, &new_client).unwrap();

    std::fs::copy(&renewed.server.cert, &files.server.cert).unwrap();
    std::fs::copy(&renewed.server.key, &files.server.key).unwrap();
    std::fs::write(&trusted, &new_ca).unwrap();
    handshake(&server, &new_client).unwrap();
    let foreign = old.files(old.issue("other", Usage::Both));
    let foreign = TlsInfo { trust: files.trust.clone(), ..foreign };
    let error = handshake(&server, &ClientTls::load(&foreign, &[]).unwrap()).unwrap_err();
    assert!(error.starts_with("server: invalid peer certificate"), "{error}");
}

#[test]
fn enforces_allowed_cns_in_both_directions() {
    let pki = TestPki::new();
    let (m1, m2) = (pki.issue("m1", Usage::Both), pki.issue("m2", Usage::Both));
    let allowing = |pair: &CertPair, names: &[&str]| TlsInfo {
        allowed: AllowList::Names(names.iter().map(|name| (*name).to_owned()).collect()),
        ..pki.files(pair.clone())
    };
    let (open1, open2) = (pki.files(m1.clone()), pki.files(m2.clone()));
    dial(&allowing(&m1, &["m3", "m2"]), &open2).unwrap();
    let error = dial(&allowing(&m1, &["m3"]), &open2).unwrap_err();
    assert!(error.contains("client certificate authentication failed"), "{error}");
    assert!(error.starts_with("server"), "{error}");
    dial(&open1, &allowing(&m2, &["m1"])).unwrap();
    let error = dial(&open1, &allowing(&m2, &["m3"])).unwrap_err();
    assert!(error.starts_with("client"), "{error}");
}

#[test]
fn enforces_allowed_hostnames() {
    let pki = TestPki::new();
    let hosts = [HOST.to_owned(), "*.example.com".to_owned()];
    let pair = pki.ca.issue(pki.dir.path(), "m1", &hosts, Usage::Both).unwrap();
    let client = pki.files(pair.clone());
    for (allowed, accepted) in [
        (&["a.example.com"][..], true),
        (&["other.com", "b.example.com"], true),
        (&["127.0.0.1"], true),
        (&["example.com"], false),
        (&["127.0.0.2"], false),
    ] {
        let allowed = AllowList::Hosts(allowed.iter().map(|host| (*host).to_owned()).collect());
        let server = TlsInfo { allowed: allowed.clone(), ..pki.files(pair.clone()) };
        let result = dial(&server, &client);
        assert_eq!(result.is_ok(), accepted, "{allowed:?}: {result:?}");
    }
}

#[test]
fn client_rejects_revoked_server_cert() {
    let pki = TestPki::new();
    let (peer, other) = (pki.issue("peer", Usage::Both), pki.issue("other", Usage::Both));
    let crl = pki.dir.path().join("revoked.pem");
    std::fs::write(&crl, pki.crl(&peer)).unwrap();
    let with_crl = TlsInfo { crl: Some(crl), ..pki.files(other) };
    let error = dial(&pki.files(peer), &with_crl).unwrap_err();
    assert!(error.starts_with("client") && error.contains("Revoked"), "{error}");
}

#[test]
fn selects_tls12_suites_by_go_name() {
    let suites = |names: &[&str]| {
        Suites::parse(&names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>())
    };
    let pki = TestPki::new();
    let files = pki.files(pki.issue("peer", Usage::Both));
    let with = |names: &[&str], versions: Versions| TlsInfo {
        protocol: Protocol { versions, suites: suites(names).unwrap() },
        ..files.clone()
    };
    let (one, other) =
        ("TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256", "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305");
    let only_12 = Versions::Only12;
    dial(&with(&[one], only_12), &with(&[other, one], only_12)).unwrap();
    dial(&with(&[one], only_12), &with(&[other], only_12)).unwrap_err();
    dial(&with(&[one], Versions::Both), &with(&[other], Versions::Both)).expect("TLS 1.3");
    let insecure = "TLS_RSA_WITH_AES_128_CBC_SHA";
    assert_eq!(suites(&[one, insecure]), suites(&[one]));
    assert_eq!(suites(&[insecure]).unwrap_err(), insecure);
}

#[test]
fn server_rejects_invalid_client_pair() {
    let pki = TestPki::new();
    let missing = pki.dir.path().join("missing");
    let client = Some(CertPair { cert: missing.clone(), key: missing });
    let files = TlsInfo { client, ..pki.files(pki.issue("peer", Usage::Both)) };
    let error = ServerTls::load(&files, &[]).err().unwrap();
    assert_eq!(error.flag().as_deref(), Some("--peer-client-cert-file"));
}

#[test]
fn reads_common_name() {
    use rustls::pki_types::{CertificateDer, pem::PemObject};
    let pki = TestPki::new();
    let pair = pki.issue("alice", Usage::Client);
    let certificate = CertificateDer::from_pem_file(&pair.cert).unwrap();
    assert_eq!(x509::subject_name(&certificate).as_deref(), Some("alice"));
}

#[test]
fn load_errors_name_flag_and_file() {
    let pki = TestPki::new();
    let (peer, other) = (pki.issue("peer", Usage::Both), pki.issue("other", Usage::Both));
    let empty = pki.dir.path().join("empty");
    std::fs::write(&empty, "").unwrap();
    let missing = pki.dir.path().join("missing");
    let good = pki.files(peer.clone());
    let with = |cert: &PathBuf, key: &PathBuf| TlsInfo {
        server: CertPair { cert: cert.clone(), key: key.clone() },
        ..good.clone()
    };
    let trusting = |path: &PathBuf| TlsInfo { trust: Trust::File(path.clone()), ..good.clone() };
    let cases = [
        (with(&missing, &peer.key), "--peer-cert-file", "missing: no such file or directory"),
        (with(&empty, &peer.key), "--peer-cert-file", "empty: holds no certificate"),
        (with(&peer.cert, &missing), "--peer-key-file", "missing: no such file or directory"),
        (with(&peer.cert, &empty), "--peer-key-file", "empty: holds no private key"),
        (with(&peer.cert, &other.key), "--peer-cert-file", "other.key"),
        (trusting(&missing), "--peer-trusted-ca-file", "missing: no such file or directory"),
        (trusting(&empty), "--peer-trusted-ca-file", "empty: holds no certificate"),
        (TlsInfo { crl: Some(empty.clone()), ..good.clone() }, "--peer-crl-file", "empty: "),
    ];
    for (files, flag, msg) in cases {
        let Err(error) = ServerTls::load(&files, &[]) else { panic!("{flag} {msg}") };
        let error = format!("{error} {}", error.flag().unwrap_or_default());
        assert!(error.contains(flag) && error.contains(msg), "{error}");
    }
}
