//! [`DirtyExtents`]: one layer of a file's buffered writes, and its effect on the inode and the extent map.

use std::collections::BTreeMap;

use nexus_kernel::command::{AttrChange, FileRange};
use nexus_kernel::model::{BlobSlice, Extent, FileKind, Inode};
use nexus_kernel::ports::write_behind::FileWrite;
use nexus_kernel::{Command, Ino, StoreId, Timestamp};
use smallvec::SmallVec;

use crate::cluster::raft::copies::Span;

/// The bytes and writes at which a layer is full.
pub(super) const MAX_BYTES: u64 = 16 << 20;
const MAX_WRITES: usize = 1024;
/// Content is sent ahead of its layer in steps of this size.
pub(super) const SEND_AHEAD_BYTES: u64 = 1 << 20;

/// Buffered writes to one file, in order, and the extents that they cover.
#[derive(Clone, Default)]
pub(crate) struct DirtyExtents {
    writes: Vec<FileRange>,
    /// The covered extents, by file offset. Where writes overlap, the newest wins.
    runs: BTreeMap<u64, Extent>,
    /// The highest end offset of any write.
    end: u64,
    bytes: u64,
    /// The content that has not been sent ahead, and the size of the rest.
    unsent: SmallVec<Span, 1>,
    sent_bytes: u64,
    store: StoreId,
    kill_privileges: bool,
    /// The time of the newest write.
    now: Timestamp,
    /// The new `ctime`, if that is the layer's only change.
    touched: Option<Timestamp>,
    handles: SmallVec<u64, 2>,
}

impl DirtyExtents {
    /// Whether the layer changes nothing.
    pub(super) fn is_empty(&self) -> bool {
        self.writes.is_empty() && self.touched.is_none()
    }

    /// Whether the layer changes only `ctime`.
    pub(super) fn is_touch(&self) -> bool {
        self.touched.is_some()
    }

    /// Sets `ctime`. Only for a layer without writes.
    pub(super) fn touch(&mut self, now: Timestamp) {
        self.touched = Some(now);
    }

    /// The number of writes, after merging contiguous ones.
    pub(super) fn len(&self) -> usize {
        self.writes.len()
    }

    /// The total bytes written.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether further writers must wait.
    pub(super) fn is_full(&self) -> bool {
        self.bytes >= MAX_BYTES || self.writes.len() >= MAX_WRITES
    }

    /// The file handles that the writes came through.
    pub(super) fn handles(&self) -> &[u64] {
        &self.handles
    }

    /// Whether `write` can join the layer. All writes of a layer go to the same store.
    pub(super) fn takes(&self, write: &FileWrite) -> bool {
        self.writes.is_empty() || self.store == write.store
    }

    /// Appends a write.
    pub(super) fn add(&mut self, write: &FileWrite) {
        let mut at = write.offset;
        for piece in &write.pieces {
            self.cover(at, Extent { len: piece.len, blob: piece.blob, blob_offset: piece.blob_offset });
            at += piece.len;
            match self.unsent.last_mut() {
                Some(last) if last.blob == piece.blob && last.offset + last.len == piece.blob_offset => {
                    last.len += piece.len
                }
                _ => self.unsent.push(Span::from(piece)),
            }
        }
        self.end = self.end.max(at);
        self.bytes += at - write.offset;
        (self.store, self.now, self.touched) = (write.store, write.now, None);
        self.kill_privileges |= write.kill_privileges;
        if !self.handles.contains(&write.handle) {
            self.handles.push(write.handle);
        }
        if !self.merge_with_last(write) {
            self.writes.push(FileRange { offset: write.offset, pieces: write.pieces.clone() });
        }
    }

    /// Takes the content that has not been sent ahead, if there is enough of it.
    pub(super) fn take_unsent(&mut self) -> Option<Vec<Span>> {
        if self.bytes - self.sent_bytes < SEND_AHEAD_BYTES {
            return None;
        }
        self.sent_bytes = self.bytes;
        Some(std::mem::take(&mut self.unsent).into_vec())
    }

