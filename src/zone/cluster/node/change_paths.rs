//! Turns watch events, which carry inode numbers, into paths.
//!
//! A name comes from, in this order: a later event that removed it, a bounded cache whose entries are verified before
//! use, the name index of a zone that has had a snapshot, or a scan of the directory entries.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_kernel::model::{Dentry, keys};
use nexus_kernel::query::history::read;
use nexus_kernel::query::names::{InodeName, names_of};
use nexus_kernel::query::tree::trace_path;
use nexus_kernel::{Ino, Name, Result, Table, Zone};
use parking_lot::Mutex;

use super::change_feed::ChangeFeed;
use crate::cluster::raft::RaftZone;
use crate::cluster::rpc::WatchEvent;

/// Names in each of the cache's two generations.
const GENERATION: usize = 16_384;
/// Directory entries read at a time, so that a scan does not hold up changes.
const PAGE: usize = 4096;
/// Time that one batch of events may spend on scans. Inodes not found by then have no path.
const SCAN_TIME: Duration = Duration::from_secs(5);
/// Time that [`paths_of`] may spend on scans. A program may be waiting for it.
const SHORT_SCAN_TIME: Duration = Duration::from_secs(1);
/// How long to wait for the local replica to apply events that another member reported.
const APPLY_TIME: Duration = Duration::from_secs(1);

/// A directory and a name in it.
pub(super) type Link = (Ino, Bytes);

/// One change in a zone, with its path at the time of the change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PathChange {
    /// The index at which to resume watching after this change.
    pub next: u64,
    /// `made`, `removed`, `changed`, or `missed` if changes were left out.
    pub kind: &'static str,
    /// The path from the zone's root, empty for the root itself. `None` if it was not found.
    pub path: Option<Vec<u8>>,
    /// The inode, if the event names it.
    pub inode: Option<Ino>,
}

/// Recently used names by inode. When the newer generation is full, it replaces the older one.
#[derive(Default)]
struct NameCache(Mutex<[HashMap<Ino, Link>; 2]>);

impl NameCache {
    fn clear(&self) {
        *self.0.lock() = Default::default();
    }

    fn get(&self, ino: Ino) -> Option<Link> {
        self.0.lock().iter().find_map(|generation| generation.get(&ino).cloned())
    }

    fn insert(&self, ino: Ino, link: Link) {
        let [newer, older] = &mut *self.0.lock();
        if newer.len() >= GENERATION {
            *older = std::mem::take(newer);
        }
        newer.insert(ino, link);
    }

    /// Inserts without evicting anything, for entries that a scan passes on its way.
    fn offer(&self, ino: Ino, link: impl FnOnce() -> Link) {
        let [_, older] = &mut *self.0.lock();
        if older.len() < GENERATION {
            older.insert(ino, link());
        }
    }
}

/// A zone's feed of changes, with the names that turn its events into paths.
pub(crate) struct RecentChanges {
    feed: Arc<ChangeFeed>,
    names: NameCache,
}

impl RecentChanges {
    pub(super) fn new(feed: Arc<ChangeFeed>) -> RecentChanges {
        RecentChanges { feed, names: NameCache::default() }
    }

    pub(super) fn feed(&self) -> &Arc<ChangeFeed> {
        &self.feed
    }

    /// Frees the memory that a dormant zone does not need.
    pub(super) fn shrink(&self) {
        self.feed.shrink();
        self.names.clear();
    }

