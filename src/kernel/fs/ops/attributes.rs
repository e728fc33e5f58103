//! Operations on attributes: getattr, setattr (including truncation) and statfs.

use std::ops::ControlFlow;

use crate::command::{AttrChange, Command, Outcome, RangeOp, ReadSet};
use crate::error::{Error, Result};
use crate::fs::{Attr, Caller, FsStats, NexusFs, existing_inode, outcome_attr, quota, regular};
use crate::ids::{FileId, Ino};
use crate::model::{Inode, MAX_FILE_BYTES, keys, mode};
use crate::ports::metastore::Table;
use crate::ports::saves::SaveStep;
use crate::ports::zone::Zone;

/// The maximum number of extents that one truncation step frees, which bounds the size of a command.
const STEP_EXTENTS: usize = 4096;
/// The metadata bytes that a small file uses on disk after churn. Used to estimate the number of free inodes.
const BYTES_PER_INODE: u64 = 400;

impl NexusFs {
    /// Returns a file's attributes.
    pub fn getattr(&self, file: FileId) -> Result<Attr> {
        let (zone, ino) = self.router.resolve(file)?;
        self.revalidate_if_strict(&*zone, ReadSet::Inode(ino))?;
        Ok(Attr { node: file, inode: existing_inode(&*zone, ino)? })
    }

    /// Changes attributes. The caller has already checked permissions.
    pub fn setattr(&self, _caller: &Caller, file: FileId, change: &AttrChange) -> Result<Attr> {
        self.writable()?;
        let (zone, ino) = self.router.resolve(file)?;
        if change.mode.is_some_and(|bits| bits & !mode::PERMISSIONS != 0) {
            return Err(Error::Invalid);
        }
        if let Some(size) = change.size {
            let inode = existing_inode(&*zone, ino)?;
            regular(&inode)?;
            if size > MAX_FILE_BYTES {
                return Err(Error::FileTooLarge);
            }
            let fence = self.fence(file);
            // The first step gets the author's entry, so that no data is cut without one.
            let mut is_first = true;
            let mut propose = |step| {
                if !is_first {
                    return zone.propose(&self.authorship.covered(fence.guard(step)));
                }
                let outcome = self.authorship.propose(&*zone, fence.guard(step))?;
                is_first = false;
                Ok(outcome)
            };
            let cut = self.in_save(file, SaveStep::Resize(size), || {
                shrink_in_steps(&*zone, &mut propose, (ino, &inode), size, change.kill_privileges)?;
                propose(Command::SetAttr { ino, change: *change, now: zone.now() })
            });
            return outcome_attr(file.zone(), &self.fenced(&*zone, fence, cut)?);
        }
        if let Some(inode) = self.buffer_noop_setattr(&*zone, ino, change)? {
            return Ok(Attr { node: file, inode });
        }
        let outcome = self.authorship.propose(&*zone, Command::SetAttr { ino, change: *change, now: zone.now() })?;
        outcome_attr(file.zone(), &outcome)
    }

    /// Buffers a setattr that changes only ctime, in zones with write-behind: tar makes two such calls per file.
    /// Returns `None` if the change has to be proposed.
    fn buffer_noop_setattr(&self, zone: &dyn Zone, ino: Ino, change: &AttrChange) -> Result<Option<Inode>> {
        let may_buffer = !self.is_strict() && self.authorship.is_owner() && !zone.is_offline();
        let Some(behind) = zone.write_behind().filter(|_| may_buffer) else { return Ok(None) };
        // Compare again after a read barrier, because another node may have changed the attributes.
        if !change.changes_only_ctime(&existing_inode(zone, ino)?) || zone.read_barrier(ReadSet::Inode(ino)).is_err() {
            return Ok(None);
        }
        if change.changes_only_ctime(&existing_inode(zone, ino)?) { behind.touch(ino, zone.now()) } else { Ok(None) }
    }

    /// Returns space and inode counts for the zone that holds `file`, or for its quota.
    pub(crate) fn statfs(&self, file: FileId) -> Result<FsStats> {
        let (zone, ino) = self.router.resolve(file)?;
        let (usage, space) = (zone.usage()?, self.content.space()?);
        let numbers_left = Ino::MAX.0.saturating_sub(usage.next_ino.0);
        let fit = if space.total == 0 { numbers_left } else { space.available / BYTES_PER_INODE };
        let stats = FsStats {
            total_bytes: space.total,
            free_bytes: space.free,
            available_bytes: space.available,
            used_inodes: usage.inodes,
            free_inodes: fit.min(numbers_left),
        };
        quota::limit_stats(&*zone, ino, stats)
    }
}

/// Truncates a heavily fragmented file in steps, until few extents remain beyond `target`.
fn shrink_in_steps(
    zone: &dyn Zone,
    propose: &mut dyn FnMut(Command) -> Result<Outcome>,
    (ino, inode): (Ino, &Inode),
    target: u64,
    kill_privileges: bool,
) -> Result<()> {
    if inode.allocated == 0 {
        return Ok(());
    }
    while let Some(cut) = cut_point(zone, ino, target)? {
        let size = existing_inode(zone, ino)?.size;
        let now = zone.now();
        let step = if cut < size {
            let change = AttrChange { size: Some(cut), kill_privileges, ..AttrChange::default() };
            Command::SetAttr { ino, change, now }
        } else {
            let len = MAX_FILE_BYTES - cut;
            Command::Range { ino, op: RangeOp::PunchHole, offset: cut, len, kill_privileges, now }
        };
        propose(step)?;
    }
    Ok(())
}

/// Returns the offset for the next truncation step, if at least a full step of extents starts beyond `target`.
fn cut_point(zone: &dyn Zone, ino: Ino, target: u64) -> Result<Option<u64>> {
    let mut cut = None;
    zone.read(&mut |state| {
        cut = None;
        let (mut seen, mut bad) = (0, None);
        let (start, end) = (keys::extent(ino, target.saturating_add(1)), keys::prefix(ino.0).1);
        state.scan_back(Table::Extent, &start, &end, &mut |key, _| {
            seen += 1;
            if seen < STEP_EXTENTS {
                return ControlFlow::Continue(());
            }
            match keys::parse_pair(key) {
                Ok((_, offset)) => cut = Some(offset),
                Err(error) => bad = Some(error),
            }
            ControlFlow::Break(())
        })?;
        bad.map_or(Ok(()), Err)
    })?;
    Ok(cut)
}
