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
pub struct CpuLoad {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl CpuLoad {
    /// # Errors
    /// Fails if a thread cannot be spawned.
    pub fn start() -> Result<CpuLoad> {
        let mut load = CpuLoad { stop: Arc::default(), threads: Vec::new() };
        for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
            let stop = load.stop.clone();
            let spin = move || {
                while !stop.load(Ordering::Relaxed) {
                    hint::spin_loop();
                }
            };
            load.threads.push(thread::Builder::new().name("busy".to_owned()).spawn(spin)?);
        }
        Ok(load)
    }
}

impl Drop for CpuLoad {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}
