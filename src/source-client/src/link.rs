//! Connection to one source endpoint: authenticated RPCs and classification of their errors.

use std::{
    error::Error as _,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    time::Duration,
};

use futures::Stream;
use http::uri::PathAndQuery;
use hyper_util::rt::TokioIo;
use prost::Message;
use tokio::{sync::Mutex, time::timeout};
use tonic::{
    Code, Request, Status, Streaming,
    body::Body,
    client::{Grpc, GrpcService},
    metadata::AsciiMetadataValue,
    transport::{Channel, Endpoint, Uri},
};
use tower::{ServiceExt, service_fn};

use super::{
    Error,
    calls::{UnaryRpc, minimal_read},
    dial::{ConnectError, Dialer},
    metered_body::{Admit, MeteredBody},
};
use orrery_net::{Address, PeerUrl};
use orrery_proto::{Codec, EtcdError, connect, etcdserverpb::AuthenticateRequest};

/// Default RPC timeout, just above etcd's own request timeout of 7 s.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);

/// Longer than the dial timeout, so that the more specific dial error is reported.
const PROBE_TIMEOUT: Duration = Duration::from_millis(2500);

/// Keepalive interval while RPCs are open. etcd allows one ping every 5 s.
const PING_INTERVAL: Duration = Duration::from_secs(6);

/// Flow control window per stream. Sustains 80 MB/s at a round-trip time of 200 ms.
const WINDOW_BYTES: u32 = 16 << 20;

/// The HTTP/2 maximum. h2 closes a connection if its unread small frames, counted at up to 256
/// bytes each, exceed half of this window, and the source sends one frame per watch event.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;

/// The user that the leader creates on the source when the configured login would stop working.
pub const MIGRATION_USER: &str = "orrery-connection";

const CLOSED: &str = "the connection was closed";

/// An auth token, or `None` for an unauthenticated request.
type Token = Option<AsciiMetadataValue>;

/// A gRPC channel to one endpoint. Cheap to clone.
#[derive(Clone)]
pub struct Link(Arc<Inner>);

struct Inner {
    url: PeerUrl,
    endpoint: Endpoint,
    channel: Channel,
    dialer: Arc<Dialer>,
    login: Arc<Login>,
    /// Cleared after a failure, because a restored etcd would wait for the log index embedded in
    /// it.
    token: Mutex<Token>,
    has_failed: AtomicBool,
    is_verified: AtomicBool,
    cluster_id: OnceLock<u64>,
    cert_expiry: Arc<AtomicI64>,
}

/// Credentials for the source.
pub(super) struct Login {
    request: Option<AuthenticateRequest>,
    fallback: Option<AuthenticateRequest>,
}

impl Login {
    pub(super) fn new(source: &connect::Source) -> Arc<Login> {
        let login = |name: &String, password: &String| {
            let (name, password) = (name.clone(), password.clone());
            (!name.is_empty()).then_some(AuthenticateRequest { name, password })
        };
        let request = login(&source.user, &source.password);
        let fallback = login(&source.fallback_user, &source.fallback_password);
        Arc::new(Login { request, fallback })
    }
}

