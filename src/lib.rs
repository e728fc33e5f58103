//! Nexus as a library: a POSIX file system with snapshots and branches, in a data directory or on a server. It needs no
//! mount and no privileges.
//!
//! ```
//! use std::io::{Read, Seek, SeekFrom};
//!
//! use nexus::{File, Fs};
//!
//! # fn main() -> std::io::Result<()> {
//! # let dir = tempfile::tempdir()?;
//! # let data_dir = dir.path();
//! let fs = Fs::open(data_dir)?;
//! fs.create_dir_all("notes/2026")?;
//! fs.write("notes/2026/plan.txt", "first draft")?;
//!
//! fs.create_snapshot("notes", "monday")?;
//! fs.write("notes/2026/plan.txt", "second draft")?;
//! assert_eq!(fs.open_snapshot("monday")?.read_to_string("2026/plan.txt")?, "first draft");
//!
//! let (mut file, mut word) = (File::open(&fs, "notes/2026/plan.txt")?, String::new());
//! file.seek(SeekFrom::End(-5))?;
//! file.read_to_string(&mut word)?;
//! assert_eq!(word, "draft");
//! file.close()?;
//!
//! fs.close()
//! # }
//! ```
//!
//! [`Fs`] is modelled on [`std::fs`]. Below it, a [`Volume`] manages stores, zones and services, and [`VolumeBuilder`]
//! opens one with other settings. `nexus-fuse` mounts the same data directory.
//!
//! # Stability
//!
//! Later releases keep the methods of [`Fs`], [`File`] and [`VolumeBuilder`], the types that they name, and what the examples
//! use. The other items serve the daemon, and may change in any release.
//!
//! # Features
//!
//! All are on by default. Without them the crate has no async runtime, and [`Fs::open`] aims at 16 MiB of memory. A
//! build without `cloud` or `cluster` refuses to open a volume that needs it.
//!
//! - `cloud`: stores outside the data directory (S3, Google Cloud Storage, Azure, `file://`, `memory://`), metadata
//!   backups in them, and attached buckets.
//! - `cluster`: zones that are replicated to other machines with Raft.
//! - `remote`: `Fs::connect`.
//! - `services`: users, agents, grants and the audit log, and `Fs::as_principal`.
#![cfg_attr(
    not(all(feature = "cloud", feature = "cluster", feature = "services")),
    allow(dead_code, unused_imports, reason = "the optional features use more of the crate")
)]

mod api;
mod builder;
pub mod config;
pub mod error;
#[cfg(test)]
mod testing;
mod volume;

pub use api::{DirEntry, File, FileType, Fs, Metadata, OpenOptions, ReadDir};
pub use builder::VolumeBuilder;
pub use config::{Config, Settings};
pub use error::{CodedError, Error, ErrorCode, Result};
#[cfg(feature = "cloud")]
pub use nexus_bucketfs as bucketfs;
pub use nexus_content::{DiskFullPolicy, WhenFull};
#[doc(hidden)]
pub use volume::simulation::Simulation;
pub use volume::{Volume, data_dir};

/// Metadata backups in the default store, and restoring a volume from them.
pub mod backup {
    pub use crate::volume::backup::lost_files::path as lost_files_path;
    #[cfg(feature = "cloud")]
    pub use crate::volume::restore::{
        KeyRole, KeyUsage, PreparedView, key_usage, list_backups, list_versions, prepare_view, remove_view,
    };
    #[cfg(feature = "cloud")]
    pub use crate::volume::restore::{RestoreOptions, restore};
    pub use crate::volume::{
        backup::{
            listing::{BackupChoice, JudgedBackup, ListedBackup},
            policy::{KeepPolicy, KeepTier},
            remote::keeping::KeptSummary,
            verdict::Verdict,
        },
        backup_view::ShownBackup,
    };
}

/// Consistency checks (`fsck`).
pub mod check {
    pub use crate::volume::repair::offline;
}

/// Low-level access to remote stores and attached buckets.
#[cfg(feature = "cloud")]
pub mod cloud {
    pub use nexus_drivers::object_store::{Bucket, ObjectPrefetcher, ProbeStep, TransferMemory};

    pub use crate::volume::stores::cloud::{NO_FENCING_RISK, bucket, check_new, new_place, owner, probe};
}

/// Placement, caching and garbage collection of file content.
pub mod content {
    pub use nexus_content::{Cursor, Garbage, Residency};

    pub use crate::volume::scrub::{ScrubScope, VerifyPolicy};
}

/// The [`FileSystem`](kernel::FileSystem) trait below [`Fs`], and the types in its calls.
pub mod kernel {
    pub use nexus_kernel::{Error, FileId, FileSystem, RequestContext, Result, Timestamp, forward};

