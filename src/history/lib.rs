//! The history of a Nexus volume: snapshots, branches, diff, merge, restore, undo and offline merges.
//!
//! [`SnapshotManager`] is the entry point, and [`QuotaManager`] limits directories and branches. Both find zones and
//! branches in the [`Catalog`](catalog::Catalog), which reaches the volume only through [`EngineParts`].
//!
//! Programs use this crate through `nexus::snapshots` and `nexus::quotas`. What `nexus` does not export, and the methods
//! that are hidden from the documentation, serve to wire a volume and may change in any release.
#![cfg_attr(
    not(feature = "cluster"),
    allow(dead_code, unused_imports, reason = "the optional features use more of the crate")
)]

mod branch_notes;
mod branches;
pub mod catalog;
mod changes;
pub mod claims;
mod client_changes;
mod clients;
mod engine_parts;
mod error;
mod expiry;
mod hidden_branch;
pub mod maintenance;
mod manager;
mod measurements;
mod names;
#[cfg(feature = "cluster")]
pub mod offline;
mod quotas;
mod renewals;
mod retention;
pub mod rules;
mod schedules;
mod space;
mod types;
pub mod units;
pub mod zone_quotas;

pub use branch_notes::BranchNotes;
pub use branches::OpenBranch;
pub use changes::{
    BranchCommits, ChangeStatus, Conflict, ConflictKind, ConflictLines, Diff, DiffRequest, ExcludesFile, MergeOptions,
    MergeOrigin, MergeReport, MergeRights, NoteKind, PathChange, PathFilter, RestoreReport, RevertOptions, RunDetails,
    Side, Touched, TypedNote, UndoReport, UndoRequest, UnmergedWork, merge_text, plain, release_free_memory,
};
#[cfg(feature = "cluster")]
pub use changes::{WHOLE_ZONE, is_program};
pub use client_changes::{ClientChanges, ClientSession};
pub use engine_parts::{DataDirectory, EngineParts};
pub use manager::SnapshotManager;
pub use quotas::{QuotaChange, QuotaInfo, QuotaManager};
pub use rules::git::index::tracked_paths;
pub use types::{BranchInfo, FrontEnd, Place, Schedule, Selector, SnapshotInfo, SnapshotSpace};
