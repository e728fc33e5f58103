//! [`Upload`]: copies the content that a branch has written into the zone, where a patch can take it over.

use std::collections::HashMap;
use std::sync::Arc;

use nexus_kernel::command::Piece;
use nexus_kernel::fs::KeptOpen;
use nexus_kernel::model::Extent;
use nexus_kernel::query::history::{follow_pins, read};
use nexus_kernel::query::scan::find_blob;
use nexus_kernel::{BlobId, Command, Error, FileId, Ino, NexusFs, Result, ZoneIndex};
use nexus_zone::cluster::store::records::Forwards;

use super::branch::OfflineBranch;
use super::{COPY_BYTES, Member};
use crate::changes::ContentSource;

/// An unnamed file of the zone, which is freed when this is dropped. After an error it is of no further use.
pub struct Upload {
    pub(super) member: Member,
    pub(super) branch: Arc<OfflineBranch>,
    pub(super) fs: Arc<NexusFs>,
    /// The index at which `fs` serves the zone.
    pub(super) index: ZoneIndex,
    file: Option<(Ino, KeptOpen)>,
    /// The file's size, and the bytes that are to follow.
    written: u64,
    buffer: Vec<u8>,
    /// For the address of each uploaded range: its offset in the file, and its length.
    uploaded: HashMap<(BlobId, u64), (u64, u64)>,
}

impl Upload {
    pub fn new(member: &Member, branch: Arc<OfflineBranch>, fs: Arc<NexusFs>, index: ZoneIndex) -> Upload {
        let member = member.clone();
        let buffer = Vec::new();
        let uploaded = HashMap::new();
        Upload { member, branch, fs, index, file: None, written: 0, buffer, uploaded }
    }

    /// Uploads what the branch has written so far. Programs may go on changing it.
    pub fn send_ahead(&mut self) -> Result<()> {
        for ino in self.branch.changed_inodes()? {
            if nexus_kernel::Zone::inode(&*self.branch, ino)?.is_none_or(|inode| inode.nlink == 0) {
                continue;
            }
            for (_, extent) in self.branch.extents(ino)? {
                match self.own(extent) {
                    // It has been overwritten since, or the merge will report the error.
                    Ok(_) | Err(Failure::Read(_)) => {}
                    Err(Failure::Write(error)) => return Err(error),
                }
            }
        }
        self.finish().map(drop)
    }

    /// Makes the file durable in the zone, and returns its inode number.
    pub(super) fn finish(&mut self) -> Result<Option<Ino>> {
        self.flush()?;
        self.member.shared.sync()?;
        Ok(self.file.as_ref().map(|(ino, _)| *ino))
    }

    /// Returns the pieces of an extent that the branch has written, and none for other extents.
    fn own(&mut self, extent: Extent) -> std::result::Result<Vec<Piece>, Failure> {
        let mut pieces = Vec::new();
        let mut skip = 0;
        while skip < extent.len && extent.blob.is_some() && !extent.is_inherited() {
            let rest = extent.len - skip;
            let address = (extent.blob, extent.blob_offset + skip);
            let (offset, len) = match self.uploaded.get(&address) {
                Some(range) => *range,
                None => {
                    let part = extent.part(skip, rest.min(COPY_BYTES));
                    let bytes = self.branch.read_extent(part).map_err(Failure::Read)?;
                    let range = (self.append(&bytes).map_err(Failure::Write)?, part.len);
                    *self.uploaded.entry(address).or_insert(range)
                }
            };
            pieces.push(Piece::Staged { offset, len: len.min(rest) });
            skip += len;
        }
        Ok(pieces)
    }

    /// Returns the offset of the bytes in the file.
    fn append(&mut self, bytes: &[u8]) -> Result<u64> {
        if (self.buffer.len() + bytes.len()) as u64 > COPY_BYTES {
            self.flush()?;
        }
        self.buffer.extend_from_slice(bytes);
        Ok(self.written + (self.buffer.len() - bytes.len()) as u64)
    }

    fn flush(&mut self) -> Result<()> {
        let zone = &*self.member.shared;
        if self.buffer.is_empty() {
            return Ok(());
        }
        let ino = match &self.file {
            Some((ino, _)) => *ino,
            None => {
                let ino = zone.allocate_ino()?;
                let open = self.fs.keep_open(FileId::new(self.index, ino));
                let parent = Ino::ROOT;
                let now = zone.now();
                zone.propose(&Command::CreateUnnamed { parent, ino, mode: 0o600, umask: 0, uid: 0, gid: 0, now })?;
                crate::zone_quotas::exempt(zone, ino)?;
                self.file.insert((ino, open)).0
            }
        };
        self.member.write(zone, ino, self.written, &self.buffer, zone.now())?;
        self.written += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }

    /// Returns whether the zone still has the content of an inherited extent.
    fn is_kept(&self, extent: Extent) -> Result<bool> {
        for part in read(&*self.member.shared, |state| follow_pins(state, extent))? {
            if part.blob.is_some() && find_blob(&*self.member.shared, part.blob)?.is_none() {
                return Ok(false);
            }
            // After an upload, a blob's record can outlast its replicas.
            let forwards = read(&*self.member.shared, |state| Forwards::read(state, part.blob, &|_| Ok(true)))?;
            if forwards.follow(part.blob_offset, part.len).iter().all(|forward| forward.to.blob.is_some()) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

enum Failure {
    Read(Error),
    Write(Error),
}

impl ContentSource for Upload {
    fn bytes(&mut self, bytes: &[u8]) -> Result<Piece> {
        Ok(Piece::Staged { offset: self.append(bytes)?, len: bytes.len() as u64 })
    }

    fn extent(&mut self, extent: Extent) -> Result<Vec<Piece>> {
        if extent.blob.is_some() && !extent.is_inherited() {
            return self.own(extent).map_err(|(Failure::Read(error) | Failure::Write(error))| error);
        }
        if self.is_kept(extent)? {
            return Ok(vec![Piece::Extent(extent)]);
        }
        // Others have replaced or uploaded this content, and this member never wrote to it. A replica may be left.
        let mut pieces = Vec::new();
        for skip in (0..extent.len).step_by(COPY_BYTES as usize) {
            let part = extent.part(skip, COPY_BYTES.min(extent.len - skip));
            pieces.push(match self.branch.read_extent(part) {
                Ok(bytes) => self.bytes(&bytes)?,
                // The zone's store may have it, so the merge waits.
                Err(error @ Error::Unavailable(_)) => return Err(error),
                Err(error) => {
                    tracing::warn!("a file comes back without content that the zone has freed: {error}");
                    Piece::Extent(Extent { len: part.len, blob: BlobId::LOST, blob_offset: 0 })
                }
            });
        }
        Ok(pieces)
    }
}
