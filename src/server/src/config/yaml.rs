//! A YAML reader that matches etcd's: it reads the first document of a file into values that JSON
//! can express.
//!
//! etcd uses Go's yaml.v2, a port of libyaml that implements YAML 1.1. The rules on top of
//! libyaml's parser are hand-written here so that a file means exactly what it means to etcd. A
//! merge key (`<<`) applies in place: it overrides earlier keys, and later keys override it. The
//! last of duplicate keys wins.
//!
//! This reader is slightly more lenient than etcd: it accepts a YAML 1.2 directive, `?` inside
//! plain scalars in flow collections, and any string as a `!!timestamp`. It is stricter about a
//! colon directly before a comma or bracket (`[a:, b]`), which etcd does not treat as a key
//! indicator.

mod parse;
mod scalar;
mod walk;

use std::collections::BTreeMap;

use super::Error;
use orrery_input::text_encoding;
use scalar::{Scalar, ScalarKind};

/// A parsed document. Nodes live in a flat arena and refer to each other by index, so no operation
/// recurses, whatever the depth.
#[derive(Debug)]
pub(super) struct Document {
    /// Never empty; the first node is the root.
    nodes: Vec<Node>,
}

#[derive(Debug)]
enum Node {
    Scalar(Scalar),
    List(Vec<usize>),
    Map(Vec<Pair>),
    Alias { anchor: String, target: usize },
}

#[derive(Clone, Copy, Debug)]
struct Pair {
    key: usize,
    value: usize,
}

/// A borrowed view of one node.
#[derive(Clone, Copy, Debug)]
pub(super) enum Value<'a> {
    Null,
    Bool(bool),
    /// A number in its JSON form and as spelled in the file.
    Number {
        json: &'a str,
        literal: &'a str,
    },
    Text(&'a str),
    List(List<'a>),
    Map(Map<'a>),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct List<'a> {
    document: &'a Document,
    items: &'a [usize],
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Map<'a> {
    document: &'a Document,
    pairs: &'a [Pair],
}

/// Parses a file in UTF-8, or in UTF-16 with a byte order mark.
///
/// # Errors
/// Fails, with etcd's message, if the input is not YAML or cannot be expressed in JSON.
pub(super) fn read(bytes: &[u8]) -> Result<Document, Error> {
    let text = text_encoding::decode(bytes).map_err(|reason| Error::NotYaml(reason.to_owned()))?;
    let document = Document { nodes: parse::nodes(&text).map_err(Error::NotYaml)? };
    walk::check(&document)?;
    Ok(document)
}

impl Document {
    pub(super) fn value(&self) -> Value<'_> {
        self.get(0)
    }

    fn get(&self, index: usize) -> Value<'_> {
        match &self.nodes[self.target(index)] {
            Node::Scalar(Scalar { kind, text }) => match kind {
                ScalarKind::Null => Value::Null,
                ScalarKind::Bool(value) => Value::Bool(*value),
                ScalarKind::Number(json) => Value::Number { json, literal: text },
                ScalarKind::Text | ScalarKind::Merge => Value::Text(text),
            },
            Node::List(items) => Value::List(List { document: self, items }),
            Node::Map(pairs) => Value::Map(Map { document: self, pairs }),
            Node::Alias { .. } => Value::Null, // an alias never targets another alias
        }
    }

    /// Resolves an alias. Any other node resolves to itself.
    fn target(&self, index: usize) -> usize {
        match &self.nodes[index] {
            Node::Alias { target, .. } => *target,
            Node::Scalar(_) | Node::List(_) | Node::Map(_) => index,
        }
    }

    /// Returns whether the node is a merge key.
    fn is_merge(&self, key: usize) -> bool {
        matches!(&self.nodes[key], Node::Scalar(Scalar { kind: ScalarKind::Merge, .. }))
    }

    /// Returns the maps that a merge key refers to, in the order in which they apply: the first map
    /// of a list comes last, and so wins. Returns `None` if any item is not a map.
    fn merged(&self, value: usize) -> Option<Vec<usize>> {
        let maps = match &self.nodes[value] {
            Node::List(items) => items.iter().rev().copied().collect(),
            Node::Scalar(_) | Node::Map(_) | Node::Alias { .. } => vec![value],
        };
        let is_map = |index: &usize| matches!(&self.nodes[self.target(*index)], Node::Map(_));
        maps.iter().all(is_map).then_some(maps)
    }

    /// Converts a key to a string, as JSON requires.
    fn key(&self, index: usize) -> String {
        match self.get(index) {
            Value::Bool(value) => value.to_string(),
            Value::Number { json, .. } => json.to_owned(),
            Value::Text(text) => text.to_owned(),
            // Already rejected by validation.
            Value::Null | Value::List(_) | Value::Map(_) => String::new(),
        }
    }
}

impl<'a> List<'a> {
    pub(super) fn items(self) -> impl Iterator<Item = Value<'a>> {
        self.items.iter().map(move |index| self.document.get(*index))
    }
}

impl<'a> Map<'a> {
    /// Returns the entries with merge keys and duplicates resolved.
    pub(super) fn entries(self) -> BTreeMap<String, Value<'a>> {
        let document = self.document;
        let mut entries = BTreeMap::new();
        // Stack of the remaining pairs.
        let mut stack: Vec<Pair> = self.pairs.iter().rev().copied().collect();
        while let Some(Pair { key, value }) = stack.pop() {
            if !document.is_merge(key) {
                entries.insert(document.key(key), document.get(value));
                continue;
            }
            for map in document.merged(value).unwrap_or_default().into_iter().rev() {
                if let Node::Map(pairs) = &document.nodes[document.target(map)] {
                    stack.extend(pairs.iter().rev());
                }
            }
        }
        entries
    }
}

#[cfg(test)]
mod tests;
