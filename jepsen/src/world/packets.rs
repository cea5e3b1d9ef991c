//! Delays, throttles, reorders and duplicates peer packets in user space. Uses NFQUEUE because not
//! every kernel has netem.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
    net::{Ipv4Addr, SocketAddrV4},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use nfq::{Message, Queue, Verdict};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use socket2::{Domain, Protocol, Socket, Type};

use super::network::QUEUE;
use crate::history::MemberIndex;

/// Queue length. Exceeds the number of packets in flight in any run.
const QUEUE_LEN: u32 = 65_536;

/// Delay resolution.
const TICK: Duration = Duration::from_micros(200);

/// A link with limited bandwidth drops packets that would wait for longer.
const LINK_BUFFER: Duration = Duration::from_millis(30);

/// The length of an IPv4 header, which ends with the addresses of the sender and the receiver.
const HEADER_BYTES: u16 = 20;

/// The sender and the receiver of a packet.
pub type Link = (MemberIndex, MemberIndex);

/// Shaping applied to each packet of a link.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Shaping {
    pub delay: Duration,
    /// Maximum random extra delay, which reorders packets unless `keeps_order` is set.
    pub jitter: Duration,
    pub keeps_order: bool,
    /// Unlimited if zero.
    pub bytes_per_second: u64,
    /// Percentage of packets duplicated.
    pub dup_percent: u32,
}

/// Handle to the packet shaping thread. Stopped on drop.
#[derive(Debug)]
pub struct Shaper {
    shaping: Arc<Mutex<BTreeMap<Link, Shaping>>>,
    handled: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Shaper {
    /// Starts to shape the links in `shaping`. It can later duplicate packets only if it does now.
    ///
    /// # Errors
    /// Fails if NFQUEUE is unavailable or bound by another process.
    pub fn start(seed: u64, shaping: BTreeMap<Link, Shaping>) -> Result<Shaper> {
        let mut queue = Queue::open().context("NFQUEUE")?;
        queue.bind(QUEUE).context("NFQUEUE")?;
        queue.set_queue_max_len(QUEUE, QUEUE_LEN).context("NFQUEUE")?;
        // Whole packets would fill the socket's buffer in a burst.
        if shaping.values().all(|shaping| shaping.dup_percent == 0) {
            queue.set_copy_range(QUEUE, HEADER_BYTES).context("NFQUEUE")?;
        }
        queue.set_nonblocking(true);
        // Duplicates are sent through a raw socket, which accepts whole packets.
        let raw = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(IPPROTO_RAW)))?;
        let (shaping, handled) = (Arc::new(Mutex::new(shaping)), Arc::new(AtomicU64::new(0)));
        let stop = Arc::new(AtomicBool::new(false));
        let mut worker = Worker {
            queue,
            raw,
            rng: StdRng::seed_from_u64(seed),
            delayed: BinaryHeap::new(),
            schedules: BTreeMap::new(),
            shaping: shaping.clone(),
            handled: handled.clone(),
        };
        let stopped = stop.clone();
        let thread = thread::Builder::new().name("packets".to_owned()).spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                worker.receive();
                worker.release_due();
                thread::sleep(TICK);
            }
        })?;
        Ok(Shaper { shaping, handled, stop, thread: Some(thread) })
    }

    /// Replaces the shaping of all links. The others pass their packets on at once.
    pub fn configure(&self, shaping: BTreeMap<Link, Shaping>) {
        *self.shaping.lock().unwrap_or_else(PoisonError::into_inner) = shaping;
    }

    /// Returns the number of packets processed.
    pub fn handled(&self) -> u64 {
        self.handled.load(Ordering::Relaxed)
    }
}

