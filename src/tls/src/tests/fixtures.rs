//! Handshake tests with real-world certificate and file variants.

use super::*;

const CERTIFICATES: &str = include_str!("../../../../tests/fixtures/certificates/certificates.pem");
const KEYS: &str = include_str!("../../../../tests/fixtures/certificates/keys.pem");

/// Returns the named section of a fixture file.
fn section(text: &'static str, name: &str) -> &'static str {
    let sections = text.split("# ").filter_map(|section| section.split_once('\n'));
    sections.into_iter().find(|(title, _)| *title == name).unwrap().1
}

pub(crate) fn certificate(name: &str) -> &'static str {
    section(CERTIFICATES, name)
}

pub(crate) fn key(name: &str) -> &'static str {
    section(KEYS, name)
}

/// Writes a file with this content, and returns its path.
pub(crate) fn write(dir: &TempDir, name: &str, content: &str) -> PathBuf {
    let path = dir.path().join(name);
    std::fs::write(&path, content).unwrap();
    path
}

fn pair(dir: &TempDir, name: &str) -> CertPair {
    let cert = write(dir, &format!("{name}.crt"), certificate(name));
    CertPair { cert, key: write(dir, &format!("{name}.key"), key(name)) }
}

fn files(dir: &TempDir, name: &str, versions: Versions) -> TlsInfo {
    let trusted = [certificate("ca"), certificate("self")].concat();
    TlsInfo {
        server: pair(dir, name),
        client: None,
        trust: Trust::File(write(dir, "trusted.crt", &trusted)),
        client_cert_auth: true,
        crl: None,
        allowed: AllowList::All,
        name_source: crate::NameSource::CommonName,
        check_address: false,
        protocol: Protocol { versions, ..Protocol::default() },
        flags: FlagNames::CLIENTS,
    }
}

/// The server uses a P-521 key.
#[test]
fn accepts_unusual_client_certs() {
    let dir = TempDir::new().unwrap();
    for versions in [Versions::Only12, Versions::Only13] {
        let server = ServerTls::load(&files(&dir, "home", versions), &[]).unwrap();
        for name in ["version-1", "P-521", "self", "any-purpose", "sha512"] {
            let client = ClientTls::load(&files(&dir, name, versions), &[]).unwrap();
            let result = handshake(&server, &client);
            assert!(result.is_ok(), "{name} {versions:?}: {result:?}");
        }
    }
}

#[test]
fn rejects_cert_without_matching_key() {
    let dir = TempDir::new().unwrap();
    for versions in [Versions::Only12, Versions::Only13] {
        let server = ServerTls::load(&files(&dir, "home", versions), &[]).unwrap();
        let provider = provider();
        let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&versions.supported())
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(skip_verify::SkipVerifier::new(&provider)));
        let read = |name| read::pair("", "", &pair(&dir, name), &super::provider()).unwrap();
        for (name, other) in [("version-1", "sha512"), ("sha512", "version-1")] {
            let wrong_key = rustls::sign::CertifiedKey::new(read(name).cert, read(other).key);
            let wrong_key = Arc::new(rustls::sign::SingleCertAndKey::from(wrong_key));
            let config = config.clone().with_client_cert_resolver(wrong_key);
            let err = connect_with(block_on(server.current()), Arc::new(config)).err().unwrap();
            assert!(err.starts_with("server: "), "{name} {versions:?}: {err}");
        }
    }
}

#[test]
fn negotiates_go_preferred_key_exchange() {
    let dir = TempDir::new().unwrap();
    let files = files(&dir, "home", Versions::Both);
    let (server, client) = (ServerTls::load(&files, &[]), ClientTls::load(&files, &[]));
    let client = connect(&server.unwrap(), &client.unwrap()).unwrap();
    let group = client.negotiated_key_exchange_group().unwrap().name();
    assert_eq!(group, rustls::NamedGroup::X25519MLKEM768);
}

/// Covers missing newlines, surrounding text and CRLF line endings.
#[test]
fn reads_concatenated_pem_files() {
    let dir = TempDir::new().unwrap();
    let (leaf, ca) = (certificate("home"), certificate("ca"));
    for joined in [
        [leaf, ca].concat(),
        [leaf.trim_end(), ca].concat(),
        ["subject=CN = home\n", leaf, "\n\n", ca.trim_end()].concat(),
        [leaf, ca].concat().replace('\n', "\r\n"),
    ] {
        let mut files = files(&dir, "home", Versions::Both);
        files.server.cert = write(&dir, "joined.crt", &joined);
        let server = ServerTls::load(&files, &[]).unwrap();
        let client = connect(&server, &ClientTls::load(&files, &[]).unwrap()).unwrap();
        assert_eq!(client.peer_certificates().unwrap().len(), 2, "{joined}");
    }
}

/// Errors are one line and name the file, and the certificate's position within it.
#[test]
fn invalid_file_errors_give_reason() {
    let dir = TempDir::new().unwrap();
    let good = files(&dir, "self", Versions::Both);
    let (leaf, ca) = (certificate("self"), certificate("ca"));
    #[track_caller]
    fn check(dir: &TempDir, good: &TlsInfo, file: &str, content: &str, expected: &str) {
        let (mut files, path) = (good.clone(), write(dir, file, content));
        match file {
            "cert" => files.server.cert = path,
            "key" => files.server.key = path,
            _ => files.trust = Trust::File(path),
        }
        let error = ServerTls::load(&files, &[]).err().unwrap().to_string();
        assert!(error.contains(&format!("/{file}{expected}")), "{error}");
        assert!(!error.contains('\n'), "{error}");
    }
    let cut = |text: &str| text[..text.len() / 2].to_owned();
    let cases = [
        ("key", key("encrypted").to_owned(), ": holds an encrypted private key"),
        ("key", key("encrypted-older").to_owned(), ": holds an encrypted private key"),
        ("key", key("secp256k1").to_owned(), ": unsupported private key: it must be RSA"),
        ("key", cut(key("self")), ": private key is truncated"),
        ("key", leaf.to_owned(), ": holds no private key, but a certificate"),
        ("key", key("home").to_owned(), ")"),
        ("cert", cut(leaf), ": certificate 1 is truncated"),
        ("cert", leaf.to_owned() + &cut(ca), ": certificate 2 is truncated"),
        ("cert", cut(leaf) + "\n" + ca, ": certificate 1 "),
        ("cert", leaf.replace("MII", "M!I"), ": certificate 1 is corrupt"),
        ("cert", key("self").to_owned(), ": holds no certificate, but a private key"),
        ("cert", certificate("home").to_owned(), ": tls: private key does not match public key"),
        ("trusted", leaf.to_owned() + &cut(ca), ": certificate 2 is truncated"),
        (
            "trusted",
            leaf.to_owned() + &leaf.replace("MII", "MIJ"),
            ": certificate 2 cannot be read",
        ),
    ];
    for (file, content, expected) in cases {
        check(&dir, &good, file, &content, expected);
    }
}
