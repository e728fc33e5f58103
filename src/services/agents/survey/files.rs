//! [`Files`]: reads the volume by path for a survey, and follows symbolic links as a program on a mount would.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use nexus_kernel::fs::Attr;
use nexus_kernel::model::{Dentry, FileKind};
use nexus_kernel::{Error as KernelError, FileId};

use crate::error::{Error, Result, refused};
use crate::host::MountMap;
use crate::tree::Tree;

/// Linux's limit.
const MAX_LINKS: usize = 40;

/// The volume's files. Paths start at its root, unless they come from a file's content.
#[derive(Clone, Copy)]
pub(crate) struct Files<'a> {
    pub tree: &'a Tree,
    pub mounts: &'a MountMap,
}

/// Where a path leads.
#[derive(Default)]
pub(crate) struct Resolved {
    /// The path without links, or `None` if it leaves the volume.
    pub path: Option<PathBuf>,
    /// What is there, if anything.
    pub file: Option<Attr>,
    /// The symbolic links on the way.
    pub links: Vec<PathBuf>,
}

impl Files<'_> {
    /// Looks up a path without following links.
    pub(super) fn find(&self, path: &Path) -> Result<Option<Attr>> {
        unless_absent(self.tree.resolve(path))
    }

    /// Returns a page of a directory's entries. One that has been removed has none.
    pub(super) fn entries(&self, dir: FileId, after: u64, limit: usize) -> Result<Vec<(u64, Dentry)>> {
        let entries = match self.tree.tracking(dir) {
            Some(tracked) => tracked.entries(dir, limit),
            None => self.tree.fs().local_entries(dir, after, limit),
        };
        Ok(unless_absent(entries.map_err(Error::from))?.unwrap_or_default())
    }

    /// Follows the links of a path.
    pub(super) fn resolve(&self, path: &Path) -> Result<Resolved> {
        self.resolve_from(Path::new("/"), path.strip_prefix("/").unwrap_or(path))
    }

    /// Follows a path that a file holds: a relative one from `dir`, and an absolute one through the mount points.
    pub(super) fn resolve_from(&self, dir: &Path, named: &Path) -> Result<Resolved> {
        let mut links = Vec::new();
        let mut at = dir.to_owned();
        // The names to follow, last first.
        let mut rest: Vec<OsString> = Vec::new();
        let mut next = Some(named.to_owned());
        loop {
            if let Some(mut path) = next.take() {
                if path.is_absolute() {
                    let Some(inside) = self.enter_volume(&path)? else {
                        return Ok(Resolved { links, ..Resolved::default() });
                    };
                    path = inside;
                    at = "/".into();
                }
                let parts =
                    path.components().filter(|part| matches!(part, Component::Normal(_) | Component::ParentDir));
                rest.extend(parts.rev().map(|part| part.as_os_str().to_owned()));
            }
            let Some(name) = rest.pop() else { return Ok(Resolved { file: self.find(&at)?, path: Some(at), links }) };
            if name == ".." {
                at = self.tree.host_path(at);
                if !at.pop() {
                    return Ok(Resolved { links, ..Resolved::default() });
                }
                at = self.tree.view_path(at);
                continue;
            }
            at = self.tree.view_path(self.tree.host_path(at).join(name));
            if let Some(link) = self.find(&at)?.filter(|found| found.inode.kind == FileKind::Symlink)
                && links.len() < MAX_LINKS
            {
                let tracked = self.tree.tracking(link.node);
                let target = tracked.map_or_else(|| self.tree.fs().readlink(link.node), |it| it.read_link(link.node));
                let target = unless_absent(target.map_err(Error::from))?;
                next = target.map(|target| OsStr::from_bytes(&target).into());
                links.push(at.clone());
                at.pop();
            }
        }
    }

    /// Translates an absolute path of the host.
    fn enter_volume(&self, path: &Path) -> Result<Option<PathBuf>> {
        let start: PathBuf = path.components().take_while(|part| *part != Component::ParentDir).collect();
        let of_server = self.mounts.of_server.as_deref().filter(|own| own.to_volume(&start).is_ok());
        let mounts = of_server.unwrap_or(self.mounts);
        let Ok(inside) = mounts.to_volume(&start) else { return Ok(None) };
        if let Some(tracked) = self.tree.tracked() {
            return Ok(self.tree.view_path(inside).starts_with(self.tree.path(tracked.root)?).then(|| path.to_owned()));
        }
        // The paths of a server's client start at the root, which does not tell where that is mounted.
        let is_unmapped = mounts.mount_of(&inside).is_some_and(|(point, _)| point == Path::new("/"));
        if is_unmapped && self.find(&mounts.to_volume(&start.components().take(2).collect::<PathBuf>())?)?.is_none() {
            return Ok(None);
        }
        Ok(Some(inside.components().chain(path.components().skip(start.components().count())).collect()))
    }

    /// Returns the content of a regular file. Fails if that is longer than `max_bytes`.
    pub(super) fn read(&self, found: &Resolved, max_bytes: u64) -> Result<Option<Vec<u8>>> {
        let Some((path, Attr { node, inode })) = found.path.as_ref().zip(found.file) else { return Ok(None) };
        if inode.kind != FileKind::Regular {
            return Ok(None);
        }
        if inode.size > max_bytes {
            return Err(refused!(
                LimitExceeded,
                "cannot check {}: it is longer than {} MiB",
                self.mounts.text(path),
                max_bytes >> 20
            ));
        }
        let mut bytes = vec![0; inode.size as usize];
        let len = match self.tree.tracking(node) {
            Some(tracked) => tracked.read(node, &mut bytes)?,
            None => self.tree.fs().read_from(&*self.tree.zone(node.zone())?, node.ino(), 0, &mut bytes)?,
        };
        bytes.truncate(len);
        Ok(Some(bytes))
    }
}

fn unless_absent<T>(result: Result<T>) -> Result<Option<T>> {
    use KernelError::{AccessDenied, Invalid, NameTooLong, NotDirectory, NotFound, Remote, Stale};
    match result {
        Err(Error::Volume(NotFound | NotDirectory | NameTooLong | Invalid | Remote | Stale | AccessDenied)) => Ok(None),
        result => result.map(Some),
    }
}