impl Drop for Shaper {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Raw IP protocol: the caller supplies the IP header.
const IPPROTO_RAW: i32 = 255;

struct Worker {
    queue: Queue,
    raw: Socket,
    rng: StdRng,
    delayed: BinaryHeap<Reverse<DelayedPacket>>,
    schedules: BTreeMap<Link, Schedule>,
    shaping: Arc<Mutex<BTreeMap<Link, Shaping>>>,
    handled: Arc<AtomicU64>,
}

/// The times that a link's earlier packets have taken.
#[derive(Default)]
struct Schedule {
    /// When they will have been sent at the link's bandwidth.
    busy_until: Option<Instant>,
    last_due: Option<Instant>,
}

impl Schedule {
    /// Returns when a packet arrives, or `None` if the link drops it. `luck` is from 0 to 1.
    fn due(&mut self, shaping: Shaping, bytes: usize, now: Instant, luck: f64) -> Option<Instant> {
        let mut sent = now;
        if shaping.bytes_per_second > 0 {
            sent = self.busy_until.unwrap_or(now).max(now);
            if sent - now > LINK_BUFFER {
                return None;
            }
            sent += Duration::from_secs_f64(bytes as f64 / shaping.bytes_per_second as f64);
            self.busy_until = Some(sent);
        }
        let due = Some(sent + shaping.delay + shaping.jitter.mul_f64(luck));
        let due = due.max(self.last_due);
        self.last_due = due.filter(|_| shaping.keeps_order);
        due
    }
}

impl Worker {
    fn receive(&mut self) {
        let shaping = self.shaping.lock().unwrap_or_else(PoisonError::into_inner).clone();
        // An error means that the queue is empty, or that it overflowed, which is ordinary loss.
        while let Ok(message) = self.queue.recv() {
            let [from, to] = addresses(&message).map(|address| address.octets()[2].into());
            let shaping = shaping.get(&(from, to)).copied().unwrap_or_default();
            self.enqueue(message, (from, to), shaping);
        }
    }

    fn enqueue(&mut self, mut message: Message, link: Link, shaping: Shaping) {
        let seq = self.handled.fetch_add(1, Ordering::Relaxed);
        if self.rng.random_range(0..100) < shaping.dup_percent {
            self.send_copy(&message);
        }
        let (bytes, luck) = (message.get_original_len(), self.rng.random_range(0.0..1.0));
        match self.schedules.entry(link).or_default().due(shaping, bytes, Instant::now(), luck) {
            Some(due) => self.delayed.push(Reverse(DelayedPacket { due, seq, message })),
            None => {
                message.set_verdict(Verdict::Drop);
                let _ = self.queue.verdict(message);
            }
        }
    }

    fn release_due(&mut self) {
        let now = Instant::now();
        while self.delayed.peek().is_some_and(|Reverse(next)| next.due <= now) {
            let Some(Reverse(mut next)) = self.delayed.pop() else { return };
            next.message.set_verdict(Verdict::Accept);
            // An error means that the packet was already dropped.
            let _ = self.queue.verdict(next.message);
        }
    }

    fn send_copy(&self, message: &Message) {
        let to = SocketAddrV4::new(addresses(message)[1], 0);
        // Best effort: a failure only means one duplicate fewer.
        let _ = self.raw.send_to(message.get_payload(), &to.into());
    }
}

/// Returns the sender and the receiver. The third byte of a member's address is its index.
fn addresses(message: &Message) -> [Ipv4Addr; 2] {
    let address = |offset: usize| message.get_payload().get(offset..)?.first_chunk().copied();
    [12, 16].map(|offset| Ipv4Addr::from(address(offset).unwrap_or([u8::MAX; 4])))
}

struct DelayedPacket {
    due: Instant,
    seq: u64,
    message: Message,
}

impl PartialEq for DelayedPacket {
    fn eq(&self, other: &DelayedPacket) -> bool {
        (self.due, self.seq) == (other.due, other.seq)
    }
}

impl Eq for DelayedPacket {}

impl PartialOrd for DelayedPacket {
    fn partial_cmp(&self, other: &DelayedPacket) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for DelayedPacket {
    fn cmp(&self, other: &DelayedPacket) -> std::cmp::Ordering {
        (self.due, self.seq).cmp(&(other.due, other.seq))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends packets of 1,000 bytes at one time, and returns their delays in ms.
    fn delays(shaping: Shaping, luck: &[f64]) -> Vec<Option<u128>> {
        let (mut schedule, now) = (Schedule::default(), Instant::now());
        let delay = |luck: &f64| Some((schedule.due(shaping, 1000, now, *luck)? - now).as_millis());
        luck.iter().map(delay).collect()
    }

    #[test]
    fn jitter_reorders_packets_unless_the_order_is_kept() {
        let [delay, jitter] = [10, 20].map(Duration::from_millis);
        let shaping = Shaping { delay, jitter, ..Shaping::default() };
        assert_eq!(delays(shaping, &[0.5, 0.0]), [Some(20), Some(10)]);
        assert_eq!(delays(Shaping { keeps_order: true, ..shaping }, &[0.5, 0.0]), [Some(20); 2]);
    }

    #[test]
    fn slow_link_spaces_packets_and_drops_the_excess() {
        let shaping = Shaping { bytes_per_second: 64_000, ..Shaping::default() };
        assert_eq!(delays(shaping, &[0.0; 3]), [Some(15), Some(31), None]);
    }
}
