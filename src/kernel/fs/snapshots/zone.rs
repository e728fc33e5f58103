//! [`SnapshotZone`]: a snapshot, served as a read-only zone.

use std::sync::Arc;

use crate::command::{Command, Outcome};
use crate::error::{Error, Result};
use crate::ids::Ino;
use crate::machine::find_dentry_in;
use crate::model::{Dentry, Inode, InodeFlags, Name, SnapshotPoint, Usage, ZoneInfo};
use crate::ports::clock::Timestamp;
use crate::ports::metastore::MetaRead;
use crate::ports::owners::Owners;
use crate::ports::zone::{Zone, ZoneStats};
use crate::query::history::{SnapshotView, head, read, snapshot};

/// The permission bits that `.snapshots` takes from its parent.
const READ_AND_SEARCH: u32 = 0o555;

/// A snapshot of a zone or branch. Once the snapshot is removed, reads fail with [`Error::Stale`].
pub struct SnapshotZone {
    live: Arc<dyn Zone>,
    /// `None` for the zone of the `.snapshots` directories, which has only their attributes.
    point: Option<SnapshotPoint>,
    of_branch: bool,
    may_vanish: bool,
    is_empty_once_removed: bool,
}

impl SnapshotZone {
    /// Opens a snapshot of `live`.
    pub fn open(live: Arc<dyn Zone>, point: SnapshotPoint) -> Result<SnapshotZone> {
        let of_branch = read(&*live, head)?.is_some_and(|head| head.is_branch);
        Ok(SnapshotZone { live, point: Some(point), of_branch, may_vanish: true, is_empty_once_removed: false })
    }

    /// Opens a snapshot that a branch holds. Only another member can remove it, by force, so reads in a local zone need
    /// not check that it exists.
    pub fn open_held(live: Arc<dyn Zone>, point: SnapshotPoint) -> Result<SnapshotZone> {
        let may_vanish = live.is_replicated();
        Ok(SnapshotZone { may_vanish, ..SnapshotZone::open(live, point)? })
    }

    /// Makes the snapshot read as empty once it has been removed, instead of failing.
    pub fn empty_once_removed(self) -> SnapshotZone {
        SnapshotZone { may_vanish: true, is_empty_once_removed: true, ..self }
    }

    pub(super) fn lists(live: Arc<dyn Zone>) -> SnapshotZone {
        SnapshotZone { live, point: None, of_branch: false, may_vanish: true, is_empty_once_removed: false }
    }

    /// The zone or branch that the snapshot was taken in.
    pub fn live(&self) -> &Arc<dyn Zone> {
        &self.live
    }
}

impl Zone for SnapshotZone {
    fn propose(&self, _: &Command) -> Result<Outcome> {
        Err(Error::ReadOnly)
    }

    fn has_replicated_content(&self) -> bool {
        self.live.has_replicated_content()
    }

    fn is_read_only(&self) -> bool {
        true
    }

    fn read(&self, read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()> {
        // Speculative changes may be lost, and their pins miss what other members have relocated or pruned since.
        self.live.read_committed(&mut |live| {
            // A snapshot from before the first inode.
            let empty = SnapshotPoint { id: Default::default(), top: Ino(0), usage: Usage::default() };
            let Some(point) = self.point else { return read(&SnapshotView::new(live, empty, false)) };
            // A zone that has lost a snapshot in a recovery gives its id to another.
            if self.may_vanish && snapshot(live, point.id)?.is_none_or(|found| found.point != point) {
                let empty = self.is_empty_once_removed.then(|| SnapshotView::new(live, empty, false));
                return read(&empty.ok_or(Error::Stale)?);
            }
            read(&SnapshotView::new(live, point, self.of_branch))
        })
    }

    fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        if self.point.is_some() {
            return read(self, |state| state.inode(ino));
        }
        // Linux keeps a cached listing until the directory's mtime changes. Each creation and removal raises this number.
        let version =
            read(&*self.live, head)?.map_or(0, |head| (2 * head.epoch.0).saturating_sub(head.snapshots.into()));
        // A link count of 1 tells programs that the number of subdirectories is unknown.
        let list = |dir: Inode| Inode {
            // The parent's ACL has been checked on the way here, and its mode alone would misstate it.
            mode: if dir.flags.has(InodeFlags::ACL_ACCESS) { READ_AND_SEARCH } else { dir.mode & READ_AND_SEARCH },
            nlink: 1,
            size: 0,
            parent: ino,
            mtime: Timestamp { nsec: (version % 1_000_000_000) as u32, ..dir.mtime },
            flags: InodeFlags::default(),
            ..dir
        };
        Ok(self.live.inode(ino)?.map(list))
    }

    fn lookup(&self, parent: Ino, name: Name<'_>) -> Result<Option<(u64, Dentry)>> {
        let seed = self.info().hash_seed;
        read(self, |state| match state.inode(parent)? {
            Some(dir) => find_dentry_in(state, seed, (parent, &dir), name.as_bytes()),
            None => Ok(None),
        })
    }

    fn owners(&self) -> Result<Option<Owners>> {
        self.live.owners()
    }

    fn sync(&self) -> Result<()> {
        Ok(())
    }

    fn checkpoint(&self) -> Result<()> {
        Ok(())
    }

    fn allocate_ino(&self) -> Result<Ino> {
        Err(Error::ReadOnly)
    }

    fn now(&self) -> Timestamp {
        self.live.now()
    }

    fn info(&self) -> ZoneInfo {
        self.live.info()
    }

    fn usage(&self) -> Result<Usage> {
        self.live.usage()
    }

    fn stats(&self) -> Result<ZoneStats> {
        self.live.stats()
    }
}
