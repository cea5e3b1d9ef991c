//! Detects source data that exceeds the local request limits. etcd does not expose its flags, so
//! its limits are inferred from the data.

use std::{collections::BTreeSet, convert::Infallible, time::Duration};

use bytes::Bytes;
use tokio::time::timeout;

use super::Duty;
use crate::{
    mvcc,
    node::{
        Freshness,
        migration::{
            error::Trouble,
            monitor::late_writes::{NAMED_MAX, named},
        },
    },
    storage::off_thread,
};
use base::proto::{connect::MirroredRevision, etcdserverpb::RangeRequest, mvccpb::KeyValue};

/// Time that a cutover waits for the scan of all values.
const SCAN_WAIT: Duration = Duration::from_secs(120);

/// Evidence collected so far.
#[derive(Clone, Default)]
pub(crate) struct Limits {
    pub(crate) is_scanned: bool,
    /// A bounded sample of keys that have had an oversized value.
    large: BTreeSet<Bytes>,
    /// The most puts in any revision that this leader has mirrored.
    puts: usize,
}

impl Limits {
    fn add(&mut self, kv: &KeyValue, bytes_max: usize) {
        if !is_large(kv, bytes_max) {
            self.large.remove(&kv.key);
        } else if self.large.len() <= NAMED_MAX * 100 {
            self.large.insert(Bytes::copy_from_slice(&kv.key));
        }
    }
}

fn is_large(kv: &KeyValue, bytes_max: usize) -> bool {
    kv.key.len() + kv.value.len() > bytes_max
}

impl Duty {
    /// Scans all current values once per snapshot copy. Returns only on error.
    pub(crate) async fn scan_limits(&self) -> Result<Infallible, Trouble> {
        if !self.progress.borrow().limits.is_scanned {
            let (view, bytes_max) =
                (self.now(Freshness::Any).await?.0, self.parts.settings.max_request_bytes);
            let _wanted = view.keys().snapshot().while_wanted();
            let found = off_thread(move || {
                let all =
                    RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
                let (mut pages, mut found) = (view.keys().pages(&all)?, Limits::default());
                while !pages.are_done() {
                    view.keys()
                        .next_page(&mut pages)?
                        .iter()
                        .for_each(|kv| found.add(kv, bytes_max));
                }
                Ok::<_, mvcc::Error>(found.large)
            });
            let large = found.await?;
            self.progress.send_modify(|progress| {
                progress.limits.large.extend(large);
                progress.limits.is_scanned = true;
            });
        }
        std::future::pending().await
    }

    pub(crate) fn note_limits(&self, revisions: &[MirroredRevision]) {
        self.progress.send_if_modified(|progress| {
            let limits = &mut progress.limits;
            for MirroredRevision { changes, .. } in revisions {
                changes.iter().for_each(|kv| limits.add(kv, self.parts.settings.max_request_bytes));
                limits.puts = limits.puts.max(changes.iter().filter(|kv| kv.version > 0).count());
            }
            false
        });
    }

    /// Rejects a cutover if any value is too large to update locally.
    pub(crate) async fn refuse_large_values(&self) -> Result<(), Trouble> {
        let mut progress = self.progress.subscribe();
        let scanned = async { progress.wait_for(|now| now.limits.is_scanned).await.is_ok() };
        timeout(SCAN_WAIT, scanned).await.map_err(|_| self.behind("this standby", SCAN_WAIT))?;
        let view = self.now(Freshness::Any).await?.0;
        self.large_values(view.keys())?.map_or(Ok(()), |why| Err(Trouble::Hindered(why)))
    }

    /// Returns a message listing the keys whose current values are too large, if any.
    pub(crate) fn large_values(&self, view: &mvcc::View) -> Result<Option<String>, mvcc::Error> {
        let (suspects, mut keys) = (self.progress.borrow().limits.large.clone(), Vec::new());
        let bytes_max = self.parts.settings.max_request_bytes;
        for key in suspects.into_iter().take(NAMED_MAX + 1) {
            let current = view.before(&key, view.revision().next())?;
            keys.extend(current.is_some_and(|kv| is_large(&kv, bytes_max)).then_some(key));
        }
        Ok((!keys.is_empty()).then(|| {
            format!(
                "--max-request-bytes here, {bytes_max}, is too small to update {}",
                named(&keys)
            )
        }))
    }

    /// Returns a warning if a limit may be exceeded. It is not an error, since nested transactions
    /// allow more puts.
    pub(crate) fn limits_warning(&self) -> Option<String> {
        let (Limits { is_scanned, puts, .. }, most) =
            (&self.progress.borrow().limits, self.parts.settings.max_txn_ops);
        match is_scanned {
            false => Some("value sizes have not been checked yet".to_owned()),
            true => (*puts > most).then(|| {
                format!("a transaction at the source has had {puts} puts, and --max-txn-ops here is {most}")
            }),
        }
    }
}
