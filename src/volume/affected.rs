//! Names the files of a zone whose content is damaged or missing on this node.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::time::Instant;

use nexus_content::SegmentStore;
use nexus_content::integrity::{blob_range, extents_within};
use nexus_kernel::model::FileKind;
use nexus_kernel::query::tree::{Next, walk_zone};
use nexus_kernel::util::text::Printable;
use nexus_kernel::{BlobId, ContentStore, Ino, Result, Zone};
use rustix::fs::{SeekFrom, seek};

use crate::volume::data_dir::Layout;

/// The inode number of content that only snapshots and branches have.
pub(super) const HISTORY: Ino = Ino(0);

/// The files with content in the known damage of some blobs.
#[derive(Default)]
pub(crate) struct AffectedFiles {
    pub all: BTreeSet<Ino>,
    /// Those that need bytes which the cache lacks too.
    pub uncached: BTreeSet<Ino>,
}

impl AffectedFiles {
    /// Looks at the cache's files, since a volume that is checked or repaired opens no cache.
    pub(super) fn find(
        zone: &dyn Zone,
        content: &SegmentStore,
        layout: &Layout,
        blobs: &[BlobId],
    ) -> Result<AffectedFiles> {
        let mut files = AffectedFiles::default();
        for blob in blobs {
            let cached = File::open(layout.cache_of(blob.store()).join(format!("{:016x}", blob.0)));
            for extent in extents_within(zone, *blob, &content.damaged_ranges(*blob).into_iter().collect())? {
                let range = blob_range(&extent);
                let has_range =
                    |file: &File| seek(file, SeekFrom::Hole(range.start)).is_ok_and(|hole| hole >= range.end);
                files.all.insert(extent.ino);
                if !cached.as_ref().is_ok_and(has_range) {
                    files.uncached.insert(extent.ino);
                }
            }
        }
        Ok(files)
    }
}

/// Names files by their paths, as far as those are found before `deadline`.
pub(super) fn names(zone: &dyn Zone, files: &BTreeSet<Ino>, deadline: Option<Instant>) -> Result<Vec<String>> {
    let mut names: Vec<_> = paths_until(zone, files, deadline)?.into_iter().map(|(_, path)| path).collect();
    if files.contains(&HISTORY) {
        names.push("files in snapshots or branches".to_owned());
    }
    Ok(names)
}

/// Returns all paths of these files from their zone's root, sorted and printable.
pub(crate) fn paths_of(zone: &dyn Zone, files: &BTreeSet<Ino>) -> Result<Vec<(Ino, String)>> {
    paths_until(zone, files, None)
}

fn paths_until(zone: &dyn Zone, files: &BTreeSet<Ino>, deadline: Option<Instant>) -> Result<Vec<(Ino, String)>> {
    let mut found = Vec::new();
    if files.is_empty() {
        return Ok(found);
    }
    let mut dirs = HashMap::from([(Ino::ROOT, String::new())]);
    walk_zone(zone, Ino::ROOT, |entry| {
        let ino = entry.dentry.ino;
        let is_dir = entry.dentry.kind == FileKind::Directory;
        if is_dir || files.contains(&ino) {
            let parent = dirs.get(&entry.parent).map_or("", String::as_str);
            let path = format!("{parent}/{}", Printable(&entry.dentry.name));
            if is_dir {
                dirs.insert(ino, path);
            } else {
                found.push((ino, path));
            }
        }
        Ok(if deadline.is_some_and(|deadline| Instant::now() >= deadline) { Next::Stop } else { Next::Continue })
    })?;
    found.sort_by(|one, other| one.1.cmp(&other.1));
    Ok(found)
}
