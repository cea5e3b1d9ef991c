//! Runs script requests against a server over one connection, with per-case streams and background
//! calls.

mod locks;

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    time::{Duration, Instant},
};

use orrery_proto::{
    etcdserverpb::{
        AlarmRequest, DeleteRangeRequest, HashKvRequest, LeaseKeepAliveRequest,
        LeaseKeepAliveResponse, LeaseLeasesRequest, LeaseRevokeRequest, RangeRequest,
        RangeResponse, ResponseHeader, StatusRequest, WatchCancelRequest, WatchProgressRequest,
        alarm_request::AlarmAction, kv_client::KvClient, lease_client::LeaseClient,
        maintenance_client::MaintenanceClient, watch_request::RequestUnion,
    },
    v3electionpb::{LeaderKey, LeaderResponse, election_client::ElectionClient},
};
use tokio::{
    sync::mpsc,
    task::JoinHandle,
    time::{sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming, service::interceptor::InterceptedService, transport::Channel};

use super::{
    auth::{self, Connection, Response, Token},
    request::Request,
    response::{self, Formatter, Lines},
    watch_stream::{WatchStream, stream_closed},
};
use orrery_testkit::wait::DEADLINE;

/// Maximum age of a lease in a random program, in seconds.
pub(crate) const MAX_ELAPSED: i64 = 300;

/// The name of the election `Observe` stream in scripts.
const OBSERVE: &str = "observe";

/// A client session with one endpoint.
pub(crate) struct Server {
    channel: Connection,
    address: SocketAddr,
    token: Token,
    /// Auth tokens by user name.
    tokens: BTreeMap<String, String>,
    /// The IDs expected in every response header.
    cluster_id: u64,
    member_id: u64,
    /// The `x` of the reported version 3.x.
    pub(crate) minor: u32,
    pub(crate) is_etcd: bool,
    pub(crate) fmt: Formatter,
    /// Start time of the current case.
    case_start: Instant,
    streams: BTreeMap<String, WatchStream>,
    keep_alive: Option<KeepAlive>,
    observer: Option<mpsc::Receiver<Result<LeaderResponse, Status>>>,
    tasks: BTreeMap<String, JoinHandle<Result<LockResult, Status>>>,
    leaders: BTreeMap<String, LeaderKey>,
}

/// Both halves of a keep-alive stream.
type KeepAlive = (mpsc::Sender<LeaseKeepAliveRequest>, Streaming<LeaseKeepAliveResponse>);

/// The response to a lock or campaign, with the leader key for a campaign.
type LockResult = (Lines, Option<LeaderKey>);

impl Server {
    pub(crate) async fn connect(address: SocketAddr) -> Server {
        let endpoint = Channel::from_shared(format!("http://{address}")).expect("valid URL");
        let token = Token::default();
        let channel = InterceptedService::new(endpoint.connect_lazy(), token.clone());
        let status = MaintenanceClient::new(channel.clone()).status(StatusRequest {}).await;
        let status = status.expect("status request failed").into_inner();
        let header = status.header.expect("a status has a header");
        let minor = status.version.split('.').nth(1).and_then(|minor| minor.parse().ok());
        Server {
            channel,
            address,
            token,
            tokens: BTreeMap::new(),
            cluster_id: header.cluster_id,
            member_id: header.member_id,
            minor: minor.expect("a version is 3.minor.patch"),
            is_etcd: false,
            fmt: Formatter::default(),
            case_start: Instant::now(),
            streams: BTreeMap::new(),
            keep_alive: None,
            observer: None,
            tasks: BTreeMap::new(),
            leaders: BTreeMap::new(),
        }
    }

    /// Removes all keys, leases and streams, and rebases revisions for a new case.
    pub(crate) async fn begin_case(&mut self) {
        self.streams.clear();
        self.keep_alive = None;
        self.observer = None;
        self.leaders.clear();
        self.deactivate_alarms().await;
        let leases = self.lease().lease_leases(LeaseLeasesRequest {}).await.unwrap().into_inner();
        for lease in leases.leases {
            // The lease may have expired in the meantime.
            let _ = self.lease().lease_revoke(LeaseRevokeRequest { id: lease.id }).await;
        }
        let (key, range_end) = (vec![0].into(), vec![0].into());
        let everything = DeleteRangeRequest { key, range_end, prev_kv: false };
        let deleted = self.kv().delete_range(everything).await.unwrap().into_inner();
        // Without their keys, all locks and campaigns return. A cancelled one could instead delete
        // a key of the next case.
        for task in std::mem::take(&mut self.tasks).into_values() {
            drop(timeout(DEADLINE, task).await.expect("a background call does not return"));
        }
        let revision = deleted.header.expect("a deletion has a header").revision;
        self.fmt = Formatter { base: revision - 1, ..Formatter::default() };
        self.case_start = Instant::now();
    }

    /// Clears all alarms. Scripts raise them only for fictitious member IDs.
    async fn deactivate_alarms(&self) {
        let mut client = MaintenanceClient::new(self.channel.clone());
        let active = client.alarm(AlarmRequest::default()).await.unwrap().into_inner();
        for alarm in active.alarms {
            let (member_id, alarm) = (alarm.member_id, alarm.alarm);
            let action = AlarmAction::Deactivate as i32;
            client.alarm(AlarmRequest { action, member_id, alarm }).await.unwrap();
        }
    }

    fn kv(&self) -> KvClient<Connection> {
        KvClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    fn lease(&self) -> LeaseClient<Connection> {
        LeaseClient::new(self.channel.clone())
    }

    fn election(&self) -> ElectionClient<Connection> {
        ElectionClient::new(self.channel.clone())
    }

    pub(crate) async fn execute(&mut self, request: Request) -> Lines {
        let result = timeout(DEADLINE, self.dispatch(request)).await;
        match result.unwrap_or(Ok(vec![format!("timed out after {DEADLINE:?}")])) {
            Ok(lines) => lines,
            Err(status) => response::error(&status),
        }
    }

    /// Returns everything that is due on a stream, as script exchanges.
    pub(crate) async fn settle(&mut self, name: &str) -> Vec<(Request, Lines)> {
        let (fmt, address) = (self.fmt, self.address);
        let stream = self.stream(name);
        let name = || name.to_owned();
        let mut received = Vec::new();
        if let Err(status) = timeout(DEADLINE, stream.settle(address)).await.expect("timed out") {
            received.push((Request::Silence { stream: name() }, response::error(&status)));
        }
        let count = stream.events.len();
        if count > 0 {
            let events = stream.take(count, fmt).await.expect("events are buffered");
            received.push((Request::Events { stream: name(), count }, events));
        }
        // A compaction cancels watchers in arbitrary order.
        stream.controls.make_contiguous().sort_by_key(|control| control.watch_id);
        let controls = stream.controls.drain(..);
        received.extend(
            controls.map(|control| (Request::Next { stream: name() }, fmt.control(&control))),
        );
        received
    }

    /// Returns the names of the open streams.
    pub(crate) fn streams(&self) -> Vec<String> {
        self.streams.keys().cloned().collect()
    }

    /// Sends `request`, which must already use the server's revisions and lease IDs.
    async fn dispatch(&mut self, request: Request) -> Result<Lines, Status> {
        let fmt = self.fmt;
        Ok(match request {
            Request::Put(put) => {
                let put = self.kv().put(put).await?.into_inner();
                self.check_header(put.header.as_ref(), fmt.put(&put))
            }
            Request::Range(range) => {
                let range = self.kv().range(range).await?.into_inner();
                self.check_header(range.header.as_ref(), fmt.range(&range))
            }
            Request::RangeStream(range) => {
                let range = self.range_stream(range).await?;
                self.check_header(range.header.as_ref(), fmt.range(&range))
            }
            Request::Delete(delete) => {
                let delete = self.kv().delete_range(delete).await?.into_inner();
                self.check_header(delete.header.as_ref(), fmt.delete(&delete))
            }
            Request::Txn(txn) => {
                let txn = self.kv().txn(txn).await?.into_inner();
                self.check_header(txn.header.as_ref(), fmt.txn(&txn))
            }
            Request::Compact(compact) => {
                let compact = self.kv().compact(compact).await?.into_inner();
                self.check_header(compact.header.as_ref(), fmt.header_only(compact.header.as_ref()))
            }
            Request::Alarm(alarm) => {
                let mut client = MaintenanceClient::new(self.channel.clone());
                let alarms = client.alarm(alarm).await?.into_inner();
                self.check_header(alarms.header.as_ref(), fmt.alarm(&alarms))
            }
            Request::HashKv(revision) => {
                let mut client = MaintenanceClient::new(self.channel.clone());
                let hash = client.hash_kv(HashKvRequest { revision }).await?.into_inner();
                self.check_header(hash.header.as_ref(), fmt.hash_kv(&hash))
            }
            Request::Auth(words) => self.auth_request(&words).await?,
            Request::Sleep(ms) => {
                sleep(Duration::from_millis(ms)).await;
                Lines::new()
            }
            request @ (Request::Grant(_)
            | Request::Revoke(_)
            | Request::KeepAlive(_)
            | Request::TimeToLive(_)
            | Request::Leases) => self.lease_request(request).await?,
            request @ (Request::Watch { .. }
            | Request::Cancel { .. }
            | Request::Progress { .. }
            | Request::Events { .. }
            | Request::Next { .. }
            | Request::Silence { .. }) => self.watch_request(request).await?,
            Request::Join(name) => {
                self.lock_request(Request::Finish(name)).await.map(|_| vec![])?
            }
            request => Box::pin(self.lock_request(request)).await?,
        })
    }

    async fn range_stream(&self, range: RangeRequest) -> Result<RangeResponse, Status> {
        let mut chunks = self.kv().range_stream(range).await?.into_inner();
        let mut merged = RangeResponse::default();
        while let Some(chunk) = chunks.message().await? {
            let chunk = chunk.range_response.unwrap_or_default();
            assert!(merged.header.is_none(), "chunk after the final one");
            merged.kvs.extend(chunk.kvs);
            (merged.header, merged.more, merged.count) = (chunk.header, chunk.more, chunk.count);
        }
        Ok(merged)
    }

    async fn lease_request(&mut self, request: Request) -> Result<Lines, Status> {
        let fmt = self.fmt;
        Ok(match request {
            Request::Grant(grant) => {
                let chosen = grant.id == 0;
                let granted = self.lease().lease_grant(grant).await?.into_inner();
                if chosen {
                    self.fmt.chosen = Some(granted.id);
                }
                self.check_header(granted.header.as_ref(), self.fmt.grant(&granted))
            }
            Request::Revoke(id) => {
                let revoked = self.lease().lease_revoke(LeaseRevokeRequest { id }).await?;
                let header = revoked.into_inner().header;
                self.check_header(header.as_ref(), fmt.header_only(header.as_ref()))
            }
            Request::KeepAlive(id) => {
                let resp = self.keep_alive(id).await?;
                self.check_header(resp.header.as_ref(), fmt.keep_alive(&resp))
            }
            Request::TimeToLive(request) => {
                let resp = self.lease().lease_time_to_live(request).await?.into_inner();
                let elapsed =
                    i64::try_from(self.case_start.elapsed().as_secs()).unwrap_or(i64::MAX);
                let fmt = Formatter { elapsed, ..fmt };
                self.check_header(resp.header.as_ref(), fmt.time_to_live(&resp))
            }
            _ => {
                let leases = self.lease().lease_leases(LeaseLeasesRequest {}).await?.into_inner();
                self.check_header(leases.header.as_ref(), fmt.leases(&leases))
            }
        })
    }

    /// Executes an auth command. `as NAME` switches to that user's token, `as ""` to no token, and
    /// any other name is used as a literal token. Switching closes all streams.
    async fn auth_request(&mut self, words: &[String]) -> Result<Lines, Status> {
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        if let ["as", name] = words[..] {
            let token = self.tokens.get(name).map_or(name, String::as_str);
            self.token.set(Some(token).filter(|token| !token.is_empty()));
            (self.keep_alive, self.observer) = (None, None);
            self.streams.clear();
            return Ok(Lines::new());
        }
        let fmt = self.fmt;
        Ok(match auth::execute(self.channel.clone(), &words, fmt).await? {
            Response::Lines(header, lines) => self.check_header(header.as_ref(), lines),
            Response::Token(header, token) => {
                self.tokens.insert(words[1].to_owned(), token);
                self.check_header(header.as_ref(), fmt.header_only(header.as_ref()))
            }
        })
    }

    /// Sends a keep-alive. A case reuses one stream until it fails.
    async fn keep_alive(&mut self, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
        let request = LeaseKeepAliveRequest { id };
        let (requests, mut responses) = match self.keep_alive.take() {
            Some((requests, responses)) => {
                requests.send(request).await.map_err(|_| stream_closed())?;
                (requests, responses)
            }
            None => {
                let (requests, rx) = mpsc::channel(1);
                requests.send(request).await.expect("receiver is alive");
                let rx = ReceiverStream::new(rx);
                (requests, self.lease().lease_keep_alive(rx).await?.into_inner())
            }
        };
        let resp = responses.message().await?.ok_or_else(stream_closed)?;
        self.keep_alive = Some((requests, responses));
        Ok(resp)
    }

    async fn watch_request(&mut self, request: Request) -> Result<Lines, Status> {
        let fmt = self.fmt;
        let lines = match request {
            Request::Watch { stream, create } => {
                let fragment = create.fragment;
                let create = RequestUnion::CreateRequest(create);
                match self.streams.get_mut(&stream) {
                    Some(stream) => stream.send(create).await,
                    None => {
                        let opened = WatchStream::open(self.channel.clone(), create).await?;
                        self.streams.insert(stream.clone(), opened);
                    }
                }
                let stream = self.stream(&stream);
                stream.fragment |= fragment;
                stream.watchers += 1;
                let created = stream.control(|response| response.created).await?;
                fmt.control(&created)
            }
            Request::Cancel { stream, id } => {
                let cancel = WatchCancelRequest { watch_id: id };
                self.stream(&stream).send(RequestUnion::CancelRequest(cancel)).await;
                self.stream(&stream).flush().await?;
                Lines::new()
            }
            Request::Progress { stream } => {
                let progress = RequestUnion::ProgressRequest(WatchProgressRequest {});
                self.stream(&stream).send(progress).await;
                self.stream(&stream).flush().await?;
                Lines::new()
            }
            Request::Next { stream } if stream == OBSERVE => {
                let observer = self.observer.as_mut().expect("no observe stream");
                let leader = observer.recv().await.unwrap_or_else(|| Err(stream_closed()))?;
                fmt.leader(&leader)
            }
            Request::Next { stream } => {
                let next = self.stream(&stream).control(|_| true).await?;
                fmt.control(&next)
            }
            Request::Events { stream, count } => self.stream(&stream).take(count, fmt).await?,
            Request::Silence { stream } => {
                let address = self.address;
                let stream = self.stream(&stream);
                stream.settle(address).await?;
                match (stream.events.front(), stream.controls.front()) {
                    (None, None) => Lines::new(),
                    (Some((id, event)), _) => fmt.event(Some(*id), event),
                    (_, Some(control)) => fmt.control(control),
                }
            }
            _ => unreachable!("not a watch request"),
        };
        Ok(lines)
    }

    fn stream(&mut self, name: &str) -> &mut WatchStream {
        let stream = self.streams.get_mut(name);
        stream.unwrap_or_else(|| panic!("no watch was created on stream {name}"))
    }

    /// Appends an error line unless the header has this server's IDs and a non-zero term.
    fn check_header(&self, header: Option<&ResponseHeader>, mut lines: Lines) -> Lines {
        if let Some(header) = header {
            let ids_match =
                (header.cluster_id, header.member_id) == (self.cluster_id, self.member_id);
            if !ids_match || header.raft_term == 0 {
                lines.push(format!("unexpected header: {header:?}"));
            }
        }
        lines
    }
}
