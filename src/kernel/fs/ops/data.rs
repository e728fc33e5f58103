//! Operations on file data: read, write and append.

use crate::command::{Command, Outcome};
use crate::error::{Error, Result};
use crate::fs::extents::plan;
use crate::fs::locks::Fence;
use crate::fs::{Consistency, NexusFs, quota, regular, regular_inode};
use crate::ids::{BlobId, FileId, Ino, ZoneIndex};
use crate::model::{Inode, MAX_FILE_BYTES};
use crate::ports::content::{SecurityDomain, Staged, WriteHint};
use crate::ports::write_behind::{FileWrite, WriteBehind};
use crate::ports::zone::Zone;

/// The maximum number of extents resolved in one read transaction.
const PLAN_EXTENTS: usize = 128;
/// How often a read resolves its extents again after finding that a blob has been deleted.
const READ_RETRIES: usize = 8;
/// The maximum number of bytes per write command. Longer writes are split.
const WRITE_CHUNK: usize = 8 << 20;
/// Marks the volume's own reads. They count towards no open file's prefetching, and do not wait through an outage.
const NO_ZONE: ZoneIndex = ZoneIndex(u16::MAX);

impl NexusFs {
    /// Reads into `out` from `offset` and returns the number of bytes read. The read is short only at the end of the
    /// file. Holes read as zeros.
    pub fn read(&self, file: FileId, _handle: u64, offset: u64, out: &mut [u8]) -> Result<usize> {
        let (zone, ino) = self.router.resolve(file)?;
        let is_nonempty = !out.is_empty();
        let _killable = self.outages.enter();
        let (inode, len) = self.read_into(&*zone, (file, ino), offset, out)?;
        if is_nonempty {
            self.touch(&*zone, ino, &inode);
        }
        Ok(len)
    }

    /// Reads from a file of any zone, snapshot or branch, whether or not it is attached, without updating atime. Returns
    /// the number of bytes read, which is short only at the end of the file.
    pub fn read_from(&self, zone: &dyn Zone, ino: Ino, offset: u64, out: &mut [u8]) -> Result<usize> {
        self.read_into(zone, (FileId::new(NO_ZONE, ino), ino), offset, out).map(|(_, len)| len)
    }

