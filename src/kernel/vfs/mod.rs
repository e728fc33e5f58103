//! The virtual file system: the one boundary between front ends and file systems.
//!
//! ```text
//! front end (FUSE adapter, path API)
//!     -> dyn FileSystem, every call with a RequestContext
//!     -> layers (see `chain`)
//!     -> MountTable: crosses zones and attached buckets
//!     -> NexusFs | BucketFs
//! ```
//!
//! POSIX semantics live below the boundary, so every front end gets the same behaviour. Linux checks permissions and
//! resolves paths for a FUSE mount. Other front ends add [`PermissionCheck`] and call [`walk`].

mod cache;
mod context;
mod file_system;
mod forward;
mod handles;
mod layer;
mod locks;
mod mount_table;
mod path;
mod permission;
#[cfg(test)]
mod tests;

#[doc(no_inline)]
pub use bytes::Bytes;
pub use cache::{Barrier, CacheControl, CachePolicy, Invalidation};
pub use context::{Groups, RequestContext};
pub use file_system::{DirSink, FileSystem, Handle, OpenFlags, Opened, Position, SetAttr, SetTime, open_or_create};
pub use handles::{HandleTable, OpenFile};
pub use layer::{Layer, Stage, chain};
pub use locks::{LocalLocks, LockMirror, SavedLocks};
pub use mount_table::{AttachedFileSystems, MountTable, PinnedDir, is_attached};
pub use path::{Follow, Resolved, walk, walk_to_parent};
pub use permission::{Access, PermissionCheck, check_access};
