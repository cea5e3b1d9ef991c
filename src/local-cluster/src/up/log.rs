//! Progress log in aks-engine's format: level, seconds since start, message.

use std::time::Instant;

pub(crate) struct Log {
    start: Instant,
    is_silent: bool,
}

impl Log {
    pub(crate) fn start() -> Log {
        Log { start: Instant::now(), is_silent: false }
    }

    /// Returns a log that discards everything, to avoid repeating warnings.
    pub(crate) fn silent() -> Log {
        Log { is_silent: true, ..Log::start() }
    }

    pub(crate) fn info(&self, msg: &str) {
        self.line("INFO", msg);
    }

    pub(crate) fn warn(&self, msg: &str) {
        self.line("WARN", msg);
    }

    fn line(&self, level: &str, msg: &str) {
        if !self.is_silent {
            eprintln!("{level}[{:04}] {msg}", self.start.elapsed().as_secs());
        }
    }
}
