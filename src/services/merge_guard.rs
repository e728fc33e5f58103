//! [`MergeGuard`]: how a volume has its merges approved.

use std::path::PathBuf;

use nexus_kernel::FileId;

/// Decides whether a branch may be merged into the live files. Errors are meant for the user, and refuse the merge.
pub trait MergeGuard: Send + Sync {
    /// Whether [`MergeGuard::review`] has to be called at all.
    fn wants_merges(&self) -> Result<bool, String>;
    /// Approves a merge. It may take long, and may create and remove branches.
    fn review(&self, merge: &PendingMerge<'_>) -> Result<Approval<'_>, String>;
}

/// A merge whose snapshot of the branch has been taken, and that has changed nothing yet.
pub struct PendingMerge<'a> {
    /// The branch's name.
    pub branch: &'a str,
    /// Tells the branch from others that have had its name.
    pub branch_id: u64,
    /// The directory that it is merged into.
    pub target: FileId,
    /// Who merges it. `None` for the volume's owner.
    pub principal: Option<&'a str>,
    /// The job whose result it is.
    pub job: Option<u64>,
    /// Applies the merge to a new branch of `target`, given by name, and returns what has changed there.
    pub rehearse: &'a dyn Fn(&str) -> Result<Vec<ChangedPath>, String>,
    /// Whether the merge is still wanted.
    pub may_continue: &'a dyn Fn() -> bool,
}

/// A file or directory that a merge changes. Paths are relative to the target, and empty for the target itself.
pub struct ChangedPath {
    /// `added`, `deleted`, `modified`, `renamed` or `type_changed`.
    pub status: &'static str,
    /// The new path, unless the file is deleted.
    pub path: PathBuf,
    /// The old path of a renamed file.
    pub old_path: Option<PathBuf>,
    /// Whether it is a directory.
    pub is_dir: bool,
}

/// The permission to merge. It must be kept until the merge has been committed.
#[derive(Default)]
pub struct Approval<'a> {
    /// The detail of the merge's events, if not the usual one.
    pub detail: Option<String>,
    /// Keeps the next merge into the target waiting.
    pub turn: Option<Box<dyn Send + 'a>>,
}
