//! Resolves a point in time to a state. Members and backup readers share these rules.

use super::{
    care::{Coverage, Mark},
    mark::format_time,
};

/// Maximum tolerated clock skew.
const TOLERANCE_MS: i64 = 1000;

impl Coverage {
    /// The part of an error of [`Coverage::state`] that applies only to command-line tools.
    pub const EARLIER_HINT: &str = ", which --allow-earlier uses";

    /// Resolves `unix_ms` against `marks`, which are in log order. Each state lasts until the next
    /// mark. Gaps in the log must be represented by a [`Mark::untimed`].
    pub fn resolve(marks: &[Mark], unix_ms: i64) -> Coverage {
        let (mut certain, mut bridged) = (Vec::new(), Vec::new());
        for (i, mark) in marks.iter().enumerate().filter(|(_, mark)| mark.unix_ms <= unix_ms) {
            let (earlier, later) = marks.split_at(i + 1);
            let next = later.first();
            let is_replaced = next.is_some_and(|m| m.is_timed() && m.unix_ms == unix_ms);
            match next.filter(|next| next.unix_ms > unix_ms) {
                _ if mark.is_timed() && mark.unix_ms == unix_ms && !is_replaced => {
                    certain.push(*mark)
                }
                Some(next) if mark.same_clock(next) && next.is_timed() => certain.push(*mark),
                Some(_) if is_bridged(earlier, later) => bridged.push(*mark),
                Some(_) | None => {}
            }
        }
        let timed = || marks.iter().copied().filter(Mark::is_timed);
        Coverage {
            unix_ms,
            states: if certain.is_empty() { bridged } else { certain },
            before: timed().filter(|m| m.unix_ms < unix_ms).max_by_key(|m| m.unix_ms),
            after: timed().filter(|m| m.unix_ms > unix_ms).min_by_key(|m| m.unix_ms),
            first_index: marks.first().map_or(u64::MAX, |mark| mark.index),
        }
    }

    /// Merges in the coverage of the same time from another part of the log.
    pub fn merge(&mut self, other: Coverage) {
        self.states.extend(other.states);
        self.states.sort_by_key(|mark| mark.index);
        self.states.dedup_by_key(|mark| mark.index);
        self.before = self.before.into_iter().chain(other.before).max_by_key(|m| m.unix_ms);
        self.after = self.after.into_iter().chain(other.after).min_by_key(|m| m.unix_ms);
    }

    /// Returns the state at the requested time. With `allow_earlier`, falls back to the nearest
    /// earlier state if the time is not covered.
    ///
    /// # Errors
    /// Fails if the time is ambiguous or not covered. The message lists the alternatives and names
    /// `source`, such as "the backup".
    pub fn state(&self, allow_earlier: bool, source: &str) -> Result<Mark, String> {
        let target = format_time(self.unix_ms);
        match (self.states.as_slice(), self.before) {
            ([only], _) => Ok(*only),
            ([], Some(before)) if allow_earlier => Ok(before),
            ([], before) => {
                let times = [before, self.after].map(|m| m.map(|m| format_time(m.unix_ms)));
                let hint = Coverage::EARLIER_HINT;
                let nearest = match times {
                    [Some(before), Some(after)] => {
                        format!("; the nearest covered times are {before}{hint}, and {after}")
                    }
                    [Some(last), None] => {
                        format!("; the last covered time is {last}{hint}")
                    }
                    [None, Some(first)] => format!("; the first covered time is {first}"),
                    [None, None] => String::new(),
                };
                Err(format!("{target} is not covered by {source}{nearest}"))
            }
            (states, _) => {
                let revisions: Vec<_> = states.iter().map(|m| m.revision.to_string()).collect();
                Err(format!(
                    "a clock was set back, so {target} occurs several times, near revisions {}; \
                     choose a revision",
                    revisions.join(" and ")
                ))
            }
        }
    }
}

