//! Writes a tool's output, and remembers whether all of it was written.

use std::{
    io::{self, ErrorKind, Write},
    process::ExitCode,
    sync::OnceLock,
};

use super::terminal;

/// The first failure. A command continues after it, so that it does not stop halfway.
static FAILURE: OnceLock<io::Error> = OnceLock::new();

/// Prints a tool's output, [escaped](terminal::escape). See [`print_failure`] for errors.
pub fn print(text: &str) {
    try_print(text);
}

/// Like [`print()`], but returns whether the text was written.
pub fn try_print(text: &str) -> bool {
    let mut stdout = io::stdout().lock();
    let result = stdout.write_all(terminal::escape(text).as_bytes()).and_then(|()| stdout.flush());
    let Err(error) = result else { return true };
    // A closed pipe (`orrery --help | head`) is not a failure.
    if error.kind() != ErrorKind::BrokenPipe {
        FAILURE.get_or_init(|| error);
    }
    false
}

/// Prints the last output of a tool that has succeeded, and returns its exit status.
pub fn succeed(text: &str) -> ExitCode {
    print(text);
    ExitCode::SUCCESS
}

/// Returns why output is missing, for example in a file on a full disk.
pub fn print_failure() -> Option<&'static io::Error> {
    FAILURE.get()
}
