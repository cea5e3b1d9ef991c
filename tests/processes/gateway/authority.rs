//! Tests that every `:authority` value is accepted, in any HPACK encoding and on any request of a
//! connection, and that `--host-whitelist` still applies to HTTP requests.

mod encoder;

use std::sync::Arc;

use orrery_testkit::seed;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use rustls::{
    ClientConfig, RootCertStore,
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, ServerName},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;

use self::encoder::{END_STREAM, Encoder, OPENING, frame};
use super::{members::Setup, start_orrery};

/// Frame types.
const DATA: u8 = 0;
const RST_STREAM: u8 = 3;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;

/// Requests on one connection: enough to replace the dynamic table many times.
const REQUESTS: usize = 400;

/// Returns values sent by real clients, plus edge cases. `None` omits the field.
fn authorities() -> Vec<Option<Vec<u8>>> {
    let values: [&[u8]; 18] = [
        b"127.0.0.1:2379",
        b"[::1]:2379",
        b"localhost",
        b"http://127.0.0.1:2379",
        b"https://[::1]:2379",
        b"#initially=[127.0.0.1:2379;127.0.0.1:22379]",
        b"127.0.0.1:2379,127.0.0.1:22379",
        b"[::1]:1,[::1]:2",
        b"::1:2379",
        b"run%2Fetcd.sock",
        b"/run/etcd.sock",
        b"unix:///run/etcd.sock",
        b"user@",
        b"a b {c} <d> ^",
        "b\u{fc}cher:2379".as_bytes(),
        b"\xff\xfe\0\r\n",
        b"",
        b"#",
    ];
    // Longer than the dynamic table, and than a frame.
    let long = [b"a".repeat(5000), b"a:1,".repeat(900), b"a:1,".repeat(10_000)];
    values.map(Vec::from).into_iter().chain(long).map(Some).chain([None]).collect()
}

/// An HTTP/2 connection that encodes headers randomly.
struct Connection<S> {
    socket: S,
    encoder: Encoder<Box<dyn FnMut(usize) -> usize>>,
    next_stream: u32,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    async fn open(mut socket: S, seed: u64) -> Connection<S> {
        let window = frame(WINDOW_UPDATE, 0, 0, &(1_u32 << 30).to_be_bytes());
        socket.write_all(&[OPENING, &window].concat()).await.unwrap();
        let mut rng = StdRng::seed_from_u64(seed);
        let choose: Box<dyn FnMut(usize) -> usize> = Box::new(move |n| rng.random_range(0..n));
        Connection { socket, encoder: Encoder::new(choose), next_stream: 1 }
    }

    /// Sends a GET, or a gRPC call with an empty message, and returns the response body.
    async fn request(&mut self, authority: Option<&[u8]>, path: &str) -> String {
        let stream = self.next_stream;
        self.next_stream += 2;
        let is_grpc = path.starts_with("/etcdserverpb.");
        let method: &[u8] = if is_grpc { b"POST" } else { b"GET" };
        let mut fields =
            vec![(":method", method), (":scheme", b"http"), (":path", path.as_bytes())];
        if let Some(authority) = authority {
            fields.insert(stream as usize / 2 % 4, (":authority", authority));
        }
        let id = stream.to_string();
        fields.push(("x-request-id", id.as_bytes()));
        if is_grpc {
            fields.extend([("content-type", &b"application/grpc"[..]), ("te", b"trailers")]);
        }
        let mut bytes = self.encoder.headers(stream, if is_grpc { 0 } else { END_STREAM }, &fields);
        if is_grpc {
            bytes.extend(frame(DATA, END_STREAM, stream, &[0; 5]));
        }
        self.socket.write_all(&bytes).await.unwrap();
        self.socket.flush().await.unwrap();
        let label = authority.map(|a| a[..a.len().min(60)].escape_ascii().to_string());
        self.response(stream).await.unwrap_or_else(|error| panic!("{label:?}: {error}"))
    }

