//! Peer traffic and snapshot transfer metrics. Labels hold member ids in etcd's format.

use std::{
    fmt::Display,
    time::{Duration, Instant},
};

use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

use super::{Histogram, Labels};

fn to(member: &impl Display) -> Labels {
    vec![("To", member.to_string())]
}

fn from(member: &impl Display) -> Labels {
    vec![("From", member.to_string())]
}

pub struct Peers {
    known: Family<Labels, Gauge>,
    active: Family<Labels, Gauge>,
    disconnected: Family<Labels, Counter>,
    sent_bytes: Family<Labels, Counter>,
    received_bytes: Family<Labels, Counter>,
    sent_failures: Family<Labels, Counter>,
    received_failures: Family<Labels, Counter>,
    round_trip: Family<Labels, Histogram, fn() -> Histogram>,
}

impl Default for Peers {
    fn default() -> Peers {
        Peers {
            known: Family::default(),
            active: Family::default(),
            disconnected: Family::default(),
            sent_bytes: Family::default(),
            received_bytes: Family::default(),
            sent_failures: Family::default(),
            received_failures: Family::default(),
            round_trip: Family::new_with_constructor(|| Histogram::exponential(0.0001, 16)),
        }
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
        let labels = vec![("Local", local.to_string()), ("Remote", remote.to_string())];
        PeerMetrics {
            sent_bytes: self.sent_bytes.get_or_create_owned(&to(&remote)),
            received_bytes: self.received_bytes.get_or_create_owned(&from(&remote)),
            sent_failures: self.sent_failures.get_or_create_owned(&to(&remote)),
            received_failures: self.received_failures.get_or_create_owned(&from(&remote)),
            round_trip: self.round_trip.get_or_create_owned(&to(&remote)),
            active: self.active.get_or_create_owned(&labels),
            disconnected: self.disconnected.get_or_create_owned(&labels),
        }
    }

    /// Sets whether `remote` is in the local membership list.
    pub fn set_known(&self, local: impl Display, remote: impl Display, is_known: bool) {
        let labels = vec![("Local", local.to_string()), ("Remote", remote.to_string())];
        self.known.get_or_create_owned(&labels).set(i64::from(is_known));
    }

    #[rustfmt::skip] // a table
    pub(super) fn register(&self, registry: &mut Registry) {
        registry.register("etcd_network_known_peers", "Known peers", self.known.clone());
        registry.register("etcd_network_active_peers",
            "Connected peers", self.active.clone());
        registry.register("etcd_network_disconnected_peers",
            "Peer disconnections", self.disconnected.clone());
        registry.register("etcd_network_peer_sent_bytes",
            "Bytes sent to members", self.sent_bytes.clone());
        registry.register("etcd_network_peer_received_bytes",
            "Bytes received from members", self.received_bytes.clone());
        registry.register("etcd_network_peer_sent_failures",
            "Failed sends to peers", self.sent_failures.clone());
        registry.register("etcd_network_peer_received_failures",
            "Failed receives from peers", self.received_failures.clone());
        registry.register("etcd_network_peer_round_trip_time_seconds",
            "Round-trip time to peers", self.round_trip.clone());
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
    label: fn(&dyn Display) -> Labels,
    inflight: Family<Labels, Gauge>,
    successes: Family<Labels, Counter>,
    failures: Family<Labels, Counter>,
    duration: Family<Labels, Histogram, fn() -> Histogram>,
}

impl TransferMetrics {
    fn new(label: fn(&dyn Display) -> Labels) -> TransferMetrics {
        TransferMetrics {
            label,
            inflight: Family::default(),
            successes: Family::default(),
            failures: Family::default(),
            duration: Family::new_with_constructor(transfer_histogram),
        }
    }

    /// Counts a transfer as in flight until the guard is dropped. It is recorded as failed unless
    /// [`TransferGuard::finish`] is called.
    pub fn begin(&self, member: impl Display) -> TransferGuard<'_> {
        let labels = (self.label)(&member);
        self.inflight.get_or_create_owned(&labels).inc();
        TransferGuard { metrics: self, labels, start: Instant::now(), succeeded: false }
    }
}

pub struct TransferGuard<'a> {
    metrics: &'a TransferMetrics,
    labels: Labels,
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
            sent: TransferMetrics::new(|member| to(&member)),
            received: TransferMetrics::new(|member| from(&member)),
            applying: Gauge::default(),
            save_time: transfer_histogram(),
            sync_time: super::latency_histogram(),
        }
    }
}

impl Snapshots {
    #[rustfmt::skip] // a table
    pub(super) fn register(&self, registry: &mut Registry) {
        let Snapshots { sent, received, applying, save_time, sync_time } = self;
        registry.register("etcd_network_snapshot_send_inflights_total",
            "Snapshots being sent", sent.inflight.clone());
        registry.register("etcd_network_snapshot_send_success",
            "Snapshots sent", sent.successes.clone());
        registry.register("etcd_network_snapshot_send_failures",
            "Snapshots that could not be sent", sent.failures.clone());
        registry.register("etcd_network_snapshot_send_total_duration_seconds",
            "Time to send a snapshot", sent.duration.clone());
        registry.register("etcd_network_snapshot_receive_inflights_total",
            "Snapshots being received", received.inflight.clone());
        registry.register("etcd_network_snapshot_receive_success",
            "Snapshots received", received.successes.clone());
        registry.register("etcd_network_snapshot_receive_failures",
            "Failed snapshot receives", received.failures.clone());
        registry.register("etcd_network_snapshot_receive_total_duration_seconds",
            "Time to receive a snapshot", received.duration.clone());
        registry.register("etcd_server_snapshot_apply_in_progress_total",
            "Snapshots being installed", applying.clone());
        registry.register("etcd_snap_db_save_total_duration_seconds",
            "Time to receive and install a snapshot", save_time.clone());
        registry.register("etcd_snap_db_fsync_duration_seconds",
            "Time to fsync a received snapshot", sync_time.clone());
    }
}
