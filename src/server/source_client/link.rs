//! One endpoint of a source: calls with the connection's login, and what became of them.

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
    client::Grpc,
    metadata::AsciiMetadataValue,
    transport::{Channel, Endpoint, Uri},
};
use tower::service_fn;

use super::{
    Error,
    calls::{Call, smallest_key},
    dial::{Dialler, Undialled},
};
use base::{
    network::{Address, PeerUrl},
    proto::{Codec, connect, etcdserverpb::AuthenticateRequest},
};

/// How long a call may take unless its caller says otherwise: etcd gives up after seven seconds.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);

/// Longer than dialling may take, so that its reason is the one that is told.
const PROBE_TIMEOUT: Duration = Duration::from_millis(2500);

/// Time between pings on a connection with open calls; etcd allows one in five seconds.
const PING_PAUSE: Duration = Duration::from_secs(6);

/// Bytes of one call that may be under way: 80 MB a second at a round trip of 200 ms.
const WINDOW_BYTES: u32 = 16 << 20;

/// The most that HTTP/2 allows. h2 closes a connection whose unread small frames, counted at up to
/// 256 bytes each, exceed half of this; a source sends one for each watch event.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;

/// What etcd says to a caller that has to log in again.
pub(crate) const LOGGED_OUT: [&str; 3] =
    ["invalid auth token", "user name is empty", "revision of auth store is old"];

/// The user that a leader adds at a source, where the connection's login would stop working.
pub(crate) const OWN_USER: &str = "orrery-connection";

const CLOSED: &str = "the connection was closed";

/// Clones share the connection.
#[derive(Clone)]
pub(crate) struct Link(Arc<Shared>);

struct Shared {
    url: PeerUrl,
    endpoint: Endpoint,
    channel: Channel,
    dialler: Arc<Dialler>,
    login: Arc<Login>,
    /// Dropped after a failure: an etcd that was restored would wait for the log index in it.
    token: Mutex<Option<AsciiMetadataValue>>,
    has_failed: AtomicBool,
    is_verified: AtomicBool,
    cluster_id: OnceLock<u64>,
    certificate_end: Arc<AtomicI64>,
}

