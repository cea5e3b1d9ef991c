//! Routing of lease renewals and queries to the side that tracks lease expiry.

use std::collections::HashSet;

use futures::future::BoxFuture;
use tokio::time::{Instant, sleep};

use super::{ForwardPermit, MigrationRouter, RETRY, Route, rejected};
use orrery_proto::etcdserverpb::LeaseTimeToLiveRequest;
use orrery_requests::{Error, Freshness, TimeToLive};
use orrery_source_client::Link;
use orrery_state_machine::View;
use orrery_tables::migration::Rejection as StandbyError;
use orrery_types::LeaseId;

// The futures are boxed, because they are otherwise compiled in each crate that polls them.
impl MigrationRouter {
    /// Routed version of [`Leases::keep_alive`](orrery_requests::Leases::keep_alive).
    pub fn keep_alive(&self, id: LeaseId) -> BoxFuture<'_, Result<Option<i64>, Error>> {
        let remote = move |link: Link, read_only| async move {
            if read_only {
                return Err(rejected(StandbyError::ReadOnly));
            }
            // Refresh the token first, since a stream does not reauthenticate.
            link.head().await?;
            self.record_renewal(id.get());
            Ok(link.renew(vec![id.get()]).await?.pop().filter(|ttl| *ttl > 0))
        };
        Box::pin(self.dispatch(move || self.deps().leases.keep_alive(id), remote, Option::or))
    }

    /// Routed version of [`Leases::time_to_live`](orrery_requests::Leases::time_to_live).
    pub fn time_to_live(&self, id: LeaseId) -> BoxFuture<'_, Result<Option<TimeToLive>, Error>> {
        let remote = move |link: Link, _| async move {
            let resp = link.call(LeaseTimeToLiveRequest { id: id.get(), keys: false }).await?;
            let ttl = TimeToLive { remaining_secs: resp.ttl, granted_secs: resp.granted_ttl };
            Ok((resp.granted_ttl > 0).then_some(ttl))
        };
        Box::pin(self.dispatch(move || self.deps().leases.time_to_live(id), remote, Option::or))
    }

    /// Routed version of [`Leases::list`](orrery_requests::Leases::list).
    pub fn leases(&self) -> BoxFuture<'_, Result<(View, Vec<LeaseId>), Error>> {
        let remote = move |link: Link, _| async move {
            link.head().await?;
            let ids = link.leases().await?.into_iter().filter_map(LeaseId::from_wire).collect();
            Ok((self.deps().reader.view(Freshness::Any).await?, ids))
        };
        let merge = |(view, mut ids): (View, Vec<LeaseId>), (_, remote): (View, Vec<LeaseId>)| {
            let local: HashSet<LeaseId> = ids.iter().copied().collect();
            ids.extend(remote.into_iter().filter(|id| !local.contains(id)));
            (view, ids)
        };
        Box::pin(self.dispatch(|| self.deps().leases.list(), remote, merge))
    }

    /// Routes an idempotent request, retrying if its side stopped owning the leases before the
    /// response arrived. `remote` also receives whether the standby is read-only. After a prefix
    /// cutover both sides own leases, and `merge` combines their responses.
    async fn dispatch<T, L, R>(
        &self,
        local: impl Fn() -> L,
        remote: impl Fn(Link, bool) -> R,
        merge: impl FnOnce(T, T) -> T,
    ) -> Result<T, Error>
    where
        L: Future<Output = Result<T, Error>>,
        R: Future<Output = Result<T, Error>>,
    {
        let deadline = self.deadline();
        let call = async {
            loop {
                let ForwardPermit { link, epoch, read_only, _inflight } =
                    match self.select_route(deadline).await? {
                        Route::Source(permit) => permit,
                        Route::Local(version) => tokio::select! {
                            resp = local() => return Ok((resp?, self.has_prefix())),
                            () = self.wait_for(|s| s.version != version) => continue,
                        },
                    };
                match remote(link, read_only).await {
                    Err(Error::Source(
                        orrery_source_client::Error::Unsent(_)
                        | orrery_source_client::Error::NoResponse(_),
                    )) if Instant::now() < deadline => {}
                    resp => {
                        let view = self.deps().reader.view(Freshness::Linearizable).await?;
                        if view.standby()?.epoch == epoch {
                            return Ok::<_, Error>((resp?, false));
                        }
                    }
                }
                drop(_inflight);
                sleep(RETRY).await;
            }
        };
        let (resp, is_shared) = call.await?;
        if !is_shared {
            return Ok(resp);
        }
        Ok(merge(resp, remote(self.link(deadline).await?, false).await?))
    }
}
