//! Detects source data that exceeds the local request limits. etcd does not expose its flags, so
//! its limits are inferred from the data.

use std::{collections::BTreeSet, convert::Infallible, time::Duration};

use bytes::Bytes;
use tokio::time::timeout;

use super::{Result, SyncTask};
use crate::{
    error::MigrationError,
    monitor::late_writes::{LISTED_KEYS_MAX, format_keys},
};
use orrery_proto::{connect::MirroredRevision, etcdserverpb::RangeRequest, mvccpb::KeyValue};
use orrery_requests::Freshness;
use orrery_storage::off_thread;
use orrery_tables::mvcc;

/// Time that a cutover waits for the scan of all values.
const SCAN_WAIT: Duration = Duration::from_secs(120);

/// Evidence collected so far.
#[derive(Clone, Default)]
pub(crate) struct ObservedLimits {
    pub(crate) is_scanned: bool,
    /// A bounded sample of keys that have had an oversized value.
    large: BTreeSet<Bytes>,
    /// The most puts in any revision that this leader has mirrored.
    puts: usize,
}

impl ObservedLimits {
    fn add(&mut self, kv: &KeyValue, bytes_max: usize) {
        if !is_large(kv, bytes_max) {
            self.large.remove(&kv.key);
        } else if self.large.len() <= LISTED_KEYS_MAX * 100 {
            self.large.insert(Bytes::copy_from_slice(&kv.key));
        }
    }
}

fn is_large(kv: &KeyValue, bytes_max: usize) -> bool {
    kv.key.len() + kv.value.len() > bytes_max
}

/// Checks the source's data against the local limits.
#[derive(Clone, Copy)]
pub(crate) struct LimitCheck<'a> {
    pub(crate) task: &'a SyncTask,
}

impl SyncTask {
    pub(crate) fn limit_check(&self) -> LimitCheck<'_> {
        LimitCheck { task: self }
    }
}

impl LimitCheck<'_> {
    /// Scans all current values once per snapshot copy. Returns only on error.
    pub(crate) async fn scan_limits(self) -> Result<Infallible> {
        if !self.task.progress.borrow().follow.limits.is_scanned {
            let view = self.task.state(Freshness::Any).await?.0;
            let bytes_max = self.task.deps.settings.max_request_bytes;
            let _guard = view.keys().snapshot().cancel_on_drop();
            let scan = off_thread(move || {
                let all =
                    RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
                let mut pages = view.keys().pages(&all)?;
                let mut limits = ObservedLimits::default();
                while !pages.is_done() {
                    let page = view.keys().next_page(&mut pages)?;
                    page.iter().for_each(|kv| limits.add(kv, bytes_max));
                }
                Ok::<_, mvcc::Error>(limits.large)
            });
            let large = scan.await?;
            self.task.progress.send_modify(|progress| {
                progress.follow.limits.large.extend(large);
                progress.follow.limits.is_scanned = true;
            });
        }
        std::future::pending().await
    }

    pub(crate) fn observe_limits(self, revisions: &[MirroredRevision]) {
        self.task.progress.send_if_modified(|progress| {
            let limits = &mut progress.follow.limits;
            for MirroredRevision { changes, .. } in revisions {
                changes
                    .iter()
                    .for_each(|kv| limits.add(kv, self.task.deps.settings.max_request_bytes));
                limits.puts = limits.puts.max(changes.iter().filter(|kv| kv.version > 0).count());
            }
            false
        });
    }

    /// Rejects a cutover if any value is too large to update locally.
    pub(crate) async fn check_value_sizes(self) -> Result<()> {
        let mut progress = self.task.progress.subscribe();
        let scanned = async { progress.wait_for(|p| p.follow.limits.is_scanned).await.is_ok() };
        timeout(SCAN_WAIT, scanned)
            .await
            .map_err(|_| self.task.lag_error("this standby", SCAN_WAIT))?;
        let view = self.task.state(Freshness::Any).await?.0;
        self.large_values(view.keys())?.map_or(Ok(()), |msg| Err(MigrationError::Blocked(msg)))
    }

    /// Returns a message listing the keys whose current values are too large, if any.
    pub(crate) fn large_values(self, view: &mvcc::View) -> Result<Option<String>, mvcc::Error> {
        let suspects = self.task.progress.borrow().follow.limits.large.clone();
        let mut keys = Vec::new();
        let bytes_max = self.task.deps.settings.max_request_bytes;
        for key in suspects.into_iter().take(LISTED_KEYS_MAX + 1) {
            let current = view.prev_kv(&key, view.revision().next())?;
            keys.extend(current.is_some_and(|kv| is_large(&kv, bytes_max)).then_some(key));
        }
        Ok((!keys.is_empty()).then(|| {
            let keys = format_keys(&keys);
            format!("--max-request-bytes here, {bytes_max}, is too small to update {keys}")
        }))
    }

    /// Returns a warning if a limit may be exceeded. It is not an error, since nested transactions
    /// allow more puts.
    pub(crate) fn limits_warning(self) -> Option<String> {
        let ObservedLimits { is_scanned, puts, .. } = &self.task.progress.borrow().follow.limits;
        let max = self.task.deps.settings.max_txn_ops;
        if *is_scanned {
            (*puts > max).then(|| {
                format!("a transaction at the source has had {puts} puts, and --max-txn-ops here is {max}")
            })
        } else {
            Some("value sizes have not been checked yet".to_owned())
        }
    }
}
