//! [`BranchZone`]: a writable copy of a snapshot, which stores only what it changes.
//!
//! Commands run through the usual state machine, on the branch's overlay above its base snapshot. Their effects are then
//! proposed to the *host*, the local zone that stores the overlay, so a branch is exactly as durable as that zone.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use nexus_kernel::command::{BranchWrite, HistoryOp, SmallBytes};
use nexus_kernel::fs::SnapshotZone;
use nexus_kernel::machine::{self, Applied};
use nexus_kernel::model::history_keys::{self, HEAD, QUOTA};
use nexus_kernel::model::{
    self, Branch, BranchParent, BranchRole, Dentry, Extent, Inode, InodeFlags, Usage, ZoneInfo, keys, name_hash,
};
use nexus_kernel::ports::metastore::{Located, Visitor};
use nexus_kernel::ports::owners::Owners;
use nexus_kernel::ports::subtree_locks::SubtreeLocks;
use nexus_kernel::ports::zone::ZoneStats;
use nexus_kernel::query::history::{BranchView, read};
use nexus_kernel::query::scan::pages_between;
use nexus_kernel::util::directory_paths::DirectoryPaths;
use nexus_kernel::{BranchId, Command, Error, Ino, MetaRead, Name, Outcome, Result, StoreId, Table, Timestamp, Zone};
use parking_lot::{Mutex, MutexGuard};
use quick_cache::Weighter;
use quick_cache::sync::{Cache, GuardResult};

use crate::replica::invalidate_paths;

/// The memory per cached record, excluding its value.
const RECORD_BYTES: u64 = 160;

/// The outcome of a change that the holder of a branch's delegation has already reported to its programs.
#[derive(Clone, Copy, Default)]
pub struct Preassigned {
    /// The number of the file that the change creates. It must come from [`Zone::allocate_ino`], and be unused.
    pub ino: Option<Ino>,
    /// The time of the change.
    pub time: Option<Timestamp>,
}

thread_local! {
    static PREASSIGNED: Cell<Option<(BranchId, Preassigned)>> = const { Cell::new(None) };
}

impl Preassigned {
    /// Calls `change`, whose commands in `branch` get these values, however many layers they pass on this thread.
    pub fn apply<T>(self, branch: BranchId, change: impl FnOnce() -> T) -> T {
        PREASSIGNED.set(Some((branch, self)));
        let result = change();
        PREASSIGNED.set(None);
        result
    }

    fn of(branch: BranchId) -> Preassigned {
        PREASSIGNED.get().filter(|(id, _)| *id == branch).map(|(_, values)| values).unwrap_or_default()
    }
}

/// Is asked before the files of a branch change, whoever changes them.
pub trait ChangeGuard: Send + Sync {
    /// Whether a change of this thread needs [`ChangeGuard::admit`]. It must be cheap.
    fn applies(&self) -> bool;

    /// Prepares for a change that is valid, or refuses it. It may wait for other changes of the branch.
    fn admit(&self) -> Result<()>;
}

/// Whether a command changes what programs have stored. Readers cause commands too, such as those for access times.
fn changes_files(command: &Command) -> bool {
    use Command::*;
    match command {
        Authored { command, .. } | Fenced { command, .. } => changes_files(command),
        History(op) => op.changes_files(),
        SetAtime { .. } | Reap { .. } | CreateUnnamed { .. } | SetLock { .. } | EndLocks { .. } | Journal(_) => false,
        SealBlob { .. } | DropBlob { .. } | Relocate { .. } | ReserveInos { .. } => false,
        SetSys { .. } | CompareSys { .. } => false,
        _ => true,
    }
}

/// A branch, a table, and the one or two numbers of a key.
type CacheKey = (BranchId, Table, u64, u64);

#[derive(Clone)]
struct RecordWeight;

