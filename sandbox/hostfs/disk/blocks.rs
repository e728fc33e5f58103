//! Compares and hashes the content of files. Holes are skipped, and count as the zeros that they read as.

use std::fs::File;
use std::os::unix::fs::FileExt;

use nexus_kernel::Result;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3Default;

use super::{OrError, Status};

const BLOCK_BYTES: u64 = 256 << 10;

/// Stands for content of a known size that was not kept: the XXH3 of each block that is not all zeros, after its offset.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Digest(u128);

impl Digest {
    /// Files with more data get none.
    pub(crate) const MAX_BYTES: u64 = 4 << 30;

    pub(crate) fn of_file(file: &File) -> Result<Digest> {
        let mut hasher = Xxh3Default::new();
        let mut blocks = Blocks::of(file)?;
        while let Some(offset) = blocks.advance()? {
            hasher.update(&offset.to_le_bytes());
            hasher.update(&blocks.block);
        }
        Ok(Digest(hasher.digest128()))
    }

    pub(crate) fn of_bytes(bytes: &[u8]) -> Digest {
        let mut hasher = Xxh3Default::new();
        for (number, block) in bytes.chunks(BLOCK_BYTES as usize).enumerate().filter(|(_, block)| !is_zeros(block)) {
            hasher.update(&(number as u64 * BLOCK_BYTES).to_le_bytes());
            hasher.update(block);
        }
        Digest(hasher.digest128())
    }
}

pub(crate) fn has_same_bytes(one: &File, other: &File) -> Result<bool> {
    let mut one = Blocks::of(one)?;
    let mut other = Blocks::of(other)?;
    loop {
        match (one.advance()?, other.advance()?) {
            (None, None) => return Ok(one.size_bytes == other.size_bytes),
            (offset, other_offset) if offset == other_offset && one.block == other.block => {}
            _ => return Ok(false),
        }
    }
}

/// Returns `len` bytes of a file, or fewer at its end.
pub(crate) fn read_range(file: &File, offset: u64, len: u64) -> Result<Vec<u8>> {
    let mut bytes = vec![0; len.min(Status::of(file)?.inode.size.saturating_sub(offset)) as usize];
    file.read_exact_at(&mut bytes, offset).or_error()?;
    Ok(bytes)
}

fn is_zeros(block: &[u8]) -> bool {
    block.iter().all(|byte| *byte == 0)
}

struct Blocks<'a> {
    file: &'a File,
    size_bytes: u64,
    next_offset: u64,
    block: Vec<u8>,
}

impl Blocks<'_> {
    fn of(file: &File) -> Result<Blocks<'_>> {
        Ok(Blocks { file, size_bytes: Status::of(file)?.inode.size, next_offset: 0, block: Vec::new() })
    }

    /// Reads the next block that is not all zeros, and returns its offset.
    fn advance(&mut self) -> Result<Option<u64>> {
        while self.next_offset < self.size_bytes {
            let offset = match rustix::fs::seek(self.file, rustix::fs::SeekFrom::Data(self.next_offset)) {
                Err(Errno::NXIO) => break,
                data => data.or_error()? / BLOCK_BYTES * BLOCK_BYTES,
            };
            self.next_offset = offset + BLOCK_BYTES;
            self.block.resize(BLOCK_BYTES.min(self.size_bytes.saturating_sub(offset)) as usize, 0);
            self.file.read_exact_at(&mut self.block, offset).or_error()?;
            if !is_zeros(&self.block) {
                return Ok(Some(offset));
            }
        }
        Ok(None)
    }
}
