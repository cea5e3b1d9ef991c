//! Space: what the quota allows, what the disk has left, and how unneeded space is given back.
//!
//! Members differ in how much space they have, so each judges for itself, periodically and where
//! requests come in, and raises its NOSPACE alarm through the log. What is applied obeys that alarm
//! and nothing else.

pub mod cost;
mod disk;
mod reclaim;
mod removed;

use std::{
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    time::Duration,
};

use tokio::{
    sync::{Semaphore, watch},
    time::Instant,
};
use tracing::{info, warn};

use self::disk::{Disk, Room};
pub(crate) use self::disk::{free_bytes, total_bytes as disk_bytes};
use crate::{
    alarm::{Alarm, Alarms, Kind},
    node::{
        Error,
        requests::{
            propose::Proposer,
            read::{Freshness, Reader},
        },
    },
    raft::Raft,
    settings::Settings,
    state_machine::Rejection,
    storage::{Sizes, Storage, off_thread},
};
use base::{
    proto::{
        command::command::Operation,
        etcdserverpb::{AlarmRequest, alarm_request::AlarmAction},
    },
    types::{Identity, Revision},
};

/// How long a size counts as current: etcd's grows in batches this far apart.
const SIZE_FRESH_FOR: Duration = Duration::from_millis(100);

/// How often a member checks its space when no request makes it.
const TURN: Duration = Duration::from_millis(500);

/// Share of the quota, one in twenty, that must be free before an alarm disarms itself: with less
/// it would be raised again at once.
const MARGIN: u64 = 20;

/// The space of a member. Clones share it.
#[derive(Clone)]
pub struct Space(Arc<Shared>);

struct Shared {
    identity: Identity,
    storage: Storage,
    proposer: Proposer,
    reader: Reader,
    alarms: watch::Receiver<Arc<Alarms>>,
    settings: Settings,
    /// Where the data is, and the log.
    places: Vec<PathBuf>,
    estimate: Mutex<Estimate>,
    disk_is_low: AtomicBool,
    /// One permit, held while this member's alarm is on its way into the log. A call that is
    /// cancelled meanwhile returns it.
    raising: Semaphore,
    /// One permit, held while the space of compacted revisions is reclaimed for the quota.
    reclaiming: Semaphore,
    /// The compaction floor below which that was last done.
    reclaimed: Mutex<Option<Revision>>,
    defragmentations: AtomicI64,
    defragmented: Mutex<Option<Told>>,
}

/// Told how long each defragmentation took.
type Told = Box<dyn Fn(Duration) + Send + Sync>;

/// The size of the store as it was, and what has been let in since.
struct Estimate {
    on_disk: u64,
    at: Instant,
    admitted: u64,
}

impl Space {
    pub(crate) fn new(
        identity: Identity,
        storage: Storage,
        proposer: Proposer,
        reader: Reader,
        alarms: watch::Receiver<Arc<Alarms>>,
        (settings, places): (Settings, Vec<PathBuf>),
    ) -> Space {
        log_quota(settings.quota_backend_bytes);
        let estimate = Estimate { on_disk: 0, at: Instant::now(), admitted: u64::MAX };
        Space(Arc::new(Shared {
            identity,
            storage,
            proposer,
            reader,
            alarms,
            settings,
            places,
            estimate: Mutex::new(estimate),
            disk_is_low: AtomicBool::new(false),
            raising: Semaphore::new(1),
            reclaiming: Semaphore::new(1),
            reclaimed: Mutex::new(None),
            defragmentations: AtomicI64::new(0),
            defragmented: Mutex::new(None),
        }))
    }

    /// Admits a request that costs this many bytes ([`cost`]), or raises the alarm and refuses it.
    /// As in etcd this comes before the request is looked at any further.
    ///
    /// # Errors
    /// There is no space: [`Rejection::NoSpace`], as applying the request would answer.
    pub async fn admit(&self, cost: u64) -> Result<(), Error> {
        if cost == 0 || self.has_room(cost) {
            return Ok(());
        }
        if self.reclaim_compacted().await && self.has_room(cost) {
            return Ok(());
        }
        self.raise().await;
        Err(Error::Rejected(Rejection::NoSpace))
    }

