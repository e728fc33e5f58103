//! `nexus-fuse import`: extracts a tar archive into a directory.

use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use clap::Args;
use nexus_archive::{self as archive, ImportOptions};
use nexus_errors::{Context, error};
use nexus_kernel::FileId;
use parking_lot::Mutex;

use super::common::{BUFFER_BYTES, cannot};
use super::export::conclude;
use super::session::{Session, SessionArgs};
use super::target::on_signal;
use crate::args::typed_path;
use crate::exit::CommandResult;
use crate::output::warn;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse import /mnt/nexus/project -f project.tar
  curl -s https://example.com/site.tar.gz | nexus-fuse import /mnt/nexus/site
  nexus-fuse --mount /srv/photos import / -f photos.tar    # a volume, mounted or not

Reads the archives that GNU tar reads, also compressed ones. Each file appears only when it is
complete, and then replaces any file of its name. Extended attributes that cannot be set, such as
those of macOS, are left out with a warning. An entry that could land outside the directory is
refused. What is refused or cannot be created is reported, and the exit status is then 1.";

/// Keeps a signal from ending the process while a temporary name exists.
static TEMPORARY_NAME: Mutex<()> = Mutex::new(());

/// Extract a tar archive into a directory, without a mount
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct ImportArgs {
    /// A directory in a mount, or a path from the volume's root. It is created if its parent exists
    dir: PathBuf,
    /// Read the archive from this file [default: standard input]
    #[arg(short, long, value_name = "FILE", value_parser = typed_path())]
    file: Option<PathBuf>,
    /// Leave files and directories that exist as they are
    #[arg(long)]
    keep_existing: bool,
    /// Ignore the owners in the archive, and drop setuid and setgid from files. This is the default except for root
    #[arg(long)]
    no_same_owner: bool,
    #[command(flatten)]
    session: SessionArgs,
}

/// Runs the command.
pub fn import(args: &ImportArgs) -> CommandResult {
    let (name, input) = match args.file.as_deref().filter(|file| *file != Path::new("-")) {
        Some(file) => (file, File::open(file)),
        None => (Path::new("standard input"), io::stdin().as_fd().try_clone_to_owned().map(File::from)),
    };
    let mut input = BufReader::with_capacity(BUFFER_BYTES, input.map_err(cannot("read", name))?);
    if input.get_ref().is_terminal() {
        return Err(
            error!(InvalidInput, "an archive is not read from a terminal").hint("give --file, or redirect the input")
        );
    }
    if input.fill_buf().map_err(cannot("read", name))?.is_empty() {
        return Err(cannot("read", name)(io::Error::from(error!(InvalidInput, "it is empty"))));
    }
    let input = archive::decompress(input).map_err(cannot("read", name))?;
    let session = Session::open(&args.session, &args.dir, false)?;
    let root = find_or_create(&session).map_err(cannot("import into", &session.path))?;
    on_signal(|| TEMPORARY_NAME.lock()).context("cannot handle signals")?;
    let options = ImportOptions {
        restores_owners: !args.no_same_owner && rustix::process::geteuid().is_root(),
        keeps_existing: args.keep_existing,
        temporary_name: &TEMPORARY_NAME,
    };
    let totals = session.within(root, None, |into| archive::import(into, &options, input, &mut warn))?;
    session.close()?;
    conclude("imported", totals)
}

fn find_or_create(session: &Session) -> io::Result<FileId> {
    match (session.directory(&session.path), session.path.parent()) {
        (Err(error), Some(parent)) if error.kind() == io::ErrorKind::NotFound => {
            session.directory(parent)?;
            session.fs.create_dir_all(&session.path)?;
            session.directory(&session.path)
        }
        (found, _) => found,
    }
}
