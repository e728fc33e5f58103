//! Operations on file ranges: fallocate, seek and copy_file_range.

use crate::command::{Command, RangeOp};
use crate::error::{Error, Result};
use crate::fs::extents::{plan, step_end};
use crate::fs::locks::Fence;
use crate::fs::{NexusFs, Seek, regular_inode};
use crate::ids::{BlobId, FileId, Ino};
use crate::machine;
use crate::model::MAX_FILE_BYTES;
use crate::ports::zone::Zone;
use crate::query::coverage::Coverage;

/// The maximum number of extents that one command changes, which bounds its cost.
const STEP_EXTENTS: usize = 2048;
/// The number of extents that a seek examines per read transaction.
const SEEK_EXTENTS: usize = 1024;
/// The number of extents in the first step of a seek.
const FIRST_SEEK_EXTENTS: usize = 4;
/// The granularity of collapse, insert and seek.
const UNIT_BYTES: u64 = 4096;

impl NexusFs {
    /// Allocates, punches, zeroes, collapses or inserts a range. A range with very many extents is processed in several
    /// commands, except by collapse and insert, which are always atomic.
    pub fn fallocate(&self, file: FileId, op: RangeOp, offset: u64, len: u64) -> Result<()> {
        self.writable()?;
        let (zone, ino) = self.router.resolve(file)?;
        let inode = regular_inode(&*zone, ino)?;
        if len == 0 {
            return Err(Error::Invalid);
        }
        let end = offset.checked_add(len).filter(|&end| end <= MAX_FILE_BYTES).ok_or(Error::FileTooLarge)?;
        let fence = self.fence(file);
        let _reservation = match op {
            // Zeroing reserves the range's data too, but in exchange for the space that it frees.
            RangeOp::Allocate | RangeOp::AllocateKeepSize | RangeOp::ZeroRange | RangeOp::ZeroRangeKeepSize => {
                Some(self.reserve(&*zone, file, Coverage::of(&*zone, ino, offset..end)?.hole_bytes)?)
            }
            RangeOp::PunchHole => None,
            RangeOp::Collapse | RangeOp::Insert => {
                if !offset.is_multiple_of(UNIT_BYTES) || !len.is_multiple_of(UNIT_BYTES) {
                    return Err(Error::Invalid);
                }
                let reaches = if op == RangeOp::Collapse { end } else { offset };
                if reaches >= inode.size {
                    return Err(Error::Invalid);
                }
                if op == RangeOp::Insert && inode.size > MAX_FILE_BYTES - len {
                    return Err(Error::FileTooLarge);
                }
                let changed = self.propose_range(&*zone, fence, ino, op, (offset, len));
                return self.fenced(&*zone, fence, changed);
            }
        };
        let mut at = offset;
        while at < end {
            let next = bounded_end(&*zone, ino, at, end)?;
            let changed = self.propose_range(&*zone, fence, ino, op, (at, next - at));
            self.fenced(&*zone, fence, changed)?;
            at = next;
        }
        Ok(())
    }

    /// Finds the next data or hole at or after `offset`. As on local file systems, a block that holds any data
    /// counts as data in full; programs that use O_DIRECT rely on that. Reserved zeros count as a hole.
    pub fn seek(&self, file: FileId, offset: u64, what: Seek) -> Result<u64> {
        let (zone, ino) = self.router.resolve(file)?;
        let size = regular_inode(&*zone, ino)?.size;
        if offset >= size {
            return Err(Error::NoSuchOffset);
        }
        let block_start = |at: u64| at - at % UNIT_BYTES;
        let mut scanned = block_start(offset);
        // The first block in which no data has been found so far.
        let mut hole = scanned;
        // The answer is usually in the first few extents, and a program asks once for each hole.
        let mut limit = FIRST_SEEK_EXTENTS;
        while scanned < size && (what == Seek::Data || scanned < hole + UNIT_BYTES) {
            let mut seen = None;
            zone.read_buffered(&mut |state| {
                seen = Some(plan(state, ino, scanned, size, limit)?);
                Ok(())
            })?;
            let plan = seen.ok_or(Error::Stale)?;
            // Lost extents count as data, so that they are not mistaken for zeros.
            for (start, extent) in plan.runs.iter().filter(|(_, extent)| extent.blob != BlobId::NONE) {
                match what {
                    Seek::Data => return Ok(block_start(*start).max(offset)),
                    Seek::Hole if block_start(*start) > hole => return Ok(hole.max(offset)),
                    Seek::Hole => hole = (start + extent.len).next_multiple_of(UNIT_BYTES),
                }
            }
            scanned = plan.until;
            limit = SEEK_EXTENTS.min(2 * limit);
        }
        match what {
            Seek::Hole => Ok(hole.clamp(offset, size)),
            Seek::Data => Err(Error::NoSuchOffset),
        }
    }

