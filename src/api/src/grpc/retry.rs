//! Keeps etcd's Go client from repeating a call that may have had an effect.
//!
//! The client takes some statuses for proof that nothing has happened, and sends the call again
//! without telling its caller. They have many origins: the deadline on this member's clock, a
//! shutdown, a later step of the handler, or the source of a standby. The final status of every
//! unary call is therefore checked here. Other clients have other rules, and get etcd's
//! statuses.

use std::time::Duration;

use axum::response::Response;
use http::HeaderMap;
use tonic::{Code, Status};

use crate::grpc::{
    error::RpcError,
    http_header,
    method::{Method, RetryPolicy},
    status,
};
use orrery_proto::EtcdError;
use orrery_requests::{RedirectScope, status::REDIRECTED};

/// Time for the client to notice its deadline itself, so that its caller normally gets the error of
/// its own context.
const DEADLINE_GRACE: Duration = Duration::from_millis(100);

/// Returns whether the caller may be etcd's Go client.
pub(crate) fn is_go_client(headers: &HeaderMap) -> bool {
    let agent = http_header::find(headers, "user-agent").and_then(|agent| agent.to_str().ok());
    agent.is_some_and(|agent| agent.contains("grpc-go"))
}

/// Returns the status in `headers` if the client would repeat an effect of this call after it.
pub(crate) fn unsafe_status(method: &Method, headers: &HeaderMap) -> Option<Status> {
    http_header::find(headers, "grpc-status").filter(|_| RedirectScope::may_have_effect())?;
    Status::from_header_map(headers).filter(|status| is_repeated(method, status))
}

/// Returns a response with the meaning of `status`, after which the client reports an error.
pub(crate) async fn replace(method: &Method, status: Status) -> Response {
    if status.code() == Code::DeadlineExceeded {
        tokio::time::sleep(DEADLINE_GRACE).await;
    }
    let candidates = status::after_effect(&status);
    let safe = candidates.into_iter().find(|candidate| !is_repeated(method, candidate));
    safe.expect("the last candidate is never repeated").into_http()
}

/// Follows `unaryClientInterceptor`, which recognizes etcd's errors by their messages alone.
fn is_repeated(method: &Method, status: &Status) -> bool {
    let is_repeatable = match method.retry_policy() {
        RetryPolicy::Never | RetryPolicy::Reopen => return false,
        RetryPolicy::NonRepeatable => false,
        RetryPolicy::Repeatable => true,
    };
    let message = status.message();
    match status.code() {
        Code::DeadlineExceeded | Code::Cancelled => true,
        Code::Unavailable if is_repeatable => true,
        Code::Unavailable if [REDIRECTED.1, "there is no address available"].contains(&message) => {
            true
        }
        // A waiter whose token has expired cannot remove its key. The repeated call finds that key
        // and goes on waiting, whereas an error would leave it in the queue.
        _ if EtcdError::of(status).is_some_and(EtcdError::needs_login) => !method.waits_in_queue(),
        _ => message == Status::from(RpcError::NotSupportedForLearner).message(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grpc::method;
    use orrery_requests::{Error, redirect::begin_effect};

    const PUT: &str = "/etcdserverpb.KV/Put";
    const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
    const LOCK: &str = "/v3lockpb.Lock/Lock";
    const TIMED_OUT: &str = "etcdserver: request timed out";

    /// Returns the replacement of `status` after an effect, and checks that it stays without one.
    async fn replacement(path: &str, status: impl Into<Status>) -> Option<(Code, String)> {
        let method = &method::ALL[method::index_of(path).unwrap()];
        let response: Response = status.into().into_http();
        let call = async {
            assert!(unsafe_status(method, response.headers()).is_none());
            begin_effect();
            let response = replace(method, unsafe_status(method, response.headers())?).await;
            Status::from_header_map(response.headers())
        };
        let sent = RedirectScope::run(Some(RedirectScope::default()), call).await?;
        Some((sent.code(), sent.message().to_owned()))
    }

    fn sent(code: Code, message: &str) -> Option<(Code, String)> {
        Some((code, message.to_owned()))
    }

    #[tokio::test(start_paused = true)]
    async fn context_errors_become_timeouts() {
        for status in [RpcError::DeadlineExceeded.into(), Status::cancelled("context canceled")] {
            assert_eq!(replacement(PUT, status.clone()).await, sent(Code::Unavailable, TIMED_OUT));
            assert_eq!(replacement(LOCK, status.clone()).await, sent(Code::Unavailable, TIMED_OUT));
            assert_eq!(replacement(GRANT, status).await, sent(Code::Unknown, TIMED_OUT));
        }
    }

    #[tokio::test]
    async fn unavailable_loses_its_code_only_where_it_is_repeated() {
        assert_eq!(replacement(PUT, Error::Stopped).await, None);
        let stopped = sent(Code::Unknown, "etcdserver: server stopped");
        assert_eq!(replacement(GRANT, Error::Stopped).await, stopped);
        assert_eq!(replacement(PUT, Error::Redirected).await, sent(Code::Unknown, REDIRECTED.1));
    }

    #[tokio::test]
    async fn errors_that_are_recognized_by_message_get_another() {
        for status in [Error::InvalidToken.into(), RpcError::NotSupportedForLearner.into()] {
            let (code, message) = replacement(PUT, Status::clone(&status)).await.unwrap();
            assert_eq!(code, Code::Unknown);
            assert!(
                message.contains("may have been applied") && message.ends_with(status.message())
            );
        }
        assert_eq!(replacement(LOCK, status::strip_code(Error::InvalidToken.into())).await, None);
    }
}
