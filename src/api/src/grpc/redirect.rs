//! Selects the RPCs that a degraded member redirects, and ends their streams.
//!
//! A stream that is opened on a degraded member is served briefly rather than rejected. A client
//! with no other endpoint thus still receives stored events and renews its leases.

mod ended_watches;

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use http::{Extensions, HeaderMap, Request};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use self::ended_watches::EndedWatches;
use crate::grpc::{
    credentials, deadline,
    method::{Method, RedirectKind},
    require_leader, retry,
};
use orrery_member::{Node, StatusHandle};
use orrery_proto::health::Condition;
use orrery_requests::{HealthState, Redirector, Service};
pub(crate) use orrery_requests::{RedirectScope, redirected};
use orrery_telemetry::METRICS;

/// Least time for which a degraded member serves a new stream.
const NEW_STREAM_TIME: Duration = Duration::from_millis(50);

/// Time between the [`EndNotice`] and the end of the stream.
const NOTICE_TIME: Duration = Duration::from_millis(25);

/// Resolves when a stream must end.
pub(crate) type StreamEnd = BoxFuture<'static, ()>;

/// A request extension that tells the handler of a stream to send its last responses.
#[derive(Clone, Default)]
pub(crate) struct EndNotice(CancellationToken);

impl EndNotice {
    /// Resolves shortly before the stream is redirected, which may be never.
    pub(crate) async fn received(&self) {
        self.0.cancelled().await;
    }
}

/// Redirection for the gRPC services.
pub struct Redirection {
    redirector: Redirector,
    status: StatusHandle,
    ended_watches: Arc<EndedWatches>,
}

impl Redirection {
    /// Returns `None` if redirection is turned off.
    pub(crate) fn new(node: &Node) -> Option<Redirection> {
        node.settings.client_redirection.then(|| Redirection {
            redirector: Redirector::new(node.status.health().clone()),
            status: node.status.clone(),
            ended_watches: EndedWatches::new(node.watch.clone(), node.status.health().subscribe()),
        })
    }

    /// Returns the scope in which a call of etcd's Go client can be redirected, if it may be.
    pub(crate) fn scope(
        &self,
        method: &Method,
        headers: &HeaderMap,
        extensions: &Extensions,
    ) -> Option<RedirectScope> {
        method.redirection().filter(|kind| *kind == RedirectKind::Call)?;
        self.redirector.scope(credentials::remote(extensions), deadline::timeout(headers))
    }

    /// Returns the end of a stream that may be redirected, and adds an [`EndNotice`] and any
    /// retained history to `request`.
    pub(crate) fn stream_end<B>(
        &self,
        method: &Method,
        request: &mut Request<B>,
    ) -> Option<StreamEnd> {
        let headers = request.headers();
        let kind = kind(method, headers).filter(|kind| *kind != RedirectKind::Call)?;
        let mut states = self.status.health().subscribe();
        let is_new = states.borrow().service == Service::Redirect;
        let delay = is_new.then(|| NEW_STREAM_TIME + self.redirector.next_delay());
        // To reopen a stream, such a client logs in again, which this member would redirect.
        let has_token = credentials::has_token(headers);
        // Without a leader it would retry the login forever, and never report `no leader`.
        let awaits_no_leader = has_token && require_leader::is_required(headers);
        let renewals_need_apply = is_new && (has_token || !self.status.has_caught_up());
        let must_end = move |state: &HealthState| {
            let is_affected = if !state.has_leader {
                !awaits_no_leader
            } else if kind == RedirectKind::Watch {
                // For a client with one endpoint, late events are better than none.
                !has_token || state.condition != Condition::Behind
            } else {
                renewals_need_apply
            };
            state.service == Service::Redirect && is_affected
        };
        let notice = EndNotice::default();
        request.extensions_mut().insert(notice.clone());
        let client = credentials::remote(request.extensions());
        let ended_watches = Arc::clone(&self.ended_watches);
        request.extensions_mut().insert(ended_watches.history(client));
        Some(Box::pin(async move {
            if let Some(delay) = delay {
                sleep(delay).await;
            }
            // An error means that the member has stopped, which also ends the stream.
            let _ = states.wait_for(must_end).await;
            if kind == RedirectKind::Watch {
                ended_watches.insert(client);
            }
            notice.0.cancel();
            sleep(NOTICE_TIME).await;
            METRICS.health.redirects.inc();
        }))
    }

    /// Returns whether a new stream that requires a leader is redirected instead of failing with
    /// `no leader`, which would cancel its watches. It may resume one that a degraded member
    /// ended, and that would otherwise have survived an election.
    pub(crate) fn defers_no_leader(&self, method: &Method, headers: &HeaderMap) -> bool {
        let grace = self.status.timing().election * require_leader::GRACE_ELECTIONS;
        kind(method, headers).is_some_and(|kind| kind != RedirectKind::Call)
            && self.status.leaderless_for() < grace
    }

    /// Waits before a stream is rejected, so that its client does not reopen it in a busy loop.
    pub(crate) async fn delay_rejection(&self) {
        sleep(self.redirector.next_delay()).await;
        METRICS.health.redirects.inc();
    }
}

/// Returns `None` unless the client is known to retry. For others, an error is worse than a wait.
fn kind(method: &Method, headers: &HeaderMap) -> Option<RedirectKind> {
    method.redirection().filter(|_| retry::is_go_client(headers))
}
