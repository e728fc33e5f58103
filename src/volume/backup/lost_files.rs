//! The list of files that lack content since a restore or repair. The volume is not healthy while any is left as it is.
//!
//! Each line of `lost-files` in the data directory has a zone's id, an inode number and a path, separated by tabs.

use std::collections::BTreeSet;
use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use nexus_kernel::model::{self, Extent, keys};
use nexus_kernel::query::scan::pages;
use nexus_kernel::util::state_file;
use nexus_kernel::{BlobId, Error, Ino, Result, Table, Zone};

pub(in crate::volume) use crate::volume::affected::paths_of;
use crate::volume::atomic_file::write_atomically;
use crate::volume::data_dir::id_text;
use crate::volume::engine::Engine;
use crate::volume::health::{Condition, ConditionKind};

/// The number of files that the condition names.
const MAX_NAMED: usize = 3;

/// The path of the list in the data directory `data`.
pub fn path(data: &Path) -> PathBuf {
    data.join("lost-files")
}

/// A line of the list.
struct Entry {
    zone: String,
    ino: Ino,
    path: String,
}

impl Entry {
    fn parse(line: &str) -> Option<Entry> {
        let (zone, rest) = line.split_once('\t')?;
        let (ino, path) = rest.split_once('\t')?;
        Some(Entry { zone: zone.to_owned(), ino: Ino(ino.parse().ok()?), path: path.to_owned() })
    }
}

fn read(path: &Path) -> io::Result<Option<Vec<Entry>>> {
    state_file::read_text(path, |text| text.lines().map(Entry::parse).collect())
}

/// Lists the files that lack content in the volume's own zone, and keeps the entries of other zones.
pub(in crate::volume) fn record_own(engine: &Engine) -> Result<()> {
    let file = path(engine.path());
    let own = id_text(&engine.root.info().id);
    let mut entries = read(&file).map_err(|error| Error::Io(error.to_string()))?.unwrap_or_default();
    entries.retain(|entry| entry.zone != own);
    for (ino, path) in paths_of(&*engine.root, &with_lost_content(&*engine.root, 0, u64::MAX)?)? {
        entries.push(Entry { zone: own.clone(), ino, path });
    }
    let lines: Vec<_> =
        entries.iter().map(|Entry { zone, ino, path }| format!("{zone}\t{}\t{path}\n", ino.0)).collect();
    write_atomically(&file, lines.concat().as_bytes())
}

/// Reports the listed files that still lack content, and removes the list when there are none.
pub(in crate::volume) fn condition(engine: &Engine) -> Option<Condition> {
    let path = path(engine.path());
    let list = match read(&path) {
        Ok(list) => list?,
        Err(error) => return Some(Condition::unreadable(&error, "it lists files that lack content")),
    };
    let zones = engine.fs.router().zones();
    let mut named = Vec::new();
    for entry in list {
        let Some((_, zone)) = zones.iter().find(|(_, zone)| id_text(&zone.info().id) == entry.zone) else { continue };
        if is_lost(&**zone, entry.ino).unwrap_or(true) {
            named.push(entry.path);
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
        "files lack content since a restore or repair, and reading it fails, such as {}: replace or delete the files that {} lists",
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
    use nexus_kernel::util::text::Printable;

    use super::*;

    /// A name of a file that lacks content.
    pub(crate) struct LostFile {
        pub zone: ZoneIndex,
        /// Its path from the volume's root, for messages.
        pub path: String,
    }

    /// Finds the files with lost content in all zones, and writes the list.
    pub(crate) fn record(engine: &Engine) -> Result<Vec<LostFile>> {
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
    pub(crate) fn mount_points(engine: &Engine) -> Result<HashMap<[u8; 16], String>> {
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
}
