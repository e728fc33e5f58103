//! [`Upload`]: brings the content that a branch has written into the zone, where a patch can take it over.
//!
//! The branch has a whole copy of each file that it has written to, but only the differences are sent. The zone's version
//! is first cloned into the `Staging` file, where nobody else can change it, and then compared block by block:
//!
//! ```text
//! branch     a b X d e Y
//! staging    a b c d e     X Y      the clone, and then what was sent
//! patch      [a b] [X] [d e] [Y]
//! ```

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::sync::Arc;

use nexus_kernel::command::Piece;
use nexus_kernel::model::{Extent, FileKind};
use nexus_kernel::query::history::{follow_pins, read};
use nexus_kernel::query::names::first_name;
use nexus_kernel::query::scan::find_blob;
use nexus_kernel::{BlobId, Error, Ino, Name, NexusFs, Result, Zone, ZoneIndex};
use nexus_zone::cluster::store::records::Forwards;

use super::branch::OfflineBranch;
use super::staging::Staging;
use super::{COPY_BYTES, Member};
use crate::changes::ContentSource;

/// Smaller files are sent whole, which costs less than the commit of a clone.
const MIN_COMPARED_BYTES: u64 = 128 << 10;
/// The unit of a comparison.
const BLOCK_BYTES: usize = 512;
/// A shorter run of equal blocks is sent with its neighbours, so that the file does not fall into tiny extents.
const MIN_REUSED_BYTES: usize = 2048;
/// A file is no longer compared once this much more of it has differed than was equal. Its old version may have to be
/// downloaded.
const MAX_WASTED_BYTES: u64 = 64 << 20;
/// The upload is repeated this often at most while programs keep writing. The rest is sent while their changes wait.
const MAX_PASSES: usize = 4;

/// The content of a merge on its way to the zone. After a lost connection, it goes on where it was.
pub struct Upload {
    pub(super) member: Member,
    pub(super) branch: Arc<OfflineBranch>,
    pub(super) fs: Arc<NexusFs>,
    /// The index at which `fs` serves the zone.
    pub(super) index: ZoneIndex,
    staging: Staging,
    /// Where the staging file has each range of the branch's blobs, by the address at which that begins.
    uploaded: BTreeMap<(BlobId, u64), Range<u64>>,
    /// The clones of the zone's files.
    references: HashMap<Ino, Reference>,
    sent_bytes: u64,
    pub(super) own_files: BTreeSet<Ino>,
}

/// The zone's version of a file, in the staging file.
struct Reference {
    range: Range<u64>,
    /// How many more bytes may differ.
    credit_bytes: u64,
}

/// A part of a file that is being sent.
#[derive(PartialEq, Eq, Debug)]
struct Run {
    range: Range<usize>,
    is_equal: bool,
}

/// Splits `new` into the runs that `old` has at the same offsets, and those between them.
fn compare(old: &[u8], new: &[u8]) -> Vec<Run> {
    let mut blocks: Vec<Run> = Vec::new();
    for start in (0..new.len()).step_by(BLOCK_BYTES) {
        let range = start..new.len().min(start + BLOCK_BYTES);
        let is_equal = old.get(range.clone()) == new.get(range.clone());
        extend(&mut blocks, Run { range, is_equal });
    }
    let mut runs = Vec::new();
    for Run { range, is_equal } in blocks {
        let is_equal = is_equal && (range.len() >= MIN_REUSED_BYTES || range.len() == new.len());
        extend(&mut runs, Run { range, is_equal });
    }
    runs
}

fn extend(runs: &mut Vec<Run>, next: Run) {
    match runs.last_mut() {
        Some(last) if last.is_equal == next.is_equal => last.range.end = next.range.end,
        _ => runs.push(next),
    }
}

/// Where some bytes will lie in a file that takes the place of one of the zone's.
#[derive(Clone, Copy)]
struct Position {
    replaced: Ino,
    offset: u64,
}

