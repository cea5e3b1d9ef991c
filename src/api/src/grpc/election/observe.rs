//! The Observe RPC: streams each successive leader of an election and every value it proclaims.

use std::{collections::VecDeque, pin::pin};

use futures::{Stream, stream};
use prost::Message;
use tonic::Status;

use crate::grpc::{
    local_client::Client,
    queue::{Queue, is_put},
    status,
};
use orrery_proto::{
    etcdserverpb::{RangeRequest, ResponseHeader, WatchCreateRequest, WatchResponse},
    mvccpb::KeyValue,
    v3electionpb::LeaderResponse,
};
use orrery_requests::{Error, ReadAccess, WatchSession};
use orrery_types::KeyRange;

/// The state of an observer.
enum State {
    /// Must look up the current leader.
    Lookup,
    /// Watching an empty election for its first key.
    Vacant(WatchSession),
    /// Watching the leader's key.
    Following(WatchSession),
}

struct Observer {
    queue: Queue,
    /// The election's keys.
    range: KeyRange,
    state: State,
    /// Proclaimed values that have not been delivered yet.
    values: VecDeque<LeaderResponse>,
    /// The leader's key has been deleted.
    deposed: bool,
    audited: Option<orrery_requests::AuditedWatch>,
}

/// Returns the stream of leaders. As in etcd, it ends without an error if a lookup or watch fails.
/// It fails once the caller may no longer read the election's keys.
pub(super) fn leaders(queue: Queue) -> impl Stream<Item = Result<LeaderResponse, Status>> {
    let RangeRequest { key, range_end, .. } = queue.oldest();
    let observer = Observer {
        queue,
        range: KeyRange::from_wire(key, range_end),
        state: State::Lookup,
        values: VecDeque::new(),
        deposed: false,
        audited: None,
    };
    stream::try_unfold((observer, None), async |(mut observer, access)| {
        let mut access = match access {
            Some(access) => access,
            None => match observer.queue.client().read_access().await {
                Ok(access) => access,
                Err(_) => return Ok(None),
            },
        };
        match observer.next_permitted(&mut access).await {
            Ok(None) => Ok(None),
            Ok(Some(leader)) => {
                // tonic keeps the buffer of the largest message that a stream has sent.
                let memory = observer.queue.client().memory();
                memory.expect(leader.encoded_len()).map_err(status::refused)?;
                Ok(Some((leader, (observer, Some(access)))))
            }
            Err(error) => Err(status::strip_code(error.into())),
        }
    })
}

impl Observer {
    async fn next_permitted(
        &mut self,
        access: &mut ReadAccess,
    ) -> Result<Option<LeaderResponse>, Error> {
        let range = self.range.clone();
        let check =
            |access: &mut ReadAccess| access.recheck()?.map_or(Ok(()), |it| it.check(&range));
        let mut next = pin!(self.next());
        loop {
            tokio::select! {
                leader = &mut next => {
                    return leader.map(|leader| check(access).map(|()| leader)).transpose();
                }
                () = access.changed() => check(access)?,
            }
        }
    }

    async fn next(&mut self) -> Option<LeaderResponse> {
        loop {
            if let Some(value) = self.values.pop_front() {
                return Some(value);
            }
            if std::mem::take(&mut self.deposed) {
                self.state = State::Lookup;
            }
            match &mut self.state {
                State::Lookup => self.lookup().await?,
                State::Vacant(session) => {
                    let response = next(session).await?;
                    self.on_first_key(response);
                }
                State::Following(session) => {
                    let response = next(session).await?;
                    self.on_changes(response);
                }
            }
        }
    }

    async fn lookup(&mut self) -> Option<()> {
        let range = self.queue.client().range(self.queue.oldest()).await.ok()?;
        let header = range.header?;
        if self.audited.is_none() {
            self.audited = self.queue.client().note_observer(&self.range).await;
        }
        match range.kvs.into_iter().next() {
            Some(leader) => self.follow(header, leader),
            None => self.state = State::Vacant(self.queue.watch(header.revision + 1)),
        }
        Some(())
    }

    fn on_first_key(&mut self, response: WatchResponse) {
        let put = response.events.iter().find(|event| is_put(event));
        let leader = put.and_then(|event| event.kv.clone());
        if let (Some(header), Some(leader)) = (self.header(response.header), leader) {
            // A response may span several revisions, and the next watch must see the later ones.
            let revision = leader.mod_revision;
            self.follow(ResponseHeader { revision, ..header }, leader);
        }
    }

    fn on_changes(&mut self, response: WatchResponse) {
        let header = self.header(response.header);
        let values = response.events.iter().take_while(|event| is_put(event));
        let responses = values.map(|event| LeaderResponse { header, kv: event.kv.clone() });
        self.values.extend(responses);
        self.deposed = response.events.iter().any(|event| !is_put(event));
    }

    fn follow(&mut self, header: ResponseHeader, leader: KeyValue) {
        self.state = State::Following(watch(self.queue.client(), &leader, header.revision + 1));
        self.values.push_back(LeaderResponse { header: Some(header), kv: Some(leader) });
    }

    fn header(&self, mut header: Option<ResponseHeader>) -> Option<ResponseHeader> {
        self.queue.client().fill_header(&mut header);
        header
    }
}

fn watch(client: &Client, leader: &KeyValue, start_revision: i64) -> WatchSession {
    let key = leader.key.clone();
    client.watch(WatchCreateRequest { key, start_revision, ..WatchCreateRequest::default() })
}

/// Returns `None` if the watch has failed or was cancelled.
async fn next(session: &mut WatchSession) -> Option<WatchResponse> {
    let response = session.next_response().await.map_err(orrery_requests::Error::from).ok()?;
    (!response.canceled).then_some(response)
}
