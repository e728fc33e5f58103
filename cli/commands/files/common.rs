//! What the file commands share: connecting, paths in Nexus, copying and reporting failures.

use std::ffi::OsStr;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use clap::Args;
use nexus::Fs;
use nexus::remote::ConnectOptions;
use nexus_client::connect;
use nexus_errors::{CodedError, CodedResult};
use nexus_kernel::util::text::printable;

use crate::args::WorkspaceFlags;
use crate::endpoint;
use crate::exit::{BROKEN_PIPE, CommandResult};
use crate::output::{check_status, warn};

/// Marks a path as one in Nexus.
pub(super) const PREFIX: &str = "nexus:";

/// The size of each read and write.
pub(super) const BUFFER_BYTES: usize = 1 << 20;

/// Whose files a command works on.
#[derive(Args, Debug)]
pub(crate) struct Access {
    /// Act as this user or agent. For admins of the local daemon only
    #[arg(long = "as", value_name = "PRINCIPAL")]
    pub principal: Option<String>,
    #[command(flatten)]
    pub workspace: WorkspaceFlags,
}

impl Access {
    pub(super) fn connect(&self, read_only: bool) -> CodedResult<Fs> {
        let endpoint = endpoint::of_principal(connect::mount_flag(), self.principal.as_deref())?;
        let options = ConnectOptions { read_only, workspace: self.workspace.get(), ..ConnectOptions::default() };
        Fs::connect_to(&endpoint, &options).map_err(CodedError::from)
    }
}

/// The failures of a command that goes on with its other files.
#[derive(Default)]
pub(crate) struct Failures {
    any: bool,
}

impl Failures {
    pub(super) fn report<T>(&mut self, result: CodedResult<T>) -> Option<T> {
        result.inspect_err(|error| warn(&error.to_string())).inspect_err(|_| self.any = true).ok()
    }

    pub(super) fn status(&self) -> CommandResult {
        Ok(check_status(!self.any))
    }
}

/// Returns a function that says what failed on which file.
pub(super) fn cannot(action: &str, path: impl AsRef<OsStr>) -> impl Fn(io::Error) -> CodedError {
    move |error| CodedError::from(error).context(format!("cannot {action} {}", printable(&path)))
}

/// The path after [`PREFIX`], if the argument has that.
pub(super) fn after_prefix(argument: &Path) -> Option<&Path> {
    let rest = argument.as_os_str().as_bytes().strip_prefix(PREFIX.as_bytes())?;
    Some(Path::new(OsStr::from_bytes(if rest.is_empty() { b"/" } else { rest })))
}

/// The path of a command that takes only paths in Nexus, for which the prefix is optional.
pub(super) fn in_nexus(argument: &Path) -> &Path {
    after_prefix(argument).unwrap_or(argument)
}

/// Copies all that `from` has. `read_failed` and `write_failed` describe the error of each side.
pub(super) fn transfer(
    from: &mut dyn Read,
    read_failed: &dyn Fn(io::Error) -> CodedError,
    to: &mut dyn Write,
    write_failed: &dyn Fn(io::Error) -> CodedError,
) -> CodedResult<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match from.read(&mut buffer).map_err(read_failed)? {
            0 => return Ok(()),
            count => to.write_all(buffer.get(..count).unwrap_or_default()).map_err(write_failed)?,
        }
    }
}

/// Copies a file to standard output, unchanged. Exits quietly if the reader has gone.
pub(super) fn print_file(fs: &Fs, path: &Path) -> CodedResult<()> {
    let write_failed = |error: io::Error| match error.kind() {
        io::ErrorKind::BrokenPipe => std::process::exit(BROKEN_PIPE),
        _ => CodedError::from(error).context("cannot write to standard output"),
    };
    // `Stdout` would search every buffer for line ends.
    let mut out = std::fs::File::from(io::stdout().as_fd().try_clone_to_owned().map_err(write_failed)?);
    let read_failed = cannot("read", path);
    let mut file = nexus::File::open(fs, path).map_err(&read_failed)?;
    transfer(&mut file, &read_failed, &mut out, &write_failed)
}
