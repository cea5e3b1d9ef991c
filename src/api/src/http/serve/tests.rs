//! Tests of the client listener over real sockets.

use std::{net::SocketAddr, path::Path};

use axum::routing::any;
use futures::FutureExt;
use rustls_pki_types::{PrivateKeyDer, ServerName};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream, UnixListener, UnixStream},
    sync::Notify,
    task::JoinHandle,
};
use tokio_rustls::TlsConnector;
use tonic::{
    Code, Request,
    transport::{Certificate, Channel, ClientTlsConfig, Endpoint},
};
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

use super::*;
use crate::grpc::CertificateName;

/// A server with HTTP routes and one gRPC service, on an ephemeral port.
struct TestServer {
    address: SocketAddr,
    shutdown: CancellationToken,
    task: JoinHandle<()>,
}

/// Notified when `/slow` is requested. Only one test uses it.
static SLOW_STARTED: Notify = Notify::const_new();

fn router() -> Router {
    let slow = any(|| async {
        SLOW_STARTED.notify_one();
        sleep(Duration::from_millis(200)).await;
        "slow"
    });
    tonic::service::Routes::new(tonic_health::server::health_reporter().1)
        .into_axum_router()
        .route("/page", any(|| async { "a page" }))
        .route("/name", any(name))
        .route("/slow", slow)
}

/// Echoes the common name that the connection attached to the request.
async fn name(client: Option<axum::Extension<CertificateName>>) -> String {
    client.map_or("nobody".to_owned(), |client| format!("the client {:?}", client.0.0))
}

async fn start(tls: Option<TlsSource>) -> TestServer {
    let services = match tls {
        Some(tls) => ServiceSet { secure: Some((tls, router().into())), ..ServiceSet::default() },
        None => router().into(),
    };
    start_with(services, ConnectionLimiter::new(100)).await
}

async fn start_with(services: ServiceSet, limiter: ConnectionLimiter) -> TestServer {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let shutdown = CancellationToken::new();
    let config = HttpConfig::from(&Settings::default());
    let serving = serve(Listener::Tcp(listener), services, config, limiter, shutdown.clone());
    TestServer { address, shutdown, task: tokio::spawn(serving) }
}

/// Returns a server TLS config and the certificate that its clients must trust.
fn certificates() -> (TlsSource, rcgen::Certificate) {
    let signed = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let key = PrivateKeyDer::try_from(signed.signing_key.serialize_der()).unwrap();
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![signed.cert.der().clone()], key)
        .unwrap();
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let config = Arc::new(config);
    (Arc::new(move || Box::pin(std::future::ready(Arc::clone(&config)))), signed.cert)
}

fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

async fn connect_tls(
    address: SocketAddr,
    trusted: &rcgen::Certificate,
    alpn: &[&[u8]],
) -> tokio_rustls::client::TlsStream<TcpStream> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(trusted.der().clone()).unwrap();
    let mut config = rustls::ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
    let socket = TcpStream::connect(address).await.unwrap();
    let name = ServerName::try_from("localhost").unwrap();
    TlsConnector::from(Arc::new(config)).connect(name, socket).await.unwrap()
}

/// Sends one HTTP/1.1 request and returns the raw response.
async fn get(mut socket: impl AsyncRead + AsyncWrite + Unpin, path: &str) -> String {
    let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut resp = Vec::new();
    socket.read_to_end(&mut resp).await.unwrap();
    String::from_utf8(resp).unwrap()
}

async fn check_grpc(channel: Channel) {
    let mut client = HealthClient::new(channel);
    let resp = client.check(HealthCheckRequest::default()).await.unwrap();
    assert_eq!(resp.into_inner().status, 1);
    let unknown = HealthCheckRequest { service: "nobody".to_owned() };
    assert_eq!(client.check(unknown).await.unwrap_err().code(), Code::NotFound);
}

fn check_page(resp: &str) {
    assert!(resp.starts_with("HTTP/1.1 200 OK\r\n"), "{resp}");
    assert!(resp.ends_with("\r\n\r\na page"), "{resp}");
}

