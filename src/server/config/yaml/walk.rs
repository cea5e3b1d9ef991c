//! Validates a parsed document. Visits every node with aliases expanded, because etcd rejects a
//! file for an error in any part of it.

use std::collections::HashSet;

use super::{Document, Error, Node, Pair, Value};

enum Step {
    Into(usize),
    OutOf(usize),
}

/// # Errors
/// Fails, with yaml.v2's message, on a recursive alias, excessive aliasing, a merge of a non-map,
/// or a value that JSON cannot express.
pub(super) fn check(document: &Document) -> Result<(), Error> {
    let wrong = |why: String| Err(Error::NotYaml(why));
    let (mut count, mut aliases) = (Count { all: 1, by_alias: 0 }, HashSet::new());
    let mut steps = vec![Step::Into(0)];
    while let Some(step) = steps.pop() {
        let place = match step {
            Step::Into(place) => place,
            Step::OutOf(alias) => {
                aliases.remove(&alias);
                continue;
            }
        };
        if !count.allows_one_more(!aliases.is_empty()) {
            return wrong("document contains excessive aliasing".to_owned());
        }
        match &document.nodes[place] {
            Node::Scalar(_) => check_number(document.at(place))?,
            Node::List(items) => steps.extend(items.iter().rev().copied().map(Step::Into)),
            Node::Map(pairs) => {
                for Pair { key, value } in pairs.iter().rev() {
                    if !document.is_merge(*key) {
                        check_key(document.at(*key))?;
                        steps.extend([Step::Into(*value), Step::Into(*key)]);
                    } else if let Some(maps) = document.merged(*value) {
                        steps.extend(maps.into_iter().rev().map(Step::Into));
                    } else {
                        let why = "map merge requires map or sequence of maps as the value";
                        return wrong(why.to_owned());
                    }
                }
            }
            Node::Alias { anchor, target } => {
                if !aliases.insert(place) {
                    return wrong(format!("anchor '{anchor}' value contains itself"));
                }
                steps.extend([Step::OutOf(place), Step::Into(*target)]);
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
    all: u64,
    /// Nodes reached through an alias.
    by_alias: u64,
}

impl Count {
    /// Counts a node and applies yaml.v2's limit: aliases may produce 99% of the nodes of a small
    /// document, falling to 10% of a large one.
    fn allows_one_more(&mut self, by_alias: bool) -> bool {
        const SMALL: u64 = 400_000;
        const LARGE: u64 = 4_000_000;
        self.all += 1;
        self.by_alias += u64::from(by_alias);
        let beyond = self.all.clamp(SMALL, LARGE) - SMALL;
        let allowed = 0.99 - 0.89 * (beyond as f64 / (LARGE - SMALL) as f64);
        let is_few = self.by_alias <= 100 || self.all <= 1000;
        is_few || self.by_alias as f64 / self.all as f64 <= allowed
    }
}
