//! Finds the paths of the files in events, which FUSE names only by number.
//!
//! Most names come from earlier lookups. For a file that Linux had cached before the watch began, the sources are the
//! zone's name index if it has one, a bounded search of its directories, and the caller's open files.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_kernel::model::{Dentry, keys};
use nexus_kernel::query::history::read;
use nexus_kernel::query::names::names_of;
use nexus_kernel::router::View;
use nexus_kernel::util::text::Printable;
use nexus_kernel::{FileId, Ino, NexusFs, Result, Table};

use super::Event;

/// The longest path that is reported, after escaping.
const MAX_PATH_BYTES: usize = 512;
/// The most files that are remembered.
const MAX_NAMES: usize = 65_536;
/// How long names are remembered. Other nodes, clients and merges rename files without an event.
const NAME_TTL: Duration = Duration::from_secs(10);
/// The directory entries that may be searched in that time.
const SEARCH_ENTRIES: usize = 500_000;
/// The most entries that are searched for one file.
const SEARCH_ENTRIES_PER_FILE: usize = 100_000;
/// The entries in one read transaction, for which writers may have to wait.
const SEARCH_STEP: usize = 256;
/// The descriptors that may be examined while names are remembered.
const SEARCH_DESCRIPTORS: usize = 20_000;

/// A directory, and a name in it.
type Link = (FileId, Bytes);

#[derive(Clone)]
enum Place {
    Link(Link),
    /// The whole path, as a process has opened it.
    Path(Bytes),
    /// The root of a zone, which is mounted on this directory.
    MountedOn(FileId),
    Unknown,
}

pub(super) struct Paths {
    fs: Arc<NexusFs>,
    places: HashMap<FileId, Place>,
    files: HashMap<Link, FileId>,
    since: Instant,
    entries_left: usize,
    descriptors_left: usize,
}

impl Paths {
    pub(super) fn new(fs: Arc<NexusFs>) -> Paths {
        let (places, files, since) = (HashMap::new(), HashMap::new(), Instant::now());
        Paths { fs, places, files, since, entries_left: SEARCH_ENTRIES, descriptors_left: SEARCH_DESCRIPTORS }
    }

    /// Forgets all names.
    pub(super) fn clear(&mut self) {
        self.places.clear();
        self.files.clear();
    }

    /// The path of `file`, or of `name` in it, in the mount that `event` came through.
    pub(super) fn path(&mut self, event: &Event, mut file: FileId, name: Option<&[u8]>) -> String {
        if self.since.elapsed() > NAME_TTL {
            *self = Paths::new(self.fs.clone());
        } else if self.places.len().max(self.files.len()) > MAX_NAMES {
            self.clear();
        }
        let mut parts = Vec::from_iter(name.map(Bytes::copy_from_slice));
        // More steps would be cut off anyway, and stale names can form a cycle.
        for _ in 0..MAX_PATH_BYTES {
            let start = match (file != event.origin.root).then(|| self.place(event, file)) {
                Some(Place::Link((dir, name))) => {
                    parts.push(name);
                    file = dir;
                    continue;
                }
                Some(Place::MountedOn(dir)) => {
                    file = dir;
                    continue;
                }
                Some(Place::Path(path)) => path,
                Some(Place::Unknown) => format!("(inode {file})").into(),
                None => Bytes::copy_from_slice(event.origin.target.as_os_str().as_bytes()),
            };
            parts.push(start);
            break;
        }
        parts.reverse();
        shorten(Printable(&parts.join(&b'/')).to_string())
    }

    /// Notes what an event shows about names.
    pub(super) fn learn(&mut self, event: &Event) {
        let Some(name) = event.name.as_deref().filter(|_| event.outcome.error.is_none()) else { return };
        // The helper process looks files up by aliases.
        if name == b"." || name == b".." || name.starts_with(b".nexus-") {
            return;
        }
        let link = (event.file, Bytes::copy_from_slice(name));
        match (event.found, &event.to) {
            (Some(file), _) => self.remember(file, link),
            (None, Some((dir, name))) => {
                let to = (*dir, Bytes::copy_from_slice(name));
                // It was replaced or exchanged.
                if let Some(other) = self.files.remove(&to) {
                    self.places.remove(&other);
                }
                if let Some(file) = self.files.remove(&link) {
                    self.remember(file, to);
                }
            }
            // A removed file keeps its last name, since it may still be open.
            (None, None) => drop(self.files.remove(&link)),
        }
    }

    fn remember(&mut self, file: FileId, link: Link) {
        self.files.insert(link.clone(), file);
        self.places.insert(file, Place::Link(link));
    }

