//! Peer traffic and snapshot transfer metrics. Labels hold member ids in etcd's format.

use std::{
    fmt::Display,
    time::{Duration, Instant},
};

use prometheus_client::metrics::{counter::Counter, gauge::Gauge};

use super::{Family, Histogram, Registrar};
use crate::{metrics, registrar::Labels};

metrics! {
    pub struct Peers {
        known: Family<Gauge, 2> = Family::new(["Local", "Remote"]), "etcd_network_known_peers",
            "Whether a peer is in this member's membership list";
        active: Family<Gauge, 2> = Family::new(["Local", "Remote"]), "etcd_network_active_peers",
            "Number of active connections to a peer";
        disconnected: Family<Counter, 2> = Family::new(["Local", "Remote"]),
            "etcd_network_disconnected_peers", "Number of disconnections from a peer";
        sent_bytes: Family<Counter, 1> = Family::new(["To"]), "etcd_network_peer_sent_bytes",
            "Total bytes sent to a peer";
        received_bytes: Family<Counter, 1> = Family::new(["From"]),
            "etcd_network_peer_received_bytes", "Total bytes received from a peer";
        sent_failures: Family<Counter, 1> = Family::new(["To"]), "etcd_network_peer_sent_failures",
            "Number of failed sends to a peer";
        received_failures: Family<Counter, 1> = Family::new(["From"]),
            "etcd_network_peer_received_failures", "Number of failed receives from a peer";
        round_trip: Family<Histogram, 1> =
            Family::new_with(["To"], || Histogram::exponential(0.0001, 16)),
            "etcd_network_peer_round_trip_time_seconds", "Round-trip time to a peer";
    }
}

/// Metrics for the connections to one peer.
#[derive(Clone)]
pub struct PeerMetrics {
    pub sent_bytes: Counter,
    pub received_bytes: Counter,
    pub sent_failures: Counter,
    pub received_failures: Counter,
    pub round_trip: Histogram,
    active: Gauge,
    disconnected: Counter,
}

impl PeerMetrics {
    /// Counts the peer as active until the returned guard is dropped.
    #[must_use]
    pub fn track_active(&self) -> ActiveGuard {
        self.active.inc();
        ActiveGuard { active: self.active.clone(), disconnected: self.disconnected.clone() }
    }
}

pub struct ActiveGuard {
    active: Gauge,
    disconnected: Counter,
}

impl Drop for ActiveGuard {
    fn drop(&mut self) {
        self.active.dec();
        self.disconnected.inc();
    }
}

impl Peers {
    /// Resolves a peer's series. Call once per connection.
    pub fn peer(&self, local: impl Display, remote: impl Display) -> PeerMetrics {
        let (local, remote) = (local.to_string(), remote.to_string());
        PeerMetrics {
            sent_bytes: self.sent_bytes.with([&remote]),
            received_bytes: self.received_bytes.with([&remote]),
            sent_failures: self.sent_failures.with([&remote]),
            received_failures: self.received_failures.with([&remote]),
            round_trip: self.round_trip.with([&remote]),
            active: self.active.with([&local, &remote]),
            disconnected: self.disconnected.with([&local, &remote]),
        }
    }

    /// Sets whether `remote` is in the local membership list.
    pub fn set_known(&self, local: impl Display, remote: impl Display, is_known: bool) {
        self.known.with([&local.to_string(), &remote.to_string()]).set(i64::from(is_known));
    }
}

/// Metrics for Raft snapshots between members.
pub struct Snapshots {
    pub sent: TransferMetrics,
    pub received: TransferMetrics,
    /// Number of snapshots being installed.
    pub applying: Gauge,
    /// Time from the first chunk until the snapshot is installed.
    pub save_time: Histogram,
    /// Time to sync a received snapshot.
    pub sync_time: Histogram,
}

/// Snapshot transfer metrics for one direction.
pub struct TransferMetrics {
    inflight: Family<Gauge, 1>,
    successes: Family<Counter, 1>,
    failures: Family<Counter, 1>,
    duration: Family<Histogram, 1>,
}

impl TransferMetrics {
    fn new(label: &'static str) -> TransferMetrics {
        TransferMetrics {
            inflight: Family::new([label]),
            successes: Family::new([label]),
            failures: Family::new([label]),
            duration: Family::new_with([label], transfer_histogram),
        }
    }

    /// Counts a transfer as in flight until the guard is dropped. It is recorded as failed unless
    /// [`TransferGuard::finish`] is called.
    pub fn begin(&self, member: impl Display) -> TransferGuard<'_> {
        let labels = self.inflight.labels([&member.to_string()]);
        self.inflight.get_or_create_owned(&labels).inc();
        TransferGuard { metrics: self, labels, start: Instant::now(), succeeded: false }
    }
}

pub struct TransferGuard<'a> {
    metrics: &'a TransferMetrics,
    labels: Labels<1>,
    start: Instant,
    succeeded: bool,
}

impl TransferGuard<'_> {
    /// Marks the transfer as successful and returns its duration.
    pub fn finish(mut self) -> Duration {
        self.succeeded = true;
        self.start.elapsed()
    }
}

impl Drop for TransferGuard<'_> {
    fn drop(&mut self) {
        let TransferGuard { metrics, labels, start, succeeded } = self;
        metrics.inflight.get_or_create_owned(labels).dec();
        if *succeeded {
            metrics.successes.get_or_create_owned(labels).inc();
            metrics.duration.get_or_create_owned(labels).observe(start.elapsed());
        } else {
            metrics.failures.get_or_create_owned(labels).inc();
        }
    }
}

fn transfer_histogram() -> Histogram {
    Histogram::exponential(0.1, 10)
}

impl Default for Snapshots {
    fn default() -> Snapshots {
        Snapshots {
            sent: TransferMetrics::new("To"),
            received: TransferMetrics::new("From"),
            applying: Gauge::default(),
            save_time: transfer_histogram(),
            sync_time: super::latency_histogram(),
        }
    }
}

impl Snapshots {
    #[rustfmt::skip] // a table
    pub(super) fn register(&self, registry: &mut impl Registrar) {
        let Snapshots { sent, received, applying, save_time, sync_time } = self;
        registry.register("etcd_network_snapshot_send_inflights_total",
            "Number of snapshots being sent", sent.inflight.clone());
        registry.register("etcd_network_snapshot_send_success",
            "Number of snapshots sent", sent.successes.clone());
        registry.register("etcd_network_snapshot_send_failures",
            "Number of failed snapshot sends", sent.failures.clone());
        registry.register("etcd_network_snapshot_send_total_duration_seconds",
            "Time to send a snapshot", sent.duration.clone());
        registry.register("etcd_network_snapshot_receive_inflights_total",
            "Number of snapshots being received", received.inflight.clone());
        registry.register("etcd_network_snapshot_receive_success",
            "Number of snapshots received", received.successes.clone());
        registry.register("etcd_network_snapshot_receive_failures",
            "Number of failed snapshot receives", received.failures.clone());
        registry.register("etcd_network_snapshot_receive_total_duration_seconds",
            "Time to receive a snapshot", received.duration.clone());
        registry.register("etcd_server_snapshot_apply_in_progress_total",
            "Number of snapshots being installed", applying.clone());
        registry.register("etcd_snap_db_save_total_duration_seconds",
            "Time to receive and install a snapshot", save_time.clone());
        registry.register("etcd_snap_db_fsync_duration_seconds",
            "Time to fsync a received snapshot", sync_time.clone());
    }
}
