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
//! is decided by the rules in `nexus-history`, which volumes use too. `ahead.rs` prepares the end of a run while it goes on.
//! `plain_builds.rs` decides which build directories bypass all this.
//!
//! Paths are bytes, relative to the tracked directory, whose own path is empty. The crate serves to wire a daemon,
//! and may change in any release.

mod ahead;
mod branch;
#[allow(missing_docs, reason = "`parts` is shared only with nexus-held")]
mod changes;
#[allow(missing_docs, reason = "`parts` is shared only with nexus-held")]
mod disk;
mod fs;
#[allow(missing_docs, reason = "each refusal has its text")]
mod plain_builds;
#[allow(missing_docs, reason = "`parts` is shared only with nexus-held")]
mod record;
mod recorder;
mod scopes;
#[cfg(test)]
mod tests;
mod tree;

pub use ahead::{Counted, WorkAhead};
pub use branch::Branch;
#[cfg(test)]
use changes::SavedVersion;
pub use changes::{
    BranchCommits, Change, Diff, Filter, LineCounts, MergeOutcome, MergeRequest, Revert, UndoOutcome, UndoRequest,
    finish_interrupted, force_undo, losses, merge, merge_commits, redo, reftable_changes, revert, saved_versions, undo,
    unmerged_commits, unmerged_work,
};
pub use disk::{ChangeClock, FileNumber, HostTraits, LINKED_GIT_DIR, shown_path};
pub use fs::HostFs;
pub use plain_builds::{PlainBuilds, Refusal};
pub use record::{Budget, Span, evict_build_output, evict_superseded, superseded_bytes};
pub use recorder::Recorder;
pub use tree::Tree;

/// What `nexus-held` needs to store its overlays on the host, and to show them as diffs.
pub mod parts {
    pub use crate::changes::file::{File, Source};
    pub use crate::disk::{OrError, OwnerAccess, Root, split, unless_absent};
    pub use crate::fs::cookies::with_cookies;
    pub use crate::record::{Content, Stored, Version};
}
