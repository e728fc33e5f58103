//! The keys of all tables. Numbers are big-endian, so that byte order equals numeric order.

use crate::error::{Error, Result};
use crate::ids::{BlobId, Ino};
use crate::ports::metastore::Key;

/// Key of an inode, symlink or orphan.
#[inline]
pub fn ino(ino: Ino) -> Key {
    Key::from(&ino.0.to_be_bytes())
}

/// Key of a blob.
#[inline]
pub fn blob(blob: BlobId) -> Key {
    Key::from(&blob.0.to_be_bytes())
}

/// Key of the dentry at `position` of `parent`.
#[inline]
pub fn dentry(parent: Ino, position: u64) -> Key {
    pair(parent.0, position)
}

/// Key of the extent of `ino` that starts at `offset`.
#[inline]
pub fn extent(ino: Ino, offset: u64) -> Key {
    pair(ino.0, offset)
}

/// Key of the back reference from `blob` to an inode that has extents in it.
#[inline]
pub fn blob_ref(blob: BlobId, ino: Ino) -> Key {
    pair(blob.0, ino.0)
}

/// Key of an extended attribute.
pub fn xattr(ino: Ino, name: &[u8]) -> Key {
    let mut key = Key::from(&ino.0.to_be_bytes());
    key.extend(name);
    key
}

/// Key of a setting.
pub fn sys(name: &str) -> Key {
    Key::from(name.as_bytes())
}

/// Key made of two numbers.
#[inline]
pub fn pair(high: u64, low: u64) -> Key {
    let mut key = Key::from(&high.to_be_bytes());
    key.extend(low.to_be_bytes());
    key
}

/// The half-open range of all keys that start with `high`.
#[inline]
pub fn prefix(high: u64) -> (Key, Key) {
    (Key::from(&high.to_be_bytes()), Key::from(&high.saturating_add(1).to_be_bytes()))
}

/// Parses an eight-byte key.
#[inline]
pub fn parse_one(key: &[u8]) -> Result<u64> {
    <[u8; 8]>::try_from(key).map(u64::from_be_bytes).map_err(|_| bad(key))
}

/// Parses a sixteen-byte key.
#[inline]
pub fn parse_pair(key: &[u8]) -> Result<(u64, u64)> {
    let (high, low) = key.split_at_checked(8).ok_or_else(|| bad(key))?;
    Ok((parse_one(high)?, parse_one(low)?))
}

/// Returns the name in an extended attribute's key.
pub fn parse_xattr_name(key: &[u8]) -> Result<&[u8]> {
    key.get(8..).filter(|name| !name.is_empty()).ok_or_else(|| bad(key))
}

fn bad(key: &[u8]) -> Error {
    Error::Corrupt(format!("malformed metadata key of {} bytes", key.len()))
}
