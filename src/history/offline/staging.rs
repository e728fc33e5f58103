//! [`Staging`]: the unnamed file of the zone from which a merge's patch takes its content.
//!
//! It outlasts a lost connection. A write whose outcome is unknown is repeated with the same bytes at the same offset, so
//! it does not matter whether the first one commits too.

use std::ops::Range;
use std::sync::Arc;

use nexus_kernel::fs::KeptOpen;
use nexus_kernel::{Command, Error, FileId, Ino, NexusFs, ReadSet, Result, ZoneIndex};
use nexus_zone::cluster::node::upload_key;

use super::{COPY_BYTES, Member, store};

/// The most bytes that one command clones. Its extents are read in one step.
const CLONE_BYTES: u64 = 256 << 20;

pub(super) struct Staging {
    member: Member,
    fs: Arc<NexusFs>,
    index: ZoneIndex,
    /// It is freed when this is dropped.
    file: Option<(Ino, KeptOpen)>,
    /// Whether the zone knows the file as this member's upload.
    is_announced: bool,
    /// The offset of the bytes in `buffer`.
    written: u64,
    buffer: Vec<u8>,
    /// The file's allocated bytes after the last commit.
    allocated: u64,
    /// The most bytes of one write, which are those that an interruption can cost.
    pub step_bytes: u64,
}

impl Staging {
    pub(super) fn new(member: Member, fs: Arc<NexusFs>, index: ZoneIndex) -> Staging {
        let buffer = Vec::new();
        Staging {
            member,
            fs,
            index,
            file: None,
            is_announced: false,
            written: 0,
            buffer,
            allocated: 0,
            step_bytes: COPY_BYTES,
        }
    }

    /// Whether the zone still has all that was written. A leader frees the file if this member stays away for long.
    pub(super) fn is_intact(&self) -> Result<bool> {
        let Some((ino, _)) = &self.file else { return Ok(true) };
        self.member.shared.read_barrier(ReadSet::Anything)?;
        Ok(self.member.shared.inode(*ino)?.is_some_and(|inode| inode.allocated >= self.allocated))
    }

    /// Adds bytes, and returns their offset. After an error, they have not been added.
    pub(super) fn append(&mut self, bytes: &[u8]) -> Result<u64> {
        if (self.buffer.len() + bytes.len()) as u64 > self.step_bytes {
            // An upload of more than one write is worth resuming after an outage, so the leader is asked to keep it.
            self.flush()?;
            self.announce()?;
        }
        let offset = self.written + self.buffer.len() as u64;
        self.buffer.extend_from_slice(bytes);
        Ok(offset)
    }

    /// Adds up to `len` bytes of one of the zone's files without sending them, and returns where they are.
    pub(super) fn append_clone(&mut self, from: Ino, len: u64) -> Result<Range<u64>> {
        // The buffered bytes have been promised the offsets from `written` on, so they go before the clone.
        self.flush()?;
        let to = self.file()?;
        let zone = self.member.shared.clone();
        let start = self.written;
        // A clone that seems to fail may commit later, so its range is never used again.
        self.written += len;
        let mut cloned = 0;
        while cloned < len {
            let from_offset = cloned;
            let to_offset = start + cloned;
            let step = CLONE_BYTES.min(len - cloned);
            let now = zone.now();
            let command = Command::Clone { from, from_offset, to, to_offset, len: step, kill_privileges: false, now };
            match zone.propose(&command) {
                Ok(outcome) if outcome.count > 0 => cloned += outcome.count,
                // Another member has shortened or removed the file.
                Ok(_) | Err(Error::Stale | Error::NotFound) => break,
                Err(error) => return Err(error),
            }
        }
        self.note_allocated(to)?;
        Ok(start..start + cloned)
    }

    /// Reads a range that was cloned.
    pub(super) fn read(&self, range: Range<u64>) -> Result<Vec<u8>> {
        let (ino, _) = self.file.as_ref().ok_or(Error::Stale)?;
        let mut bytes = vec![0; (range.end - range.start) as usize];
        let count = self.fs.read_from(&*self.member.shared, *ino, range.start, &mut bytes)?;
        bytes.truncate(count);
        Ok(bytes)
    }

    /// Makes the file durable in the zone, and returns its inode number.
    pub(super) fn finish(&mut self) -> Result<Option<Ino>> {
        self.flush()?;
        self.member.shared.sync()?;
        Ok(self.file.as_ref().map(|(ino, _)| *ino))
    }

    fn file(&mut self) -> Result<Ino> {
        if let Some((ino, _)) = &self.file {
            return Ok(*ino);
        }
        let zone = &*self.member.shared;
        let ino = zone.allocate_ino()?;
        // The file counts as open before it exists, because one without a name is freed if nobody has it open.
        let open = self.fs.keep_open(FileId::new(self.index, ino));
        let parent = Ino::ROOT;
        let now = zone.now();
        zone.propose(&Command::CreateUnnamed { parent, ino, mode: 0o600, umask: 0, uid: 0, gid: 0, now })?;
        crate::zone_quotas::exempt(zone, ino)?;
        Ok(self.file.insert((ino, open)).0)
    }

    /// Asks the leader to keep the file while this member is away.
    fn announce(&mut self) -> Result<()> {
        if !self.is_announced
            && let Some((ino, _)) = &self.file
        {
            store(&*self.member.shared, &upload_key(self.member.id), Some(ino))?;
            self.is_announced = true;
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let ino = self.file()?;
        let zone = &*self.member.shared;
        self.member.write(zone, ino, self.written, &self.buffer, zone.now())?;
        self.note_allocated(ino)?;
        // Only a success moves on, so that the next flush repeats a failed write at the same offset.
        self.written += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }

    fn note_allocated(&mut self, ino: Ino) -> Result<()> {
        self.allocated = self.member.shared.inode(ino)?.ok_or(Error::Stale)?.allocated;
        Ok(())
    }
}
