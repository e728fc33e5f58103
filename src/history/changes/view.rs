//! [`View`]: reads one side of a comparison by inode number, without changing access times.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use nexus_kernel::model::{self, Dentry, Extent, FileKind, Inode, Name, keys};
use nexus_kernel::ports::metastore::{Table, TryVisitor};
use nexus_kernel::query::history::read;
use nexus_kernel::query::names::{InodeName, names_of};
use nexus_kernel::query::scan;
use nexus_kernel::query::tree::{Next, walk_zone};
use nexus_kernel::util::progress;
use nexus_kernel::{Error, Ino, NexusFs, Result, Zone};

use super::compare::Version;
use super::owners::ClientOwners;
use super::path;
use crate::rules::MAX_TEXT_BYTES;
pub(crate) use crate::rules::attributes::Xattrs;
use crate::rules::{FileStat, Files};

/// A directory in a live zone, a snapshot or a branch.
#[derive(Clone)]
pub(crate) struct View {
    pub fs: Arc<NexusFs>,
    pub zone: Arc<dyn Zone>,
    pub root: Ino,
    /// Hides everything below the root. It stands for a directory that has been deleted.
    pub is_empty: bool,
    /// Set for a branch in which remote clients have created files.
    pub owners: Option<Arc<ClientOwners>>,
}

/// A file of a [`View`].
#[derive(Clone, Copy)]
pub(crate) struct FoundFile {
    pub ino: Ino,
    pub inode: Inode,
}

impl View {
    pub(super) fn new(fs: Arc<NexusFs>, zone: Arc<dyn Zone>, root: Ino) -> View {
        View { fs, zone, root, is_empty: false, owners: None }
    }

