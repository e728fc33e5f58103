//! `nexus-fuse cp`: copies files into, out of and within Nexus without a mount.

use std::ffi::OsStr;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use clap::Args;
use nexus::Fs;
use nexus_errors::{CodedError, CodedResult, Context, error};
use nexus_kernel::util::text::printable;
use rustix::fs::FileType;

use super::common::{Access, Failures, PREFIX, after_prefix, cannot, print_file, transfer};
use super::side::Side;
use super::target::{Dir, Unfinished, clean_up_on_signal};
use crate::exit::CommandResult;

const EXAMPLES: &str = "\
Examples:
  nexus-fuse cp report.pdf nexus:/docs/
  nexus-fuse cp -r nexus:/project .
  tar c src | nexus-fuse --server hub:7421 --token-file bob.token cp - nexus:/src.tar

Each file is written under a temporary name and renamed when it is complete. Symbolic links inside
a directory are copied as links. Nothing is written through a link below the target, and nothing
replaces a file of another type. Owners and times are not copied. A file that is replaced keeps
its mode, but not its own grants, ACL, extended attributes or other names.";

/// Stands for standard input or output.
const STANDARD_STREAM: &str = "-";
/// The bits of a mode that are copied. Setuid and setgid are not, because the owner is not.
const PERMISSIONS: u32 = 0o777;

/// Copy files to or from a server or the local daemon, without a mount
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct CpArgs {
    /// Local paths, nexus:PATH for a path from the root of the view, or - for standard input
    #[arg(required = true)]
    sources: Vec<PathBuf>,
    /// A file or directory, written like a source, or - for standard output
    target: PathBuf,
    /// Copy directories with everything in them
    #[arg(short, short_alias = 'R', long)]
    recursive: bool,
    #[command(flatten)]
    access: Access,
}

/// A path on one side.
#[derive(Clone)]
struct Place<'a> {
    side: Side<'a>,
    path: PathBuf,
}

impl<'a> Place<'a> {
    fn parse(fs: &'a Fs, argument: &Path) -> Place<'a> {
        let (side, path) = after_prefix(argument).map_or((Side::Local, argument), |path| (Side::Nexus(fs), path));
        Place { side, path: path.to_owned() }
    }

    fn join(&self, name: &OsStr) -> Place<'a> {
        Place { side: self.side, path: self.path.join(name) }
    }

    fn cannot(&self, action: &'static str) -> impl Fn(io::Error) -> CodedError + use<> {
        cannot(action, self.side.show(&self.path))
    }

    /// The last component, unless that is `.` or `..`, or the root.
    fn name(&self) -> Option<&OsStr> {
        let last = self.path.as_os_str().as_bytes().rsplit(|byte| *byte == b'/').find(|name| !name.is_empty());
        last.filter(|name| !matches!(*name, b"." | b"..")).map(OsStr::from_bytes)
    }

    fn parent(&self) -> Place<'a> {
        let parent = self.path.parent().filter(|parent| !parent.as_os_str().is_empty());
        Place { side: self.side, path: parent.unwrap_or(Path::new(".")).to_owned() }
    }

    fn is_dir(&self) -> bool {
        self.side.mode(&self.path, true).is_ok_and(|mode| FileType::from_raw_mode(mode).is_dir())
    }
}

/// An open directory that is copied into.
struct Target<'a> {
    dir: Dir,
    place: Place<'a>,
}

/// Runs the command.
pub(crate) fn cp(args: &CpArgs) -> CommandResult {
    let is_upload = after_prefix(&args.target).is_some();
    if let Some(local) = args.sources.iter().find(|source| !is_upload && after_prefix(source).is_none()) {
        let (source, target) = (printable(local), printable(&args.target));
        return Err(error!(InvalidInput, "neither {source} nor {target} is in Nexus")
            .hint(format!("write such a path as {PREFIX}/PATH")));
    }
    let fs = args.access.connect(!is_upload)?;
    let mut failures = Failures::default();
    clean_up_on_signal().context("cannot handle signals")?;
    let target = Place::parse(&fs, &args.target);
    for argument in &args.sources {
        let source = Place::parse(&fs, argument);
        let copied = match args.target.as_os_str() == STANDARD_STREAM {
            true => print_file(&fs, &source.path),
            false => copy_argument(
                args,
                (argument.as_os_str() != STANDARD_STREAM).then_some(&source),
                &target,
                &mut failures,
            ),
        };
        failures.report(copied);
    }
    failures.status()
}

