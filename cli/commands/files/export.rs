//! `nexus-fuse export`: writes a directory or snapshot as a tar archive.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, IsTerminal, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Component, Path, PathBuf};

use clap::Args;
use nexus_archive::{self as archive, Site, Totals};
use nexus_client::find::STEP_TIMEOUT;
use nexus_client::values::typed_path;
use nexus_control::{DirectoryStatus, RawPath, Request, calls};
use nexus_errors::{CodedResult, Context, error};
use nexus_kernel::util::text::printable;
use nexus_server::SNAPSHOTS_DIR;

use super::common::{BUFFER_BYTES, after_prefix, cannot};
use super::session::{Session, SessionArgs, live_path};
use super::side::Side;
use super::target::{Dir, Unfinished, clean_up_on_signal};
use crate::exit::CommandResult;
use crate::output::{count, size, warn};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse export /mnt/nexus/project -f project.tar
  nexus-fuse export before-upgrade | zstd > backup.tar.zst    # a snapshot
  nexus-fuse --mount /srv/photos export / -f photos.tar       # a volume, mounted or not

The archive is in the POSIX pax format, with owners, times, extended attributes, ACLs, hard links,
holes and devices. To extract all of that with GNU tar, give it --acls --xattrs --xattrs-include='*'.

What cannot be read is reported and left out, and the exit status is then 1.";

/// Write a directory or snapshot as a tar archive, without a mount
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ExportArgs {
    /// A directory in a mount, a path from the volume's root, or the name of a snapshot
    #[arg(value_name = "DIR|SNAPSHOT")]
    source: PathBuf,
    /// Write the archive to this file [default: standard output]
    #[arg(short, long, value_name = "FILE", value_parser = typed_path())]
    file: Option<PathBuf>,
    /// Leave out this path, which is relative to the directory. Can be repeated
    #[arg(long, value_name = "PATH")]
    exclude: Vec<PathBuf>,
    #[command(flatten)]
    session: SessionArgs,
}

/// Runs the command.
pub(crate) fn export(args: &ExportArgs) -> CommandResult {
    let file = args.file.as_deref().filter(|file| *file != Path::new("-"));
    let stream = open_stream(file)?;
    if stream.as_ref().is_some_and(File::is_terminal) {
        return Err(
            error!(InvalidInput, "an archive is not written to a terminal").hint("give --file, or redirect the output")
        );
    }
    let excluded = args.exclude.iter().map(|path| relative(path)).collect::<Result<Vec<_>, _>>()?;
    let session = Session::open(&args.session, &args.source, true)?;
    let site = find_source(&session, &args.source)?;
    if site.live.is_none() {
        check_outside(&session, file, &excluded)?;
    }
    let write = |out: &mut dyn Write| {
        let request = Request::Export { site: site.clone(), excluded: excluded.iter().cloned().map(RawPath).collect() };
        let copy = |stream: &UnixStream| {
            let copied = io::copy(&mut BufReader::with_capacity(BUFFER_BYTES, stream), &mut *out);
            copied.map(drop).context("cannot write the archive")
        };
        session.in_daemon(&request, copy).unwrap_or_else(|| {
            let out = BufWriter::with_capacity(BUFFER_BYTES, out);
            site.enter(&**session.fs.file_system(), |from| archive::export(from, &excluded, out, &mut warn))
        })
    };
    let totals = match (stream, file) {
        (Some(mut stream), _) => write(&mut stream)?,
        (None, file) => write_file(file.unwrap_or(Path::new("")), write)?,
    };
    session.close()?;
    conclude("exported", totals)
}

/// Says what was done. Fails if there were problems.
pub(super) fn conclude(verb: &str, Totals { entries, bytes, problems }: Totals) -> CommandResult {
    let done = format!("{verb} {} with {}", count(entries, "file"), size(bytes));
    if problems > 0 {
        return Err(
            error!(Io, "{done}, but not everything").hint(format!("see the {} above", count(problems, "problem")))
        );
    }
    if io::stderr().is_terminal() {
        warn(&done);
    }
    Ok(std::process::ExitCode::SUCCESS)
}

/// Opens standard output, or `file` if that is a pipe or device, which cannot be replaced.
fn open_stream(file: Option<&Path>) -> CodedResult<Option<File>> {
    match file {
        // `Stdout` would search every buffer for line ends.
        None => io::stdout().as_fd().try_clone_to_owned().map(File::from).map_err(cannot("use", "standard output")),
        Some(file) if file.metadata().is_ok_and(|found| !found.is_file()) => {
            File::options().write(true).open(file).map_err(cannot("write", file))
        }
        Some(_) => return Ok(None),
    }
    .map(Some)
}

