//! Follows the watchers of a stream: keeps each known to the audit log for as long as it exists,
//! and cancels those whose permission is revoked.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tonic::Status;

use crate::grpc::{error::RpcError, status};
use orrery_proto::etcdserverpb::WatchResponse;
use orrery_requests::{AuditedWatch, Error, ReadAccess};
use orrery_tables::auth::Rejection;
use orrery_types::KeyRange;

/// A watcher that has passed admission.
pub(super) struct Admitted {
    pub(super) range: KeyRange,
    pub(super) _audited: Option<AuditedWatch>,
    pub(super) _charge: orrery_memory::Charge,
}

#[derive(Default)]
pub(super) struct Watchers {
    /// Set with the first watcher.
    pub(super) access: Option<Box<ReadAccess>>,
    /// Belongs to the create request that awaits its response. A stream has at most one.
    pub(super) pending: Option<Admitted>,
    is_pending_revoked: bool,
    by_id: BTreeMap<i64, Admitted>,
    /// The watchers that get nothing more but their cancellation.
    revoked: BTreeSet<i64>,
    /// Those of them whose cancellation has not been requested yet.
    to_cancel: BTreeSet<i64>,
}

impl Watchers {
    /// Resolves when [`Watchers::recheck`] is due, although there is nothing to send. Cancel-safe.
    pub(super) async fn access_changed(&mut self) {
        match &mut self.access {
            Some(access) => access.changed().await,
            None => std::future::pending().await,
        }
    }

    /// Marks the watchers that have lost their permission.
    ///
    /// # Errors
    /// Fails if the stream must end.
    pub(super) fn recheck(&mut self) -> Result<(), Status> {
        let Some(mut access) = self.access.take() else { return Ok(()) };
        match access.recheck() {
            Ok(None) => {}
            Ok(Some(permissions)) => self.revoke(|range| permissions.check(range).is_err()),
            Err(Error::InvalidToken) => return Err(RpcError::CredentialsRevoked.into()),
            Err(error) => return Err(error.into()),
        }
        self.access = Some(access);
        Ok(())
    }

    fn revoke(&mut self, is_denied: impl Fn(&KeyRange) -> bool) {
        self.is_pending_revoked |= self.pending.as_ref().is_some_and(|it| is_denied(&it.range));
        for (id, watcher) in &self.by_id {
            if is_denied(&watcher.range) && self.revoked.insert(*id) {
                self.to_cancel.insert(*id);
            }
        }
    }

    /// Returns a revoked watcher that the stream must now cancel.
    pub(super) fn next_to_cancel(&mut self) -> Option<i64> {
        self.to_cancel.pop_first()
    }

    /// Follows the creations and cancellations in `responses`, and removes what must not be sent.
    ///
    /// # Errors
    /// Fails if the stream must end without sending any of them.
    pub(super) fn filter(&mut self, responses: &mut VecDeque<WatchResponse>) -> Result<(), Status> {
        self.recheck()?;
        responses.retain_mut(|response| {
            match (response.created, response.canceled) {
                (false, false) => return !self.revoked.contains(&response.watch_id),
                (true, false) => self.on_created(response.watch_id),
                (true, true) => (self.pending, self.is_pending_revoked) = (None, false),
                (false, true) => self.on_canceled(response),
            }
            true
        });
        Ok(())
    }

    fn on_created(&mut self, id: i64) {
        self.by_id.extend(self.pending.take().map(|watcher| (id, watcher)));
        if std::mem::take(&mut self.is_pending_revoked) {
            self.revoked.insert(id);
            self.to_cancel.insert(id);
        }
    }

    fn on_canceled(&mut self, response: &mut WatchResponse) {
        self.by_id.remove(&response.watch_id);
        self.to_cancel.remove(&response.watch_id);
        if self.revoked.remove(&response.watch_id) {
            let denied = Error::from(Rejection::PermissionDenied);
            response.cancel_reason = status::cancel_reason(&denied.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admit(watchers: &mut Watchers, key: &'static str) {
        let _charge = crate::memory::tests::share().empty(orrery_memory::Class::Lasting);
        let range = KeyRange::One(key.into());
        watchers.pending = Some(Admitted { range, _audited: None, _charge });
    }

    /// Returns the response if it is sent.
    fn send(watchers: &mut Watchers, watch_id: i64, kind: &str) -> Option<WatchResponse> {
        let (created, canceled) = (kind == "created", kind == "canceled");
        let mut all = [WatchResponse { watch_id, created, canceled, ..Default::default() }].into();
        watchers.filter(&mut all).unwrap();
        all.pop_front()
    }

    #[test]
    fn revoked_watcher_gets_only_its_cancellation() {
        let mut watchers = Watchers::default();
        for (id, key) in [(1, "open"), (2, "secret")] {
            admit(&mut watchers, key);
            send(&mut watchers, id, "created").unwrap();
        }
        admit(&mut watchers, "secret");
        watchers.revoke(|range| *range == KeyRange::One("secret".into()));
        send(&mut watchers, 3, "created").unwrap();
        assert_eq!(
            [1, 2, 3].map(|id| send(&mut watchers, id, "events").is_some()),
            [true, false, false]
        );
        assert_eq!([(); 3].map(|()| watchers.next_to_cancel()), [Some(2), Some(3), None]);
        let reason = send(&mut watchers, 2, "canceled").unwrap().cancel_reason;
        assert!(reason.ends_with("etcdserver: permission denied"), "{reason}");
        admit(&mut watchers, "open");
        send(&mut watchers, 2, "created").unwrap();
        assert!(send(&mut watchers, 2, "events").is_some(), "the id can be used again");
    }
}