    /// Refuses a request that takes space while a NOSPACE alarm is active. Applying it would refuse
    /// it too, but first it would be written to the log of members whose disks may be full.
    ///
    /// # Errors
    /// A NOSPACE alarm is active, by a linearizable read.
    pub async fn check_alarm(&self, cost: u64) -> Result<(), Error> {
        let refused = cost > 0 && {
            let alarms = self.0.alarms.borrow();
            alarms.has(Kind::NO_SPACE) && !alarms.has(Kind::CORRUPT)
        };
        if !refused {
            return Ok(());
        }
        match self.0.reader.view(Freshness::Linearizable).await {
            Ok(view) if view.alarms()?.has(Kind::NO_SPACE) => {
                Err(Error::Rejected(Rejection::NoSpace))
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Gives back the space of deleted data, and returns when that is done. Requests are served
    /// meanwhile.
    ///
    /// # Errors
    /// The disk has too little room to rewrite the files, or fails.
    pub async fn defragment(&self) -> Result<(), Error> {
        let before = self.0.storage.sizes();
        let path = self.0.places.first().cloned().unwrap_or_default();
        info!(
            path = %path.display(),
            "current-db-size-bytes" = before.on_disk,
            "current-db-size-in-use-bytes" = before.in_use,
            "defragmenting"
        );
        self.check_room_to_defragment().await?;
        let started = Instant::now();
        self.0.defragmentations.fetch_add(1, Ordering::Relaxed);
        let storage = self.0.storage.clone();
        let done = off_thread(move || storage.reclaim()).await;
        self.0.defragmentations.fetch_sub(1, Ordering::Relaxed);
        done?;
        self.estimate().admitted = u64::MAX;
        let (after, took) = (self.0.storage.sizes(), started.elapsed());
        if let Some(count) = &*self.0.defragmented.lock().expect(UNPOISONED) {
            count(took);
        }
        info!(
            path = %path.display(),
            "current-db-size-bytes-diff" = difference(after.on_disk, before.on_disk),
            "current-db-size-bytes" = after.on_disk,
            "current-db-size-in-use-bytes-diff" = difference(after.in_use, before.in_use),
            "current-db-size-in-use-bytes" = after.in_use,
            took = ?took,
            "finished defragmenting directory"
        );
        Ok(())
    }

    /// Gives back the space of deleted data if it is at least `threshold_bytes`.
    pub async fn defragment_at_start(&self, threshold_bytes: u64) {
        let sizes = self.0.storage.sizes();
        if sizes.on_disk.saturating_sub(sizes.in_use) < threshold_bytes {
            info!(
                "current-db-size-bytes" = sizes.on_disk,
                "current-db-size-in-use-bytes" = sizes.in_use,
                "bootstrap-defrag-threshold-bytes" = threshold_bytes,
                "Skipping defragmentation"
            );
        } else if let Err(error) = self.defragment().await {
            warn!(%error, "could not give back space at the start");
        }
    }

    /// Defragmentations under way.
    pub fn defragmentations(&self) -> i64 {
        self.0.defragmentations.load(Ordering::Relaxed)
    }

    /// Has `count` called with the time that each defragmentation takes.
    pub fn count_defragmentations(&self, count: impl Fn(Duration) + Send + Sync + 'static) {
        *self.0.defragmented.lock().expect(UNPOISONED) = Some(Box::new(count));
    }

    /// Looks after the space until Raft has ended.
    pub(crate) async fn watch(self, raft: Raft) {
        let mut disks = Disk::all(&self.0.places, self.0.settings.disk_reserve_bytes);
        let mut before = self.0.storage.sizes();
        // Bytes in use when space was last given back: as long as they are the same, there is no
        // more to give.
        let mut tried = None;
        while !raft.is_stopped() {
            tokio::time::sleep(TURN).await;
            disks = off_thread(move || {
                disks.iter_mut().for_each(Disk::look);
                disks
            })
            .await;
            if let Some(fullest) = disks.iter().min_by_key(|disk| disk.room()) {
                self.note_room(fullest);
            }
            let now = self.0.storage.sizes();
            let is_full = self.quota().is_some_and(|quota| now.on_disk >= quota);
            // A store that has not grown since the alarm was disarmed is left alone, as in etcd.
            let mut has_grown = is_full && now.on_disk > before.on_disk;
            if has_grown && self.reclaim_compacted().await {
                has_grown = !self.has_room(0);
            }
            if self.0.disk_is_low.load(Ordering::Relaxed) {
                self.cut_log(&raft).await;
            }
            self.disarm_removed(&raft).await;
            if has_grown || self.0.disk_is_low.load(Ordering::Relaxed) {
                self.raise().await;
            } else if self.0.settings.auto_disarm_nospace {
                self.disarm(now, &mut tried).await;
            }
            before = now;
        }
    }

    fn note_room(&self, disk: &Disk) {
        let was_low = self.0.disk_is_low.load(Ordering::Relaxed);
        let is_low = match disk.room() {
            Room::Low => true,
            Room::Enough => false,
            Room::Between => was_low,
        };
        if is_low == was_low {
            return;
        }
        self.0.disk_is_low.store(is_low, Ordering::Relaxed);
        if is_low {
            let (path, free_bytes) = (disk.dir().display(), disk.free());
            warn!(%path, free_bytes, reserve_bytes = disk.reserve(), "disk is nearly full");
        } else {
            info!(free_bytes = disk.free(), "disk has room again");
        }
        // Rewriting files takes space first.
        if let Err(error) = self.0.storage.let_compact(!is_low) {
            warn!(%error, "could not switch compactions of files");
        }
    }

    /// Raises this member's alarm, unless it is active or being raised.
    async fn raise(&self) {
        if self.is_alarmed() {
            return;
        }
        let Ok(_raising) = self.0.raising.try_acquire() else { return };
        let sizes = self.0.storage.sizes();
        warn!(
            "quota-size-bytes" = self.0.settings.quota_backend_bytes,
            "current-db-size-bytes" = sizes.on_disk,
            "message exceeded backend quota; raising alarm"
        );
        if let Err(error) = self.propose(AlarmAction::Activate, self.alarm()).await {
            warn!(%error, "could not raise the alarm; the next request that needs space tries again");
        }
    }

    /// Deactivates this member's alarm if there is space, and makes space if there could be.
    async fn disarm(&self, now: Sizes, tried: &mut Option<u64>) {
        if !self.is_alarmed() {
            return;
        }
        let quota = self.quota().unwrap_or(u64::MAX);
        let fits = |bytes: u64| bytes < quota - quota / MARGIN;
        if !fits(now.on_disk) {
            if fits(now.in_use) && tried.replace(now.in_use) != Some(now.in_use) {
                let done = self.defragment().await;
                done.unwrap_or_else(|error| warn!(%error, "could not give back space"));
            }
            if !fits(self.0.storage.sizes().on_disk) {
                return;
            }
        }
        match self.propose(AlarmAction::Deactivate, self.alarm()).await {
            Ok(()) => info!("there is space again; deactivated this member's NOSPACE alarm"),
            Err(error) => warn!(%error, "could not deactivate this member's NOSPACE alarm"),
        }
    }

    async fn propose(&self, action: AlarmAction, alarm: Alarm) -> Result<(), Error> {
        let alarm = alarm.to_wire();
        let (action, member_id) = (action as i32, alarm.member_id);
        let request = AlarmRequest { action, member_id, alarm: alarm.alarm };
        self.0.proposer.command(Operation::Alarm(request)).await.map(drop)
    }

    fn alarm(&self) -> Alarm {
        Alarm { kind: Kind::NO_SPACE, member: self.0.identity.member }
    }

    fn is_alarmed(&self) -> bool {
        self.0.alarms.borrow().contains(self.alarm())
    }

    /// The size is sampled; requests admitted since the last sample count by their cost.
    fn has_room(&self, cost: u64) -> bool {
        if self.0.disk_is_low.load(Ordering::Relaxed) {
            return false;
        }
        let Some(quota) = self.quota() else { return true };
        let mut estimate = self.estimate();
        if !estimate.fits(cost, quota) || estimate.at.elapsed() >= SIZE_FRESH_FOR {
            let on_disk = self.0.storage.sizes().on_disk;
            *estimate = Estimate { on_disk, at: Instant::now(), admitted: 0 };
        }
        let fits = estimate.fits(cost, quota);
        if fits {
            estimate.admitted += cost;
        }
        fits
    }

    /// Bytes that the store may take; `None` for no limit.
    fn quota(&self) -> Option<u64> {
        u64::try_from(self.0.settings.quota_backend_bytes).ok()
    }

    fn estimate(&self) -> MutexGuard<'_, Estimate> {
        self.0.estimate.lock().expect(UNPOISONED)
    }
}

const UNPOISONED: &str = "no code panics while it holds this lock";

impl Estimate {
    fn fits(&self, cost: u64, quota: u64) -> bool {
        self.on_disk.saturating_add(self.admitted).saturating_add(cost) < quota
    }
}

fn difference(after: u64, before: u64) -> i64 {
    after.cast_signed().wrapping_sub(before.cast_signed())
}

/// etcd warns beyond this quota: its store suffers. Ours does not, but the operator may not know.
const QUOTA_BYTES_SUGGESTED: i64 = 8 << 30;

fn log_quota(bytes: i64) {
    if bytes < 0 {
        info!("quota-size-bytes" = bytes, "disabled backend quota");
        return;
    }
    if bytes > QUOTA_BYTES_SUGGESTED {
        warn!(
            "quota-size-bytes" = bytes,
            "quota-maximum-size-bytes" = QUOTA_BYTES_SUGGESTED,
            "quota exceeds the maximum value"
        );
    }
    info!("quota-size-bytes" = bytes, "enabled backend quota");
}