impl Upload {
    pub fn new(member: &Member, branch: Arc<OfflineBranch>, fs: Arc<NexusFs>, index: ZoneIndex) -> Upload {
        Upload {
            member: member.clone(),
            branch,
            staging: Staging::new(member.clone(), fs.clone(), index),
            fs,
            index,
            uploaded: BTreeMap::new(),
            references: HashMap::new(),
            sent_bytes: 0,
            own_files: BTreeSet::new(),
        }
    }

    #[cfg(test)]
    pub(super) fn send_ahead(&mut self) -> Result<()> {
        self.send_in_steps(&|| COPY_BYTES)
    }

    /// Uploads what the branch has written so far, in writes of at most `step_bytes`, which follows the link's bandwidth.
    /// Programs may go on changing the branch.
    pub fn send_in_steps(&mut self, step_bytes: &dyn Fn() -> u64) -> Result<()> {
        if !self.staging.is_intact()? {
            tracing::info!("the zone has freed the upload of a merge, which starts again");
            let own_files = std::mem::take(&mut self.own_files);
            *self = Upload { own_files, ..Upload::new(&self.member, self.branch.clone(), self.fs.clone(), self.index) };
        }
        for _ in 0..MAX_PASSES {
            let sent_before = self.sent_bytes;
            for ino in self.branch.changed_inodes()? {
                self.send_file(ino, step_bytes)?;
            }
            self.finish()?;
            // Programs have written so little since the last pass that the merge can send the rest.
            if self.sent_bytes - sent_before < self.staging.step_bytes {
                break;
            }
        }
        Ok(())
    }

    /// Whether this is the upload of `branch`.
    pub fn is_of(&self, branch: &Arc<OfflineBranch>) -> bool {
        Arc::ptr_eq(&self.branch, branch)
    }

    /// The zone's inodes to which the merge has given this member's own content.
    pub fn own_files(&self) -> &BTreeSet<Ino> {
        &self.own_files
    }

    /// Makes the upload durable in the zone, and returns the inode number of its file.
    pub(super) fn finish(&mut self) -> Result<Option<Ino>> {
        self.staging.finish()
    }

    fn send_file(&mut self, ino: Ino, step_bytes: &dyn Fn() -> u64) -> Result<()> {
        let Some(inode) = self.branch.inode(ino)?.filter(|inode| inode.nlink > 0) else { return Ok(()) };
        let replaced = if inode.size >= MIN_COMPARED_BYTES { self.counterpart(ino)? } else { None };
        for (offset, extent) in self.branch.extents(ino)? {
            for skip in (0..extent.len).step_by(COPY_BYTES as usize) {
                self.staging.step_bytes = step_bytes().min(COPY_BYTES);
                let position = replaced.map(|replaced| Position { replaced, offset: offset + skip });
                match self.upload_extent(extent.part(skip, COPY_BYTES.min(extent.len - skip)), position) {
                    // A program may have overwritten unreadable content since. If not, the merge reads it again and
                    // fails.
                    Ok(_) | Err(Failure::Read(_)) => {}
                    Err(Failure::Write(error)) => return Err(error),
                }
            }
        }
        Ok(())
    }

    /// Returns the zone's version of a file of the branch: the same inode, or else the file with its name.
    fn counterpart(&self, ino: Ino) -> Result<Option<Ino>> {
        let zone = &*self.member.shared;
        if zone.inode(ino)?.is_some_and(|inode| inode.nlink > 0) {
            return Ok(Some(ino));
        }
        let Some(name) = read(&*self.branch, |state| first_name(state, ino))? else { return Ok(None) };
        let entry = zone.lookup(name.parent, Name::new(&name.name)?)?;
        Ok(entry.filter(|(_, entry)| entry.kind == FileKind::Regular).map(|(_, entry)| entry.ino))
    }

