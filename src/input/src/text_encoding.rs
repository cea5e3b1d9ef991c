//! Text decoding for user-written files, which some editors and shells save as UTF-16.

/// Decodes `bytes` according to the byte order mark, or as UTF-8 if there is none.
///
/// # Errors
/// Fails if the text is not valid in that encoding.
pub fn decode(bytes: &[u8]) -> Result<String, &'static str> {
    let (text, _, is_invalid) = encoding_rs::UTF_8.decode(bytes);
    if is_invalid {
        return Err("the file is neither UTF-8 nor UTF-16 with a byte order mark");
    }
    Ok(text.into_owned())
}

/// Strips the BOM and surrounding whitespace from a key or token file. Binary data is unchanged.
pub fn trim_secret(file: &[u8]) -> Vec<u8> {
    decode(file).as_ref().map_or(file, |text| text.as_bytes().trim_ascii()).to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keys pass through this, so another result would make stored data unreadable.
    #[test]
    fn secret_is_the_same_in_every_encoding_and_binary_is_unchanged() {
        for text in [&b" k\n"[..], b"\xef\xbb\xbfk\r\n", b"\xff\xfek\0\n\0", b"\xfe\xff\0k"] {
            assert_eq!(trim_secret(text), b"k");
        }
        for binary in [&b" \xe9k "[..], b"\xff\xfek\0 ", b"\xff\xfe\x00\xde", b"\xef\xbb\xbf\x80 "]
        {
            assert_eq!(trim_secret(binary), binary);
        }
    }
}
