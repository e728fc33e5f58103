//! [`Fork`]: a branch, its parent and their merge base; and a request to [`Merge`] them.

use std::collections::BTreeSet;

use nexus_errors::{CodedError, error};
use nexus_kernel::model::Snapshot;
use nexus_kernel::query::history::changed_inodes;
use nexus_kernel::{BranchId, Error as KernelError, Ino, Result as KernelResult};

use super::attempt::{Attempt, Failure};
use super::rights::MergeRights;
use crate::catalog::Timeline;
use crate::changes::path;
use crate::changes::types::{MergeOptions, MergeOrigin};
use crate::error::Error;

/// A branch and what it merges with.
pub(crate) struct Fork {
    pub branch: Timeline,
    pub parent: Timeline,
    /// The snapshot of the parent that the branch started from.
    pub(super) start: Snapshot,
    /// The merge base, if it has been created. Until then it is `start`.
    pub(super) base: Option<Timeline>,
}

impl Fork {
    pub(super) fn id(&self) -> KernelResult<BranchId> {
        Ok(self.branch.branch.as_ref().ok_or(KernelError::Invalid)?.0.id)
    }

    /// Returns the directory that the branch merges into.
    pub(crate) fn home(&self) -> Attempt<Ino> {
        if self.parent.is_shared_since(&self.start)? {
            let problem = error!(InvalidState, "its directory has become a zone since the branch's snapshot")
                .hint("copy the files out of the branch");
            return Err(Failure::Obstacle(problem));
        }
        Ok(self.parent.find_home(self.start.home, &self.start.path)?.ok_or_else(|| {
            let dir = format!("directory {}", path::quoted(&path::reported(&self.start.path)));
            Error::refused(
                dir,
                error!(NotFound, "the branch was made from it, and it has been deleted")
                    .hint("restore or create it first"),
            )
        })?)
    }

    /// Returns a superset of the inodes that differ between the merge base and the parent.
    pub(super) fn changed_in_parent(&self) -> KernelResult<BTreeSet<Ino>> {
        let mut changed = changed_inodes(&*self.parent.zone, self.start.point.id, None)?;
        if let Some((_, overlay)) = self.base.as_ref().and_then(|base| base.branch.as_ref()) {
            changed.append(&mut overlay.changed_inodes()?);
        }
        Ok(changed)
    }
}

/// A request to merge.
pub(crate) struct Merge<'a> {
    pub branch: &'a str,
    pub options: &'a MergeOptions,
    pub origin: &'a MergeOrigin,
    pub may_continue: &'a dyn Fn() -> bool,
    /// What its sender may change, unless that is everything.
    pub rights: Option<&'a dyn MergeRights>,
    /// What errors call it.
    pub action: String,
}

impl Merge<'_> {
    pub(super) fn refusal(&self, why: CodedError) -> Error {
        Error::refused(format!("cannot {}", self.action), why)
    }
}

/// What to do with the plan for merging a snapshot of a branch.
#[derive(Clone, Copy)]
pub(crate) enum Stage<'a> {
    /// Only report it. Without a snapshot, it is that of the branch's current state.
    Plan(Option<&'a Snapshot>),
    /// Apply it to a branch of the target.
    Rehearsal(&'a Snapshot, &'a Timeline),
    /// Apply it to the target, with this detail in the journal.
    Commit(&'a Snapshot, &'a str),
}