    /// Uploads what the staging file lacks of an extent, and returns the extent's pieces in that file.
    fn upload_extent(
        &mut self,
        extent: Extent,
        position: Option<Position>,
    ) -> std::result::Result<Vec<Piece>, Failure> {
        // Only content that the branch has written needs to be sent.
        if !extent.blob.is_some() || extent.is_inherited() {
            return Ok(Vec::new());
        }
        let mut pieces = Vec::new();
        let mut skip = 0;
        // A round either takes a piece that is uploaded already, or uploads the gap at `skip`. In the second case
        // `skip` stays, and the next round finds the gap in `uploaded`.
        while skip < extent.len {
            let rest = extent.len - skip;
            let address = (extent.blob, extent.blob_offset + skip);
            if let Some(range) = self.find_uploaded(extent.blob, extent.blob_offset + skip) {
                let len = rest.min(range.end - range.start);
                pieces.push(Piece::Staged { offset: range.start, len });
                skip += len;
                continue;
            }
            // The gap ends where the next uploaded range of this blob begins, so that nothing is sent twice.
            let next = self.uploaded.range(address..).next().filter(|((blob, _), _)| *blob == extent.blob);
            let gap = next.map_or(rest, |((_, start), _)| rest.min(start - address.1));
            let part = extent.part(skip, gap.min(self.staging.step_bytes));
            let bytes = self.branch.read_extent(part).map_err(Failure::Read)?;
            let position = position.map(|position| Position { offset: position.offset + skip, ..position });
            let mut start = address.1;
            for range in self.stage(&bytes, position).map_err(Failure::Write)? {
                let len = range.end - range.start;
                self.uploaded.insert((extent.blob, start), range);
                start += len;
            }
        }
        Ok(pieces)
    }

    /// Returns where the staging file has a blob's bytes from an offset on.
    fn find_uploaded(&self, blob: BlobId, offset: u64) -> Option<Range<u64>> {
        let ((_, start), range) = self.uploaded.range((blob, 0)..=(blob, offset)).next_back()?;
        Some(range.start + (offset - start)..range.end).filter(|rest| !rest.is_empty())
    }

    /// Returns the consecutive ranges of the staging file that have `bytes`, after sending those that it lacks.
    fn stage(&mut self, bytes: &[u8], position: Option<Position>) -> Result<Vec<Range<u64>>> {
        let (old_start, old) = match position {
            Some(position) => self.old_bytes(position, bytes.len() as u64)?,
            None => (0, Vec::new()),
        };
        let mut ranges = Vec::new();
        let mut sent_bytes = 0;
        for Run { range, is_equal } in compare(&old, bytes) {
            let len = range.len() as u64;
            let start = if is_equal {
                old_start + range.start as u64
            } else {
                sent_bytes += len;
                self.staging.append(bytes.get(range).unwrap_or_default())?
            };
            ranges.push(start..start + len);
        }
        self.sent_bytes += sent_bytes;
        if let Some(reference) = position.and_then(|position| self.references.get_mut(&position.replaced)) {
            let reused_bytes = bytes.len() as u64 - sent_bytes;
            reference.credit_bytes = (reference.credit_bytes + reused_bytes).saturating_sub(sent_bytes);
        }
        Ok(ranges)
    }

    /// Returns up to `len` bytes that the zone's version has at a position, and their offset in the staging file.
    fn old_bytes(&mut self, Position { replaced, offset }: Position, len: u64) -> Result<(u64, Vec<u8>)> {
        if !self.references.contains_key(&replaced) {
            let size = self.member.shared.inode(replaced)?.map_or(0, |inode| inode.size);
            let range = if size > 0 { self.staging.append_clone(replaced, size)? } else { 0..0 };
            self.references.insert(replaced, Reference { range, credit_bytes: MAX_WASTED_BYTES });
        }
        let reference = self.references.get_mut(&replaced).ok_or(Error::Stale)?;
        let start = reference.range.start + offset;
        if reference.credit_bytes == 0 || start >= reference.range.end {
            return Ok((start, Vec::new()));
        }
        match self.staging.read(start..reference.range.end.min(start + len)) {
            Ok(bytes) => Ok((start, bytes)),
            Err(error) => {
                tracing::debug!("inode {replaced} cannot be read in the zone, so the rest of it is sent: {error}");
                reference.credit_bytes = 0;
                Ok((start, Vec::new()))
            }
        }
    }

