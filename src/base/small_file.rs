//! Reads files of settings and credentials, which are small. A wrong path may lead to a database or
//! to a device without an end, so the size is bounded.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

use crate::text_encoding;

const MEBIBYTES_MAX: u64 = 16;

/// # Errors
/// The file can't be read, or is too large.
pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    read_from(File::open(path)?)
}

/// The same for any source.
///
/// # Errors
/// As [`read`].
pub fn read_from(source: impl Read) -> io::Result<Vec<u8>> {
    let (mut bytes, limit) = (Vec::new(), MEBIBYTES_MAX << 20);
    if source.take(limit + 1).read_to_end(&mut bytes)? as u64 > limit {
        let why = format!("the file is too large: more than {MEBIBYTES_MAX} mebibytes");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, why));
    }
    Ok(bytes)
}

/// A text in UTF-8 or UTF-16.
///
/// # Errors
/// As [`read`], or it is no text.
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    text_encoding::decode(&read(path)?)
        .map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))
}

/// A PEM file as UTF-8 without a byte order mark. Anything else is left for its parser to refuse.
///
/// # Errors
/// As [`read`].
pub fn read_pem(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let bytes = read(path)?;
    Ok(text_encoding::decode(&bytes).map_or(bytes, String::into_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_without_an_end_is_refused() {
        assert_eq!(read_from(io::repeat(0)).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
    }

    #[test]
    fn a_pem_file_in_utf_16_is_read() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, b"\xff\xfe-\0B\0").unwrap();
        assert_eq!(read_pem(&file).unwrap(), b"-B");
    }
}
