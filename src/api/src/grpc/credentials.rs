//! Extracts the caller's credentials from a request.

use std::{net::SocketAddr, sync::Arc};

use axum::extract::ConnectInfo;
use http::{Extensions, HeaderMap};

use crate::{grpc::http_header, memory::CallMemory};
use orrery_requests::PresentedCredentials;

/// Request extension with the name in the connection's verified client certificate.
#[derive(Clone, Debug)]
pub struct CertificateName(pub Arc<str>);

/// The certificate name of a JSON gateway client. As in etcd, it is not used for authentication.
#[derive(Clone, Debug)]
struct GatewayName(Arc<str>);

/// Request extension with the name of the gRPC method, for the audit log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MethodName(pub(crate) &'static str);

/// The metadata keys that may carry an auth token.
const TOKEN: [&str; 2] = ["token", "authorization"];

/// Marks a gateway request. A gateway uses the server's own connection, whose certificate does not
/// identify the caller.
const GATEWAY: &str = "grpcgateway-accept";

/// Returns the credentials of an HTTP request.
pub fn from_http(headers: &HeaderMap, extensions: &Extensions) -> PresentedCredentials {
    let token = TOKEN.into_iter().find_map(|name| http_header::find(headers, name));
    let token = token.map(|value| String::from_utf8_lossy(value.as_bytes()));
    let token = token.map(|text| text.strip_prefix("Bearer ").unwrap_or(&text).to_owned());
    let by_gateway = http_header::find(headers, GATEWAY).is_some();
    let name = extensions.get::<CertificateName>().map(|cn| &cn.0);
    PresentedCredentials {
        token,
        certificate_user: name.filter(|_| !by_gateway).cloned(),
        certificate: name.or_else(|| extensions.get::<GatewayName>().map(|cn| &cn.0)).cloned(),
        address: remote(extensions),
        method: extensions.get::<MethodName>().map(|name| name.0),
    }
}

/// Returns whether the request carries an auth token.
pub(crate) fn has_token(headers: &HeaderMap) -> bool {
    TOKEN.into_iter().any(|name| http_header::find(headers, name).is_some())
}

/// Returns the client's address, if the listener provides it.
pub(crate) fn remote(extensions: &Extensions) -> Option<SocketAddr> {
    extensions.get::<ConnectInfo<SocketAddr>>().map(|ConnectInfo(remote)| *remote)
}

/// Returns the connection extensions that the JSON gateway forwards.
pub fn for_gateway(received: &Extensions) -> Extensions {
    let mut forwarded = Extensions::new();
    if let Some(CertificateName(name)) = received.get() {
        forwarded.insert(GatewayName(Arc::clone(name)));
    }
    if let Some(address) = received.get::<ConnectInfo<SocketAddr>>() {
        forwarded.insert(*address);
    }
    forwarded.insert(CallMemory::of(received));
    forwarded
}

/// Returns the credentials of a tonic request.
pub(crate) fn extract<T>(request: &tonic::Request<T>) -> PresentedCredentials {
    from_http(request.metadata().as_ref(), request.extensions())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(headers: &[(&'static str, &str)], token: Option<&str>, name: Option<&str>) {
        let headers = headers
            .iter()
            .map(|(name, value)| (http::HeaderName::from_static(name), value.parse().unwrap()));
        let mut extensions = Extensions::new();
        extensions.insert(CertificateName("client".into()));
        let creds = from_http(&headers.collect(), &extensions);
        let expected = PresentedCredentials {
            token: token.map(str::to_owned),
            certificate_user: name.map(|name| name.into()),
            certificate: Some("client".into()),
            address: None,
            method: None,
        };
        assert_eq!(creds, expected);
    }

    #[test]
    fn gateway_certificate_selects_tenant_but_not_user() {
        let mut extensions = Extensions::new();
        extensions.insert(CertificateName("root".into()));
        let creds = from_http(&HeaderMap::new(), &for_gateway(&extensions));
        let certificate = Some("root".into());
        assert_eq!(creds, PresentedCredentials { certificate, ..PresentedCredentials::default() });
    }

    #[test]
    fn extracts_token_and_common_name() {
        check(&[], None, Some("client"));
        check(&[("token", "abc.7")], Some("abc.7"), Some("client"));
        check(&[("authorization", "abc.7")], Some("abc.7"), Some("client"));
        check(&[("authorization", "Bearer abc.7")], Some("abc.7"), Some("client"));
        check(&[("authorization", "x"), ("token", "abc.7")], Some("abc.7"), Some("client"));
        check(&[("token", "")], Some(""), Some("client"));
        check(&[("grpcgateway-accept", "*/*")], None, None);
    }
}