impl Weighter<CacheKey, Option<Bytes>> for RecordWeight {
    fn weight(&self, _: &CacheKey, value: &Option<Bytes>) -> u64 {
        RECORD_BYTES + value.as_ref().map_or(0, |value| value.len() as u64)
    }
}

/// A bounded write-through cache of the most used records. All branches of a volume share one.
pub struct BranchCache(Cache<CacheKey, Option<Bytes>, RecordWeight>);

impl BranchCache {
    /// Creates a cache with a capacity of `bytes`.
    pub fn new(bytes: u64) -> BranchCache {
        BranchCache(Cache::with_weighter((bytes / RECORD_BYTES / 4) as usize, bytes, RecordWeight))
    }
}

/// A branch. There must be only one of these for it at a time.
pub struct BranchZone {
    id: BranchId,
    host: Arc<dyn Zone>,
    base: SnapshotZone,
    /// No inode of the base has this number or a higher one.
    first_new_ino: Ino,
    /// Whether the inode numbers come from the host, which must then learn which are used.
    draws_from_host: bool,
    cache: Arc<BranchCache>,
    /// An offline branch has none, since its overlay and its base also change without a command.
    directory_paths: Option<Mutex<DirectoryPaths>>,
    /// Serializes commands, and says whether the branch has been closed.
    is_closed: Mutex<bool>,
    subtree_locks: SubtreeLocks,
    guard: OnceLock<Box<dyn ChangeGuard>>,
}