    /// Merges `write` into the last write if it is contiguous in both the file and the blob. Returns whether it was.
    fn merge_with_last(&mut self, write: &FileWrite) -> bool {
        let [next] = write.pieces.as_slice() else { return false };
        let Some(last) = self.writes.last_mut() else { return false };
        let len: u64 = last.pieces.iter().map(|piece| piece.len).sum();
        let Some(piece) = last.pieces.last_mut() else { return false };
        let follows = last.offset + len == write.offset
            && piece.blob == next.blob
            && piece.blob_offset + piece.len == next.blob_offset;
        if !follows {
            return false;
        }
        let crc = nexus_kernel::util::checksum::combine(piece.crc, next.crc, next.len);
        *piece = BlobSlice { len: piece.len + next.len, crc, ..*piece };
        true
    }

    /// Maps `[at, at + extent.len)` to `extent`, replacing whatever covered that range.
    fn cover(&mut self, at: u64, extent: Extent) {
        let end = at + extent.len;
        let before = self.runs.range(..at).next_back().map(|(&start, &run)| (start, run));
        if let Some((start, run)) = before.filter(|(start, run)| start + run.len > at) {
            self.runs.insert(start, run.part(0, at - start));
            if start + run.len > end {
                self.runs.insert(end, run.part(end - start, start + run.len - end));
            }
        }
        while let Some((&start, &run)) = self.runs.range(at..end).next() {
            self.runs.remove(&start);
            if start + run.len > end {
                self.runs.insert(end, run.part(end - start, start + run.len - end));
            }
        }
        if let Some((&start, run)) = self.runs.range_mut(..at).next_back()
            && start + run.len == at
            && run.continues_with(&extent)
        {
            run.len += extent.len;
            return;
        }
        self.runs.insert(at, extent);
    }

    /// The command that commits this layer, unless it is empty.
    pub(super) fn command(&self, ino: Ino) -> Option<Command> {
        let (store, kill_privileges, now) = (self.store, self.kill_privileges, self.now);
        if let Some(now) = self.touched {
            return Some(Command::SetAttr { ino, change: AttrChange::default(), now });
        }
        match &self.writes[..] {
            [] => None,
            [FileRange { offset, pieces }] => {
                Some(Command::Write { ino, offset: *offset, pieces: pieces.clone(), store, kill_privileges, now })
            }
            _ => Some(Command::WriteMany { ino, writes: self.writes.clone(), store, kill_privileges, now }),
        }
    }

    /// Applies the layer to an inode. Writes that fill holes count as allocated only once they are committed.
    pub(super) fn over(&self, below: Inode) -> Inode {
        if let Some(ctime) = self.touched {
            return Inode { ctime, ..below };
        }
        if self.is_empty() || below.kind != FileKind::Regular {
            return below;
        }
        let beyond = |(start, run): (&u64, &Extent)| (start + run.len).saturating_sub(below.size.max(*start));
        let grown: u64 = self.runs.range(..).rev().map(beyond).take_while(|grown| *grown > 0).sum();
        Inode {
            size: below.size.max(self.end),
            allocated: below.allocated + grown,
            mtime: self.now,
            ctime: self.now,
            ..below
        }
    }

    /// The layer's extents that start in `from..to`.
    pub(super) fn runs(&self, from: u64, to: u64) -> impl DoubleEndedIterator<Item = (u64, Extent)> {
        let range = (from < to).then(|| self.runs.range(from..to));
        range.into_iter().flatten().map(|(start, run)| (*start, *run))
    }

    /// The parts of a lower extent that this layer does not cover, in order.
    pub(super) fn uncovered(&self, at: u64, extent: Extent) -> SmallVec<(u64, Extent), 2> {
        let (mut left, end, mut from) = (SmallVec::new(), at + extent.len, at);
        let before = self.runs.range(..=at).next_back().map(|(&start, run)| start + run.len);
        from = from.max(before.unwrap_or(0));
        while from < end {
            let next = self.runs.range(from..end).next().map(|(&start, run)| (start, start + run.len));
            let (stop, after) = next.unwrap_or((end, end));
            if stop > from {
                left.push((from, extent.part(from - at, stop - from)));
            }
            from = after;
        }
        left
    }
}