/// Returns true if the interval from the last of `earlier` to the first of `later` is covered, even
/// though its ends were not read from the same clock.
fn is_bridged(earlier: &[Mark], later: &[Mark]) -> bool {
    let (Some(last), Some(next)) = (earlier.last(), later.first()) else { return false };
    let is_ahead = |a: &Mark, b: &Mark| a.unix_ms.saturating_sub(b.unix_ms) > TOLERANCE_MS;
    let is_continuous = match (last.clock, next.clock) {
        // Accept a leader change or a restart, but not a clock step within one process.
        (a, Some(b)) => a.is_none_or(|a| a.process != b.process),
        (_, None) if !is_ahead(next, last) => true,
        // Earlier releases recorded marks only while a running leader applied entries, and kept
        // repeating a timestamp that was too far ahead.
        (None, None) => {
            let is_frozen =
                later.iter().any(|m| m.revision > next.revision && m.unix_ms == next.unix_ms);
            !is_frozen && (last.term == next.term || last.revision == next.revision)
        }
        (Some(_), None) => false,
    };
    last.is_timed()
        && next.is_timed()
        && is_continuous
        && !earlier.iter().any(|m| is_ahead(m, last))
        && !later.iter().any(|m| is_ahead(next, m))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::care::Clock;

    /// Parses one token per entry: a process letter, the second, a `'` per clock step, and `?` for
    /// an unconfirmed clock. An uppercase letter is the term of an earlier release's mark.
    fn coverage(log: &str, second: i64) -> Coverage {
        let mark = |(token, index): (&str, u64)| {
            let (letter, steps) = (token.as_bytes()[0], token.matches('\'').count() as u32);
            let is_confirmed = !token.contains('?');
            let clock = Clock { process: letter.into(), steps, is_confirmed, term: 0 };
            Mark {
                term: letter.into(),
                node: 1,
                index,
                revision: index.cast_signed(),
                unix_ms: token[1..].trim_end_matches(['\'', '?']).parse::<i64>().unwrap() * 1000,
                clock: letter.is_ascii_lowercase().then_some(clock),
            }
        };
        Coverage::resolve(&log.split(' ').zip(1..).map(mark).collect::<Vec<_>>(), second * 1000)
    }

    #[test]
    fn covers_time_only_between_comparable_clocks() {
        for (log, second, expected) in [
            ("a10 a20 a20 a30", 9, &[][..]),
            ("a10 a20 a20 a30", 19, &[1]),
            ("a10 a20 a20 a30", 20, &[3]),
            ("a10 a20 a20 a30", 30, &[4]),
            ("a10 a20 a20 a30", 31, &[]),
            ("a10? a20", 15, &[1]),
            ("a10 b20", 15, &[1]),
            ("a10 b20? b30?", 15, &[]),
            ("a10 b20? b30?", 25, &[]),
            ("a10 a900' a20'' a30''", 15, &[]),
            ("a10 a900' a20'' a30''", 25, &[3]),
            ("a10 b900 b20' b30'", 15, &[]),
            ("a10 b900 b20' b30'", 25, &[3]),
            ("a10 a30 a20' a40'", 25, &[1, 3]),
            ("A10 A20 B30", 15, &[1]),
            ("A10 A20 B30", 25, &[]),
            ("A10 A900 A900", 15, &[]),
            ("A10 a20", 15, &[1]),
        ] {
            let actual: Vec<u64> = coverage(log, second).states.iter().map(|m| m.index).collect();
            assert_eq!(actual, expected, "second {second} of {log}");
        }
    }

    #[test]
    fn error_names_nearest_covered_times() {
        let gap = coverage("a10 b20? b30? c40", 25);
        let err = gap.state(false, "it").unwrap_err();
        assert!(err.contains("00:00:10.000Z, which") && err.ends_with("00:00:40.000Z"));
        assert_eq!(gap.state(true, "it").unwrap().index, 1);
        assert!(coverage("a10 a30 a20' a40'", 25).state(true, "it").is_err());
    }
}
