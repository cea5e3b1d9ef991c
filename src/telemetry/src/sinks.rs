//! Log outputs. None of them blocks the thread that logs.

use std::{
    io::{self, Write},
    path::{Path, PathBuf},
    sync::Arc,
};

use tracing::Metadata;
use tracing_subscriber::fmt::MakeWriter;

use orrery_concurrency::dependency::{Dependency, Kind, output::QueuedOutput};
use orrery_fs::permissions::open_log;

use super::{Options, Output, journal::Journal, line, rotate::RotatingFile};

/// Bytes that may wait for each output: about 20,000 lines.
const QUEUE_BYTES: usize = 4 << 20;

/// The process's log outputs. Every line goes to all of them, even if some fail.
pub(super) struct Sinks(Vec<Sink>);

enum Sink {
    Queued(QueuedOutput),
    /// The journal's socket does not block. Lines that it rejects go to stderr.
    Journal {
        journal: Journal,
        stderr: QueuedOutput,
    },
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
        options.outputs.iter().map(Sink::open).collect::<Result<_, _>>().map(Sinks)
    }

    pub(super) fn write(&self, level: &str, line: &[u8]) {
        for sink in &self.0 {
            match sink {
                Sink::Queued(output) => output.push(line),
                Sink::Journal { journal, stderr } => {
                    journal.send(level, line).unwrap_or_else(|_| stderr.push(line));
                }
            }
        }
    }
}

impl Sink {
    fn open(output: &Output) -> Result<Sink, OpenError> {
        let stderr = || queued(Path::new("stderr"), |line| io::stderr().write_all(line));
        Ok(Sink::Queued(match output {
            Output::Stderr => stderr()?,
            Output::Stdout => queued(Path::new("stdout"), |line| io::stdout().write_all(line))?,
            Output::Journal => {
                let journal = Journal::open().map_err(open_error(Path::new(Journal::SOCKET)))?;
                return Ok(Sink::Journal { journal, stderr: stderr()? });
            }
            Output::File(path) => {
                let mut file = open_log(path).map_err(open_error(path))?;
                queued(path, move |line| file.write_all(line))?
            }
            Output::Rotated(path, rotation) => {
                let mut file = RotatingFile::open(path, *rotation).map_err(open_error(path))?;
                queued(path, move |line| file.write(line))?
            }
        }))
    }
}

fn queued(
    path: &Path,
    write: impl FnMut(&[u8]) -> io::Result<()> + Send + 'static,
) -> Result<QueuedOutput, OpenError> {
    let dependency = Dependency::new(Kind::LogOutput, format!("the log output {}", path.display()));
    QueuedOutput::start(dependency, QUEUE_BYTES, write).map_err(open_error(path))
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
