//! Limits on what is stored under a prefix.
//!
//! Each member counts once, and then follows by a watch. Writes are judged before they are
//! proposed, so those that are under way together can exceed a limit by their own size.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::future::join_all;
use tokio::time::sleep;

use super::{Parts, Priced};
use crate::{
    connection::prefix::bounds,
    mvcc,
    node::{Error, Freshness, Reader},
    state_machine::View,
    storage::{giving_way, off_thread},
};
use base::proto::{
    etcdserverpb::{PutRequest, RangeRequest, WatchCreateRequest},
    mvccpb::KeyValue,
    throughput::Limit,
};

/// Pause before a prefix is counted anew, since its watch has ended.
const RECOUNT: Duration = Duration::from_secs(1);

/// Keys that exist may grow until their limit is exceeded by one in so many bytes: Kubernetes
/// changes an object before it deletes it.
const GRACE: u64 = 10;

#[derive(Default)]
pub(super) struct Limits(Mutex<Arc<[Kept]>>);

struct Kept {
    limit: Limit,
    /// `None` until the first count; all passes meanwhile.
    stored: Mutex<Option<Stored>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Stored {
    keys: u64,
    bytes: u64,
}

impl Limits {
    /// Runs until Raft has ended.
    pub(super) async fn keep(&self, parts: &Parts) {
        let mut budgets = parts.budgets.clone();
        loop {
            let wanted = budgets.borrow().budgets.clone().unwrap_or_default().limits;
            let before = self.now();
            let kept = |limit: &Limit| {
                let same = before.iter().find(|it| it.limit.prefix == limit.prefix);
                Kept {
                    limit: limit.clone(),
                    stored: Mutex::new(same.and_then(|it| *lock(&it.stored))),
                }
            };
            let all: Arc<[Kept]> = wanted.iter().map(kept).collect();
            *lock(&self.0) = all.clone();
            let following: Vec<_> = all.iter().map(|kept| kept.follow(parts)).collect();
            let changed = async {
                let differs = budgets.wait_for(|now| {
                    now.budgets.as_ref().map_or(&[][..], |it| &it.limits) != wanted
                });
                differs.await.is_ok()
            };
            tokio::select! {
                biased;
                goes_on = changed => if !goes_on { return },
                _ = join_all(following), if !wanted.is_empty() => {}
            }
        }
    }

    pub(super) fn stored(&self) -> Vec<Limit> {
        let stored = |kept: &Kept| {
            let Stored { keys, bytes } = (*lock(&kept.stored))?;
            Some(Limit { prefix: kept.limit.prefix.clone(), keys, bytes })
        };
        self.now().iter().filter_map(stored).collect()
    }

    /// # Errors
    /// [`Error::OverLimit`], if the request could exceed one.
    pub(super) async fn check(&self, reader: &Reader, request: &impl Priced) -> Result<(), Error> {
        let all = self.now();
        for kept in all.iter() {
            let mut puts = request.puts();
            puts.retain(|put| put.key.starts_with(kept.limit.prefix.as_bytes()));
            let Some(stored) = *lock(&kept.stored) else { continue };
            // Only near a limit does it matter what the keys hold now.
            if exceeded(&kept.limit, stored, puts.iter().map(|put| (*put, None))).is_none() {
                continue;
            }
            let (view, mut with_sizes) = (reader.view(Freshness::Any).await?, Vec::new());
            for put in puts {
                let read = RangeRequest { key: put.key.clone(), ..RangeRequest::default() };
                with_sizes.push((put, view.keys().range(&read)?.kvs.first().map(size)));
            }
            if let Some(limit) = exceeded(&kept.limit, stored, with_sizes.into_iter()) {
                return Err(Error::OverLimit { prefix: kept.limit.prefix.clone(), limit });
            }
        }
        Ok(())
    }

