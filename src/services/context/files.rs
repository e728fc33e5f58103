//! The source that copies files: walks the snapshot in the order of the paths, and reads until its size limit.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use globset::GlobMatcher;
use nexus_kernel::fs::Attr;
use nexus_kernel::model::FileKind;
use nexus_kernel::util::text::printable;
use nexus_kernel::vfs::OpenFlags;
use nexus_kernel::{Error as KernelError, FileId};

use super::output::Output;
use super::paths::{self, Pattern};
use super::sources::Reading;
use crate::api::RawPath;
use crate::api::context::Text;
use crate::error::{Error, Result, invalid, refused};
use crate::host::join;

/// The most entries that wait to be visited.
const MAX_PENDING: usize = 100_000;
/// The timeout is checked after each read of this size.
const READ_BYTES: usize = 1 << 20;

/// Compiles an entry of `exclude`, which matches at any depth.
pub(super) fn exclusion(glob: &str) -> Result<GlobMatcher> {
    if glob.is_empty() || glob.starts_with('/') || glob.contains("{{") {
        return Err(invalid!("expected a relative glob without variables, such as \"target\" or \"*.log\""));
    }
    paths::compile(&format!("**/{}", glob.trim_end_matches('/')))
}

struct Walk<'a> {
    reading: &'a Reading<'a>,
    patterns: &'a [Pattern],
    exclude: Vec<GlobMatcher>,
    /// The files and directories to visit. Each comes before what is below it.
    pending: BTreeMap<PathBuf, Attr>,
}

/// Adds the files that match. Their paths start at the deepest directory that holds all that the patterns name.
pub(super) fn copy(reading: &Reading<'_>, patterns: &[Pattern], exclude: &[Text], output: &mut Output) -> Result<()> {
    let exclude = exclude.iter().map(|glob| exclusion(&glob.value)).collect::<Result<_>>()?;
    let (mut walk, mut top) = (Walk { reading, patterns, exclude, pending: BTreeMap::new() }, None::<&Path>);
    for pattern in patterns {
        reading.check()?;
        let found = reading.snapshot().locate(pattern, &|path| walk.is_excluded(pattern, path))?;
        let is_file = pattern.glob.is_none() && !found.is_some_and(|found| found.inode.is_dir());
        match found {
            None if is_file => return Err(pattern.error("no such file or directory")),
            Some(found) if is_file && found.inode.kind != FileKind::Regular => {
                return Err(pattern.error("it is a symbolic link or a special file: name a regular file"));
            }
            Some(found) if is_file || found.inode.is_dir() => {
                walk.pending.insert(pattern.path.clone(), found);
            }
            _ => {}
        }
        let dir = pattern.path.parent().filter(|_| is_file).unwrap_or(&pattern.path);
        top = top.unwrap_or(dir).ancestors().find(|above| dir.starts_with(above));
    }
    while !output.locked.truncated
        && let Some((path, file)) = walk.pending.pop_first()
    {
        let rest = top.and_then(|top| path.strip_prefix(top).ok()).unwrap_or(&path);
        let name: PathBuf = Path::new(&output.locked.name).iter().chain(rest).collect();
        walk.visit(&path, file, &name, output).map_err(|error| match error {
            Error::Volume(error) if !matches!(error, KernelError::Unavailable(_)) => {
                invalid!("{}: {error}", printable(&name))
            }
            error => error,
        })?;
    }
    match patterns.first().filter(|_| output.locked.files.is_empty()) {
        Some(first) => Err(first.error("no file matches")),
        None => Ok(()),
    }
}

impl Walk<'_> {
    fn is_excluded(&self, pattern: &Pattern, path: &Path) -> bool {
        let rest = path.strip_prefix(&pattern.path).unwrap_or(path);
        let mut above = rest.ancestors().filter(|path| !path.as_os_str().is_empty());
        !self.exclude.is_empty() && above.any(|path| self.exclude.iter().any(|glob| glob.is_match(path)))
    }

    /// `name` is the file's path in the context.
    fn visit(&mut self, path: &Path, Attr { node: file, inode }: Attr, name: &Path, output: &mut Output) -> Result<()> {
        self.reading.check()?;
        if inode.is_dir() {
            return self.list(path, file);
        }
        let files = &self.reading.snapshot().files;
        if (self.reading.snapshot().is_old || inode.nlink > 1) && !files.shows(file.ino().0, path)? {
            return Ok(());
        }
        self.reading.resolution.count(name)?;
        if inode.kind != FileKind::Regular {
            output.locked.skipped.push(RawPath(name.to_owned()));
            return Ok(());
        }
        let (fs, user) = (&files.fs, &files.user);
        let handle = fs.open(user, file, OpenFlags::READ)?.handle;
        let mut content = vec![0; inode.size.min(output.room as u64 + 1) as usize];
        let read = (0..).step_by(READ_BYTES).zip(content.chunks_mut(READ_BYTES)).try_for_each(|(offset, part)| {
            self.reading.check()?;
            let is_whole = fs.read(user, file, handle, offset, part)? == part.len();
            is_whole.then_some(()).ok_or(Error::Volume(KernelError::Stale))
        });
        read.and(fs.release(user, file, handle).map_err(Error::from))?;
        output.add(name.to_owned(), inode.mode & 0o100 != 0, content);
        Ok(())
    }

    /// Queues the entries of a directory that match, or that can have matches below them.
    fn list(&mut self, path: &Path, dir: FileId) -> Result<()> {
        let files = &self.reading.snapshot().files;
        let (fs, user) = (&files.fs, &files.user);
        let (handle, mut cookie) = (fs.opendir(user, dir)?, 0);
        let mut list = || loop {
            self.reading.check()?;
            let start = cookie;
            fs.readdir(user, dir, handle, start, true, &mut |entry| {
                let (path, is_dir) = (join(path, &entry.name), entry.kind == FileKind::Directory);
                let wants = |pattern: &Pattern| {
                    (if is_dir { pattern.reaches(&path) } else { pattern.matches(&path) })
                        && !self.is_excluded(pattern, &path)
                };
                if !matches!(&*entry.name, b"." | b"..") && self.patterns.iter().any(wants) {
                    self.pending.extend(entry.attr.map(|attr| (path, attr)));
                }
                cookie = entry.cookie;
                if self.pending.len() > MAX_PENDING { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
            if self.pending.len() > MAX_PENDING {
                return Err(
                    refused!(LimitExceeded, "more than {MAX_PENDING} entries match").hint("name narrower paths")
                );
            }
            if cookie == start {
                return Ok(());
            }
        };
        list().and(fs.releasedir(user, dir, handle).map_err(Error::from))
    }
}
