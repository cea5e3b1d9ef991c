//! Routing of lease renewals and queries to the side that tracks lease expiry.

use std::collections::HashSet;

use tokio::time::{Instant, sleep};

use super::{Passage, RETRY, Ticket, Way, refused};
use crate::{
    migration::Rejection as Refused,
    node::{Error, Freshness, TimeToLive},
    source_client::{self, Link},
    state_machine::View,
};
use base::{
    proto::{connect::Stage, etcdserverpb::LeaseTimeToLiveRequest},
    types::LeaseId,
};

impl Passage {
    /// Routed version of [`Leases::keep_alive`](crate::node::Leases::keep_alive).
    pub async fn keep_alive(&self, id: LeaseId) -> Result<Option<i64>, Error> {
        let there = |link: Link, read_only| async move {
            if read_only {
                return Err(refused(Refused::ReadOnly));
            }
            // Refresh the token first, since a stream does not reauthenticate.
            link.head().await?;
            self.note_renewed(id.get());
            Ok(link.renew(vec![id.get()]).await?.pop().filter(|ttl| *ttl > 0))
        };
        self.ask(|| self.parts().leases.keep_alive(id), there, Option::or).await
    }

    /// Routed version of [`Leases::time_to_live`](crate::node::Leases::time_to_live).
    pub async fn time_to_live(&self, id: LeaseId) -> Result<Option<TimeToLive>, Error> {
        let there = |link: Link, _| async move {
            let time = link.call(LeaseTimeToLiveRequest { id: id.get(), keys: false }).await?;
            let left = TimeToLive { remaining_secs: time.ttl, granted_secs: time.granted_ttl };
            Ok((time.granted_ttl > 0).then_some(left))
        };
        self.ask(|| self.parts().leases.time_to_live(id), there, Option::or).await
    }

    /// Routed version of [`Leases::list`](crate::node::Leases::list).
    pub async fn leases(&self) -> Result<(View, Vec<LeaseId>), Error> {
        let there = |link: Link, _| async move {
            link.head().await?;
            let ids = link.leases().await?.into_iter().filter_map(LeaseId::from_wire).collect();
            Ok((self.parts().reader.view(Freshness::Any).await?, ids))
        };
        let both = |(view, mut ids): (View, Vec<LeaseId>), (_, there): (View, Vec<LeaseId>)| {
            let here: HashSet<LeaseId> = ids.iter().copied().collect();
            ids.extend(there.into_iter().filter(|id| !here.contains(id)));
            (view, ids)
        };
        self.ask(|| self.parts().leases.list(), there, both).await
    }

    /// Routes an idempotent request, retrying if its side stopped owning the leases before the
    /// response arrived. `remote` also receives whether the standby is read-only. After a prefix
    /// cutover both sides own leases, and `merge` combines their responses.
    async fn ask<T, Here, There>(
        &self,
        here: impl Fn() -> Here,
        there: impl Fn(Link, bool) -> There,
        both: impl FnOnce(T, T) -> T,
    ) -> Result<T, Error>
    where
        Here: Future<Output = Result<T, Error>>,
        There: Future<Output = Result<T, Error>>,
    {
        if self.stage() == Stage::Watched {
            return here().await;
        }
        let deadline = self.deadline();
        let asking = async {
            loop {
                let Ticket { link, epoch, read_only, _at_source } = match self.way(deadline).await?
                {
                    Way::There(ticket) => ticket,
                    Way::Here(version) => tokio::select! {
                        answer = here() => return Ok((answer?, self.has_prefix())),
                        () = self.until(|now| now.version != version) => continue,
                    },
                };
                match there(link, read_only).await {
                    Err(Error::Source(
                        source_client::Error::Unsent(_) | source_client::Error::Lost(_),
                    )) if Instant::now() < deadline => {}
                    answer => {
                        let view = self.parts().reader.view(Freshness::Linearizable).await?;
                        if view.standby()?.epoch == epoch {
                            return Ok::<_, Error>((answer?, false));
                        }
                    }
                }
                drop(_at_source);
                sleep(RETRY).await;
            }
        };
        let asking = async {
            match asking.await? {
                (answer, false) => Ok(answer),
                (answer, true) => Ok(both(answer, there(self.link(deadline).await?, false).await?)),
            }
        };
        // Boxed because the future is large and rarely used.
        Box::pin(asking).await
    }
}
