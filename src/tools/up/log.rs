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

    pub(crate) fn info(&self, text: &str) {
        self.line("INFO", text);
    }

    pub(crate) fn warn(&self, text: &str) {
        self.line("WARN", text);
    }

    fn line(&self, level: &str, text: &str) {
        if !self.is_silent {
            eprintln!("{level}[{:04}] {text}", self.start.elapsed().as_secs());
        }
    }
}