/// Copies one source of the command line, or else standard input. A link is followed here, so that no copy makes the
/// target itself a link, which the next copy would follow.
fn copy_argument(args: &CpArgs, source: Option<&Place>, target: &Place, failures: &mut Failures) -> CodedResult<()> {
    let mode = source.map(|source| source.side.mode(&source.path, true).map_err(source.cannot("read"))).transpose()?;
    let is_dir = mode.is_some_and(|mode| FileType::from_raw_mode(mode).is_dir());
    let refuse = |place: &Place, action, error: CodedError| Err(place.cannot(action)(error.into()));
    let needs_dir = args.sources.len() > 1 || !is_dir && target.path.as_os_str().as_bytes().ends_with(b"/");
    let (place, name) = match target.is_dir() {
        true => (target.clone(), source.and_then(Place::name)),
        false if needs_dir || target.name().is_none() => {
            return refuse(target, "copy into", error!(NotFound, "there is no such directory"));
        }
        false => (target.parent(), target.name()),
    };
    let into = Target { dir: Dir::open(place.side, &place.path).map_err(target.cannot("write"))?, place };
    match (source.zip(mode), name) {
        (None, None) => refuse(target, "write", error!(InvalidInput, "standard input needs a file name")),
        (None, Some(name)) => {
            let read_failed = |error: std::io::Error| CodedError::from(error).context("cannot read standard input");
            into.write_file(name, 0o666, &mut io::stdin().lock(), &read_failed)
        }
        (Some((source, _)), _) if is_dir && !args.recursive => {
            refuse(source, "copy", error!(InvalidInput, "it is a directory").hint("use -r"))
        }
        (Some((source, _)), name) if is_dir && into.is_within(source, name) => {
            refuse(source, "copy", error!(InvalidInput, "the target is inside it"))
        }
        (Some((source, mode)), Some(name)) => into.copy(source, mode, name, failures),
        (Some((source, _)), None) => into.copy_entries(source, failures),
    }
}

impl Target<'_> {
    /// Whether this directory, or its entry `name`, is the directory `source` or lies below it.
    fn is_within(&self, source: &Place, name: Option<&OsStr>) -> bool {
        let (Side::Nexus(fs), Side::Nexus(_)) = (source.side, self.place.side) else { return false };
        let (Ok(source), Ok(dir)) = (fs.canonicalize(&source.path), fs.canonicalize(&self.place.path)) else {
            return false;
        };
        dir.join(name.unwrap_or_default()).starts_with(source)
    }

    /// Copies what is in a directory, and goes on after a failure. The limit on the length of a path bounds the recursion.
    fn copy_entries(&self, source: &Place, failures: &mut Failures) -> CodedResult<()> {
        for name in source.side.list(&source.path).map_err(source.cannot("list"))? {
            let source = source.join(&name);
            let mode = source.side.mode(&source.path, false).map_err(source.cannot("read"));
            let copied = mode.and_then(|mode| self.copy(&source, mode, &name, failures));
            failures.report(copied);
        }
        Ok(())
    }

    fn copy(&self, source: &Place, mode: u32, name: &OsStr, failures: &mut Failures) -> CodedResult<()> {
        let (place, read_failed) = (self.place.join(name), source.cannot("read"));
        let write_failed = place.cannot("write");
        match FileType::from_raw_mode(mode) {
            FileType::RegularFile => {
                let mut file = source.side.open(&source.path).map_err(&read_failed)?;
                self.write_file(name, mode, &mut *file, &read_failed)
            }
            FileType::Directory => {
                if self.existing(name, FileType::Directory).map_err(&write_failed)?.is_none() {
                    self.dir.create_dir(name, mode & PERMISSIONS | 0o700).map_err(&write_failed)?;
                }
                Target { dir: self.dir.enter(name).map_err(write_failed)?, place }.copy_entries(source, failures)
            }
            FileType::Symlink => {
                let target = source.side.read_link(&source.path).map_err(read_failed)?;
                self.existing(name, FileType::Symlink).map_err(&write_failed)?;
                let created = Unfinished::create(&self.dir, |temporary| self.dir.symlink(&target, temporary));
                created.and_then(|(link, ())| link.publish(name)).map_err(write_failed)
            }
            _ => Err(source.cannot("copy")(io::Error::from(error!(
                InvalidInput,
                "it is not a regular file, directory or symbolic link"
            )))),
        }
    }

    /// A file that is replaced keeps its permissions, and is replaced only by content that is durable.
    fn write_file(
        &self,
        name: &OsStr,
        mode: u32,
        from: &mut dyn Read,
        read_failed: &dyn Fn(io::Error) -> CodedError,
    ) -> CodedResult<()> {
        let failed = self.place.join(name).cannot("write");
        let old_mode = self.existing(name, FileType::RegularFile).map_err(&failed)?;
        let (mode, replaces) = (old_mode.unwrap_or(mode) & PERMISSIONS, old_mode.is_some());
        let created = Unfinished::create(&self.dir, |temporary| self.dir.create(temporary, mode, replaces));
        let (unfinished, mut file) = created.map_err(&failed)?;
        transfer(from, read_failed, &mut *file, &failed)?;
        file.finish(replaces).and_then(|()| unfinished.publish(name)).map_err(failed)
    }

    /// The mode of the entry that is about to be replaced or entered. Fails unless it has the type `wanted`.
    fn existing(&self, name: &OsStr, wanted: FileType) -> io::Result<Option<u32>> {
        let mode = self.dir.mode(name)?;
        match mode.map(FileType::from_raw_mode).filter(|found| *found != wanted) {
            None => Ok(mode),
            Some(FileType::Symlink) => Err(io::Error::from(
                error!(InvalidState, "it is a symbolic link").hint("remove it, or name its target"),
            )),
            Some(_) => Err(io::Error::from(error!(AlreadyExists, "it exists as a file of another type"))),
        }
    }
}
