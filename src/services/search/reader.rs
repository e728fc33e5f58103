//! [`Reader`]: reads the text of files, directly or through a view.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use nexus_kernel::fs::Attr;
use nexus_kernel::model::FileKind;
use nexus_kernel::vfs::{Follow, OpenFlags, walk};
use nexus_kernel::{Error as KernelError, FileId, FileSystem, RequestContext};

use super::store::File;
use super::text;
use crate::error::{Error, Result};
use crate::namespaces::View;
use crate::tree::Tree;

const MAX_FILE_BYTES: u64 = 1 << 20;

pub(crate) enum Reader {
    /// Checks no rights, and leaves no event.
    Direct,
    View(Arc<dyn FileSystem>, FileId),
}

impl Reader {
    pub(super) fn through(view: &View, tree: &Tree) -> Result<Reader> {
        view.wrap(view.base(tree.fs()), Path::new("/")).map(|(fs, root)| Reader::View(fs, root))
    }

    /// Returns the text of a file that was found at `path`, or `None` if it is binary, too large, gone or forbidden.
    pub(super) fn text(&self, tree: &Tree, path: &Path, file: &Attr) -> Result<Option<String>> {
        if file.inode.size > MAX_FILE_BYTES {
            return Ok(None);
        }
        let (ctx, node, mut bytes) = (&RequestContext::ROOT, file.node, vec![0; file.inode.size as usize]);
        let mut read = || match self {
            Reader::Direct => tree.fs().read_from(&*tree.fs().router().zone(node.zone())?, node.ino(), 0, &mut bytes),
            Reader::View(fs, root) => {
                let found = walk(&**fs, ctx, *root, path.as_os_str().as_bytes(), Follow::Never)?;
                if found.id() != node {
                    return Err(KernelError::Stale);
                }
                let handle = fs.open(ctx, node, OpenFlags::READ)?.handle;
                let read = fs.read(ctx, node, handle, 0, &mut bytes);
                fs.release(ctx, node, handle).and(read)
            }
        };
        Ok(existing(read().map_err(Error::Volume))?.and_then(|len| text::decode(bytes.get(..len)?)))
    }

    /// Returns the text of an indexed file, if it still is at `path`. One with lost content has none.
    pub(super) fn indexed_text(&self, tree: &Tree, path: &Path, file: &File) -> Result<Option<String>> {
        match still_at(tree, path, file)?.map_or(Ok(None), |found| self.text(tree, path, &found)) {
            Err(error) if is_damage(&error) => Ok(None),
            text => text,
        }
    }
}

/// Returns an indexed file, unless it has left `path`.
pub(super) fn still_at(tree: &Tree, path: &Path, file: &File) -> Result<Option<Attr>> {
    let is_it = |found: &Attr| tree.key(found.node).is_ok_and(|key| key.to_string() == file.inode);
    Ok(existing(tree.resolve(path))?.filter(|found| found.inode.kind == FileKind::Regular && is_it(found)))
}

/// Turns the errors that mean that there is no such file for the reader into `None`.
pub(super) fn existing<T>(result: Result<T>) -> Result<Option<T>> {
    use KernelError::*;
    match result {
        Err(Error::Volume(NotFound | Stale | NotDirectory | NameTooLong | Remote | AccessDenied | NotPermitted)) => {
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// Whether reading the file again would not help.
pub(super) fn is_damage(error: &Error) -> bool {
    matches!(error, Error::Volume(KernelError::Io(_) | KernelError::Corrupt(_)))
}
