//! [`Edit`]: a change from outside a view, and what the programs that watch the view may learn of it.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use nexus_kernel::FileId;
use nexus_kernel::fs::Attr;

use super::session::ViewSession;
use crate::error::Error;

/// A name in a directory.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct EntryName {
    pub dir: FileId,
    pub name: Bytes,
}

/// What has happened to a name. The sum of several changes is the greatest of them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum EditKind {
    /// Its file has other content or attributes.
    Modified,
    /// It did not exist before.
    Created,
    /// It may have existed, and now leads to another file or to none.
    Replaced,
}

/// A change of one name.
#[derive(Clone, Debug)]
pub struct Edit {
    pub entry: EntryName,
    pub kind: EditKind,
    /// The file that has lost the name, if it has an id.
    pub previous: Option<FileId>,
    pub was_dir: bool,
    /// Where its file has come from, if that is known.
    pub renamed_from: Option<EntryName>,
}

/// A name that a view shows, or would show if it existed.
pub struct ShownName {
    /// From the directory that is mounted.
    pub path: PathBuf,
    pub file: Option<Attr>,
}

/// Tells which names a view shows. It records no denial.
pub struct ViewNames(pub(super) Arc<ViewSession>);

impl ViewNames {
    /// Returns `None` if the name is hidden, or is not below `root`.
    pub fn find(&self, root: FileId, entry: &EntryName) -> Option<ShownName> {
        let view = self.0.viewpoint().ok()?;
        let dir = view.directory(entry.dir).ok()?;
        let file = match view.tree().child(entry.dir, &entry.name) {
            Err(Error::Volume(nexus_kernel::Error::NotFound)) => None,
            found => Some(found.ok()?),
        };
        let place = match file {
            Some(file) => view.existing(&dir, entry.name.clone(), file.node).ok()?,
            None => view.entry(&dir, entry.name.clone(), None).ok()?,
        };
        let path = place.path().strip_prefix(view.directory(root).ok()?.path()).ok()?.to_owned();
        place.standing.rights.read.then_some(ShownName { path, file })
    }

    /// Whether the view showed a name before an edit. Rules can follow a file, or match another of its names.
    pub fn showed(&self, edit: &Edit) -> bool {
        let Edit { entry, previous, .. } = edit;
        let Ok(view) = self.0.viewpoint() else { return false };
        let place = view.directory(entry.dir).and_then(|dir| view.entry(&dir, entry.name.clone(), *previous));
        let Ok(place) = place else { return false };
        let may_have_been_hidden = match previous {
            Some(file) => view.rights(*file).is_ok_and(|rights| !rights.read),
            // The content that decided is gone.
            None => place.standing.rules.marks.is_inspected,
        };
        place.standing.rights.read && !may_have_been_hidden
    }

    /// One name of a file, which may be hidden.
    pub fn name_of(&self, file: FileId) -> Option<EntryName> {
        let place = self.0.viewpoint().ok()?.locate(file).ok()?;
        Some(EntryName { dir: place.parent.as_ref()?.id, name: place.name.clone() })
    }
}
