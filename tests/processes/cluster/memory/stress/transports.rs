//! Sends the requests of one connection over a protocol, and reads the responses at some speed.

use std::{error::Error, future::pending, io::Write, net::SocketAddr, time::Duration};

use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use futures::{SinkExt, StreamExt, future::poll_fn, stream};
use prost_reflect::MessageDescriptor;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::sleep,
};
use tokio_tungstenite::tungstenite::{Message, client::IntoClientRequest};
use tokio_util::io::{ReaderStream, StreamReader};

use orrery_web::gateway::json::Json;

/// Any failure of a connection is a permitted answer to a burst.
type Outcome = Result<(), Box<dyn Error>>;

/// The preface of HTTP/2, and empty settings.
pub(in super::super) const HTTP2_START: &[u8] =
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Size of the pieces in which a body is sent, so that this process holds no copies of it.
const PIECE_BYTES: usize = 16 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Grpc,
    /// gRPC with compressed messages.
    Gzip,
    Http1,
    Http2,
    WebSocket,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reader {
    Fast,
    Slow,
    Stalled,
    /// Does not even read the control frames of HTTP/2.
    Frozen,
}

/// What each connection of a burst does.
pub(super) struct Exchange<'a> {
    pub(super) address: SocketAddr,
    pub(super) protocol: Protocol,
    pub(super) reader: Reader,
    pub(super) path: &'a str,
    /// Empty for a client that has not logged in.
    pub(super) token: &'a str,
    /// Empty requests are sent with GET.
    pub(super) requests: &'a [Bytes],
    pub(super) calls: usize,
    pub(super) repeats: usize,
    /// Whether the last byte of each request is withheld.
    pub(super) is_unfinished: bool,
}

impl Protocol {
    /// Returns the body for a `message` of type `desc`.
    pub(super) fn encode(self, desc: &MessageDescriptor, message: Bytes) -> Bytes {
        match self {
            Protocol::Grpc | Protocol::Gzip => self.frame(&message),
            Protocol::Http1 | Protocol::Http2 | Protocol::WebSocket => {
                serde_json::to_vec(&Json::decode(desc, message).unwrap()).unwrap().into()
            }
        }
    }

    /// Returns `message` with gRPC's prefix.
    pub(super) fn frame(self, message: &[u8]) -> Bytes {
        let prefixed = |flag: u8, message: &[u8]| {
            [&[flag], &(message.len() as u32).to_be_bytes()[..], message].concat().into()
        };
        if self != Protocol::Gzip {
            return prefixed(0, message);
        }
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(message).unwrap();
        prefixed(1, &encoder.finish().unwrap())
    }
}

impl Reader {
    /// Waits until the client reads again.
    async fn pause(self) {
        match self {
            Reader::Fast => {}
            Reader::Slow => sleep(Duration::from_millis(200)).await,
            Reader::Stalled | Reader::Frozen => pending().await,
        }
    }
}

/// Runs the connection with that `number` until all its responses have been read.
pub(super) async fn run(exchange: &Exchange<'_>, number: usize) {
    let Ok(socket) = TcpStream::connect(exchange.address).await else { return };
    let request = &exchange.requests[number % exchange.requests.len()];
    let _ = match exchange.protocol {
        Protocol::Http2 if exchange.is_unfinished && request.is_empty() => {
            send_unfinished_headers(socket).await
        }
        Protocol::Grpc | Protocol::Gzip | Protocol::Http2 => http2(exchange, socket, number).await,
        Protocol::Http1 => http1(exchange, socket, request).await,
        Protocol::WebSocket => Box::pin(websocket(exchange, socket, request)).await,
    };
}

async fn http2(exchange: &Exchange<'_>, socket: TcpStream, number: usize) -> Outcome {
    // What a stalled client's windows admit stays in this process.
    let mut builder = h2::client::Builder::new();
    builder.initial_window_size(16 << 10).initial_connection_window_size(1 << 20);
    let (input, output) = socket.into_split();
    // The first read has the server's settings.
    let reads = if exchange.reader == Reader::Frozen { 1 } else { usize::MAX };
    let input = ReaderStream::with_capacity(input, PIECE_BYTES).take(reads);
    let input = StreamReader::new(input.chain(stream::pending()));
    let (client, connection) = builder.handshake(tokio::io::join(input, output)).await?;
    let requests = exchange.requests.iter().cycle().skip(number).take(exchange.calls);
    let call = async |request| drop(http2_call(exchange, client.clone(), request).await);
    tokio::select! {
        ended = connection => Ok(ended?),
        () = stream::iter(requests).for_each_concurrent(None, call) => Ok(()),
    }
}

/// Sends 1.5 MiB of an HTTP/2 header block, and keeps the connection open.
pub(in super::super) async fn send_unfinished_headers(mut socket: TcpStream) -> Outcome {
    const HEADERS: u8 = 1;
    const CONTINUATION: u8 = 9;
    socket.write_all(HTTP2_START).await?;
    for kind in [HEADERS].into_iter().chain([CONTINUATION; 95]) {
        // 16 KiB on stream 1.
        socket.write_all(&[0, 0x40, 0, kind, 0, 0, 0, 0, 1]).await?;
        socket.write_all(&[b'h'; 16 << 10]).await?;
    }
    pending().await
}

