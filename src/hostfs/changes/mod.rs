//! Diff, undo and merge in a tracked directory.
//!
//! Each changed path has a list of `Step`s, each from a *base* to a *target*. An undo steps from what the run left to
//! what it found, once for each interval, newest first. A merge takes one step, from what the branch found to what it
//! has. Both then make the same plan (`plan`), verify it, and apply it under an intent (`apply`).

mod apply;
mod diff;
pub(crate) mod file;
mod filter;
mod line_counts;
mod merge;
mod our_renames;
mod overlay;
mod plan;
mod renames;
mod run_steps;
mod steps;
mod three_way;
mod undo;
mod versions;

pub use apply::finish_interrupted;
pub use diff::{Change, Diff};
pub use filter::Filter;
pub use line_counts::LineCounts;
pub use merge::commits::{
    BranchCommits, MovedRef, copy_commits, merge_commits, moved_refs, repositories, unmerged_commits,
};
pub use merge::{MergeOutcome, MergeRequest, merge, unmerged_work};
pub use plan::IsOpen;
pub use undo::redo::redo;
pub use undo::revert::{Revert, revert};
pub use undo::{UndoOutcome, UndoRequest, force_undo, undo};
pub use versions::{SavedVersion, saved_versions};
