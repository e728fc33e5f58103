//! [`LiveTree`]: the live files in and above the directory of a snapshot or branch.

use nexus_kernel::{Ino, Result};

use crate::SnapshotManager;
use crate::catalog::Timeline;
use crate::changes::path;
use crate::changes::view::View;

/// A zone, with the branches that lead to a directory in the places of their own directories. Paths start at the zone's
/// root, where git too stops looking for a repository. The default has no files.
#[derive(Default)]
pub struct LiveTree {
    /// The path of the directory.
    pub top: Vec<u8>,
    /// The snapshot that a branch started from, if it is the branch that is compared.
    pub start: Option<View>,
    /// The branches and the zone, innermost first, each with its path.
    layers: Vec<(Vec<u8>, View)>,
}

impl LiveTree {
    /// Finds the directory `home` of a zone or branch, which was once at `path`.
    pub fn around(manager: &SnapshotManager, timeline: &Timeline, home: Ino, path: &[u8]) -> Result<LiveTree> {
        let mut tree = LiveTree::default();
        let mut next = Some((timeline.clone(), manager.catalog.place(timeline, home, path)?));
        while let Some((timeline, place)) = next.take() {
            let dir = place.path.as_os_str().as_encoded_bytes();
            tree.top = path::join(dir, &tree.top);
            tree.layers.iter_mut().for_each(|(inner, _)| *inner = path::join(dir, inner));
            let fs = manager.catalog.engine.fs.clone();
            tree.layers
                .push((Vec::new(), View { fs, zone: timeline.zone.clone(), root: timeline.top, is_empty: false }));
            if let Some((record, _)) = &timeline.branch
                && let Some((parent, base)) = manager.base_of(record)?
            {
                let place = manager.catalog.place(&parent, base.home, &base.path)?;
                next = Some((parent, place));
            }
        }
        Ok(tree)
    }

    /// Returns the view that has a path, and the rest of the path.
    pub fn locate<'a>(&self, path: &'a [u8]) -> Option<(&View, &'a [u8])> {
        self.layers.iter().find_map(|(dir, view)| Some((view, path::below(path, dir)?)))
    }
}
