//! Backend quota, disk space monitoring and space reclamation.
//!
//! Members have different amounts of space, so each checks its own, periodically and at admission,
//! and raises its NOSPACE alarm through the log. The state machine enforces only that alarm.

pub mod cost;
mod disk;
mod reclaim;
mod stale_alarms;

use std::{
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicI64, AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::{
    sync::Semaphore,
    time::{Instant, sleep},
};
use tracing::{info, warn};

pub use self::disk::release_ballast_if_full;
use self::disk::{Disk, DiskSpace};
use crate::{
    Error,
    proposal::Proposer,
    read::{Freshness, Reader},
};
use orrery_concurrency::watch;
use orrery_proto::{
    command::command::Operation,
    etcdserverpb::{AlarmRequest, alarm_request::AlarmAction},
};
use orrery_raft::Raft;
use orrery_settings::Settings;
use orrery_state_machine::Rejection;
use orrery_storage::{Storage, off_thread};
use orrery_tables::{
    alarm::{Alarm, Alarms, Kind},
    membership::Members,
};
use orrery_types::{Identity, Revision};

/// Lifetime of a size sample. Matches the batch interval at which etcd's size grows.
const SAMPLE_TTL: Duration = Duration::from_millis(100);

/// Interval of the background space check.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// An alarm is disarmed automatically only once 1/20 of the quota is free. With less, it would be
/// raised again immediately.
const DISARM_MARGIN: u64 = 20;

/// Maximum time for which a write waits for the unapplied ones that take the rest of the quota.
const UNAPPLIED_WAIT_MAX: Duration = Duration::from_secs(5);

/// Interval at which such a write checks again.
const UNAPPLIED_POLL: Duration = Duration::from_millis(10);

/// Counts an admitted write against the quota until it is dropped, once the write is applied.
pub struct UnappliedWrite {
    total: Arc<AtomicU64>,
    cost: u64,
}

impl Drop for UnappliedWrite {
    fn drop(&mut self) {
        self.total.fetch_sub(self.cost, Ordering::Relaxed);
    }
}

/// Enforces a member's backend quota and disk reserve. Cheap to clone.
#[derive(Clone)]
pub struct Quota(Arc<Inner>);

/// Dependencies of a [`Quota`].
pub struct QuotaDeps {
    pub identity: Identity,
    pub storage: Storage,
    pub proposer: Proposer,
    pub reader: Reader,
    pub alarms: watch::Receiver<Arc<Alarms>>,
    pub members: watch::Receiver<Arc<Members>>,
    pub settings: Settings,
    /// The data and log directories.
    pub disk_paths: Vec<PathBuf>,
}

struct Inner {
    identity: Identity,
    storage: Storage,
    proposer: Proposer,
    reader: Reader,
    alarms: watch::Receiver<Arc<Alarms>>,
    members: watch::Receiver<Arc<Members>>,
    settings: Settings,
    /// The data and log directories.
    disk_paths: Vec<PathBuf>,
    estimate: Mutex<Estimate>,
    /// The total cost of all [`UnappliedWrite`]s.
    unapplied: Arc<AtomicU64>,
    /// Disk state as of the last check.
    disks: Mutex<Vec<Disk>>,
    /// A single permit, held while the alarm is being proposed. Cancellation releases it.
    alarm_lock: Semaphore,
    /// A single permit, held while the space of compacted revisions is reclaimed.
    reclaim_lock: Semaphore,
    /// The compact revision up to which space was last reclaimed.
    reclaimed_rev: Mutex<Option<Revision>>,
    /// A single permit: concurrent defragmentations would need twice the free space.
    defrag_lock: Semaphore,
    defragmentations: AtomicI64,
    defrag_observer: Mutex<Option<DefragObserver>>,
}

/// Called with the duration of each defragmentation.
type DefragObserver = Box<dyn Fn(Duration) + Send + Sync>;

/// The last size sample, and the admitted bytes that it may lack.
struct Estimate {
    on_disk: u64,
    /// Free bytes above the reserve on the fullest disk.
    usable: u64,
    sampled_at: Instant,
    admitted: u64,
}

impl Quota {
    pub fn new(deps: QuotaDeps) -> Quota {
        let QuotaDeps {
            identity,
            storage,
            proposer,
            reader,
            alarms,
            members,
            settings,
            disk_paths,
        } = deps;
        log_quota(members.borrow().capacity.effective_quota(settings.quota_backend_bytes));
        let estimate =
            Estimate { on_disk: 0, usable: 0, sampled_at: Instant::now(), admitted: u64::MAX };
        let disks = Mutex::new(Disk::all(&disk_paths, settings.disk_reserve_bytes));
        Quota(Arc::new(Inner {
            identity,
            storage,
            proposer,
            reader,
            alarms,
            members,
            settings,
            disk_paths,
            estimate: Mutex::new(estimate),
            unapplied: Arc::default(),
            disks,
            alarm_lock: Semaphore::new(1),
            reclaim_lock: Semaphore::new(1),
            reclaimed_rev: Mutex::new(None),
            defrag_lock: Semaphore::new(1),
            defragmentations: AtomicI64::new(0),
            defrag_observer: Mutex::new(None),
        }))
    }

    /// Admits a request of [`cost`] bytes, or raises the alarm and rejects it. As in etcd, this
    /// precedes any further checks of the request.
    ///
    /// # Errors
    /// Fails with [`Rejection::NoSpace`], the same error that applying the request would return.
    /// Fails with [`Error::Refused`], and raises no alarm, if the audit log blocks compaction.
    /// Fails like a linearizable read if the member cannot confirm that its quota is current.
    /// Fails with [`Error::TooManyRequests`] if unapplied writes take the space for too long.
    pub async fn admit(&self, cost: u64) -> Result<Option<UnappliedWrite>, Error> {
        if cost == 0 {
            return Ok(None);
        }
        match self.try_reserve(cost) {
            Some(write) => Ok(Some(write)),
            None => Box::pin(self.admit_when_full(cost)).await.map(Some),
        }
    }

    async fn admit_when_full(&self, cost: u64) -> Result<UnappliedWrite, Error> {
        if let Some(write) = self.wait_for_unapplied(cost).await? {
            return Ok(write);
        }
        if !self.is_alarmed() {
            // The disk has space, and the quota may have been raised while this member was behind.
            if self.estimate().fits(cost, u64::MAX) {
                Box::pin(self.0.reader.view(Freshness::Linearizable)).await?;
            }
            match Box::pin(self.reclaim_compacted()).await {
                Ok(()) => {
                    if let Some(write) = self.wait_for_unapplied(cost).await? {
                        return Ok(write);
                    }
                }
                // An alarm would stop writes at all members, and outlast the fault. It is needed
                // only once the disk fills up.
                Err(Error::Refused(cause)) if self.estimate().fits(cost, u64::MAX) => {
                    return Err(Error::Refused(format!("database space exceeded: {cause}")));
                }
                Err(_) => {}
            }
        }
        Box::pin(self.raise()).await;
        Err(Error::Rejected(Rejection::NoSpace))
    }

    /// Reserves `cost` bytes, or returns `None` if they do not fit even without the unapplied
    /// writes. Those raise no alarm, because they may turn out to write nothing.
    async fn wait_for_unapplied(&self, cost: u64) -> Result<Option<UnappliedWrite>, Error> {
        let deadline = Instant::now() + UNAPPLIED_WAIT_MAX;
        loop {
            if let Some(write) = self.try_reserve(cost) {
                return Ok(Some(write));
            }
            let stored = Estimate { admitted: 0, ..*self.estimate() };
            if !stored.fits(cost, self.quota().unwrap_or(u64::MAX)) {
                return Ok(None);
            }
            if Instant::now() >= deadline {
                return Err(Error::TooManyRequests);
            }
            sleep(UNAPPLIED_POLL).await;
        }
    }

    /// Rejects a request that needs space while a NOSPACE alarm is active. Apply would reject it
    /// too, but only after it was logged on members whose disks may be full.
    ///
    /// # Errors
    /// Fails if a linearizable read confirms that a NOSPACE alarm is active.
    pub async fn check_alarm(&self, cost: u64) -> Result<(), Error> {
        let alarmed = cost > 0 && {
            let alarms = self.0.alarms.borrow();
            alarms.has(Kind::NO_SPACE) && !alarms.has(Kind::CORRUPT)
        };
        if !alarmed {
            return Ok(());
        }
        match Box::pin(self.0.reader.view(Freshness::Linearizable)).await {
            Ok(view) if view.alarms()?.has(Kind::NO_SPACE) => {
                Err(Error::Rejected(Rejection::NoSpace))
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Monitors the quota and disks until Raft stops.
    pub async fn run(self, raft: Raft) {
        let mut before = self.0.storage.sizes();
        let mut space = self.check_disks(DiskSpace::Enough).await;
        while !raft.is_stopped() {
            raft.ticks().sleep(CHECK_INTERVAL).await;
            space = self.check_disks(space).await;
            let now = self.0.storage.sizes();
            let is_full = self.quota().is_some_and(|quota| now.on_disk >= quota);
            // As in etcd, do not raise a disarmed alarm again unless the store has grown.
            let out_of_space = space == DiskSpace::Low || is_full && now.on_disk > before.on_disk;
            before = now;
            self.disarm_removed(&raft).await;
            if !self.is_alarmed() {
                if out_of_space {
                    // Raises the alarm unless space can be reclaimed.
                    let _ = self.admit(1).await;
                }
            } else if self.0.settings.auto_disarm_nospace {
                self.disarm(space).await;
            }
        }
    }

    /// Returns whether any disk is within twice its reserve of being full.
    pub fn is_disk_nearly_full(&self) -> bool {
        self.disks().iter().any(Disk::is_nearly_full_now)
    }

    /// Returns the free bytes and the reserve of the disk with the least free space.
    pub fn fullest_disk(&self) -> Option<(u64, u64)> {
        self.disks().iter().filter_map(|disk| Some((disk.free()?, disk.reserve()))).min()
    }

    /// Returns the free bytes above the reserve on the store's disk, if that is monitored.
    pub fn store_disk_usable(&self) -> Option<u64> {
        self.disks_usable()[0]
    }

    /// Returns the free bytes above the reserve on the store's disk, and on a separate log disk.
    pub fn disks_usable(&self) -> [Option<u64>; 2] {
        let disks = self.disks();
        [0, 1].map(|i| {
            disks.get(i).and_then(|disk| Some(disk.free()?.saturating_sub(disk.reserve())))
        })
    }

    /// Returns the space level of the fullest disk, logging any change from `before`.
    async fn check_disks(&self, before: DiskSpace) -> DiskSpace {
        let mut disks = self.disks().clone();
        let storage = self.0.storage.clone();
        let (disks, space) = off_thread(move || {
            for disk in &mut disks {
                disk.set_rows(storage.row_count());
                disk.refresh();
            }
            let fullest = disks.iter().min_by_key(|disk| disk.space());
            let space = fullest.map_or(DiskSpace::Enough, |disk| log_disk_space(disk, before));
            // RocksDB compaction needs temporary space. Set this on every check, because installing
            // a snapshot replaces the store.
            if let Err(error) = storage.set_auto_compaction(space != DiskSpace::Low) {
                warn!(%error, "failed to toggle RocksDB compactions");
            }
            (disks, space)
        })
        .await;
        *self.disks() = disks;
        space
    }

    /// Raises this member's alarm, unless it is active or being raised.
    async fn raise(&self) {
        if self.is_alarmed() {
            return;
        }
        let Ok(_permit) = self.0.alarm_lock.try_acquire() else { return };
        let sizes = self.0.storage.sizes();
        warn!(
            "quota-size-bytes" = self.quota().map_or(-1, u64::cast_signed),
            "current-db-size-bytes" = sizes.on_disk,
            disk_usable_bytes = self.usable_bytes(),
            "message exceeded backend quota; raising alarm"
        );
        if let Err(error) = self.propose(AlarmAction::Activate, self.alarm()).await {
            warn!(%error, "failed to raise NOSPACE alarm; will retry on next write");
        }
    }

    /// Deactivates this member's alarm if there is enough space; otherwise tries to reclaim some.
    async fn disarm(&self, space: DiskSpace) {
        let quota = self.quota().unwrap_or(u64::MAX);
        if space != DiskSpace::Enough
            || self.0.storage.sizes().on_disk >= quota - quota / DISARM_MARGIN
        {
            // The next check sees the result.
            let _ = self.reclaim_compacted().await;
            return;
        }
        match self.propose(AlarmAction::Deactivate, self.alarm()).await {
            Ok(()) => info!("space is available; deactivated this member's NOSPACE alarm"),
            Err(error) => warn!(%error, "failed to deactivate this member's NOSPACE alarm"),
        }
    }

    async fn propose(&self, action: AlarmAction, alarm: Alarm) -> Result<(), Error> {
        let alarm = alarm.to_wire();
        let action = action as i32;
        let member_id = alarm.member_id;
        let request = AlarmRequest { action, member_id, alarm: alarm.alarm };
        self.0.proposer.command(Operation::Alarm(request)).await.map(drop)
    }

    fn alarm(&self) -> Alarm {
        Alarm { kind: Kind::NO_SPACE, member: self.0.identity.member }
    }

    fn is_alarmed(&self) -> bool {
        self.0.alarms.borrow().contains(self.alarm())
    }

    /// Reserves `cost` bytes if they fit on top of the last sample and the writes that it may lack.
    fn try_reserve(&self, cost: u64) -> Option<UnappliedWrite> {
        let quota = self.quota().unwrap_or(u64::MAX);
        let mut estimate = self.estimate();
        if !estimate.fits(cost, quota) || estimate.sampled_at.elapsed() >= SAMPLE_TTL {
            // Read first, so that a write that is applied meanwhile is counted at least once.
            let admitted = self.0.unapplied.load(Ordering::Relaxed);
            let on_disk = self.0.storage.sizes().on_disk;
            let usable = self.usable_bytes().unwrap_or(u64::MAX);
            *estimate = Estimate { on_disk, usable, sampled_at: Instant::now(), admitted };
        }
        if !estimate.fits(cost, quota) {
            return None;
        }
        estimate.admitted += cost;
        self.0.unapplied.fetch_add(cost, Ordering::Relaxed);
        Some(UnappliedWrite { total: self.0.unapplied.clone(), cost })
    }

    /// Returns the free bytes above the reserve on the fullest disk, if any disk is monitored.
    fn usable_bytes(&self) -> Option<u64> {
        self.disks().iter().filter_map(Disk::usable_now).min()
    }

    /// Returns the quota in bytes, or `None` if it is disabled.
    pub fn quota(&self) -> Option<u64> {
        let capacity = self.0.members.borrow().capacity;
        capacity.effective_quota(self.0.settings.quota_backend_bytes).try_into().ok()
    }

    fn estimate(&self) -> MutexGuard<'_, Estimate> {
        self.0.estimate.lock().expect(POISONED)
    }

    fn disks(&self) -> MutexGuard<'_, Vec<Disk>> {
        self.0.disks.lock().expect(POISONED)
    }
}

/// Logs when `disk` becomes nearly full or recovers, and returns its space level.
fn log_disk_space(disk: &Disk, before: DiskSpace) -> DiskSpace {
    let path = disk.dir().display();
    let free_bytes = disk.free();
    match (before == DiskSpace::Low, disk.space() == DiskSpace::Low) {
        (false, true) => {
            warn!(%path, free_bytes, reserve_bytes = disk.reserve(), "disk is nearly full");
        }
        (true, false) => info!(free_bytes, "disk is no longer nearly full"),
        (false, false) | (true, true) => {}
    }
    disk.space()
}

const POISONED: &str = "lock poisoned";

impl Estimate {
    fn fits(&self, cost: u64, quota: u64) -> bool {
        let added = self.admitted.saturating_add(cost);
        // A value is written twice: to the log and to the store.
        self.on_disk.saturating_add(added) < quota && added.saturating_mul(2) <= self.usable
    }
}

/// etcd warns above this quota because its store degrades. Orrery's does not, but operators may not
/// know that, so the warning is kept.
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
