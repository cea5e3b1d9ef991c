//! Tests which certificates the command issues, keeps and refuses to replace.

use std::{fs, os::unix::fs::PermissionsExt};

use tempfile::TempDir;

use super::*;
use orrery_tls::{AllowList, FlagNames, Protocol, ServerTls, TlsInfo, Trust};

fn arguments(out: &Path, hosts: &[&str]) -> Arguments {
    let hosts = hosts.iter().map(|&host| host.to_owned()).collect();
    Arguments { out: out.to_owned(), hosts, years: None, separate_peer_ca: false, renew: false }
}

#[test]
fn reissues_only_when_needed() {
    let dir = TempDir::new().unwrap();
    let out = dir.path().join("certs");
    let read = |name: &str| fs::read_to_string(out.join(name)).unwrap();
    assert_eq!(generate(&arguments(&out, &["m1", "127.0.0.1"])).unwrap(), 3);
    let (ca, client) = (read("ca.crt"), read("etcdclient.crt"));
    assert_eq!(generate(&arguments(&out, &["127.0.0.1"])).unwrap(), 0);
    assert_eq!(generate(&arguments(&out, &["m1", "m4"])).unwrap(), 2);
    assert_eq!((read("ca.crt"), read("etcdclient.crt")), (ca, client));
    fs::remove_file(out.join("etcdclient.key")).unwrap();
    assert_eq!(generate(&arguments(&out, &["m1"])).unwrap(), 1);
    assert_eq!(generate(&arguments(&out, &["*.m.local"])).unwrap(), 2);
    assert_eq!(generate(&arguments(&out, &["*.m.local"])).unwrap(), 0);
    fs::remove_file(out.join("ca.crt")).unwrap();
    fs::remove_file(out.join("ca.key")).unwrap();
    assert_eq!(generate(&arguments(&out, &["*.m.local"])).unwrap(), 2);
}

#[test]
fn keys_are_p256() {
    let dir = TempDir::new().unwrap();
    generate(&arguments(dir.path(), &["m1"])).unwrap();
    for name in ["ca.key", "server.key", "peer.key", "etcdclient.key"] {
        let key = rcgen::KeyPair::from_pem(&fs::read_to_string(dir.path().join(name)).unwrap());
        assert_eq!(key.unwrap().algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256, "{name}");
    }
}

#[test]
fn renewal_keeps_the_hosts_and_needs_the_cas() {
    let dir = TempDir::new().unwrap();
    let (out, hosts) = (dir.path(), ["*.m.local", "127.0.0.1", "::1"]);
    let renew = Arguments { renew: true, ..arguments(out, &[]) };
    assert!(generate(&renew).is_err());
    generate(&arguments(out, &hosts)).unwrap();
    assert_eq!(generate(&renew).unwrap(), 3);
    assert_eq!(generate(&arguments(out, &hosts)).unwrap(), 0);
    assert_eq!(trusted(out), ["server peer etcdclient", "server etcdclient", "peer"]);
}

#[test]
fn changes_nothing_without_the_peer_ca() {
    let dir = TempDir::new().unwrap();
    let out = dir.path();
    generate(&arguments(out, &["m1"])).unwrap();
    let read = || ["server.crt", "peer.crt", CLIENT_CA_FILE].map(|f| fs::read(out.join(f)).ok());
    let before = read();
    for name in ["peer-ca.key", PEER_CA_FILE] {
        fs::remove_file(out.join(name)).unwrap();
        for (renew, separate_peer_ca) in [(false, false), (true, false), (false, true)] {
            let args = Arguments { renew, separate_peer_ca, ..arguments(out, &["m2"]) };
            let error = generate(&args).unwrap_err().to_string();
            assert!(error.contains("peer-ca.key: is missing"), "{error}");
            assert_eq!(read(), before);
        }
    }
}

#[test]
fn reissue_keeps_hosts_and_validity_within_that_of_the_ca() {
    let days = |out: &Path, name| {
        let expiry = x509::expiries(&fs::read(out.join(name)).unwrap()).next().unwrap();
        (expiry - Utc::now().timestamp() + 3600) / 86_400
    };
    let dir = TempDir::new().unwrap();
    let out = dir.path();
    generate(&Arguments { years: Some(1), ..arguments(out, &["m1"]) }).unwrap();
    for renew in [false, true] {
        generate(&Arguments { renew, ..arguments(out, &["m2"]) }).unwrap();
        assert_eq!(generate(&arguments(out, &["m1", "m2"])).unwrap(), 0);
        assert_eq!(["peer.crt", PEER_CA_FILE].map(|name| days(out, name)), [365, 20 * 365]);
    }

    let out = &dir.path().join("own");
    fs::create_dir(out).unwrap();
    CertificateAuthority::open_named(out, "ca", "own", Duration::from_hours(9 * 24)).unwrap();
    generate(&arguments(out, &["m1"])).unwrap();
    assert_eq!(days(out, "server.crt"), 9);
    let error = generate(&Arguments { renew: true, ..arguments(out, &[]) }).unwrap_err();
    assert!(error.to_string().contains("expires on"), "{error}");
}

