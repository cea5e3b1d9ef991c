//! How a call identifies its caller.

use std::{net::SocketAddr, sync::Arc};

use axum::extract::ConnectInfo;
use http::{Extensions, HeaderMap};

use crate::{grpc::http_header, node::Who};

/// The name in a client's certificate, which was verified when it connected. It is in the
/// extensions of each request on the connection.
#[derive(Clone, Debug)]
pub struct CommonName(pub Arc<str>);

/// The same for a client of the JSON gateway. As in etcd it authenticates nobody.
#[derive(Clone, Debug)]
struct GatewayName(Arc<str>);

/// The metadata that clients and gateways send a token in.
const TOKEN: [&str; 2] = ["token", "authorization"];

/// The gateway's mark: it makes calls over a connection of the server's own, whose certificate says
/// nothing about the caller.
const GATEWAY: &str = "grpcgateway-accept";

/// The caller of an HTTP request.
pub(crate) fn of_call(headers: &HeaderMap, extensions: &Extensions) -> Who {
    let token = TOKEN.into_iter().find_map(|name| http_header::find(headers, name));
    let token = token.map(|value| String::from_utf8_lossy(value.as_bytes()));
    let token = token.map(|text| text.strip_prefix("Bearer ").unwrap_or(&text).to_owned());
    let by_gateway = http_header::find(headers, GATEWAY).is_some();
    let name = extensions.get::<CommonName>().map(|it| &it.0);
    Who {
        token,
        common_name: name.filter(|_| !by_gateway).cloned(),
        certificate: name.or_else(|| extensions.get::<GatewayName>().map(|it| &it.0)).cloned(),
        address: remote(extensions),
    }
}

/// The client's address, if the listener knows it.
pub(crate) fn remote(extensions: &Extensions) -> Option<SocketAddr> {
    extensions.get::<ConnectInfo<SocketAddr>>().map(|ConnectInfo(remote)| *remote)
}

/// What the JSON gateway passes on about the connection of its client.
pub(crate) fn for_gateway(received: &Extensions) -> Extensions {
    let mut passed = Extensions::new();
    if let Some(CommonName(name)) = received.get() {
        passed.insert(GatewayName(Arc::clone(name)));
    }
    if let Some(address) = received.get::<ConnectInfo<SocketAddr>>() {
        passed.insert(*address);
    }
    passed
}

/// The caller of a request as a service gets it.
pub(crate) fn of<T>(request: &tonic::Request<T>) -> Who {
    of_call(request.metadata().as_ref(), request.extensions())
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
        extensions.insert(CommonName("client".into()));
        let who = of_call(&headers.collect(), &extensions);
        let expected = Who {
            token: token.map(str::to_owned),
            common_name: name.map(|name| name.into()),
            certificate: Some("client".into()),
            address: None,
        };
        assert_eq!(who, expected);
    }

    #[test]
    fn at_the_gateway_a_certificate_selects_a_tenant_but_no_user() {
        let mut extensions = Extensions::new();
        extensions.insert(CommonName("root".into()));
        let who = of_call(&HeaderMap::new(), &for_gateway(&extensions));
        assert_eq!(who, Who { certificate: Some("root".into()), ..Who::default() });
    }

    #[test]
    fn a_token_stands_in_the_metadata_and_a_name_in_the_certificate() {
        check(&[], None, Some("client"));
        check(&[("token", "abc.7")], Some("abc.7"), Some("client"));
        check(&[("authorization", "abc.7")], Some("abc.7"), Some("client"));
        check(&[("authorization", "Bearer abc.7")], Some("abc.7"), Some("client"));
        check(&[("authorization", "x"), ("token", "abc.7")], Some("abc.7"), Some("client"));
        check(&[("token", "")], Some(""), Some("client"));
        check(&[("grpcgateway-accept", "*/*")], None, None);
    }
}
