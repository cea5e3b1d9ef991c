//! Size-limited reads of lines. The limit guards against a file without line breaks, such as a
//! disk image.

use std::io::{self, BufRead, Read};

/// Above the longest line of an audit log or of a report's history, with default settings.
const SIZE_MAX_MIB: u64 = 64;

/// Replaces `line` with the next line of `input`, including its line break. Returns `false` at the
/// end of the input.
///
/// # Errors
/// Fails if the input is unreadable or the line is too long.
pub fn read(input: &mut impl BufRead, line: &mut Vec<u8>) -> io::Result<bool> {
    let limit = SIZE_MAX_MIB << 20;
    line.clear();
    if input.take(limit + 1).read_until(b'\n', line)? as u64 > limit {
        let message = format!("a line is too long: more than {SIZE_MAX_MIB} MiB");
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    Ok(!line.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_lines_until_an_endless_one() {
        let mut input = io::BufReader::new(b"first\n".chain(io::repeat(0)));
        let mut line = Vec::new();
        assert!(read(&mut input, &mut line).unwrap());
        assert_eq!(line, b"first\n");
        let error = read(&mut input, &mut line).unwrap_err();
        assert_eq!(error.to_string(), "a line is too long: more than 64 MiB");
        assert!(!read(&mut io::empty(), &mut line).unwrap());
    }
}
