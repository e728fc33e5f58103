//! A *tracked* directory: a directory of the host, served as a [`FileSystem`](nexus_kernel::FileSystem) that keeps
//! what is needed to show, undo and merge a run's changes. docs/internals/tracked-directories.md explains it.
//!
//! ```text
//! HostFs      ids, handles, locks, and the watch that keeps caches current     (fs/)
//! Recorder    what a run found and left at each path, and the saved versions   (recorder/, record/)
//! Tree        the directory itself, or a Branch on top of it                   (disk/, branch/)
//! ```
//!
//! `changes/` reads those records: it writes diffs, and plans and applies undos and merges. What may be changed
//! is decided by the rules in `nexus-history`, which volumes use too.
//!
//! `held/` keeps a run's risky changes in a directory of the host, whether the run is in a tracked directory or a volume.
//!
//! Paths are bytes, relative to the tracked directory, whose own path is empty. The crate serves to wire a daemon,
//! and may change in any release.

mod branch;
mod changes;
#[doc(hidden)]
#[allow(missing_docs, reason = "shared only with nexus-run")]
pub mod credentials;
mod disk;
mod fs;
#[doc(hidden)]
pub mod held;
mod record;
mod recorder;
mod scopes;
#[cfg(test)]
mod tests;
mod tree;

pub use branch::Branch;
#[doc(hidden)]
pub use changes::{
    BranchCommits, Revert, SavedVersion, force_undo, merge_commits, redo, revert, saved_versions, unmerged_commits,
    unmerged_work,
};
pub use changes::{
    Change, Diff, Filter, IsOpen, MergeOutcome, MergeRequest, MovedRef, UndoOutcome, UndoRequest, copy_commits,
    finish_interrupted, merge, moved_refs, repositories, undo,
};
pub use disk::FileNumber;
#[doc(hidden)]
pub use disk::{LINKED_GIT_DIR, shown_path};
pub use fs::HostFs;
pub use nexus_history::rules::git::objects::verify_commits;
pub use record::Budget;
#[doc(hidden)]
pub use record::{Span, evict_build_output};
pub use recorder::Recorder;
pub use tree::Tree;
