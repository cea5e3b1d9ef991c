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
use base::text_encoding;
use scalar::{Meaning, Scalar};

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
        written: &'a str,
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
    let text = text_encoding::decode(bytes).map_err(|why| Error::NotYaml(why.to_owned()))?;
    let document = Document { nodes: parse::nodes(&text).map_err(Error::NotYaml)? };
    walk::check(&document)?;
    Ok(document)
}

impl Document {
    pub(super) fn value(&self) -> Value<'_> {
        self.at(0)
    }

    fn at(&self, place: usize) -> Value<'_> {
        match &self.nodes[self.target(place)] {
            Node::Scalar(Scalar { meaning, text }) => match meaning {
                Meaning::Null => Value::Null,
                Meaning::Bool(choice) => Value::Bool(*choice),
                Meaning::Number(json) => Value::Number { json, written: text },
                Meaning::Text | Meaning::Merge => Value::Text(text),
            },
            Node::List(items) => Value::List(List { document: self, items }),
            Node::Map(pairs) => Value::Map(Map { document: self, pairs }),
            Node::Alias { .. } => Value::Null, // an alias never targets another alias
        }
    }

    /// Resolves an alias. Any other node resolves to itself.
    fn target(&self, place: usize) -> usize {
        match &self.nodes[place] {
            Node::Alias { target, .. } => *target,
            Node::Scalar(_) | Node::List(_) | Node::Map(_) => place,
        }
    }

    /// Returns whether the node is a merge key.
    fn is_merge(&self, key: usize) -> bool {
        matches!(&self.nodes[key], Node::Scalar(Scalar { meaning: Meaning::Merge, .. }))
    }

    /// Returns the maps that a merge key refers to, in the order in which they apply: the first map
    /// of a list comes last, and so wins. Returns `None` if any item is not a map.
    fn merged(&self, value: usize) -> Option<Vec<usize>> {
        let maps = match &self.nodes[value] {
            Node::List(items) => items.iter().rev().copied().collect(),
            Node::Scalar(_) | Node::Map(_) | Node::Alias { .. } => vec![value],
        };
        let is_map = |place: &usize| matches!(&self.nodes[self.target(*place)], Node::Map(_));
        maps.iter().all(is_map).then_some(maps)
    }

    /// Converts a key to a string, as JSON requires.
    fn key(&self, place: usize) -> String {
        match self.at(place) {
            Value::Bool(choice) => choice.to_string(),
            Value::Number { json, .. } => json.to_owned(),
            Value::Text(text) => text.to_owned(),
            // Already rejected by validation.
            Value::Null | Value::List(_) | Value::Map(_) => String::new(),
        }
    }
}

impl<'a> List<'a> {
    pub(super) fn items(self) -> impl Iterator<Item = Value<'a>> {
        self.items.iter().map(move |place| self.document.at(*place))
    }
}

impl<'a> Map<'a> {
    /// Returns the entries with merge keys and duplicates resolved.
    pub(super) fn settings(self) -> BTreeMap<String, Value<'a>> {
        let document = self.document;
        let mut settings = BTreeMap::new();
        // Stack of the remaining pairs.
        let mut ahead: Vec<Pair> = self.pairs.iter().rev().copied().collect();
        while let Some(Pair { key, value }) = ahead.pop() {
            if !document.is_merge(key) {
                settings.insert(document.key(key), document.at(value));
                continue;
            }
            for map in document.merged(value).unwrap_or_default().into_iter().rev() {
                if let Node::Map(pairs) = &document.nodes[document.target(map)] {
                    ahead.extend(pairs.iter().rev());
                }
            }
        }
        settings
    }
}

#[cfg(test)]
mod tests;