    /// Copies a range by sharing extents, and returns the number of bytes copied. The copy is short at the end of the
    /// source or after an error midway.
    ///
    /// [`Error::CrossZone`] means that the caller must copy the bytes itself, because they are in another zone or in a
    /// store other than the target's.
    pub fn copy_file_range(&self, from: FileId, from_offset: u64, to: FileId, to_offset: u64, len: u64) -> Result<u64> {
        self.writable()?;
        if from.zone() != to.zone() {
            return Err(Error::CrossZone);
        }
        let zone = self.router.zone(from.zone())?;
        let source_size = regular_inode(&*zone, from.ino())?.size;
        regular_inode(&*zone, to.ino())?;
        let len = len.min(source_size.saturating_sub(from_offset));
        if len == 0 {
            return Ok(0);
        }
        let len = len.min(MAX_FILE_BYTES.saturating_sub(to_offset));
        if len == 0 {
            return Err(Error::FileTooLarge);
        }
        if from == to && from_offset < to_offset + len && to_offset < from_offset + len {
            return Err(Error::Invalid);
        }
        let mut copied = 0;
        while copied < len {
            match self.clone_step(&*zone, (from, from_offset + copied), (to, to_offset + copied), len - copied) {
                Ok(0) => break,
                Ok(count) => copied += count,
                Err(_) if copied > 0 => break,
                Err(error) => return Err(error),
            }
        }
        Ok(copied)
    }

    /// Sets space aside for a file. Reservations follow a zone's counters, which leave out the holes that its branches
    /// have reserved, so for a file of a branch this only checks that the space is free now.
    fn reserve(&self, zone: &dyn Zone, file: FileId, len: u64) -> Result<Box<dyn Send>> {
        match self.router.is_view(file.zone()) {
            true if zone.is_read_only() => Err(Error::ReadOnly),
            true if len == 0 => Ok(Box::new(())),
            true => self.content.check_space(len).map(|()| Box::new(()) as Box<dyn Send>),
            false => self.content.reserve(zone, len),
        }
    }

    fn clone_step(&self, zone: &dyn Zone, from: (FileId, u64), to: (FileId, u64), len: u64) -> Result<u64> {
        let in_source = bounded_end(zone, from.0.ino(), from.1, from.1 + len)? - from.1;
        let in_target = bounded_end(zone, to.0.ino(), to.1, to.1 + in_source)? - to.1;
        if !zone.is_replicated() && is_in_other_store(zone, (from.0.ino(), from.1, in_target), to.0.ino())? {
            return Err(Error::CrossZone);
        }
        // Reserved extents can't be shared: the copy gets its own.
        let reserved = Coverage::of(zone, from.0.ino(), from.1..from.1 + in_target)?.reserved_bytes;
        let _reservation = if reserved > 0 {
            let replaced = Coverage::of(zone, to.0.ino(), to.1..to.1 + in_target)?.reserved_bytes;
            Some(self.reserve(zone, to.0, reserved.saturating_sub(replaced))?)
        } else {
            None
        };
        let command = Command::Clone {
            from: from.0.ino(),
            from_offset: from.1,
            to: to.0.ino(),
            to_offset: to.1,
            len: in_target,
            kill_privileges: false,
            now: zone.now(),
        };
        let fence = self.fence(to.0);
        Ok(self.fenced(zone, fence, zone.propose(&self.authorship.covered(fence.guard(command))))?.count)
    }

    fn propose_range(
        &self,
        zone: &dyn Zone,
        fence: Fence,
        ino: Ino,
        op: RangeOp,
        (offset, len): (u64, u64),
    ) -> Result<()> {
        let command = Command::Range { ino, op, offset, len, kill_privileges: false, now: zone.now() };
        zone.propose(&self.authorship.covered(fence.guard(command))).map(|_| ())
    }
}

/// Returns whether part of a range, which spans at most one step, is in a store other than that of `to`. Shared data
/// would stay there, so it would not be encrypted or uploaded as the target's placement requires, and fsync would not
/// wait for it.
fn is_in_other_store(zone: &dyn Zone, (from, offset, len): (Ino, u64, u64), to: Ino) -> Result<bool> {
    let mut found = false;
    zone.read(&mut |state| {
        let store = state.inode(to)?.ok_or(Error::Stale)?.flags.placement().store;
        let extents = machine::extents(state, from, offset, offset + len, STEP_EXTENTS + 1)?;
        for (_, extent) in extents {
            found |= state.locate(extent)?.iter().any(|extent| extent.blob.is_some() && extent.blob.store() != store);
        }
        Ok(())
    })?;
    Ok(found)
}

/// Returns the end of the part of `[from, to)` that one command may process.
fn bounded_end(zone: &dyn Zone, ino: Ino, from: u64, to: u64) -> Result<u64> {
    let mut end = to;
    zone.read(&mut |state| {
        end = step_end(state, ino, from, to, STEP_EXTENTS)?;
        Ok(())
    })?;
    Ok(end)
}
