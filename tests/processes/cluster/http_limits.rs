//! Tests that a connection closed for exceeding an HTTP limit is logged with the limit's name.

use tokio::{io::AsyncWriteExt, net::TcpStream};

use orrery_testkit::members::Cluster;

/// A limit that closes connections silently is hard to diagnose. For example, h2 closes a
/// connection with too many small unread frames, which without read-ahead costs a client with
/// 10,000 leases half of them. `make many-leases` covers that load.
#[tokio::test]
async fn logs_limit_that_closed_connection() {
    let cluster = Cluster::start(1).await;
    // Empty SETTINGS, a `POST`, and 1000 empty DATA frames.
    let http2 = [
        &b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0"[..],
        b"\0\0\x0c\x01\x04\0\0\0\x01\x83\x86\x04\x05/none\x01\x01x",
        &b"\0\0\0\0\0\0\0\0\x01".repeat(1000),
    ];
    let http1 = [&b"GET /health HTTP/1.1\r\n"[..], &b"a: b\r\n".repeat(5000), b"\r\n"];
    for (bytes, limit) in
        [(http2.concat(), "too_many_data_frames"), (http1.concat(), "header_too_large")]
    {
        let mut socket = TcpStream::connect(cluster.client_address(0)).await.unwrap();
        // The member may close the connection before reading everything.
        let _ = socket.write_all(&bytes).await;
        cluster.wait_log(0, &format!("\"limit\":\"{limit}\"")).await;
    }
}
