//! Space: what the quota allows, what the disk has left, and how unneeded space is given back.
//!
//! Members differ in how much space they have, so each judges for itself, periodically and where
//! requests come in, and raises its NOSPACE alarm through the log. What is applied obeys that alarm
//! and nothing else.

pub mod cost;
mod disk;
mod reclaim;
mod stale_alarms;

use std::{
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, atomic::AtomicI64},
    time::Duration,
};

use tokio::{sync::Semaphore, time::Instant};
use tracing::{info, warn};

use self::disk::{Disk, Room};
use crate::{
    alarm::{Alarm, Alarms, Kind},
    node::{
        Error,
        proposal::Proposer,
        read::{Freshness, Reader},
    },
    raft::Raft,
    settings::Settings,
    state_machine::Rejection,
    storage::{Storage, off_thread},
};
use base::{
    proto::{
        command::command::Operation,
        etcdserverpb::{AlarmRequest, alarm_request::AlarmAction},
    },
    sync::watch,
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
    /// The disks at the last look.
    disks: Mutex<Vec<Disk>>,
    /// One permit, held while this member's alarm is on its way into the log. A call that is
    /// cancelled meanwhile returns it.
    raising: Semaphore,
    /// One permit, held while the space of compacted revisions is reclaimed.
    reclaiming: Semaphore,
    /// The compaction floor below which that was last done.
    reclaimed: Mutex<Option<Revision>>,
    /// One permit: two defragmentations at once would need twice the free space.
    rewriting: Semaphore,
    defragmentations: AtomicI64,
    defragmented: Mutex<Option<Told>>,
}

/// Told how long each defragmentation took.
type Told = Box<dyn Fn(Duration) + Send + Sync>;

/// The size of the store as it was, and what has been let in since.
struct Estimate {
    on_disk: u64,
    /// Bytes that were free beyond the reserve on the fullest disk.
    usable: u64,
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
        let estimate = Estimate { on_disk: 0, usable: 0, at: Instant::now(), admitted: u64::MAX };
        let disks = Mutex::new(Disk::all(&places, settings.disk_reserve_bytes));
        Space(Arc::new(Shared {
            identity,
            storage,
            proposer,
            reader,
            alarms,
            settings,
            places,
            estimate: Mutex::new(estimate),
            disks,
            raising: Semaphore::new(1),
            reclaiming: Semaphore::new(1),
            reclaimed: Mutex::new(None),
            rewriting: Semaphore::new(1),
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
        if !self.is_alarmed() && Box::pin(self.reclaim_compacted()).await && self.has_room(cost) {
            return Ok(());
        }
        Box::pin(self.raise()).await;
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
        match Box::pin(self.0.reader.view(Freshness::Linearizable)).await {
            Ok(view) if view.alarms()?.has(Kind::NO_SPACE) => {
                Err(Error::Rejected(Rejection::NoSpace))
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Looks after the space until Raft has ended.
    pub(crate) async fn watch(self, raft: Raft) {
        let mut before = self.0.storage.sizes();
        let mut room = self.check_disks(Room::Enough).await;
        while !raft.is_stopped() {
            tokio::time::sleep(TURN).await;
            room = self.check_disks(room).await;
            let now = self.0.storage.sizes();
            let is_full = self.quota().is_some_and(|quota| now.on_disk >= quota);
            // A store that has not grown since the alarm was disarmed is left alone, as in etcd.
            let lacks_room = room == Room::Low || is_full && now.on_disk > before.on_disk;
            before = now;
            self.disarm_removed(&raft).await;
            if !self.is_alarmed() {
                if lacks_room {
                    // It raises the alarm unless room can be made.
                    let _ = self.admit(1).await;
                }
            } else if self.0.settings.auto_disarm_nospace {
                self.disarm(room).await;
            }
        }
    }

    /// Whether a disk is within twice its reserve of being full.
    pub(crate) fn is_disk_nearly_full(&self) -> bool {
        self.disks().iter().any(Disk::is_nearly_full_now)
    }

    /// Returns the room on the fullest disk, and logs how it differs from `before`.
    async fn check_disks(&self, before: Room) -> Room {
        let (mut disks, storage) = (self.disks().clone(), self.0.storage.clone());
        let (disks, room) = off_thread(move || {
            for disk in &mut disks {
                disk.set_rows(storage.rows());
                disk.look();
            }
            let fullest = disks.iter().min_by_key(|disk| disk.room());
            let room = fullest.map_or(Room::Enough, |disk| log_room(disk, before));
            // Rewriting files takes space first. Each time, since a snapshot replaces the store.
            if let Err(error) = storage.let_compact(room != Room::Low) {
                warn!(%error, "could not switch compactions of files");
            }
            (disks, room)
        })
        .await;
        *self.disks() = disks;
        room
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
            disk_usable_bytes = self.usable_bytes(),
            "message exceeded backend quota; raising alarm"
        );
        if let Err(error) = self.propose(AlarmAction::Activate, self.alarm()).await {
            warn!(%error, "could not raise the alarm; the next request that needs space tries again");
        }
    }

    /// Deactivates this member's alarm if there is space, and makes space if there could be.
    async fn disarm(&self, room: Room) {
        let quota = self.quota().unwrap_or(u64::MAX);
        if room != Room::Enough || self.0.storage.sizes().on_disk >= quota - quota / MARGIN {
            // The next turn sees the result.
            self.reclaim_compacted().await;
            return;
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

    /// Sizes are sampled; requests admitted since the last sample count by their cost.
    fn has_room(&self, cost: u64) -> bool {
        let quota = self.quota().unwrap_or(u64::MAX);
        let mut estimate = self.estimate();
        if !estimate.fits(cost, quota) || estimate.at.elapsed() >= SIZE_FRESH_FOR {
            let on_disk = self.0.storage.sizes().on_disk;
            let usable = self.usable_bytes().unwrap_or(u64::MAX);
            *estimate = Estimate { on_disk, usable, at: Instant::now(), admitted: 0 };
        }
        let fits = estimate.fits(cost, quota);
        if fits {
            estimate.admitted += cost;
        }
        fits
    }

    /// Bytes that are free beyond the reserve on the fullest disk; `None` if no disk is watched.
    fn usable_bytes(&self) -> Option<u64> {
        self.disks().iter().filter_map(Disk::usable_now).min()
    }

    /// Bytes that the store may take; `None` for no limit.
    fn quota(&self) -> Option<u64> {
        u64::try_from(self.0.settings.quota_backend_bytes).ok()
    }

    fn estimate(&self) -> MutexGuard<'_, Estimate> {
        self.0.estimate.lock().expect(UNPOISONED)
    }

    fn disks(&self) -> MutexGuard<'_, Vec<Disk>> {
        self.0.disks.lock().expect(UNPOISONED)
    }
}

/// Logs when a disk becomes nearly full, or has room again. Returns its room.
fn log_room(disk: &Disk, before: Room) -> Room {
    let (path, free_bytes) = (disk.dir().display(), disk.free());
    match (before == Room::Low, disk.room() == Room::Low) {
        (false, true) => {
            warn!(%path, free_bytes, reserve_bytes = disk.reserve(), "disk is nearly full");
        }
        (true, false) => info!(free_bytes, "disk has room again"),
        (false, false) | (true, true) => {}
    }
    disk.room()
}

const UNPOISONED: &str = "no code panics while it holds this lock";

impl Estimate {
    fn fits(&self, cost: u64, quota: u64) -> bool {
        let added = self.admitted.saturating_add(cost);
        // A value is written to the log and to the store.
        self.on_disk.saturating_add(added) < quota && added.saturating_mul(2) <= self.usable
    }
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
