//! `ls`, `cat`, `cp`, `rm`, `export` and `import`: the files of a server or of the local daemon, without a mount.

mod cat;
mod cp;
mod export;
mod import;
mod ls;
mod rm;
mod session;
mod side;
mod target;

use std::ffi::OsStr;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use clap::Args;
use nexus::Fs;
use nexus::remote::ConnectOptions;
use nexus_kernel::util::text::printable;

use crate::output::{check_status, warn};
use crate::{BROKEN_PIPE, CommandResult, connect};

pub use cat::{CatArgs, cat};
pub use cp::{CpArgs, cp};
pub use export::{ExportArgs, export};
pub use import::{ImportArgs, import};
pub use ls::{LsArgs, ls};
pub use rm::{RmArgs, rm};

/// Marks a path as one in Nexus.
const PREFIX: &str = "nexus:";
/// The size of each read and write.
const BUFFER_BYTES: usize = 1 << 20;

/// Whose files a command works on.
#[derive(Args, Debug)]
struct Access {
    /// Act as this user or agent. For admins of the local daemon only
    #[arg(long = "as", value_name = "PRINCIPAL")]
    principal: Option<String>,
}

impl Access {
    fn connect(&self, read_only: bool) -> Result<Fs, String> {
        let endpoint = connect::endpoint(connect::mount_flag(), self.principal.as_deref())?;
        let options = ConnectOptions { read_only, ..ConnectOptions::default() };
        Fs::connect_to(&endpoint, &options).map_err(|error| error.to_string())
    }
}

/// The failures of a command that goes on with its other files.
#[derive(Default)]
struct Failures {
    any: bool,
}

impl Failures {
    fn report<T>(&mut self, result: Result<T, String>) -> Option<T> {
        result.inspect_err(|problem| warn(problem)).inspect_err(|_| self.any = true).ok()
    }

    fn status(&self) -> CommandResult {
        Ok(check_status(!self.any))
    }
}

/// Returns a function that says what failed on which file.
fn cannot(action: &str, path: impl AsRef<OsStr>) -> impl Fn(io::Error) -> String {
    move |error| format!("cannot {action} {}: {error}", printable(&path))
}

/// The path after [`PREFIX`], if the argument has that.
fn after_prefix(argument: &Path) -> Option<&Path> {
    let rest = argument.as_os_str().as_bytes().strip_prefix(PREFIX.as_bytes())?;
    Some(Path::new(OsStr::from_bytes(if rest.is_empty() { b"/" } else { rest })))
}

/// The path of a command that takes only paths in Nexus, for which the prefix is optional.
fn in_nexus(argument: &Path) -> &Path {
    after_prefix(argument).unwrap_or(argument)
}

/// Copies all that `from` has. `read_failed` and `write_failed` describe the error of each side.
fn transfer(
    (from, read_failed): (&mut dyn Read, &dyn Fn(io::Error) -> String),
    (to, write_failed): (&mut dyn Write, &dyn Fn(io::Error) -> String),
) -> Result<(), String> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match from.read(&mut buffer).map_err(read_failed)? {
            0 => return Ok(()),
            count => to.write_all(buffer.get(..count).unwrap_or_default()).map_err(write_failed)?,
        }
    }
}

/// Copies a file to standard output, unchanged. Exits quietly if the reader has gone.
fn print_file(fs: &Fs, path: &Path) -> Result<(), String> {
    let write_failed = |error: io::Error| match error.kind() {
        io::ErrorKind::BrokenPipe => std::process::exit(BROKEN_PIPE),
        _ => format!("cannot write to standard output: {error}"),
    };
    // `Stdout` would search every buffer for line ends.
    let mut out = std::fs::File::from(io::stdout().as_fd().try_clone_to_owned().map_err(write_failed)?);
    let read_failed = cannot("read", path);
    let mut file = nexus::File::open(fs, path).map_err(&read_failed)?;
    transfer((&mut file, &read_failed), (&mut out, &write_failed))
}
