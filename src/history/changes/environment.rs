//! Finds the live files in and above the directory of a snapshot or branch, whose ignore rules apply to it.

use std::sync::Arc;

use nexus_kernel::{Ino, Result};

use crate::SnapshotManager;
use crate::catalog::Timeline;
use crate::changes::path;
use crate::changes::view::View;
use crate::rules::ignore::{Environment, Layer};

/// Returns the zone around the directory `home`, which was once at `path`, with the branches that lead to it in the places
/// of their own directories.
pub(super) fn around(manager: &SnapshotManager, timeline: &Timeline, home: Ino, path: &[u8]) -> Result<Environment> {
    let mut tree = Environment::default();
    let mut next = Some((timeline.clone(), manager.catalog.place(timeline, home, path)?));
    while let Some((timeline, place)) = next.take() {
        let dir = place.path.as_os_str().as_encoded_bytes();
        tree.top = path::join(dir, &tree.top);
        tree.layers.iter_mut().for_each(|inner| inner.dir = path::join(dir, &inner.dir));
        let fs = manager.catalog.engine.fs.clone();
        let files = Arc::new(View::new(fs, timeline.zone.clone(), timeline.top));
        tree.layers.push(Layer { dir: Vec::new(), files });
        if let Some((record, _)) = &timeline.branch
            && let Some((parent, base)) = manager.base_of(record)?
        {
            let place = manager.catalog.place(&parent, base.home, &base.path)?;
            next = Some((parent, place));
        }
    }
    Ok(tree)
}
