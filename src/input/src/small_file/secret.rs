//! The files of master keys, backup keys and join tokens.
//!
//! Nothing stretches these secrets, so a new one must be random. Reading accepts any content,
//! because existing data needs the key that it has. [`SecretFile::weakness`] tells the two apart.

use std::{io, path::Path};

use base64::{Engine, prelude::BASE64_STANDARD_NO_PAD};
use zeroize::Zeroizing;

use crate::text_encoding::trim_secret;

/// How to obtain a secret of the accepted form.
pub const GENERATE_ADVICE: &str = "generate one with `openssl rand -hex 32`";

/// The size of an AES-256 key.
const RANDOM_BYTES_MIN: usize = 32;

/// The content of a file with a secret.
#[derive(Clone)]
pub struct SecretFile(Zeroizing<Vec<u8>>);

/// Why a file is not known to hold a secret. Never quotes the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Weakness {
    #[error("the file has no line with a secret")]
    Empty,
    #[error("the file is not text in hex or base64")]
    Binary,
    /// Holds the line's number, from 1, among those that are not empty or comments.
    #[error("line {0} is not hex or base64 of at least {RANDOM_BYTES_MIN} random bytes")]
    Line(usize),
    #[error("the file has a comment, which would be part of the secret")]
    Comment,
}

impl SecretFile {
    /// Reads UTF-8, UTF-16 or binary data.
    ///
    /// # Errors
    /// Fails if the file is unreadable or too large.
    pub fn read(path: &Path) -> io::Result<SecretFile> {
        Ok(SecretFile::parse(&Zeroizing::new(super::read(path)?)))
    }

    fn parse(content: &[u8]) -> SecretFile {
        SecretFile(Zeroizing::new(trim_secret(content)))
    }

    /// Returns the whole content. Text is in UTF-8, without surrounding white space.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the lines that are not empty and do not start with `#`. Binary data has none.
    pub fn lines(&self) -> impl Iterator<Item = &str> {
        let lines = str::from_utf8(&self.0).unwrap_or_default().split(['\n', '\r']);
        // A file that was joined from several may have a byte order mark on any line.
        let lines = lines.map(|line| line.trim_start_matches('\u{feff}').trim());
        lines.filter(|line| !line.is_empty() && !line.starts_with('#'))
    }

    /// Returns the first reason not to use the file for new data, if there is one.
    pub fn weakness(&self) -> Option<Weakness> {
        if str::from_utf8(&self.0).is_err() {
            Some(Weakness::Binary)
        } else if self.lines().next().is_none() {
            Some(Weakness::Empty)
        } else {
            self.lines().position(|line| !is_generated(line)).map(|i| Weakness::Line(i + 1))
        }
    }

    /// Like [`SecretFile::weakness`], where [`SecretFile::bytes`] is the secret. A comment would
    /// have to be kept as exactly as the key, which nobody expects.
    pub fn weakness_as_whole(&self) -> Option<Weakness> {
        self.weakness().or(self.0.contains(&b'#').then_some(Weakness::Comment))
    }
}

/// Returns whether `line` is hex or base64 of at least 32 bytes that can be random.
pub fn is_generated(line: &str) -> bool {
    let digits = line.trim_end_matches('=');
    // Hex digits are base64 digits too, but hold fewer bits.
    if digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        let is_varied = digits.chars().any(|digit| !digits.starts_with(digit));
        return is_varied && digits.len() >= 2 * RANDOM_BYTES_MIN;
    }
    let Ok(bytes) = BASE64_STANDARD_NO_PAD.decode(digits).map(Zeroizing::new) else {
        return false;
    };
    // Random bytes are not text. A secret may have been encoded twice, though.
    let is_digit = |byte: &u8| byte.is_ascii_alphanumeric() || b"+/=".contains(byte);
    let is_other_text = bytes.is_ascii() && !bytes.trim_ascii().iter().all(is_digit);
    // Paths and words use the same digits. Random ones lack a case once in billions of keys.
    let has_both_cases = [u8::is_ascii_lowercase, u8::is_ascii_uppercase]
        .iter()
        .all(|is_case| digits.as_bytes().iter().any(is_case));
    has_both_cases && !is_other_text && bytes.len() >= RANDOM_BYTES_MIN
}

#[cfg(test)]
mod tests {
    use base64::prelude::BASE64_STANDARD;
    use proptest::{collection::vec, prelude::*};

    use super::*;

    const HEX: &str = "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08";

    #[track_caller]
    fn check(content: impl AsRef<[u8]>, expected: Option<Weakness>) {
        assert_eq!(SecretFile::parse(content.as_ref()).weakness(), expected);
    }

    #[test]
    fn accepts_files_as_editors_save_them() {
        let text = format!("\u{feff}# keys\r\n\r\n  {HEX}\t\r\n\u{feff}{}\r\n", HEX.to_uppercase());
        check(&text, None);
        check(Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes)), None);
        check(BASE64_STANDARD.encode(format!("{HEX}\n")), None);
    }

    #[test]
    fn rejects_every_other_form() {
        let pem = "-----BEGIN PRIVATE KEY-----\nMIIEvQIBADANBgkqhkiG9w0BAQEFAASC";
        for line in [
            "${ORRERY_BACKUP_ENCRYPTION_KEY}",
            "correct horse battery staple, and some more words",
            &format!("\"{HEX}\""),
            &format!("key: {HEX}"),
            "Please-Replace-This-With-A-Random-Secret-Key",
            "/run/secrets/orrery/production/master/encryption",
            &HEX[..62],
            &"0".repeat(64),
            &"x".repeat(44),
            &BASE64_STANDARD.encode([0xa7; 31]),
            &BASE64_STANDARD.encode(pem),
            pem,
        ] {
            check(line, Some(Weakness::Line(1)));
            check(format!("# a comment\n{HEX}\n{line}"), Some(Weakness::Line(2)));
        }
        let commented = SecretFile::parse(format!("# prod\n{HEX}").as_bytes());
        assert_eq!(commented.weakness_as_whole(), Some(Weakness::Comment));
        check("# none\n", Some(Weakness::Empty));
        check([0x80; 64], Some(Weakness::Binary));
    }

    proptest! {
        #[test]
        fn accepts_random_bytes(bytes in vec(any::<u8>(), 32..100)) {
            prop_assume!(!bytes.is_ascii());
            check(String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}"))), None);
            check(BASE64_STANDARD.encode(&bytes), None);
        }
    }
}
