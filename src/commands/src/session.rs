//! A gRPC channel that re-authenticates when its token is rejected. A restore or a confirmation
//! prompt can outlast a token.

use std::{
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderValue, Request, Response};
use tonic::{Status, body::Body, transport::Channel};
use tower::{BoxError, Service, ServiceExt};

use orrery_cli::{
    client::{log_in, rpc_failure},
    failure::{Failure, failed},
};
use orrery_concurrency::watch;
use orrery_proto::EtcdError;

/// Buffers each request so that it can be retried, and therefore does not support streaming
/// requests.
#[derive(Clone)]
pub(crate) struct Session {
    channel: Channel,
    login: Option<Arc<(String, String)>>,
    token: watch::Sender<Option<HeaderValue>>,
}

impl Session {
    /// Opens a session, authenticating if credentials are given and authentication is enabled.
    ///
    /// # Errors
    /// Fails if the credentials are rejected or the member does not respond.
    pub(crate) async fn open(
        channel: Channel,
        login: Option<(&str, &str)>,
    ) -> Result<Session, Failure> {
        let login = login.map(|(name, password)| Arc::new((name.into(), password.into())));
        let session = Session { channel, login, token: watch::Sender::new(None) };
        let failure = |error: BoxError| error.downcast().map_or_else(failed, |s| rpc_failure(*s));
        session.log_in().await.map_err(failure)?;
        Ok(session)
    }

    async fn log_in(&self) -> Result<(), BoxError> {
        let login = self.login.as_deref().map(|(name, password)| (&**name, &**password));
        let token = log_in(self.channel.clone(), login).await?;
        self.token.send_replace(token.map(HeaderValue::try_from).transpose()?);
        Ok(())
    }

    async fn send(&self, mut request: Request<Bytes>) -> Result<Response<Body>, BoxError> {
        if let Some(token) = self.token.borrow().clone() {
            request.headers_mut().insert("token", token);
        }
        let request = request.map(|bytes| Body::new(axum::body::Body::from(bytes)));
        Ok(self.channel.clone().oneshot(request).await?)
    }

    async fn send_with_reauth(self, request: Request<Body>) -> Result<Response<Body>, BoxError> {
        let (head, body) = request.into_parts();
        let body = axum::body::to_bytes(axum::body::Body::new(body), usize::MAX).await?;
        let request = Request::from_parts(head, body);
        let response = self.send(request.clone()).await?;
        // Safe to retry: a request rejected for its token had no effect.
        let is_stale = Status::from_header_map(response.headers())
            .is_some_and(|status| EtcdError::of(&status).is_some_and(EtcdError::needs_login));
        if !is_stale || self.login.is_none() {
            return Ok(response);
        }
        self.log_in().await?;
        self.send(request).await
    }
}

impl Service<Request<Body>> for Session {
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Response<Body>, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Box::pin(self.clone().send_with_reauth(request))
    }
}
