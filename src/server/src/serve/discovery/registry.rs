//! Client for etcd's v3 discovery protocol. Each member registers under a shared token, and the
//! first members, up to a preconfigured size, form the cluster.
//!
//! The keys are etcd's: `/_etcd/registry/TOKEN/_config/size` and `.../members/ID`, whose value is
//! the member in `--initial-cluster` syntax.

use std::{future::Future, time::Duration};

use bytes::Bytes;
use tokio::time::{error::Elapsed, sleep, timeout};
use tonic::{
    Request, Status,
    metadata::{AsciiMetadataValue, errors::InvalidMetadataValue},
    transport::{self, Channel},
};
use tracing::{info, warn};

use super::{dial, members::PeerList};
use crate::config::{Endpoint, Registry};
use orrery_proto::{
    etcdserverpb::{
        AuthenticateRequest, PutRequest, RangeRequest, RangeResponse, WatchCreateRequest,
        WatchRequest, auth_client::AuthClient, kv_client::KvClient, watch_client::WatchClient,
        watch_request::RequestUnion,
    },
    mvccpb::KeyValue,
};
use orrery_types::MemberId;

/// Retries after which the backoff stops doubling, as in etcd.
const DOUBLINGS_MAX: u32 = 8;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("discovery: size key not found")]
    SizeNotFound,
    #[error("discovery: size key is bad")]
    BadSize,
    #[error("discovery: cluster is full")]
    Full,
    #[error("{0}")]
    Tls(#[from] orrery_tls::Error),
}

