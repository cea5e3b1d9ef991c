//! openraft's async runtime: tokio with seeded randomness.
//!
//! Raft uses randomness only for election timeouts. Each task of a member derives its own sequence
//! from the member's seed, which makes simulations reproducible. Outside these tasks, randomness
//! comes from the operating system.

use std::{cell::Cell, time::Duration};

use futures::FutureExt;
use openraft::{AsyncRuntime, OptionalSend, impls::TokioRuntime};
use openraft_rt::deterministic_rng::DeterministicRng;

/// Creates RNGs of the `rand` version that openraft uses.
type RngFactory = DeterministicRng<TokioRuntime>;

tokio::task_local! {
    static SEED: Cell<u64>;
}

/// Runs `future`, and any tasks that openraft spawns from it, with randomness derived from `seed`.
pub(crate) async fn seeded<F: Future>(seed: u64, future: F) -> F::Output {
    SEED.scope(Cell::new(seed), future).await
}

/// Synchronous version of [`seeded`].
pub(crate) fn seeded_sync<T>(seed: u64, work: impl FnOnce() -> T) -> T {
    SEED.sync_scope(Cell::new(seed), work)
}

/// Advances `seed` and returns the next SplitMix64 value.
fn next(seed: &Cell<u64>) -> u64 {
    let state = seed.get().wrapping_add(0x9E37_79B9_7F4A_7C15);
    seed.set(state);
    let mixed = (state ^ (state >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    mixed ^ (mixed >> 31)
}

#[derive(Debug)]
pub(crate) struct SeededTokio(TokioRuntime);

impl AsyncRuntime for SeededTokio {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> =
        <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <RngFactory as AsyncRuntime>::ThreadLocalRng;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        // Boxed, because tokio's task code is compiled again for each type of future.
        TokioRuntime::spawn(match SEED.try_with(next) {
            Ok(seed) => SEED.scope(Cell::new(seed), future).boxed(),
            Err(_) => future.boxed(),
        })
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        let seed = SEED.try_with(next).unwrap_or_else(|_| rand::random());
        let rng = RngFactory::scope(seed, async { RngFactory::thread_rng() });
        rng.now_or_never().expect("future is immediately ready")
    }

    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn new(threads: usize) -> Self {
        SeededTokio(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }

    fn spawn_blocking<F, T>(work: F) -> impl Future<Output = std::io::Result<T>> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        TokioRuntime::spawn_blocking(work)
    }
}