#[test]
fn renewal_keeps_trust_issuer_and_access_while_a_ca_is_replaced() {
    let dirs = [TempDir::new().unwrap(), TempDir::new().unwrap()];
    let [old, new] = dirs.each_ref().map(TempDir::path);
    for dir in [old, new] {
        generate(&arguments(dir, &["m1"])).unwrap();
    }
    for name in ["ca.crt", CLIENT_CA_FILE, PEER_CA_FILE] {
        let both = [old, new].map(|dir| fs::read(dir.join(name)).unwrap()).concat();
        fs::write(old.join(name), both).unwrap();
    }
    fs::set_permissions(old.join("peer.key"), fs::Permissions::from_mode(0o640)).unwrap();
    let renew = Arguments { renew: true, ..arguments(old, &[]) };
    for args in [&renew, &arguments(old, &["m1"])] {
        generate(args).unwrap();
        assert_eq!(trusted(old), ["server peer etcdclient", "server etcdclient", "peer"]);
    }
    assert_eq!(old.join("peer.key").metadata().unwrap().permissions().mode() & 0o777, 0o640);
    fs::copy(new.join("peer.crt"), old.join("peer.crt")).unwrap();
    for args in [&renew, &arguments(old, &["m2"])] {
        assert!(generate(args).unwrap_err().to_string().starts_with("peer.crt is from another"));
    }
}

/// Returns the certificates that each of `ca.crt`, `client-ca.crt` and `peer-ca.crt` verifies.
fn trusted(out: &Path) -> [String; 3] {
    ["ca.crt", CLIENT_CA_FILE, PEER_CA_FILE].map(|ca| {
        let is_trusted = |name: &&str| {
            let [cert, key] = ["crt", "key"].map(|ext| out.join(format!("{name}.{ext}")));
            CertPair { cert, key }.verify(&out.join(ca), Usage::Client).is_ok()
        };
        let names = ["server", "peer", "etcdclient"].into_iter().filter(is_trusted);
        names.collect::<Vec<_>>().join(" ")
    })
}

#[test]
fn separates_peer_and_client_trust() {
    let dir = TempDir::new().unwrap();
    for _ in 0..2 {
        generate(&arguments(dir.path(), &["m1"])).unwrap();
        let expected = ["server peer etcdclient", "server etcdclient", "peer"];
        assert_eq!(trusted(dir.path()), expected);
    }
}

#[test]
fn existing_ca_signs_peers_until_separated() {
    let dir = TempDir::new().unwrap();
    let out = dir.path();
    let ca = CertificateAuthority::open_or_create(out, 1).unwrap();
    ca.issue(out, "peer", &["m1".to_owned()], Usage::Both).unwrap();
    assert_eq!(generate(&arguments(out, &["m1"])).unwrap(), 2);
    assert_eq!(trusted(out), ["server peer etcdclient"; 3]);

    let separate = Arguments { separate_peer_ca: true, ..arguments(out, &["m1"]) };
    assert_eq!([generate(&separate).unwrap(), generate(&separate).unwrap()], [1, 0]);
    assert_eq!(trusted(out), ["server etcdclient", "server etcdclient", "peer"]);
    assert_eq!(fs::read_to_string(out.join("ca.crt")).unwrap(), ca.certificate());
}

/// Earlier releases wrote a wrong issuer name when the user supplied the CA.
#[test]
fn reissues_certificates_with_wrong_issuer_name() {
    let dir = TempDir::new().unwrap();
    let out = dir.path();
    generate(&arguments(out, &["m1"])).unwrap();
    let key = fs::read_to_string(out.join("ca.key")).unwrap();
    let key = rcgen::KeyPair::from_pem(&key).unwrap();
    let issuer = rcgen::Issuer::new(rcgen::CertificateParams::default(), key);
    let params = rcgen::CertificateParams::new(["m1".to_owned()]).unwrap();
    let server = rcgen::KeyPair::generate().unwrap();
    let misnamed = params.signed_by(&server, &issuer).unwrap();
    fs::write(out.join("server.crt"), misnamed.pem()).unwrap();
    assert_eq!(generate(&arguments(out, &["m1"])).unwrap(), 1);
    // A certificate signed by another CA belongs to the user and is kept.
    let foreign = params.self_signed(&server).unwrap();
    fs::write(out.join("server.crt"), foreign.pem()).unwrap();
    assert_eq!(generate(&arguments(out, &["m1"])).unwrap(), 0);
}

#[test]
fn server_certificate_loads() {
    let dir = TempDir::new().unwrap();
    let out = dir.path();
    generate(&arguments(out, &["m1"])).unwrap();
    let files = TlsInfo {
        server: CertPair { cert: out.join("server.crt"), key: out.join("server.key") },
        client: None,
        trust: Trust::File(out.join("ca.crt")),
        client_cert_auth: true,
        crl: None,
        allowed: AllowList::All,
        name_source: orrery_tls::NameSource::CommonName,
        check_address: false,
        protocol: Protocol::default(),
        flags: FlagNames::CLIENTS,
    };
    ServerTls::load(&files, &[]).unwrap();
}

#[test]
fn usage_errors_are_one_line() {
    let run = |arguments: &[&str]| {
        let error = run(arguments.iter().map(OsString::from).collect()).unwrap_err();
        format!("{error:#}")
    };
    let expected = "certs: the following required arguments were not provided: --out <DIR>";
    assert_eq!(run(&["certs", "--host", "m1"]), expected);
    assert_eq!(run(&["certs", "--no"]), "certs: unknown flag: --no");
}
