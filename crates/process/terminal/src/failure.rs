//! The error of a command: a message for the user, and its kind, which selects the exit code.

use std::fmt;

use rpc::CallError;

/// The advice for an unreachable queue. The kubectl plugin replaces it with its own.
pub const QUEUE_UNREACHABLE_ADVICE: &str =
    "check that the queue is running and that --queue and --pki are correct";

/// The reason for a nonzero exit code.
#[derive(Debug, PartialEq, Eq)]
pub enum Failure {
    /// The operation was attempted and failed.
    Failed(String),
    /// The caller lacks permission.
    Forbidden(String),
    /// The command line is invalid.
    Usage(String),
    /// The queue or a server is unreachable, so the outcome is unknown.
    Unreachable(String),
}

impl Failure {
    /// Creates a `Failed` from an error's text.
    pub fn failed(error: impl fmt::Display) -> Failure {
        Failure::Failed(error.to_string())
    }

    /// Creates a usage error.
    pub fn usage(error: impl fmt::Display) -> Failure {
        Failure::Usage(error.to_string())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Failed(text)
            | Failure::Forbidden(text)
            | Failure::Usage(text)
            | Failure::Unreachable(text) => f.write_str(text),
        }
    }
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Failure {
        match &error {
            CallError::TimedOut { .. } => {
                Failure::Unreachable(format!("{error}; {QUEUE_UNREACHABLE_ADVICE}"))
            }
            CallError::Forbidden { .. } => Failure::Forbidden(error.to_string()),
            CallError::Gone | CallError::Refused { .. } | CallError::Declined { .. } => {
                Failure::Failed(error.to_string())
            }
        }
    }
}
