//! Writes a directory as a tar archive, and extracts one into a directory, through any [`FileSystem`].
//!
//! `tar/` is the format and knows no file system. Both directions descend by file id and never let the file system follow
//! a symbolic link, so neither an archive nor a concurrent writer can lead them out of their directory.

mod decompress;
mod export;
mod import;
mod notes;
mod site;
pub mod tar;
#[cfg(test)]
mod tests;

use std::io;

use nexus_errors::{CodedError, CodedResult, error};
use nexus_kernel::fs::Attr;
use nexus_kernel::model::{FileKind, InodeFlags};
use nexus_kernel::util::text::Printable;
use nexus_kernel::vfs::{Handle, Resolved};
use nexus_kernel::{Error, FileId, FileSystem, RequestContext};

pub use decompress::decompress;
pub use export::export;
pub use import::{ImportOptions, import};
pub use site::Site;

/// The size of each read and write.
const BUFFER_BYTES: usize = 1 << 20;

/// The directory that is exported or imported into.
pub struct Directory<'a> {
    pub fs: &'a dyn FileSystem,
    pub ctx: RequestContext<'a>,
    pub root: FileId,
    /// Explains why a directory, given with its relative path, only stands in for files that cannot be reached.
    pub obstacle: &'a dyn Fn(&[u8], &Attr) -> Option<&'static str>,
}

/// Receives each message as it arises, so that none has to be kept.
pub type Report<'a> = &'a mut dyn FnMut(&str);

/// What an export or import has done.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct Totals {
    /// The entries that were transferred.
    pub entries: u64,
    /// Their content, without holes.
    pub bytes: u64,
    /// The problems that were reported.
    pub problems: u64,
}

/// Why an entry was not transferred.
enum Failure {
    /// The other entries are not affected.
    Entry(CodedError),
    /// There is no point in going on.
    Fatal(CodedError),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        match error {
            Error::NoSpace | Error::QuotaExceeded | Error::Unavailable(_) | Error::NoQuorum(_) => {
                Failure::Fatal(error.into())
            }
            _ => Failure::Entry(error.into()),
        }
    }
}

/// An error of the archive's stream.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        Failure::Fatal(error.into())
    }
}

/// Skips an entry. That is only reported and counted, so one code serves all reasons.
fn refuse<T>(reason: impl std::fmt::Display) -> Result<T, Failure> {
    Err(Failure::Entry(error!(InvalidInput, "{reason}")))
}

/// Counts and reports what happens to the entries.
struct Tally<'a> {
    totals: Totals,
    report: Report<'a>,
}

impl Tally<'_> {
    /// Reports the failure of an entry, or returns it if it is fatal.
    fn check(&mut self, action: &str, path: &[u8], result: Result<(), Failure>) -> CodedResult<()> {
        let describe = |reason: CodedError| reason.context(format!("cannot {action} {}", show(path)));
        match result {
            Ok(()) => {}
            Err(Failure::Fatal(reason)) => return Err(describe(reason)),
            Err(Failure::Entry(reason)) => self.problem(&describe(reason).to_string()),
        }
        Ok(())
    }

    fn problem(&mut self, message: &str) {
        self.totals.problems += 1;
        (self.report)(message);
    }
}

fn show(path: &[u8]) -> Printable<'_> {
    Printable(if path.is_empty() { b"." } else { path })
}

impl<'a> Directory<'a> {
    fn lookup(&self, dir: FileId, name: &[u8]) -> Result<Resolved<'a>, Error> {
        Resolved::lookup(self.fs, &self.ctx, dir, name)
    }

    /// Fails if the directory at `path` only stands in for a zone or bucket.
    pub fn check_reachable(&self, path: &[u8], dir: &Attr) -> Result<(), &'static str> {
        // A lookup returns the root of a zone that can be entered, not its mount point.
        if dir.inode.kind == FileKind::Mount || dir.inode.flags.has(InodeFlags::MOUNT) {
            return Err("it is the mount point of a zone that is not joined or not open on this node");
        }
        (self.obstacle)(path, dir).map_or(Ok(()), Err)
    }
}

/// An open file or directory, which is released when it is dropped.
struct Open<'a> {
    within: &'a Directory<'a>,
    id: FileId,
    handle: Handle,
    is_dir: bool,
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        let Directory { fs, ctx, .. } = self.within;
        // A writer has flushed by now, or has given the file up.
        let _ = match self.is_dir {
            true => fs.releasedir(ctx, self.id, self.handle),
            false => fs.release(ctx, self.id, self.handle),
        };
    }
}

fn join(dir: &[u8], name: &[u8]) -> Vec<u8> {
    if dir.is_empty() { name.to_vec() } else { [dir, b"/", name].concat() }
}

/// Splits a device number of Linux's 32-bit encoding into major and minor.
fn split_device(rdev: u32) -> (u32, u32) {
    (rdev >> 8 & 0xfff, rdev & 0xff | rdev >> 12 & 0xf_ff00)
}

/// The inverse of [`split_device`], if the numbers fit.
fn join_device((major, minor): (u32, u32)) -> Option<u32> {
    (major < 1 << 12 && minor < 1 << 20).then_some(major << 8 | minor & 0xff | (minor & 0xf_ff00) << 12)
}
