//! Raw TCP payloads that follow no protocol, or violate one midway.

use std::{net::SocketAddr, time::Duration};

use rand::{Rng, SeedableRng, rngs::StdRng};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

/// Idle connections held open at once. A server must not rely on clients sending data.
const IDLE_CONNECTIONS: usize = 100;

/// Time to wait for a response or a close before disconnecting.
const TIMEOUT: Duration = Duration::from_millis(200);

const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Returns the payloads with their names.
pub(crate) fn payloads() -> Vec<(&'static str, Vec<u8>)> {
    let mut noise = vec![0; 64 << 10];
    StdRng::seed_from_u64(3).fill_bytes(&mut noise);
    let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    // A frame header with the maximum length and no payload.
    let largest_frame = [0xff, 0xff, 0xff, 1, 4, 0, 0, 0, 1];
    vec![
        ("noise", noise.clone()),
        ("zeros", vec![0; 64 << 10]),
        ("the largest lengths", vec![0xff; 64]),
        ("one byte", vec![0x16]),
        ("the beginning of a TLS handshake", vec![0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3]),
        ("an HTTP/1.1 request", b"GET /nowhere HTTP/1.1\r\nHost: x\r\n\r\n".to_vec()),
        (
            "an endless HTTP/1.1 header",
            [b"GET / HTTP/1.1\r\n".to_vec(), vec![b'a'; 1 << 20]].concat(),
        ),
        ("HTTP/2 that turns into noise", [HTTP2_PREFACE, &settings, &noise].concat()),
        ("an HTTP/2 frame that is too large", [HTTP2_PREFACE, &settings, &largest_frame].concat()),
    ]
}

/// Sends `bytes` and disconnects, ignoring errors.
pub(crate) async fn send(address: SocketAddr, bytes: &[u8]) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let _ = timeout(TIMEOUT, stream.write_all(bytes)).await;
    let _ = timeout(TIMEOUT, stream.read_to_end(&mut Vec::new())).await;
}

/// Opens connections that send at most one byte. They stay open until the result is dropped.
pub(crate) async fn open_idle(address: SocketAddr) -> Vec<TcpStream> {
    let mut streams = Vec::new();
    for i in 0..IDLE_CONNECTIONS {
        let mut stream = TcpStream::connect(address).await.unwrap();
        if i % 2 == 0 {
            stream.write_all(b"P").await.unwrap();
        }
        streams.push(stream);
    }
    streams
}
