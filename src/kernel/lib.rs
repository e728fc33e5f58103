//! The kernel of Nexus: the metadata model, its state machine, the storage traits and the file operations.
//!
//! This crate depends on no other Nexus crate and on no driver. One [`Metastore`] is enough to start a file system:
//!
//! ```
//! use std::sync::Arc;
//!
//! use nexus_kernel::command::NewKind;
//! use nexus_kernel::fs::Caller;
//! use nexus_kernel::{FileId, Metastore, NexusFs, Result};
//!
//! fn make_directory(metastore: Arc<dyn Metastore>) -> Result<FileId> {
//!     let fs = NexusFs::with_metastore(metastore)?;
//!     fs.mknod(&Caller::ROOT, FileId::ROOT, b"docs", NewKind::Directory, 0o755)?;
//!     Ok(fs.lookup(FileId::ROOT, b"docs")?.node)
//! }
//! ```
//!
//! - [`model`], [`command`] and [`machine`] are the pure core: the stored records, the commands that change them, and
//!   the deterministic function that applies a command.
//! - [`ports`] holds the traits that other crates implement.
//! - [`fs`] holds [`NexusFs`], which turns file operations into reads and commands.
//! - [`vfs`] holds [`FileSystem`], the boundary that front ends call, with its layers and the mount table.
//! - [`query`] and [`util`] hold helpers that other crates share.

pub mod command;
#[cfg(any(test, feature = "conformance"))]
pub mod conformance;
pub mod error;
pub mod fs;
pub mod ids;
pub mod machine;
pub mod model;
pub mod ports;
pub mod query;
pub mod router;
pub mod util;
pub mod vfs;

pub use command::{Command, Outcome, ReadSet};
pub use error::{Error, Result};
pub use fs::NexusFs;
pub use ids::{BlobId, BranchId, FileId, Ino, Lsn, SnapshotId, StoreId, ZoneIndex};
pub use model::Name;
pub use ports::clock::{Clock, SystemClock, Timestamp};
pub use ports::content::ContentStore;
pub use ports::metastore::{MetaRead, Metastore, Table, WriteBatch};
pub use ports::object_store::ObjectStore;
pub use ports::zone::Zone;
pub use router::VfsRouter;
pub use util::block_on::block_on;
pub use vfs::{FileSystem, RequestContext};
