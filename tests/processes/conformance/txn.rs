//! Parser for transactions in scripts: one line per compare or operation, with 2 more spaces of
//! indentation per nesting level.

use bytes::Bytes;
use orrery_proto::etcdserverpb::{
    Compare, RequestOp, TxnRequest, compare::TargetUnion, request_op::Request as Operation,
};

use super::{
    request::{self, Args, lease_id},
    tokens::{self, Word},
};

pub(crate) const TARGETS: [&str; 5] = ["version", "create", "mod", "value", "lease"];
pub(crate) const RESULTS: [&str; 4] = ["=", ">", "<", "!="];

/// Parses the lines that follow `txn`.
pub(crate) fn parse(lines: &[&str]) -> Result<TxnRequest, String> {
    let mut lines = Lines { lines, pos: 0 };
    let txn = lines.txn(1)?;
    match lines.lines.get(lines.pos) {
        None => Ok(txn),
        Some(line) => Err(format!("bad indentation: {line:?}")),
    }
}

struct Lines<'a> {
    lines: &'a [&'a str],
    pos: usize,
}

impl Lines<'_> {
    /// Parses the transaction at nesting level `depth`, including nested ones.
    fn txn(&mut self, depth: usize) -> Result<TxnRequest, String> {
        let mut txn = TxnRequest::default();
        while let Some(line) = self.lines.get(self.pos) {
            let text = line.trim_start();
            if line.len() - text.len() != 1 + 2 * depth {
                break;
            }
            self.pos += 1;
            let (name, rest) =
                text.split_once(' ').ok_or_else(|| format!("truncated: {text:?}"))?;
            match name {
                "if" => txn.compare.push(compare(rest)?),
                "then" => txn.success.push(self.operation(rest, depth)?),
                "else" => txn.failure.push(self.operation(rest, depth)?),
                other => return Err(format!("expected if, then or else, found {other:?}")),
            }
        }
        Ok(txn)
    }

    fn operation(&mut self, text: &str, depth: usize) -> Result<RequestOp, String> {
        let (name, rest) = text.split_once(' ').unwrap_or((text, ""));
        let mut args = Args::new(tokens::split(rest)?);
        let request = match name {
            "put" => Some(Operation::RequestPut(request::put(&mut args)?)),
            "range" => Some(Operation::RequestRange(request::range(&mut args)?)),
            "delete" => Some(Operation::RequestDeleteRange(request::delete(&mut args)?)),
            "txn" => Some(Operation::RequestTxn(self.txn(depth + 1)?)),
            "empty" => None,
            other => return Err(format!("unknown operation {other:?}")),
        };
        args.finish()?;
        Ok(RequestOp { request })
    }
}

fn compare(text: &str) -> Result<Compare, String> {
    let mut words = tokens::split(text)?;
    if words.len() == 1 && words[0] == (Word { text: "empty".into(), quoted: false }) {
        return Ok(Compare::default());
    }
    let field = words.last().and_then(|word| match word.option() {
        Some(("in", Some(field))) => Some(Bytes::copy_from_slice(field.as_bytes())),
        _ => None,
    });
    if field.is_some() {
        words.pop();
    }
    let is_result = |word: &Word| !word.quoted && index(&RESULTS, &word.text).is_some();
    let value = if words.last().is_some_and(is_result) { None } else { words.pop() };
    let [target, key, end @ .., result] = words.as_slice() else {
        return Err("expected: if TARGET KEY [END] RESULT [VALUE] [in=TARGET]".to_owned());
    };
    let field = field.unwrap_or_else(|| target.text.clone());
    let target_union = value.map(|value| operand(&field, &value.text)).transpose()?;
    let target = match index(&TARGETS, &target.text) {
        Some(i) => i,
        None => lease_id(&String::from_utf8_lossy(&target.text))? as i32,
    };
    let end = match end {
        [] => Bytes::new(),
        [end] => end.text.clone(),
        _ => return Err("a compare takes one key and an optional range end".to_owned()),
    };
    Ok(Compare {
        result: match index(&RESULTS, &result.text) {
            Some(i) => i,
            None => lease_id(&String::from_utf8_lossy(&result.text))? as i32,
        },
        target,
        key: key.text.clone(),
        range_end: end,
        target_union,
    })
}

/// Builds a compare operand in `field`, which may differ from the compare's target.
fn operand(field: &[u8], value: &Bytes) -> Result<TargetUnion, String> {
    let number = || lease_id(&String::from_utf8_lossy(value));
    Ok(match index(&TARGETS, field).ok_or("unknown operand field")? {
        0 => TargetUnion::Version(number()?),
        1 => TargetUnion::CreateRevision(number()?),
        2 => TargetUnion::ModRevision(number()?),
        3 => TargetUnion::Value(value.clone()),
        _ => TargetUnion::Lease(number()?),
    })
}

fn index(names: &[&str], text: &[u8]) -> Option<i32> {
    let pos = names.iter().position(|name| name.as_bytes() == text)?;
    Some(i32::try_from(pos).expect("enums are short"))
}

#[test]
fn parses_nesting_by_indentation() {
    let lines = [
        "   if version a = 0",
        "   if value b c != 1",
        "   then put a 1 lease=7",
        "   then txn",
        "     if mod a > 2",
        "     then delete a z",
        "     else empty",
        "   else range a limit=1",
    ];
    let txn = parse(&lines).unwrap();
    assert_eq!((txn.compare.len(), txn.success.len(), txn.failure.len()), (2, 2, 1));
    assert_eq!(txn.compare[1].range_end, "c");
    assert_eq!((txn.compare[1].result, txn.compare[1].target), (3, 3));
    let Some(Operation::RequestTxn(inner)) = &txn.success[1].request else { panic!() };
    assert_eq!((inner.compare.len(), inner.success.len(), inner.failure.len()), (1, 1, 1));
    assert_eq!(inner.failure[0].request, None);
    for invalid in ["   then", "   if a = 1", "     if mod a = 1", "   perhaps put a"] {
        assert!(parse(&[invalid]).is_err(), "{invalid}");
    }
}