/// The connection's user.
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
    pub(super) fn new(
        url: &str,
        dialler: &Arc<Dialler>,
        login: &Arc<Login>,
    ) -> Result<Link, Error> {
        let invalid = || Error::Invalid(format!("{url:?} is no endpoint like https://host:2379"));
        let parsed =
            url.parse().ok().filter(|it: &PeerUrl| matches!(it.address, Address::Tcp { .. }));
        let url = parsed.ok_or_else(invalid)?;
        // The scheme is only for the request's own headers: the dialler encrypts.
        let endpoint = Endpoint::from_shared(format!("http://{}", url.address))
            .map_err(|_| invalid())?
            .http2_keep_alive_interval(PING_PAUSE)
            .keep_alive_timeout(PING_PAUSE)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        Ok(Link::lazy((url, endpoint), dialler, login, usize::MAX))
    }

    /// Dials when it is first used, and `dials` times at most.
    fn lazy(
        (url, endpoint): (PeerUrl, Endpoint),
        dialler: &Arc<Dialler>,
        login: &Arc<Login>,
        dials: usize,
    ) -> Link {
        let (certificate_end, mut dials) = (Arc::new(AtomicI64::new(0)), 0..dials);
        let shared = (dialler.clone(), url.clone(), certificate_end.clone());
        let channel = endpoint.connect_with_connector_lazy(service_fn(move |_: Uri| {
            let (dialler, url, certificate_end) = shared.clone();
            let dial = dials.next();
            async move {
                dial.ok_or_else(|| Undialled(CLOSED.to_owned()))?;
                let (stream, end) = dialler.dial(&url).await?;
                certificate_end.store(end.unwrap_or(0), Ordering::Relaxed);
                Ok::<_, Undialled>(TokioIo::new(stream))
            }
        }));
        let (dialler, login) = (dialler.clone(), login.clone());
        let (token, has_failed, is_verified, cluster_id) = Default::default();
        Link(Arc::new(Shared {
            url,
            endpoint,
            channel,
            dialler,
            login,
            token,
            has_failed,
            is_verified,
            cluster_id,
            certificate_end,
        }))
    }

    pub(crate) fn url(&self) -> &PeerUrl {
        &self.0.url
    }

    /// When the certificate expires that the endpoint has shown last, in seconds since 1970.
    pub(crate) fn certificate_end(&self) -> Option<i64> {
        Some(self.0.certificate_end.load(Ordering::Relaxed)).filter(|end| *end != 0)
    }

    /// `None` if the user may not read.
    pub(super) fn cluster_id(&self) -> Option<u64> {
        self.0.cluster_id.get().copied()
    }

    /// # Errors
    /// A call has failed on it, or it was given up.
    pub(crate) fn check_usable(&self) -> Result<(), Error> {
        match self.0.has_failed.load(Ordering::Relaxed) {
            true => Err(Error::Unsent(CLOSED.to_owned())),
            false => Ok(()),
        }
    }

    /// Makes the source search for another.
    pub(crate) fn give_up(&self) {
        self.0.has_failed.store(true, Ordering::Relaxed);
        // Otherwise a login is under way, which replaces it.
        if let Ok(mut token) = self.0.token.try_lock() {
            *token = None;
        }
    }

    /// Whether it has been shown to lead to the cluster whose data this one holds.
    pub(crate) fn is_verified(&self) -> bool {
        self.0.is_verified.load(Ordering::Relaxed)
    }

    pub(crate) fn set_verified(&self) {
        self.0.is_verified.store(true, Ordering::Relaxed);
    }

    /// A new connection to this endpoint if it answers a linearizable read, or why it does not.
    pub(super) async fn probe(&self) -> Result<Link, String> {
        let Shared { url, endpoint, dialler, login, .. } = &*self.0;
        let link = Link::lazy((url.clone(), endpoint.clone()), dialler, login, 1);
        let why = match link.call_within(smallest_key(), PROBE_TIMEOUT).await {
            Err(Error::Lost(why)) => self.0.dialler.diagnose(self.url()).await.unwrap_or(why),
            // A user that may read little is still told the state of the members.
            Err(error) if !error.says("permission denied") => error.to_string(),
            Err(_) => return Ok(link),
            Ok(answer) => {
                link.0.cluster_id.get_or_init(|| answer.header.unwrap_or_default().cluster_id);
                return Ok(link);
            }
        };
        Err(format!("{}: {why}", self.url()))
    }

    pub(crate) async fn call<Q: Call>(&self, request: Q) -> Result<Q::Answer, Error> {
        self.call_within(request, CALL_TIMEOUT).await
    }

    pub(crate) async fn call_within<Q: Call>(
        &self,
        request: Q,
        limit: Duration,
    ) -> Result<Q::Answer, Error> {
        let called = async {
            let token = self.token().await;
            let first = self.send(request.clone(), token.clone()).await;
            let is_logged_out = |error: &Error| LOGGED_OUT.iter().any(|words| error.says(words));
            // Without a token etcd judges by the certificate. The fallback may lose its rights.
            let is_denied = |error: &Error| {
                error.says("permission denied") || error.says("user name not found")
            };
            match (&first, &self.0.login.request) {
                (Err(error), Some(login))
                    if is_logged_out(error)
                        || is_denied(error) && (token.is_none() || login.name == OWN_USER) =>
                {
                    self.send(request, self.log_in(login, token).await?).await
                }
                (Err(error), None) if error.says("user name is empty") => {
                    let why = "authentication is enabled there; give --source-user";
                    Err(Error::Invalid(why.to_owned()))
                }
                _ => first,
            }
        };
        self.within(limit, called).await
    }

    /// Opens a call with several messages, with the token that the last simple call has left.
    pub(super) async fn open<Q, A>(
        &self,
        path: &'static str,
        requests: impl Stream<Item = Q> + Send + 'static,
    ) -> Result<Streaming<A>, Error>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let (request, path) =
            (request(requests, self.token().await), PathAndQuery::from_static(path));
        let answer = self.ready().await?.streaming(request, path, Codec::default()).await;
        answer.map(tonic::Response::into_inner).map_err(|status| self.failed(&status))
    }

    /// Gives the endpoint up if the work takes longer.
    pub(super) async fn within<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        timeout(limit, work).await.unwrap_or_else(|_| {
            self.give_up();
            Err(Error::Lost(format!("no answer within {limit:?}")))
        })
    }

    /// What a status means. Unless it is an answer to the request itself, the endpoint is given up.
    pub(super) fn failed(&self, status: &Status) -> Error {
        let causes = || std::iter::successors(status.source(), |cause| (*cause).source());
        let (code, message) = (status.code(), status.message().to_owned());
        let error = match causes().find_map(|cause| cause.downcast_ref::<Undialled>()) {
            Some(undialled) => Error::Unsent(undialled.to_string()),
            None if message == "etcdserver: no leader" => Error::Unsent(message),
            None => match causes().last() {
                Some(cause) => Error::Lost(cause.to_string()),
                None => Error::Refused { code: code as i32, message },
            },
        };
        if code == Code::Unavailable || !matches!(error, Error::Refused { .. }) {
            self.give_up();
        }
        error
    }

    async fn send<Q: Call>(
        &self,
        message: Q,
        token: Option<AsciiMetadataValue>,
    ) -> Result<Q::Answer, Error> {
        let (request, path) = (request(message, token), PathAndQuery::from_static(Q::PATH));
        let answer = self.ready().await?.unary(request, path, Codec::default()).await;
        answer.map(tonic::Response::into_inner).map_err(|status| self.failed(&status))
    }

    async fn ready(&self) -> Result<Grpc<Channel>, Error> {
        let mut client = Grpc::new(self.0.channel.clone()).max_decoding_message_size(usize::MAX);
        client.ready().await.map_err(|error| Error::Unsent(error.to_string()))?;
        Ok(client)
    }

    async fn token(&self) -> Option<AsciiMetadataValue> {
        self.0.token.lock().await.clone()
    }

    /// A token other than the refused one: of all calls that were refused, one logs in.
    async fn log_in(
        &self,
        login: &AuthenticateRequest,
        refused: Option<AsciiMetadataValue>,
    ) -> Result<Option<AsciiMetadataValue>, Error> {
        let mut token = self.0.token.lock().await;
        if *token == refused {
            let answer = match (self.send(login.clone(), None).await, &self.0.login.fallback) {
                (Err(error), Some(other)) if error.says("authentication failed") => {
                    self.send(other.clone(), None).await
                }
                (answer, _) => answer,
            };
            *token = match answer {
                Ok(answer) => answer.token.parse().ok(),
                Err(error) if error.says("authentication is not enabled") => None,
                Err(error) => return Err(error),
            };
        }
        Ok(token.clone())
    }
}

/// A member without a leader is to say so at once, and to end its streams.
fn request<T>(message: T, token: Option<AsciiMetadataValue>) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("hasleader", AsciiMetadataValue::from_static("true"));
    if let Some(token) = token {
        request.metadata_mut().insert("token", token);
    }
    request
}
