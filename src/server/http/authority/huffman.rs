//! HPACK's Huffman code (RFC 7541, appendix B), for the characters that an authority may contain.

/// `:authority`, encoded. A text has only one encoding.
pub(super) const AUTHORITY_NAME: &[u8] = b"\xb8\x3b\x53\x39\xec\x32\x7d\x7f";

/// The characters by the length of their codes, from 1 to 13 bits; no longer code stands for a
/// character of an authority. The code is canonical: codes of one length are consecutive numbers,
/// which continue where the shorter ones end.
const CHARACTERS: [&[u8]; 13] = [
    b"",
    b"",
    b"",
    b"",
    b"012aceiost",
    b" %-./3456789=A_bdfghlmnpru",
    b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz",
    b"&*,;XZ",
    b"",
    b"!\"()?",
    b"'+|",
    b"#>",
    b"\0$@[]~",
];

/// The text; `None` if it has any other character, or is not padded correctly.
pub(super) fn decode(encoded: &[u8]) -> Option<Vec<u8>> {
    let mut text = Vec::with_capacity(encoded.len() * 2);
    // The bits read of the current code, their number, and the first code of that length.
    let (mut code, mut length, mut first) = (0_usize, 0, 0);
    for bit in encoded.iter().flat_map(|byte| (0..8).rev().map(move |at| byte >> at & 1)) {
        let characters = CHARACTERS.get(length)?;
        code = code << 1 | usize::from(bit);
        length += 1;
        match characters.get(code - first) {
            Some(character) => {
                text.push(*character);
                (code, length, first) = (0, 0, 0);
            }
            None => first = (first + characters.len()) << 1,
        }
    }
    // The last byte is padded with ones.
    (length < 8 && code == (1 << length) - 1).then_some(text)
}