    fn read_into(
        &self,
        zone: &dyn Zone,
        (file, ino): (FileId, Ino),
        offset: u64,
        out: &mut [u8],
    ) -> Result<(Inode, usize)> {
        let requested_end = offset.saturating_add(out.len() as u64);
        let mut at = offset;
        let mut retries = 0;
        'resolve: loop {
            let mut seen = None;
            zone.read_buffered(&mut |state| {
                let inode = state.inode(ino)?.ok_or(Error::Stale)?;
                regular(&inode)?;
                let end = requested_end.min(inode.size).max(offset);
                seen = Some((inode, end, plan(state, ino, at, end, PLAN_EXTENTS)?));
                Ok(())
            })?;
            // The file's size may have changed since the last pass.
            let (inode, end, plan) = seen.ok_or(Error::Stale)?;
            if retries == 0
                && let Some((_, remote)) = plan.runs.iter().find(|(_, extent)| self.content.is_remote(extent.blob))
            {
                // An error in prefetching is reported by the read that needs the data.
                if at == 0 && file.zone() != NO_ZONE {
                    let _ = self.prefetch_siblings(zone, file, inode.size, &plan);
                }
                self.fetch_in_parallel(&plan);
                if at == offset {
                    let _ = self.prefetch(zone, file, &(offset..end), inode.size, remote.blob);
                }
            }
            if plan.is_fragmented() && file.zone() == ZoneIndex(0) {
                self.content.note_fragmented(ino, at..end);
            }
            for (run_offset, extent) in &plan.runs {
                slice(out, offset, at, *run_offset)?.fill(0);
                at = *run_offset;
                let run = slice(out, offset, at, at + extent.len)?;
                let read = match extent.blob {
                    BlobId::NONE => {
                        run.fill(0);
                        Ok(())
                    }
                    BlobId::LOST => Err(Error::Io(format!(
                        "{} bytes of inode {ino} at offset {run_offset} are lost: a repair found their blob missing",
                        extent.len
                    ))),
                    blob if zone.has_replicated_content() => self.content.read_verified(blob, extent.blob_offset, run),
                    blob => self.content.read(blob, extent.blob_offset, run),
                };
                match read {
                    Ok(()) => at += extent.len,
                    Err(Error::NotFound) if retries < READ_RETRIES => {
                        // The extent was relocated or freed after it was resolved.
                        retries += 1;
                        continue 'resolve;
                    }
                    Err(Error::NotFound) => {
                        return Err(Error::Corrupt(format!(
                            "inode {ino} refers at offset {run_offset} to blob {}, which is missing",
                            extent.blob
                        )));
                    }
                    Err(error) if file.zone() == NO_ZONE => return Err(error),
                    Err(error) => {
                        self.outages.pause(error)?;
                        continue 'resolve;
                    }
                }
            }
            slice(out, offset, at, plan.until)?.fill(0);
            at = at.max(plan.until);
            if at >= end {
                return Ok((inode, (end - offset) as usize));
            }
        }
    }

    /// Writes `data` and returns the number of bytes written. The write is short only at the maximum file size, or if
    /// an error interrupts a very long write.
    ///
    /// Replicated zones use write-behind, so an error may belong to an earlier write through the same handle.
    pub fn write(&self, file: FileId, handle: u64, offset: u64, data: &[u8], kill_privileges: bool) -> Result<usize> {
        self.writable()?;
        self.check_writer(file, handle)?;
        let (zone, ino) = self.router.resolve(file)?;
        let mut inode = regular_inode(&*zone, ino)?;
        if zone.is_read_only() {
            return Err(Error::ReadOnly);
        }
        if data.is_empty() {
            return Ok(0);
        }
        // The state machine checks this too, but with write-behind it sees the write only after the call has returned.
        if !inode.allows_write_at(offset) {
            return Err(Error::NotPermitted);
        }
        let remaining = MAX_FILE_BYTES.saturating_sub(offset);
        if remaining == 0 {
            return Err(Error::FileTooLarge);
        }
        let data = data.get(..usize::try_from(remaining).unwrap_or(usize::MAX)).unwrap_or(data);
        let store = inode.flags.placement().store;
        // A write that clears privileges is not buffered, so that other nodes see the change at once.
        let clears_privileges = kill_privileges && inode.has_privileges();
        let mut written = 0;
        for chunk in data.chunks(WRITE_CHUNK) {
            let at = offset + written as u64;
            let hint = WriteHint {
                ino: self.content_ino(file),
                offset: at,
                size: inode.size,
                store,
                audience: SecurityDomain::of(&*zone),
            };
            let fence = self.fence(file);
            let written_chunk = match self.behind(&*zone, fence).filter(|_| !clears_privileges) {
                // The sync reports an earlier write that was refused, so that this one does not leave a hole behind it.
                Some(behind) if quota::is_near_limit(&*zone, ino) => behind
                    .sync(ino, handle)
                    .and_then(|()| self.write_chunk(&*zone, fence, (ino, hint), chunk, kill_privileges)),
                Some(behind) => self.write_buffered(&*zone, behind, (handle, hint), chunk, kill_privileges),
                None => self.write_chunk(&*zone, fence, (ino, hint), chunk, kill_privileges),
            };
            match self.fenced(&*zone, fence, written_chunk) {
                Ok(size) => inode.size = size,
                Err(_) if written > 0 => return Ok(written),
                Err(error) => return Err(error),
            }
            written += chunk.len();
        }
        Ok(written)
    }

    /// Writes at the current end of the file, as O_APPEND requires, even with writers on several nodes. Returns the
    /// number of bytes written. Appends of up to 8 MiB are atomic.
    pub(crate) fn append(&self, file: FileId, handle: u64, data: &[u8], kill_privileges: bool) -> Result<usize> {
        self.writable()?;
        self.check_writer(file, handle)?;
        let (zone, ino) = self.router.resolve(file)?;
        let inode = regular_inode(&*zone, ino)?;
        let store = inode.flags.placement().store;
        let mut written = 0;
        for chunk in data.chunks(WRITE_CHUNK) {
            // The real offset is known only when the command is applied. An estimate is good enough for the hint.
            let offset = inode.size + written as u64;
            let hint = WriteHint {
                ino: self.content_ino(file),
                offset,
                size: inode.size,
                store,
                audience: SecurityDomain::of(&*zone),
            };
            let staged = self.content.write(hint, chunk)?;
            let (pieces, store) = (staged.pieces, staged.store);
            let command = Command::Append { ino, pieces, store, kill_privileges, now: zone.now() };
            let fence = self.fence(file);
            let appended = propose_content(&*zone, &self.authorship.covered(fence.guard(command)), staged.pin);
            match self.fenced(&*zone, fence, appended) {
                Ok(_) => written += chunk.len(),
                Err(_) if written > 0 => return Ok(written),
                Err(error) => return Err(error),
            }
        }
        Ok(written)
    }

    /// Writes one chunk and returns the new file size.
    fn write_chunk(
        &self,
        zone: &dyn Zone,
        fence: Fence,
        (ino, hint): (Ino, WriteHint),
        data: &[u8],
        kill_privileges: bool,
    ) -> Result<u64> {
        let WriteHint { offset, size, .. } = hint;
        let staged = self.content.write(hint, data)?;
        let (pieces, store) = (staged.pieces, staged.store);
        let command = Command::Write { ino, offset, pieces, store, kill_privileges, now: zone.now() };
        let outcome = propose_content(zone, &self.authorship.covered(fence.guard(command)), staged.pin)?;
        Ok(outcome.inode.map_or(size, |(_, inode)| inode.size))
    }
}

