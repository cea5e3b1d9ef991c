//! Tests gateway authentication over TLS: tokens identify the user, client certificates do not.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use rustls::{
    ClientConfig, RootCertStore,
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::{
    etcd,
    http::{Request, Response, exchange},
    members::{Cluster, Setup, server_under_test},
    skip,
};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair,
};

/// Writes a CA, a server certificate, and client certificates with and without a common name.
fn certificates(dir: &Path) {
    let write = |name: &str, text: String| fs::write(dir.join(name), text).unwrap();
    let ca_key = KeyPair::generate().unwrap();
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    write("ca.crt", ca.self_signed(&ca_key).unwrap().pem());
    let issuer = Issuer::new(ca, ca_key);
    for (file, common_name) in [("server", None), ("named", Some("ann")), ("nameless", None)] {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut certificate = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        certificate.distinguished_name = DistinguishedName::new();
        if let Some(name) = common_name {
            certificate.distinguished_name.push(DnType::CommonName, name);
        }
        write(&format!("{file}.crt"), certificate.signed_by(&key, &issuer).unwrap().pem());
        write(&format!("{file}.key"), key.serialize_pem());
    }
}

/// Returns a TLS connector that presents the `client` certificate.
fn connector(dir: &Path, client: &str) -> TlsConnector {
    let read = |name: &str| CertificateDer::from_pem_file(dir.join(name)).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(read("ca.crt")).unwrap();
    let key = PrivateKeyDer::from_pem_file(dir.join(format!("{client}.key"))).unwrap();
    let config = ClientConfig::builder_with_provider(aws_lc_rs::default_provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(vec![read(&format!("{client}.crt"))], key)
        .unwrap();
    TlsConnector::from(Arc::new(config))
}

struct Client<'a> {
    cluster: &'a Cluster,
    connector: TlsConnector,
}

impl Client<'_> {
    async fn post(&self, path: &str, token: Option<&str>, body: &str) -> Response {
        let address = self.cluster.client_address(0);
        let socket = TcpStream::connect(address).await.unwrap();
        let name = ServerName::from(address.ip());
        let socket = self.connector.connect(name, socket).await.unwrap();
        // Every HTTP client sends `Accept`, and the server uses it to recognize gateway requests.
        let mut headers = vec![("Accept".to_owned(), "*/*".to_owned())];
        headers.extend(token.map(|token| ("Authorization".to_owned(), token.to_owned())));
        let request = Request { method: "POST", path, headers, body, lines: usize::MAX };
        exchange(socket, address, &request).await
    }

    async fn call(&self, path: &str, body: &str) {
        let resp = self.post(path, None, body).await;
        assert_eq!(resp.status, 200, "{path} {body}: {}", resp.body);
    }
}

const CN_ERROR: &str = "CommonName of client sending a request against gateway will be ignored \
                        and not used as expected";

/// Checks authentication on a server started with `--auth-token=tokens`.
async fn check(binary: PathBuf, tokens: &str) {
    let dir = tempfile::tempdir().unwrap();
    certificates(dir.path());
    let file = |name: &str| dir.path().join(name).display().to_string();
    let mut setup = Setup::new(1);
    setup.binary = binary;
    let mut cluster = setup.prepare();
    let url = format!("https://{}", cluster.client_address(0));
    let flags = [
        format!("--listen-client-urls={url}"),
        format!("--advertise-client-urls={url}"),
        format!("--cert-file={}", file("server.crt")),
        format!("--key-file={}", file("server.key")),
        format!("--trusted-ca-file={}", file("ca.crt")),
        "--client-cert-auth".to_owned(),
        format!("--auth-token={}", tokens.replace("KEY", &file("server.key"))),
    ];
    cluster.set_flags(&flags.each_ref().map(String::as_str));
    cluster.restart(&[0]).await.unwrap_or_else(|err| panic!("{err}"));
    let client = |name| Client { cluster: &cluster, connector: connector(dir.path(), name) };
    let (named, nameless) = (client("named"), client("nameless"));

    named.call("/v3/auth/role/add", r#"{"name":"root"}"#).await;
    for name in ["root", "ann"] {
        named.call("/v3/auth/user/add", &format!(r#"{{"name":"{name}","password":"pw"}}"#)).await;
        let grant = format!(r#"{{"user":"{name}","role":"root"}}"#);
        named.call("/v3/auth/user/grant", &grant).await;
    }
    named.call("/v3/auth/enable", "{}").await;

    // The certificate's common name is a user with the root role.
    let range = r#"{"key":"Zm9v"}"#;
    let resp = named.post("/v3/kv/range", None, range).await;
    assert_eq!((resp.status, resp.body.trim_end()), (400, CN_ERROR));
    let resp = nameless.post("/v3/kv/range", None, range).await;
    assert_eq!(resp.status, 400, "{}", resp.body);
    assert!(resp.body.contains("etcdserver: user name is empty"), "{}", resp.body);

    let user = r#"{"name":"root","password":"pw"}"#;
    let resp = nameless.post("/v3/auth/authenticate", None, user).await;
    let resp: serde_json::Value = serde_json::from_str(&resp.body).unwrap();
    let token = resp["token"].as_str().unwrap();
    for header in [token.to_owned(), format!("Bearer {token}")] {
        let resp = nameless.post("/v3/kv/range", Some(&header), range).await;
        assert_eq!(resp.status, 200, "{tokens} {header}: {}", resp.body);
    }
    let resp = nameless.post("/v3/kv/range", Some("wrong.1"), range).await;
    assert_eq!(resp.status, 401, "{}", resp.body);
    assert!(resp.body.contains("etcdserver: invalid auth token"), "{}", resp.body);
}

/// The JWT provider uses ES256 because it reuses the server's EC key.
const TOKENS: [&str; 2] = ["simple", "jwt,priv-key=KEY,sign-method=ES256"];

#[tokio::test]
async fn authenticates_by_token_not_certificate() {
    for tokens in TOKENS {
        check(server_under_test(), tokens).await;
    }
}

#[tokio::test]
async fn etcd_authenticates_by_token_not_certificate() {
    let Some(etcd) = etcd() else {
        return skip("tokens on etcd: no etcd (set ETCD, or run make peers)");
    };
    for tokens in TOKENS {
        check(etcd.clone(), tokens).await;
    }
}
