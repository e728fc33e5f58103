//! Path resolution, as path_resolution(7) describes it, confined to a root directory.

use bytes::Bytes;

use super::{FileSystem, RequestContext};
use crate::error::{Error, Result};
use crate::fs::Attr;
use crate::ids::FileId;
use crate::model::FileKind;

/// Most symbolic links in one resolution, as in Linux.
const MAX_LINKS: usize = 40;
/// `PATH_MAX`, without the terminating NUL.
const MAX_PATH_BYTES: usize = 4095;

/// Which symbolic links a walk follows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Follow {
    /// All of them, like stat(2).
    All,
    /// All but the last component, like lstat(2).
    ExceptLast,
    /// None: a link before the last component fails with [`Error::NotDirectory`].
    Never,
}

/// A file that a walk has found. It holds a reference to the file until it is dropped.
pub struct Resolved<'a> {
    fs: &'a dyn FileSystem,
    /// The file's attributes when it was found.
    pub attr: Attr,
}

impl<'a> Resolved<'a> {
    /// Looks up one name.
    pub fn lookup(fs: &'a dyn FileSystem, ctx: &RequestContext, dir: FileId, name: &[u8]) -> Result<Resolved<'a>> {
        Ok(Resolved { fs, attr: fs.lookup(ctx, dir, name)? })
    }

    /// The file's id.
    pub fn id(&self) -> FileId {
        self.attr.node
    }
}

impl Drop for Resolved<'_> {
    fn drop(&mut self) {
        self.fs.forget(self.attr.node, 1);
    }
}

/// Resolves `path` from `root`. As after chroot(2), neither `..` nor an absolute link leads above `root`.
pub fn walk<'a>(
    fs: &'a dyn FileSystem,
    ctx: &RequestContext,
    root: FileId,
    path: &[u8],
    follow: Follow,
) -> Result<Resolved<'a>> {
    check(path)?;
    let mut current = Resolved::lookup(fs, ctx, root, b".")?;
    // `..` retraces the walk instead of asking the file system, so a concurrent rename cannot lead it out of `root`.
    let mut ancestors: Vec<Resolved<'a>> = Vec::new();
    let (mut pending, mut links) = (Vec::new(), 0);
    push_components(&mut pending, &Bytes::copy_from_slice(path));
    while let Some(name) = pending.pop() {
        if !current.attr.inode.is_dir() {
            return Err(Error::NotDirectory);
        }
        if name == "." || name == ".." {
            // These need search permission too.
            Resolved::lookup(fs, ctx, current.id(), b".")?;
            if let Some(parent) = ancestors.pop_if(|_| name == "..") {
                current = parent;
            }
            continue;
        }
        let found = Resolved::lookup(fs, ctx, current.id(), &name)?;
        let follows = follow == Follow::All || follow == Follow::ExceptLast && !pending.is_empty();
        if found.attr.inode.kind != FileKind::Symlink || !follows {
            ancestors.push(std::mem::replace(&mut current, found));
            continue;
        }
        links += 1;
        if links > MAX_LINKS {
            return Err(Error::LinkLoop);
        }
        let target = fs.readlink(ctx, found.id())?;
        if target.starts_with(b"/")
            && let Some(root) = ancestors.drain(..).next()
        {
            current = root;
        }
        push_components(&mut pending, &target);
    }
    Ok(current)
}

/// Resolves all of `path` but its last component, and returns the directory and that name: the first step of a call
/// that creates or removes a name. Fails with [`Error::Invalid`] if the path ends in `.` or `..`, or is the root.
pub fn walk_to_parent<'a, 'p>(
    fs: &'a dyn FileSystem,
    ctx: &RequestContext,
    root: FileId,
    path: &'p [u8],
) -> Result<(Resolved<'a>, &'p [u8])> {
    check(path)?;
    let (dir, name) = split_last_name(path)?;
    Ok((walk(fs, ctx, root, if dir.is_empty() { b"." } else { dir }, Follow::All)?, name))
}

/// Splits a path before its last name, and drops trailing slashes. Fails if it ends in `.` or `..`, or is the root.
fn split_last_name(path: &[u8]) -> Result<(&[u8], &[u8])> {
    let end = path.iter().rposition(|byte| *byte != b'/').map_or(0, |last| last + 1);
    let (path, _) = path.split_at(end);
    let (dir, name) = path.split_at(path.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1));
    if matches!(name, b"" | b"." | b"..") {
        return Err(Error::Invalid);
    }
    Ok((dir, name))
}

fn check(path: &[u8]) -> Result<()> {
    match path.len() {
        0 => Err(Error::NotFound),
        len if len > MAX_PATH_BYTES => Err(Error::NameTooLong),
        _ if path.contains(&0) => Err(Error::Invalid),
        _ => Ok(()),
    }
}

/// Pushes the components of `path` so that the first is popped first. A trailing slash counts as `/.`.
fn push_components(pending: &mut Vec<Bytes>, path: &Bytes) {
    if path.ends_with(b"/") {
        pending.push(Bytes::from_static(b"."));
    }
    pending.extend(path.rsplit(|byte| *byte == b'/').filter(|name| !name.is_empty()).map(|name| path.slice_ref(name)));
}
