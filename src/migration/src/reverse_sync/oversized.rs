//! Reverse sync of revisions that exceed the source's limits once compares are added.
//!
//! They are sent without compares, as the client's original request may have been. If such a
//! request is delayed across a leader change, the revision is created twice.

use bytes::Bytes;

use super::{diverged_at, txns};
use crate::{error::MigrationError, reverse_sync::ReverseSync};
use orrery_proto::{
    etcdserverpb::{
        LeaseRevokeRequest, LeaseTimeToLiveRequest, ResponseHeader, TxnRequest, request_op::Request,
    },
    mvccpb::KeyValue,
};
use orrery_requests::Freshness;
use orrery_source_client::Link;
use orrery_state_machine::View;
use orrery_storage::off_thread;
use orrery_tables::mvcc;
use orrery_types::{KeyRange, Revision};

/// The smallest requests that can create a revision.
struct Requests {
    operations: Vec<Request>,
    /// The first key's lease and all keys, if the revision only deletes and so may be a lease
    /// revoke.
    revoked: Option<(i64, Vec<Bytes>)>,
}

impl ReverseSync<'_> {
    /// Creates `revision`, which must be the source's next.
    pub(super) async fn sync_oversized(
        &self,
        link: &Link,
        revision: i64,
    ) -> Result<(), MigrationError> {
        let (view, _) = self.task.state(Freshness::Linearizable).await?;
        let requests = off_thread(move || Requests::new(&view, revision)).await?;
        if link.head().await?.revision != revision - 1 {
            return Err(MigrationError::Inconclusive);
        }
        match requests.send(link).await {
            Ok(header) if header.unwrap_or_default().revision == revision => Ok(()),
            Ok(_) => Err(diverged_at(revision)),
            Err(error) if error.exceeds_limits() => {
                Err(MigrationError::Diverged(format!("it rejects revision {revision}: {error}")))
            }
            Err(error) => Err(error.into()),
        }
    }
}

impl Requests {
    fn new(view: &View, revision: i64) -> Result<Requests, mvcc::Error> {
        let at = Revision::from_wire(revision).expect("revision is positive");
        let (changes, _) = view.keys().history(&[KeyRange::From(Bytes::new())], at, 1)?;
        let events = changes.into_iter().take(1).flat_map(|change| change.events);
        let kvs: Vec<KeyValue> = events.filter_map(|event| event.kv).collect();
        let mut operations = txns::operations(view, at, &kvs, true)?;
        for operation in &mut operations {
            if let Request::RequestPut(put) = operation
                && view.keys().prev_kv(&put.key, at)?.is_some_and(|kv| kv.value == put.value)
            {
                (put.value, put.ignore_value) = (Bytes::new(), true);
            }
        }
        let first = kvs.first().filter(|_| kvs.iter().all(|kv| kv.version == 0));
        let deleted = first.map(|kv| view.keys().prev_kv(&kv.key, at)).transpose()?.flatten();
        let lease = deleted.map(|kv| kv.lease).filter(|lease| *lease != 0);
        let revoked = lease.map(|id| (id, kvs.into_iter().map(|kv| kv.key).collect()));
        Ok(Requests { operations, revoked })
    }

    async fn send(
        self,
        link: &Link,
    ) -> Result<Option<ResponseHeader>, orrery_source_client::Error> {
        if let Some((id, keys)) = self.revoked {
            let mut attached = link.call(LeaseTimeToLiveRequest { id, keys: true }).await?.keys;
            // A revoke deletes keys in sorted order.
            attached.sort();
            if attached == keys {
                return Ok(link.call(LeaseRevokeRequest { id }).await?.header);
            }
        }
        Ok(match &self.operations[..] {
            [Request::RequestPut(put)] => link.call(put.clone()).await?.header,
            [Request::RequestDeleteRange(delete)] => link.call(delete.clone()).await?.header,
            _ => {
                let success = txns::nested(self.operations);
                link.call(TxnRequest { success, ..Default::default() }).await?.header
            }
        })
    }
}
