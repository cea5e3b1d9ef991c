//! Follows the cluster's read mode, probes the voters' clocks, and reports fallbacks.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use orrery_clocks::Micros;
use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

use super::{
    LocalReads, SECOND,
    clock::{Fallback, check_bound},
    cross_check::{CrossCheck, Probe},
    lock,
};
use crate::Reads;
use orrery_concurrency::watch;
use orrery_proto::{
    peer::{ClockProbe, ClockReading, reply::Reply, request::Request},
    read_mode::{ReadMode, ReadModeStatus},
};
use orrery_tables::membership::Members;
use orrery_telemetry::METRICS;
use orrery_types::MemberId;

const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// Time for the time daemon to answer a request.
const DAEMON_TIME: Duration = Duration::from_millis(200);

/// Time after a start for the first confirmation, during which its absence is not logged.
const SETTLING: Duration = Duration::from_secs(3);

/// Time without a usable closed timestamp that counts as a fallback. Longer than a failover.
const UNCOVERED_MAX: Micros = 3 * SECOND;

impl LocalReads {
    fn fallback(&self, mode: ReadMode) -> Option<Fallback> {
        match (mode, self.clock.check(mode)) {
            (ReadMode::ReadIndex, _) | (ReadMode::LeaderLease, Ok(_)) => None,
            (_, Err(fault)) => Some(fault),
            (ReadMode::CommitWait, Ok(now)) => {
                let is_covered = self.closed_index(now.unix_us + now.error_us?).is_some();
                let covered_at = &mut lock(&self.schedule).covered_at;
                if is_covered {
                    *covered_at = Some(now.monotonic_us);
                }
                let is_late = covered_at.is_none_or(|at| now.monotonic_us - at > UNCOVERED_MAX);
                is_late.then_some(Fallback::NotClosed)
            }
        }
    }
}

impl Reads<'_> {
    /// Returns the task that runs the mode in `members`. With the read index, it only waits.
    pub fn follow_read_mode(
        self,
        members: watch::Receiver<Arc<Members>>,
    ) -> BoxFuture<'static, ()> {
        let raft = self.raft.clone();
        Box::pin(async move { raft.reads().follow(members).await })
    }

    async fn follow(self, mut members: watch::Receiver<Arc<Members>>) {
        loop {
            let mode = members.borrow().read_mode;
            self.local.mode.send_replace(mode);
            METRICS.reads.fallback.set(0);
            METRICS.reads.clock_error.set(0.0);
            tokio::select! {
                changed = members.wait_for(|members| members.read_mode != mode) => {
                    if changed.is_err() {
                        return;
                    }
                }
                () = self.check_clocks(mode), if mode != ReadMode::ReadIndex => return,
                () = self.close_timestamps(), if mode == ReadMode::CommitWait => return,
            }
        }
    }

    /// Answers another member's clock probe.
    pub fn answer_clock_probe(self, probe: ClockProbe) -> ClockReading {
        let reading = self.clock_reading();
        if probe.with_bound {
            ClockReading { error_us: self.local.clock.error_bound(), ..reading }
        } else {
            reading
        }
    }

    /// Returns the time, with an error bound if the mode or a flag provides one.
    pub fn clock_reading(self) -> ClockReading {
        let mode = *self.local.mode.borrow();
        self.local.clock.sample(mode)
    }

    /// Returns the read mode, and whether this member can use it.
    pub fn read_mode_status(self) -> ReadModeStatus {
        let mode = *self.local.mode.borrow();
        let clock_error_us = self.clock_reading().error_us;
        let fallback = self.local.fallback(mode).map(|reason| reason.to_string());
        ReadModeStatus { mode: mode.into(), fallback: fallback.unwrap_or_default(), clock_error_us }
    }

    /// Replaces the bound and the fallback in `status` by those that `member` would have with
    /// commit wait. Returns `None` if it does not respond.
    pub async fn check_clock(
        self,
        member: MemberId,
        status: ReadModeStatus,
    ) -> Option<ReadModeStatus> {
        let mut clock_error_us = self.error_bound_of(member).await?;
        if clock_error_us.is_none() {
            tokio::time::sleep(DAEMON_TIME).await;
            clock_error_us = self.error_bound_of(member).await?;
        }
        let fallback = check_bound(clock_error_us).err().map(|reason| reason.to_string());
        Some(ReadModeStatus { fallback: fallback.unwrap_or_default(), clock_error_us, ..status })
    }

    async fn error_bound_of(self, member: MemberId) -> Option<Option<Micros>> {
        let probe = ClockProbe { with_bound: true };
        if member == self.raft.id() {
            return Some(self.answer_clock_probe(probe).error_us);
        }
        match self.raft.links().ask(member, Request::ClockProbe(probe)).await? {
            Reply::ClockProbe(reading) => Some(reading.error_us),
            _ => None,
        }
    }

    /// Runs until Raft stops. Probes overlap, so a silent voter delays no verdict.
    async fn check_clocks(self, mode: ReadMode) {
        let reads = &self.local;
        let start = Instant::now();
        let mut check = CrossCheck::new(self.raft.id(), mode);
        let mut probes = FuturesUnordered::new();
        let mut due = start;
        let mut logged = None;
        while !self.raft.is_stopped() {
            tokio::select! {
                () = sleep_until(due) => {
                    due = self.raft.ticks().next(PROBE_INTERVAL);
                    let others = self.raft.membership().voters().into_iter().filter(|id| *id != self.raft.id());
                    probes.extend(others.map(|voter| self.probe_clock(voter)));
                }
                Some(answer) = probes.next() => if let Some((voter, probe)) = answer {
                    check.record(voter, probe);
                },
            }
            let now = reads.clock.sample(mode);
            reads.clock.set_verdict(
                check.verdict(&self.raft.membership().voters(), now),
                mode,
                now,
            );
            lock(&reads.schedule).peer_error = check.largest_error();
            let fallback = reads.fallback(mode);
            let error = now.error_us.filter(|_| mode == ReadMode::CommitWait).unwrap_or(0);
            METRICS.reads.clock_error.set(error as f64 / SECOND as f64);
            METRICS.reads.fallback.set(fallback.is_some().into());
            let is_settled = fallback.is_none() || start.elapsed() >= SETTLING;
            if is_settled && logged.replace(fallback) != Some(fallback) {
                let mode = mode.name();
                match fallback {
                    Some(reason) => warn!(mode, %reason, "member falls back to the read index"),
                    None => info!(mode, "member uses the read mode"),
                }
            }
        }
    }

    async fn probe_clock(self, voter: MemberId) -> Option<(MemberId, Probe)> {
        let sent = self.clock_reading();
        let reply =
            self.raft.links().ask(voter, Request::ClockProbe(ClockProbe::default())).await?;
        let Reply::ClockProbe(remote) = reply else { return None };
        Some((voter, Probe { sent, remote, received: self.clock_reading() }))
    }
}
