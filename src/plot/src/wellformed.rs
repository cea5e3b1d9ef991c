//! Well-formedness check for the XML subset that reports use. For tests.

use std::fmt::Write as _;

/// Checks `markup`, and returns the first error with its context.
pub fn check(markup: &str) -> Result<(), String> {
    let markup = markup.strip_prefix("<!DOCTYPE html>").unwrap_or(markup);
    let (mut open, mut rest) = (Vec::new(), markup);
    while let Some(pos) = rest.find('<') {
        text(&rest[..pos])?;
        let end = rest[pos..].find('>').ok_or("unterminated tag")? + pos;
        let tag = &rest[pos + 1..end];
        rest = &rest[end + 1..];
        if let Some(name) = tag.strip_prefix('/') {
            let expected = open.pop();
            if expected != Some(name) {
                return Err(format!("</{name}> where {expected:?} is open, before {rest:.80}"));
            }
        } else {
            let (content, closed) = tag.strip_suffix('/').map_or((tag, false), |s| (s, true));
            let name = content.split_ascii_whitespace().next().unwrap_or_default();
            let letters = |character: char| character.is_ascii_alphanumeric();
            if name.is_empty() || !name.chars().all(letters) {
                return Err(format!("invalid tag name {name:?}"));
            }
            check_attributes(content[name.len()..].trim())?;
            if !closed {
                open.push(name);
            }
        }
    }
    text(rest)?;
    let mut unclosed = String::new();
    for name in open {
        let _ = write!(unclosed, "<{name}> ");
    }
    if unclosed.is_empty() { Ok(()) } else { Err(format!("unclosed tags: {unclosed}")) }
}

fn check_attributes(mut rest: &str) -> Result<(), String> {
    let mut names = Vec::new();
    while !rest.is_empty() {
        let (name, value) = rest.split_once("=\"").ok_or(format!("no value: {rest}"))?;
        let plain = |character: char| character.is_ascii_alphanumeric() || "-:".contains(character);
        if names.contains(&name) || name.is_empty() || !name.chars().all(plain) {
            return Err(format!("invalid or duplicate attribute {name:?}"));
        }
        names.push(name);
        let (value, after) = value.split_once('"').ok_or(format!("unclosed: {rest}"))?;
        text(value)?;
        rest = after.trim_start();
    }
    Ok(())
}

fn text(text: &str) -> Result<(), String> {
    for (pos, _) in text.match_indices('&') {
        let entities = ["&lt;", "&gt;", "&amp;", "&quot;", "&#39;"];
        if !entities.iter().any(|entity| text[pos..].starts_with(entity)) {
            return Err(format!("unknown entity: {}", &text[pos..]));
        }
    }
    match text.chars().find(|c| c.is_control() && *c != '\n' && *c != '\t') {
        Some(control) => Err(format!("{control:?} in {text}")),
        None => Ok(()),
    }
}

#[test]
fn detects_malformed_markup() {
    for invalid in ["<p>", "<p></b>", "</p>", "<p a=1/>", "a & b", "<p a=\"&x;\"/>", "<p", "<!x>"] {
        assert!(check(invalid).is_err(), "{invalid}");
    }
    assert_eq!(check("<!DOCTYPE html><p a=\"1\" b-c=\"&lt;\">x<br/></p>"), Ok(()));
}
