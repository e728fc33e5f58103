//! The operations of [`Fs`] on one or two paths.

use std::ffi::{OsStr, OsString};
use std::fs::Permissions;
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use nexus_kernel::command::{NewKind, RenameMode};
use nexus_kernel::vfs::{Follow, Resolved, SetAttr};
use nexus_kernel::{Error, Result};

use super::{File, Fs, Metadata};
use crate::error::io_error;

/// The most symbolic links on one path, as in Linux.
pub(super) const MAX_LINKS: usize = 40;

/// Whether only a directory can have this path.
pub(super) fn ends_in_slash(path: &Path) -> bool {
    path.as_os_str().as_bytes().ends_with(b"/")
}

impl Fs {
    /// Reads a whole file.
    pub fn read(&self, path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
        let (mut file, mut bytes) = (File::open(self, path)?, Vec::new());
        bytes.try_reserve_exact(usize::try_from(file.metadata()?.len()).unwrap_or(usize::MAX))?;
        file.read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// Reads a whole file, which must be UTF-8.
    pub fn read_to_string(&self, path: impl AsRef<Path>) -> io::Result<String> {
        let text = String::from_utf8(self.read(path)?);
        text.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error.utf8_error()))
    }

    /// Creates a file or replaces its content, and closes it.
    pub fn write(&self, path: impl AsRef<Path>, content: impl AsRef<[u8]>) -> io::Result<()> {
        let mut file = File::create(self, path)?;
        file.write_all(content.as_ref())?;
        file.close()
    }

    /// Returns a file's attributes, following symbolic links.
    pub fn metadata(&self, path: impl AsRef<Path>) -> io::Result<Metadata> {
        self.tree.resolving(|_, _| Ok(Metadata(self.tree.walk(path.as_ref(), Follow::All)?.attr)))
    }

    /// Returns a file's attributes, or those of the symbolic link that the path names.
    pub fn symlink_metadata(&self, path: impl AsRef<Path>) -> io::Result<Metadata> {
        self.tree.resolving(|_, _| Ok(Metadata(self.tree.walk(path.as_ref(), Follow::ExceptLast)?.attr)))
    }

    /// Returns whether a path leads to a file.
    pub fn exists(&self, path: impl AsRef<Path>) -> io::Result<bool> {
        match self.metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            found => found.map(|_| true),
        }
    }

    /// Changes a file's mode.
    pub fn set_permissions(&self, path: impl AsRef<Path>, permissions: Permissions) -> io::Result<()> {
        let change = SetAttr { mode: Some(permissions.mode() & 0o7777), ..SetAttr::default() };
        self.tree.resolving(|fs, ctx| {
            fs.setattr(ctx, self.tree.walk(path.as_ref(), Follow::All)?.id(), None, &change).map(drop)
        })
    }

    /// Creates a directory.
    pub fn create_dir(&self, path: impl AsRef<Path>) -> io::Result<()> {
        self.make(path.as_ref(), &NewKind::Directory)
    }

    /// Creates a directory and its missing ancestors. Those that exist are no error.
    pub fn create_dir_all(&self, path: impl AsRef<Path>) -> io::Result<()> {
        let create = |dir: &Path| match self.create_dir(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(error),
            Err(_) if self.metadata(dir).is_ok_and(|found| found.is_dir()) => Ok(()),
            created => created,
        };
        let mut missing = Vec::new();
        for dir in path.as_ref().ancestors().filter(|dir| !dir.as_os_str().is_empty()) {
            match create(dir) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => missing.push(dir),
                Err(error) => return Err(error),
                Ok(()) => break,
            }
        }
        missing.into_iter().rev().try_for_each(create)
    }

    /// Creates the symbolic link `link`, which points to `target`.
    pub fn symlink(&self, target: impl AsRef<Path>, link: impl AsRef<Path>) -> io::Result<()> {
        match target.as_ref().as_os_str().as_bytes() {
            [] => Err(io_error(Error::NotFound)),
            target if target.contains(&0) => Err(io_error(Error::Invalid)),
            target => self.make(link.as_ref(), &NewKind::Symlink(target.to_vec())),
        }
    }

    /// Gives the file `original` the further name `link`.
    pub fn hard_link(&self, original: impl AsRef<Path>, link: impl AsRef<Path>) -> io::Result<()> {
        self.tree.resolving(|fs, ctx| {
            let file = self.tree.walk(original.as_ref(), Follow::ExceptLast)?;
            let (dir, name) = self.new_name(link.as_ref(), false)?;
            fs.link(ctx, file.id(), dir.id(), name).map(|linked| fs.forget(linked.node, 1))
        })
    }

    fn make(&self, path: &Path, kind: &NewKind) -> io::Result<()> {
        self.tree.resolving(|fs, ctx| {
            let (dir, name) = self.new_name(path, *kind == NewKind::Directory)?;
            fs.mknod(ctx, dir.id(), name, kind.clone(), 0o777).map(|made| fs.forget(made.node, 1))
        })
    }

    /// Returns the directory and the name of a file that is to be created.
    fn new_name<'p>(&self, path: &'p Path, is_dir: bool) -> Result<(Resolved<'_>, &'p [u8])> {
        match self.tree.walk_to_parent(path) {
            // The root, or a path that ends in `.` or `..`.
            Err(Error::Invalid) => self.tree.walk(path, Follow::All).and(Err(Error::Exists)),
            Ok((dir, name)) if !is_dir && ends_in_slash(path) => {
                self.tree.lookup(dir.id(), name).and(Err(Error::Exists))
            }
            parent => parent,
        }
    }

    /// Returns the target of a symbolic link.
    pub fn read_link(&self, path: impl AsRef<Path>) -> io::Result<PathBuf> {
        self.tree.resolving(|fs, ctx| {
            let target = fs.readlink(ctx, self.tree.walk(path.as_ref(), Follow::ExceptLast)?.id())?;
            Ok(OsStr::from_bytes(&target).into())
        })
    }

    /// Returns the path of a file from the root, with a leading slash and without `.`, `..` or symbolic links.
    pub fn canonicalize(&self, path: impl AsRef<Path>) -> io::Result<PathBuf> {
        self.metadata(&path)?;
        let reversed = |path: &Path| path.iter().rev().map(OsStr::to_owned).collect::<Vec<OsString>>();
        let (mut resolved, mut pending, mut links) = (PathBuf::from("/"), reversed(path.as_ref()), 0);
        while let Some(name) = pending.pop() {
            let next = resolved.join(&name);
            match name.as_bytes() {
                b"." => {}
                b".." => drop(resolved.pop()),
                _ if !self.symlink_metadata(&next)?.is_symlink() => resolved = next,
                _ if links == MAX_LINKS => return Err(io_error(Error::LinkLoop)),
                _ => {
                    links += 1;
                    pending.extend(reversed(&self.read_link(next)?));
                }
            }
        }
        Ok(resolved)
    }

    /// Renames a file or directory, and replaces what is at `to`. It cannot cross into another zone.
    pub fn rename(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
        self.rename_as(from.as_ref(), to.as_ref(), RenameMode::Replace)
    }

    /// Renames a file or directory, unless `to` exists.
    pub fn rename_no_replace(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
        self.rename_as(from.as_ref(), to.as_ref(), RenameMode::NoReplace)
    }

    fn rename_as(&self, from: &Path, to: &Path, mode: RenameMode) -> io::Result<()> {
        self.tree.resolving(|fs, ctx| {
            let (from_dir, from_name) = self.tree.walk_to_parent(from)?;
            let (to_dir, to_name) = self.tree.walk_to_parent(to)?;
            if ends_in_slash(from) || ends_in_slash(to) {
                self.require_dir(&from_dir, from_name)?;
            }
            fs.rename(ctx, (from_dir.id(), from_name), (to_dir.id(), to_name), mode, false)
        })
    }

    /// Removes the name of anything but a directory. An open file stays readable until it is closed.
    pub fn remove_file(&self, path: impl AsRef<Path>) -> io::Result<()> {
        self.tree.resolving(|fs, ctx| {
            let (dir, name) = self.tree.walk_to_parent(path.as_ref())?;
            if ends_in_slash(path.as_ref()) {
                self.require_dir(&dir, name)?;
            }
            fs.unlink(ctx, dir.id(), name)
        })
    }

    /// Removes an empty directory.
    pub fn remove_dir(&self, path: impl AsRef<Path>) -> io::Result<()> {
        self.tree.resolving(|fs, ctx| {
            let (dir, name) = self.tree.walk_to_parent(path.as_ref())?;
            fs.rmdir(ctx, dir.id(), name)
        })
    }

    fn require_dir(&self, parent: &Resolved<'_>, name: &[u8]) -> Result<()> {
        if self.tree.lookup(parent.id(), name)?.attr.inode.is_dir() { Ok(()) } else { Err(Error::NotDirectory) }
    }
}
