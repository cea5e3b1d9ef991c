//! The copy of the audit log on stdout. The files never wait for it.

use std::{
    io::{self, Write},
    sync::LazyLock,
};

use orrery_concurrency::dependency::{Dependency, Kind, output::QueuedOutput};

/// Bytes that may wait for the reader of stdout: about 40,000 lines.
const QUEUE_BYTES: usize = 16 << 20;

static OUTPUT: LazyLock<io::Result<QueuedOutput>> = LazyLock::new(|| {
    QueuedOutput::start(dependency(), QUEUE_BYTES, |lines| io::stdout().write_all(lines))
});

/// Queues whole lines. If the reader is too far behind, the oldest ones are dropped and counted.
pub(super) fn print(lines: &[u8]) {
    match &*OUTPUT {
        Ok(output) => output.push(lines),
        Err(error) => dependency().report(format!("fails: {error}")),
    }
}

fn dependency() -> Dependency {
    Dependency::new(Kind::AuditCopy, "the output of --audit-log-stdout")
}
