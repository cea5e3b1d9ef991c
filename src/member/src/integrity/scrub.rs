//! Scrubbing and corruption handling. A member with corrupt data leaves once quorum holds without
//! it.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::{error, info, warn};

use super::Integrity;
use crate::{ExitReason, admin_rpc::RPC_TIMEOUT};
use orrery_proto::care::{LeaveRequest, Mismatch, admin_peer_request::Query};
use orrery_requests::leadership::transfer_leader;
use orrery_storage::off_thread;
use orrery_telemetry::METRICS;
use orrery_types::MemberId;

/// Interval between cheap checks.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between requests for permission to leave.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The first scrub runs after the scrub interval divided by this. Otherwise a frequently restarted
/// member would never scrub.
const FIRST_SCRUB_DIVISOR: u32 = 24;

#[derive(Clone)]
pub(crate) struct Corruption {
    /// It goes into reports and support bundles, so it has no key and no text of RocksDB.
    pub(crate) summary: String,
    /// If false, the other members' data may be at fault instead.
    is_certain: bool,
}

pub(crate) fn first_scrub_delay(interval: Duration) -> Duration {
    interval / FIRST_SCRUB_DIVISOR
}

impl Integrity {
    /// Runs the integrity tasks until Raft stops or this member abandons its data.
    pub(crate) async fn run(&self) {
        let ctx = &self.ctx;
        METRICS.admin.corrupt.set(0);
        let check_dir = async {
            let Some(is_intact) = &ctx.options.is_intact else { return };
            let mut is_reported = false;
            // It goes on afterwards, because the check also notices when other files arrive there.
            while !ctx.raft.is_stopped() {
                ctx.raft.ticks().sleep(POLL_INTERVAL).await;
                let is_intact = is_intact.clone();
                if !off_thread(move || is_intact()).await && !is_reported {
                    let summary = "its data directory is gone or was replaced";
                    self.report(summary.to_owned(), summary, true);
                    is_reported = true;
                }
            }
        };
        tokio::join!(
            check_dir,
            self.scrub_loop(),
            self.leave_if_corrupt(),
            self.exit_if_diverged()
        );
    }

    /// Scrubs all files periodically, and immediately after a read hits corruption.
    async fn scrub_loop(&self) {
        let ctx = &self.ctx;
        let interval = self.ctx.settings.scrub_interval;
        let mut due = Instant::now() + first_scrub_delay(interval);
        while !interval.is_zero() && !ctx.raft.is_stopped() {
            ctx.raft.ticks().sleep(POLL_INTERVAL).await;
            if !orrery_storage::take_corruption_flag() && Instant::now() < due {
                continue;
            }
            let log = ctx.raft.log();
            let storage = ctx.storage.clone();
            let snapshot = ctx.storage.snapshot();
            // Cancels the scan if this task is dropped.
            let guard = snapshot.cancel_on_drop();
            let scan = move || log.find_corruption().or_else(|| storage.scrub(snapshot));
            if let Some(detail) = off_thread(scan).await {
                let summary = "a check of its files has failed; its log has the details";
                return self.report(summary.to_owned(), &detail, true);
            }
            drop(guard);
            due = Instant::now() + interval;
        }
    }

    /// Handles the result of the leader's consistency check.
    pub(crate) fn on_mismatch(&self, mismatch: &Mismatch) {
        if mismatch.prefixes.is_empty() {
            if self.corruption.send_if_modified(|slot| slot.take_if(|c| !c.is_certain).is_some()) {
                info!("local keys match the majority");
                METRICS.admin.corrupt.set(0);
            }
            return;
        }
        let display = |prefix: &bytes::Bytes| {
            if prefix.is_empty() { "other keys".to_owned() } else { orrery_values::key(prefix) }
        };
        let prefixes = mismatch.prefixes.iter().map(display).collect::<Vec<_>>().join(", ");
        let (others, revision) = if mismatch.is_outvoted {
            ("that of the majority", mismatch.revision)
        } else {
            ("that of others, and no majority agrees,", mismatch.revision)
        };
        let detail =
            format!("its data differs from {others} in {prefixes}, at revision {revision}");
        if mismatch.is_outvoted {
            self.divergence.send_replace(Some(detail.clone()));
        }
        let summary = format!(
            "its data differs from {others} at revision {revision}; its log names the prefixes"
        );
        self.report(summary, &detail, mismatch.is_outvoted);
    }

