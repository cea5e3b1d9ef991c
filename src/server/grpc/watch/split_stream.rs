//! Splits a watch stream between this cluster and the source cluster during a prefix migration.
//!
//! The two clusters have independent revisions. Each watcher therefore belongs to one of them, and
//! while both have watchers, a cluster's progress notifications go only to its own.

use std::collections::{BTreeMap, VecDeque};

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::{
    grpc::status,
    migration::{Rejection as Refused, Side},
    node::{Error, Passage, WatchSession},
    source_client::{self, Answers},
    state_machine::Rejection,
    watch::{DUPLICATE_ID, NO_WATCHER},
};
use base::proto::etcdserverpb::{
    WatchCreateRequest, WatchRequest, WatchResponse, watch_request::RequestUnion,
};

/// Maximum requests queued for the source. Exceeding it closes the client's stream.
const REQUESTS_MAX: usize = 1024;

/// Watch ids are assigned here, because both clusters would start at 0. A request cannot name id 0.
const FIRST_ID: i64 = 1;

pub(super) struct Sides {
    passage: Passage,
    watchers: BTreeMap<i64, Side>,
    next_id: i64,
    /// The stream to the source, opened for its first watcher.
    there: Option<(mpsc::Sender<WatchRequest>, Answers<WatchResponse>)>,
    /// A create request is pending at the source. No further requests are read meanwhile, because
    /// clients match responses to requests by order.
    pub(super) is_creating_there: bool,
}

impl Sides {
    /// Returns `None` if this cluster owns all keys.
    pub(super) fn of(passage: &Passage) -> Option<Box<Sides>> {
        passage.has_prefix().then(|| {
            let (passage, watchers) = (passage.clone(), BTreeMap::new());
            Box::new(Sides {
                passage,
                watchers,
                next_id: FIRST_ID,
                there: None,
                is_creating_there: false,
            })
        })
    }

    /// Routes a request to the clusters that it concerns.
    ///
    /// # Errors
    /// Fails if the source is unreachable, which closes the stream.
    pub(super) async fn request(
        &mut self,
        request: RequestUnion,
        here: &mut WatchSession,
    ) -> Result<(), Error> {
        let (side, request) = match request {
            RequestUnion::CreateRequest(create) => match self.place(create) {
                Ok((side, create)) => (side, RequestUnion::CreateRequest(create)),
                Err(reason) => {
                    here.refuse(reason);
                    return Ok(());
                }
            },
            RequestUnion::CancelRequest(cancel) => {
                (self.watchers.get(&cancel.watch_id).copied().unwrap_or(Side::Here), request)
            }
            RequestUnion::ProgressRequest(_) if self.has(Side::There) => {
                if self.has(Side::Here) {
                    here.request(WatchRequest { request_union: Some(request.clone()) });
                }
                (Side::There, request)
            }
            RequestUnion::ProgressRequest(_) => (Side::Here, request),
        };
        let creates = matches!(request, RequestUnion::CreateRequest(_));
        let request = WatchRequest { request_union: Some(request) };
        if side == Side::Here {
            here.request(request);
            return Ok(());
        }
        self.is_creating_there = creates;
        if let Some((requests, _)) = &self.there {
            return requests.try_send(request).map_err(|_| Error::TooManyRequests);
        }
        // Queue the request before opening: etcd sends no headers until its first response.
        let (requests, sent) = mpsc::channel(REQUESTS_MAX);
        requests.try_send(request).map_err(|_| Error::TooManyRequests)?;
        let answers =
            self.passage.stream_there(source_client::WATCH, ReceiverStream::new(sent)).await?;
        self.there = Some((requests, answers));
        Ok(())
    }

    /// Chooses the cluster and id of a new watcher, or returns the cancel reason.
    fn place(
        &mut self,
        mut create: WatchCreateRequest,
    ) -> Result<(Side, WatchCreateRequest), String> {
        let side = self.passage.side(&create).map_err(|error| status::as_reason(&error.into()))?;
        if self.watchers.contains_key(&create.watch_id) {
            return Err(DUPLICATE_ID.to_owned());
        }
        while create.watch_id == 0 || self.watchers.contains_key(&create.watch_id) {
            (create.watch_id, self.next_id) = (self.next_id, self.next_id + 1);
        }
        Ok((side, create))
    }

    /// Returns the source's next response. Never resolves if no stream to the source is open.
    ///
    /// # Errors
    /// Fails if that stream has closed or the migration was deleted.
    pub(super) async fn next_there(&mut self) -> Result<WatchResponse, Error> {
        let Some((_, answers)) = &mut self.there else { return std::future::pending().await };
        let response = tokio::select! {
            response = answers.expect_next() => response?,
            () = self.passage.until_whole() => {
                return Err(Error::Rejected(Rejection::Connection(Refused::Changed)));
            }
        };
        self.is_creating_there &= !response.created;
        Ok(response)
    }

    /// Tracks created and cancelled watchers, and limits progress notifications to `side`'s
    /// watchers.
    pub(super) fn pass(
        &mut self,
        side: Side,
        responses: impl IntoIterator<Item = WatchResponse>,
    ) -> VecDeque<WatchResponse> {
        let other = if side == Side::Here { Side::There } else { Side::Here };
        let mut passed = VecDeque::new();
        for response in responses {
            match response {
                WatchResponse { canceled: true, watch_id, .. } => {
                    self.watchers.retain(|id, of| (*id, *of) != (watch_id, side));
                }
                WatchResponse { created: true, watch_id, .. } => {
                    self.watchers.insert(watch_id, side);
                }
                WatchResponse { watch_id: NO_WATCHER, .. } if self.has(other) => {
                    let own = self.watchers.iter().filter(|(_, of)| **of == side);
                    passed.extend(
                        own.map(|(id, _)| WatchResponse { watch_id: *id, ..response.clone() }),
                    );
                    continue;
                }
                _ => {}
            }
            passed.push_back(response);
        }
        passed
    }

    fn has(&self, side: Side) -> bool {
        self.watchers.values().any(|of| *of == side)
    }
}
