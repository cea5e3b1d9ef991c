//! Password input for the tools: from a flag, a file, `user:password` or a prompt.

use std::{
    io::{self, BufRead, IsTerminal, Read},
    path::Path,
};

use super::{
    failure::{Failure, failed},
    io_message,
};
use orrery_input::small_file;

/// Maximum length of a password read from stdin.
const LINE_BYTES_MAX: u64 = 4096;

/// Returns the user name and password. As in etcdctl, `user` is split at its first colon only if no
/// password is supplied separately. `file` overrides `password`, which may be from the environment.
///
/// # Errors
/// Fails if the file or terminal is unreadable, or the file does not have exactly one line.
pub fn resolve(
    user: &str,
    password: Option<&str>,
    file: Option<&Path>,
) -> Result<(String, String), Failure> {
    let password = match (file, password, user.split_once(':')) {
        (Some(file), ..) if user.is_empty() => {
            return Err(failed(format!("{}: a password file needs a user", file.display())));
        }
        (Some(file), ..) => read_file(file)?,
        (None, None | Some(""), Some((name, password))) => {
            return Ok((name.into(), password.into()));
        }
        (None, None, None) if !user.is_empty() => prompt(user)
            .map_err(|error| failed(format!("failed to read password: {}", io_message(&error))))?,
        (None, password, _) => password.unwrap_or_default().to_owned(),
    };
    Ok((user.to_owned(), password))
}

/// Reads a password file. Strips only line endings, because a password may contain spaces.
fn read_file(path: &Path) -> Result<String, Failure> {
    let invalid = |reason: &str| failed(format!("password file {}: {reason}", path.display()));
    let text = small_file::read_text(path).map_err(|error| invalid(&io_message(&error)))?;
    let mut lines = text.split(['\r', '\n']).filter(|line| !line.trim().is_empty());
    match (lines.next(), lines.next()) {
        (Some(password), None) => Ok(password.to_owned()),
        (None, _) => Err(invalid("file is empty")),
        (Some(_), Some(_)) => Err(invalid("expected a single line")),
    }
}

/// Prompts for a password. Without a terminal, reads the next line of stdin, like etcdctl.
fn prompt(user: &str) -> io::Result<String> {
    if io::stdin().is_terminal() {
        return rpassword::prompt_password(format!("Password for {user}: "));
    }
    let mut line = String::new();
    io::stdin().lock().take(LINE_BYTES_MAX).read_line(&mut line)?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_user_only_without_separate_password() {
        assert_eq!(resolve("a:b:c", None, None), Ok(("a".into(), "b:c".into())));
        assert_eq!(resolve("a:b", Some("c"), None), Ok(("a:b".into(), "c".into())));
        assert_eq!(resolve("a", Some(""), None), Ok(("a".into(), String::new())));
    }

    #[test]
    fn reads_single_line_file_in_any_encoding() {
        let read = |content: &[u8]| {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, content).unwrap();
            read_file(file.path()).map_err(|failure| failure.message)
        };
        for content in [&b"a b"[..], b"\xef\xbb\xbfa b\r\n\r\n", b"\xff\xfea\0 \0b\0\r\0"] {
            assert_eq!(read(content).unwrap(), "a b");
        }
        assert!(read(b"\n").unwrap_err().ends_with("file is empty"));
        assert!(read(b"a\nb").unwrap_err().ends_with("expected a single line"));
    }
}