    /// The changes in `events`, with paths. Changes of files that no longer have any name are left out. Blocks, so
    /// it must not be called from a task.
    pub(super) fn with_paths(&self, zone: &RaftZone, events: &[WatchEvent]) -> Result<Vec<PathChange>> {
        let (Some(first), Some(last)) = (events.first(), events.last()) else { return Ok(Vec::new()) };
        if events.len() > 1 {
            zone.replica().wait_applied(last.next.saturating_sub(1), APPLY_TIME);
        }
        for named in events.iter().flat_map(|event| &event.names).filter(|named| !named.removed) {
            if let Some(ino) = named.inode {
                self.names.insert(ino, (named.parent, named.name.clone()));
            }
        }
        let mut resolver = Resolver {
            zone,
            cache: &self.names,
            removed: HashMap::new(),
            current: HashMap::new(),
            unknown: HashSet::new(),
            deadline: Instant::now() + SCAN_TIME,
        };
        loop {
            // Read again in each round: a name that a round did not find may have been removed meanwhile.
            let own = events.iter().flat_map(|event| event.names.iter().map(|named| (event.next, named.clone())));
            resolver.removed.clear();
            for (next, named) in own.chain(self.feed.removed_names(first.next)) {
                if let Some(ino) = named.inode.filter(|_| named.removed) {
                    resolver.removed.entry(ino).or_default().push((next, (named.parent, named.name)));
                }
            }
            let mut changes = Vec::new();
            for event in events {
                resolver.describe(event, &mut changes)?;
            }
            if resolver.unknown.is_empty() {
                return Ok(changes);
            }
            resolver.find_unknown()?;
        }
    }
}

/// The present paths of inodes, as far as they are found. `former` has names for those that have none.
pub(super) fn paths_of(
    zone: &dyn Zone,
    inodes: &BTreeSet<Ino>,
    former: &HashMap<Ino, Link>,
) -> Result<HashMap<Ino, Vec<u8>>> {
    let mut resolver = Resolver {
        zone,
        cache: &NameCache::default(),
        removed: HashMap::new(),
        current: HashMap::new(),
        unknown: HashSet::new(),
        deadline: Instant::now() + SHORT_SCAN_TIME,
    };
    loop {
        let mut paths = HashMap::new();
        for ino in inodes {
            paths.extend(resolver.path(*ino, 0)?.map(|path| (*ino, path)));
        }
        if resolver.unknown.is_empty() {
            return Ok(paths);
        }
        resolver.find_unknown()?;
        for (ino, link) in resolver.current.iter_mut().filter(|(_, link)| link.is_none()) {
            *link = former.get(ino).cloned();
        }
    }
}

/// Resolves the inodes of one batch of events.
struct Resolver<'a> {
    zone: &'a dyn Zone,
    cache: &'a NameCache,
    /// Names that inodes have lost since the batch began, each with the `next` of the event that removed it.
    removed: HashMap<Ino, Vec<(u64, Link)>>,
    /// Present names that were verified or searched for; `None` if the search found none.
    current: HashMap<Ino, Option<Link>>,
    /// Inodes that need a scan.
    unknown: HashSet<Ino>,
    deadline: Instant,
}

