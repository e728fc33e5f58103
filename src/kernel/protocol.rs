//! [`FileMetadataProtocol`]: metadata access by path, for services and tools that hold no file ids.
//!
//! It gives no access to file data.

use bytes::Bytes;
use std::ops::ControlFlow;

use crate::command::{AttrChange, NewKind, RenameMode};
use crate::error::{Error, Result};
use crate::fs::{Attr, Caller, DirEntry, NexusFs, XattrFlags};
use crate::ids::FileId;
use crate::vfs::{FileSystem, Follow, MountTable, RequestContext, Resolved, SetAttr, SetTime, split_last_name, walk};

const TRUSTED: &RequestContext<'static> = &RequestContext::ROOT;

/// The maximum length of a path in bytes, before symbolic links are expanded.
const MAX_PATH_BYTES: usize = 4096;

/// Whether to follow a symbolic link that is the last component of a path.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LastLink {
    /// Use the link's target.
    Follow,
    /// Use the link itself.
    Stay,
}

/// Metadata access by path.
///
/// Paths are byte strings with `/` between components. They start at the root of the volume, with or without a leading
/// `/`, and so do absolute symlink targets. `..` at the root is the root. Permissions are not checked. Paths
/// of a [`MountTable`] lead into zones and attached buckets, and those of a [`NexusFs`] do not.
///
/// The methods that change names follow no symbolic link, because whoever made it may have fewer rights. They fail with [`Error::Invalid`] if a path is the
/// root or ends in `.` or `..`, and by default with [`Error::NotSupported`].
pub trait FileMetadataProtocol: Send + Sync {
    /// Resolves a path to a file id. Fails with [`Error::NotFound`], with [`Error::NotDirectory`] if an intermediate
    /// component is not a directory, with [`Error::LinkLoop`] after 40 symbolic links, or with
    /// [`Error::NameTooLong`].
    fn resolve(&self, path: &[u8], last: LastLink) -> Result<FileId>;

    /// Returns the attributes of the file at a path.
    fn stat(&self, path: &[u8], last: LastLink) -> Result<Attr>;

    /// Returns whether the path exists. A dangling symbolic link exists.
    fn exists(&self, path: &[u8]) -> Result<bool>;

    /// Returns at most `limit` directory entries after `cookie`, without "." and "..". Start with cookie 0 and continue
    /// with the last entry's cookie. An empty result marks the end.
    fn list(&self, path: &[u8], cookie: u64, limit: usize) -> Result<Vec<DirEntry>>;

    /// Returns the target of a symbolic link.
    fn read_link(&self, path: &[u8]) -> Result<Bytes>;

    /// Changes attributes.
    fn set_attr(&self, path: &[u8], change: &AttrChange) -> Result<Attr>;

    /// Returns the value of an extended attribute.
    fn get_xattr(&self, path: &[u8], name: &[u8]) -> Result<Bytes>;

    /// Sets an extended attribute.
    fn set_xattr(&self, path: &[u8], name: &[u8], value: &[u8], flags: XattrFlags) -> Result<()>;

    /// Returns the names of all extended attributes.
    fn list_xattrs(&self, path: &[u8]) -> Result<Vec<Vec<u8>>>;

    /// Removes an extended attribute.
    fn remove_xattr(&self, path: &[u8], name: &[u8]) -> Result<()>;

    /// Returns the attributes of the file at a path, following no symbolic link. One before the last component fails with
    /// [`Error::NotDirectory`].
    fn stat_exact(&self, path: &[u8]) -> Result<Attr> {
        let _ = path;
        Err(Error::NotSupported)
    }

    /// Creates a file of any type, which belongs to `owner`.
    fn create_path(&self, owner: &Caller, path: &[u8], kind: NewKind, mode: u32) -> Result<Attr> {
        let _ = (owner, path, kind, mode);
        Err(Error::NotSupported)
    }

    /// Renames a file of any type.
    fn rename_path(&self, from: &[u8], to: &[u8], mode: RenameMode) -> Result<()> {
        let _ = (from, to, mode);
        Err(Error::NotSupported)
    }

    /// Removes a name of a file, or an empty directory.
    fn delete_path(&self, path: &[u8]) -> Result<()> {
        let _ = path;
        Err(Error::NotSupported)
    }
}

/// The file systems that have no layer which checks rights.
trait Unguarded: FileSystem {}

impl Unguarded for NexusFs {}
impl Unguarded for MountTable {}

impl<T: Unguarded> FileMetadataProtocol for T {
    fn resolve(&self, path: &[u8], last: LastLink) -> Result<FileId> {
        Ok(self.stat(path, last)?.node)
    }

    fn stat(&self, path: &[u8], last: LastLink) -> Result<Attr> {
        Ok(find(self, path, if last == LastLink::Follow { Follow::All } else { Follow::ExceptLast })?.attr)
    }

