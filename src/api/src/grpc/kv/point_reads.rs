//! Runs single-key reads inline, unless they have recently waited for the disk.
//!
//! A cached read costs less than a handoff to the blocking pool. A read from disk blocks a runtime
//! worker, and with it other requests and heartbeats, and limits the disk to one read per worker.

use std::{
    cell::Cell,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use nix::sys::resource::{UsageWho, getrusage};
use tokio::{sync::Semaphore, time::Instant};
use tonic::Status;

use crate::grpc::offload;
use orrery_requests::Error;
use orrery_tables::mvcc;

/// A faster read is not checked for disk I/O, which saves a system call.
const SLOW: Duration = Duration::from_micros(100);

/// After a read from disk, inline reads are suspended for this many times its duration. Such reads
/// thus take at most 5% of a worker's time on average, but a single one is not bounded.
const SUSPENSION_FACTOR: u32 = 20;

/// Maximum concurrent reads on the blocking pool. Enough to keep an SSD busy, and leaves threads
/// for flushes and log reads.
const OFFLOADED_MAX: usize = 32;

/// Chooses the thread for single-key reads. Clones share their state.
#[derive(Clone)]
pub(crate) struct PointReads(Arc<Inner>);

struct Inner {
    origin: Instant,
    /// End of the suspension, in microseconds after `origin`.
    resume_micros: AtomicU64,
    permits: Arc<Semaphore>,
    has_read_disk: fn() -> bool,
}

impl Default for PointReads {
    fn default() -> PointReads {
        PointReads::with_probe(has_read_disk)
    }
}

impl PointReads {
    fn with_probe(has_read_disk: fn() -> bool) -> PointReads {
        let origin = Instant::now();
        let permits = Arc::new(Semaphore::new(OFFLOADED_MAX));
        PointReads(Arc::new(Inner { origin, resume_micros: 0.into(), permits, has_read_disk }))
    }

    /// Runs `read`, which must access a bounded number of keys.
    ///
    /// # Errors
    /// Fails if `read` fails.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> Result<T, mvcc::Error> + Send + 'static,
    ) -> Result<T, Status> {
        let Inner { origin, resume_micros, permits, has_read_disk } = &*self.0;
        let start = origin.elapsed();
        if start < Duration::from_micros(resume_micros.load(Ordering::Relaxed)) {
            let permit = permits.clone().acquire_owned();
            return Box::pin(async { offload::holding(permit.await, read).await }).await;
        }
        let result = read();
        let took = origin.elapsed().saturating_sub(start);
        // On a busy CPU, preemption also makes reads slow. Handoffs would only add to that load.
        if took >= SLOW && has_read_disk() {
            let resume = (start + took * SUSPENSION_FACTOR).as_micros();
            resume_micros.fetch_max(u64::try_from(resume).unwrap_or(u64::MAX), Ordering::Relaxed);
        }
        Ok(result.map_err(Error::from)?)
    }
}

/// Returns whether this thread has read from a block device since its previous call.
fn has_read_disk() -> bool {
    #[cfg(target_os = "linux")]
    const WHO: UsageWho = UsageWho::RUSAGE_THREAD;
    #[cfg(not(target_os = "linux"))]
    const WHO: UsageWho = UsageWho::RUSAGE_SELF;
    thread_local!(static BLOCKS: Cell<std::ffi::c_long> = const { Cell::new(0) });
    let blocks = getrusage(WHO).map_or(0, |usage| usage.block_reads());
    BLOCKS.replace(blocks) != blocks
}

#[cfg(test)]
mod tests {
    use std::{fs, sync::mpsc, thread};

    use futures::{FutureExt, future::join_all};
    use tokio::time::advance;

    use super::*;
    use orrery_types::Revision;

    /// Runs a read that takes `time` on the paused clock if it is inline. Returns whether it was.
    async fn is_inline(reads: &PointReads, time: Duration) -> bool {
        let caller = thread::current().id();
        let read = move || {
            let is_inline = thread::current().id() == caller;
            if is_inline {
                // The first poll advances the clock.
                advance(time).now_or_never();
            }
            Ok(is_inline)
        };
        reads.run(read).await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn read_from_disk_suspends_inline_reads() {
        let reads = PointReads::with_probe(|| true);
        assert!(is_inline(&reads, SLOW / 2).await);
        assert!(is_inline(&reads, SLOW).await);
        advance(SLOW * (SUSPENSION_FACTOR - 2)).await;
        assert!(!is_inline(&reads, Duration::ZERO).await);
        advance(SLOW).await;
        assert!(is_inline(&reads, Duration::ZERO).await);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_read_without_disk_stays_inline() {
        let reads = PointReads::with_probe(|| false);
        for _ in 0..2 {
            assert!(is_inline(&reads, 100 * SLOW).await);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn offloaded_read_fails_like_an_inline_one() {
        let reads = PointReads::with_probe(|| true);
        let fail = async || {
            reads.run(|| Err::<(), _>(mvcc::Error::Compacted(Revision::ZERO))).await.unwrap_err()
        };
        let inline = fail().await;
        is_inline(&reads, SLOW).await;
        assert!(!is_inline(&reads, Duration::ZERO).await);
        let offloaded = fail().await;
        assert_eq!((offloaded.code(), offloaded.message()), (inline.code(), inline.message()));
        assert_eq!(reads.0.permits.available_permits(), OFFLOADED_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn cancelled_reads_keep_their_permits_until_they_finish() {
        let reads = PointReads::with_probe(|| true);
        is_inline(&reads, SLOW).await;
        let cancelled_read = |_| {
            let (release, released) = mpsc::channel::<()>();
            let read = reads.run(move || Ok(released.recv()));
            assert!(tokio::task::coop::unconstrained(read).now_or_never().is_none());
            release
        };
        let blocked: Vec<_> = (0..OFFLOADED_MAX).map(cancelled_read).collect();
        assert_eq!(reads.0.permits.available_permits(), 0);
        drop(blocked);
        let later = (0..2 * OFFLOADED_MAX).map(|_| is_inline(&reads, Duration::ZERO));
        assert!(!join_all(later).await.contains(&true));
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn detects_page_cache_miss() {
        use nix::{
            fcntl::{PosixFadviseAdvice::POSIX_FADV_DONTNEED, posix_fadvise},
            sys::statfs::{EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC, statfs},
        };

        let dir = tempfile::tempdir().unwrap();
        let file_system = statfs(dir.path()).unwrap().filesystem_type();
        if ![EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC].contains(&file_system) {
            return orrery_testkit::machine::skip("page cache misses: TMPDIR must be ext4 or XFS");
        }
        let path = dir.path().join("file");
        fs::write(&path, [7; 4096]).unwrap();
        let file = fs::File::open(&path).unwrap();
        file.sync_all().unwrap();
        posix_fadvise(&file, 0, 0, POSIX_FADV_DONTNEED).unwrap();
        has_read_disk();
        fs::read(&path).unwrap();
        assert!(has_read_disk());
        // Page faults on this test's own code also count, but only once.
        assert!((0..10).any(|_| !has_read_disk()));
    }
}