    /// What calls create and change.
    pub mod command {
        pub use nexus_kernel::command::{NewKind, RangeOp, RenameMode, XattrMode};
    }

    /// Error numbers.
    pub mod error {
        pub use nexus_kernel::error::Errno;
    }

    /// Attributes, locks, usage and options.
    pub mod fs {
        pub use nexus_kernel::fs::{
            AtimePolicy, Attr, DirEntry, FsOptions, FsStats, LockFound, LockRequest, Seek, XattrFlags,
        };
    }

    /// The record of a file.
    pub mod model {
        pub use nexus_kernel::model::{FileKind, Inode, Protection};
    }

    /// Helpers for programs that show names.
    pub mod util {
        /// Escaping of untrusted text.
        pub mod text {
            pub use nexus_kernel::util::text::printable;
        }
    }

    /// Open files, and the layers that wrap a file system.
    pub mod vfs {
        pub use nexus_kernel::vfs::{
            Bytes, CacheControl, DirSink, Handle, Layer, OpenFlags, Opened, Position, SetAttr, Stage,
        };
    }
}

/// Quotas of directories and branches. [`Volume::quotas`] is the entry point.
pub mod quotas {

    pub use nexus_history::{QuotaChange, QuotaInfo};
}

/// The client of a server, and the arguments of [`Fs::connect_to`].
#[cfg(feature = "remote")]
pub mod remote {
    pub use nexus_remote::{CacheOptions, ConnectError, ConnectOptions, DEFAULT_PORT, Endpoint, RemoteFs, Workspace};

    pub use crate::api::messages;
}

/// Repair of a volume that is not open (`fsck --repair`).
pub mod repair {
    pub use crate::volume::repair::{RepairReport, dry_run, repair};
}

/// The [`Service`](services::Service) trait, and the requests of the built-in services.
pub mod services {
    #[cfg(feature = "services")]
    pub use nexus_services::{Caller, Error, MountMap, Services};
    pub use nexus_services::{Context, Metric, Service, ServiceRegistry, Trouble, TroubleKind};

    /// What [`Services::handle`] takes.
    #[cfg(feature = "services")]
    pub mod api {
        pub use nexus_services::api::{RawPath, Request, Scope};
    }
}

/// Snapshots and branches. [`SnapshotManager`](snapshots::SnapshotManager) is the entry point.
pub mod snapshots {
    pub use nexus_kernel::model::{MAX_BRANCH_DEPTH, MAX_SNAPSHOTS, Retention, SnapshotKind};

    pub use crate::api::{Change, Changes, Saved};
    pub use nexus_history::{
        BranchCommits, BranchInfo, BranchNotes, ChangeStatus, Conflict, ConflictKind, ConflictLines, Diff, DiffRequest,
        ExcludesFile, FrontEnd, MergeOptions, MergeOrigin, MergeReport, MergeRights, OpenBranch, PathChange,
        PathFilter, Place, RestoreReport, Schedule, Selector, Side, SnapshotInfo, SnapshotManager, SnapshotSpace,
        Touched, UndoReport, UndoRequest,
    };
    pub use nexus_history::{ClientChanges, ClientSession, NoteKind, TypedNote, release_free_memory};
}

/// The usage and health of an open volume.
pub mod state {

    pub use crate::volume::health::{Condition, ConditionKind, Severity, problems};
    pub use crate::volume::state::ContentState;
}

/// A volume's object stores.
pub mod stores {
    pub use crate::volume::store_manager::StoreState;
    pub use crate::volume::stores::{DEFAULT_STORE, StoreList, resolve_symlinks};
}

/// Replicated zones. `ZoneManager` is the entry point.
#[cfg(feature = "cluster")]
pub mod zones {
    pub use nexus_zone::cluster::integrity::{LastCopies, census::Cause, digests::Verdict, own_share};
    pub use nexus_zone::cluster::membership::{RecoveryError, plan_recovery};
    pub use nexus_zone::cluster::node::{Delegation, FailedZone, JoinedZone, MemberStatus, Probe, ZoneReport};
    pub use nexus_zone::cluster::pki::{Invite, ZoneId};
    pub use nexus_zone::cluster::raft::Account;
    pub use nexus_zone::cluster::raft::{MemberId as ZoneMemberId, Role, ZoneIds, ZoneMode};

    pub use crate::config::input::DEFAULT_PORT;
    pub use crate::volume::data_dir::has_zones;
    pub use crate::volume::zones::{KEEP_TIME, KeptBackup, KeptReason};
    pub use crate::volume::zones::{
        KeptVersion, Unmounted, Watcher, ZoneConflict, quorum_advice, recovery_obstacle, under_replicated_bytes,
    };
    pub use crate::volume::zones::{NewZoneStore, SavedFiles, StoreApproval, ZoneStoreStatus};
}
