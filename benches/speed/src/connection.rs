//! Minimal gRPC client on raw HTTP/2. A general-purpose client costs about as much CPU as the
//! server under test and would be the bottleneck.

use std::{net::SocketAddr, path::Path, sync::Arc};

use anyhow::{Context, bail, ensure};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::{
    RecvStream, SendStream,
    client::{Builder, ResponseFuture, SendRequest},
};
use http::{
    HeaderMap, HeaderValue, Request, Uri,
    header::{CONTENT_TYPE, TE},
    uri::{Authority, PathAndQuery, Scheme},
};
use prost::Message;
use rustls::{
    ClientConfig, RootCertStore,
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;

/// Flow control window, equal to the Go client's maximum.
const WINDOW_BYTES: u32 = 16 << 20;

/// gRPC message prefix: compression flag and length.
const PREFIX_BYTES: usize = 5;

/// A connection to one member. Does not reconnect.
pub(crate) struct Connection {
    sender: SendRequest<Bytes>,
    scheme: Scheme,
    authority: Authority,
}

/// An in-flight call.
pub(crate) struct Call {
    requests: SendStream<Bytes>,
    response: ResponseFuture,
    /// `None` until the response headers arrive.
    body: Option<RecvStream>,
    buf: BytesMut,
}

impl Connection {
    /// Connects to a member. `certificates` is an `orrery certs` directory and enables mutual TLS.
    pub(crate) async fn open(
        address: SocketAddr,
        certificates: Option<&Path>,
    ) -> anyhow::Result<Connection> {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let (scheme, sender) = match certificates {
            None => (Scheme::HTTP, handshake(socket).await?),
            Some(directory) => {
                let socket = tls(directory)?.connect(address.ip().into(), socket).await?;
                (Scheme::HTTPS, handshake(socket).await?)
            }
        };
        Ok(Connection { sender, scheme, authority: address.to_string().parse()? })
    }

    /// Starts a call to a method such as `/etcdserverpb.KV/Put`.
    pub(crate) async fn start(&self, method: &'static str) -> anyhow::Result<Call> {
        let uri = Uri::builder().scheme(self.scheme.clone()).authority(self.authority.clone());
        let request = Request::post(uri.path_and_query(PathAndQuery::from_static(method)).build()?)
            .header(CONTENT_TYPE, HeaderValue::from_static("application/grpc"))
            .header(TE, HeaderValue::from_static("trailers"));
        let mut sender = self.sender.clone().ready().await?;
        let (response, requests) = sender.send_request(request.body(())?, false)?;
        Ok(Call { requests, response, body: None, buf: BytesMut::new() })
    }

    /// Starts a call, sends one request and half-closes the stream.
    pub(crate) async fn call(
        &self,
        method: &'static str,
        request: &impl Message,
    ) -> anyhow::Result<Call> {
        let mut call = self.start(method).await?;
        call.requests.send_data(framed(request)?, true)?;
        Ok(call)
    }

    /// Performs a unary call. Any status other than OK is returned as an error.
    pub(crate) async fn unary<T: Message + Default>(
        &self,
        method: &'static str,
        request: &impl Message,
    ) -> anyhow::Result<T> {
        let mut call = self.call(method, request).await?;
        let resp = call.recv().await?;
        ensure!(call.next::<()>().await?.is_none(), "{method} responded twice");
        Ok(resp)
    }
}

impl Call {
    /// Sends a request on the stream.
    pub(crate) fn send(&mut self, request: &impl Message) -> anyhow::Result<()> {
        Ok(self.requests.send_data(framed(request)?, false)?)
    }

    /// Returns the next response. End of stream is an error.
    pub(crate) async fn recv<T: Message + Default>(&mut self) -> anyhow::Result<T> {
        self.next().await?.context("call ended without a response")
    }

    /// Returns the next response, or `None` if the call ended with status OK.
    pub(crate) async fn next<T: Message + Default>(&mut self) -> anyhow::Result<Option<T>> {
        let body = match &mut self.body {
            Some(body) => body,
            None => {
                let (head, body) = (&mut self.response).await?.into_parts();
                if head.headers.contains_key("grpc-status") {
                    return check_status(&head.headers).map(|()| None);
                }
                self.body.insert(body)
            }
        };
        loop {
            if let Some(message) = take_message(&mut self.buf) {
                return Ok(Some(T::decode(message)?));
            }
            let Some(data) = body.data().await.transpose()? else {
                check_status(&body.trailers().await?.unwrap_or_default())?;
                ensure!(self.buf.is_empty(), "call ended mid-message");
                return Ok(None);
            };
            body.flow_control().release_capacity(data.len())?;
            self.buf.extend_from_slice(&data);
        }
    }
}

async fn handshake(
    socket: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> Result<SendRequest<Bytes>, h2::Error> {
    let (sender, connection) = Builder::new()
        .initial_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .handshake(socket)
        .await?;
    // Connection errors surface through the calls.
    tokio::spawn(connection);
    Ok(sender)
}

fn tls(directory: &Path) -> anyhow::Result<TlsConnector> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(directory.join("ca.crt"))?)?;
    let cert = CertificateDer::from_pem_file(directory.join("etcdclient.crt"))?;
    let key = PrivateKeyDer::from_pem_file(directory.join("etcdclient.key"))?;
    let config = ClientConfig::builder_with_provider(aws_lc_rs::default_provider().into());
    let config = config.with_safe_default_protocol_versions()?.with_root_certificates(roots);
    let mut config = config.with_client_auth_cert(vec![cert], key)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config).into())
}

