//! Escaping and number formatting for HTML and SVG.

use maud::Render;

/// Escapes `text` for an element, or an attribute in double quotes. Characters that XML forbids,
/// and bidirectional overrides, become U+FFFD.
pub fn escape(text: &str) -> String {
    let is_hidden = |character: char| match character {
        '\n' | '\t' => false,
        '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => true,
        '\u{fffe}' | '\u{ffff}' => true,
        _ => character.is_control(),
    };
    text.replace(is_hidden, "\u{fffd}").render().into_string()
}

/// Truncates `text` to `max_chars`, ending with an ellipsis if it was too long.
pub fn shorten(text: &str, max_chars: usize) -> String {
    if text.chars().count() <= max_chars {
        return text.to_owned();
    }
    let kept = text.chars().take(max_chars.saturating_sub(1));
    kept.chain(['…']).collect()
}

/// Formats an integer with thousands separators: 12,345.
pub fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::with_capacity(digits.len() + digits.len() / 3);
    for (i, digit) in digits.chars().enumerate() {
        if i > 0 && (digits.len() - i).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a coordinate to 0.1 pixel.
pub(crate) fn pixels(value: f64) -> String {
    let text = format!("{value:.1}");
    text.strip_suffix(".0").map_or(text.clone(), str::to_owned)
}

/// Formats a number with 3 significant digits and no trailing zeros.
pub(crate) fn significant(number: f64) -> String {
    if number == 0.0 {
        return "0".to_owned();
    }
    let before = number.abs().log10().floor() as i32 + 1;
    let after = (3 - before).clamp(0, 12) as usize;
    let text = format!("{number:.after$}");
    if text.contains('.') {
        text.trim_end_matches('0').trim_end_matches('.').to_owned()
    } else {
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_markup_and_control_characters() {
        assert_eq!(
            escape("</script><script>\"'&\0\u{202e}\n"),
            "&lt;/script&gt;&lt;script&gt;&quot;'&amp;\u{fffd}\u{fffd}\n"
        );
    }

    #[test]
    fn formats_numbers_and_truncates_text() {
        assert_eq!(significant(0.000_123_4), "0.000123");
        assert_eq!(significant(1.5), "1.5");
        assert_eq!(significant(100.0), "100");
        assert_eq!(significant(-12_345.6), "-12346");
        assert_eq!(grouped(7), "7");
        assert_eq!(grouped(1_234_567), "1,234,567");
        assert_eq!(grouped(123_456), "123,456");
        assert_eq!(pixels(3.04), "3");
        assert_eq!(shorten("äbcd", 3), "äb…");
        assert_eq!(shorten("abc", 3), "abc");
    }
}
