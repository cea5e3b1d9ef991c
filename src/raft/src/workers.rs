//! Executors for the log writer and the apply loop, both of which block on disk I/O.

use std::{
    io,
    sync::{Arc, Mutex, PoisonError},
    thread::{Builder, JoinHandle},
};

use futures::future::BoxFuture;

/// Spawns the named worker as a runtime task.
pub type SpawnWorker = Arc<dyn Fn(&str, BoxFuture<'static, ()>) + Send + Sync>;

/// Execution mode, chosen by the code that starts the member.
#[derive(Clone)]
pub enum Workers {
    /// A dedicated thread per worker.
    Threads(Threads),
    /// Runtime tasks, so that a simulation controls all scheduling.
    Tasks(SpawnWorker),
}

impl Workers {
    pub(super) fn run(
        &self,
        name: &str,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<()> {
        match self {
            Workers::Threads(threads) => threads.spawn(name, work),
            Workers::Tasks(spawn) => {
                spawn(name, Box::pin(work));
                Ok(())
            }
        }
    }
}

/// A member's worker threads. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Threads(Arc<Mutex<Vec<JoinHandle<()>>>>);

impl Threads {
    fn spawn(&self, name: &str, work: impl Future<Output = ()> + Send + 'static) -> io::Result<()> {
        // No tokio runtime is needed: workers only wait on channels and disk I/O.
        let thread = Builder::new().name(name.to_owned());
        let thread = thread.spawn(move || futures::executor::block_on(work))?;
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(thread);
        Ok(())
    }

    /// Waits until all threads have exited and dropped their resources. A thread exits once all its
    /// senders are gone, so the member's runtime must be dropped first.
    ///
    /// Must be called before the process exits. RocksDB destroys its global state at exit, and a
    /// thread that closes a database at that point aborts the process.
    pub fn join(&self) {
        let threads = std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner));
        for thread in threads {
            // A panic would already have aborted the process.
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicBool, Ordering},
        time::Duration,
    };

    use tokio::sync::oneshot;

    use super::*;

    struct SlowDrop(Arc<AtomicBool>);

    impl Drop for SlowDrop {
        fn drop(&mut self) {
            std::thread::sleep(Duration::from_millis(20));
            self.0.store(true, Ordering::SeqCst);
        }
    }

    #[test]
    fn join_waits_for_resources_to_drop() {
        let (threads, closed) = (Threads::default(), Arc::new(AtomicBool::new(false)));
        let (tx, rx) = oneshot::channel::<()>();
        let guard = SlowDrop(closed.clone());
        let work = async move {
            let _guard = guard;
            let _ = rx.await;
        };
        threads.clone().spawn("held", work).unwrap();
        drop(tx);
        threads.join();
        assert!(closed.load(Ordering::SeqCst));
    }
}