/// A retryable failure of one attempt.
#[derive(Debug, thiserror::Error)]
enum AttemptError {
    #[error("{}", with_causes(.0))]
    Connection(#[from] transport::Error),
    #[error("{}", .0.message())]
    Rpc(#[from] Box<Status>),
    #[error("request timed out")]
    Timeout(#[from] Elapsed),
    #[error("the token is not valid text")]
    Token(#[from] InvalidMetadataValue),
    #[error("the watch was canceled: {0}")]
    Canceled(String),
}

impl From<Status> for AttemptError {
    fn from(status: Status) -> AttemptError {
        AttemptError::Rpc(Box::new(status))
    }
}

/// Formats an error with its causes, because tonic's own message is just "transport error".
fn with_causes(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

/// A channel, with an auth token if a user is configured.
type Connection = (Channel, Option<AsciiMetadataValue>);

/// Runs the discovery protocol for one member.
pub(crate) struct DiscoveryClient<'a> {
    registry: &'a Registry,
    /// This member's entry, in `--initial-cluster` syntax.
    member: String,
    own_key: String,
    members_prefix: String,
    dialer: dial::Dialer,
    /// Failed attempts since the last success.
    failures: u32,
}

impl<'a> DiscoveryClient<'a> {
    pub(crate) fn new(registry: &'a Registry, id: MemberId, member: String) -> Result<Self, Error> {
        let members_prefix = format!("/_etcd/registry/{}/members", registry.token);
        Ok(DiscoveryClient {
            registry,
            member,
            own_key: format!("{members_prefix}/{id}"),
            members_prefix,
            dialer: dial::Dialer::new(registry)?,
            failures: 0,
        })
    }

    /// Registers this member and waits for the others. Returns the initial cluster in
    /// `--initial-cluster` syntax.
    pub(crate) async fn join(mut self) -> Result<String, Error> {
        self.check_cluster().await?;
        let register = |kv: Client, this: &DiscoveryClient<'_>| kv.put(&this.own_key, &this.member);
        self.retry("register member itself", register).await;
        let member_key = &self.own_key;
        let member_info = &self.member;
        info!(member_key, member_info, "register member itself successfully");
        let (mut peers, cluster_size, revision) = self.check_cluster().await?;
        let found_peers = peers.len();
        if found_peers < cluster_size {
            info!(cluster_size, found_peers, "waiting for peers from discovery service");
        }
        let mut from = revision + 1;
        while peers.len() < cluster_size {
            if let Err(err) = self.watch(&mut peers, cluster_size, &mut from).await {
                self.back_off("watch for peers", &err).await;
            }
        }
        let found_peers = peers.len();
        info!(cluster_size, found_peers, "found all needed peers from discovery service");
        Ok(peers.cluster(cluster_size))
    }

    /// Returns the registered members, the expected cluster size, and the revision of the read.
    async fn check_cluster(&mut self) -> Result<(PeerList, usize, i64), Error> {
        let key = format!("/_etcd/registry/{}/_config/size", self.registry.token);
        let size = self.retry("cluster status check", |kv, _| kv.get(key.clone(), false)).await;
        let size = size.kvs.first().ok_or(Error::SizeNotFound)?;
        let size = str::from_utf8(&size.value).ok().and_then(|size| size.parse::<usize>().ok());
        let size = size.filter(|size| *size > 0).ok_or(Error::BadSize)?;
        let prefix = self.members_prefix.clone();
        let resp = self.retry("cluster status check", |kv, _| kv.get(prefix.clone(), true)).await;
        let mut peers = PeerList::default();
        resp.kvs.iter().for_each(|kv| add_peer(&mut peers, kv));
        if !peers.admits(&self.own_key, size) {
            return Err(Error::Full);
        }
        Ok((peers, size, resp.header.map_or(0, |header| header.revision)))
    }

    /// Watches for registrations until there are `size` members or the stream ends.
    async fn watch(
        &mut self,
        peers: &mut PeerList,
        size: usize,
        from: &mut i64,
    ) -> Result<(), AttemptError> {
        let (channel, token) = self.connect().await?;
        let range_end = prefix_end(&self.members_prefix);
        let create = WatchCreateRequest {
            key: self.members_prefix.clone().into(),
            range_end,
            start_revision: *from,
            ..Default::default()
        };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        // Keep the request stream open: the server cancels the watch when it closes.
        let requests = futures::stream::once(std::future::ready(create));
        let requests = futures::StreamExt::chain(requests, futures::stream::pending());
        let mut client = WatchClient::new(channel);
        let mut stream = client.watch(with_token(requests, token.as_ref())).await?.into_inner();
        while let Some(resp) = stream.message().await? {
            if resp.canceled {
                return Err(AttemptError::Canceled(resp.cancel_reason));
            }
            self.failures = 0;
            for event in &resp.events {
                event.kv.iter().for_each(|kv| add_peer(peers, kv));
            }
            *from = resp.header.map_or(*from, |header| header.revision + 1);
            if peers.len() >= size {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Retries `attempt` with backoff until it succeeds.
    async fn retry<T, F>(&mut self, step: &'static str, attempt: impl Fn(Client, &Self) -> F) -> T
    where
        F: Future<Output = Result<T, Status>>,
    {
        loop {
            let once = async {
                let (channel, token) = self.connect().await?;
                let client = Client { kv: KvClient::new(channel), token };
                let result = timeout(self.registry.request_timeout, attempt(client, self)).await?;
                result.map_err(AttemptError::from)
            };
            match once.await {
                Ok(result) => {
                    self.failures = 0;
                    return result;
                }
                Err(err) => self.back_off(step, &err).await,
            }
        }
    }

    async fn back_off(&mut self, step: &'static str, err: &AttemptError) {
        self.failures += 1;
        let backoff = Duration::from_secs(1 << self.failures.min(DOUBLINGS_MAX));
        warn!(reason = step, error = %err, ?backoff, "retry connecting to discovery service");
        sleep(backoff).await;
    }

    /// Connects to the first reachable endpoint.
    async fn connect(&self) -> Result<Connection, AttemptError> {
        let (last, others) = self.registry.endpoints.split_last().expect("endpoints are not empty");
        for endpoint in others {
            match self.connect_to(endpoint).await {
                Ok(conn) => return Ok(conn),
                Err(err) => warn!(endpoint = endpoint.host, error = %err, "failed to connect"),
            }
        }
        self.connect_to(last).await
    }

    async fn connect_to(&self, endpoint: &Endpoint) -> Result<Connection, AttemptError> {
        let channel = self.dialer.connect(endpoint).await?;
        let Some(user) = &self.registry.user else { return Ok((channel, None)) };
        let request =
            AuthenticateRequest { name: user.name.clone(), password: user.password.clone() };
        let mut client = AuthClient::new(channel.clone());
        let resp = timeout(self.registry.request_timeout, client.authenticate(request)).await;
        let token = resp??.into_inner().token.parse::<AsciiMetadataValue>()?;
        Ok((channel, Some(token)))
    }
}

/// KV client for one attempt.
struct Client {
    kv: KvClient<Channel>,
    token: Option<AsciiMetadataValue>,
}

impl Client {
    async fn get(mut self, key: String, prefix: bool) -> Result<RangeResponse, Status> {
        let range_end = if prefix { prefix_end(&key) } else { Bytes::new() };
        let range = RangeRequest { key: key.into(), range_end, ..Default::default() };
        Ok(self.kv.range(with_token(range, self.token.as_ref())).await?.into_inner())
    }

    fn put(mut self, key: &str, value: &str) -> impl Future<Output = Result<(), Status>> + use<> {
        let key = Bytes::from(key.to_owned());
        let value = Bytes::from(value.to_owned());
        async move {
            let put = PutRequest { key, value, ..Default::default() };
            self.kv.put(with_token(put, self.token.as_ref())).await.map(drop)
        }
    }
}

fn with_token<T>(message: T, token: Option<&AsciiMetadataValue>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(token) = token {
        request.metadata_mut().insert("token", token.clone());
    }
    request
}

fn prefix_end(prefix: &str) -> Bytes {
    // The prefixes used here end with a letter, so the increment cannot overflow.
    let mut end = prefix.as_bytes().to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    Bytes::from(end)
}

fn add_peer(peers: &mut PeerList, kv: &KeyValue) {
    let key = String::from_utf8_lossy(&kv.key);
    let value = String::from_utf8_lossy(&kv.value);
    let member_key = key.trim();
    let member_info = value.trim();
    match peers.add(member_key, member_info, kv.create_revision) {
        Ok(()) => info!(member_key, member_info, "found peer from discovery service"),
        Err(error) => warn!(member_key, member_info, "{error}"),
    }
}
