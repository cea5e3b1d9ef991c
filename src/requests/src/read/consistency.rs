//! Read consistency levels, as selected by operators and clients.

use std::fmt;

use crate::read::staleness::StalenessBound;
use orrery_types::Level;

/// A consistency level, with its staleness bound if it has one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    #[default]
    Strong,
    Bounded(StalenessBound),
    Session,
    Prefix,
    Eventual,
}

impl Consistency {
    pub fn level(self) -> Level {
        match self {
            Consistency::Strong => Level::Strong,
            Consistency::Bounded(_) => Level::Bounded,
            Consistency::Session => Level::Session,
            Consistency::Prefix => Level::Prefix,
            Consistency::Eventual => Level::Eventual,
        }
    }

    /// Returns whether `self` gives any guarantee that `other` does not.
    pub fn exceeds(self, other: Consistency) -> bool {
        match (self, other) {
            (Consistency::Bounded(this), Consistency::Bounded(other)) => {
                is_tighter(this.time, other.time) || is_tighter(this.revisions, other.revisions)
            }
            (this, other) => this.level() > other.level(),
        }
    }
}

/// Compares two bounds, where `None` means unbounded.
fn is_tighter<T: PartialOrd>(this: Option<T>, other: Option<T>) -> bool {
    match (this, other) {
        (Some(this), Some(other)) => this < other,
        (Some(_), None) => true,
        (None, _) => false,
    }
}

/// Uses the flag syntax.
impl fmt::Display for Consistency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.level().name())?;
        let Consistency::Bounded(StalenessBound { time, revisions }) = self else { return Ok(()) };
        if let Some(time) = time {
            write!(f, ",max-staleness-ms={}", time.as_millis())?;
        }
        if let Some(revisions) = revisions {
            write!(f, ",max-staleness-revisions={revisions}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn bounded(ms: Option<u64>, revisions: Option<u64>) -> Consistency {
        Consistency::Bounded(StalenessBound { time: ms.map(Duration::from_millis), revisions })
    }

    #[test]
    fn level_exceeds_weaker_levels() {
        let strongest_first = [
            Consistency::Strong,
            bounded(Some(0), Some(0)),
            Consistency::Session,
            Consistency::Prefix,
            Consistency::Eventual,
        ];
        for (i, this) in strongest_first.iter().enumerate() {
            for (j, other) in strongest_first.iter().enumerate() {
                assert_eq!(this.exceeds(*other), i < j, "{this} {other}");
            }
        }
    }

    #[test]
    fn bound_exceeds_bound_wider_in_either_dimension() {
        for (this, other, expected) in [
            (bounded(Some(5), None), bounded(Some(5), None), false),
            (bounded(Some(4), None), bounded(Some(5), None), true),
            (bounded(Some(6), None), bounded(Some(5), None), false),
            (bounded(Some(6), Some(9)), bounded(Some(5), None), true),
            (bounded(Some(6), None), bounded(Some(5), Some(9)), false),
            (bounded(None, Some(10)), bounded(None, Some(9)), false),
            (bounded(None, Some(8)), bounded(None, Some(9)), true),
        ] {
            assert_eq!(this.exceeds(other), expected, "{this} {other}");
        }
    }
}
