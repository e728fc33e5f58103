//! Keeps the words of the indexes current.
//!
//! An event only says where to look. The files at and below its path are compared with the stored ones, so events can be
//! repeated, and a scan is the same work for the whole directory.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;

use nexus_kernel::fs::Attr;
use nexus_kernel::model::FileKind;
use nexus_kernel::util::cold::ColdCollect;
use nexus_kernel::util::text::printable;
use nexus_kernel::{FileId, Ino, ZoneIndex};

use super::reader::{Reader, existing, is_damage};
use super::store::{self, File, Index};
use super::work::{self, Lease, POLL_INTERVAL, Work};
use super::{Search, text};
use crate::error::Result;
use crate::event_bus::Topic;
use crate::event_log::Change;
use crate::host::join;
use crate::tree::{Tree, ZoneSite};
use crate::util::nanoseconds;

/// The limits of an index. Skipped files count too.
const MAX_FILES: u64 = 100_000;
const MAX_TEXT_BYTES: u64 = 512 << 20;
/// The most names that one scan looks at.
const MAX_NAMES: u64 = 250_000;
/// PostgreSQL cannot index much longer keys.
const MAX_PATH_BYTES: usize = 2048;
/// A transaction ends after about this many words, because others wait for it. A file counts as some more.
const BATCH_WORDS: u64 = 20_000;
const WORDS_PER_FILE: u64 = 100;
/// The operations after which a path has other content.
const OPS: [&str; 13] = [
    "close", "continue", "create", "exchange", "gap", "link", "mount", "rename", "rmdir", "truncate", "unlink",
    "unmount", "write",
];

/// The background thread. It begins with a scan, since a file that was open in a crash has no event for its last writes.
pub(super) fn run(search: &Search) {
    let (bus, request) = (&search.parts.bus, |(_, index): &(PathBuf, Index)| search.request_scan(index.id).map(drop));
    while search.indexes(Path::new("/")).and_then(|all| all.iter().try_for_each(request)).is_err()
        && !search.is_stopping()
    {
        bus.wait(Topic::Log, bus.count(Topic::Log), POLL_INTERVAL);
    }
    work::run(search, Work::Words, update, || {});
}

fn purge(search: &Search, index: &Index) -> Result<bool> {
    Lease::hold(search, index, Work::Words, Duration::ZERO, |lease| {
        let (files, mut batch) = (store::files(&mut search.parts.db.read()?, index, b"")?, Batch::default());
        files.into_iter().try_for_each(|file| batch.push(lease, Some(file), None))?;
        batch.commit(lease)
    })?;
    search.parts.db.transact(|sql| store::delete_index(sql, index)).map(|()| false)
}

fn update(search: &Search, index: &Index) -> Result<bool> {
    if index.is_removed {
        return purge(search, index);
    }
    let (db, tree) = (&search.parts.db, &search.parts.tree);
    let Some(area) = Area::of(tree, index)? else { return Ok(false) };
    let (page, zones) = (index.feed().read(&mut db.read()?, tree)?, area.zones());
    let is_scan = index.scans_done < index.scans_wanted
        || index.zones != zones
        || page.as_ref().is_some_and(|page| page.missed > 0);
    let changes = page.iter().flat_map(|page| &page.changes);
    let paths = if is_scan { vec![area.dir.clone()] } else { area.changed_paths(changes)? };
    if !paths.is_empty() {
        Lease::hold(search, index, Work::Words, Duration::ZERO, |lease| {
            lease.catch_up(&zones)?;
            let mut batch = Batch::default();
            paths.iter().try_for_each(|path| area.compare(path, lease, &mut batch))?;
            batch.commit(lease)?;
            lease.commit(|_, current| {
                current.is_full = batch.is_full || current.is_full && !is_scan;
                current.scans_done = current.scans_done.max(index.scans_wanted);
                current.zones.clone_from(&zones);
                Ok(())
            })
        })?;
    }
    if let Some(page) = &page {
        db.transact(|sql| index.feed().advance(sql, page.from, page.to + if is_scan { page.backlog } else { 0 }))?;
    }
    Ok(!paths.is_empty() || page.is_some_and(|page| page.backlog > 0))
}