/// Returns the inodes that have a record in the overlay of a branch that `host` stores.
pub fn overlay_inodes(host: &dyn Zone, id: BranchId) -> Result<BTreeSet<Ino>> {
    let bound = |ino| history_keys::overlay(id, Table::Inode, &keys::ino(Ino(ino)));
    let mut found = BTreeSet::new();
    pages_between(host, Table::Sys, bound(0).to_vec(), &bound(u64::MAX), &mut |stored, _| {
        found.insert(Ino(keys::parse_one(history_keys::parse_inner(stored)?.1)?));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

impl BranchZone {
    /// Opens a branch that `host` stores. `parent` has its base snapshot, and `origin` is where its chain of parents ends.
    pub fn open(
        record: &Branch,
        host: Arc<dyn Zone>,
        (parent, origin): (Arc<dyn Zone>, BranchParent),
        cache: Arc<BranchCache>,
    ) -> Result<BranchZone> {
        let base = SnapshotZone::open_held(parent, record.base)?;
        Ok(BranchZone {
            id: record.id,
            host,
            // The changes of a member that was offline for too long must stay readable.
            base: if record.role == BranchRole::Offline { base.empty_once_removed() } else { base },
            first_new_ino: record.base.usage.next_ino,
            draws_from_host: origin == BranchParent::Host,
            cache,
            directory_paths: (record.role != BranchRole::Offline).then(Mutex::default),
            is_closed: Mutex::new(false),
            subtree_locks: SubtreeLocks::default(),
            guard: OnceLock::new(),
        })
    }

    /// Sets the guard of its changes, unless it has one.
    pub fn set_guard(&self, guard: Box<dyn ChangeGuard>) {
        let _ = self.guard.set(guard);
    }

    /// The snapshot that the branch started from.
    pub fn base(&self) -> &SnapshotZone {
        &self.base
    }

    /// Waits for the command in flight, and rejects all later ones with [`Error::Stale`].
    pub fn close(&self) {
        *self.is_closed.lock() = true;
    }

    /// Returns the inodes whose records or names may differ from the base.
    pub fn changed_inodes(&self) -> Result<BTreeSet<Ino>> {
        overlay_inodes(&*self.host, self.id)
    }

    fn with_view<T>(&self, mut query: impl FnMut(&BranchView<'_>) -> Result<T>) -> Result<T> {
        read(&*self.host, |host| read(&self.base, |base| query(&BranchView { host, id: self.id, base })))
    }

    fn cache_key(&self, table: Table, key: &[u8]) -> Option<CacheKey> {
        let (high, low) = match table {
            Table::Inode => (keys::parse_one(key).ok()?, 0),
            Table::Dentry => keys::parse_pair(key).ok()?,
            Table::Sys if key == [HEAD] => (0, 0),
            Table::Sys if key == Usage::KEY.as_bytes() => (1, 0),
            Table::Sys if key == [QUOTA] => (2, 0),
            _ => return None,
        };
        Some((self.id, table, high, low))
    }

    /// Returns a record from the cache or from `load`. A loaded value is cached only if no command has changed the record
    /// since `load` started.
    fn cached(&self, table: Table, key: &[u8], load: impl FnOnce() -> Result<Option<Bytes>>) -> Result<Option<Bytes>> {
        let Some(place) = self.cache_key(table, key) else { return load() };
        match self.cache.0.get_value_or_guard(&place, Some(Duration::ZERO)) {
            GuardResult::Value(value) => Ok(value),
            GuardResult::Guard(guard) => load().inspect(|loaded| drop(guard.insert(loaded.clone()))),
            GuardResult::Timeout => load(),
        }
    }

    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        self.cached(table, key, || self.with_view(|view| view.get(table, key)))
    }

    /// Translates a command's effects into overlay records.
    fn to_write(&self, command: &Command, applied: &Applied, base: &dyn MetaRead) -> Result<BranchWrite> {
        let mut records = Vec::with_capacity(applied.writes.len());
        for (table, key, value) in &applied.writes {
            let may_be_in_base = history_keys::owner(*table, key).is_some_and(|ino| ino < self.first_new_ino);
            // The base's name index may gain an entry later, while it is being built.
            let is_needed =
                value.is_some() || may_be_in_base && (*table == Table::Sys || base.get(*table, key)?.is_some());
            records.push((
                *table as u8,
                SmallBytes::from(&key[..]),
                is_needed.then(|| history_keys::wrap(value.as_deref())),
            ));
        }
        let store = match command.without_author() {
            Command::Write { store, .. } | Command::Append { store, .. } | Command::WriteMany { store, .. } => *store,
            _ => StoreId(0),
        };
        let highest = applied.inodes.iter().map(|(ino, _)| *ino).max().filter(|_| self.draws_from_host);
        let next_ino = highest.map_or(Ino(0), |ino| Ino(ino.0 + 1));
        let pieces = command.pieces().copied().collect();
        Ok(BranchWrite { id: self.id, records, pieces, store, next_ino, frees_space: command.frees_space() })
    }
}

impl Zone for BranchZone {
    fn propose(&self, command: &Command) -> Result<Outcome> {
        let mut is_closed = self.is_closed.lock();
        if let Some(guard) = self.guard.get()
            && changes_files(command)
            && guard.applies()
            // A command that fails, such as mkdir of an existing name, is no change.
            && !self.with_view(|view| machine::apply(view, command))?.writes.is_empty()
        {
            MutexGuard::unlocked(&mut is_closed, || guard.admit())?;
        }
        let locks = &self.subtree_locks;
        while !locks.is_empty()
            && self.with_view(|view| locks.delays(&CachedView { branch: self, view, paths: None }, command))?
        {
            MutexGuard::unlocked(&mut is_closed, || locks.wait())?;
        }
        if *is_closed {
            return Err(Error::Stale);
        }
        let paths = self.directory_paths.as_ref().map(|paths| paths.lock());
        let (applied, write) = self.with_view(|view| {
            let applied = machine::apply(&CachedView { branch: self, view, paths: paths.as_deref() }, command)?;
            let write = self.to_write(command, &applied, view.base)?;
            Ok((applied, write))
        })?;
        if let Some(mut paths) = paths {
            invalidate_paths(&mut paths, &applied);
        }
        if !applied.writes.is_empty() {
            self.host.propose_large(&HistoryOp::WriteBranch(write).into())?;
        }
        for (table, key, value) in applied.writes {
            self.cache_key(table, &key).into_iter().for_each(|place| self.cache.0.insert(place, value.clone()));
        }
        Ok(applied.outcome)
    }

    fn has_replicated_content(&self) -> bool {
        self.base.has_replicated_content()
    }

    /// Only the command's effects are logged.
    fn propose_large(&self, command: &Command) -> Result<Outcome> {
        self.propose(command)
    }

    fn read(&self, read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()> {
        self.with_view(|view| read(view))
    }

    fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        self.get(Table::Inode, &keys::ino(ino))?.map(|value| model::decode("inode", &value)).transpose()
    }

    fn lookup(&self, parent: Ino, name: Name<'_>) -> Result<Option<(u64, Dentry)>> {
        let Some(dir) = self.inode(parent)? else { return Ok(None) };
        let (seed, name) = (self.info().hash_seed, name.as_bytes());
        if dir.flags.has(InodeFlags::COLLIDED) {
            return self.with_view(|view| machine::find_dentry(view, seed, parent, name));
        }
        let position = name_hash(seed, name);
        let entry =
            self.get(Table::Dentry, &keys::dentry(parent, position))?.as_ref().map(Dentry::decode).transpose()?;
        Ok(entry.filter(|entry| entry.name == name).map(|entry| (position, entry)))
    }

    fn sync(&self) -> Result<()> {
        self.host.sync()
    }

    fn gc_barrier(&self) -> Result<()> {
        self.host.gc_barrier()
    }

    fn subtree_locks(&self) -> Option<&SubtreeLocks> {
        Some(&self.subtree_locks)
    }

    fn checkpoint(&self) -> Result<()> {
        self.host.checkpoint()
    }

    /// A branch and all its relatives draw from one supply, so a file keeps its number when it is merged.
    fn allocate_ino(&self) -> Result<Ino> {
        if let values @ Preassigned { ino: Some(ino), .. } = Preassigned::of(self.id) {
            PREASSIGNED.set(Some((self.id, Preassigned { ino: None, ..values })));
            return Ok(ino);
        }
        // A member of a zone may hold numbers that it reserved before the snapshot. Once such a file was merged, later
        // changes to it would show through the base, which keeps no history of files outside it.
        loop {
            let ino = self.base.live().allocate_ino()?;
            if ino >= self.first_new_ino {
                return Ok(ino);
            }
        }
    }

    fn now(&self) -> Timestamp {
        Preassigned::of(self.id).time.unwrap_or_else(|| self.host.now())
    }

    fn owners(&self) -> Result<Option<Owners>> {
        self.base.owners()
    }

    fn info(&self) -> ZoneInfo {
        self.base.info()
    }

    fn usage(&self) -> Result<Usage> {
        self.host.usage()
    }

    fn stats(&self) -> Result<ZoneStats> {
        self.host.stats()
    }
}

/// A branch's state with its cache in front. Only between commands are the two consistent.
struct CachedView<'a> {
    branch: &'a BranchZone,
    view: &'a BranchView<'a>,
    paths: Option<&'a DirectoryPaths>,
}

impl MetaRead for CachedView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        self.branch.cached(table, key, || self.view.get(table, key))
    }

    fn scan(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.view.scan(table, start, end, visit)
    }

    fn scan_back(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.view.scan_back(table, start, end, visit)
    }

    fn directory_paths(&self) -> Option<&DirectoryPaths> {
        self.paths
    }

    fn zone_info(&self) -> Result<Option<ZoneInfo>> {
        self.view.zone_info()
    }

    fn usage(&self) -> Result<Usage> {
        let changed = self.get(Table::Sys, Usage::KEY.as_bytes())?;
        changed.map_or_else(|| self.view.base.usage(), |value| model::decode("usage", &value))
    }

    fn locate(&self, extent: Extent) -> Result<Located> {
        self.view.locate(extent)
    }
}
