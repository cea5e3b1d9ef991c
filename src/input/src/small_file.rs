//! Size-limited reads of configuration and credential files. The limit guards against a mistaken
//! path that points to a database or an endless device.

mod secret;

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

use crate::text_encoding;
pub use secret::{GENERATE_ADVICE, SecretFile, Weakness, is_generated};

const SIZE_MAX_MIB: u64 = 16;

/// # Errors
/// Fails if the file is unreadable or too large.
pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    read_from(File::open(path)?)
}

/// Like [`read`], for any reader.
///
/// # Errors
/// See [`read`].
pub fn read_from(source: impl Read) -> io::Result<Vec<u8>> {
    let (mut bytes, limit) = (Vec::new(), SIZE_MAX_MIB << 20);
    if source.take(limit + 1).read_to_end(&mut bytes)? as u64 > limit {
        let msg = format!("the file is too large: more than {SIZE_MAX_MIB} MiB");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, msg));
    }
    Ok(bytes)
}

/// Reads a UTF-8 or UTF-16 text file.
///
/// # Errors
/// Fails like [`read`], or if the encoding is invalid.
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    text_encoding::decode(&read(path)?)
        .map_err(|msg| io::Error::new(io::ErrorKind::InvalidData, msg))
}

/// Splits a list at commas and white space. `#` starts a comment.
pub fn words(text: &str) -> impl Iterator<Item = &str> {
    let lines = text.lines().filter_map(|line| line.split('#').next());
    let words = lines.flat_map(|line| line.split(|c: char| c == ',' || c.is_whitespace()));
    words.filter(|word| !word.is_empty())
}

/// Reads a PEM file as UTF-8 without a BOM. Other data is returned as is, for the parser to reject.
///
/// # Errors
/// See [`read`].
pub fn read_pem(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let bytes = read(path)?;
    Ok(text_encoding::decode(&bytes).map_or(bytes, String::into_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_endless_input() {
        assert_eq!(read_from(io::repeat(0)).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
    }

    #[test]
    fn reads_utf16_pem() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, b"\xff\xfe-\0B\0").unwrap();
        assert_eq!(read_pem(&file).unwrap(), b"-B");
    }
}
