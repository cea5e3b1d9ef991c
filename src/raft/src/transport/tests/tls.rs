//! Tests for mutual TLS between members.

use arc_swap::ArcSwap;
use rcgen::{CertificateParams, CertifiedIssuer, KeyPair};
use rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, PrivateKeyDer},
    server::WebPkiClientVerifier,
};

use super::*;

/// A CA and one leaf certificate, by default for 127.0.0.1.
struct TestCa {
    root: CertificateDer<'static>,
    leaf: CertificateDer<'static>,
    key: PrivateKeyDer<'static>,
}

impl TestCa {
    fn new() -> TestCa {
        let [ca] = TestCa::for_hosts(["127.0.0.1"]);
        ca
    }

    /// Issues one certificate per host from a single CA.
    fn for_hosts<const N: usize>(hosts: [&str; N]) -> [TestCa; N] {
        let mut params = CertificateParams::new(vec![]).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        hosts.map(|host| {
            let key = KeyPair::generate().unwrap();
            let params = CertificateParams::new(vec![host.to_owned()]).unwrap();
            let leaf = params.signed_by(&key, &issuer).unwrap();
            TestCa {
                root: issuer.der().clone(),
                leaf: leaf.der().clone(),
                key: PrivateKeyDer::try_from(key.serialize_der()).unwrap(),
            }
        })
    }

    /// Returns a client config that presents this certificate and trusts the CA `trusted`.
    fn client(&self, trusted: &TestCa) -> Arc<ClientConfig> {
        let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(trusted.roots());
        let chain = vec![self.leaf.clone()];
        Arc::new(config.with_client_auth_cert(chain, self.key.clone_key()).unwrap())
    }

    fn server(&self) -> Arc<ServerConfig> {
        let provider = Arc::new(aws_lc_rs::default_provider());
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::new(self.roots()), provider.clone());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(verifier.build().unwrap());
        Arc::new(config.with_single_cert(vec![self.leaf.clone()], self.key.clone_key()).unwrap())
    }

    fn roots(&self) -> RootCertStore {
        let mut roots = RootCertStore::empty();
        roots.add(self.root.clone()).unwrap();
        roots
    }

    fn tls(&self) -> Tls {
        let (client, server) = (self.client(self), self.server());
        Tls {
            client: Arc::new(move || Box::pin(std::future::ready(Arc::clone(&client)))),
            server: Arc::new(move || Box::pin(std::future::ready(Arc::clone(&server)))),
            check_address: true,
            closes_at_expiry: false,
        }
    }
}

async fn start(id: u64, tls: Tls) -> Node {
    Node::start_at(id, id * 10, "https://127.0.0.1:0", Some(tls)).await
}

#[tokio::test]
async fn accepts_certificate_from_same_ca() {
    let ca = TestCa::new();
    let (one, two) = (start(1, ca.tls()).await, start(2, ca.tls()).await);
    one.add_peer(&two);
    one.echo(&two).await;
    let (sender, mut replies) = one.peers.append_stream(two.id).await.unwrap();
    sender.send(append_request(1, 3 << 20)).await.unwrap();
    let reply = replies.next().await.unwrap().unwrap();
    assert_eq!(reply, AppendReply::Accepted(Some(log_id(1))));
    let tls = ca.tls();
    let cluster = fetch_members(&Sockets, Some(&tls), &two.url).await.unwrap();
    assert_eq!(cluster.id, CLUSTER);
}

#[tokio::test]
async fn rejects_untrusted_or_missing_certificate() {
    let (ca, other) = (TestCa::new(), TestCa::new());
    let two = start(2, ca.tls()).await;
    // Trusts the server, but presents a certificate that the server does not trust.
    let client = other.client(&ca);
    let foreign = Tls {
        client: Arc::new(move || Box::pin(std::future::ready(Arc::clone(&client)))),
        ..other.tls()
    };
    let one = start(1, foreign).await;
    one.add_peer(&two);
    let error = one.peers.call(two.id, Bytes::new(), TIMEOUT).await.unwrap_err();
    assert!(matches!(error, PeerError::Unreachable { .. }), "{error}");

    let three = start(3, other.tls()).await; // does not trust the server
    three.add_peer(&two);
    let error = three.peers.call(two.id, Bytes::new(), TIMEOUT).await.unwrap_err();
    assert!(error.to_string().contains("certificate"), "{error}");

    let plain = Node::start(4).await;
    plain.peers.set_addresses(two.id, vec![PeerUrl { tls: false, ..two.url.clone() }]);
    let error = plain.peers.call(two.id, Bytes::new(), TIMEOUT).await.unwrap_err();
    assert!(matches!(error, PeerError::Unreachable { .. }), "{error}");
    plain.peers.set_addresses(MemberId(5), vec![two.url.clone()]);
    let error = plain.peers.call(MemberId(5), Bytes::new(), TIMEOUT).await.unwrap_err();
    assert!(error.to_string().contains("no TLS is configured"), "{error}");

    let good = start(6, ca.tls()).await;
    good.add_peer(&two);
    good.echo(&two).await;
}

#[tokio::test]
async fn checks_source_address_against_certificate() {
    let [local, remote] = TestCa::for_hosts(["127.0.0.1", "10.9.9.9"]);
    let strict = start(1, local.tls()).await;
    let lenient = start(2, Tls { check_address: false, ..local.tls() }).await;
    let client = remote.client(&local);
    let mismatched = Tls {
        client: Arc::new(move || Box::pin(std::future::ready(Arc::clone(&client)))),
        ..local.tls()
    };
    let mismatched = start(3, mismatched).await;
    mismatched.add_peer(&lenient);
    mismatched.echo(&lenient).await;
    mismatched.add_peer(&strict);
    let error = mismatched.peers.call(strict.id, Bytes::new(), TIMEOUT).await.unwrap_err();
    assert!(matches!(error, PeerError::Unreachable { .. }), "{error}");
}

#[tokio::test]
async fn rotates_certificates_at_runtime() {
    let (before, after) = (TestCa::new(), TestCa::new());
    let client = Arc::new(ArcSwap::new(before.client(&before)));
    let server = Arc::new(ArcSwap::new(before.server()));
    let tls = {
        let (client, server) = (Arc::clone(&client), Arc::clone(&server));
        Tls {
            client: Arc::new(move || Box::pin(std::future::ready(client.load_full()))),
            server: Arc::new(move || Box::pin(std::future::ready(server.load_full()))),
            check_address: true,
            closes_at_expiry: false,
        }
    };
    let (one, two) = (start(1, tls.clone()).await, start(2, tls).await);
    one.add_peer(&two);
    one.echo(&two).await;
    client.store(after.client(&after));
    server.store(after.server());
    one.echo(&two).await; // uses the existing connection
    let three = start(3, after.tls()).await;
    three.add_peer(&two);
    three.echo(&two).await;
}
