//! Diff, undo and merge in a tracked directory.
//!
//! Each changed path has a list of `Step`s, each from a *base* to a *target*. An undo steps from what the run left to
//! what it found, once for each interval, newest first. A merge takes one step, from what the branch found to what it
//! has. Both then make the same plan (`plan`, `git`), and apply it under an intent (`apply`).

mod apply;
mod commits;
mod diff;
mod file;
mod filter;
mod git;
mod merge;
mod plan;
mod steps;
mod three_way;
mod undo;

pub use apply::finish_interrupted;
pub use commits::{MovedRef, copy_commits, moved_refs, repositories};
pub use diff::{Change, Diff};
pub use filter::Filter;
pub use merge::{MergeOutcome, MergeRequest, merge};
pub use plan::IsOpen;
pub use undo::{UndoOutcome, UndoRequest, undo};
