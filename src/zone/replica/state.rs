//! [`State`]: the locking and the read paths of a zone's current state.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use nexus_kernel::machine;
use nexus_kernel::model::{self, Dentry, Inode, InodeFlags, ZoneInfo, keys, name_hash};
use nexus_kernel::ports::metastore::{PendingWrites, SpaceClaim};
use nexus_kernel::util::work;
use nexus_kernel::{Ino, MetaRead, Metastore, Name, Result, Table};
use parking_lot::RwLock;

use super::base::Base;
use super::caches::Caches;
use super::view::{Reader, View};

/// The size of the caches of a fixed copy, which is mostly scanned.
const FIXED_CACHE_BYTES: u64 = 256 << 10;

/// A zone's state on this node. The caches' locks are last in the lock order.
pub(crate) struct State {
    /// The zone's constants, set once it is formatted.
    pub info: OnceLock<ZoneInfo>,
    /// The metastore that holds the checkpoints.
    pub metastore: Arc<dyn Metastore>,
    /// The inode and directory entry caches.
    pub caches: Caches,
    /// The memtables and their base. Write-locked for one command at a time.
    pub view: RwLock<View>,
}

impl State {
    /// Opens the state in a metastore, with empty memtables.
    pub(crate) fn over(metastore: Arc<dyn Metastore>, caches: Caches) -> Result<State> {
        let view = View::new(Base::newest(metastore.clone())?)?;
        Ok(State::new(metastore, caches, view))
    }

    /// Creates a state from an existing `view`.
    pub(crate) fn new(metastore: Arc<dyn Metastore>, caches: Caches, view: View) -> State {
        let info = view.info().map_or_else(OnceLock::new, OnceLock::from);
        State { info, metastore, caches, view: RwLock::new(view) }
    }

    /// The zone's constants; all zeros before it is formatted.
    pub(crate) fn info(&self) -> ZoneInfo {
        self.info.get().copied().unwrap_or_default()
    }

    /// Runs `read` in a read transaction on the newest state.
    pub(crate) fn read(&self, read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()> {
        // The lock is recursive because `read` may look up an inode separately.
        let view = self.view.read_recursive();
        work::under_lock(|| read(&Reader { view: &view, caches: &self.caches }))
    }

    /// Runs `read` on a copy of the newest state, without a lock. A flush beforehand keeps that copy small.
    pub(crate) fn read_fixed(&self, read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()> {
        let view = self.view.read_recursive().copy();
        read(&Reader { view: &view, caches: &Caches::new(FIXED_CACHE_BYTES) })
    }

    /// Sets disk space aside for flushing the memtables, and the writes that are to come `next` with them.
    pub(crate) fn reserve(&self, next: PendingWrites, claim: SpaceClaim) -> Result<()> {
        let PendingWrites { records, bytes } = self.view.read_recursive().pending_writes();
        self.metastore.reserve(PendingWrites { records: records + next.records, bytes: bytes + next.bytes }, claim)
    }

    /// Has the metastore give the space of deleted records back. No flush may run meanwhile.
    pub(crate) fn shrink(&self) -> Result<()> {
        let shrunk = self.metastore.shrink();
        // The base's transaction may have been ended, and each read would have to find that out.
        self.renew_base()?;
        shrunk
    }

    /// Moves to the metastore's newest state, which must have the same files. No flush may run meanwhile.
    pub(crate) fn renew_base(&self) -> Result<()> {
        let base = Base::newest(self.metastore.clone())?;
        self.view.write().renew_base(base);
        Ok(())
    }

    /// Reads an inode.
    pub(crate) fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        if let Some(inode) = self.caches.inode(ino) {
            return Ok(Some(inode));
        }
        self.caches.inode_or(ino, || match self.fetch(Table::Inode, &keys::ino(ino))? {
            Some(bytes) => model::decode("inode", &bytes).map(Some),
            None => Ok(None),
        })
    }

    /// Looks up a directory entry and its position.
    pub(crate) fn lookup(&self, parent: Ino, name: Name<'_>) -> Result<Option<(u64, Dentry)>> {
        let Some(inode) = self.inode(parent)? else { return Ok(None) };
        if inode.flags.has(InodeFlags::COLLIDED) {
            let mut found = None;
            self.read(&mut |state| {
                found = machine::find_dentry(state, self.info().hash_seed, parent, name.as_bytes())?;
                Ok(())
            })?;
            return Ok(found);
        }
        let position = name_hash(self.info().hash_seed, name.as_bytes());
        let Some(bytes) = self.dentry(parent, position)? else { return Ok(None) };
        let dentry = Dentry::decode(&bytes)?;
        Ok((dentry.name == name.as_bytes()).then_some((position, dentry)))
    }

    fn dentry(&self, parent: Ino, position: u64) -> Result<Option<Bytes>> {
        let place = (parent.0, position);
        if let Some(cached) = self.caches.dentry(place) {
            return Ok(cached);
        }
        let key = keys::dentry(parent, position);
        {
            let view = self.view.read_recursive();
            if let Some(change) = view.pending(Table::Dentry, &key) {
                return Ok(change.clone());
            }
            if view.is_newer_than_base(Table::Dentry, &key) {
                return Ok(None);
            }
        }
        self.caches.dentry_or(place, || self.fetch(Table::Dentry, &key))
    }

    /// Reads the newest value of a key. No lock is held while the metastore is read.
    pub(crate) fn fetch(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        let base = {
            let view = self.view.read_recursive();
            if let Some(change) = view.pending(table, key) {
                return Ok(change.clone());
            }
            if view.is_newer_than_base(table, key) {
                return Ok(None);
            }
            view.base().clone()
        };
        base.get(table, key)
    }
}
