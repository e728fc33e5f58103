//! Listing directories, and removing them with their content.

use std::ffi::{OsStr, OsString};
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;
use nexus_kernel::fs::DirEntry as RawEntry;
use nexus_kernel::util::progress;
use nexus_kernel::util::text::printable;
use nexus_kernel::vfs::{Follow, Handle, Resolved};
use nexus_kernel::{Error, FileId, Result};

use super::paths::ends_in_slash;
use super::tree::{Held, Tree};
use super::{FileType, Fs, Metadata};
use crate::error::io_error;

/// The most entries that a listing holds in memory.
const PAGE_ENTRIES: usize = 512;

impl Fs {
    /// Lists a directory, without `.` and `..`, in no particular order.
    pub fn read_dir(&self, path: impl AsRef<Path>) -> io::Result<ReadDir> {
        let (tree, path) = (&self.tree, path.as_ref());
        let listing = tree.resolving(|_, _| Listing::open(tree, tree.walk(path, Follow::All)?, true))?;
        Ok(ReadDir { listing, path: path.into() })
    }

    /// Removes a directory and everything in it. Symbolic links are removed, never followed. The root is refused.
    pub fn remove_dir_all(&self, path: impl AsRef<Path>) -> io::Result<()> {
        let (tree, path) = (&self.tree, path.as_ref());
        tree.resolving(|fs, ctx| {
            let (parent, name) = tree.walk_to_parent(path)?;
            let top = tree.lookup(parent.id(), name)?;
            if Metadata(top.attr).is_symlink() && !ends_in_slash(path) {
                return fs.unlink(ctx, parent.id(), name);
            }
            remove_tree(tree, (parent.id(), Bytes::copy_from_slice(name)), Listing::open(tree, top, false)?)
        })
    }
}

/// Descends by id, so that replacing a directory with a link cannot redirect it. What others remove is no error.
fn remove_tree(tree: &Arc<Tree>, (parent, name): (FileId, Bytes), top: Listing) -> Result<()> {
    let mut open = vec![(parent, name, top)];
    while let Some((parent, name, mut listing)) = open.pop() {
        progress::check()?;
        let (dir, ctx) = (listing.dir.id, tree.ctx());
        let removed = match listing.next().transpose()? {
            None => {
                drop(listing);
                tree.fs.rmdir(&ctx, parent, &name)
            }
            Some(entry) => {
                open.push((parent, name, listing));
                match FileType::of(entry.kind).is_dir() {
                    true => (tree.lookup(dir, &entry.name).and_then(|found| Listing::open(tree, found, false)))
                        .map(|below| open.push((dir, entry.name, below))),
                    false => tree.fs.unlink(&ctx, dir, &entry.name),
                }
            }
        };
        removed.or_else(|error| if error == Error::NotFound { Ok(()) } else { Err(error) })?;
    }
    Ok(())
}

/// An open directory, read a page at a time.
struct Listing {
    dir: Held,
    handle: Handle,
    with_attr: bool,
    /// Where the next page starts. `None` after the last page or an error.
    cookie: Option<u64>,
    page: std::vec::IntoIter<RawEntry>,
}

impl Listing {
    fn open(tree: &Arc<Tree>, dir: Resolved<'_>, with_attr: bool) -> Result<Listing> {
        if !dir.attr.inode.is_dir() {
            return Err(Error::NotDirectory);
        }
        let handle = tree.fs.opendir(&tree.ctx(), dir.id())?;
        Ok(Listing { dir: Held::new(tree, dir), handle, with_attr, cookie: Some(0), page: Default::default() })
    }

    fn read_page(&mut self, cookie: u64) -> Result<()> {
        let (Held { tree, id }, mut page) = (&self.dir, Vec::new());
        let listed = tree.fs.readdir(&tree.ctx(), *id, self.handle, cookie, self.with_attr, &mut |entry| {
            if page.len() == PAGE_ENTRIES {
                return ControlFlow::Break(());
            }
            page.push(entry);
            ControlFlow::Continue(())
        });
        page.iter().filter_map(|entry| entry.attr).for_each(|attr| tree.fs.forget(attr.node, 1));
        listed?;
        // A server is not trusted, and callers join these names to local paths.
        let is_invalid = |name: &[u8]| name.is_empty() || name.contains(&b'/') || name.contains(&0);
        if let Some(entry) = page.iter().find(|entry| is_invalid(&entry.name)) {
            let name = printable(OsStr::from_bytes(&entry.name));
            return Err(Error::Corrupt(format!("the directory lists the invalid name \"{name}\"")));
        }
        let next = page.last().map(|entry| entry.cookie);
        if next == Some(cookie) {
            return Err(Error::Corrupt("the directory's listing does not advance".to_owned()));
        }
        page.retain(|entry| entry.name != "." && entry.name != "..");
        (self.cookie, self.page) = (next, page.into_iter());
        Ok(())
    }
}

impl Iterator for Listing {
    type Item = Result<RawEntry>;

    fn next(&mut self) -> Option<Result<RawEntry>> {
        while self.page.as_slice().is_empty() {
            let cookie = self.cookie.take()?;
            if let Err(error) = self.read_page(cookie) {
                return Some(Err(error));
            }
        }
        self.page.next().map(Ok)
    }
}

impl Drop for Listing {
    fn drop(&mut self) {
        let Held { tree, id } = &self.dir;
        let _ = tree.fs.releasedir(&tree.ctx(), *id, self.handle);
    }
}

/// The entries of a directory, from [`Fs::read_dir`]. It ends after an error.
pub struct ReadDir {
    listing: Listing,
    path: Arc<Path>,
}

impl Iterator for ReadDir {
    type Item = io::Result<DirEntry>;

    fn next(&mut self) -> Option<io::Result<DirEntry>> {
        let entry = self.listing.next()?.map_err(io_error);
        Some(entry.map(|raw| DirEntry { fs: Fs { tree: self.listing.dir.tree.clone() }, dir: self.path.clone(), raw }))
    }
}

impl fmt::Debug for ReadDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ReadDir").field(&self.path).finish()
    }
}

/// An entry of a directory.
#[derive(Debug)]
pub struct DirEntry {
    fs: Fs,
    dir: Arc<Path>,
    raw: RawEntry,
}

impl DirEntry {
    /// The entry's name. It is never empty, `.` or `..`, and has no slash.
    pub fn file_name(&self) -> OsString {
        OsStr::from_bytes(&self.raw.name).to_owned()
    }

    /// The path that was listed, followed by the entry's name.
    pub fn path(&self) -> PathBuf {
        self.dir.join(OsStr::from_bytes(&self.raw.name))
    }

    /// The file's type. A symbolic link is not followed.
    pub fn file_type(&self) -> FileType {
        FileType::of(self.raw.kind)
    }

    /// The file's attributes, as of the listing or later. A symbolic link is not followed.
    pub fn metadata(&self) -> io::Result<Metadata> {
        self.raw.attr.map_or_else(|| self.fs.symlink_metadata(self.path()), |attr| Ok(Metadata(attr)))
    }
}
