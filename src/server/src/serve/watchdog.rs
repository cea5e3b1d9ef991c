//! Receives SIGTERM and SIGINT, and ends the process if its shutdown takes too long.
//!
//! The watchdog has a thread of its own, which does no file I/O and shares no runtime with the
//! member. Exiting at any point is as safe as a crash.

use std::{future::pending, io, thread, time::Duration};

use futures::{Stream, StreamExt, stream};
use nix::sys::signal::{SigSet, Signal};
use serde_json::Map;
use tokio::{
    runtime::Builder,
    signal::unix::{SignalKind, signal},
    time::{Instant, timeout, timeout_at},
};
use tracing::warn;

use orrery_concurrency::{
    dependency::{self, output::flush_all},
    watch,
};

/// Time from a signal to the forced exit. It covers a leadership transfer and the 7 s for requests
/// in flight, and is half of Kubernetes' default grace period.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);

/// Time for each step of a member that stops on its own. Longer, because a forced exit would
/// prevent a restart within the process.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Signals within this window count as one, because `timeout` and terminals signal both a process
/// and its group.
const SIGNAL_DEBOUNCE: Duration = Duration::from_secs(1);

/// What the main thread is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Opening or checking the member's files, while no member runs.
    Files,
    Running,
    /// A step of the shutdown, with what it waits for.
    Stopping(&'static str),
}

/// The main thread's handle to the watchdog.
pub(super) struct Watchdog {
    phase: watch::Sender<Phase>,
    /// The name of the first signal.
    signal: watch::Receiver<Option<&'static str>>,
}

/// The reason for a forced exit.
#[derive(Debug, PartialEq, Eq)]
enum ForcedExit {
    SecondSignal(&'static str),
    Timeout,
}

impl Watchdog {
    /// Starts the watchdog. Call it once, before any other thread is started.
    ///
    /// # Errors
    /// Fails if the thread or the signal handlers cannot be set up.
    pub(super) fn start() -> io::Result<Watchdog> {
        // All later threads inherit the mask. Otherwise the kernel might choose a thread that waits
        // for a disk, and the handler would not run.
        let mask = Signal::SIGTERM | Signal::SIGINT;
        SigSet::thread_block(&mask)?;
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let listen = |kind, name| {
            let _runtime = runtime.enter();
            let mut signal = signal(kind)?;
            io::Result::Ok(stream::poll_fn(move |cx| signal.poll_recv(cx)).map(move |()| name))
        };
        let signals = stream::select(
            listen(SignalKind::terminate(), "SIGTERM")?,
            listen(SignalKind::interrupt(), "SIGINT")?,
        );
        let (phase, phases) = watch::channel(Phase::Files);
        let (first, signal) = watch::channel(None);
        thread::Builder::new().name("watchdog".to_owned()).spawn(move || {
            mask.thread_unblock().expect("the mask is valid");
            let reason = runtime.block_on(wait_for_forced_exit(signals, &first, phases.clone()));
            force_exit(&reason, *phases.borrow());
        })?;
        Ok(Watchdog { phase, signal })
    }

    pub(super) fn enter(&self, phase: Phase) {
        self.phase.send_replace(phase);
    }

    /// Waits for the first signal, which may have arrived already, and returns its name.
    pub(super) async fn signal(&self) -> &'static str {
        let first = self.signal.clone().wait_for(Option::is_some).await.ok().and_then(|name| *name);
        first.expect("the watchdog runs until the process exits")
    }
}

/// Publishes the first signal to `first`, and returns once the process must be ended.
async fn wait_for_forced_exit(
    mut signals: impl Stream<Item = &'static str> + Unpin,
    first: &watch::Sender<Option<&'static str>>,
    phases: watch::Receiver<Phase>,
) -> ForcedExit {
    tokio::select! {
        signal = signals.next() => drop(first.send_replace(signal)),
        () = wait_for_hung_step(phases) => return ForcedExit::Timeout,
    }
    let start = Instant::now();
    while let Ok(Some(signal)) = timeout_at(start + SHUTDOWN_TIMEOUT, signals.next()).await {
        if start.elapsed() >= SIGNAL_DEBOUNCE {
            return ForcedExit::SecondSignal(signal);
        }
    }
    ForcedExit::Timeout
}

async fn wait_for_hung_step(mut phases: watch::Receiver<Phase>) {
    loop {
        let is_stopping = matches!(*phases.borrow_and_update(), Phase::Stopping(_));
        match timeout(STEP_TIMEOUT, phases.changed()).await {
            Err(_) if is_stopping => return,
            // The main thread is returning.
            Ok(Err(_)) => pending().await,
            Ok(Ok(())) | Err(_) => {}
        }
    }
}

fn force_exit(reason: &ForcedExit, phase: Phase) -> ! {
    let waiting_for = match phase {
        Phase::Files => "the member's files to be opened or checked",
        Phase::Running => "the member to begin its shutdown",
        Phase::Stopping(step) => step,
    };
    match reason {
        ForcedExit::SecondSignal(signal) => {
            warn!(signal, waiting_for, "received a second signal; exiting immediately");
        }
        ForcedExit::Timeout => {
            let stalled = dependency::stalled().into_iter().map(|stalled| stalled.description);
            let mut fields = Map::new();
            fields.insert("waiting-for".to_owned(), waiting_for.into());
            fields.insert("stalled".to_owned(), stalled.collect());
            orrery_telemetry::log_always("fatal", "shutdown timed out; exiting", &fields);
        }
    }
    flush_all();
    // An ordinary exit runs RocksDB's destructors, which wait for its threads.
    signal_hook::low_level::exit(1)
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    /// Sends a signal after each pause, and returns the forced exit and its time, all in seconds.
    async fn forced_exit(phase: Phase, pauses: &[u64]) -> Option<(ForcedExit, u64)> {
        let signals = stream::iter(pauses).then(|pause| sleep(Duration::from_secs(*pause)));
        let signals = Box::pin(signals.map(|()| "SIGTERM").chain(stream::pending()));
        let (phase, first) = (watch::Sender::new(phase), watch::Sender::new(None));
        let (start, exit) =
            (Instant::now(), wait_for_forced_exit(signals, &first, phase.subscribe()));
        let reason = timeout(Duration::from_hours(1), exit).await.ok()?;
        assert_eq!(first.borrow().is_some(), !pauses.is_empty());
        Some((reason, start.elapsed().as_secs()))
    }

    #[tokio::test(start_paused = true)]
    async fn forces_an_exit_only_after_a_timeout_or_a_second_signal() {
        for (phase, pauses, expected) in [
            (Phase::Files, &[][..], None),
            (Phase::Running, &[], None),
            (Phase::Stopping("a disk"), &[], Some((ForcedExit::Timeout, 60))),
            (Phase::Files, &[100], Some((ForcedExit::Timeout, 115))),
            (Phase::Running, &[0, 0], Some((ForcedExit::Timeout, 15))),
            (Phase::Running, &[0, 2], Some((ForcedExit::SecondSignal("SIGTERM"), 2))),
        ] {
            assert_eq!(forced_exit(phase, pauses).await, expected, "{phase:?} {pauses:?}");
        }
    }
}
