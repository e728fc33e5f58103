//! Locks in a zone that may go offline. Each is held in the zone and in the local table, which alone counts offline.

use super::returning::Known;
use super::{LockRequest, LockTicket, sessions};
use crate::error::{Error, Result};
use crate::fs::NexusFs;
use crate::fs::file_system::number;
use crate::ids::{FileId, ZoneIndex};
use crate::ports::clock::Timestamp;
use crate::ports::zone::Zone;
use crate::vfs::{Handle, RequestContext};

/// The locks of zones that may go offline; see [`NexusFs::offline_locks`].
pub struct OfflineLocks<'a>(pub(super) &'a NexusFs);

/// Holds back new locks in a zone, and changes to its locked files, while its offline changes are merged.
pub struct LockedDuringMerge<'a> {
    fs: &'a NexusFs,
    index: ZoneIndex,
    files: Vec<LockedFile>,
}

struct LockedFile {
    id: FileId,
    /// Its ctime when the member went offline, unless it was created since.
    base: Option<Timestamp>,
    is_changed_here: bool,
    is_changed_in_zone: bool,
}

fn ctime(zone: &dyn Zone, file: FileId) -> Result<Option<Timestamp>> {
    Ok(zone.inode(file.ino())?.map(|inode| inode.ctime))
}

impl LockedDuringMerge<'_> {
    /// Compares the locked files on the three sides of the merge, before it begins.
    pub fn compare(&mut self, base: &dyn Zone, local: &dyn Zone, shared: &dyn Zone) -> Result<()> {
        for file in &mut self.files {
            file.base = ctime(base, file.id)?;
            file.is_changed_here = ctime(local, file.id)? != file.base;
            file.is_changed_in_zone = ctime(shared, file.id)? != file.base;
        }
        Ok(())
    }

    /// Ends a merge that has succeeded. Changes to the locked files go on waiting, for [`OfflineLocks::make_shared`].
    pub fn merged(self, shared: &dyn Zone) {
        for file in &self.files {
            // A file that cannot be read counts as changed.
            let version = if file.is_changed_here { ctime(shared, file.id).unwrap_or(None) } else { file.base };
            let known = match version {
                Some(ctime) if !file.is_changed_in_zone => Known::Version(ctime),
                _ => Known::Outdated,
            };
            self.fs.held.returns.change(|state| state.files.insert(file.id, known));
        }
    }
}

impl Drop for LockedDuringMerge<'_> {
    fn drop(&mut self) {
        self.fs.held.returns.change(|state| {
            state.merging.remove(&self.index);
            state.files.retain(|file, known| file.zone() != self.index || *known != Known::Merging);
        });
    }
}

