//! Tests of issuing certificates from a user-supplied CA.

use rustls::{
    RootCertStore,
    client::{WebPkiServerVerifier, danger::ServerCertVerifier},
    pki_types::{CertificateDer, UnixTime, pem::PemObject},
};

use super::{fixtures::*, *};

fn ca_dir(cert: &str, key: &str) -> TempDir {
    let dir = TempDir::new().unwrap();
    write(&dir, "ca.crt", cert);
    write(&dir, "ca.key", key);
    dir
}

/// Verifies with both our verifier and webpki.
#[test]
fn issued_certs_chain_to_external_ca() {
    for (name, forms) in [
        ("own-rsa", &["own-rsa", "own-rsa-older"][..]),
        ("own-P-256", &["own-P-256", "own-P-256-older"]),
        ("own-P-521", &["own-P-521", "own-P-521-older"]),
        ("own-version-1", &["own-version-1"]),
    ] {
        for form in forms {
            let dir = ca_dir(certificate(name), key(form));
            let issuer = CertificateAuthority::open_or_create(dir.path(), 1).unwrap();
            assert_eq!(issuer.certificate(), certificate(name));
            let pair = issuer.issue(dir.path(), "m1", &[HOST.to_owned()], Usage::Both).unwrap();
            let ca = dir.path().join("ca.crt");
            pair.verify(&ca, Usage::Both).unwrap();
            assert!(!issuer.has_wrong_issuer(&pair.cert));

            let mut roots = RootCertStore::empty();
            roots.add(CertificateDer::from_pem_file(&ca).unwrap()).unwrap();
            let verifier = WebPkiServerVerifier::builder_with_provider(roots.into(), provider());
            let cert = CertificateDer::from_pem_file(&pair.cert).unwrap();
            let host = ServerName::try_from(HOST).unwrap();
            let verifier = verifier.build().unwrap();
            let verified = verifier.verify_server_cert(&cert, &[], &host, &[], UnixTime::now());
            verified.unwrap_or_else(|error| panic!("{form}: {error}"));
        }
    }
}

#[test]
fn rejects_invalid_ca_files() {
    #[track_caller]
    fn check(cert: &str, key: &str, expected: &str) {
        let error =
            CertificateAuthority::open_or_create(ca_dir(cert, key).path(), 1).err().unwrap();
        assert!(error.to_string().contains(expected), "{error}");
    }
    let cert = certificate("own-rsa");
    check(cert, key("own-P-256"), "ca.key: is not the key of /");
    check(cert, key("encrypted"), "ca.key: holds an encrypted private key");
    check(cert, "", "ca.key: holds no private key");
    check("", key("own-rsa"), "ca.crt: holds no certificate");
    let expected = "ca.crt: x509: certificate is not authorized to sign other certificates";
    check(certificate("home"), key("home"), expected);
}
