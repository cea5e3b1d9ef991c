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

/// Maximum active faults. Kept small because forwarding scans all of them.
pub(crate) const FAULTS_MAX: usize = 256;

/// The location of one end of a connection. Clients have only a region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Spot {
    pub(crate) region: String,
    pub(crate) zone: Option<String>,
    pub(crate) member: Option<String>,
}

/// Selects part of the network: `{"region": "eastus"}`, `{"zone": "eastus/1"}`, `{"member":
/// "eastus-0"}` or `"elsewhere"`, the complement of the fault's other selector.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Part {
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
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Ways {
    /// Only traffic from `from` to `to`.
    One,
    Both,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Fault {
    pub(crate) from: Part,
    pub(crate) to: Part,
    pub(crate) ways: Ways,
    pub(crate) effect: Effect,
}

/// A fault that has been injected and not yet cleared.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Standing {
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
pub(crate) struct Faults(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    standing: watch::Sender<Vec<Standing>>,
    last_id: AtomicU64,
}

#[derive(Debug, thiserror::Error)]
#[error("too many active faults (limit {FAULTS_MAX})")]
pub(crate) struct TooMany;

impl Default for Faults {
    fn default() -> Faults {
        // Seed IDs from the clock, so that a stale ID from an earlier process cannot clear a new
        // fault.
        let (standing, last_id) = (watch::Sender::new(Vec::new()), AtomicU64::new(unix_ms()));
        Faults(Arc::new(Shared { standing, last_id }))
    }
}

impl Faults {
    /// Activates `fault` immediately. It is cleared automatically after `lease`, if given.
    pub(crate) fn set(&self, fault: Fault, lease: Option<Duration>) -> Result<Standing, TooMany> {
        let id = self.0.last_id.fetch_add(1, Relaxed) + 1;
        let now = unix_ms();
        let until_unix_ms = lease.map(|it| now.saturating_add(it.as_millis() as u64));
        let standing = Standing { id, fault, since_unix_ms: now, until_unix_ms };
        let has_room = self.0.standing.send_if_modified(|all| {
            let has_room = all.len() < FAULTS_MAX;
            if has_room {
                all.push(standing.clone());
            }
            has_room
        });
        if !has_room {
            return Err(TooMany);
        }
        if let Some(lease) = lease {
            let faults = self.clone();
            tokio::spawn(async move {
                sleep(lease).await;
                faults.clear(Some(id));
            });
        }
        Ok(standing)
    }

    /// Clears one fault, or all for `None`. Returns the cleared faults.
    pub(crate) fn clear(&self, id: Option<u64>) -> Vec<Standing> {
        let mut cleared = Vec::new();
        self.0.standing.send_if_modified(|all| {
            cleared = all.extract_if(.., |it| id.is_none_or(|id| it.id == id)).collect();
            !cleared.is_empty()
        });
        cleared
    }

    pub(crate) fn show(&self) -> Vec<Standing> {
        self.0.standing.borrow().clone()
    }

    pub(crate) fn link(&self, from: Spot, to: Spot, one_way: Duration) -> Link {
        Link { from, to, one_way, standing: self.0.standing.subscribe() }
    }
}

pub(crate) fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    since.as_millis() as u64
}

impl Part {
    pub(crate) fn has(&self, spot: &Spot) -> bool {
        match self {
            Part::Region(region) => spot.region == *region,
            Part::Zone(zone) => {
                let own = spot.zone.as_ref().map(|own| format!("{}/{own}", spot.region));
                own.is_some_and(|own| own == *zone)
            }
            Part::Member(member) => spot.member.as_ref() == Some(member),
            Part::Elsewhere => false,
        }
    }
}

impl Fault {
    /// Returns true if the fault affects traffic from `from` to `to`.
    fn concerns(&self, from: &Spot, to: &Spot) -> bool {
        match self.ways {
            Ways::One => self.leads(from, to),
            Ways::Both => self.leads(from, to) || self.leads(to, from),
        }
    }

    fn leads(&self, from: &Spot, to: &Spot) -> bool {
        match (&self.from, &self.to) {
            (Part::Elsewhere, part) => part.has(to) && !part.has(from),
            (part, Part::Elsewhere) => part.has(from) && !part.has(to),
            (one, other) => one.has(from) && other.has(to),
        }
    }
}

/// A one-way link between two localities, which tracks the active faults.
pub(crate) struct Link {
    from: Spot,
    to: Spot,
    one_way: Duration,
    standing: watch::Receiver<Vec<Standing>>,
}

impl Link {
    /// Returns the current one-way delay.
    pub(crate) fn delay(&self) -> Duration {
        let standing = self.standing.borrow();
        let added = self.concerning(&standing).map(|effect| match effect {
            Effect::Slow { added_ms } => Duration::from_millis(*added_ms),
            Effect::Cut => Duration::ZERO,
        });
        added.fold(self.one_way, Duration::saturating_add)
    }