    fn place(&mut self, event: &Event, file: FileId) -> Place {
        if let Some(place) = self.places.get(&file) {
            return place.clone();
        }
        let place = self.find_in_zone(file).ok().flatten().or_else(|| {
            let pid = (!event.origin.is_sandboxed).then_some(event.process.pid)?;
            open_path(pid, file, &event.origin.target, &mut self.descriptors_left).map(Place::Path)
        });
        let place = place.unwrap_or(Place::Unknown);
        match &place {
            Place::Link(link) => self.remember(file, link.clone()),
            _ => drop(self.places.insert(file, place.clone())),
        }
        place
    }

    fn find_in_zone(&mut self, file: FileId) -> Result<Option<Place>> {
        // The path of a file in a snapshot depends on the `.snapshots` directory through which it was reached.
        if matches!(self.fs.router().view(file.zone()), Some(View::Snapshot(..) | View::SnapshotLists(_))) {
            return Ok(None);
        }
        let (zone, ino) = self.fs.router().resolve(file)?;
        if ino == Ino::ROOT {
            let all = self.fs.router().zones().into_iter();
            let mut mounts = all.flat_map(|(index, _)| self.fs.zone_mounts(index).unwrap_or_default());
            return Ok(mounts.find(|mount| mount.target.zone == zone.info().id).map(|at| Place::MountedOn(at.node)));
        }
        let (inode, indexed) = read(&*zone, |state| Ok((state.inode(ino)?, names_of(state, ino)?.pop())))?;
        let in_zone = |ino| FileId::new(file.zone(), ino);
        let ranges = match (inode, indexed) {
            (_, Some(found)) => return Ok(Some(Place::Link((in_zone(found.parent), found.name)))),
            (Some(inode), None) if inode.is_dir() => vec![keys::prefix(inode.parent.0)],
            // A file is usually a little younger than its directory, so the search goes backwards from its number.
            (Some(inode), None) if inode.nlink > 0 => {
                vec![(keys::pair(0, 0), keys::pair(ino.0, 0)), (keys::pair(ino.0, 0), keys::pair(u64::MAX, 0))]
            }
            _ => return Ok(None),
        };
        let stop_at = self.entries_left.saturating_sub(SEARCH_ENTRIES_PER_FILE);
        for (start, mut end) in ranges {
            while self.entries_left > stop_at {
                let entries = read(&*zone, |state| {
                    let mut entries = Vec::new();
                    state.scan_back(Table::Dentry, &start, &end, &mut |key, value| {
                        entries.push((keys::parse_pair(key), Bytes::copy_from_slice(value)));
                        if entries.len() < SEARCH_STEP { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
                    })?;
                    Ok(entries)
                })?;
                self.entries_left = self.entries_left.saturating_sub(entries.len());
                let mut links = HashMap::new();
                for (key, value) in entries {
                    let ((dir, position), entry) = (key?, Dentry::decode(&value)?);
                    links.insert(in_zone(entry.ino), (in_zone(Ino(dir)), entry.name));
                    end = keys::pair(dir, position);
                }
                if links.is_empty() {
                    break;
                }
                if let Some(link) = links.remove(&file) {
                    // Its neighbours are likely to be used next.
                    links.retain(|other, _| !self.places.contains_key(other));
                    links.into_iter().for_each(|(other, link)| self.remember(other, link));
                    return Ok(Some(Place::Link(link)));
                }
            }
        }
        Ok(None)
    }
}

/// The path below `mount` by which a process has `file` open. Reading these links sends no request to the mount.
fn open_path(pid: u32, file: FileId, mount: &Path, descriptors_left: &mut usize) -> Option<Bytes> {
    let descriptors = std::fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten().take(*descriptors_left);
    let wanted = format!("ino:\t{file}");
    descriptors.inspect(|_| *descriptors_left -= 1).find_map(|descriptor| {
        let path = std::fs::read_link(descriptor.path()).ok().filter(|path| path.starts_with(mount))?;
        let info = std::fs::read_to_string(format!("/proc/{pid}/fdinfo/{}", descriptor.file_name().display())).ok()?;
        info.lines().any(|line| line == wanted).then(|| path.into_os_string().into_vec().into())
    })
}

/// Cuts off the start of a long path, since its end says more.
fn shorten(path: String) -> String {
    match path.len().checked_sub(MAX_PATH_BYTES) {
        None | Some(0) => path,
        Some(excess) => format!("...{}", path.get(path.ceil_char_boundary(excess + 3)..).unwrap_or_default()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_path_keeps_its_end() {
        assert_eq!(shorten("a".repeat(MAX_PATH_BYTES)), "a".repeat(MAX_PATH_BYTES));
        for end in ["/x", "/xy", "/xyz"] {
            let short = shorten("\u{20ac}".repeat(400) + end);
            assert!(
                short.len() <= MAX_PATH_BYTES && short.starts_with("...\u{20ac}") && short.ends_with(end),
                "{short}"
            );
        }
    }
}
