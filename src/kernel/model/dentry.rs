//! Directory entries and their positions.
//!
//! An entry's position never changes while the entry exists. It is 55 bits of the name's hash followed by 8 bits that
//! resolve hash collisions. The position serves as the key, the readdir order and the seekdir cookie, so a listing
//! resumes exactly where it stopped however the directory changes. Keys by name would need a second index for cookies.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::error::Result;
use crate::ids::Ino;
use crate::model::{FileKind, codec};

/// The number of low bits in a position that resolve hash collisions.
pub const SLOT_BITS: u32 = 8;

/// A directory entry.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Dentry {
    /// The inode that the name refers to.
    pub ino: Ino,
    /// The inode's file type.
    pub kind: FileKind,
    /// The name, 1 to 255 bytes.
    pub name: Bytes,
}

/// A [`Dentry`] that borrows its name from the encoded bytes.
#[derive(Deserialize)]
struct Borrowed<'a> {
    ino: Ino,
    kind: FileKind,
    name: &'a [u8],
}

impl Dentry {
    /// Decodes an entry. Its name shares the buffer of `bytes`.
    pub fn decode(bytes: &Bytes) -> Result<Dentry> {
        let Borrowed { ino, kind, name } = codec::decode_borrowed("dentry", bytes)?;
        Ok(Dentry { ino, kind, name: bytes.slice_ref(name) })
    }

    /// Returns the file type of an encoded entry.
    pub(crate) fn kind_of(bytes: &[u8]) -> Result<FileKind> {
        codec::decode_borrowed::<Borrowed<'_>>("dentry", bytes).map(|entry| entry.kind)
    }
}

/// The width of the hash. This crate's tests use few bits, so that all of them exercise collisions.
const HASH_BITS: u32 = if cfg!(test) { 5 } else { 55 };

/// Returns the first of the 256 positions that `name` can have.
///
/// The result is at least 256, which leaves cookies 0 to 255 free, and below 2^63, so that it fits in an `off_t`.
/// `seed` is specific to the zone, so that outsiders cannot craft collisions.
pub fn name_hash(seed: u64, name: &[u8]) -> u64 {
    let hash = xxhash_rust::xxh3::xxh3_64_with_seed(name, seed);
    (hash >> (64 - HASH_BITS)).max(1) << SLOT_BITS
}
