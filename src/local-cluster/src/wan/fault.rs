//! Network faults between regions, zones and members, and their effect on a link.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use serde::{Deserialize, Serialize};
use tokio::{sync::watch, time::sleep};

use super::loss;

/// Maximum active faults. Kept small because forwarding scans all of them.
pub(crate) const FAULTS_MAX: usize = 256;

/// The location of one end of a connection. Clients have only a region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Locality {
    pub(crate) region: String,
    pub(crate) zone: Option<String>,
    pub(crate) member: Option<String>,
}

/// Selects part of the network: `{"region": "eastus"}`, `{"zone": "eastus/1"}`, `{"member":
/// "eastus-0"}` or `"elsewhere"`, the complement of the fault's other selector.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Selector {
    Region(String),
    /// `REGION/ZONE`.
    Zone(String),
    Member(String),
    Elsewhere,
}

/// The effect of a fault on traffic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Effect {
    /// Holds traffic without notifying either end: new connections hang and open ones stall.
    Cut,
    /// Adds this latency in each affected direction.
    #[serde(rename_all = "camelCase")]
    Slow { added_ms: u64 },
    /// Delays traffic as the retransmission of this share of its packets would. At most 100.
    Loss { percent: u8 },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Direction {
    /// Only traffic from `from` to `to`.
    One,
    Both,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Fault {
    pub(crate) from: Selector,
    pub(crate) to: Selector,
    pub(crate) ways: Direction,
    pub(crate) effect: Effect,
}

/// A fault that has been injected and not yet cleared.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ActiveFault {
    pub(crate) id: u64,
    pub(crate) fault: Fault,
    /// Start time, by the local clock.
    pub(crate) since_unix_ms: u64,
    /// Expiry time, if the fault has a lease.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub(crate) until_unix_ms: Option<u64>,
}

/// The set of active faults. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Faults(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    active: watch::Sender<Vec<ActiveFault>>,
    last_id: AtomicU64,
}

#[derive(Debug, thiserror::Error)]
#[error("too many active faults (limit {FAULTS_MAX})")]
pub(crate) struct TooManyFaults;

impl Default for Faults {
    fn default() -> Faults {
        // Seed IDs from the clock, so that a stale ID from an earlier process cannot clear a new
        // fault.
        let (active, last_id) = (watch::Sender::new(Vec::new()), AtomicU64::new(unix_ms()));
        Faults(Arc::new(Inner { active, last_id }))
    }
}

impl Faults {
    /// Activates `fault` immediately. It is cleared automatically after `lease`, if given.
    pub(crate) fn set(
        &self,
        fault: Fault,
        lease: Option<Duration>,
    ) -> Result<ActiveFault, TooManyFaults> {
        let id = self.0.last_id.fetch_add(1, Relaxed) + 1;
        let now = unix_ms();
        let until_unix_ms = lease.map(|d| now.saturating_add(d.as_millis() as u64));
        let active = ActiveFault { id, fault, since_unix_ms: now, until_unix_ms };
        let fits = self.0.active.send_if_modified(|all| {
            let fits = all.len() < FAULTS_MAX;
            if fits {
                all.push(active.clone());
            }
            fits
        });
        if !fits {
            return Err(TooManyFaults);
        }
        if let Some(lease) = lease {
            let faults = self.clone();
            tokio::spawn(async move {
                sleep(lease).await;
                faults.clear(Some(id));
            });
        }
        Ok(active)
    }

    /// Clears one fault, or all for `None`. Returns the cleared faults.
    pub(crate) fn clear(&self, id: Option<u64>) -> Vec<ActiveFault> {
        let mut cleared = Vec::new();
        self.0.active.send_if_modified(|all| {
            cleared = all.extract_if(.., |f| id.is_none_or(|id| f.id == id)).collect();
            !cleared.is_empty()
        });
        cleared
    }

    pub(crate) fn list(&self) -> Vec<ActiveFault> {
        self.0.active.borrow().clone()
    }

    pub(crate) fn link(&self, from: Locality, to: Locality, one_way: Duration) -> Link {
        Link { from, to, one_way, active: self.0.active.subscribe() }
    }
}

pub(crate) fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    since.as_millis() as u64
}

impl Selector {
    pub(crate) fn matches(&self, loc: &Locality) -> bool {
        match self {
            Selector::Region(region) => loc.region == *region,
            Selector::Zone(zone) => {
                let name = loc.zone.as_ref().map(|name| format!("{}/{name}", loc.region));
                name.is_some_and(|name| name == *zone)
            }
            Selector::Member(member) => loc.member.as_ref() == Some(member),
            Selector::Elsewhere => false,
        }
    }
}

impl Fault {
    /// Returns true if the fault affects traffic from `from` to `to`.
    fn affects(&self, from: &Locality, to: &Locality) -> bool {
        match self.ways {
            Direction::One => self.matches(from, to),
            Direction::Both => self.matches(from, to) || self.matches(to, from),
        }
    }

    fn matches(&self, from: &Locality, to: &Locality) -> bool {
        match (&self.from, &self.to) {
            (Selector::Elsewhere, side) => side.matches(to) && !side.matches(from),
            (side, Selector::Elsewhere) => side.matches(from) && !side.matches(to),
            (src, dst) => src.matches(from) && dst.matches(to),
        }
    }
}

/// A one-way link between two localities, which tracks the active faults.
pub(crate) struct Link {
    from: Locality,
    to: Locality,
    one_way: Duration,
    active: watch::Receiver<Vec<ActiveFault>>,
}

