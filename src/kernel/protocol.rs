//! [`FileMetadataProtocol`]: metadata access by path, for services and tools that hold no file ids.
//!
//! It gives no access to file data.

use bytes::Bytes;
use std::ops::ControlFlow;

use crate::command::{AttrChange, NewKind, RenameMode};
use crate::error::{Error, Result};
use crate::fs::{Attr, Caller, DirEntry, NexusFs, XattrFlags};
use crate::ids::FileId;
use crate::model::FileKind;
use crate::vfs::split_last_name;

/// The maximum number of symbolic links followed in one path, as in Linux.
pub const MAX_LINKS_FOLLOWED: usize = 40;
/// The maximum length of a path in bytes, before symbolic links are expanded.
pub const MAX_PATH_BYTES: usize = 4096;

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
/// `/`, and so do absolute symlink targets. `..` at the root is the root. Permissions are not checked, and
/// paths do not lead into other zones.
///
/// The methods that change names never follow a last symbolic link. They fail with [`Error::Invalid`] if a path is the
/// root or ends in `.` or `..`, and by default with [`Error::NotSupported`].
pub trait FileMetadataProtocol: Send + Sync {
    /// Resolves a path to a file id. Fails with [`Error::NotFound`], with [`Error::NotDirectory`] if an intermediate
    /// component is not a directory, with [`Error::LinkLoop`] after [`MAX_LINKS_FOLLOWED`] symbolic links, or with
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

impl FileMetadataProtocol for NexusFs {
    fn resolve(&self, path: &[u8], last: LastLink) -> Result<FileId> {
        Ok(walk(self, path, last)?.node)
    }

    fn stat(&self, path: &[u8], last: LastLink) -> Result<Attr> {
        walk(self, path, last)
    }

    fn exists(&self, path: &[u8]) -> Result<bool> {
        match walk(self, path, LastLink::Stay) {
            Ok(_) => Ok(true),
            Err(Error::NotFound | Error::NotDirectory) => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn list(&self, path: &[u8], cookie: u64, limit: usize) -> Result<Vec<DirEntry>> {
        let file = self.resolve(path, LastLink::Follow)?;
        let mut entries = Vec::new();
        // Skip the cookies of "." and "..".
        let mut after = cookie.max(2);
        while entries.len() < limit {
            let before = entries.len();
            self.readdir(file, after, true, &mut |entry| {
                if entries.len() == limit {
                    return ControlFlow::Break(());
                }
                after = entry.cookie;
                entries.push(entry);
                ControlFlow::Continue(())
            })?;
            if entries.len() == before {
                break;
            }
        }
        Ok(entries)
    }

    fn read_link(&self, path: &[u8]) -> Result<Bytes> {
        self.readlink(self.resolve(path, LastLink::Stay)?)
    }

    fn set_attr(&self, path: &[u8], change: &AttrChange) -> Result<Attr> {
        self.setattr(&Caller::ROOT, self.resolve(path, LastLink::Follow)?, change)
    }

    fn get_xattr(&self, path: &[u8], name: &[u8]) -> Result<Bytes> {
        self.getxattr(self.resolve(path, LastLink::Follow)?, name)
    }

    fn set_xattr(&self, path: &[u8], name: &[u8], value: &[u8], flags: XattrFlags) -> Result<()> {
        self.setxattr(self.resolve(path, LastLink::Follow)?, name, value, flags)
    }

    fn list_xattrs(&self, path: &[u8]) -> Result<Vec<Vec<u8>>> {
        let names = self.listxattr(&Caller::ROOT, self.resolve(path, LastLink::Follow)?)?;
        Ok(names.split(|byte| *byte == 0).filter(|name| !name.is_empty()).map(<[u8]>::to_vec).collect())
    }

    fn remove_xattr(&self, path: &[u8], name: &[u8]) -> Result<()> {
        self.removexattr(self.resolve(path, LastLink::Follow)?, name)
    }

    fn create_path(&self, owner: &Caller, path: &[u8], kind: NewKind, mode: u32) -> Result<Attr> {
        let last = LastName::of(self, path)?;
        if path.ends_with(b"/") && kind != NewKind::Directory {
            return Err(Error::NotDirectory);
        }
        self.mknod(owner, last.dir, last.name, kind, mode)
    }

    fn rename_path(&self, from: &[u8], to: &[u8], mode: RenameMode) -> Result<()> {
        let source = LastName::of(self, from)?;
        let target = LastName::of(self, to)?;
        if (from.ends_with(b"/") || to.ends_with(b"/")) && !self.lookup(source.dir, source.name)?.inode.is_dir() {
            return Err(Error::NotDirectory);
        }
        self.rename(source.dir, source.name, target.dir, target.name, mode, false)
    }

    fn delete_path(&self, path: &[u8]) -> Result<()> {
        let last = LastName::of(self, path)?;
        if path.ends_with(b"/") || self.lookup(last.dir, last.name)?.inode.is_dir() {
            self.rmdir(last.dir, last.name)
        } else {
            self.unlink(last.dir, last.name)
        }
    }
}

/// The last component of a path, which need not exist, and its directory.
struct LastName<'a> {
    dir: FileId,
    name: &'a [u8],
}

impl<'a> LastName<'a> {
    fn of(fs: &NexusFs, path: &'a [u8]) -> Result<LastName<'a>> {
        if path.len() > MAX_PATH_BYTES {
            return Err(Error::NameTooLong);
        }
        let (dir, name) = split_last_name(path)?;
        Ok(LastName { dir: walk(fs, dir, LastLink::Follow)?.node, name })
    }
}

/// Resolves a path from the root, one component at a time.
fn walk(fs: &NexusFs, path: &[u8], last: LastLink) -> Result<Attr> {
    if path.len() > MAX_PATH_BYTES {
        return Err(Error::NameTooLong);
    }
    let mut current = fs.getattr(FileId::ROOT)?;
    let mut followed = 0;
    // A stack of unresolved components. It is bounded, because each link adds only the components of one target.
    let mut pending: Vec<Vec<u8>> = Vec::new();
    push_components(&mut pending, path);
    while let Some(component) = pending.pop() {
        if !current.inode.is_dir() {
            return Err(Error::NotDirectory);
        }
        if component.is_empty() {
            // A trailing slash only requires a directory, which was just checked.
            continue;
        }
        let found = fs.lookup(current.node, &component)?;
        let keep_link = pending.is_empty() && last == LastLink::Stay;
        if found.inode.kind != FileKind::Symlink || keep_link {
            current = found;
            continue;
        }
        followed += 1;
        if followed > MAX_LINKS_FOLLOWED {
            return Err(Error::LinkLoop);
        }
        let target = fs.readlink(found.node)?;
        if target.starts_with(b"/") {
            current = fs.getattr(FileId::ROOT)?;
        }
        push_components(&mut pending, &target);
    }
    Ok(current)
}

/// Pushes the components of `path` so that the first is on top. A trailing slash becomes an empty component.
fn push_components(pending: &mut Vec<Vec<u8>>, path: &[u8]) {
    if path.ends_with(b"/") {
        pending.push(Vec::new());
    }
    let components = path.split(|byte| *byte == b'/').rev();
    pending.extend(components.filter(|component| !component.is_empty()).map(<[u8]>::to_vec));
}