impl Link {
    pub(super) fn new(url: &str, dialer: &Arc<Dialer>, login: &Arc<Login>) -> Result<Link, Error> {
        let invalid = || Error::Invalid(format!("{url:?} is not a URL like https://host:2379"));
        let parsed =
            url.parse().ok().filter(|u: &PeerUrl| matches!(u.address, Address::Tcp { .. }));
        let url = parsed.ok_or_else(invalid)?;
        // The scheme only affects request headers; the dialer adds TLS.
        let endpoint = Endpoint::from_shared(format!("http://{}", url.address))
            .map_err(|_| invalid())?
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_INTERVAL)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        Ok(Link::lazy((url, endpoint), dialer, login, usize::MAX))
    }

    /// Creates a link that connects on first use and dials at most `dials` times.
    fn lazy(
        (url, endpoint): (PeerUrl, Endpoint),
        dialer: &Arc<Dialer>,
        login: &Arc<Login>,
        dials: usize,
    ) -> Link {
        let (cert_expiry, mut dials) = (Arc::new(AtomicI64::new(0)), 0..dials);
        let shared = (dialer.clone(), url.clone(), cert_expiry.clone());
        let channel = endpoint.connect_with_connector_lazy(service_fn(move |_: Uri| {
            let (dialer, url, cert_expiry) = shared.clone();
            let dial = dials.next();
            async move {
                dial.ok_or_else(|| ConnectError(CLOSED.to_owned()))?;
                let (stream, expiry) = dialer.dial(&url).await?;
                cert_expiry.store(expiry.unwrap_or(0), Ordering::Relaxed);
                Ok::<_, ConnectError>(TokioIo::new(stream))
            }
        }));
        let (dialer, login) = (dialer.clone(), login.clone());
        let (token, has_failed, is_verified, cluster_id) = Default::default();
        Link(Arc::new(Inner {
            url,
            endpoint,
            channel,
            dialer,
            login,
            token,
            has_failed,
            is_verified,
            cluster_id,
            cert_expiry,
        }))
    }

    pub fn url(&self) -> &PeerUrl {
        &self.0.url
    }

    /// Returns the expiry of the endpoint's last presented certificate, in Unix seconds.
    pub fn cert_expiry(&self) -> Option<i64> {
        Some(self.0.cert_expiry.load(Ordering::Relaxed)).filter(|expiry| *expiry != 0)
    }

    /// Returns `None` if the user lacks read permission.
    pub(super) fn cluster_id(&self) -> Option<u64> {
        self.0.cluster_id.get().copied()
    }

    /// # Errors
    /// Fails if an RPC on this link has failed or the link was invalidated.
    pub fn check_usable(&self) -> Result<(), Error> {
        match self.0.has_failed.load(Ordering::Relaxed) {
            true => Err(Error::Unsent(CLOSED.to_owned())),
            false => Ok(()),
        }
    }

    /// Marks the link as failed, so that the client selects another.
    pub fn invalidate(&self) {
        self.0.has_failed.store(true, Ordering::Relaxed);
        // If the lock is held, a login in progress will replace the token.
        if let Ok(mut token) = self.0.token.try_lock() {
            *token = None;
        }
    }

    /// Returns whether the link is proven to lead to the cluster whose data is held locally.
    pub fn is_verified(&self) -> bool {
        self.0.is_verified.load(Ordering::Relaxed)
    }

    pub fn set_verified(&self) {
        self.0.is_verified.store(true, Ordering::Relaxed);
    }

    /// Opens a new connection to this endpoint and tests it with a linearizable read.
    pub(super) async fn probe(&self) -> Result<Link, String> {
        let Inner { url, endpoint, dialer, login, .. } = &*self.0;
        let link = Link::lazy((url.clone(), endpoint.clone()), dialer, login, 1);
        let reason = match link.call_timeout(minimal_read(), PROBE_TIMEOUT).await {
            Err(Error::NoResponse(reason)) => dialer.diagnose(url).await.unwrap_or(reason),
            // A user with limited read permission can still query member status.
            Err(error) if !error.is(EtcdError::PermissionDenied) => error.to_string(),
            Err(_) => return Ok(link),
            Ok(resp) => {
                link.0.cluster_id.get_or_init(|| resp.header.unwrap_or_default().cluster_id);
                return Ok(link);
            }
        };
        Err(format!("{url}: {reason}"))
    }

    pub async fn call<Q: UnaryRpc>(&self, request: Q) -> Result<Q::Response, Error> {
        self.call_timeout(request, CALL_TIMEOUT).await
    }

    pub async fn call_timeout<Q: UnaryRpc>(
        &self,
        request: Q,
        limit: Duration,
    ) -> Result<Q::Response, Error> {
        self.call_admitted(request, limit, None).await
    }

    /// Like [`Link::call_timeout`], but fails as soon as `admit` refuses the response.
    pub async fn call_admitted<Q: UnaryRpc>(
        &self,
        request: Q,
        limit: Duration,
        admit: Option<Admit>,
    ) -> Result<Q::Response, Error> {
        let call = async {
            let token = self.token().await;
            let first = self.send(request.clone(), token.clone(), admit.clone()).await;
            let needs_login = |err: &Error| err.rejection().is_some_and(EtcdError::needs_login);
            // Without a token, etcd authenticates by certificate. The fallback user may lose its
            // permissions.
            let is_denied = |error: &Error| {
                error.is(EtcdError::PermissionDenied) || error.is(EtcdError::UserNotFound)
            };
            match (&first, &self.0.login.request) {
                (Err(err), Some(login))
                    if needs_login(err)
                        || is_denied(err) && (token.is_none() || login.name == MIGRATION_USER) =>
                {
                    self.send(request, self.log_in(login, token).await?, admit).await
                }
                (Err(error), None) if error.is(EtcdError::UserEmpty) => {
                    let reason = "source requires authentication; set --source-user";
                    Err(Error::Invalid(reason.to_owned()))
                }
                _ => first,
            }
        };
        self.timeout(limit, call).await
    }

    /// Opens a streaming RPC, using the token from the last unary call.
    pub(super) async fn open<Q, A>(
        &self,
        path: &'static str,
        requests: impl Stream<Item = Q> + Send + 'static,
    ) -> Result<Streaming<A>, Error>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let (req, path) = (request(requests, self.token().await), PathAndQuery::from_static(path));
        let resp = self.ready(None).await?.streaming(req, path, Codec::default()).await;
        resp.map(tonic::Response::into_inner).map_err(|status| self.on_error(&status))
    }

    /// Runs `work` with a timeout, and invalidates the link if it expires.
    pub(super) async fn timeout<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        timeout(limit, work).await.unwrap_or_else(|_| {
            self.invalidate();
            Err(Error::NoResponse(format!("timed out after {limit:?}")))
        })
    }

    /// Converts a status to an error. Invalidates the link unless the source rejected the request
    /// itself.
    pub(super) fn on_error(&self, status: &Status) -> Error {
        let causes = || std::iter::successors(status.source(), |cause| (*cause).source());
        let (code, message) = (status.code(), status.message().to_owned());
        let error = match causes().find_map(|cause| cause.downcast_ref::<ConnectError>()) {
            Some(err) => Error::Unsent(err.to_string()),
            None if message == "etcdserver: no leader" => Error::Unsent(message),
            None => match causes().last() {
                Some(cause) => Error::NoResponse(cause.to_string()),
                None => Error::Rejected { code: code as i32, message },
            },
        };
        if code == Code::Unavailable || !matches!(error, Error::Rejected { .. }) {
            self.invalidate();
        }
        error
    }

    async fn send<Q: UnaryRpc>(
        &self,
        message: Q,
        token: Token,
        admit: Option<Admit>,
    ) -> Result<Q::Response, Error> {
        let (request, path) = (request(message, token), PathAndQuery::from_static(Q::PATH));
        let resp = self.ready(admit).await?.unary(request, path, Codec::default()).await;
        resp.map(tonic::Response::into_inner).map_err(|status| self.on_error(&status))
    }

    async fn ready(
        &self,
        admit: Option<Admit>,
    ) -> Result<Grpc<impl GrpcService<Body, ResponseBody = MeteredBody, Future: Send> + use<>>, Error>
    {
        let meter = move |response: http::Response<Body>| {
            response.map(|body| MeteredBody::new(body, admit))
        };
        let mut client = Grpc::new(self.0.channel.clone().map_response(meter))
            .max_decoding_message_size(usize::MAX);
        client.ready().await.map_err(|error| Error::Unsent(error.to_string()))?;
        Ok(client)
    }

    async fn token(&self) -> Token {
        self.0.token.lock().await.clone()
    }

    /// Returns a token to replace `rejected`. Of several concurrent callers, only one logs in.
    async fn log_in(&self, login: &AuthenticateRequest, rejected: Token) -> Result<Token, Error> {
        let mut token = self.0.token.lock().await;
        if *token == rejected {
            let resp = match (self.send(login.clone(), None, None).await, &self.0.login.fallback) {
                (Err(error), Some(other)) if error.is(EtcdError::AuthFailed) => {
                    self.send(other.clone(), None, None).await
                }
                (resp, _) => resp,
            };
            *token = match resp {
                Ok(resp) => resp.token.parse().ok(),
                Err(error) if error.is(EtcdError::AuthNotEnabled) => None,
                Err(error) => return Err(error),
            };
        }
        Ok(token.clone())
    }
}

/// Builds a request with `hasleader`, so that a leaderless member fails fast and closes its
/// streams.
fn request<T>(message: T, token: Token) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("hasleader", AsciiMetadataValue::from_static("true"));
    if let Some(token) = token {
        request.metadata_mut().insert("token", token);
    }
    request
}
