//! HTTP/1 request and response heads, for proxies and the peer port. `httparse` does the parsing.

use std::io;

use bytes::BytesMut;
use httparse::{EMPTY_HEADER, Header, Request, Response, Status};
use tokio::io::{AsyncRead, AsyncReadExt};

/// Maximum number of header fields; hyper's default.
const HEADERS_MAX: usize = 100;

/// The header fields of a request or response.
#[derive(Default)]
pub struct Headers<'a>(Vec<Header<'a>>);

impl<'a> Headers<'a> {
    /// Returns the UTF-8 values of the fields with this name, which is case-insensitive.
    pub fn values(&self, name: &str) -> impl Iterator<Item = &'a str> {
        let fields = self.0.iter().filter(move |field| field.name.eq_ignore_ascii_case(name));
        fields.filter_map(|field| str::from_utf8(field.value).ok())
    }
}

/// Reads into `buf` until it holds a complete head, and splits that off.
///
/// # Errors
/// Fails on I/O errors, at EOF, and if there is no head within `limit` bytes.
pub async fn read(
    stream: &mut (impl AsyncRead + Unpin),
    buf: &mut BytesMut,
    limit: usize,
) -> io::Result<BytesMut> {
    loop {
        if let Some(end) = buf.windows(4).position(|window| window == b"\r\n\r\n") {
            return Ok(buf.split_to(end + 4));
        }
        if buf.len() > limit || stream.read_buf(buf).await? == 0 {
            return Err(io::Error::other("invalid HTTP message"));
        }
    }
}

/// Returns the method, target and headers of a request, or `None` if it is malformed.
pub fn parse_request(head: &[u8]) -> Option<(&str, &str, Headers<'_>)> {
    let mut headers = [EMPTY_HEADER; HEADERS_MAX];
    let mut request = Request::new(&mut headers);
    request.parse(head).ok().filter(Status::is_complete)?;
    Some((request.method?, request.path?, Headers(request.headers.to_vec())))
}

/// Returns the status code, headers and body of a response, or `None` if it is malformed.
pub fn parse_response(bytes: &[u8]) -> Option<(u16, Headers<'_>, &[u8])> {
    let mut headers = [EMPTY_HEADER; HEADERS_MAX];
    let mut response = Response::new(&mut headers);
    // A proxy's malformed header must not fail a tunnel that it has established.
    let mut config = httparse::ParserConfig::default();
    config.ignore_invalid_headers_in_responses(true);
    let Ok(Status::Complete(len)) = config.parse_response(&mut response, bytes) else {
        return None;
    };
    Some((response.code?, Headers(response.headers.to_vec()), &bytes[len..]))
}
