//! Text decoding for user-written files, which some editors and shells save as UTF-16. Error
//! messages match Go's YAML parser exactly.

/// Decodes `bytes` according to the byte order mark, or as UTF-8 if there is none.
///
/// # Errors
/// Fails with the message of Go's YAML parser if the encoding is invalid.
pub fn decode(bytes: &[u8]) -> Result<String, &'static str> {
    match bytes {
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] => decode_utf8(rest),
        _ => decode_utf8(bytes),
    }
}

/// Strips the BOM and surrounding whitespace from a key or token file. Binary data is unchanged.
pub fn trim_secret(file: &[u8]) -> Vec<u8> {
    decode(file).as_ref().map_or(file, |text| text.as_bytes().trim_ascii()).to_vec()
}

fn decode_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, &'static str> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    if !rest.is_empty() {
        return Err("incomplete UTF-16 character");
    }
    let characters = char::decode_utf16(pairs.iter().copied().map(unit));
    characters.collect::<Result<String, _>>().map_err(|err| match err.unpaired_surrogate() {
        0xdc00.. => "unexpected low surrogate area",
        _ => "expected low surrogate area",
    })
}

fn decode_utf8(bytes: &[u8]) -> Result<String, &'static str> {
    let text = str::from_utf8(bytes);
    text.map(str::to_owned).map_err(|err| match (err.error_len(), bytes[err.valid_up_to()]) {
        (None, _) => "incomplete UTF-8 octet sequence",
        (Some(_), 0x80..=0xbf | 0xf8..) => "invalid leading UTF-8 octet",
        (Some(_), _) => "invalid trailing UTF-8 octet",
    })
}