impl<'a> OfflineLocks<'a> {
    /// Prepares the locks of a zone for the merge of its offline changes.
    pub fn begin_merge(&self, index: ZoneIndex) -> LockedDuringMerge<'a> {
        // A lock that is missing from the list below finds the zone merging.
        self.0.held.returns.change(|state| state.merging.insert(index));
        let mut files = Vec::new();
        for (id, ..) in self.0.local_locks.held_in(index) {
            if self.0.held.returns.change(|state| state.files.insert(id, Known::Merging)) != Some(Known::Merging) {
                files.push(LockedFile { id, base: None, is_changed_here: false, is_changed_in_zone: false });
            }
        }
        LockedDuringMerge { fs: self.0, index, files }
    }

    pub(in crate::fs) fn lock(
        &self,
        ctx: &RequestContext,
        zone: &dyn Zone,
        (file, handle): (FileId, Handle),
        lock: &LockRequest,
        wait: bool,
    ) -> Result<()> {
        let was_offline = zone.is_offline();
        if was_offline {
            self.0.local_locks.lock(ctx, file, handle, lock, wait)?;
            self.0.held.returns.await_merge(file.zone()).inspect_err(|_| self.0.local_locks.unlock(file, lock))?;
            // The wait may have outlasted the absence.
            if zone.is_offline() {
                return Ok(());
            }
        }
        let (had_locks, never_cancelled) =
            (!self.0.held.sessions_of(file, (lock.owner, lock.flock)).is_empty(), LockTicket::default());
        match self.0.lock(file, number(handle), lock, wait.then(|| ctx.cancel.unwrap_or(&never_cancelled))) {
            Err(error) if !zone.is_offline() => {
                if was_offline {
                    self.0.local_locks.unlock(file, lock);
                }
                return Err(error);
            }
            _ => {}
        }
        // Only a lock that was taken offline, and that the zone has not granted since, can be in the way.
        self.0.local_locks.lock(ctx, file, handle, lock, wait).inspect_err(|_| {
            if !had_locks {
                let _ = self.0.unlock(file, lock);
            }
        })
    }

    /// Gives up this node's locks in a zone that is offline. They stay in the local table.
    pub fn make_local(&self, index: ZoneIndex) -> Result<()> {
        let (zone, mut ended) = (self.0.router.zone(index)?, Vec::new());
        let is_awaited = |file: &FileId, known: &Known| file.zone() == index && *known != Known::Merging;
        self.0.held.returns.change(|state| state.files.retain(|file, known| !is_awaited(file, known)));
        self.0.held.forget(|file, held| {
            ended.extend((file.zone() == index).then_some(held.session));
            file.zone() == index
        });
        if let Some(manager) = zone.locks() {
            ended.into_iter().for_each(|session| manager.abandon(session));
        }
        Ok(())
    }

    /// Takes the local locks of a zone that is online again in the zone too. Returns how many it could not take,
    /// because they are held elsewhere. After the last attempt those are lost, so their handles fail from then on. So
    /// are at once the locks on files that another member has changed meanwhile.
    pub fn make_shared(&self, index: ZoneIndex, is_last_attempt: bool) -> Result<usize> {
        let (mut taken, mut refused) = (Vec::new(), Vec::new());
        for (file, handle, request) in self.0.local_locks.held_in(index) {
            match self.0.lock(file, number(handle), &request, None) {
                Ok(()) => taken.push((file, handle, request)),
                Err(Error::Conflict | Error::Stale | Error::LockLost) => refused.push((file, handle, request)),
                Err(error) => return Err(error),
            }
        }
        let zone = self.0.router.zone(index)?;
        let mut outdated = Vec::new();
        for &(file, handle, _) in &taken {
            let is_current = match self.0.held.returns.known(file) {
                Some(Known::Version(known)) => ctime(&*zone, file)? == Some(known),
                Some(Known::Outdated | Known::Merging) => false,
                None => true,
            };
            if !is_current {
                tracing::warn!("a lock on inode {} is lost, because another member has changed that file", file.ino());
                outdated.push((file, handle));
            }
        }
        // The owner may have let go in the meantime. Nor does a lock that is lost exclude anybody.
        let held = self.0.local_locks.held_in(index);
        for (file, handle, request) in taken {
            let overlaps = |(other, _, lock): &(FileId, Handle, LockRequest)| {
                (*other, lock.owner, lock.flock) == (file, request.owner, request.flock)
                    && lock.start <= request.end
                    && request.start <= lock.end
            };
            if !held.iter().any(overlaps) || outdated.contains(&(file, handle)) {
                self.0.unlock(file, &request)?;
            }
        }
        refused.retain(|(file, handle, _)| held.iter().any(|lock| (lock.0, lock.1) == (*file, *handle)));
        let mut lost = outdated;
        lost.retain(|(file, handle)| held.iter().any(|lock| (lock.0, lock.1) == (*file, *handle)));
        if is_last_attempt {
            lost.extend(refused.iter().map(|(file, handle, _)| (*file, *handle)));
        }
        for (file, handle) in lost {
            self.0.held.lose_handle(file, number(handle), sessions(&*zone)?.begin()?);
        }
        // Only now, so that a waiting change finds its lock either granted or lost.
        let is_awaited = |file: &FileId| !is_last_attempt && refused.iter().any(|lock| lock.0 == *file);
        self.0.held.returns.change(|state| state.files.retain(|file, _| file.zone() != index || is_awaited(file)));
        Ok(refused.len())
    }
}
