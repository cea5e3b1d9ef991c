//! Validates a parsed document. Visits every node with aliases expanded, because etcd rejects a
//! file for an error in any part of it.

use std::collections::HashSet;

use super::{Document, Error, Node, Pair, Value};

enum Step {
    Enter(usize),
    Leave(usize),
}

/// # Errors
/// Fails, with yaml.v2's message, on a recursive alias, excessive aliasing, a merge of a non-map,
/// or a value that JSON cannot express.
pub(super) fn check(document: &Document) -> Result<(), Error> {
    let invalid = |reason: String| Err(Error::NotYaml(reason));
    let mut count = Count { total: 1, by_alias: 0 };
    let mut aliases = HashSet::new();
    let mut steps = vec![Step::Enter(0)];
    while let Some(step) = steps.pop() {
        let index = match step {
            Step::Enter(index) => index,
            Step::Leave(alias) => {
                aliases.remove(&alias);
                continue;
            }
        };
        if !count.visit(!aliases.is_empty()) {
            return invalid("document contains excessive aliasing".to_owned());
        }
        match &document.nodes[index] {
            Node::Scalar(_) => check_number(document.get(index))?,
            Node::List(items) => steps.extend(items.iter().rev().copied().map(Step::Enter)),
            Node::Map(pairs) => {
                for Pair { key, value } in pairs.iter().rev() {
                    if !document.is_merge(*key) {
                        check_key(document.get(*key))?;
                        steps.extend([Step::Enter(*value), Step::Enter(*key)]);
                    } else if let Some(maps) = document.merged(*value) {
                        steps.extend(maps.into_iter().rev().map(Step::Enter));
                    } else {
                        let reason = "map merge requires map or sequence of maps as the value";
                        return invalid(reason.to_owned());
                    }
                }
            }
            Node::Alias { anchor, target } => {
                if !aliases.insert(index) {
                    return invalid(format!("anchor '{anchor}' value contains itself"));
                }
                steps.extend([Step::Leave(index), Step::Enter(*target)]);
            }
        }
    }
    Ok(())
}

fn check_number(value: Value<'_>) -> Result<(), Error> {
    if let Value::Number { json, .. } = value
        && json.ends_with(char::is_alphabetic)
    {
        return Err(Error::NotJson(format!("json: unsupported value: {json}")));
    }
    Ok(())
}

/// Rejects keys that JSON cannot express. etcd's message also includes Go's rendering of the key.
fn check_key(key: Value<'_>) -> Result<(), Error> {
    match key {
        Value::Map(_) => {
            Err(Error::NotYaml("invalid map key: map[interface {}]interface {}".to_owned()))
        }
        Value::List(_) => Err(Error::NotYaml("invalid map key: []interface {}".to_owned())),
        Value::Null => Err(Error::NotJson("unsupported map key of type: null".to_owned())),
        Value::Bool(_) | Value::Number { .. } | Value::Text(_) => Ok(()),
    }
}

/// Counts of the visited nodes.
struct Count {
    total: u64,
    /// Nodes reached through an alias.
    by_alias: u64,
}

impl Count {
    /// Counts a node and applies yaml.v2's limit: aliases may produce 99% of the nodes of a small
    /// document, falling to 10% of a large one.
    fn visit(&mut self, by_alias: bool) -> bool {
        const SMALL: u64 = 400_000;
        const LARGE: u64 = 4_000_000;
        self.total += 1;
        self.by_alias += u64::from(by_alias);
        let excess = self.total.clamp(SMALL, LARGE) - SMALL;
        let allowed = 0.99 - 0.89 * (excess as f64 / (LARGE - SMALL) as f64);
        let is_small = self.by_alias <= 100 || self.total <= 1000;
        is_small || self.by_alias as f64 / self.total as f64 <= allowed
    }
}