impl Link {
    /// Returns the current one-way delay.
    pub(crate) fn delay(&self) -> Duration {
        let active = self.active.borrow();
        let added = self.effects(&active).map(|effect| match effect {
            Effect::Slow { added_ms } => Duration::from_millis(*added_ms),
            Effect::Cut | Effect::Loss { .. } => Duration::ZERO,
        });
        added.fold(self.one_way, Duration::saturating_add)
    }

    /// Draws the one-way delay of one packet, including any retransmissions.
    pub(crate) fn packet_delay(&self) -> Duration {
        let one_way = self.delay();
        let active = self.active.borrow();
        let added = self.effects(&active).map(|effect| match effect {
            Effect::Loss { percent } => {
                loss::delay(*percent, one_way.saturating_mul(2), &mut rand::rng())
            }
            Effect::Cut | Effect::Slow { .. } => Duration::ZERO,
        });
        added.fold(one_way, Duration::saturating_add)
    }

    pub(crate) fn is_cut(&self) -> bool {
        self.effects(&self.active.borrow()).any(|effect| *effect == Effect::Cut)
    }

    fn effects<'a>(&self, active: &'a [ActiveFault]) -> impl Iterator<Item = &'a Effect> {
        let affects = |f: &&ActiveFault| f.fault.affects(&self.from, &self.to);
        active.iter().filter(affects).map(|f| &f.fault.effect)
    }

    /// Waits until the faults have changed since the last call, or since the link was created.
    pub(crate) async fn changed(&mut self) {
        if self.active.changed().await.is_err() {
            // The sender is gone, so the faults cannot change again.
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `region`, `region/zone` or `region/zone/member`.
    fn locality(text: &str) -> Locality {
        let mut parts = text.split('/').map(str::to_owned);
        Locality { region: parts.next().unwrap(), zone: parts.next(), member: parts.next() }
    }

    fn fault(from: &str, to: &str, ways: &str, effect: &str) -> Fault {
        let text = format!(r#"{{"from":{from},"to":{to},"ways":"{ways}","effect":{effect}}}"#);
        serde_json::from_str(&text).unwrap()
    }

    const REGION: &str = r#"{"region":"a"}"#;
    const ELSEWHERE: &str = r#""elsewhere""#;
    const CUT: &str = r#""cut""#;

    #[test]
    fn fault_affects_only_selected_links() {
        #[track_caller]
        fn check(fault: &Fault, cut: &[&str], open: &[&str]) {
            for (links, expected) in [(cut, true), (open, false)] {
                for link in links {
                    let (from, to) = link.split_once(' ').unwrap();
                    assert_eq!(fault.affects(&locality(from), &locality(to)), expected, "{link}");
                }
            }
        }
        let isolated = fault(REGION, ELSEWHERE, "both", CUT);
        check(&isolated, &["a b", "b a", "a/1/m b/1/n"], &["a a", "a/1/m a/2/o", "b c"]);
        let inbound = fault(ELSEWHERE, REGION, "one", CUT);
        check(&inbound, &["b a"], &["a b", "a a", "b c"]);
        let pair = fault(REGION, r#"{"region":"b"}"#, "one", CUT);
        check(&pair, &["a b"], &["b a", "a c", "a a"]);
        let member = fault(r#"{"member":"m"}"#, ELSEWHERE, "both", CUT);
        check(&member, &["a/1/m a/2/o", "b a/1/m", "a a/1/m"], &["a/1/m a/1/m", "a/2/o b", "a b"]);
        let zone = fault(r#"{"zone":"a/1"}"#, ELSEWHERE, "both", CUT);
        check(&zone, &["a/1/m a/2/o", "a/1/m b/1/n"], &["a/1/m a/1/p", "b/1/n b/2/q", "a b"]);
    }

    #[tokio::test(start_paused = true)]
    async fn faults_accumulate_and_expire() {
        let faults = Faults::default();
        let mut link = faults.link(locality("a"), locality("b"), Duration::from_millis(10));
        assert_eq!((link.delay(), link.is_cut()), (Duration::from_millis(10), false));
        let slow = |added: u64| {
            fault(REGION, ELSEWHERE, "both", &format!(r#"{{"slow":{{"addedMs":{added}}}}}"#))
        };
        faults.set(slow(5), None).unwrap();
        let second = faults.set(slow(100), Some(Duration::from_secs(3))).unwrap();
        assert_eq!(second.until_unix_ms, Some(second.since_unix_ms + 3000));
        let cut = faults.set(fault(REGION, ELSEWHERE, "both", CUT), None).unwrap();
        assert_eq!((link.delay(), link.is_cut()), (Duration::from_millis(115), true));
        assert_eq!(faults.list().len(), 3);
        assert_eq!(faults.clear(Some(cut.id)), [cut]);
        link.changed().await;
        assert!(!link.is_cut());
        link.changed().await; // the lease expires
        assert_eq!(link.delay(), Duration::from_millis(15));
        assert_eq!(faults.clear(None).len(), 1);
        assert_eq!(link.delay(), Duration::from_millis(10));
    }

    #[tokio::test]
    async fn limits_active_faults() {
        let faults = Faults::default();
        for _ in 0..FAULTS_MAX {
            faults.set(fault(REGION, ELSEWHERE, "one", CUT), None).unwrap();
        }
        faults.set(fault(REGION, ELSEWHERE, "one", CUT), None).unwrap_err();
        assert_eq!(faults.clear(None).len(), FAULTS_MAX);
    }
}
