//! YAML as etcd reads it: the first document of a file, turned into what JSON can express.
//!
//! etcd uses a port of libyaml and, on top of it, the rules of Go's yaml.v2, so this is YAML 1.1 as
//! that reader understands it. A merge key (`<<`) counts where it stands: it replaces the keys
//! before it, and the keys after it replace what it brought. Of two equal keys the last one counts.
//!
//! This reader is a little more generous than etcd: it takes documents that declare YAML 1.2, a `?`
//! within words in brackets, and any text as a `!!timestamp`. It is stricter about a colon right
//! before a comma or a bracket (`[a:, b]`), which etcd does not take for the mark of a key.

mod parse;
mod scalar;
mod walk;

use std::collections::BTreeMap;

use super::Error;
use base::text_encoding;
use scalar::{Meaning, Scalar};

/// Its nodes stand side by side and refer to each other by index, so a document may be of any
/// depth: nothing here is recursive.
#[derive(Debug)]
pub(super) struct Document {
    /// The first one is the document's root; there is always one.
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

/// The value at one place of a document.
#[derive(Clone, Copy, Debug)]
pub(super) enum Value<'a> {
    Null,
    Bool(bool),
    /// As in JSON, and as written in the file.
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

/// Reads a file's content, in UTF-8 or, with a byte order mark, in UTF-16.
///
/// # Errors
/// It is not YAML, or holds something that JSON cannot express; in etcd's words.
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
            Node::Alias { .. } => Value::Null, // none stands for another one
        }
    }

    /// The place that an alias stands for, or the place itself.
    fn target(&self, place: usize) -> usize {
        match &self.nodes[place] {
            Node::Alias { target, .. } => *target,
            Node::Scalar(_) | Node::List(_) | Node::Map(_) => place,
        }
    }

    /// Whether this key brings in other maps.
    fn is_merge(&self, key: usize) -> bool {
        matches!(&self.nodes[key], Node::Scalar(Scalar { meaning: Meaning::Merge, .. }))
    }

    /// The places of the maps that a merge key brings in, in reading order: the first one of a list
    /// is read last, and so wins over the others. `None` if anything in it is not a map.
    fn merged(&self, value: usize) -> Option<Vec<usize>> {
        let maps = match &self.nodes[value] {
            Node::List(items) => items.iter().rev().copied().collect(),
            Node::Scalar(_) | Node::Map(_) | Node::Alias { .. } => vec![value],
        };
        let is_map = |place: &usize| matches!(&self.nodes[self.target(*place)], Node::Map(_));
        maps.iter().all(is_map).then_some(maps)
    }

    /// A key as in JSON, where all keys are texts.
    fn key(&self, place: usize) -> String {
        match self.at(place) {
            Value::Bool(choice) => choice.to_string(),
            Value::Number { json, .. } => json.to_owned(),
            Value::Text(text) => text.to_owned(),
            // The check lets no such key through.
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
    /// Each key once, with the value that counts.
    pub(super) fn settings(self) -> BTreeMap<String, Value<'a>> {
        let document = self.document;
        let mut settings = BTreeMap::new();
        // What is still to be read, the next pair last.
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