async fn http2_call(
    exchange: &Exchange<'_>,
    client: h2::client::SendRequest<Bytes>,
    request: &Bytes,
) -> Outcome {
    let Exchange { address, protocol, path, token, .. } = *exchange;
    let mut head = http::Request::builder()
        .method(if request.is_empty() { "GET" } else { "POST" })
        .uri(format!("http://{address}{path}"));
    for (name, value, is_sent) in [
        ("authorization", token, !token.is_empty()),
        ("content-type", "application/grpc", protocol != Protocol::Http2),
        ("grpc-encoding", "gzip", protocol == Protocol::Gzip),
    ] {
        if is_sent {
            head = head.header(name, value);
        }
    }
    let (response, mut body) = client.ready().await?.send_request(head.body(())?, false)?;
    let send = async {
        for mut piece in pieces(exchange, request) {
            while !piece.is_empty() {
                body.reserve_capacity(piece.len());
                let capacity = poll_fn(|cx| body.poll_capacity(cx)).await.ok_or("reset")??;
                body.send_data(piece.split_to(capacity.min(piece.len())), false)?;
            }
        }
        if !exchange.is_unfinished {
            body.send_data(Bytes::new(), true)?;
        }
        pending().await
    };
    let receive = async {
        let mut response = response.await?.into_body();
        loop {
            exchange.reader.pause().await;
            let Some(data) = response.data().await else { return Ok(()) };
            response.flow_control().release_capacity(data?.len())?;
        }
    };
    first(send, receive).await
}

async fn http1(exchange: &Exchange<'_>, mut socket: TcpStream, request: &Bytes) -> Outcome {
    let Exchange { address, path, token, repeats, .. } = *exchange;
    let (mut input, mut output) = socket.split();
    let verb = if request.is_empty() { "GET" } else { "POST" };
    let login =
        if token.is_empty() { String::new() } else { format!("authorization: {token}\r\n") };
    let length = request.len() * repeats;
    let head =
        format!("{verb} {path} HTTP/1.1\r\nhost: {address}\r\n{login}content-length: {length}\r\n");
    let send = async {
        // Further calls are pipelined.
        for _ in 0..exchange.calls {
            output.write_all(head.as_bytes()).await?;
            if exchange.is_unfinished && request.is_empty() {
                output.write_all(&[b'h'; 900_000]).await?;
                break;
            }
            output.write_all(b"\r\n").await?;
            for piece in pieces(exchange, request) {
                output.write_all(&piece).await?;
            }
            if exchange.is_unfinished {
                break;
            }
        }
        pending().await
    };
    let receive = async {
        let mut buffer = vec![0; PIECE_BYTES];
        loop {
            exchange.reader.pause().await;
            if input.read(&mut buffer).await? == 0 {
                return Ok(());
            }
        }
    };
    first(send, receive).await
}

async fn websocket(exchange: &Exchange<'_>, socket: TcpStream, request: &Bytes) -> Outcome {
    let Exchange { address, path, token, .. } = *exchange;
    let mut head = format!("ws://{address}{path}").into_client_request()?;
    if !token.is_empty() {
        head.headers_mut().insert("cookie", format!("token={token}").parse()?);
    }
    let (mut socket, _) = tokio_tungstenite::client_async(head, socket).await?;
    if exchange.is_unfinished {
        // A masked binary frame that announces one more byte than it has.
        let length = (request.len() as u64 + 1).to_be_bytes();
        socket.get_mut().write_all(&[&[0x82, 0xff], &length[..], &[0; 4]].concat()).await?;
        socket.get_mut().write_all(request).await?;
        return pending().await;
    }
    let (mut output, mut input) = socket.split();
    let send = async {
        for _ in 0..exchange.repeats {
            output.send(Message::Binary(request.clone())).await?;
        }
        pending().await
    };
    let receive = async {
        loop {
            exchange.reader.pause().await;
            input.next().await.ok_or("closed")??;
        }
    };
    first(send, receive).await
}

/// Returns the body of one call.
fn pieces(exchange: &Exchange<'_>, request: &Bytes) -> impl Iterator<Item = Bytes> {
    let withheld = usize::from(exchange.is_unfinished);
    let last = request.slice(..request.len().saturating_sub(withheld));
    let copies = std::iter::repeat_n(request.clone(), exchange.repeats - 1).chain([last]);
    copies.flat_map(|copy| {
        let starts = (0..copy.len()).step_by(PIECE_BYTES);
        starts.map(move |start| copy.slice(start..copy.len().min(start + PIECE_BYTES)))
    })
}

async fn first(
    send: impl Future<Output = Outcome>,
    receive: impl Future<Output = Outcome>,
) -> Outcome {
    tokio::select! {
        outcome = send => outcome,
        outcome = receive => outcome,
    }
}