    fn exists(&self, path: &[u8]) -> Result<bool> {
        match self.stat(path, LastLink::Stay) {
            Ok(_) => Ok(true),
            Err(Error::NotFound | Error::NotDirectory) => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn list(&self, path: &[u8], cookie: u64, limit: usize) -> Result<Vec<DirEntry>> {
        let dir = find(self, path, Follow::All)?;
        let handle = self.opendir(TRUSTED, dir.id())?;
        let mut entries: Vec<DirEntry> = Vec::new();
        let listed = loop {
            let before = entries.len();
            // Skip the cookies of "." and "..".
            let after = entries.last().map_or(cookie.max(2), |entry| entry.cookie);
            let listed = self.readdir(TRUSTED, dir.id(), handle, after, true, &mut |entry| {
                if entries.len() == limit {
                    return ControlFlow::Break(());
                }
                entries.push(entry);
                ControlFlow::Continue(())
            });
            if listed.is_err() || entries.len() == before {
                break listed;
            }
        };
        entries.iter().filter_map(|entry| entry.attr).for_each(|attr| self.forget(attr.node, 1));
        self.releasedir(TRUSTED, dir.id(), handle).and(listed).map(|()| entries)
    }

    fn read_link(&self, path: &[u8]) -> Result<Bytes> {
        self.readlink(TRUSTED, find(self, path, Follow::ExceptLast)?.id())
    }

    fn set_attr(&self, path: &[u8], change: &AttrChange) -> Result<Attr> {
        let AttrChange { mode, uid, gid, size, atime, mtime, kill_privileges } = *change;
        let change = SetAttr { mode, uid, gid, size, atime: atime.map(SetTime::At), mtime: mtime.map(SetTime::At) };
        let ctx = RequestContext { drops_privileges: kill_privileges, ..RequestContext::ROOT };
        self.setattr(&ctx, find(self, path, Follow::All)?.id(), None, &change)
    }

    fn get_xattr(&self, path: &[u8], name: &[u8]) -> Result<Bytes> {
        self.getxattr(TRUSTED, find(self, path, Follow::All)?.id(), name)
    }

    fn set_xattr(&self, path: &[u8], name: &[u8], value: &[u8], flags: XattrFlags) -> Result<()> {
        self.setxattr(TRUSTED, find(self, path, Follow::All)?.id(), name, value, flags)
    }

    fn list_xattrs(&self, path: &[u8]) -> Result<Vec<Vec<u8>>> {
        let names = self.listxattr(TRUSTED, find(self, path, Follow::All)?.id())?;
        Ok(names.split(|byte| *byte == 0).filter(|name| !name.is_empty()).map(<[u8]>::to_vec).collect())
    }

    fn remove_xattr(&self, path: &[u8], name: &[u8]) -> Result<()> {
        self.removexattr(TRUSTED, find(self, path, Follow::All)?.id(), name)
    }

    fn stat_exact(&self, path: &[u8]) -> Result<Attr> {
        Ok(find(self, path, Follow::Never)?.attr)
    }

    fn create_path(&self, owner: &Caller, path: &[u8], kind: NewKind, mode: u32) -> Result<Attr> {
        let last = LastName::of(self, path)?;
        if path.ends_with(b"/") && kind != NewKind::Directory {
            return Err(Error::NotDirectory);
        }
        let ctx = RequestContext { umask: owner.umask, ..RequestContext::new(owner.uid, owner.gid) };
        self.mknod(&ctx, last.dir.id(), last.name, kind, mode).inspect(|created| self.forget(created.node, 1))
    }

    fn rename_path(&self, from: &[u8], to: &[u8], mode: RenameMode) -> Result<()> {
        let source = LastName::of(self, from)?;
        let target = LastName::of(self, to)?;
        if (from.ends_with(b"/") || to.ends_with(b"/")) && !source.is_dir(self)? {
            return Err(Error::NotDirectory);
        }
        self.rename(TRUSTED, (source.dir.id(), source.name), (target.dir.id(), target.name), mode, false)
    }

    fn delete_path(&self, path: &[u8]) -> Result<()> {
        let last = LastName::of(self, path)?;
        if path.ends_with(b"/") || last.is_dir(self)? {
            self.rmdir(TRUSTED, last.dir.id(), last.name)
        } else {
            self.unlink(TRUSTED, last.dir.id(), last.name)
        }
    }
}

/// The last component of a path, which need not exist, and its directory.
struct LastName<'a> {
    dir: Resolved<'a>,
    name: &'a [u8],
}

impl<'a> LastName<'a> {
    fn of(fs: &'a dyn FileSystem, path: &'a [u8]) -> Result<LastName<'a>> {
        if path.len() > MAX_PATH_BYTES {
            return Err(Error::NameTooLong);
        }
        let (dir, name) = split_last_name(path)?;
        Ok(LastName { dir: find(fs, dir, Follow::Never)?, name })
    }

    fn is_dir(&self, fs: &dyn FileSystem) -> Result<bool> {
        Ok(Resolved::lookup(fs, TRUSTED, self.dir.id(), self.name)?.attr.inode.is_dir())
    }
}

fn find<'a>(fs: &'a dyn FileSystem, path: &[u8], follow: Follow) -> Result<Resolved<'a>> {
    walk(fs, TRUSTED, FileId::ROOT, if path.is_empty() { b"/" } else { path }, follow)
}
