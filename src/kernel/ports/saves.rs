//! [`Saves`]: lets a replicated zone follow the calls that make up a save.
//!
//! A save is a read, a truncation, writes and a close. The quorum can be lost between any two of them, and commands alone
//! do not show which belong together.

use crate::error::Result;
use crate::ids::Ino;

/// A call on a file that can be part of a save.
#[derive(Clone, Copy, Debug)]
pub enum SaveStep<'a> {
    /// Its creation with `O_EXCL`.
    CreateExclusive { parent: Ino, name: &'a [u8] },
    /// A read, or an open for reading only, after which Linux may use its cache.
    Read,
    /// A change of its size.
    Resize(u64),
    /// A write at an offset, which may rest on an earlier read.
    Overwrite,
    /// An append, a write under a lock, or the write-back of a mapping.
    Write,
    /// The close or fsync of a writer.
    Commit,
    /// The release of this handle of a writer.
    Release(u64),
}

/// Keeps saves from destroying text.
pub trait Saves: Send + Sync {
    /// Makes `call`, and succeeds only if that has. It is repeated only after a failed condition has kept it from taking
    /// effect. Reads, commits and releases are never refused.
    fn run(&self, ino: Ino, step: SaveStep<'_>, call: &mut dyn FnMut() -> Result<()>) -> Result<()>;
}
