//! The file operations of snapshots: the hidden `.snapshots` directory, and applying a merge or restore.

mod batches;
mod zone;

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::ops::directory::DOT_DOT;
use super::reaper::Holder;
use super::{Attr, DirEntry, NexusFs};
use crate::command::{Command, HistoryOp, Patch, ReadSet};
use crate::error::{Error, Result};
use crate::ids::{FileId, Ino, SnapshotId, ZoneIndex};
use crate::model::{self, FileKind, MAX_FILE_BYTES, Name, Snapshot, SnapshotKind};
use crate::ports::subtree_locks::{Access, HeldSubtree, is_any_held};
use crate::ports::zone::Zone;
use crate::query::history::{read, snapshot, snapshot_named, snapshots_of};
use crate::router::View;
use crate::util::progress;
use crate::vfs::Invalidation;

pub use batches::{finish_interrupted_patches, flush_if_behind};
pub use zone::SnapshotZone;

/// The number of snapshots per call of a listing.
const LIST_PAGE: usize = 256;
/// How many files a patch hands to the reaper before it checks for backpressure.
const REAP_PAGE: usize = 1024;
/// How long a patch waits for the requests in flight, whose replies may describe the state before it.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

impl NexusFs {
    /// Returns the top directory of a snapshot in the zone or branch at `of`.
    pub fn open_snapshot(&self, of: ZoneIndex, snapshot: &Snapshot) -> Result<FileId> {
        let opened = SnapshotZone::open(self.router.zone(of)?, snapshot.point)?;
        // A zone that has lost a snapshot in a recovery gives its id to another, which differs in its time.
        let instance = model::encode(&(snapshot.point.id, snapshot.created))?;
        let view = View::Snapshot(of, snapshot.point.id);
        let index =
            self.router.attach_identified_view(view, snapshot.name.as_bytes(), &instance, || Arc::new(opened))?;
        Ok(FileId::new(index, snapshot.point.top))
    }

    /// Applies a patch to the zone or branch at `index`, invalidates what clients have cached, and frees the files that
    /// it unlinked once they are unused. A replicated zone does the last two as each member applies it.
    ///
    /// A local zone or a branch applies a large patch in batches. Meanwhile, only calls inside the lowest directory that
    /// holds all its changes wait.
    pub fn apply_patch(&self, index: ZoneIndex, patch: Patch) -> Result<()> {
        self.writable()?;
        progress::check()?;
        let zone = self.router.zone(index)?;
        if let Some(locks) = zone.subtree_locks().filter(|_| batches::is_large(&patch)) {
            return match batches::apply(&*zone, locks, &patch, batches::BATCH_WEIGHT) {
                Ok(()) => self.after_patch(index, &*zone, &patch),
                Err(failure) if failure.has_committed => {
                    self.after_patch(index, &*zone, &patch).and(Err(failure.error))
                }
                Err(failure) => Err(failure.error),
            };
        }
        let command = Command::from(HistoryOp::Patch(patch));
        zone.propose_large(&command)?;
        match &command {
            Command::History(op) if !zone.is_replicated() => {
                op.patch().map_or(Ok(()), |patch| self.after_patch(index, &*zone, patch))
            }
            _ => Ok(()),
        }
    }

    /// Applies a patch to a branch that nobody else changes, and for which any part of the patch is a valid result. That
    /// spares a large one the cost of being all or nothing.
    pub fn apply_patch_piecemeal(&self, index: ZoneIndex, patch: Patch) -> Result<()> {
        if !batches::is_large(&patch) {
            return self.apply_patch(index, patch);
        }
        self.writable()?;
        let zone = self.router.zone(index)?;
        let applied = batches::apply_piecemeal(&*zone, &patch);
        applied.and(self.after_patch(index, &*zone, &patch))
    }

    /// Returns the directory trees that large patches have locked, each with the index of its zone or branch.
    pub fn locked_subtrees(&self) -> Vec<(ZoneIndex, HeldSubtree)> {
        let branches = self.router.views().into_iter().filter(|(_, view)| matches!(view, View::Branch(_)));
        let branches = branches.filter_map(|(index, _)| Some((index, self.router.zone(index).ok()?)));
        let mut found = Vec::new();
        for (index, zone) in self.router.zones().into_iter().chain(branches) {
            found.extend(zone.subtree_locks().iter().flat_map(|locks| locks.held()).map(|lock| (index, lock)));
        }
        found
    }

    /// Waits while a large patch is being applied around a file, so that no call sees a part of one. A change would wait
    /// in its zone anyway, but perhaps under a lock that calls elsewhere need.
    pub(super) fn await_patch(&self, file: FileId, access: fn(Ino) -> Access) -> Result<()> {
        if !is_any_held() {
            return Ok(());
        }
        let Ok(zone) = self.router.zone(file.zone()) else { return Ok(()) };
        zone.subtree_locks().map_or(Ok(()), |locks| locks.wait_for(&*zone, access(file.ino())))
    }