impl Resolver<'_> {
    fn describe(&mut self, event: &WatchEvent, changes: &mut Vec<PathChange>) -> Result<()> {
        let next = event.next;
        if event.fell_behind {
            changes.push(PathChange { next, kind: "missed", path: None, inode: None });
            return Ok(());
        }
        for named in &event.names {
            let path = self.path(named.parent, next)?.map(|dir| match dir.is_empty() {
                true => named.name.to_vec(),
                false => [&dir[..], &named.name[..]].join(&b'/'),
            });
            let kind = if named.removed { "removed" } else { "made" };
            changes.push(PathChange { next, kind, path, inode: named.inode });
        }
        // A changed entry implies a change of its directory and of its inode, so those are not reported again.
        let implied: HashSet<Ino> =
            event.names.iter().flat_map(|named| named.inode.into_iter().chain([named.parent])).collect();
        for ino in event.inodes.iter().copied().filter(|ino| !implied.contains(ino)).collect::<BTreeSet<_>>() {
            let path = self.path(ino, next)?;
            if path.is_some() || self.is_linked(ino)? {
                changes.push(PathChange { next, kind: "changed", path, inode: Some(ino) });
            }
        }
        Ok(())
    }

    /// The path of an inode at the event with this `next`.
    fn path(&mut self, ino: Ino, next: u64) -> Result<Option<Vec<u8>>> {
        let path = trace_path(ino, |at| match at {
            Ino::ROOT => Ok(None),
            _ => Ok(self.link(at, next)?.map(|(parent, name)| InodeName { parent, name })),
        })?;
        Ok((path.top == Ino::ROOT).then(|| path.names.join(&b'/')))
    }

    fn link(&mut self, ino: Ino, next: u64) -> Result<Option<Link>> {
        if let Some((_, link)) = self.removed.get(&ino).into_iter().flatten().find(|(at, _)| *at >= next) {
            return Ok(Some(link.clone()));
        }
        if let Some(found) = self.current.get(&ino) {
            return Ok(found.clone());
        }
        if let Some((parent, name)) = self.cache.get(ino)
            && matches!(self.zone.lookup(parent, Name::new(&name)?), Ok(Some((_, entry))) if entry.ino == ino)
        {
            self.found(ino, (parent, name.clone()));
            return Ok(Some((parent, name)));
        }
        self.unknown.insert(ino);
        Ok(None)
    }

    fn is_linked(&self, ino: Ino) -> Result<bool> {
        Ok(self.zone.inode(ino)?.is_some_and(|inode| inode.nlink > 0))
    }

    fn found(&mut self, ino: Ino, link: Link) {
        self.cache.insert(ino, link.clone());
        self.current.insert(ino, Some(link));
    }

    /// Searches for the names of the unknown inodes: in the index, or else a directory's in its parent and all files' in
    /// one scan.
    fn find_unknown(&mut self) -> Result<()> {
        let mut files = HashSet::new();
        for ino in std::mem::take(&mut self.unknown) {
            if let Some(indexed) = read(self.zone, |state| names_of(state, ino))?.into_iter().next() {
                self.found(ino, (indexed.parent, indexed.name));
                continue;
            }
            self.current.insert(ino, None);
            match self.zone.inode(ino)?.filter(|inode| inode.nlink > 0) {
                Some(inode) if inode.is_dir() => {
                    let (start, end) = keys::prefix(inode.parent.0);
                    self.scan(start.to_vec(), &end, HashSet::from([ino]))?;
                }
                Some(_) => drop(files.insert(ino)),
                None => {}
            }
        }
        self.scan(Vec::new(), &[0xff; 17], files)
    }

    fn scan(&mut self, mut start: Vec<u8>, end: &[u8], mut wanted: HashSet<Ino>) -> Result<()> {
        while !wanted.is_empty() && Instant::now() < self.deadline {
            let mut page = Vec::new();
            self.zone.read(&mut |state| {
                page.clear();
                state.try_scan(Table::Dentry, &start, end, &mut |key, value| {
                    page.push((keys::parse_pair(key)?, Dentry::decode(&Bytes::copy_from_slice(value))?));
                    Ok(if page.len() < PAGE { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
                })
            })?;
            for ((parent, _), entry) in &page {
                let link = || (Ino(*parent), entry.name.clone());
                match wanted.remove(&entry.ino) {
                    true => self.found(entry.ino, link()),
                    false => self.cache.offer(entry.ino, link),
                }
            }
            let Some(((parent, position), _)) = page.last().filter(|_| page.len() == PAGE) else { break };
            start = keys::dentry(Ino(*parent), position.saturating_add(1)).to_vec();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_is_bounded_and_keeps_recent_names() {
        let (cache, link) = (NameCache::default(), || (Ino::ROOT, Bytes::from_static(b"name")));
        let last = 3 * GENERATION as u64;
        for ino in 0..=last {
            cache.insert(Ino(ino), link());
            cache.offer(Ino(last + 1 + ino), link);
        }
        assert!(cache.0.lock().iter().all(|generation| generation.len() <= GENERATION));
        assert_eq!((cache.get(Ino(0)), cache.get(Ino(last - 1))), (None, Some(link())));
    }
}
