//! Parser for HTTP CONNECT, the only method the proxy supports. The proxy user name identifies the
//! calling member.

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::{Bytes, BytesMut};
use tokio::io::AsyncRead;

use orrery_net::http_head;

/// Maximum size of a request head. Orrery and Go both send about 150 bytes.
const HEAD_BYTES_MAX: usize = 8 << 10;

/// A parsed CONNECT request.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Connect {
    pub(super) host: String,
    pub(super) port: u16,
    /// The user name from the proxy URL, which names the calling member.
    pub(super) user: Option<String>,
}

/// An HTTP error response from the proxy.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ProxyError {
    pub(super) status: &'static str,
    /// The RFC 9209 proxy error type, if any.
    pub(super) error: Option<&'static str>,
    pub(super) text: String,
}

impl ProxyError {
    pub(super) fn new(status: &'static str, text: impl Into<String>) -> ProxyError {
        ProxyError { status, error: None, text: text.into() }
    }

    pub(super) fn bad_gateway(error: &'static str, text: impl Into<String>) -> ProxyError {
        ProxyError { error: Some(error), ..ProxyError::new("502 Bad Gateway", text) }
    }

    pub(super) fn response(&self) -> String {
        let ProxyError { status, text, .. } = self;
        let length = text.len() + 1;
        let header = self.error.map(|error| format!("Proxy-Status: orrery-wan; error={error}\r\n"));
        let header = header.unwrap_or_default();
        format!(
            "HTTP/1.1 {status}\r\n{header}Content-Type: text/plain\r\nContent-Length: {length}\r\n\
             Connection: close\r\n\r\n{text}\n"
        )
    }
}

/// Reads a request head, and returns it with any bytes that follow. Returns `None` if the client
/// disconnects.
pub(super) async fn read(
    stream: &mut (impl AsyncRead + Unpin),
) -> Option<(Result<Connect, ProxyError>, Bytes)> {
    let mut received = BytesMut::new();
    let result = match http_head::read(stream, &mut received, HEAD_BYTES_MAX).await {
        Ok(head) => parse(&head),
        Err(_) if received.len() <= HEAD_BYTES_MAX => return None,
        Err(_) => Err(ProxyError::new("431 Request Header Fields Too Large", "too long")),
    };
    Some((result, received.freeze()))
}

fn parse(head: &[u8]) -> Result<Connect, ProxyError> {
    let bad = |text: &str| ProxyError::new("400 Bad Request", text);
    let (method, target, headers) =
        http_head::parse_request(head).ok_or_else(|| bad("not an HTTP/1 request"))?;
    if method != "CONNECT" {
        let text = "only CONNECT is supported; use https:// URLs";
        return Err(ProxyError::new("405 Method Not Allowed", text));
    }
    let (host, port) = target.rsplit_once(':').ok_or_else(|| bad("expected host:port"))?;
    let port = port.parse().map_err(|_| bad("expected host:port"))?;
    let field = headers.values("proxy-authorization").next();
    let user = field.map(|value| user(value).ok_or_else(|| bad("expected Basic"))).transpose()?;
    Ok(Connect { host: host.to_owned(), port, user })
}

/// Extracts the user name from Basic credentials. There is no access control, so the password is
/// ignored.
fn user(authorization: &str) -> Option<String> {
    let (scheme, code) = authorization.split_once(' ')?;
    let plain = BASE64_STANDARD.decode(code.trim()).ok()?;
    let plain = String::from_utf8(plain).ok()?;
    let name = plain.split_once(':')?.0;
    scheme.eq_ignore_ascii_case("basic").then(|| name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn parses_target_and_user() {
        async fn check(request: &str, expected: Option<(&str, u16, Option<&str>, &str)>) {
            let actual = read(&mut request.as_bytes()).await;
            let actual = actual.map(|(connect, rest)| (connect.unwrap(), rest));
            let expected = expected.map(|(host, port, user, rest)| {
                let (host, user) = (host.to_owned(), user.map(str::to_owned));
                (Connect { host, port, user }, Bytes::copy_from_slice(rest.as_bytes()))
            });
            assert_eq!(actual, expected, "{request}");
        }
        check("", None).await;
        check("CONNECT m1.a.x.test:2380 HTTP/1.1\r\nHost: y\r\n", None).await;
        let plain = "CONNECT m1.a.x.test:2380 HTTP/1.1\r\nHost: y\r\n\r\nearly";
        check(plain, Some(("m1.a.x.test", 2380, None, "early"))).await;
        let named = "CONNECT h:1 HTTP/1.1\r\nproxy-authorization: basic bTE6\r\n\r\n";
        check(named, Some(("h", 1, Some("m1"), ""))).await;
    }

    #[tokio::test]
    async fn rejects_invalid_requests() {
        async fn check(request: &str, status: &str) {
            let (connect, _) = read(&mut request.as_bytes()).await.unwrap();
            assert!(connect.unwrap_err().response().contains(status), "{request}");
        }
        check("GET http://m1/ HTTP/1.1\r\n\r\n", "405 Method").await;
        check("CONNECT m1 HTTP/1.1\r\n\r\n", "400 Bad").await;
        check("CONNECT m1:x HTTP/1.1\r\n\r\n", "400 Bad").await;
        check("hello\r\n\r\n", "400 Bad").await;
        check("CONNECT h:1 HTTP/1.1\r\nProxy-Authorization: Bearer x\r\n\r\n", "400 Bad").await;
        let long = format!("CONNECT h:1 HTTP/1.1\r\nX: {}", "x".repeat(HEAD_BYTES_MAX));
        check(&long, "431 Request").await;
    }

    #[test]
    fn error_response_has_proxy_status() {
        let response = ProxyError::bad_gateway("connection_refused", "m1: gone").response();
        let expected = "HTTP/1.1 502 Bad Gateway\r\n\
                        Proxy-Status: orrery-wan; error=connection_refused\r\n\
                        Content-Type: text/plain\r\nContent-Length: 9\r\nConnection: close\r\n\r\n\
                        m1: gone\n";
        assert_eq!(response, expected);
    }
}
