//! The page layout, and the markup of keys and values. All markup is built with `maud`, which
//! escapes every text.

use std::fmt::Display;

use maud::{DOCTYPE, Markup, PreEscaped, Render, html};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

use orrery_values::Span;

/// The only script. The content security policy admits it by its hash.
pub(super) const SCRIPT: &str = include_str!("refresh.js");

/// Markup after which a value is cut off. An invisible character takes 19 bytes, so a page could
/// otherwise exhaust the member's memory.
pub(super) const LINES_BYTES_MAX: usize = 4 << 20;

/// The bytes that are encoded in a query parameter.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'.').remove(b'_');

/// Wraps `body` in the page layout. `note` goes into the header.
pub(super) fn page(title: &str, note: &Markup, body: &Markup) -> Markup {
    html! {
        (DOCTYPE)
        html lang="en" {
            meta charset="utf-8";
            meta name="viewport" content="width=device-width, initial-scale=1";
            link rel="icon" href="data:,";
            title { (title) " · Orrery" }
            style { (PreEscaped(include_str!("style.css"))) }
            header {
                a href="/ui" { "Orrery" }
                (note)
                nav {
                    a href="/ui" { "Overview" }
                    a href="/ui/keys" { "Keys" }
                    a href="/ui/history" { "Key history" }
                }
            }
            (body)
        }
    }
}

/// Renders the script that updates the element with the ID `live`.
pub(super) fn refresh_script() -> Markup {
    html! { script type="module" { (PreEscaped(SCRIPT)) } }
}

/// Renders a name or message, with its invisible characters escaped.
pub(super) fn text(text: impl Display) -> Markup {
    html! { (orrery_values::escape(&text.to_string())) }
}

/// Renders a key, or a part of one.
pub(super) fn key(key: &[u8]) -> Markup {
    html! { span.key { (orrery_values::quote(key)) } }
}

/// Renders the lines of a value, each after `margin`. The markup ends with a note once it exceeds
/// [`LINES_BYTES_MAX`].
pub(super) fn lines(margin: &str, text: &str) -> Markup {
    let mut markup = String::new();
    for (i, line) in text.split('\n').enumerate() {
        markup.push_str(if i > 0 { "\n" } else { "" });
        margin.render_to(&mut markup);
        for span in orrery_values::spans(line) {
            if markup.len() > LINES_BYTES_MAX {
                return html! { (PreEscaped(markup)) "\n" (too_long()) };
            }
            match span {
                Span::Text(text) => text.render_to(&mut markup),
                Span::Blank(blanks) => html! { u { (blanks) } }.render_to(&mut markup),
                Span::Invisible(_) => html! { u { (span) } }.render_to(&mut markup),
            }
        }
    }
    PreEscaped(markup)
}

/// Renders the note that replaces the rest of a value or difference.
pub(super) fn too_long() -> Markup {
    html! { em { "The rest is too long for this page; orrery history shows all of it." } }
}

/// Renders a form for a key. Its field takes the key as it is shown, since a text field can hold
/// neither line breaks nor arbitrary bytes.
pub(super) fn key_form(label: &str, example: &str, key: &[u8]) -> Markup {
    let shown = (!key.is_empty()).then(|| orrery_values::quote(key));
    html! {
        form {
            input name="q" value=[shown] aria-label=(label) placeholder=(example)
                autocapitalize="off" spellcheck="false";
            button { "Show" }
        }
    }
}

/// Links to the history of `key` before revision `before`, or to all of it if `before` is 0.
pub(super) fn history_link(key: &[u8], before: i64, label: &Markup) -> Markup {
    html! { a href={ "/ui/history?key=" (encode(key)) "&before=" (before) } { (label) } }
}

/// Encodes a key as the value of a query parameter.
pub(super) fn encode(key: &[u8]) -> impl Display {
    percent_encode(key, ENCODED)
}

/// Renders a card with a table. The header row is omitted if all headings are empty. `placeholder`
/// is shown if there are no rows.
pub(super) fn card<const COLUMNS: usize>(
    (title, placeholder): (&str, &str),
    headings: [&str; COLUMNS],
    rows: impl IntoIterator<Item = [Markup; COLUMNS]>,
) -> Markup {
    let mut rows = rows.into_iter().peekable();
    html! {
        section {
            h2 { (title) }
            @if rows.peek().is_none() {
                p { (placeholder) }
            } @else {
                table {
                    @if !headings.concat().is_empty() {
                        tr { @for heading in headings { th { (heading) } } }
                    }
                    @for row in rows { tr { @for cell in row { td { (cell) } } } }
                }
            }
        }
    }
}