    pub(crate) fn is_cut(&self) -> bool {
        self.concerning(&self.standing.borrow()).any(|effect| *effect == Effect::Cut)
    }

    fn concerning<'a>(&self, standing: &'a [Standing]) -> impl Iterator<Item = &'a Effect> {
        let concerns = |it: &&Standing| it.fault.concerns(&self.from, &self.to);
        standing.iter().filter(concerns).map(|it| &it.fault.effect)
    }

    /// Waits until the faults have changed since the last call, or since the link was created.
    pub(crate) async fn changed(&mut self) {
        if self.standing.changed().await.is_err() {
            // The sender is gone, so the faults cannot change again.
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `region`, `region/zone` or `region/zone/member`.
    fn spot(text: &str) -> Spot {
        let mut parts = text.split('/').map(str::to_owned);
        Spot { region: parts.next().unwrap(), zone: parts.next(), member: parts.next() }
    }

    fn fault(from: &str, to: &str, ways: &str, effect: &str) -> Fault {
        let text = format!(r#"{{"from":{from},"to":{to},"ways":"{ways}","effect":{effect}}}"#);
        serde_json::from_str(&text).unwrap()
    }

    const REGION: &str = r#"{"region":"a"}"#;
    const ELSEWHERE: &str = r#""elsewhere""#;
    const CUT: &str = r#""cut""#;

    #[test]
    fn a_fault_concerns_the_ways_that_it_names() {
        #[track_caller]
        fn check(fault: &Fault, cut: &[&str], open: &[&str]) {
            for (ways, expected) in [(cut, true), (open, false)] {
                for way in ways {
                    let (from, to) = way.split_once(' ').unwrap();
                    assert_eq!(fault.concerns(&spot(from), &spot(to)), expected, "{way}");
                }
            }
        }
        let isolated = fault(REGION, ELSEWHERE, "both", CUT);
        check(&isolated, &["a b", "b a", "a/1/m b/1/n"], &["a a", "a/1/m a/2/o", "b c"]);
        let deaf = fault(ELSEWHERE, REGION, "one", CUT);
        check(&deaf, &["b a"], &["a b", "a a", "b c"]);
        let pair = fault(REGION, r#"{"region":"b"}"#, "one", CUT);
        check(&pair, &["a b"], &["b a", "a c", "a a"]);
        let member = fault(r#"{"member":"m"}"#, ELSEWHERE, "both", CUT);
        check(&member, &["a/1/m a/2/o", "b a/1/m", "a a/1/m"], &["a/1/m a/1/m", "a/2/o b", "a b"]);
        let zone = fault(r#"{"zone":"a/1"}"#, ELSEWHERE, "both", CUT);
        check(&zone, &["a/1/m a/2/o", "a/1/m b/1/n"], &["a/1/m a/1/p", "b/1/n b/2/q", "a b"]);
    }

    #[tokio::test(start_paused = true)]
    async fn faults_add_up_and_undo_themselves() {
        let faults = Faults::default();
        let mut link = faults.link(spot("a"), spot("b"), Duration::from_millis(10));
        assert_eq!((link.delay(), link.is_cut()), (Duration::from_millis(10), false));
        let slow = |added: u64| {
            fault(REGION, ELSEWHERE, "both", &format!(r#"{{"slow":{{"addedMs":{added}}}}}"#))
        };
        faults.set(slow(5), None).unwrap();
        let second = faults.set(slow(100), Some(Duration::from_secs(3))).unwrap();
        assert_eq!(second.until_unix_ms, Some(second.since_unix_ms + 3000));
        let cut = faults.set(fault(REGION, ELSEWHERE, "both", CUT), None).unwrap();
        assert_eq!((link.delay(), link.is_cut()), (Duration::from_millis(115), true));
        assert_eq!(faults.show().len(), 3);
        assert_eq!(faults.clear(Some(cut.id)), [cut]);
        link.changed().await;
        assert!(!link.is_cut());
        link.changed().await; // the lease expires
        assert_eq!(link.delay(), Duration::from_millis(15));
        assert_eq!(faults.clear(None).len(), 1);
        assert_eq!(link.delay(), Duration::from_millis(10));
    }

    #[tokio::test]
    async fn there_are_no_more_faults_than_a_byte_can_look_at() {
        let faults = Faults::default();
        for _ in 0..FAULTS_MAX {
            faults.set(fault(REGION, ELSEWHERE, "one", CUT), None).unwrap();
        }
        faults.set(fault(REGION, ELSEWHERE, "one", CUT), None).unwrap_err();
        assert_eq!(faults.clear(None).len(), FAULTS_MAX);
    }
}
