//! `nexus-fuse rm`: removes files without a mount.

use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use clap::Args;
use nexus::Fs;
use nexus_client::rooted::is_relative_to_a_mount;
use nexus_errors::error;
use nexus_kernel::util::text::printable;

use super::common::{Access, Failures, after_prefix, cannot, in_nexus};
use crate::exit::CommandResult;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse rm /project/notes.txt
  nexus-fuse --server hub:7421 --token-file bob.token rm -rf /project/build

Symbolic links are removed, never followed. The root of the view cannot be removed.";

/// Remove files of a server or of the local daemon, without a mount
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RmArgs {
    /// Files, as paths from the root of the view
    #[arg(required = true)]
    paths: Vec<PathBuf>,
    /// Remove directories with everything in them
    #[arg(short, short_alias = 'R', long)]
    recursive: bool,
    /// Ignore files that do not exist
    #[arg(short, long)]
    force: bool,
    #[command(flatten)]
    access: Access,
}

/// Runs the command.
pub(crate) fn rm(args: &RmArgs) -> CommandResult {
    if let Some(path) = args.paths.iter().find(|path| after_prefix(path).is_none() && is_relative_to_a_mount(path)) {
        let path = printable(path);
        return Err(error!(InvalidInput, "{path} would count from the root of the view, not from here")
            .hint("give the whole path"));
    }
    let fs = args.access.connect(false)?;
    let mut failures = Failures::default();
    for path in args.paths.iter().map(|path| in_nexus(path)) {
        match remove(&fs, path, args.recursive) {
            Err(error) if args.force && matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {}
            removed => drop(failures.report(removed.map_err(cannot("remove", path)))),
        }
    }
    failures.status()
}

fn remove(fs: &Fs, path: &Path, recursive: bool) -> io::Result<()> {
    let last = path.as_os_str().as_bytes().rsplit(|byte| *byte == b'/').find(|name| !name.is_empty());
    if matches!(last, None | Some(b"." | b"..")) {
        return Err(io::Error::from(error!(InvalidInput, "the root, . and .. cannot be removed")));
    }
    match fs.symlink_metadata(path)?.is_dir() {
        false => fs.remove_file(path),
        true if recursive => fs.remove_dir_all(path).map_err(|error| match error.kind() {
            ErrorKind::NotADirectory => {
                io::Error::from(error!(InvalidInput, "it is a symbolic link").hint("leave out the final slash"))
            }
            _ => error,
        }),
        true => Err(io::Error::from(error!(InvalidInput, "it is a directory").hint("use -r"))),
    }
}
