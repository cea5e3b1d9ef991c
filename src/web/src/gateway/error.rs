//! JSON gateway errors, in grpc-gateway's format.

use axum::{
    http::{HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use serde::Serialize;
use tonic::{Code, Status};

/// The status of a failed RPC, or of a request that was rejected before it became one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct GatewayError {
    #[serde(serialize_with = "number")]
    code: Code,
    #[serde(skip_serializing_if = "String::is_empty")]
    message: String,
}

fn number<S: serde::Serializer>(code: &Code, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_i32((*code).into())
}

impl GatewayError {
    pub(super) fn new(code: Code, message: impl Into<String>) -> GatewayError {
        GatewayError { code, message: message.into() }
    }

    /// Renders the error as a complete response.
    pub(super) fn response(&self) -> Response {
        let mut response = (self.status(), json(self)).into_response();
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        if self.code == Code::Unauthenticated
            && let Ok(message) = HeaderValue::from_str(&self.message)
        {
            headers.insert(header::WWW_AUTHENTICATE, message);
        }
        response
    }

    /// Renders the error as the last line of a stream.
    pub(super) fn line(&self) -> Vec<u8> {
        #[derive(Serialize)]
        struct Line<'a> {
            error: &'a GatewayError,
        }
        let mut line = json(&Line { error: self });
        line.push(b'\n');
        line
    }

    /// Returns the HTTP status that grpc-gateway uses for the gRPC code.
    pub(super) fn status(&self) -> StatusCode {
        match self.code {
            Code::Ok => StatusCode::OK,
            // nginx's "client closed request".
            Code::Cancelled => StatusCode::from_u16(499).expect("499 is a valid status"),
            Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
                StatusCode::BAD_REQUEST
            }
            Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
            Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

impl From<Status> for GatewayError {
    fn from(status: Status) -> GatewayError {
        GatewayError::new(status.code(), status.message())
    }
}

impl From<orrery_memory::Refusal> for GatewayError {
    fn from(refusal: orrery_memory::Refusal) -> GatewayError {
        Status::from(orrery_requests::Error::Memory(refusal)).into()
    }
}

fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("serialization cannot fail")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maps_codes_like_grpc_gateway() {
        let expected =
            [200, 499, 500, 400, 504, 404, 409, 403, 429, 400, 409, 400, 501, 500, 503, 500, 401];
        for (code, status) in (0..).zip(expected) {
            let err = GatewayError::new(Code::from_i32(code), "");
            assert_eq!(err.status().as_u16(), status, "{code}");
        }
    }

    #[tokio::test]
    async fn serializes_code_and_message() {
        let err = GatewayError::new(Code::Unauthenticated, "etcdserver: invalid auth token");
        let resp = err.response();
        assert_eq!(resp.status(), StatusCode::UNAUTHORIZED);
        assert_eq!(resp.headers()["www-authenticate"], "etcdserver: invalid auth token");
        assert_eq!(resp.headers()["content-type"], "application/json");
        let json = r#"{"code":16,"message":"etcdserver: invalid auth token"}"#;
        let body = axum::body::to_bytes(resp.into_body(), usize::MAX).await.unwrap();
        assert_eq!(body, json);
        assert_eq!(err.line(), format!("{{\"error\":{json}}}\n").into_bytes());
        assert_eq!(GatewayError::new(Code::Unknown, "").line(), b"{\"error\":{\"code\":2}}\n");
    }
}
