//! Differences between values: by line in text, by field in decoded objects, and by word within a
//! long line.

use std::{
    fmt::Write,
    ops::Range,
    time::{Duration, Instant},
};

use similar::{
    DiffOp, DiffTag,
    algorithms::{Capture, Compact, Replace, myers},
    group_diff_ops,
};

use super::{Content, Field, secret::redact, spans};
use orrery_proto::mvccpb::KeyValue;

/// Unchanged lines that are shown around a change, and unchanged words within a long line.
const CONTEXT_LINES: usize = 3;
const CONTEXT_WORDS: usize = 6;

/// Of a longer line, only the parts around the changes are shown.
const LINE_BYTES_MAX: usize = 200;

/// Lines or words beyond this number are compared as one, which bounds the memory.
const PIECES_MAX: usize = 250_000;

/// Time after which a comparison settles for a result that is correct, but not minimal.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The role of a [`Block`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tag {
    Removed,
    Added,
    Unchanged,
    /// Where the following blocks are in the value.
    Position,
    /// A remark that is no part of the value.
    Note,
}

/// Consecutive lines of a difference.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Block {
    pub tag: Tag,
    /// Unescaped lines, separated by `\n`.
    pub text: String,
}

struct Differ {
    blocks: Vec<Block>,
    deadline: Instant,
}

impl Tag {
    /// Returns what precedes each line.
    pub fn margin(self) -> &'static str {
        match self {
            Tag::Removed => "- ",
            Tag::Added => "+ ",
            Tag::Unchanged => "  ",
            Tag::Position => "@ ",
            Tag::Note => "",
        }
    }
}

impl Block {
    /// Returns the lines for a terminal, with their margin.
    pub fn lines(&self) -> impl Iterator<Item = String> {
        self.text.split('\n').map(|line| {
            spans(line).fold(self.tag.margin().to_owned(), |mut text, span| {
                let _ = write!(text, "{span}");
                text
            })
        })
    }

    fn note(text: &str) -> Block {
        Block { tag: Tag::Note, text: format!("({text})") }
    }
}

/// Returns the differences between two states of a key, where `None` is its absence. The result is
/// empty only if the values and the leases are equal.
pub fn diff(old: Option<&KeyValue>, new: Option<&KeyValue>) -> Vec<Block> {
    let Some((old, new)) = old.zip(new) else {
        let (removed, added) = (old.map(|kv| (Tag::Removed, kv)), new.map(|kv| (Tag::Added, kv)));
        return Vec::from_iter(removed.or(added).map(|(tag, kv)| whole(tag, kv)));
    };
    let mut differ = Differ { blocks: Vec::new(), deadline: Instant::now() + TIMEOUT };
    if old.value != new.value {
        match [old, new].map(|kv| Content::new(&kv.key, &kv.value)) {
            [Content::Fields(old), Content::Fields(new)] => differ.fields(&old, &new),
            [Content::Secret(old), Content::Secret(new)] => {
                differ.fields(&redact(&old, &[]), &redact(&new, &old));
            }
            [old, new] => differ.text("", &old.into_text(), &new.into_text()),
        }
        if differ.blocks.is_empty() {
            differ.blocks.push(Block::note("the values differ only in parts that are not shown"));
        }
    }
    if old.lease != new.lease {
        let name = |id: i64| if id == 0 { "none".to_owned() } else { format!("{id:016x}") };
        let (old, new) = (name(old.lease), name(new.lease));
        differ.blocks.push(Block::note(&format!("lease: {old}, then {new}")));
    }
    differ.blocks
}

/// Returns what the writer of `version` changed. `older` is the next older version that is known,
/// which need not be its predecessor. A deletion has the version number 0, and no differences.
pub fn version_diff(older: Option<&KeyValue>, version: &KeyValue) -> Vec<Block> {
    let is_predecessor = |older: &&KeyValue| {
        (older.create_revision, older.version + 1) == (version.create_revision, version.version)
    };
    match (version.version, older.filter(is_predecessor)) {
        (0, _) => Vec::new(),
        (1, _) => diff(None, Some(version)),
        (_, None) => vec![
            Block::note("the previous version is compacted, so this is the whole value"),
            whole(Tag::Unchanged, version),
        ],
        (_, older) => match diff(older, Some(version)) {
            blocks if blocks.is_empty() => vec![Block::note("the same value was written again")],
            blocks => blocks,
        },
    }
}