/// Returns mutual TLS configs for a server, and for a client with common name `name`.
fn mutual_tls(name: Option<&str>) -> (TlsSource, rustls::ClientConfig) {
    let key = || rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::new(["localhost".to_owned()]).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let (ca_key, client_key) = (key(), key());
    let ca = params.self_signed(&ca_key).unwrap();
    let issuer = rcgen::Issuer::from_params(&params, &ca_key);
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    if let Some(name) = name {
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
    }
    let client = params.signed_by(&client_key, &issuer).unwrap();
    let server_key = key();
    let cert = rcgen::CertificateParams::new(["localhost".to_owned()]).unwrap();
    let cert = cert.signed_by(&server_key, &issuer).unwrap();

    let mut roots = rustls::RootCertStore::empty();
    roots.add(ca.der().clone()).unwrap();
    let roots = Arc::new(roots);
    let verifier =
        rustls::server::WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider());
    let der = |key: &rcgen::KeyPair| PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    let server = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(verifier.build().unwrap())
        .with_single_cert(vec![cert.der().clone()], der(&server_key))
        .unwrap();
    let client = rustls::ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(vec![client.der().clone()], der(&client_key))
        .unwrap();
    let server = Arc::new(server);
    (Arc::new(move || Box::pin(std::future::ready(Arc::clone(&server)))), client)
}

#[tokio::test]
async fn requests_carry_client_common_name() {
    for (name, expected) in [(Some("u"), "the client \"u\""), (None, "the client \"\"")] {
        let (tls, client) = mutual_tls(name);
        let server = start(Some(tls)).await;
        let socket = TcpStream::connect(server.address).await.unwrap();
        let host = ServerName::try_from("localhost").unwrap();
        let socket = TlsConnector::from(Arc::new(client)).connect(host, socket).await.unwrap();
        let resp = get(socket, "/name").await;
        assert!(resp.ends_with(&format!("\r\n\r\n{expected}")), "{resp}");
    }
    let server = start(None).await;
    let resp = get(TcpStream::connect(server.address).await.unwrap(), "/name").await;
    assert!(resp.ends_with("\r\n\r\nnobody"), "{resp}");
}

#[tokio::test]
async fn serves_http2_and_http1() {
    let server = start(None).await;
    let endpoint = Endpoint::from_shared(format!("http://{}", server.address)).unwrap();
    check_grpc(endpoint.connect().await.unwrap()).await;
    check_page(&get(TcpStream::connect(server.address).await.unwrap(), "/page").await);
}

#[tokio::test]
async fn serves_http2_and_http1_over_tls() {
    let (tls, trusted) = certificates();
    let server = start(Some(tls)).await;
    let client_tls = ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(trusted.pem()))
        .domain_name("localhost");
    let endpoint = Endpoint::from_shared(format!("https://{}", server.address)).unwrap();
    check_grpc(endpoint.tls_config(client_tls).unwrap().connect().await.unwrap()).await;

    for (offered, chosen) in [
        (&[&b"h2"[..], b"http/1.1"][..], Some(&b"h2"[..])),
        (&[&b"http/1.1"[..]][..], Some(&b"http/1.1"[..])),
        (&[], None),
    ] {
        let socket = connect_tls(server.address, &trusted, offered).await;
        assert_eq!(socket.get_ref().1.alpn_protocol(), chosen);
        if chosen != Some(b"h2") {
            check_page(&get(socket, "/page").await);
        }
    }
}

