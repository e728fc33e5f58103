//! What a front end needs to cache a file system's names, attributes and content safely.

use std::ops::Range;
use std::time::Duration;

use crate::error::Result;
use crate::ids::FileId;
use crate::model::Inode;

/// How a file can change without the caching front end taking part.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CachePolicy {
    /// Only through another mount of this process, which sends an [`Invalidation`] before its call returns.
    Local,
    /// On other nodes. Invalidations arrive asynchronously, and calls can wait for a quorum.
    Replicated {
        /// Nothing may be cached: every call must see all changes acknowledged anywhere.
        strict: bool,
    },
    /// At any time, without notice.
    Expires {
        /// How much longer the file's name and attributes may be cached.
        ttl: Duration,
        /// For a directory, how long the absence of a name may be cached.
        negative_ttl: Duration,
    },
}

impl CachePolicy {
    /// Nothing may be cached.
    pub const UNCACHED: CachePolicy = CachePolicy::Expires { ttl: Duration::ZERO, negative_ttl: Duration::ZERO };
}

/// Which changes of other nodes [`CacheControl::catch_up`] waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Barrier {
    /// All of them, as far as the mount's consistency setting asks.
    All,
    /// Only renames that this node has received but not applied yet.
    Renames,
}

/// Queries for cache coherence. They reveal nothing to a caller, so they take no context and layers pass them through.
pub trait CacheControl {
    /// How `file` may be cached. Does not block.
    fn policy(&self, file: FileId) -> CachePolicy;

    /// The inode as this node last saw it, without asking another machine.
    fn peek(&self, file: FileId) -> Option<Inode>;

    /// Waits until this node has applied other nodes' changes to the zone of `file`.
    fn catch_up(&self, file: FileId, barrier: Barrier) -> Result<()>;

    /// Whether this node may hold replicated locks on `file`, which closing it has to release.
    fn has_replicated_locks(&self, file: FileId) -> bool;

    /// The inode number that programs should see, if that is not derived from the id.
    fn inode_number(&self, _file: FileId) -> Option<u64> {
        None
    }
}

/// A change made through one mount, which the other mounts of the volume must drop from their caches.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Invalidation<'a> {
    /// A file's attributes, ACLs included.
    Attributes(FileId),
    /// A range of a file's content, and its attributes.
    Content(FileId, Range<u64>),
    /// A directory entry, and the directory's attributes and listing.
    Entry {
        /// The directory.
        dir: FileId,
        /// The name that was added, removed or replaced.
        name: &'a [u8],
        /// The file that the name referred to before.
        previous: Option<FileId>,
    },
}
