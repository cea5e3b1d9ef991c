//! Builds a document's nodes from libyaml's parser events.

use std::collections::HashMap;

use libyaml_safer::{Error, ErrorKind, Event, EventData, Mark, Parser, ScalarStyle};

use super::{
    Node, Pair,
    scalar::{Scalar, ScalarKind},
};

/// Maximum nesting depth, as in etcd.
const DEPTH_MAX: usize = 10_000;

/// Maximum number of keys and values. Each takes about 100 bytes of memory, but only 2 of the file.
const NODES_MAX: usize = 100_000;

/// Returns the nodes of the first document, root first.
///
/// # Errors
/// Fails on a syntax error, with yaml.v2's message and line number.
pub(super) fn nodes(text: &str) -> Result<Vec<Node>, String> {
    let text = SafeInput::new(text)?;
    let mut parser = Parser::new();
    parser.set_input(text.text.as_bytes());
    let mut tree = TreeBuilder::default();
    loop {
        let event = parser.parse().map_err(|error| go_message(&error))?;
        if matches!(event.data, EventData::DocumentEnd { .. } | EventData::StreamEnd) {
            break;
        }
        tree.on_event(event, &text)?;
    }
    if tree.nodes.is_empty() {
        tree.nodes.push(Node::Scalar(Scalar { text: String::new(), kind: ScalarKind::Null }));
    }
    Ok(tree.nodes)
}

/// Formats an error as etcd does: lines count from 0, except in scanner errors, and line 0 is
/// omitted.
fn go_message(error: &Error) -> String {
    let line = |mark: Option<Mark>| mark.map_or(0, |mark| mark.line);
    let line = match line(error.problem_mark()) {
        0 => line(error.context_mark()),
        line => line + u64::from(error.kind() == ErrorKind::Scanner),
    };
    with_line(line, error.problem())
}

fn with_line(line: u64, message: &str) -> String {
    if line == 0 { message.to_owned() } else { format!("line {line}: {message}") }
}

/// Input rewritten to avoid two cases that crash the parser: a last line without a line break, and
/// a tag directly before a comma.
struct SafeInput {
    text: String,
    /// A line break was added at the end.
    added_newline: bool,
    /// Tabs were inserted before some commas.
    has_gaps: bool,
}

/// A padded comma. The padding is insignificant between tokens, and can be recognized and removed
/// inside scalars.
const GAP: &str = "\t\t\t\t\t\t\t\t,";

const BREAKS: [char; 5] = ['\n', '\r', '\u{85}', '\u{2028}', '\u{2029}'];

impl SafeInput {
    fn new(text: &str) -> Result<SafeInput, String> {
        let trimmed = text.trim_end_matches(' ');
        let text = if trimmed.ends_with(BREAKS) { trimmed } else { text };
        let mut padded = with_gaps(text);
        let has_gaps = padded.len() != text.len();
        if has_gaps && text.contains(GAP) {
            return Err("found too many tabs before a comma".to_owned());
        }
        let added_newline = !text.ends_with(BREAKS);
        if added_newline {
            padded.push('\n');
        }
        Ok(SafeInput { text: padded, added_newline, has_gaps })
    }

    /// Undoes the rewriting in a scalar.
    fn original(&self, mut scalar: String, style: ScalarStyle, end: Mark) -> String {
        if self.has_gaps {
            scalar = scalar.replace(GAP, ",");
        }
        let is_block = matches!(style, ScalarStyle::Literal | ScalarStyle::Folded);
        let is_last = end.index == self.text.len() as u64;
        if self.added_newline && is_block && is_last && scalar.ends_with('\n') {
            scalar.pop();
        }
        scalar
    }
}

/// Pads every comma that may follow a tag.
fn with_gaps(text: &str) -> String {
    let mut spaced = String::with_capacity(text.len() + 1);
    let mut may_be_tag = false;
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
struct TreeBuilder {
    nodes: Vec<Node>,
    /// Stack of open lists and maps, each map with the key that is awaiting its value.
    open: Vec<(usize, Option<usize>)>,
    anchors: HashMap<String, usize>,
}

impl TreeBuilder {
    fn on_event(&mut self, event: Event, text: &SafeInput) -> Result<(), String> {
        let (node, anchor) = match event.data {
            EventData::Alias { anchor } => match self.anchors.get(&anchor) {
                Some(target) => (Node::Alias { anchor, target: *target }, None),
                None => return Err(format!("unknown anchor '{anchor}' referenced")),
            },
            EventData::Scalar { anchor, tag, value, plain_implicit, style, .. } => {
                let scalar = text.original(value, style, event.end_mark);
                (Node::Scalar(Scalar::read(scalar, tag.as_deref(), plain_implicit)?), anchor)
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
        let index = self.nodes.len();
        if index == NODES_MAX {
            return Err(format!("the file has more than {NODES_MAX} keys and values"));
        }
        let is_open = matches!(node, Node::List(_) | Node::Map(_));
        self.nodes.push(node);
        self.attach(index);
        if let Some(anchor) = anchor {
            self.anchors.insert(anchor, index);
        }
        if is_open {
            self.open.push((index, None));
        }
        if self.open.len() > DEPTH_MAX {
            let line = event.start_mark.line;
            let line = line + u64::from(line > 0);
            return Err(with_line(line, &format!("exceeded max depth of {DEPTH_MAX}")));
        }
        Ok(())
    }

    /// Adds a node to the innermost list or map.
    fn attach(&mut self, index: usize) {
        let Some((parent, key)) = self.open.last_mut() else { return };
        match (&mut self.nodes[*parent], key.take()) {
            (Node::List(items), _) => items.push(index),
            (Node::Map(pairs), Some(key)) => pairs.push(Pair { key, value: index }),
            (Node::Map(_), None) => *key = Some(index),
            (Node::Scalar(_) | Node::Alias { .. }, _) => {}
        }
    }
}
