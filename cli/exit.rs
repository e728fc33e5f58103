//! How a command ends.

use std::process::ExitCode;

use nexus_errors::CodedResult;

/// The exit status that shells report for a program killed by SIGPIPE.
pub(crate) const BROKEN_PIPE: i32 = 128 + 13;

/// A command's exit status, or why it failed.
pub(crate) type CommandResult = CodedResult<ExitCode>;
