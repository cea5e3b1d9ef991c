//! Delays, reorders and duplicates peer packets in user space. Uses NFQUEUE because not every
//! kernel has netem.

use std::{
    cmp::Reverse,
    collections::BinaryHeap,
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

/// Queue length. Exceeds the number of packets in flight in any run.
const QUEUE_LEN: u32 = 65_536;

/// Delay resolution.
const TICK: Duration = Duration::from_micros(200);

/// Shaping applied to each packet.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Shaping {
    pub delay: Duration,
    /// Maximum random extra delay, which reorders packets.
    pub jitter: Duration,
    /// Percentage of packets duplicated.
    pub dup_percent: u32,
}

/// Handle to the packet shaping thread. Stopped on drop.
#[derive(Debug)]
pub struct Shaper {
    shaping: Arc<Mutex<Shaping>>,
    handled: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Shaper {
    /// # Errors
    /// Fails if NFQUEUE is unavailable or bound by another process.
    pub fn start(seed: u64) -> Result<Shaper> {
        let mut queue = Queue::open().context("NFQUEUE")?;
        queue.bind(QUEUE).context("NFQUEUE")?;
        queue.set_queue_max_len(QUEUE, QUEUE_LEN).context("NFQUEUE")?;
        queue.set_nonblocking(true);
        // Duplicates are sent through a raw socket, which accepts whole packets.
        let raw = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(IPPROTO_RAW)))?;
        let (shaping, handled) = (Arc::new(Mutex::default()), Arc::new(AtomicU64::new(0)));
        let stop = Arc::new(AtomicBool::new(false));
        let mut worker = Worker {
            queue,
            raw,
            rng: StdRng::seed_from_u64(seed),
            delayed: BinaryHeap::new(),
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

    pub fn configure(&self, shaping: Shaping) {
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
    shaping: Arc<Mutex<Shaping>>,
    handled: Arc<AtomicU64>,
}

impl Worker {
    fn receive(&mut self) {
        let shaping = *self.shaping.lock().unwrap_or_else(PoisonError::into_inner);
        // An error means that the queue is empty, or that it overflowed, which is ordinary loss.
        while let Ok(message) = self.queue.recv() {
            self.enqueue(message, shaping);
        }
    }

    fn enqueue(&mut self, message: Message, shaping: Shaping) {
        let seq = self.handled.fetch_add(1, Ordering::Relaxed);
        if self.rng.random_range(0..100) < shaping.dup_percent {
            self.send_copy(&message);
        }
        let jitter = shaping.jitter.mul_f64(self.rng.random_range(0.0..1.0));
        let due = Instant::now() + shaping.delay + jitter;
        self.delayed.push(Reverse(DelayedPacket { due, seq, message }));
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
        let packet = message.get_payload();
        if let Some(to) = packet.get(16..20).and_then(|octets| <[u8; 4]>::try_from(octets).ok()) {
            let to = SocketAddrV4::new(Ipv4Addr::from(to), 0);
            // Best effort: a failure only means one duplicate fewer.
            let _ = self.raw.send_to(packet, &to.into());
        }
    }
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
