//! Splits a watch stream between this cluster and the source cluster during a prefix migration.
//!
//! The two clusters have independent revisions. Each watcher therefore belongs to one of them, and
//! while both have watchers, a cluster's progress notifications go only to its own.

use std::collections::{BTreeMap, VecDeque};

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::grpc::status;
use orrery_member::RequestRouter;
use orrery_proto::etcdserverpb::{
    WatchCreateRequest, WatchRequest, WatchResponse, watch_request::RequestUnion,
};
use orrery_requests::{Error, WatchSession};
use orrery_source_client::ResponseStream;
use orrery_state_machine::Rejection;
use orrery_tables::migration::{Rejection as StandbyError, Side};
use orrery_watch_hub::{DUPLICATE_ID, INVALID_WATCH_ID};

/// Maximum requests queued for the source. Exceeding it closes the client's stream.
const REQUESTS_MAX: usize = 1024;

/// Watch ids are assigned here, because both clusters would start at 0. A request cannot name id 0.
const FIRST_ID: i64 = 1;

pub(super) struct SplitStream {
    router: RequestRouter,
    watchers: BTreeMap<i64, Side>,
    next_id: i64,
    /// The stream to the source, opened for its first watcher.
    upstream: Option<(mpsc::Sender<WatchRequest>, ResponseStream<WatchResponse>)>,
    /// A create request is pending at the source. No further requests are read meanwhile, because
    /// clients match responses to requests by order.
    pub(super) create_pending: bool,
}

impl SplitStream {
    /// Returns `None` if this cluster owns all keys.
    pub(super) fn new(router: &RequestRouter) -> Option<Box<Self>> {
        router.has_prefix().then(|| {
            let router = router.clone();
            let watchers = BTreeMap::new();
            let split =
                Self { router, watchers, next_id: FIRST_ID, upstream: None, create_pending: false };
            Box::new(split)
        })
    }

    /// Routes a request to the clusters that it concerns.
    ///
    /// # Errors
    /// Fails if the source is unreachable, which closes the stream.
    pub(super) async fn request(
        &mut self,
        request: RequestUnion,
        local: &mut WatchSession,
    ) -> Result<(), Error> {
        let (side, request) = match request {
            RequestUnion::CreateRequest(create) => match self.assign(create) {
                Ok((side, create)) => (side, RequestUnion::CreateRequest(create)),
                Err(reason) => {
                    local.reject(reason);
                    return Ok(());
                }
            },
            RequestUnion::CancelRequest(cancel) => {
                (self.watchers.get(&cancel.watch_id).copied().unwrap_or(Side::Local), request)
            }
            RequestUnion::ProgressRequest(_) if self.has(Side::Source) => {
                if self.has(Side::Local) {
                    local.request(WatchRequest { request_union: Some(request.clone()) });
                }
                (Side::Source, request)
            }
            RequestUnion::ProgressRequest(_) => (Side::Local, request),
        };
        let creates = matches!(request, RequestUnion::CreateRequest(_));
        let request = WatchRequest { request_union: Some(request) };
        if side == Side::Local {
            local.request(request);
            return Ok(());
        }
        self.create_pending = creates;
        if let Some((requests, _)) = &self.upstream {
            return requests.try_send(request).map_err(|_| Error::TooManyRequests);
        }
        // Queue the request before opening: etcd sends no headers until its first response.
        let (requests, rx) = mpsc::channel(REQUESTS_MAX);
        requests.try_send(request).map_err(|_| Error::TooManyRequests)?;
        let stream = self
            .router
            .migration
            .forward_stream(orrery_source_client::WATCH, ReceiverStream::new(rx))
            .await?;
        self.upstream = Some((requests, stream));
        Ok(())
    }

    /// Chooses the cluster and id of a new watcher, or returns the cancel reason.
    fn assign(
        &mut self,
        mut create: WatchCreateRequest,
    ) -> Result<(Side, WatchCreateRequest), String> {
        let side =
            self.router.side(&create).map_err(|error| status::cancel_reason(&error.into()))?;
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
    pub(super) async fn next_from_source(&mut self) -> Result<WatchResponse, Error> {
        let Some((_, stream)) = &mut self.upstream else { return std::future::pending().await };
        let response = tokio::select! {
            response = stream.expect_next() => response?,
            () = self.router.migration.wait_no_prefix() => {
                return Err(Error::Rejected(Rejection::Connection(StandbyError::StageChanged)));
            }
        };
        self.create_pending &= !response.created;
        Ok(response)
    }

    /// Tracks created and cancelled watchers, and limits progress notifications to `side`'s
    /// watchers.
    pub(super) fn translate(
        &mut self,
        side: Side,
        responses: impl IntoIterator<Item = WatchResponse>,
    ) -> VecDeque<WatchResponse> {
        let other = if side == Side::Local { Side::Source } else { Side::Local };
        let mut output = VecDeque::new();
        for response in responses {
            match response {
                WatchResponse { canceled: true, watch_id, .. } => {
                    self.watchers.retain(|id, owner| (*id, *owner) != (watch_id, side));
                }
                WatchResponse { created: true, watch_id, .. } => {
                    self.watchers.insert(watch_id, side);
                }
                WatchResponse { watch_id: INVALID_WATCH_ID, .. } if self.has(other) => {
                    let own = self.watchers.iter().filter(|(_, owner)| **owner == side);
                    output.extend(
                        own.map(|(id, _)| WatchResponse { watch_id: *id, ..response.clone() }),
                    );
                    continue;
                }
                _ => {}
            }
            output.push_back(response);
        }
        output
    }

    fn has(&self, side: Side) -> bool {
        self.watchers.values().any(|owner| *owner == side)
    }
}
