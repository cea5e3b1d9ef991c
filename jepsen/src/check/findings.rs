//! Accumulates a checker's findings, and formats ops for its messages.

use serde::Deserialize;
use serde_json::Value;

use super::{CheckResult, Verdict};
use crate::history::{Kind, Nanos, Op};

/// Maximum number of violations shown in full. The rest are only counted.
const MAX_SHOWN: usize = 10;

/// Maximum number of bytes shown per value.
const MAX_VALUE_BYTES: usize = 1000;

/// Builder for a checker's result. Valid until a violation or unknown is recorded.
#[derive(Default)]
pub(crate) struct Findings {
    name: String,
    checked: u64,
    applies: bool,
    notes: Vec<String>,
    violations: Messages,
    unknowns: Messages,
}

#[derive(Default)]
struct Messages {
    shown: Vec<String>,
    count: usize,
}

impl Messages {
    fn add(&mut self, message: String) {
        self.count += 1;
        if self.shown.len() < MAX_SHOWN {
            self.shown.push(message);
        }
    }

    fn text(&self) -> Option<String> {
        let hidden = self.count - self.shown.len();
        let more = (hidden > 0).then(|| format!("and {hidden} more"));
        let lines: Vec<&str> =
            self.shown.iter().map(String::as_str).chain(more.as_deref()).collect();
        (self.count > 0).then(|| lines.join("\n"))
    }
}

impl Findings {
    pub(crate) fn new(name: &str) -> Findings {
        Findings { name: name.into(), applies: true, ..Findings::default() }
    }

    /// Counts items that were examined and could have exposed a bug.
    pub(crate) fn add_checked(&mut self, count: usize) {
        self.checked += count as u64;
    }

    pub(crate) fn note(&mut self, line: String) {
        self.notes.push(line);
    }

    pub(crate) fn violated(&mut self, proof: String) {
        self.violations.add(proof);
    }

    pub(crate) fn unknown(&mut self, reason: String) {
        self.unknowns.add(reason);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.checked == 0
    }

    /// Records that there was legitimately nothing to check.
    pub(crate) fn not_applicable(&mut self, reason: String) {
        self.applies = false;
        self.notes.push(reason);
    }

    /// Records a violation unless the condition holds.
    pub(crate) fn ensure(&mut self, holds: bool, proof: impl FnOnce() -> String) {
        if !holds {
            self.violated(proof());
        }
    }

    /// Decodes an op's argument. A mismatch is a harness bug: it returns `None` and makes the
    /// verdict unknown.
    pub(crate) fn value<'a, T: Deserialize<'a>>(&mut self, op: &'a Op) -> Option<T> {
        self.decode(op, &op.value, "value")
    }

    /// Decodes the result of a successful op. Handles a mismatch like [`Findings::value`].
    pub(crate) fn result<'a, T: Deserialize<'a>>(&mut self, op: &'a Op) -> Option<T> {
        self.decode(op, &op.result, "result")
    }

    /// Returns an op's key. Handles a missing key like [`Findings::value`].
    pub(crate) fn key<'a>(&mut self, op: &'a Op) -> Option<&'a str> {
        if op.key.is_none() {
            self.unknown(format!("unexpected op with no key: {}", show(op)));
        }
        op.key.as_deref()
    }

    /// Records an op from another workload, which makes the verdict unknown.
    pub(crate) fn unexpected(&mut self, op: &Op) {
        self.unknown(format!("unexpected op: {}", show(op)));
    }

    fn decode<'a, T>(&mut self, op: &'a Op, value: &'a Value, field: &str) -> Option<T>
    where
        T: Deserialize<'a>,
    {
        match T::deserialize(value) {
            Ok(decoded) => Some(decoded),
            Err(error) => {
                let text = show(op);
                self.unknown(format!("unexpected op {field}: {error}: {text}"));
                None
            }
        }
    }

    /// Returns the result. The verdict is unknown if an applicable checker examined nothing.
    pub(crate) fn finish(self) -> CheckResult {
        let nothing = || {
            (self.applies && self.checked == 0).then(|| "there was nothing to check".to_string())
        };
        let verdict = match (self.violations.text(), self.unknowns.text().or_else(nothing)) {
            (Some(proof), _) => Verdict::Violated(proof),
            (None, Some(reason)) => Verdict::Unknown(reason),
            (None, None) => Verdict::Valid,
        };
        CheckResult { name: self.name, verdict, checked: self.checked, notes: self.notes }
    }
}

/// Formats an op: `process 3 at member 1: read r1 null -> 5 [2.500000 s, 2.501000 s]`.
pub(crate) fn show(op: &Op) -> String {
    let key = op.key.as_deref().map(|key| format!(" {key}")).unwrap_or_default();
    let outcome = match op.kind {
        Kind::Ok => truncate(&op.result),
        Kind::Fail => format!("failed ({})", op.error),
        Kind::Info => format!("unknown ({})", op.error),
    };
    format!(
        "process {} at member {}: {}{key} {} -> {outcome} [{}, {}]",
        op.process,
        op.member,
        op.f,
        truncate(&op.value),
        seconds(op.began),
        seconds(op.ended)
    )
}

/// Formats a value as truncated JSON. Reads can return thousands of elements.
fn truncate(value: &Value) -> String {
    let text = value.to_string();
    let end = text.floor_char_boundary(MAX_VALUE_BYTES);
    if end == text.len() { text } else { format!("{}...", &text[..end]) }
}

/// Formats nanoseconds as seconds with microsecond precision.
pub(crate) fn seconds(nanos: Nanos) -> String {
    format!("{}.{:06} s", nanos / 1_000_000_000, nanos % 1_000_000_000 / 1_000)
}

/// Returns the ops sorted by invocation time.
pub(crate) fn by_start(ops: &[Op]) -> Vec<&Op> {
    let mut ops: Vec<&Op> = ops.iter().collect();
    ops.sort_by_key(|op| (op.began, op.ended));
    ops
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::check::fixtures::ok;

    #[test]
    fn empty_check_is_unknown() {
        assert!(matches!(Findings::new("x").finish().verdict, Verdict::Unknown(_)));
    }

    #[test]
    fn violation_outranks_unknown() {
        let mut findings = Findings::new("x");
        findings.add_checked(1);
        findings.unknown("who knows".into());
        findings.ensure(false, || "broken".into());
        assert_eq!(findings.finish().verdict, Verdict::Violated("broken".into()));
    }

    #[test]
    fn formats_and_truncates_ops() {
        let op =
            ok("read", json!(null), json!([1, 2])).on("k").by(3).at(2_500_000_000, 2_500_001_000);
        let line = "process 3 at member 0: read k null -> [1,2] [2.500000 s, 2.500001 s]";
        assert_eq!(show(&op), line);
        assert!(show(&ok("read", json!(null), json!("ä".repeat(2000)))).len() < 1200);
    }

    #[test]
    fn limits_violations_shown() {
        let mut findings = Findings::new("x");
        (0..MAX_SHOWN + 2).for_each(|i| findings.violated(format!("fault {i}")));
        let Verdict::Violated(proof) = findings.finish().verdict else { panic!("not violated") };
        assert!(proof.starts_with("fault 0\n") && proof.ends_with("and 2 more"), "{proof}");
    }
}