fn framed(message: &impl Message) -> anyhow::Result<Bytes> {
    let length = message.encoded_len();
    let mut frame = Vec::with_capacity(PREFIX_BYTES + length);
    frame.put_u8(0);
    frame.put_u32(length.try_into()?);
    message.encode(&mut frame)?;
    Ok(frame.into())
}

/// Splits off the first message if it is complete; otherwise reserves space for it.
fn take_message(buf: &mut BytesMut) -> Option<Bytes> {
    let end = PREFIX_BYTES + buf.get(1..PREFIX_BYTES)?.get_u32() as usize;
    buf.reserve(end.saturating_sub(buf.len()));
    (buf.len() >= end).then(|| buf.split_to(end).freeze().slice(PREFIX_BYTES..))
}

fn check_status(headers: &HeaderMap) -> anyhow::Result<()> {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    match text("grpc-status") {
        Some("0") => Ok(()),
        Some(code) => {
            bail!("status {code}: {}", text("grpc-message").unwrap_or("").replace("%20", " "))
        }
        None => bail!("call ended without a status"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_messages_at_any_chunk_size() {
        let sent = ["first", "", "third"].map(str::to_owned);
        let wire = sent.each_ref().map(|text| framed(text).unwrap()).concat();
        for size in 1..=wire.len() {
            let (mut buf, mut decoded) = (BytesMut::new(), Vec::new());
            for chunk in wire.chunks(size) {
                buf.extend_from_slice(chunk);
                while let Some(message) = take_message(&mut buf) {
                    decoded.push(String::decode(message).unwrap());
                }
            }
            assert_eq!(decoded, sent, "chunk size {size}");
        }
    }

    #[test]
    fn only_status_ok_succeeds() {
        let mut headers = HeaderMap::new();
        assert!(check_status(&headers).is_err());
        headers.insert("grpc-status", HeaderValue::from(0));
        assert!(check_status(&headers).is_ok());
        headers.insert("grpc-status", HeaderValue::from(14));
        headers.insert("grpc-message", HeaderValue::from_static("no%20leader"));
        assert_eq!(check_status(&headers).unwrap_err().to_string(), "status 14: no leader");
    }
}