#[tokio::test]
async fn tls_port_rejects_plaintext_and_keeps_serving() {
    let (tls, trusted) = certificates();
    let server = start(Some(tls)).await;
    let idle = TcpStream::connect(server.address).await.unwrap();
    let mut plain = TcpStream::connect(server.address).await.unwrap();
    plain.write_all(b"GET /page HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
    let mut resp = Vec::new();
    let _ = plain.read_to_end(&mut resp).await;
    assert!(!String::from_utf8_lossy(&resp).contains("a page"));
    let socket = connect_tls(server.address, &trusted, &[]).await;
    check_page(&get(socket, "/page").await);
    drop(idle);
}

#[tokio::test(start_paused = true)]
async fn idle_handshake_times_out() {
    let (tls, _) = certificates();
    let server = start(Some(tls)).await;
    let mut idle = TcpStream::connect(server.address).await.unwrap();
    let start = tokio::time::Instant::now();
    assert_eq!(idle.read(&mut [0]).await.unwrap(), 0);
    assert!(start.elapsed() >= HANDSHAKE_TIMEOUT);
}

#[tokio::test]
async fn serves_unix_socket() {
    let dir = tempfile::tempdir().unwrap();
    let path: &Path = &dir.path().join("socket");
    let listener = Listener::Unix(UnixListener::bind(path).unwrap());
    let shutdown = CancellationToken::new();
    let config = HttpConfig::from(&Settings::default());
    let limiter = ConnectionLimiter::new(100);
    let serving = serve(listener, router().into(), config, limiter, shutdown.clone());
    let serving = tokio::spawn(serving);
    check_page(&get(UnixStream::connect(path).await.unwrap(), "/page").await);
    shutdown.cancel();
    serving.await.unwrap();
    assert!(!path.exists());
}

#[tokio::test]
async fn shutdown_drains_requests_and_closes_idle_connections() {
    let server = start(None).await;
    let idle = TcpStream::connect(server.address).await.unwrap();
    let busy = TcpStream::connect(server.address).await.unwrap();
    let resp = tokio::spawn(get(busy, "/slow"));
    SLOW_STARTED.notified().await;
    server.shutdown.cancel();
    assert!(resp.await.unwrap().ends_with("slow"));
    timeout(DRAIN_TIMEOUT / 2, server.task).await.expect("shutdown was delayed").unwrap();
    drop(idle);
    assert!(TcpStream::connect(server.address).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn shutdown_aborts_after_drain_timeout() {
    let server = start(None).await;
    let endpoint = Endpoint::from_shared(format!("http://{}", server.address)).unwrap();
    let mut client = HealthClient::new(endpoint.connect().await.unwrap());
    let watch = client.watch(Request::new(HealthCheckRequest::default())).await.unwrap();
    let mut stream = watch.into_inner();
    assert!(stream.message().await.unwrap().is_some());
    server.shutdown.cancel();
    server.task.await.unwrap();
    assert!(stream.message().await.is_err());
}

/// Without a connection limit, 600 idle clients exhaust a limit of 400 file descriptors, and the
/// member exits when it cannot open its next log segment. Clients wait for a slot instead.
#[tokio::test(start_paused = true)]
async fn idle_connections_do_not_block_new_clients() {
    let server = start_with(router().into(), ConnectionLimiter::new(4)).await;
    let mut idle = Vec::new();
    for _ in 0..20 {
        idle.push(TcpStream::connect(server.address).await.unwrap());
    }
    check_page(&get(TcpStream::connect(server.address).await.unwrap(), "/page").await);
    let endpoint = Endpoint::from_shared(format!("http://{}", server.address)).unwrap();
    check_grpc(endpoint.connect().await.unwrap()).await;
}

#[tokio::test(start_paused = true)]
async fn rpc_waits_for_permit_but_probe_does_not() {
    // Half of these slots may make RPCs.
    let server = start_with(router().into(), ConnectionLimiter::new(6)).await;
    let endpoint = Endpoint::from_shared(format!("http://{}", server.address)).unwrap();
    let client = async || HealthClient::new(endpoint.connect().await.unwrap());
    let mut callers = vec![client().await, client().await, client().await];
    let req = HealthCheckRequest::default;
    for caller in &mut callers {
        assert!(caller.watch(req()).await.is_ok());
    }
    let mut extra = client().await;
    let mut waiting = Box::pin(extra.watch(req()));
    assert!(timeout(Duration::from_hours(1), &mut waiting).await.is_err());
    check_page(&get(TcpStream::connect(server.address).await.unwrap(), "/page").await);
    check_grpc(endpoint.connect().await.unwrap()).await;
    assert!(callers[0].watch(req()).await.is_ok(), "connection lost its permit");
    drop(callers);
    assert!(waiting.await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn idle_connection_stays_open() {
    let server = start(None).await;
    let mut socket = TcpStream::connect(server.address).await.unwrap();
    for _ in 0..2 {
        socket.write_all(b"GET /page HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        check_page(&read_until(&mut socket, b"a page").await);
        sleep(Duration::from_hours(24)).await;
    }
}

/// Reads until the response ends with `last`, or until EOF.
async fn read_until(socket: &mut TcpStream, last: &[u8]) -> String {
    let mut resp = Vec::new();
    while !resp.ends_with(last) && socket.read_buf(&mut resp).await.unwrap() > 0 {}
    String::from_utf8_lossy(&resp).into_owned()
}

#[tokio::test]
async fn accepts_headers_as_large_as_go() {
    let server = start(None).await;
    let token = "x".repeat(900 << 10);
    let path = format!("/page HTTP/1.1\r\nToken: {token}\r\nX:");
    check_page(&get(TcpStream::connect(server.address).await.unwrap(), &path).await);
    let endpoint = Endpoint::from_shared(format!("http://{}", server.address)).unwrap();
    let mut request = Request::new(HealthCheckRequest::default());
    request.metadata_mut().insert("token", token.parse().unwrap());
    assert!(HealthClient::new(endpoint.connect().await.unwrap()).check(request).await.is_ok());
}

#[tokio::test]
async fn accepts_thousands_of_header_lines() {
    let server = start(None).await;
    let lines: String = (0..4000).map(|number| format!("X-{number}: y\r\n")).collect();
    let path = format!("/page HTTP/1.1\r\n{lines}X:");
    check_page(&get(TcpStream::connect(server.address).await.unwrap(), &path).await);
}

#[tokio::test]
async fn serves_tls_and_plaintext_on_one_port() {
    let (tls, trusted) = certificates();
    let services = ServiceSet {
        plain: Some(router().into()),
        secure: Some((tls, router().into())),
        ..ServiceSet::default()
    };
    let server = start_with(services, ConnectionLimiter::new(100)).await;
    check_page(&get(TcpStream::connect(server.address).await.unwrap(), "/page").await);
    check_page(&get(connect_tls(server.address, &trusted, &[]).await, "/page").await);
    let endpoint = Endpoint::from_shared(format!("http://{}", server.address)).unwrap();
    check_grpc(endpoint.connect().await.unwrap()).await;
}

#[tokio::test]
async fn accepts_authority_with_scheme() {
    let server = start(None).await;
    let mut socket = TcpStream::connect(server.address).await.unwrap();
    // An empty SETTINGS frame, then one HEADERS frame (END_HEADERS, END_STREAM) with `GET`, `http`,
    // the path and the authority.
    let request = [
        &b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\0\0\x19\x01\x05\0\0\0\x01"[..],
        b"\x82\x86\x04\x05/page\x01\x0ehttp://host:99",
    ];
    socket.write_all(&request.concat()).await.unwrap();
    assert!(read_until(&mut socket, b"a page").await.ends_with("a page"));
}

#[tokio::test]
async fn connection_survives_many_unread_small_frames() {
    let unread = any(|request: axum::extract::Request| async move {
        std::future::pending::<()>().await;
        drop(request);
    });
    let server =
        start_with(router().route("/wait", unread).into(), ConnectionLimiter::new(100)).await;
    let mut socket = TcpStream::connect(server.address).await.unwrap();
    // An empty SETTINGS frame, and a `POST` whose body is never read: 9,000 frames of 7 bytes,
    // within the initial window. Then a `GET` on the next stream.
    let frames = [
        &b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0"[..],
        b"\0\0\x0c\x01\x04\0\0\0\x01\x83\x86\x04\x05/wait\x01\x01x",
        &b"\0\0\x07\0\0\0\0\0\x01\0\0\0\0\x02\x08\x01".repeat(9000),
        b"\0\0\x0c\x01\x05\0\0\0\x03\x82\x86\x04\x05/page\x01\x01x",
    ];
    socket.write_all(&frames.concat()).await.unwrap();
    assert!(read_until(&mut socket, b"a page").await.ends_with("a page"));
}

#[tokio::test]
async fn new_member_sends_settings_only_for_a_request_or_once_it_has_caught_up() {
    let ((is_catching_up, must_wait), (tls, trusted)) = (watch::channel(true), certificates());
    let (secure, must_wait) = (Some((tls, router().into())), Some(must_wait));
    let services = ServiceSet { secure, must_wait, ..router().into() };
    let server = start_with(services, ConnectionLimiter::new(100)).await;
    let preface = [crate::http::authority::PREFACE, &[0, 0, 0, 4, 0, 0, 0, 0, 0]].concat();
    let mut waiting = connect_tls(server.address, &trusted, &[b"h2"]).await;
    waiting.write_all(&preface).await.unwrap();

    check_page(&get(connect_tls(server.address, &trusted, &[]).await, "/page").await);
    let client_tls = ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(trusted.pem()))
        .domain_name("localhost");
    let endpoint = Endpoint::from_shared(format!("https://{}", server.address)).unwrap();
    check_grpc(endpoint.tls_config(client_tls).unwrap().connect().await.unwrap()).await;
    let mut probe = TcpStream::connect(server.address).await.unwrap();
    probe.write_all(&preface).await.unwrap();
    probe.read_u8().await.expect("a connection without TLS does not wait");
    assert!(waiting.read_u8().now_or_never().is_none());

    is_catching_up.send_replace(false);
    // The acknowledgement shows that the bytes read while it waited have reached the connection.
    let (acknowledgement, mut received) = ([0, 0, 0, 4, 1, 0, 0, 0, 0], Vec::new());
    while !received.windows(9).any(|frame| frame == acknowledgement) {
        assert_ne!(waiting.read_buf(&mut received).await.unwrap(), 0);
    }

    is_catching_up.send_replace(true);
    let go_away = [0, 0, 8, 7, 0, 0, 0, 0, 0];
    while !received.windows(9).any(|frame| frame == go_away) {
        assert_ne!(waiting.read_buf(&mut received).await.unwrap(), 0);
    }
}
