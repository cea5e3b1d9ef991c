//! Blocking calls that cannot be cancelled, with at most one thread per dependency.
//!
//! A caller that times out and retries joins the call in progress, so a hung dependency holds one
//! thread and delays no other. The threads are not joined at exit.

use std::{collections::BTreeMap, io, sync::Mutex, thread};

use futures::{
    FutureExt,
    channel::oneshot::{self, Receiver},
    future::Shared,
};

use super::{Dependency, lock};

/// Concurrent calls, each with a thread: several times the host names of a large cluster.
const CALLS_MAX: usize = 64;

/// The calls in progress that return a `T`.
pub struct SingleFlight<T> {
    thread_name: &'static str,
    calls: Mutex<BTreeMap<Dependency, Shared<Receiver<T>>>>,
}

impl<T: Clone + Send + Sync + 'static> SingleFlight<T> {
    pub const fn new(thread_name: &'static str) -> SingleFlight<T> {
        SingleFlight { thread_name, calls: Mutex::new(BTreeMap::new()) }
    }

    /// Returns the result of the call to `dependency` that is in progress, or else that of `call`.
    ///
    /// # Errors
    /// Fails if too many calls are in progress, or no thread can be started.
    pub async fn run(
        &'static self,
        dependency: Dependency,
        call: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        self.join_or_start(dependency, call)?.await.map_err(io::Error::other)
    }

    fn join_or_start(
        &'static self,
        dependency: Dependency,
        call: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<Shared<Receiver<T>>> {
        let mut calls = lock(&self.calls);
        if let Some(result) = calls.get(&dependency) {
            return Ok(result.clone());
        }
        if calls.len() >= CALLS_MAX {
            let name = dependency.name;
            return Err(io::Error::other(format!("{name}: {CALLS_MAX} other calls are pending")));
        }
        let ((sender, result), key) = (oneshot::channel(), dependency.clone());
        thread::Builder::new().name(self.thread_name.to_owned()).spawn(move || {
            let _pending = dependency.begin();
            let value = call();
            lock(&self.calls).remove(&dependency);
            // All callers may have given up.
            let _ = sender.send(value);
        })?;
        Ok(calls.entry(key).or_insert(result.shared()).clone())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::dependency::Kind;

    #[tokio::test]
    async fn retries_join_a_hung_call_and_calls_are_bounded() {
        static CALLS: SingleFlight<u8> = SingleFlight::new("test");
        let host = |n: usize| Dependency::new(Kind::Dns, n.to_string());
        let hang = |n| {
            let (release, released) = mpsc::channel();
            let call = CALLS.run(host(n), move || released.recv().unwrap_or(0));
            assert!(call.now_or_never().is_none());
            release
        };
        let releases = Vec::from_iter((0..CALLS_MAX).map(hang));
        assert!(CALLS.run(host(CALLS_MAX), || 1).await.is_err());
        let mut retry = Box::pin(CALLS.run(host(0), || 1));
        assert!(futures::poll!(&mut retry).is_pending());
        releases[0].send(7).unwrap();
        assert_eq!(retry.await.unwrap(), 7);
        assert_eq!(CALLS.run(host(0), || 2).await.unwrap(), 2, "a result was cached");
    }
}
