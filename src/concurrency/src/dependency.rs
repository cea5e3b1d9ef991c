//! Tracks the process's calls to things outside it, so that `orrery status` can name those that are
//! hung or slow. The submodules keep such calls from blocking the runtime or accumulating threads.

pub mod dns;
pub mod output;
pub mod single_flight;

use std::{
    collections::BTreeMap,
    sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use orrery_proto::care::StalledDependency;
pub use orrery_proto::care::stalled_dependency::Kind;

/// Duration of a call from which its dependency counts as stalled.
pub const STALL_TIME: Duration = Duration::from_secs(5);

/// Time for which a slow call or a failure is reported. It covers the pause before the next attempt
/// and that attempt's [`STALL_TIME`], so that a lasting problem is reported without interruption.
const REPORT_TIME: Duration = Duration::from_secs(15);

static REGISTRY: LazyLock<Mutex<Registry>> = LazyLock::new(Mutex::default);

/// Something that the process waits for. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Dependency {
    kind: Kind,
    name: Arc<str>,
}

/// A call in progress, which ends when this is dropped.
#[must_use]
pub struct PendingCall(u64);

#[derive(Default)]
struct Registry {
    last_id: u64,
    /// Pending calls with their start times, oldest first.
    calls: BTreeMap<u64, (Dependency, Instant)>,
    /// The last problem of each dependency, and its time.
    problems: BTreeMap<Dependency, (String, Instant)>,
}

impl Dependency {
    /// `name` is the subject of a sentence, such as "the log output stderr". It must hold no secret.
    pub fn new(kind: Kind, name: impl Into<Arc<str>>) -> Dependency {
        Dependency { kind, name: name.into() }
    }

    /// Records the start of a call.
    pub fn begin(&self) -> PendingCall {
        PendingCall(lock(&REGISTRY).begin(self.clone(), Instant::now()))
    }

    /// Reports a failure for the next 15 s. `problem` completes the sentence that the name begins.
    pub fn report(&self, problem: String) {
        lock(&REGISTRY).report(self.clone(), problem, Instant::now());
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        lock(&REGISTRY).end(self.0, Instant::now());
    }
}

impl Registry {
    fn begin(&mut self, dependency: Dependency, now: Instant) -> u64 {
        self.last_id += 1;
        self.calls.insert(self.last_id, (dependency, now));
        self.last_id
    }

    fn end(&mut self, id: u64, now: Instant) {
        if let Some((dependency, start)) = self.calls.remove(&id)
            && now - start >= STALL_TIME
        {
            let problem = format!("did not respond for {} s", (now - start).as_secs());
            self.report(dependency, problem, now);
        }
    }

    fn report(&mut self, dependency: Dependency, problem: String, now: Instant) {
        self.expire(now);
        self.problems.insert(dependency, (problem, now));
    }

    fn expire(&mut self, now: Instant) {
        self.problems.retain(|_, (_, time)| now - *time < REPORT_TIME);
    }

    fn stalled(&mut self, now: Instant) -> Vec<StalledDependency> {
        self.expire(now);
        let mut problems = self.problems.clone();
        // The oldest call of a dependency is inserted last.
        for (dependency, start) in self.calls.values().rev() {
            if now - *start >= STALL_TIME {
                let problem = format!("has not responded for {} s", (now - *start).as_secs());
                problems.insert(dependency.clone(), (problem, now));
            }
        }
        let describe = |(Dependency { kind, name }, (problem, _))| StalledDependency {
            kind: kind.into(),
            description: format!("{name} {problem}"),
        };
        problems.into_iter().map(describe).collect()
    }
}

/// Returns each dependency that is hung, or has recently been slow or failed. Does no I/O.
pub fn stalled() -> Vec<StalledDependency> {
    lock(&REGISTRY).stalled(Instant::now())
}

/// Ignores poisoning, because the panic hook logs through these locks.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_the_oldest_call_and_then_forgets_it() {
        let (mut registry, start) = (Registry::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let stalled = |registry: &mut Registry, seconds| {
            Vec::from_iter(registry.stalled(at(seconds)).into_iter().map(|s| s.description))
        };
        let [first, second, quick] =
            [0, 1, 2].map(|time| registry.begin(Dependency::new(Kind::Dns, "DNS"), at(time)));
        registry.end(quick, at(3));
        assert!(stalled(&mut registry, 4).is_empty());
        assert_eq!(stalled(&mut registry, 7), ["DNS has not responded for 7 s"]);
        registry.end(second, at(8));
        registry.end(first, at(8));
        assert_eq!(stalled(&mut registry, 22), ["DNS did not respond for 8 s"]);
        assert!(stalled(&mut registry, 23).is_empty());
    }
}
