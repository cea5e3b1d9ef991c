//! Differences between decoded values: by field, and by line within a field.

use std::{collections::BTreeMap, time::Duration};

use similar::TextDiff;

use super::{DISPLAY_CHARS_MAX, Fields, escape, format_field};

/// Unchanged lines that are shown around a change.
const CONTEXT_LINES: usize = 3;

/// Longer texts are shown as replaced, because a comparison needs memory for each line.
const COMPARED_LINES_MAX: usize = 100_000;

/// Time after which a comparison settles for a result that is correct, but not minimal.
const TIMEOUT: Duration = Duration::from_millis(100);

type Field = (String, String);

/// Returns diff lines: `-` for removed fields and `+` for added ones. Long values are cut, but a
/// change within a long text is shown as by [`whole_diff`].
pub fn diff(before: &Fields, after: &Fields) -> Vec<String> {
    let is_long_text = |(_, text): &Field| text.len() > DISPLAY_CHARS_MAX && text.contains('\n');
    let mut lines = Vec::new();
    for [old, new] in changed(before, after) {
        if let ([old], [new]) = (&old[..], &new[..])
            && (is_long_text(old) || is_long_text(new) || format_field(old) == format_field(new))
        {
            lines.extend(compare(old, new).iter().flat_map(|block| block.lines()).map(Into::into));
        } else {
            lines.extend(old.into_iter().map(|field| format!("- {}", format_field(field))));
            lines.extend(new.into_iter().map(|field| format!("+ {}", format_field(field))));
        }
    }
    lines
}

/// Returns all differences, in blocks of lines that start with the same character: `-`, `+`, a
/// space for context, or `@` for a position in a text.
pub fn whole_diff(before: &Fields, after: &Fields) -> Vec<String> {
    let blocks = changed(before, after).flat_map(|[old, new]| match (&old[..], &new[..]) {
        ([old], [new]) => compare(old, new),
        (old, new) => replace(old, new),
    });
    blocks.collect()
}

/// Formats a field with its whole value, and starts each line with `margin`.
pub fn whole_field(margin: &str, (path, value): &Field) -> String {
    let (mut text, indent) = match (path.is_empty(), value.contains('\n')) {
        (true, _) => (margin.to_owned(), ""),
        (false, false) => (format!("{margin}{}: ", escape(path)), ""),
        (false, true) => (format!("{margin}{}:\n{margin}  ", escape(path)), "  "),
    };
    for (i, line) in value.split('\n').enumerate() {
        if i > 0 {
            text.extend(["\n", margin, indent]);
        }
        text += &escape(line);
    }
    text
}

/// Returns the old and new fields of each path that differs. Names with dots can repeat a path.
fn changed<'a>(before: &'a Fields, after: &'a Fields) -> impl Iterator<Item = [Vec<&'a Field>; 2]> {
    let mut paths: BTreeMap<&str, [Vec<&Field>; 2]> = BTreeMap::new();
    for (side, fields) in [before, after].into_iter().enumerate() {
        fields.iter().for_each(|field| paths.entry(&field.0).or_default()[side].push(field));
    }
    paths.into_values().filter(|[old, new]| old != new)
}

fn replace(old: &[&Field], new: &[&Field]) -> Vec<String> {
    let removed = old.iter().map(|field| whole_field("- ", field));
    removed.chain(new.iter().map(|field| whole_field("+ ", field))).collect()
}

fn compare(old: &Field, new: &Field) -> Vec<String> {
    let breaks = old.1.matches('\n').count() + new.1.matches('\n').count();
    if !(1..=COMPARED_LINES_MAX).contains(&breaks) {
        return replace(&[old], &[new]);
    }
    let [before, after] = [old, new].map(|(_, text)| Vec::from_iter(text.split('\n')));
    let diff = TextDiff::configure().timeout(TIMEOUT).diff_slices(&before, &after);
    let path = if new.0.is_empty() { String::new() } else { format!("{}, ", escape(&new.0)) };
    let mut lines = Vec::new();
    for hunk in diff.grouped_ops(CONTEXT_LINES) {
        lines.extend(hunk.first().map(|op| format!("@ {path}line {}", op.new_range().start + 1)));
        let changes = hunk.iter().flat_map(|op| diff.iter_changes(op));
        lines.extend(changes.map(|change| format!("{} {}", change.tag(), escape(change.value()))));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(last: &str) -> Fields {
        vec![("data.file".to_owned(), "setting\n".repeat(60) + last)]
    }

    #[test]
    fn shows_a_late_change_with_its_context() {
        let same = "  setting";
        let expected = ["@ data.file, line 58", same, same, same, "- a", r"+ b\u{1b}"];
        assert_eq!(whole_diff(&file("a"), &file("b\x1b")), expected);
        assert_eq!(diff(&file("a"), &file("b\x1b")), expected);
        assert_eq!(diff(&file("a"), &file("a\n")).last().unwrap(), "+ ");
    }

    #[test]
    fn long_lines_that_differ_never_look_equal() {
        let [old, new] = ["a", "b"].map(|end| vec![(String::new(), "x".repeat(900) + end)]);
        assert_eq!(diff(&old, &new), [format!("- {}", old[0].1), format!("+ {}", new[0].1)]);
    }

    #[test]
    fn only_the_whole_diff_has_all_of_a_new_value() {
        assert!(whole_diff(&Vec::new(), &file("end"))[0].ends_with("+   setting\n+   end"));
        assert!(diff(&Vec::new(), &file("end"))[0].ends_with("(483 bytes)"));
    }
}