    fn now(&self) -> Arc<[Kept]> {
        lock(&self.0).clone()
    }
}

/// The limit in words that puts would exceed, each given with the bytes that its key has now.
fn exceeded<'a>(
    limit: &Limit,
    before: Stored,
    puts: impl Iterator<Item = (&'a PutRequest, Option<u64>)>,
) -> Option<String> {
    let mut after = before;
    for (put, old) in puts {
        let new = (put.key.len() + put.value.len()) as u64;
        after.keys += u64::from(old.is_none());
        after.bytes += new.saturating_sub(old.unwrap_or(0));
    }
    let creates = after.keys > before.keys;
    let grace = if creates { 0 } else { limit.bytes / GRACE };
    if limit.keys > 0 && creates && after.keys > limit.keys {
        return Some(format!("{} keys", limit.keys));
    }
    let is_full = limit.bytes > 0 && after.bytes > limit.bytes.saturating_add(grace);
    (is_full && after.bytes > before.bytes).then(|| format!("{} bytes", limit.bytes))
}

impl Kept {
    async fn follow(&self, parts: &Parts) {
        loop {
            // The member stops, or the prefix was compacted or replaced under the count.
            let _ = self.count_and_follow(parts).await;
            sleep(RECOUNT).await;
        }
    }

    async fn count_and_follow(&self, parts: &Parts) -> Result<(), Error> {
        let (key, range_end) = bounds(&self.limit.prefix);
        let view = parts.reader.view(Freshness::Any).await?;
        let start_revision = view.keys().revision().next().get();
        let all =
            RangeRequest { key: key.clone(), range_end: range_end.clone(), ..Default::default() };
        let mut stored = off_thread(move || giving_way(|| count(&view, &all))).await?;
        let create = WatchCreateRequest {
            key,
            range_end,
            start_revision,
            prev_kv: true,
            ..Default::default()
        };
        let mut session = parts.hub.watch(create);
        loop {
            *lock(&self.stored) = Some(stored);
            let response = session.next_response().await?;
            for event in &response.events {
                let Some(kv) = &event.kv else { continue };
                match &event.prev_kv {
                    Some(old) => stored.remove(old),
                    None if kv.version == 1 => {}
                    None => return Ok(()),
                }
                if kv.version != 0 {
                    stored.add(kv);
                }
            }
            if response.canceled {
                return Ok(());
            }
        }
    }
}

fn count(view: &View, all: &RangeRequest) -> Result<Stored, mvcc::Error> {
    let (mut pages, mut stored) = (view.keys().pages(all)?, Stored::default());
    while !pages.are_done() {
        view.keys().next_page(&mut pages)?.iter().for_each(|kv| stored.add(kv));
    }
    Ok(stored)
}

impl Stored {
    fn add(&mut self, kv: &KeyValue) {
        (self.keys, self.bytes) = (self.keys + 1, self.bytes + size(kv));
    }

    fn remove(&mut self, kv: &KeyValue) {
        (self.keys, self.bytes) =
            (self.keys.saturating_sub(1), self.bytes.saturating_sub(size(kv)));
    }
}

fn size(kv: &KeyValue) -> u64 {
    (kv.key.len() + kv.value.len()) as u64
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_a_limit_keys_may_shrink_and_grow_a_little_but_none_is_created() {
        let limit = Limit { prefix: "k".to_owned(), keys: 10, bytes: 1000 };
        let judged = |(keys, bytes), new: usize, old| {
            let put = PutRequest { value: vec![0; new].into(), ..PutRequest::default() };
            exceeded(&limit, Stored { keys, bytes }, [(&put, old)].into_iter()).unwrap_or_default()
        };
        assert_eq!(judged((9, 900), 100, None), "");
        assert_eq!(judged((10, 900), 1, None), "10 keys");
        assert_eq!(judged((9, 900), 101, None), "1000 bytes");
        assert_eq!(judged((20, 1000), 150, Some(50)), "");
        assert_eq!(judged((9, 1000), 151, Some(50)), "1000 bytes");
        assert_eq!(judged((20, 5000), 50, Some(50)), "");
    }
}
