//! A minimal HTTP/1.1 client for tests.

use std::{io, net::SocketAddr};

use tokio::{
    io::{
        AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt,
        BufReader,
    },
    net::TcpStream,
    time::timeout,
};

use crate::wait::DEADLINE;

pub struct Request<'a> {
    pub method: &'a str,
    pub path: &'a str,
    pub headers: Vec<(String, String)>,
    pub body: &'a str,
    /// Disconnects after reading this many lines of a chunked body.
    pub lines: usize,
}

#[derive(Debug)]
pub struct Response {
    pub status: u16,
    pub headers: Vec<(String, String)>,
    pub body: String,
}

impl Response {
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut matches = self.headers.iter().filter(|(key, _)| key.eq_ignore_ascii_case(name));
        matches.next().map(|(_, value)| value.as_str())
    }
}

/// Sends a GET without extra headers and reads the whole response.
pub async fn get(address: SocketAddr, path: &str) -> Response {
    try_get(address, path).await.unwrap_or_else(|error| panic!("GET {path}: {error}"))
}

/// Returns the sum of all series of a metric.
///
/// # Panics
/// Panics if it has none.
pub async fn metric(address: SocketAddr, name: &str) -> f64 {
    let text = get(address, "/metrics").await.body;
    let series = text.lines().filter(|line| line.split(['{', ' ']).next() == Some(name));
    let values = series.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap());
    values.reduce(|sum, value| sum + value).unwrap_or_else(|| panic!("no {name} in {text}"))
}

/// Like [`get`], for a member whose listener may be absent or replaced.
///
/// # Errors
/// Fails if the connection is refused, or ends before the response.
pub async fn try_get(address: SocketAddr, path: &str) -> io::Result<Response> {
    let request = Request { method: "GET", path, headers: Vec::new(), body: "", lines: usize::MAX };
    let socket = TcpStream::connect(address).await?;
    timeout(DEADLINE, round_trip(socket, address, &request)).await?
}

pub async fn send(address: SocketAddr, request: &Request<'_>) -> Response {
    exchange(TcpStream::connect(address).await.unwrap(), address, request).await
}

/// Sends `request` over an existing connection.
pub async fn exchange(
    socket: impl AsyncRead + AsyncWrite + Unpin,
    address: SocketAddr,
    request: &Request<'_>,
) -> Response {
    let resp = timeout(DEADLINE, round_trip(socket, address, request)).await;
    let resp = resp.unwrap_or_else(|elapsed| Err(elapsed.into()));
    resp.unwrap_or_else(|error| panic!("{} {}: {error}", request.method, request.path))
}

async fn round_trip(
    socket: impl AsyncRead + AsyncWrite + Unpin,
    address: SocketAddr,
    request: &Request<'_>,
) -> io::Result<Response> {
    let mut socket = BufReader::new(socket);
    let Request { method, path, body, .. } = request;
    let mut head = format!("{method} {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n");
    for (name, value) in &request.headers {
        head += &format!("{name}: {value}\r\n");
    }
    head += &format!("Content-Length: {}\r\n\r\n{body}", body.len());
    socket.write_all(head.as_bytes()).await?;

    let status = read_line(&mut socket).await?;
    let code = status.split(' ').nth(1).and_then(|code| code.parse().ok());
    let status = code.ok_or_else(|| io::Error::other(format!("bad status line {status:?}")))?;
    let mut headers = Vec::new();
    loop {
        let header = read_line(&mut socket).await?;
        let Some((name, value)) = header.split_once(':') else { break };
        headers.push((name.to_owned(), value.trim().to_owned()));
    }
    let mut resp = Response { status, headers, body: String::new() };
    if resp.header("transfer-encoding") == Some("chunked") {
        resp.body = read_chunks(&mut socket, request.lines).await?;
    } else if *method != "HEAD" {
        socket.read_to_string(&mut resp.body).await?;
    }
    Ok(resp)
}

async fn read_chunks(socket: &mut (impl AsyncBufRead + Unpin), lines: usize) -> io::Result<String> {
    let mut body = Vec::new();
    while body.iter().filter(|byte| **byte == b'\n').count() < lines {
        let size = read_line(socket).await?;
        let size = usize::from_str_radix(&size, 16).unwrap_or_else(|_| panic!("{size:?}"));
        if size == 0 {
            break;
        }
        let from = body.len();
        body.resize(from + size, 0);
        socket.read_exact(&mut body[from..]).await?;
        read_line(socket).await?;
    }
    Ok(String::from_utf8(body).unwrap())
}

async fn read_line(socket: &mut (impl AsyncBufRead + Unpin)) -> io::Result<String> {
    let mut line = String::new();
    socket.read_line(&mut line).await?;
    Ok(line.trim_end().to_owned())
}
