//! The list of files that lack content since a restore. The volume is not healthy while any of them is left as it is.
//!
//! Each line of `lost-files` in the data directory has a zone's id, an inode number and a path, separated by tabs.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use nexus_kernel::model::{self, Extent, keys};
use nexus_kernel::query::scan::pages;
use nexus_kernel::{BlobId, Ino, Result, Table, Zone};

use crate::volume::data_dir::id_text;
use crate::volume::engine::Engine;
use crate::volume::health::{Condition, ConditionKind};

/// The number of files that the condition names.
const MAX_NAMED: usize = 3;

/// The path of the list in the data directory `data`.
pub fn path(data: &Path) -> PathBuf {
    data.join("lost-files")
}

/// Reports the listed files that still lack content, and removes the list when there are none.
pub(in crate::volume) fn condition(engine: &Engine) -> Option<Condition> {
    let path = path(engine.path());
    let list = BufReader::new(File::open(&path).ok()?);
    let zones = engine.fs.router().zones();
    let mut named = Vec::new();
    for line in list.lines() {
        let line = line.ok()?;
        let mut fields = line.splitn(3, '\t');
        let (Some(id), Some(Ok(ino)), Some(file)) = (fields.next(), fields.next().map(str::parse), fields.next())
        else {
            continue;
        };
        let Some((_, zone)) = zones.iter().find(|(_, zone)| id_text(&zone.info().id) == id) else { continue };
        if is_lost(&**zone, Ino(ino)).unwrap_or(true) {
            named.push(file.to_owned());
        }
        if named.len() == MAX_NAMED {
            break;
        }
    }
    if named.is_empty() {
        // A zone that has failed to open holds everything, and may have some of the files.
        if !engine.zones.holds_everything() && !engine.fs.is_read_only() {
            let _ = std::fs::remove_file(&path);
        }
        return None;
    }
    let message = format!(
        "files lack content since the restore, and reading it fails, such as {}: replace or delete the files that {} lists",
        named.join(", "),
        path.display()
    );
    Some(Condition::new(ConditionKind::ContentMissing, message))
}

fn is_lost(zone: &dyn Zone, ino: Ino) -> Result<bool> {
    Ok(zone.inode(ino)?.is_some_and(|inode| inode.nlink > 0) && !with_lost_content(zone, ino.0, ino.0 + 1)?.is_empty())
}

/// The inodes from `first` to before `end` that have a lost extent.
fn with_lost_content(zone: &dyn Zone, first: u64, end: u64) -> Result<BTreeSet<Ino>> {
    let mut found = BTreeSet::new();
    pages(zone, Table::Extent, first, end, &mut |key, value| {
        let (ino, _) = keys::parse_pair(key)?;
        if ino < end && model::decode::<Extent>("extent", value)?.blob == BlobId::LOST {
            found.insert(Ino(ino));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

pub(in crate::volume) use survey::*;

/// Finds the files after a restore.
mod survey {
    use std::collections::HashMap;

    use nexus_kernel::ZoneIndex;
    use nexus_kernel::model::FileKind;
    use nexus_kernel::query::tree::{Next, walk_zone};
    use nexus_kernel::util::text::Printable;

    use super::*;
    use crate::volume::atomic_file::write_atomically;

    /// A name of a file that lacks content.
    pub struct LostFile {
        pub zone: ZoneIndex,
        /// Its path from the volume's root, for messages.
        pub path: String,
    }

    /// Finds the files with lost content in all zones, and writes the list.
    pub fn record(engine: &Engine) -> Result<Vec<LostFile>> {
        let places = mount_points(engine)?;
        let mut files = Vec::new();
        let mut list = String::new();
        for (index, zone) in engine.fs.router().zones() {
            let id = id_text(&zone.info().id);
            let place = places.get(&zone.info().id).cloned().unwrap_or_else(|| format!("(zone {id})"));
            for (ino, path) in paths_of(&*zone, &with_lost_content(&*zone, 0, u64::MAX)?)? {
                let path = format!("{place}{path}");
                list.push_str(&format!("{id}\t{}\t{path}\n", ino.0));
                files.push(LostFile { zone: index, path });
            }
        }
        if !files.is_empty() {
            write_atomically(&path(engine.path()), list.as_bytes())?;
        }
        Ok(files)
    }

    /// One path from the volume's root for each zone that has any, by the zones' ids.
    pub fn mount_points(engine: &Engine) -> Result<HashMap<[u8; 16], String>> {
        let zones = engine.fs.router().zones();
        let mut places = HashMap::from([(engine.root.info().id, String::new())]);
        let mut pending = vec![(ZoneIndex(0), String::new())];
        while let Some((index, top)) = pending.pop() {
            for mount in engine.fs.zone_mounts(index)? {
                let id = mount.target.zone;
                if let Some((inner, _)) = zones.iter().find(|(_, zone)| zone.info().id == id)
                    && !places.contains_key(&id)
                {
                    let place = format!("{top}/{}", Printable(&mount.path.join(&b'/')));
                    places.insert(id, place.clone());
                    pending.push((*inner, place));
                }
            }
        }
        Ok(places)
    }

    /// Returns all paths of these files from their zone's root, sorted and printable.
    pub fn paths_of(zone: &dyn Zone, files: &BTreeSet<Ino>) -> Result<Vec<(Ino, String)>> {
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
            Ok(Next::Continue)
        })?;
        found.sort_by(|one, other| one.1.cmp(&other.1));
        Ok(found)
    }
}
