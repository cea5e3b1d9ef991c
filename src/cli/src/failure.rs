//! Tool failures, with the same exit codes and message style as etcdctl and etcdutl.

use std::{fmt::Display, process::ExitCode};

use orrery_proto::diagnosis::FailureCause;

/// Exit statuses of etcdctl and etcdutl.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    Error = 1,
    BadFeature = 4,
    Interrupted = 5,
    BadArguments = 128,
}

/// A tool's exit code and error message.
#[derive(Debug, PartialEq, Eq)]
pub struct Failure {
    pub exit: Exit,
    pub message: String,
    /// Set if a connection or a login failed.
    pub cause: FailureCause,
}

impl Failure {
    pub fn new(exit: Exit, message: impl Display) -> Failure {
        Failure { exit, message: message.to_string(), cause: FailureCause::Unspecified }
    }

    pub fn with_cause(self, cause: FailureCause) -> Failure {
        Failure { cause, ..self }
    }
}

/// Creates a failure with the generic exit code 1.
pub fn failed(error: impl Display) -> Failure {
    Failure::new(Exit::Error, error)
}

/// Prints a tool's output, or its error in etcdctl's format, and returns the exit code.
pub fn finish(outcome: Result<String, Failure>) -> anyhow::Result<ExitCode> {
    match outcome {
        Ok(text) => Ok(super::succeed(&text)),
        Err(Failure { exit, message, .. }) => {
            crate::eprintln!("Error: {message}");
            Ok(ExitCode::from(exit as u8))
        }
    }
}
