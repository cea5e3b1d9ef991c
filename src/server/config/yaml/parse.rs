//! Builds a document's nodes from libyaml's parser events.

use std::collections::HashMap;

use libyaml_safer::{Error, ErrorKind, Event, EventData, Mark, Parser, ScalarStyle};

use super::{
    Node, Pair,
    scalar::{Meaning, Scalar},
};

/// Maximum nesting depth, as in etcd.
const DEPTH_MAX: usize = 10_000;

/// Returns the nodes of the first document, root first.
///
/// # Errors
/// Fails on a syntax error, with yaml.v2's message and line number.
pub(super) fn nodes(text: &str) -> Result<Vec<Node>, String> {
    let text = Prepared::new(text)?;
    let mut parser = Parser::new();
    parser.set_input(text.text.as_bytes());
    let mut tree = Tree::default();
    loop {
        let event = parser.parse().map_err(|error| words(&error))?;
        if matches!(event.data, EventData::DocumentEnd { .. } | EventData::StreamEnd) {
            break;
        }
        tree.take(event, &text)?;
    }
    if tree.nodes.is_empty() {
        tree.nodes.push(Node::Scalar(Scalar { text: String::new(), meaning: Meaning::Null }));
    }
    Ok(tree.nodes)
}

/// Formats an error as etcd does: lines count from 0, except in scanner errors, and line 0 is
/// omitted.
fn words(error: &Error) -> String {
    let line = |mark: Option<Mark>| mark.map_or(0, |mark| mark.line);
    let line = match line(error.problem_mark()) {
        0 => line(error.context_mark()),
        line => line + u64::from(error.kind() == ErrorKind::Scanner),
    };
    in_line(line, error.problem())
}

fn in_line(line: u64, what: &str) -> String {
    if line == 0 { what.to_owned() } else { format!("line {line}: {what}") }
}

/// Input rewritten to avoid two cases that crash the parser: a last line without a line break, and
/// a tag directly before a comma.
struct Prepared {
    text: String,
    /// A line break was added at the end.
    is_ended: bool,
    /// Tabs were inserted before some commas.
    has_gaps: bool,
}

/// A padded comma. The padding is insignificant between tokens, and can be recognized and removed
/// inside scalars.
const GAP: &str = "\t\t\t\t\t\t\t\t,";

const BREAKS: [char; 5] = ['\n', '\r', '\u{85}', '\u{2028}', '\u{2029}'];

impl Prepared {
    fn new(text: &str) -> Result<Prepared, String> {
        let trimmed = text.trim_end_matches(' ');
        let text = if trimmed.ends_with(BREAKS) { trimmed } else { text };
        let mut prepared = with_gaps(text);
        let has_gaps = prepared.len() != text.len();
        if has_gaps && text.contains(GAP) {
            return Err("found too many tabs before a comma".to_owned());
        }
        let is_ended = !text.ends_with(BREAKS);
        if is_ended {
            prepared.push('\n');
        }
        Ok(Prepared { text: prepared, is_ended, has_gaps })
    }

    /// Undoes the rewriting in a scalar.
    fn original(&self, mut word: String, style: ScalarStyle, end: Mark) -> String {
        if self.has_gaps {
            word = word.replace(GAP, ",");
        }
        let is_block = matches!(style, ScalarStyle::Literal | ScalarStyle::Folded);
        if self.is_ended && is_block && end.index == self.text.len() as u64 && word.ends_with('\n')
        {
            word.pop();
        }
        word
    }
}

/// Pads every comma that may follow a tag.
fn with_gaps(text: &str) -> String {
    let (mut spaced, mut may_be_tag) = (String::with_capacity(text.len() + 1), false);
    for c in text.chars() {
        match c {
            ',' if may_be_tag => {
                spaced.push_str(GAP);
                may_be_tag = false;
                continue;
            }
            '!' | '>' => may_be_tag = true,
            c if c.is_ascii_alphanumeric() || "-_;/?:@&=+$.%~*'()".contains(c) => {}
            _ => may_be_tag = false,
        }
        spaced.push(c);
    }
    spaced
}

/// Builds a document from parser events.
#[derive(Default)]
struct Tree {
    nodes: Vec<Node>,
    /// Stack of open lists and maps, each map with the key that is awaiting its value.
    open: Vec<(usize, Option<usize>)>,
    anchors: HashMap<String, usize>,
}

impl Tree {
    fn take(&mut self, event: Event, text: &Prepared) -> Result<(), String> {
        let (node, anchor) = match event.data {
            EventData::Alias { anchor } => match self.anchors.get(&anchor) {
                Some(target) => (Node::Alias { anchor, target: *target }, None),
                None => return Err(format!("unknown anchor '{anchor}' referenced")),
            },
            EventData::Scalar { anchor, tag, value, plain_implicit, style, .. } => {
                let word = text.original(value, style, event.end_mark);
                (Node::Scalar(Scalar::read(word, tag.as_deref(), plain_implicit)?), anchor)
            }
            EventData::SequenceStart { anchor, .. } => (Node::List(Vec::new()), anchor),
            EventData::MappingStart { anchor, .. } => (Node::Map(Vec::new()), anchor),
            EventData::SequenceEnd | EventData::MappingEnd => {
                self.open.pop();
                return Ok(());
            }
            EventData::StreamStart { .. }
            | EventData::StreamEnd
            | EventData::DocumentStart { .. }
            | EventData::DocumentEnd { .. } => return Ok(()),
        };
        let (place, is_open) = (self.nodes.len(), matches!(node, Node::List(_) | Node::Map(_)));
        self.nodes.push(node);
        self.put(place);
        if let Some(anchor) = anchor {
            self.anchors.insert(anchor, place);
        }
        if is_open {
            self.open.push((place, None));
        }
        if self.open.len() > DEPTH_MAX {
            let line = event.start_mark.line;
            let line = line + u64::from(line > 0);
            return Err(in_line(line, &format!("exceeded max depth of {DEPTH_MAX}")));
        }
        Ok(())
    }

    /// Adds a node to the innermost list or map.
    fn put(&mut self, place: usize) {
        let Some((outer, key)) = self.open.last_mut() else { return };
        match (&mut self.nodes[*outer], key.take()) {
            (Node::List(items), _) => items.push(place),
            (Node::Map(pairs), Some(key)) => pairs.push(Pair { key, value: place }),
            (Node::Map(_), None) => *key = Some(place),
            (Node::Scalar(_) | Node::Alias { .. }, _) => {}
        }
    }
}