    /// Returns whether the zone still has the content of an inherited extent.
    fn zone_still_has(&self, extent: Extent) -> Result<bool> {
        for part in read(&*self.member.shared, |state| follow_pins(state, extent))? {
            if part.blob.is_some() && find_blob(&*self.member.shared, part.blob)?.is_none() {
                return Ok(false);
            }
            // If all of this part is forwarded, it has moved to the zone's store. The blob's record can then outlast
            // its replicas, so a patch must not refer to it.
            let forwards = read(&*self.member.shared, |state| Forwards::read(state, part.blob, &|_| Ok(true)))?;
            if forwards.follow(part.blob_offset, part.len).iter().all(|forward| forward.to.blob.is_some()) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

enum Failure {
    /// The branch's content could not be read.
    Read(Error),
    /// The staging file could not be written.
    Write(Error),
}

impl ContentSource for Upload {
    fn text(&mut self, text: &[u8], replaced: Ino) -> Result<Vec<Piece>> {
        // The clone may be of an earlier version, but only equal bytes are taken from it.
        let position = (text.len() as u64 >= MIN_COMPARED_BYTES).then_some(Position { replaced, offset: 0 });
        let staged = |range: Range<u64>| Piece::Staged { offset: range.start, len: range.end - range.start };
        Ok(self.stage(text, position)?.into_iter().map(staged).collect())
    }

    fn extent(&mut self, extent: Extent) -> Result<Vec<Piece>> {
        if extent.blob.is_some() && !extent.is_inherited() {
            return self.upload_extent(extent, None).map_err(|(Failure::Read(error) | Failure::Write(error))| error);
        }
        if self.zone_still_has(extent)? {
            return Ok(vec![Piece::Extent(extent)]);
        }
        // The branch has no copy of this content, and the zone has freed it or moved it to its store. What can still be
        // read is sent again.
        let mut pieces = Vec::new();
        for skip in (0..extent.len).step_by(COPY_BYTES as usize) {
            let part = extent.part(skip, COPY_BYTES.min(extent.len - skip));
            pieces.push(match self.branch.read_if_stored(part) {
                Ok(Some(bytes)) => Piece::Staged { offset: self.staging.append(&bytes)?, len: part.len },
                Ok(None) | Err(Error::Corrupt(_)) => {
                    tracing::warn!("a file comes back without blob {}, which the zone has freed", part.blob);
                    Piece::Extent(Extent { len: part.len, blob: BlobId::LOST, blob_offset: 0 })
                }
                // A member or the zone's store may still have it, so the merge waits.
                Err(error) => return Err(error),
            });
        }
        Ok(pieces)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn only_equal_bytes_are_reused_and_little_else_is_sent(
            old_len in 0..40_000usize,
            new_len in 1..40_000usize,
            changes in vec(0..40_000usize, 0..4),
        ) {
            let old = vec![1; old_len];
            let mut new = vec![1; new_len];
            for at in &changes {
                new[at % new_len] = 2;
            }
            let mut end = 0;
            let mut sent = 0;
            for Run { range, is_equal } in compare(&old, &new) {
                prop_assert_eq!(range.start, end);
                prop_assert!(!is_equal || old.get(range.clone()) == new.get(range.clone()));
                end = range.end;
                sent += if is_equal { 0 } else { range.len() };
            }
            prop_assert_eq!(end, new_len);
            let slack = (changes.len() + 1) * (BLOCK_BYTES + MIN_REUSED_BYTES);
            prop_assert!(sent <= new_len.saturating_sub(old_len) + slack);
        }
    }
}
