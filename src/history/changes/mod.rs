//! Diff, merge, restore and undo. docs/internals/merge.md explains the rules.
//!
//! Each side is a [`tree`] over a [`view`]. A [`delta`] compares two of them, a [`plan`] carries it over to a third, and
//! the state machine applies the result as one patch. `operations` connects these steps.

mod commits;
mod compare;
mod delta;
mod diff;
mod environment;
pub(crate) mod half_written;
mod job_conflicts;
mod matcher;
mod memory;
mod operations;
mod owners;
mod patch_text;
pub mod plain;
mod plan;
#[cfg(feature = "cluster")]
mod reconcile;
mod tree;
mod typed_note;
mod types;
mod undo;
mod unit;
mod view;

pub use commits::BranchCommits;
pub use diff::Diff;
pub use memory::release_free_memory;
pub use operations::MergeRights;
#[cfg(feature = "cluster")]
pub(crate) use reconcile::{ContentSource, Reconciliation, ZoneChanges};
#[cfg(feature = "cluster")]
pub use reconcile::{WHOLE_ZONE, is_program};
pub use typed_note::{NoteKind, TypedNote};
pub use types::{
    ChangeStatus, Conflict, ConflictKind, ConflictLines, DiffRequest, ExcludesFile, MergeOptions, MergeOrigin,
    MergeReport, PathChange, PathFilter, RestoreReport, Side, UndoReport, UndoRequest, UnmergedWork,
};
pub use undo::{RevertOptions, RunDetails, Touched};

pub use crate::rules::text::merge as merge_text;
use crate::rules::{filter, path, text};