/// What an index covers on this node.
pub(crate) struct Area<'a> {
    tree: &'a Tree,
    pub dir: PathBuf,
    sites: BTreeMap<ZoneIndex, ZoneSite>,
}

impl<'a> Area<'a> {
    /// Returns `None` if this node does not show the index. One in a replicated zone stays in that zone, because the
    /// members may show different zones below it.
    pub(super) fn of(tree: &'a Tree, index: &Index) -> Result<Option<Area<'a>>> {
        let mut sites = tree.zone_sites()?;
        let Some(dir) = index.dir(&sites) else { return Ok(None) };
        let is_local = tree.zone_index(&index.zone) == Some(FileId::ROOT.zone());
        sites.retain(|_, site| {
            site.id == index.zone || is_local && (site.path.starts_with(&dir) || dir.starts_with(&site.path))
        });
        Ok(Some(Area { tree, dir, sites }))
    }

    pub(super) fn zones(&self) -> Vec<[u8; 16]> {
        self.sites.values().map(|site| site.id).cold_collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Returns the paths that events may have changed, none below another.
    fn changed_paths<'c>(&self, changes: impl Iterator<Item = &'c Change>) -> Result<Vec<PathBuf>> {
        let (mut named, mut files) = (BTreeSet::new(), HashSet::new());
        for change in changes.filter(|change| change.branch.is_none() && OPS.contains(&&*change.op)) {
            named.extend([change.path.clone()].into_iter().chain(change.target.clone()));
            if files.insert((change.zone, change.ino)) {
                named.extend(existing(self.other_names(change))?.into_iter().flatten());
            }
        }
        if named.iter().any(|path| self.dir.starts_with(path)) {
            return Ok(vec![self.dir.clone()]);
        }
        let mut paths: Vec<_> = named.into_iter().filter(|path| path.starts_with(&self.dir)).collect();
        paths.dedup_by(|path, earlier| path.starts_with(earlier));
        Ok(paths)
    }

    /// An event has only one name of a file with hard links, and the others may have been removed since.
    fn other_names(&self, change: &Change) -> Result<Vec<PathBuf>> {
        let zone = self.sites.iter().find(|(_, site)| site.id == change.zone);
        let Some((zone, _)) = zone.filter(|_| change.ino != 0) else { return Ok(Vec::new()) };
        let links = self.tree.links(FileId::new(*zone, Ino(change.ino)), true)?;
        links.iter().map(|link| Ok(join(&self.tree.path(link.dir)?, &link.name))).collect()
    }

    fn key(&self, path: &Path) -> Vec<u8> {
        store::path_key(&self.dir, path)
    }

    /// A zone that is mounted in several places counts only at the first.
    fn covers(&self, path: &Path, file: FileId) -> bool {
        let (key, site) = (self.key(path), self.sites.get(&file.zone()));
        site.is_some_and(|site| path.starts_with(&site.path) && (file.ino() != Ino::ROOT || path == site.path))
            && key.len() <= MAX_PATH_BYTES
            && key.split(|byte| *byte == b'/').all(|name| name != b".git")
    }

    /// Makes the stored files at and below `top` equal to the live ones.
    fn compare(&self, top: &Path, lease: &mut Lease<'_>, batch: &mut Batch) -> Result<()> {
        let stored = store::files(&mut lease.search.parts.db.read()?, &lease.index, &self.key(top))?;
        let mut stored: HashMap<_, _> = stored.into_iter().map(|file| (file.path.clone(), file)).collect();
        let (mut changed, mut pending, mut seen) = (Vec::new(), Vec::new(), 0);
        pending.extend(existing(self.tree.resolve(top))?.map(|found| (top.to_owned(), found)));
        while let Some((path, found)) = pending.pop() {
            lease.keep()?;
            match found.inode.kind {
                _ if !self.covers(&path, found.node) => {}
                FileKind::Directory => {
                    for name in self.list(found.node, MAX_NAMES - seen)? {
                        seen += 1;
                        pending.extend(
                            existing(self.tree.child(found.node, &name))?.map(|child| (join(&path, &name), child)),
                        );
                    }
                    batch.is_full |= seen == MAX_NAMES;
                }
                FileKind::Regular => {
                    let (new, old) = (self.describe(&path, &found)?, stored.remove(&self.key(&path)));
                    if old.as_ref().is_none_or(|old| (&old.inode, &old.stamp) != (&new.inode, &new.stamp)) {
                        changed.push((path, found, old));
                    }
                }
                _ => {}
            }
        }
        stored.into_values().try_for_each(|old| batch.push(lease, Some(old), None))?;
        for (path, found, old) in changed {
            if old.is_none() && batch.removed.is_empty() && !has_room(&lease.index, 0) {
                batch.is_full = true;
                continue;
            }
            let new = self.read(lease.search, &path, &found)?;
            batch.push(lease, old, Some(new))?;
        }
        Ok(())
    }

    fn list(&self, dir: FileId, limit: u64) -> Result<Vec<bytes::Bytes>> {
        let (mut names, mut cookie) = (Vec::new(), 0);
        loop {
            let start = cookie;
            let listed = self.tree.fs().readdir(dir, start, false, &mut |entry| {
                if names.len() as u64 == limit {
                    return ControlFlow::Break(());
                }
                cookie = entry.cookie;
                names.extend(Some(entry.name).filter(|name| name != "." && name != ".."));
                ControlFlow::Continue(())
            });
            if existing(listed.map_err(Into::into))?.is_none() || cookie == start {
                return Ok(names);
            }
        }
    }

    fn describe(&self, path: &Path, Attr { node, inode }: &Attr) -> Result<File> {
        let stamp = format!("{} {} {}", inode.size, nanoseconds(inode.mtime), nanoseconds(inode.ctime));
        Ok(File { id: 0, path: self.key(path), inode: self.tree.key(*node)?.to_string(), stamp, size: 0, words: 0 })
    }

    fn read(&self, search: &Search, path: &Path, found: &Attr) -> Result<Counted> {
        let mut file = self.describe(path, found)?;
        let text = match Reader::Direct.text(self.tree, path, found) {
            Err(error) if is_damage(&error) => {
                tracing::warn!("cannot index {}: {error}", printable(path));
                search.counts.index_failures.fetch_add(1, Ordering::Relaxed);
                // The next scan tries again.
                file.stamp.clear();
                None
            }
            text => text?,
        };
        let words = text.as_deref().map(text::count_words).unwrap_or_default();
        let size = if words.is_empty() { 0 } else { found.inode.size };
        Ok((File { size, words: words.values().sum(), ..file }, words))
    }
}

fn has_room(index: &Index, size: u64) -> bool {
    index.files + index.skipped < MAX_FILES && index.bytes + size <= MAX_TEXT_BYTES
}

/// A file with the uses of each of its words.
type Counted = (File, BTreeMap<String, u64>);

/// The changes for the next transaction.
#[derive(Default)]
struct Batch {
    removed: Vec<File>,
    added: Vec<Counted>,
    words: u64,
    /// Whether any file has been left out.
    is_full: bool,
}

impl Batch {
    fn push(&mut self, lease: &mut Lease<'_>, old: Option<File>, new: Option<Counted>) -> Result<()> {
        self.words +=
            old.iter().chain(new.iter().map(|(file, _)| file)).map(|file| file.words + WORDS_PER_FILE).sum::<u64>();
        self.removed.extend(old);
        self.added.extend(new);
        if self.words >= BATCH_WORDS {
            self.commit(lease)?;
        }
        lease.keep()
    }

    fn commit(&mut self, lease: &mut Lease<'_>) -> Result<()> {
        if self.words == 0 {
            return Ok(());
        }
        let mut added = 0;
        lease.commit(|sql, index| {
            self.removed.iter().try_for_each(|file| store::remove_file(sql, index, file))?;
            added = 0;
            for (file, words) in &self.added {
                if has_room(index, file.size) {
                    store::add_file(sql, index, file, words)?;
                    added += 1;
                }
            }
            Ok(())
        })?;
        lease.search.counts.indexed.fetch_add(added as u64, Ordering::Relaxed);
        *self = Batch { is_full: self.is_full || added < self.added.len(), ..Batch::default() };
        Ok(())
    }
}
