//! The program's exit codes. `docs/reference/commands.md` is generated from this file.

/// An exit code, its meaning, and the recommended action.
type ExitCodeDoc = (u8, &'static str, &'static str);

/// Success, or an orderly shutdown on request.
pub const DONE: ExitCodeDoc = (
    0,
    "The command did what it should, also where nothing matched. A node was told to stop, and ended in order.",
    "Nothing.",
);
/// The operation was attempted and failed.
pub const FAILED: ExitCodeDoc = (
    1,
    "The command failed, or `trace`, `why` or `queue show` does not find the message, or `doctor` finds a fault, or a change is not in effect. A node could not start, or could not go on.",
    "Read the last line on standard error: it says what failed and what to do.",
);
/// Invalid usage. The same code as for clap's errors.
pub const USAGE: ExitCodeDoc = (
    2,
    "The command line is wrong, or a confirmation is needed and nobody can be asked. Nothing was done.",
    "Correct the command as the message says; in a script add `--yes`.",
);
/// A server is unreachable, so the outcome is unknown.
pub const UNREACHABLE: ExitCodeDoc = (
    3,
    "The queue, the server of `send`, or a name server that `doctor` asks, cannot be reached, or `up` is not running.",
    "Check that it runs, and that `--queue` and `--pki`, `--data`, `--server` or `--resolver` name it.",
);
