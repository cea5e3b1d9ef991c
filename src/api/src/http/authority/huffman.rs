//! HPACK's Huffman code (RFC 7541, appendix B), for the characters that an authority may contain.

/// The Huffman encoding of `:authority`. Encodings are unique, so it can be compared directly.
pub(super) const AUTHORITY_NAME: &[u8] = b"\xb8\x3b\x53\x39\xec\x32\x7d\x7f";

/// The symbols by code length, from 1 to 13 bits; no authority character has a longer code. The
/// code is canonical: codes of one length are consecutive, and continue where the shorter ones end.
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

/// Decodes a string. Returns `None` on a longer code or invalid padding.
pub(super) fn decode(encoded: &[u8]) -> Option<Vec<u8>> {
    let mut text = Vec::with_capacity(encoded.len() * 2);
    // The current code so far, its length in bits, and the first code of that length.
    let mut code = 0_usize;
    let mut length = 0;
    let mut first = 0;
    for bit in encoded.iter().flat_map(|byte| (0..8).rev().map(move |i| byte >> i & 1)) {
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
