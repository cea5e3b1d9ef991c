//! Keeps the memory budget in line with the store's size and the cgroup's limit.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::Options;
use orrery_raft::Raft;
use orrery_raft_log::LogReader;
use orrery_storage::{MemoryBudget, Storage, off_thread};
use orrery_telemetry::METRICS;

/// Time between adjustments while entries are applied.
const INTERVAL: Duration = Duration::from_secs(2);

/// Additional time between adjustments on an idle member, whose limit may still change.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);

/// Applies the memory budget to a member's store and Raft log.
#[derive(Clone)]
pub(crate) struct MemoryTuner {
    storage: Storage,
    log: LogReader,
    /// The size that the log was opened with. Tests keep it small to exercise reads from disk.
    max_log_cache_bytes: usize,
    /// From `--memory-budget-bytes`.
    fixed: Option<MemoryBudget>,
}

impl MemoryTuner {
    /// Applies the initial budget. Returns `None` for an in-memory store.
    pub(crate) fn start(
        options: &Options,
        storage: &Storage,
        log: &LogReader,
    ) -> Option<MemoryTuner> {
        options.state_dir.as_ref()?;
        let bytes = options.settings.memory_budget_bytes;
        if let Some(limit) = orrery_memory::read_limit().filter(|limit| bytes > limit / 2) {
            warn!(bytes, limit, "--memory-budget-bytes exceeds half of the memory limit");
        }
        let fixed = (bytes > 0).then(|| MemoryBudget::fixed(bytes));
        let tuner = MemoryTuner {
            storage: storage.clone(),
            log: log.clone(),
            max_log_cache_bytes: options.log.cache_bytes,
            fixed,
        };
        tuner.adjust();
        Some(tuner)
    }

    /// Adjusts the budget until Raft stops.
    pub(crate) async fn run(self, raft: Raft) {
        sleep(INTERVAL).await;
        while !raft.is_stopped() {
            let tuner = self.clone();
            let next = raft.applied().index() + 1;
            off_thread(move || tuner.adjust()).await;
            let _ = timeout(IDLE_INTERVAL, raft.applied().wait(next)).await;
            sleep(INTERVAL).await;
        }
    }

    fn adjust(&self) {
        let limit = orrery_memory::read_limit();
        let automatic = || MemoryBudget::automatic(self.storage.sizes().on_disk, limit);
        let budget = self.fixed.unwrap_or_else(automatic);
        orrery_memory::configure(limit, self.fixed.map(MemoryBudget::bytes));
        METRICS.disk.memory_budget.set(i64::try_from(budget.bytes()).unwrap_or(i64::MAX));
        let log_cache = usize::try_from(budget.log_cache_bytes()).unwrap_or(usize::MAX);
        self.log.resize_cache(log_cache.min(self.max_log_cache_bytes));
        if let Err(error) = self.storage.set_memory_budget(budget) {
            warn!(%error, "failed to resize the write buffers");
        }
    }
}
