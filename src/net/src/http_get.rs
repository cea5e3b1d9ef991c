//! A minimal HTTP client for a member's health and metrics pages.

use std::{io, sync::Arc};

use rustls::ClientConfig;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{
    Address, Network, Sockets, Stream,
    dial::{OptionalTls, handshake},
    http_head,
};

/// Far more than a metrics page.
const RESPONSE_BYTES_MAX: u64 = 32 << 20;

/// Returns the status and the body of `path`. HTTP/1.0 makes the response end with the connection.
///
/// # Errors
/// Fails if the connection fails or the response is not HTTP.
pub async fn get(address: &Address, tls: OptionalTls, path: &str) -> io::Result<(u16, String)> {
    let mut stream: Stream = Sockets.dial(address).await?;
    if let Some(config) = tls {
        let mut config = ClientConfig::clone(&config);
        config.alpn_protocols.clear();
        stream = Box::new(handshake(stream, address, Arc::new(config)).await?);
    }
    let host = if let Address::Tcp { .. } = address {
        address.to_string()
    } else {
        "localhost".to_owned()
    };
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: {host}\r\n\r\n").as_bytes()).await?;
    stream.flush().await?;
    let mut response = Vec::new();
    match stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut response).await {
        // Servers may close without a TLS close_notify.
        Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => return Err(error),
        Ok(_) | Err(_) => (),
    }
    let (status, _, body) =
        http_head::parse_response(&response).ok_or_else(|| io::Error::other("not HTTP"))?;
    Ok((status, String::from_utf8_lossy(body).into_owned()))
}
