//! `nexus-fuse import`: extracts a tar archive into a directory.

use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use clap::Args;
use nexus_archive::{self as archive, ImportOptions};
use nexus_client::values::typed_path;
use nexus_control::Request;
use nexus_errors::{Context, error};
use nexus_kernel::FileId;
use parking_lot::Mutex;

use super::common::{BUFFER_BYTES, cannot};
use super::export::conclude;
use super::session::{Session, SessionArgs, UNFINISHED};
use super::target::on_signal;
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

/// The stream to a daemon that imports. A signal ends it, so that the daemon removes the file that it is working on.
static STREAM: Mutex<Option<UnixStream>> = Mutex::new(None);

/// Extract a tar archive into a directory, without a mount
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ImportArgs {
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
pub(crate) fn import(args: &ImportArgs) -> CommandResult {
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
    let mut input = archive::decompress(input).map_err(cannot("read", name))?;
    let session = Session::open(&args.session, &args.dir, false)?;
    let root = find_or_create(&session).map_err(cannot("import into", &session.path))?;
    let end_stream = || {
        let stream = STREAM.lock();
        stream.iter().for_each(|stream| _ = stream.shutdown(Shutdown::Write));
        (stream, UNFINISHED.lock())
    };
    on_signal(end_stream).context("cannot handle signals")?;
    let site = session.site(root, None, Some(&session.path));
    let (restores_owners, keeps_existing) = (!args.no_same_owner && site.uid == 0, args.keep_existing);
    let request = Request::Import { site: site.clone(), restores_owners, keeps_existing };
    let in_daemon = session.in_daemon(&request, |stream| send(&mut input, stream).map_err(cannot("read", name)));
    // After a signal this waits for the end of the process, whose status must show it.
    STREAM.lock().take();
    let totals = in_daemon.unwrap_or_else(|| {
        let options = ImportOptions { restores_owners, keeps_existing, temporary_name: &UNFINISHED };
        site.enter(&**session.fs.file_system(), |into| archive::import(into, &options, input, &mut warn))
    })?;
    session.close()?;
    conclude("imported", totals)
}

/// Passes the archive to the daemon. If that stops reading, its reply gives the reason.
fn send(input: &mut dyn Read, mut stream: &UnixStream) -> io::Result<()> {
    *STREAM.lock() = Some(stream.try_clone()?);
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match input.read(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Ok(len) if len == 0 || stream.write_all(buffer.get(..len).unwrap_or_default()).is_err() => return Ok(()),
            read => _ = read?,
        }
    }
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
