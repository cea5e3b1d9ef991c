//! Log outputs.

use std::{
    fs::File,
    io::{self, Write},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
};

use tracing::Metadata;
use tracing_subscriber::fmt::MakeWriter;

use crate::permissions::open_log;

use super::{Options, Output, journal::Journal, line, rotate::RotatingFile};

/// The process's log outputs. Every line goes to all of them, even if some fail.
pub(super) struct Sinks(Vec<Sink>);

enum Sink {
    Stderr,
    Stdout,
    Journal(Journal),
    /// Opened in append mode.
    File(File),
    Rotated(Mutex<RotatingFile>),
}

/// An error opening an output. The message matches zap's.
#[derive(Debug, thiserror::Error)]
#[error("open sink {path:?}: open {}: {error}", .path.display())]
pub struct OpenError {
    path: PathBuf,
    error: io::Error,
}

impl Sinks {
    /// # Errors
    /// Fails if an output cannot be opened.
    pub(super) fn open(options: &Options) -> Result<Sinks, OpenError> {
        let open = |output: &Output| match output {
            Output::Stderr => Ok(Sink::Stderr),
            Output::Stdout => Ok(Sink::Stdout),
            Output::Journal => {
                Journal::open().map(Sink::Journal).map_err(open_error(Path::new(Journal::SOCKET)))
            }
            Output::File(path) => open_log(path).map(Sink::File).map_err(open_error(path)),
            Output::Rotated(path, rotation) => {
                let result = RotatingFile::open(path, *rotation);
                result.map(|file| Sink::Rotated(Mutex::new(file))).map_err(open_error(path))
            }
        };
        options.outputs.iter().map(open).collect::<Result<_, _>>().map(Sinks)
    }

    /// Returns a stderr-only output, for use before the options are parsed.
    pub(super) fn stderr() -> Sinks {
        Sinks(vec![Sink::Stderr])
    }

    pub(super) fn write(&self, level: &str, line: &[u8]) {
        for sink in &self.0 {
            // Logging errors cannot be reported anywhere.
            let _ = match sink {
                Sink::Stderr => io::stderr().lock().write_all(line),
                Sink::Stdout => io::stdout().lock().write_all(line),
                Sink::Journal(journal) => {
                    journal.send(level, line).or_else(|_| io::stderr().lock().write_all(line))
                }
                Sink::File(file) => (&*file).write_all(line),
                // Ignore poisoning: at worst, a panic leaves a partial line.
                Sink::Rotated(file) => {
                    file.lock().unwrap_or_else(PoisonError::into_inner).write(line)
                }
            };
        }
    }
}

fn open_error(path: &Path) -> impl Fn(io::Error) -> OpenError {
    |error| OpenError { path: path.to_owned(), error }
}

/// Writes lines at one level. The subscriber passes each line in a single call.
pub(super) struct LevelWriter<'a> {
    sinks: &'a Sinks,
    level: &'static str,
}

impl Write for LevelWriter<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.sinks.write(self.level, line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Adapts [`Sinks`] to the subscriber's `MakeWriter`.
pub(super) struct SinkAdapter(pub Arc<Sinks>);

impl<'a> MakeWriter<'a> for SinkAdapter {
    type Writer = LevelWriter<'a>;

    fn make_writer(&'a self) -> LevelWriter<'a> {
        LevelWriter { sinks: &self.0, level: "info" }
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> LevelWriter<'a> {
        LevelWriter { sinks: &self.0, level: line::level_name(*metadata.level()) }
    }
}