impl NexusFs {
    /// Fails if a handle may not change its file's content any more, because it has lost a lock or earlier changes.
    pub(in crate::fs) fn check_writer(&self, file: FileId, handle: u64) -> Result<()> {
        self.check_locks(file, handle)?;
        let (zone, ino) = self.router.resolve(file)?;
        zone.write_behind().map_or(Ok(()), |behind| behind.check(ino, handle))
    }

    /// Writes one chunk through the write-behind buffer and returns the new file size.
    fn write_buffered(
        &self,
        zone: &dyn Zone,
        behind: &dyn WriteBehind,
        (handle, hint): (u64, WriteHint),
        data: &[u8],
        kill_privileges: bool,
    ) -> Result<u64> {
        let staged = self.content.write(hint, data)?;
        let (WriteHint { ino, offset, .. }, now) = (hint, zone.now());
        let Staged { pieces, store, pin } = staged;
        Ok(behind.write(FileWrite { ino, handle, offset, pieces, store, kill_privileges, now, pin })?.size)
    }

    /// Returns the zone's write-behind buffer if this write may use it. Strict consistency, writes under a lock and
    /// those of an author may not.
    fn behind<'a>(&self, zone: &'a dyn Zone, fence: Fence) -> Option<&'a dyn WriteBehind> {
        let may_buffer = self.consistency() != Consistency::Strict && !fence.is_held() && self.authorship.is_owner();
        zone.write_behind().filter(|_| may_buffer && !zone.is_offline())
    }
}

/// Proposes a command whose data is kept alive by `pin`.
fn propose_content(zone: &dyn Zone, command: &Command, pin: Box<dyn Send>) -> Result<Outcome> {
    let proposed = zone.propose(command);
    if zone.is_replicated() && proposed.as_ref().is_err_and(Error::is_indeterminate) {
        zone.keep_until_decided(pin);
        return proposed;
    }
    // Only now may the slices' blobs be sealed or dropped.
    drop(pin);
    proposed
}

/// Returns the part of `out` for the file range `[from, to)`, where `out` starts at file offset `offset`. It is empty
/// if `to` is before `from`.
fn slice(out: &mut [u8], offset: u64, from: u64, to: u64) -> Result<&mut [u8]> {
    let from = from.saturating_sub(offset) as usize;
    let to = (to.saturating_sub(offset) as usize).max(from);
    out.get_mut(from..to).ok_or(Error::Invalid)
}