    /// Every step of a comparison or plan calls this or scans, so these two are where a cancelled operation ends.
    pub(super) fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        progress::check()?;
        match (self.zone.inode(ino)?, &self.owners) {
            (Some(inode), Some(owners)) => owners.translate(&*self.zone, ino, inode).map(Some),
            (stored, _) => Ok(stored),
        }
    }

    pub(super) fn version<'a>(&'a self, file: &'a FoundFile) -> Version<'a> {
        Version { view: self, ino: file.ino, inode: &file.inode }
    }

    pub(super) fn lookup(&self, parent: Ino, name: &[u8]) -> Result<Option<Ino>> {
        let (Ok(name), false) = (Name::new(name), self.is_empty) else { return Ok(None) };
        Ok(self.zone.lookup(parent, name)?.map(|(_, dentry)| dentry.ino))
    }

    /// Returns the inode at a path from the root. Symbolic links are not followed.
    pub(super) fn resolve(&self, path: &[u8]) -> Result<Option<Ino>> {
        self.resolve_from(self.root, path)
    }

    /// Returns the file at a path from the directory `dir`. Symbolic links are not followed.
    pub(super) fn find(&self, dir: Ino, path: &[u8]) -> Result<Option<FoundFile>> {
        let Some(ino) = self.resolve_from(dir, path)? else { return Ok(None) };
        Ok(self.inode(ino)?.map(|inode| FoundFile { ino, inode }))
    }

    /// Returns the view of one of its directories. Without one, that view is empty.
    pub(super) fn at(&self, dir: Option<Ino>) -> View {
        View { root: dir.unwrap_or(self.root), is_empty: self.is_empty || dir.is_none(), ..self.clone() }
    }

    fn resolve_from(&self, mut at: Ino, path: &[u8]) -> Result<Option<Ino>> {
        for name in path::names(path) {
            match self.lookup(at, name)? {
                Some(ino) => at = ino,
                None => return Ok(None),
            }
        }
        Ok(Some(at))
    }

    /// Returns a directory's entries, sorted by name.
    pub(super) fn list(&self, dir: Ino) -> Result<Vec<Dentry>> {
        let mut entries = Vec::new();
        if self.is_empty {
            return Ok(entries);
        }
        self.scan(Table::Dentry, dir, &mut |_, value| {
            entries.push(Dentry::decode(&Bytes::copy_from_slice(value))?);
            Ok(ControlFlow::Continue(()))
        })?;
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(entries)
    }

    /// Returns an inode's parents and names. The parents need not be reachable from the root.
    pub(super) fn names(&self, ino: Ino) -> Result<Vec<InodeName>> {
        if self.is_empty { Ok(Vec::new()) } else { read(&*self.zone, |state| names_of(state, ino)) }
    }

    /// Returns every inode below the root.
    pub(super) fn all_inodes(&self) -> Result<Vec<Ino>> {
        let mut found = Vec::new();
        if !self.is_empty {
            walk_zone(&*self.zone, self.root, |entry| {
                found.push(entry.dentry.ino);
                progress::check().map(|()| Next::Continue)
            })?;
        }
        Ok(found)
    }

    pub(super) fn xattrs(&self, ino: Ino) -> Result<Xattrs> {
        let mut xattrs = Xattrs::new();
        self.scan(Table::Xattr, ino, &mut |key, value| {
            xattrs.insert(keys::parse_xattr_name(key)?.to_vec(), value.to_vec());
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(xattrs)
    }

    pub(super) fn link_target(&self, ino: Ino) -> Result<Bytes> {
        read(&*self.zone, |state| state.get(Table::Symlink, &keys::ino(ino)))?.ok_or(Error::Stale)
    }

    /// Returns a file's extents as they are stored, by file offset.
    pub(super) fn extents(&self, ino: Ino) -> Result<Vec<(u64, Extent)>> {
        let mut extents = Vec::new();
        self.scan(Table::Extent, ino, &mut |key, value| {
            extents.push((keys::parse_pair(key)?.1, model::decode("extent", value)?));
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(extents)
    }

    /// Returns the blob ranges that hold a file's bytes now, by file offset.
    pub(super) fn located_extents(&self, ino: Ino) -> Result<Vec<(u64, Extent)>> {
        self.locate(&self.extents(ino)?)
    }

    /// Returns where the bytes of some of this view's extents are now.
    pub(super) fn locate(&self, extents: &[(u64, Extent)]) -> Result<Vec<(u64, Extent)>> {
        /// The number of extents per read transaction.
        const PAGE: usize = 1024;
        let mut located = Vec::with_capacity(extents.len());
        for page in extents.chunks(PAGE) {
            self.zone.read(&mut |state| {
                for (mut offset, extent) in page.iter().copied() {
                    for part in state.locate(extent)? {
                        located.push((offset, part));
                        offset += part.len;
                    }
                }
                Ok(())
            })?;
        }
        Ok(located)
    }

    /// Returns `len` bytes of a regular file, or fewer at its end.
    pub(super) fn read(&self, ino: Ino, offset: u64, len: u64) -> Result<Vec<u8>> {
        let mut bytes = vec![0; usize::try_from(len).map_err(|_| Error::FileTooLarge)?];
        let count = self.fs.read_from(&*self.zone, ino, offset, &mut bytes)?;
        bytes.truncate(count);
        Ok(bytes)
    }

    /// Returns a regular file's content if it is text: at most [`MAX_TEXT_BYTES`] without a NUL byte.
    pub(super) fn text(&self, ino: Ino, inode: &Inode) -> Result<Option<Vec<u8>>> {
        /// Most binary files have a NUL this early, which saves fetching the rest.
        const PROBE_BYTES: u64 = 8 << 10;
        if inode.kind != FileKind::Regular || inode.size > MAX_TEXT_BYTES {
            return Ok(None);
        }
        if inode.size > PROBE_BYTES && self.read(ino, 0, PROBE_BYTES)?.contains(&0) {
            return Ok(None);
        }
        Ok(Some(self.read(ino, 0, inode.size)?).filter(|bytes| !bytes.contains(&0)))
    }

    fn scan(&self, table: Table, ino: Ino, visit: &mut TryVisitor<'_>) -> Result<()> {
        progress::check()?;
        scan::pages(&*self.zone, table, ino.0, ino.0 + 1, visit)
    }
}

impl Files for View {
    fn stat(&self, path: &[u8]) -> Result<Option<FileStat>> {
        Ok(self.find(self.root, path)?.map(|file| file.inode.into()))
    }

    fn names_in(&self, dir: &[u8]) -> Result<Vec<Vec<u8>>> {
        let Some(dir) = self.resolve(dir)? else { return Ok(Vec::new()) };
        Ok(self.list(dir)?.into_iter().map(|entry| entry.name.to_vec()).collect())
    }

    fn read_at(&self, path: &[u8], offset: u64, len: u64) -> Result<Vec<u8>> {
        self.read(self.resolve(path)?.ok_or(Error::Stale)?, offset, len)
    }
}
