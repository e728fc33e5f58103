//! Diff, undo and merge in a tracked directory.
//!
//! Each changed path has a list of `Step`s, each from a *base* to a *target*. An undo steps from what the run left to
//! what it found, once for each interval, newest first. A merge takes one step, from what the branch found to what it
//! has. The planner in `nexus-history` decides each path. `plan` puts those together and verifies the result, and `apply`
//! carries it out under an intent.

mod apply;
mod diff;
pub(crate) mod file;
mod filter;
mod line_counts;
mod losses;
mod merge;
mod our_renames;
mod overlay;
mod plan;
mod reftables;
mod renames;
mod run_steps;
mod steps;
mod undo;
mod versions;

pub use apply::finish_interrupted;
pub use diff::{Change, Diff};
pub use filter::Filter;
pub use line_counts::LineCounts;
pub use losses::losses;
pub use merge::commits::{BranchCommits, merge_commits, unmerged_commits};
pub use merge::{MergeOutcome, MergeRequest, merge, unmerged_work};
pub use reftables::reftable_changes;
pub use undo::redo::redo;
pub use undo::revert::{Revert, revert};
pub use undo::{UndoOutcome, UndoRequest, force_undo, undo};
#[cfg(test)]
pub(crate) use versions::SavedVersion;
pub use versions::saved_versions;
