//! Nexus as a library: opens a [`Volume`], a POSIX file system in a data directory.
//!
//! This crate connects the kernel (`nexus-kernel`) to concrete drivers. It is the only crate that names them.
//!
//! ```
//! use nexus::VolumeBuilder;
//! use nexus_kernel::FileId;
//! use nexus_kernel::fs::{Caller, OpenOptions};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let dir = tempfile::tempdir()?;
//! let volume = VolumeBuilder::new(dir.path())?.open()?;
//!
//! let fs = volume.fs();
//! let (file, handle) = fs.create(&Caller::ROOT, FileId::ROOT, b"hello.txt", 0o644, OpenOptions::default())?;
//! fs.write(file.node, handle, 0, b"hello", false)?;
//! let mut buffer = [0; 5];
//! fs.read(file.node, handle, 0, &mut buffer)?;
//! assert_eq!(&buffer, b"hello");
//! fs.release(file.node, handle)?;
//!
//! volume.close()?;
//! # Ok(())
//! # }
//! ```
//!
//! # Features
//!
//! Both are on by default. A build without one refuses to open a volume that needs it.
//!
//! - `cloud`: stores outside the data directory (S3, Google Cloud Storage, Azure, `file://`, `memory://`), metadata
//!   backups in them, and attached buckets.
//! - `cluster`: zones that are replicated to other machines with Raft.

mod builder;
mod compat;
pub mod config;
pub mod error;
#[cfg(test)]
mod testing;
mod volume;

pub use builder::VolumeBuilder;
#[allow(deprecated, reason = "these are the deprecated names")]
pub use compat::in_root::*;
pub use config::{Config, Settings};
pub use error::{Error, Result};
#[cfg(feature = "cloud")]
pub use nexus_bucketfs as bucketfs;
pub use nexus_content::{DiskFullPolicy, WhenFull};
#[doc(hidden)]
pub use volume::simulation::Simulation;
pub use volume::{Volume, data_dir};

/// Metadata backups in the default store, and restoring a volume from them.
pub mod backup {
    #[allow(deprecated, reason = "these are the deprecated names")]
    pub use crate::compat::in_backup::*;
    pub use crate::volume::backup::remote::Backups;
    #[cfg(feature = "cloud")]
    pub use crate::volume::restore::{Restored, restore};
}

/// Consistency checks (`fsck`).
pub mod check {
    pub use crate::volume::check::{CheckReport, MAX_FINDINGS};
    pub use crate::volume::repair::offline;
}

/// Low-level access to remote stores and attached buckets.
#[cfg(feature = "cloud")]
pub mod cloud {
    pub use nexus_drivers::object_store::{
        Bucket, ObjectInfo, ObjectPrefetcher, ObjectReader, PAGE_KEYS, Page, ProbeStep, Properties, Ranges,
        TransferMemory,
    };

    #[allow(deprecated, reason = "these are the deprecated names")]
    pub use crate::compat::in_cloud::*;
    pub use crate::config::{FENCING, NO_FENCING};
    pub use crate::volume::backup::remote::UncachedStore;
    pub use crate::volume::stores::cloud::{
        NO_FENCING_RISK, TransferBudget, bucket, check_new, failed_at, new_place, open, open_place, owner, probe,
        probe_with, store_to_read, try_changes,
    };
    pub use crate::volume::stores::opened::{Access, OpenedStore, check_local};
    pub use crate::volume::tuning::{content_config, reclaim_config, shape};
}

/// Placement, caching and garbage collection of file content.
pub mod content {
    pub use nexus_content::{Cursor, Garbage, Migrated, Residency, Scrubbed};

    pub use crate::volume::cache::{CacheManager, Flushed};
    pub use crate::volume::gc::GarbageCollector;
    pub use crate::volume::placement::PlacementManager;
}

/// Repair of a volume that is not open (`fsck --repair`).
pub mod repair {
    pub use crate::volume::repair::{LOG, RepairReport, dry_run, repair};
}

/// Snapshots and branches. [`SnapshotManager`](snapshots::SnapshotManager) is the entry point.
pub mod snapshots {
    pub use nexus_kernel::model::{MAX_BRANCH_DEPTH, MAX_SNAPSHOTS, SnapshotKind};

    pub use crate::volume::snapshots::{
        BranchInfo, ChangeStatus, Conflict, ConflictKind, Diff, DiffRequest, FrontEnd, MAX_TEXT_BYTES, MergeOptions,
        MergeReport, OpenBranch, PathChange, PathFilter, Place, RestoreReport, Schedule, Selector, Side, SnapshotInfo,
        SnapshotManager, Touched, UndoReport, UndoRequest,
    };
}

/// The usage and health of an open volume.
pub mod state {
    pub use crate::volume::health::{Condition, ConditionKind, Severity, problems};
    pub use crate::volume::state::{ContentState, VolumeState, ZoneState};
}

/// A volume's object stores.
pub mod stores {
    pub use crate::compat::in_stores::*;
    pub use crate::volume::stores::{DEFAULT_STORE, NamedStore, StoreList, StoreManager, StoreState, resolve_symlinks};
}

/// Replicated zones. [`ZoneManager`](zones::ZoneManager) is the entry point.
#[cfg(feature = "cluster")]
pub mod zones {
    pub use nexus_zone::cluster::membership::{RecoveryError, RecoveryPlan, plan_recovery};
    pub use nexus_zone::cluster::node::{
        Delegation, FailedZone, JoinedZone, MemberStatus, NamedChange, PathChange, Probe, WatchEvent, ZoneReport,
    };
    pub use nexus_zone::cluster::pki::{Invite, InviteError, ZoneId};
    pub use nexus_zone::cluster::raft::{MemberId as ZoneMemberId, Role};

    #[allow(deprecated, reason = "these are the deprecated names")]
    pub use crate::compat::in_zones::*;
    pub use crate::config::input::DEFAULT_PORT;
    pub use crate::volume::data_dir::has_zones;
    pub use crate::volume::zones::{
        ContentRepair, Lifecycle, Membership, RedbZones, Sharing, Unmounted, Watcher, ZoneEvents, ZoneListeners,
        ZoneManager, quorum_advice, under_replicated_bytes,
    };
}
