//! CPU load generator.

use std::{
    hint,
    io::Result,
    num::NonZero,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
};

/// One spinning thread per CPU. Stopped on drop.
#[derive(Debug)]
pub struct Busy {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Busy {
    /// # Errors
    /// Fails if a thread cannot be spawned.
    pub fn start() -> Result<Busy> {
        let mut busy = Busy { stop: Arc::default(), threads: Vec::new() };
        for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
            let stop = busy.stop.clone();
            let spin = move || {
                while !stop.load(Ordering::Relaxed) {
                    hint::spin_loop();
                }
            };
            busy.threads.push(thread::Builder::new().name("busy".to_owned()).spawn(spin)?);
        }
        Ok(busy)
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}