impl Differ {
    fn fields(&mut self, old: &[Field], new: &[Field]) {
        // Without the indexes, an inserted item does not change those that follow it.
        fn position(field: &Field) -> (&str, usize) {
            (&field.pattern, field.items_begun)
        }
        let [old_keys, new_keys] = [old, new]
            .map(|fields| Vec::from_iter(fields.iter().map(|it| (position(it), &it.value))));
        for op in self.compare(&old_keys, &new_keys) {
            if op.tag() == DiffTag::Equal {
                continue;
            }
            let (old, new) = (&old[op.old_range()], &new[op.new_range()]);
            let [old_keys, new_keys] =
                [old, new].map(|fields| Vec::from_iter(fields.iter().map(position)));
            for op in self.compare(&old_keys, &new_keys) {
                let (old, new) = (&old[op.old_range()], &new[op.new_range()]);
                if op.tag() == DiffTag::Equal {
                    old.iter().zip(new).for_each(|(old, new)| self.field(old, new));
                } else {
                    old.iter().for_each(|field| self.push(Tag::Removed, &field.text()));
                    new.iter().for_each(|field| self.push(Tag::Added, &field.text()));
                }
            }
        }
    }

    fn field(&mut self, old: &Field, new: &Field) {
        let is_text = |text: &str| text.len() > LINE_BYTES_MAX || text.contains('\n');
        if is_text(&old.value) || is_text(&new.value) {
            self.text(&format!("{}, ", new.path), &old.value, &new.value);
        } else if old.value != new.value {
            self.push(Tag::Removed, &old.text());
            self.push(Tag::Added, &new.text());
        }
    }

    /// Compares two texts. `name` starts each position.
    fn text(&mut self, name: &str, old: &str, new: &str) {
        let [old, new] = [old, new].map(|text| Vec::from_iter(text.splitn(PIECES_MAX, '\n')));
        let needs_position = !name.is_empty() || old.len().max(new.len()) > 1;
        // Repeating a long name would make the output quadratic.
        let mut name = name;
        for hunk in group_diff_ops(self.compare(&old, &new), CONTEXT_LINES) {
            if let Some(first) = hunk.first().filter(|_| needs_position) {
                self.push(Tag::Position, &format!("{name}line {}", first.new_range().start + 1));
                name = "";
            }
            for op in hunk {
                let (old, new) = (&old[op.old_range()], &new[op.new_range()]);
                let is_long = |line: &&str| line.len() > LINE_BYTES_MAX;
                if op.tag() == DiffTag::Equal {
                    new.iter().for_each(|line| self.context(line));
                } else if old.len() == new.len() && old.iter().chain(new).any(is_long) {
                    old.iter().zip(new).for_each(|(old, new)| self.line(old, new));
                } else {
                    old.iter().for_each(|line| self.push(Tag::Removed, line));
                    new.iter().for_each(|line| self.push(Tag::Added, line));
                }
            }
        }
    }

    fn context(&mut self, line: &str) {
        let end = line.floor_char_boundary(LINE_BYTES_MAX);
        let ellipsis = if end < line.len() { "…" } else { "" };
        self.push(Tag::Unchanged, &format!("{}{ellipsis}", &line[..end]));
    }

    /// Shows the changed parts of a line, such as a JSON object without line breaks.
    fn line(&mut self, old: &str, new: &str) {
        let [old, new] = [old, new].map(words);
        for hunk in group_diff_ops(self.compare(&old, &new), CONTEXT_WORDS) {
            let Some((first, last)) = hunk.first().zip(hunk.last()) else { continue };
            self.push(Tag::Removed, &excerpt(&old, first.old_range().start..last.old_range().end));
            self.push(Tag::Added, &excerpt(&new, first.new_range().start..last.new_range().end));
        }
    }

    /// Calls one algorithm directly, since `capture_diff` compiles all of them.
    fn compare<T: Eq + std::hash::Hash>(&self, old: &[T], new: &[T]) -> Vec<DiffOp> {
        let mut ops = Compact::new(Replace::new(Capture::new()), old, new);
        let deadline = Some(self.deadline);
        let Ok(()) = myers::diff_deadline(&mut ops, old, 0..old.len(), new, 0..new.len(), deadline);
        ops.into_inner().into_inner().into_ops()
    }

    fn push(&mut self, tag: Tag, text: &str) {
        match self.blocks.last_mut() {
            Some(last) if last.tag == tag => last.text.extend(["\n", text]),
            _ => self.blocks.push(Block { tag, text: text.to_owned() }),
        }
    }
}

fn whole(tag: Tag, kv: &KeyValue) -> Block {
    Block { tag, text: super::value(&kv.key, &kv.value) }
}

fn words(line: &str) -> Vec<&str> {
    let mut words =
        Vec::from_iter(line.split_inclusive([',', ' ', '{', '[', '\n']).take(PIECES_MAX));
    let rest = &line[words.iter().map(|word| word.len()).sum()..];
    words.extend(Some(rest).filter(|rest| !rest.is_empty()));
    words
}

fn excerpt(words: &[&str], range: Range<usize>) -> String {
    let ellipsis = |is_cut| if is_cut { "…" } else { "" };
    let (before, after) = (ellipsis(range.start > 0), ellipsis(range.end < words.len()));
    format!("{before}{}{after}", words[range].concat())
}
