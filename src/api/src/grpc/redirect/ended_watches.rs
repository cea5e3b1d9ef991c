//! Remembers the connections whose watch streams were ended, and retains history for their return.
//! A client with one endpoint would otherwise lose its watches to a compaction during the fault.

use std::{
    collections::HashSet,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, Weak},
    time::Duration,
};

use tokio::time::timeout;

use orrery_concurrency::watch;
use orrery_requests::{HealthState, Service, WatchHub};
use orrery_watch_hub::RetainedHistory;

/// Time after the member's recovery for a client to log in, reopen its stream and catch up.
const RESUME_TIME: Duration = Duration::from_secs(10);

/// Number of connections beyond which further ones get no retained history (about 4 MiB).
const CLIENTS_MAX: usize = 65_536;

/// The watch streams that were ended during the current fault.
pub(super) struct EndedWatches {
    hub: WatchHub,
    states: watch::Receiver<HealthState>,
    fault: Mutex<Option<Fault>>,
}

struct Fault {
    clients: HashSet<Option<SocketAddr>>,
    history: Arc<RetainedHistory>,
}

impl EndedWatches {
    pub(super) fn new(hub: WatchHub, states: watch::Receiver<HealthState>) -> Arc<EndedWatches> {
        Arc::new(EndedWatches { hub, states, fault: Mutex::default() })
    }

    /// Records that a stream of `client` is about to be ended.
    pub(super) fn insert(self: &Arc<Self>, client: Option<SocketAddr>) {
        let mut fault = self.fault();
        let fault = fault.get_or_insert_with(|| {
            tokio::spawn(Self::expire(Arc::downgrade(self), self.states.clone()));
            Fault { clients: HashSet::new(), history: self.hub.retain_history() }
        });
        if fault.clients.len() < CLIENTS_MAX {
            fault.clients.insert(client);
        }
    }

    /// Returns the history that a new stream of `client` may read, if any.
    pub(super) fn history(&self, client: Option<SocketAddr>) -> Weak<RetainedHistory> {
        let fault = self.fault();
        let fault = fault.as_ref().filter(|fault| fault.clients.contains(&client));
        fault.map(|fault| Arc::downgrade(&fault.history)).unwrap_or_default()
    }

    /// Forgets the fault once it is over. A strong reference would keep a stopped member's store
    /// open.
    async fn expire(this: Weak<Self>, mut states: watch::Receiver<HealthState>) {
        let redirects = |state: &HealthState| state.service == Service::Redirect;
        while states.wait_for(|state| !redirects(state)).await.is_ok()
            && matches!(timeout(RESUME_TIME, states.wait_for(redirects)).await, Ok(Ok(_)))
        {}
        if let Some(this) = this.upgrade() {
            this.fault().take();
        }
    }

    fn fault(&self) -> MutexGuard<'_, Option<Fault>> {
        self.fault.lock().expect("lock is not poisoned")
    }
}