    async fn response(&mut self, stream: u32) -> Result<String, String> {
        let mut body = Vec::new();
        loop {
            let mut head = [0; 9];
            self.socket.read_exact(&mut head).await.map_err(|error| error.to_string())?;
            let [a, b, c, kind, flags, id @ ..] = head;
            let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
            self.socket.read_exact(&mut payload).await.map_err(|error| error.to_string())?;
            match (kind, u32::from_be_bytes(id) == stream) {
                (GOAWAY, _) => return Err(format!("GOAWAY {payload:?}")),
                (RST_STREAM, true) => return Err(format!("RST_STREAM {payload:?}")),
                (_, false) => continue,
                (DATA, true) => body.extend(payload),
                _ => {}
            }
            if flags & END_STREAM != 0 {
                return Ok(String::from_utf8_lossy(&body).into_owned());
            }
        }
    }
}

/// Sends every authority. Each path has a distinct response, which proves that the other fields
/// arrive intact.
async fn check_authorities(socket: impl AsyncRead + AsyncWrite + Unpin) {
    let seed = seed();
    let (mut connection, mut rng) =
        (Connection::open(socket, seed).await, StdRng::seed_from_u64(!seed));
    let authorities = authorities();
    for number in 0..REQUESTS {
        // Send each value once, starting with a valid one, then in random order.
        let i = if number < authorities.len() { number } else { rng.random_range(0..1000) };
        let (path, expected) = [
            ("/etcdserverpb.Cluster/MemberList", "://127."),
            ("/etcdserverpb.Maintenance/Status", "3.7."),
            ("/version", "etcdserver"),
        ][rng.random_range(0..3)];
        let body = connection.request(authorities[i % authorities.len()].as_deref(), path).await;
        assert!(body.contains(expected), "request {number} for {path}: {body:?}");
    }
}

#[tokio::test]
async fn accepts_every_authority() {
    let cluster = start_orrery(&[]).await;
    check_authorities(TcpStream::connect(cluster.client_address(0)).await.unwrap()).await;
}

fn connector(trusted: CertificateDer<'static>) -> TlsConnector {
    let mut roots = RootCertStore::empty();
    roots.add(trusted).unwrap();
    let mut config = ClientConfig::builder_with_provider(aws_lc_rs::default_provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    TlsConnector::from(Arc::new(config))
}

#[tokio::test]
async fn accepts_every_authority_on_mixed_tls_port() {
    let dir = tempfile::tempdir().unwrap();
    let (certificate, key) = (dir.path().join("crt"), dir.path().join("key"));
    let signed = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    std::fs::write(&certificate, signed.cert.pem()).unwrap();
    std::fs::write(&key, signed.signing_key.serialize_pem()).unwrap();
    let mut cluster = Setup::new(1).prepare();
    let address = cluster.client_address(0);
    cluster.set_flags(&[
        &format!("--listen-client-urls=http://{address},https://{address}"),
        &format!("--cert-file={}", certificate.display()),
        &format!("--key-file={}", key.display()),
    ]);
    cluster.restart(&[0]).await.unwrap_or_else(|err| panic!("{err}"));
    let socket = TcpStream::connect(address).await.unwrap();
    let secure =
        connector(signed.cert.der().clone()).connect(ServerName::from(address.ip()), socket);
    check_authorities(secure.await.unwrap()).await;
    check_authorities(TcpStream::connect(address).await.unwrap()).await;
}

#[tokio::test]
async fn host_whitelist_applies_to_http_but_not_grpc() {
    let cluster = start_orrery(&["--host-whitelist=localhost,::1,127.0.0.1"]).await;
    let socket = TcpStream::connect(cluster.client_address(0)).await.unwrap();
    let mut connection = Connection::open(socket, seed()).await;
    for _ in 0..4 {
        for (i, authority) in authorities().iter().enumerate() {
            let body = connection.request(authority.as_deref(), "/version").await;
            // The first three are whitelisted.
            let expected = if i < 3 { "etcdserver" } else { "Host header was unrecognized" };
            assert!(body.contains(expected), "authority {i}: {body}");
            let path = "/etcdserverpb.Maintenance/Status";
            assert!(connection.request(authority.as_deref(), path).await.contains("3.7."));
        }
    }
}
