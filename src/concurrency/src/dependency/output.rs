//! Outputs that never block their callers: each has a bounded queue and a thread that writes.
//!
//! A full queue drops its oldest lines, so that the reason for an exit is kept.

use std::{
    collections::VecDeque,
    io,
    sync::{Arc, Condvar, Mutex, PoisonError},
    thread,
    time::{Duration, Instant},
};

use tracing::warn;

use super::{Dependency, lock};

/// Time for all outputs together to write their queues at exit.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Minimum interval between warnings about dropped lines, which may be dropped in turn.
const WARNING_INTERVAL: Duration = Duration::from_secs(1);

static OUTPUTS: Mutex<Vec<QueuedOutput>> = Mutex::new(Vec::new());

/// An output of lines that lasts until the process exits. Cheap to clone.
#[derive(Clone)]
pub struct QueuedOutput(Arc<Inner>);

struct Inner {
    dependency: Dependency,
    bytes_max: usize,
    queue: Mutex<Queue>,
    filled: Condvar,
    drained: Condvar,
}

#[derive(Default)]
struct Queue {
    /// Each chunk consists of whole lines.
    chunks: VecDeque<Vec<u8>>,
    bytes: usize,
    is_writing: bool,
    /// Lines lost since the process started.
    dropped: usize,
}

impl QueuedOutput {
    /// Starts a thread that passes each chunk to `write`. The queue holds `bytes_max` bytes, or one
    /// larger chunk.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub fn start(
        dependency: Dependency,
        bytes_max: usize,
        write: impl FnMut(&[u8]) -> io::Result<()> + Send + 'static,
    ) -> io::Result<QueuedOutput> {
        let (queue, filled, drained) = Default::default();
        let inner = Arc::new(Inner { dependency, bytes_max, queue, filled, drained });
        let output = QueuedOutput(inner.clone());
        thread::Builder::new().name("output".to_owned()).spawn(move || inner.run(write))?;
        lock(&OUTPUTS).push(output.clone());
        Ok(output)
    }

    /// Queues one or more whole lines.
    pub fn push(&self, lines: &[u8]) {
        let (chunk, mut queue) = (lines.to_vec(), lock(&self.0.queue));
        while queue.bytes + chunk.len() > self.0.bytes_max
            && let Some(oldest) = queue.pop()
        {
            self.0.count_dropped(&mut queue, &oldest, "is too slow");
        }
        queue.bytes += chunk.len();
        queue.chunks.push_back(chunk);
        self.0.filled.notify_one();
    }

    fn flush(&self, timeout: Duration) {
        let is_busy = |queue: &mut Queue| queue.is_writing || !queue.chunks.is_empty();
        drop(self.0.drained.wait_timeout_while(lock(&self.0.queue), timeout, is_busy));
    }
}

impl Inner {
    fn run(&self, mut write: impl FnMut(&[u8]) -> io::Result<()>) {
        let (mut reported, mut next_warning) = (0, Instant::now());
        loop {
            let (chunk, pending) = (self.next_chunk(), self.dependency.begin());
            let result = write(&chunk);
            drop(pending);
            let mut queue = lock(&self.queue);
            if let Err(error) = result {
                self.count_dropped(&mut queue, &chunk, &format!("fails: {error}"));
            } else if queue.dropped > reported && Instant::now() >= next_warning {
                let count = queue.dropped - reported;
                // The warning may be for this queue.
                drop(queue);
                (reported, next_warning) = (reported + count, Instant::now() + WARNING_INTERVAL);
                warn!(output = &*self.dependency.name, count, "dropped output lines");
            }
        }
    }

    fn next_chunk(&self) -> Vec<u8> {
        let mut queue = lock(&self.queue);
        loop {
            queue.is_writing = !queue.chunks.is_empty();
            if let Some(chunk) = queue.pop() {
                return chunk;
            }
            self.drained.notify_all();
            queue = self.filled.wait(queue).unwrap_or_else(PoisonError::into_inner);
        }
    }

    fn count_dropped(&self, queue: &mut Queue, chunk: &[u8], problem: &str) {
        queue.dropped += chunk.split_inclusive(|byte| *byte == b'\n').count();
        self.dependency.report(format!("{problem}; lines dropped: {}", queue.dropped));
    }
}

impl Queue {
    fn pop(&mut self) -> Option<Vec<u8>> {
        self.chunks.pop_front().inspect(|chunk| self.bytes -= chunk.len())
    }
}

/// Blocks until all outputs have written their queues, for at most 2 s. Call it before the process
/// ends.
pub fn flush_all() {
    let (outputs, start) = (lock(&OUTPUTS).clone(), Instant::now());
    for output in outputs {
        output.flush(FLUSH_TIMEOUT.saturating_sub(start.elapsed()));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::dependency::Kind;

    #[test]
    fn blocked_output_keeps_the_newest_lines_and_counts_the_others() {
        let ((sender, written), (release, released)) = (mpsc::channel(), mpsc::channel::<()>());
        let write = move |chunk: &[u8]| {
            sender.send(chunk.to_vec()).unwrap();
            released.recv().unwrap_err();
            Ok(())
        };
        let output = QueuedOutput::start(Dependency::new(Kind::LogOutput, "a"), 4, write).unwrap();
        output.push(b"longer than the queue\n");
        assert_eq!(written.recv().unwrap(), b"longer than the queue\n");
        for lines in ["1\n2\n", "3\n", "4\n", "5\n"] {
            output.push(lines.as_bytes());
        }
        drop(release);
        output.flush(Duration::from_mins(1));
        assert_eq!(Vec::from_iter(written.try_iter()), [b"4\n", b"5\n"]);
        assert_eq!(lock(&output.0.queue).dropped, 3);
    }
}