/// Gives the archive its name only when it has been written to its end.
fn write_file(file: &Path, write: impl FnOnce(&mut dyn Write) -> CodedResult<Totals>) -> CodedResult<Totals> {
    let failed = cannot("write", file);
    let path = file.canonicalize().or_else(|_| std::path::absolute(file)).map_err(&failed)?;
    let (parent, name) = path.parent().zip(path.file_name()).ok_or_else(|| failed(io::ErrorKind::NotFound.into()))?;
    let dir = Dir::open(Side::Local, parent).map_err(&failed)?;
    clean_up_on_signal().context("cannot handle signals")?;
    // The archive has the content of private files too.
    let mode = path.metadata().map_or(0o600, |old| old.mode() & 0o777);
    let (unfinished, mut out) = Unfinished::create(&dir, |name| dir.create(name, mode, true)).map_err(&failed)?;
    let totals = write(&mut out)?;
    out.finish(true).and_then(|()| unfinished.publish(name)).map(|()| totals).map_err(failed)
}

fn relative(path: &Path) -> CodedResult<PathBuf> {
    let names = path.components().filter(|part| *part != Component::CurDir);
    match names.clone().all(|part| matches!(part, Component::Normal(_))) {
        true => Ok(names.collect()),
        false => Err(error!(InvalidInput, "--exclude {}", printable(path))
            .hint("give a path that is relative to the exported directory")),
    }
}

/// Refuses to write the archive into the directory that it is made of.
fn check_outside(session: &Session, file: Option<&Path>, excluded: &[PathBuf]) -> CodedResult<()> {
    let file = file.unwrap_or(Path::new("/proc/self/fd/1"));
    let real = file.canonicalize().ok().or_else(|| nexus_client::find::resolve_parents(file));
    let parent = real.as_deref().and_then(Path::parent);
    match parent.zip(session.local_path.as_ref()).and_then(|(parent, top)| parent.strip_prefix(top).ok()) {
        Some(inside) if !excluded.iter().any(|path| inside.starts_with(path)) => {
            Err(error!(InvalidInput, "the archive would contain itself")
                .hint("write it outside the exported directory"))
        }
        _ => Ok(()),
    }
}

/// The directory to export.
fn find_source(session: &Session, typed: &Path) -> CodedResult<Site> {
    let is_word = after_prefix(typed).is_none() && !typed.as_os_str().as_bytes().contains(&b'/');
    let snapshot = typed.to_str().filter(|name| is_word && !matches!(*name, "." | ".."));
    match snapshot.map(|name| find_snapshot(session, name)).transpose()?.flatten() {
        None => find_directory(session, &session.path),
        Some(_) if session.fs.metadata(&session.path).is_ok_and(|found| found.is_dir()) => {
            let name = printable(typed);
            Err(error!(InvalidInput, "{name} is both a directory and a snapshot")
                .hint(format!("write ./{name} or DIR/{SNAPSHOTS_DIR}/{name}")))
        }
        Some(found) => Ok(found),
    }
}

fn find_directory(session: &Session, path: &Path) -> CodedResult<Site> {
    let root = session.directory(path).map_err(cannot("export", path))?;
    let live = live_path(path).and_then(|live| Some(session.fs.metadata(live).ok()?.file_id()));
    Ok(session.site(root, live, Some(path)))
}

fn find_snapshot(session: &Session, name: &str) -> CodedResult<Option<Site>> {
    if let Some(volume) = session.fs.volume() {
        let all = volume.snapshots().list(false)?;
        let Some(found) = all.iter().find(|snapshot| snapshot.name == name) else { return Ok(None) };
        let root = volume.snapshots().open_snapshot(&name.into())?;
        return Ok(Some(session.site(root, found.place.dir, None)));
    }
    let all = match session
        .client
        .as_ref()
        .map(|client| client.call(calls::snapshots_named(name.to_owned()), STEP_TIMEOUT))
    {
        Some(Ok(all)) => all,
        Some(Err(error)) if !error.is_denial() => return Err(error.into()),
        _ => Vec::new(),
    };
    let places: Vec<_> = all.iter().filter(|snapshot| snapshot.name == name).map(|snapshot| &snapshot.of).collect();
    let refuse = |problem| Err(error!(InvalidState, "cannot export the snapshot {}: {problem}", printable(name)));
    match places.as_slice() {
        [] => Ok(None),
        [DirectoryStatus { in_branch: Some(_), .. }] => refuse("it is in a branch; use tar on the branch's mount"),
        [DirectoryStatus { directory_deleted: true, .. }] => refuse(
            "its directory was removed or shared; export a branch of it (`branch create --from`), or unmount the volume",
        ),
        [DirectoryStatus { directory, .. }] if directory.0.is_absolute() => {
            let hint = match nexus_client::connect::has_server() {
                true => "on a server, export / with --snapshot NAME",
                false => "if the directory was shared since, export a branch of the snapshot (`branch create --from`)",
            };
            let found = find_directory(session, &directory.0.join(SNAPSHOTS_DIR).join(name));
            found.map(Some).map_err(|error| error.hint(hint))
        }
        _ => refuse("write it as DIR/.snapshots/NAME"),
    }
}