    /// Returns whether the local keys differ from the voter majority's. If so, no keys are served.
    pub fn is_diverged(&self) -> bool {
        self.divergence.borrow().is_some()
    }

    /// Waits until this member has diverged, and returns the difference.
    pub async fn wait_diverged(&self) -> String {
        let mut rx = self.divergence.subscribe();
        let detail = rx.wait_for(Option::is_some).await.ok().and_then(|detail| detail.clone());
        detail.expect("sender is owned by self")
    }

    /// Shuts down a diverged member that cannot rejoin, so that its clients fail over. Quorum is
    /// safe, because a majority of all voters has just agreed without it.
    async fn exit_if_diverged(&self) {
        let ctx = &self.ctx;
        if ctx.options.can_join {
            return;
        }
        let detail = self.wait_diverged().await;
        if ctx.raft.is_leader() {
            transfer_leader(&ctx.raft, None, ctx.raft.timing().election).await;
        }
        ctx.exit.send_replace(Some(ExitReason::Diverged(detail)));
    }

    /// Records the corruption. Only the log gets the `detail`.
    fn report(&self, summary: String, detail: &str, is_certain: bool) {
        self.corruption.send_if_modified(|current| {
            let is_new = current.as_ref().is_none_or(|current| is_certain && !current.is_certain);
            if is_new {
                let rejoins = is_certain && self.ctx.options.can_join;
                error!(reason = detail, heals = rejoins, "detected data corruption on this member");
                METRICS.admin.corrupt.set(1);
                *current = Some(Corruption { summary, is_certain });
            }
            is_new
        });
    }

    /// Returns whether local corruption is confirmed.
    pub(crate) fn is_corrupt(&self) -> bool {
        self.corruption.borrow().as_ref().is_some_and(|corruption| corruption.is_certain)
    }

    /// After confirmed corruption, asks the leader for permission to leave and rejoin. The member
    /// keeps running until then, because quorum may depend on it.
    async fn leave_if_corrupt(&self) {
        let ctx = &self.ctx;
        if !ctx.options.can_join {
            return;
        }
        let mut corruption = self.corruption.subscribe();
        drop(corruption.wait_for(|c| c.as_ref().is_some_and(|c| c.is_certain)).await);
        // Try each successor only once, since all of them may be corrupt.
        let members = ctx.members();
        let raft = &ctx.raft;
        let mut last_error = String::new();
        let mut successors: Vec<MemberId> =
            members.ids().filter(|id| *id != raft.id() && members.is_data_voter(*id)).collect();
        while !raft.is_stopped() {
            let leader = *raft.leader().borrow();
            let next = successors.iter().position(|id| raft.is_leader() && ctx.is_connected(*id));
            if let Some(i) = next {
                transfer_leader(raft, Some(successors.remove(i)), raft.timing().election).await;
            } else if let Some(leader) = leader {
                match ctx.call(leader, Query::Leave(LeaveRequest {}), RPC_TIMEOUT * 3).await {
                    Ok(_) => {
                        info!(
                            "quorum holds without this member; leaving to rejoin with empty data"
                        );
                        ctx.exit.send_replace(Some(ExitReason::Corrupt));
                        return;
                    }
                    Err(err) if err.to_string() == last_error => {}
                    Err(err) => {
                        last_error = err.to_string();
                        warn!(reason = last_error, "cannot leave yet; running with corrupt data");
                    }
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}