    /// Frees the files that a patch has unlinked once they are unused, and invalidates what clients have cached.
    fn after_patch(&self, index: ZoneIndex, zone: &dyn Zone, patch: &Patch) -> Result<()> {
        let (sinks, until) = (self.sinks.of(index), Instant::now() + DRAIN_TIMEOUT);
        for sink in &sinks {
            sink.drain(until);
        }
        let file = |ino: Ino| FileId::new(index, ino);
        let unlinked: BTreeSet<_> = patch.unlink.iter().map(|name| name.ino).collect();
        for (count, ino) in (1usize..).zip(unlinked) {
            if zone.inode(ino)?.is_some_and(|inode| inode.nlink == 0) {
                // In this order, so that a client that forgets the file in between is not missed.
                self.reaper.orphaned(file(ino), Holder::Client);
                if !self.sinks.have(file(ino)) {
                    self.reaper.forgotten(&[file(ino)]);
                }
            }
            if count.is_multiple_of(REAP_PAGE) {
                flush_if_behind(zone);
            }
        }
        let names = patch.unlink.iter().map(|name| (name, true)).chain(patch.link.iter().map(|name| (name, false)));
        let entries = names.flat_map(|(name, existed)| {
            let previous = existed.then(|| file(name.ino));
            [
                Invalidation::Entry { dir: file(name.parent), name: &name.name, previous },
                Invalidation::Attributes(file(name.ino)),
            ]
        });
        let inodes = patch.inodes.iter().filter(|inode| !inode.is_new).map(|inode| match inode.content {
            Some(_) => Invalidation::Content(file(inode.ino), 0..MAX_FILE_BYTES),
            None => Invalidation::Attributes(file(inode.ino)),
        });
        entries.chain(inodes).for_each(|change| sinks.iter().for_each(|sink| sink.invalidate(&change)));
        Ok(())
    }

    /// Returns the number by which the content store knows a file. A branch shares its inode numbers with its zone, but
    /// its writes must not continue the streams or use up the reservations of the zone's files.
    pub(super) fn content_ino(&self, file: FileId) -> Ino {
        if self.router.is_view(file.zone()) { Ino(file.0) } else { file.ino() }
    }

    /// Returns the zone or branch whose `.snapshots` directories are at `index`.
    pub(super) fn listed_zone(&self, index: ZoneIndex) -> Option<ZoneIndex> {
        match self.router.view(index) {
            Some(View::SnapshotLists(of)) => Some(of),
            _ => None,
        }
    }

    /// Returns `.snapshots` of a directory, which exists while the directory has snapshots.
    pub(super) fn snapshot_list(&self, dir: FileId) -> Result<Attr> {
        if read(&*self.router.zone(dir.zone())?, |state| snapshots_of(state, dir.ino(), SnapshotId(0), 1))?.is_empty() {
            return Err(Error::NotFound);
        }
        self.getattr(self.snapshot_list_id(dir)?)
    }

    pub(super) fn snapshot_list_id(&self, dir: FileId) -> Result<FileId> {
        let lists = SnapshotZone::lists(self.router.zone(dir.zone())?);
        let view = View::SnapshotLists(dir.zone());
        Ok(FileId::new(self.router.attach_identified_view(view, b"/snapshots", &[], || Arc::new(lists))?, dir.ino()))
    }

    /// Looks up a name in `.snapshots` of `dir`.
    pub(super) fn lookup_snapshot(&self, dir: FileId, name: Name<'_>) -> Result<Attr> {
        let zone = self.router.zone(dir.zone())?;
        self.revalidate(&*zone, ReadSet::Inode(dir.ino()))?;
        let found = read(&*zone, |state| snapshot_named(state, name.as_bytes()))?;
        let found = found.filter(|found| found.home == dir.ino() && found.kind != SnapshotKind::Internal);
        match self.getattr(self.open_snapshot(dir.zone(), &found.ok_or(Error::NotFound)?)?) {
            Err(Error::Stale) => Err(Error::NotFound),
            attr => attr,
        }
    }

    /// Lists `.snapshots` of `dir`, oldest first. A snapshot's cookie follows from its id.
    pub(super) fn list_snapshots(
        &self,
        dir: FileId,
        cookie: u64,
        sink: &mut dyn FnMut(DirEntry) -> ControlFlow<()>,
    ) -> Result<()> {
        let zone = self.router.zone(dir.zone())?;
        if cookie <= DOT_DOT {
            self.revalidate(&*zone, ReadSet::Inode(dir.ino()))?;
        }
        let page = read(&*zone, |state| {
            let ids = snapshots_of(state, dir.ino(), SnapshotId(cookie >> COOKIE_SHIFT), LIST_PAGE)?;
            ids.into_iter().filter_map(|id| snapshot(state, id).transpose()).collect::<Result<Vec<_>>>()
        })?;
        for found in page {
            let (cookie, node) = (found.point.id.0 << COOKIE_SHIFT, self.open_snapshot(dir.zone(), &found)?);
            if sink(DirEntry { cookie, node, kind: FileKind::Directory, name: found.name.into(), attr: None })
                .is_break()
            {
                break;
            }
        }
        Ok(())
    }

    /// Returns the parent of a `.snapshots` directory or of a snapshot's top directory.
    pub(super) fn parent_of_view(&self, dir: FileId) -> Result<Option<FileId>> {
        match self.router.view(dir.zone()) {
            Some(View::SnapshotLists(of)) => Ok(Some(FileId::new(of, dir.ino()))),
            Some(View::Snapshot(of, id)) => {
                let home = read(&*self.router.zone(of)?, |state| snapshot(state, id))?.ok_or(Error::Stale)?.home;
                self.snapshot_list_id(FileId::new(of, home)).map(Some)
            }
            Some(View::Branch(_)) | None => Ok(None),
        }
    }
}

/// Puts a snapshot's id into the bits of a cookie that survive in 32-bit listings.
const COOKIE_SHIFT: u32 = 33;
