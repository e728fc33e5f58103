//! [`HiddenBranch`]: a branch that exists only for one operation.
//!
//! Its record is that of a merge base without a branch, which maintenance deletes as soon as it is not in use. So a
//! crash leaves nothing behind.

use nexus_kernel::command::HistoryOp;
use nexus_kernel::model::{Branch, BranchParent, BranchRole, Hold, Snapshot};
use nexus_kernel::{BranchId, Error as KernelError, Ino};

use super::catalog::{Catalog, Timeline};
use super::names;
use crate::error::Result;

/// A branch that no command lists. It is removed when this is dropped.
pub(super) struct HiddenBranch<'a> {
    pub timeline: Timeline,
    /// The snapshot that it started from.
    pub start: Snapshot,
    _claim: Claim<'a>,
}

/// Keeps maintenance away from a branch and its snapshot, and removes both when it is dropped.
struct Claim<'a> {
    catalog: &'a Catalog,
    parent: Timeline,
    hold: Hold,
    record: Option<Branch>,
}

impl<'a> HiddenBranch<'a> {
    /// Branches the current state of `dir`.
    pub(crate) fn create(catalog: &'a Catalog, parent: &Timeline, dir: Ino) -> Result<HiddenBranch<'a>> {
        catalog.engine.check_writable()?;
        let id = BranchId(names::random());
        let hold = Hold { host: catalog.host_id(), branch: id };
        catalog.users.lock().insert(id, 1);
        let mut claim = Claim { catalog, parent: parent.clone(), hold, record: None };
        let start = catalog.take_internal(parent, dir, Some(hold))?;
        let record = claim.record.insert(Branch {
            id,
            name: start.name.clone(),
            role: BranchRole::MergeBase(id),
            parent: parent.id,
            base: start.point,
            depth: parent.branch.as_ref().map_or(0, |(record, _)| record.depth) + 1,
            created: start.created,
            mount_point: None,
        });
        let timeline = catalog
            .propose(&catalog.host(), HistoryOp::PutBranch(record.clone()))
            .and_then(|_| catalog.timeline(BranchParent::Branch(id))?.ok_or(KernelError::Stale))
            .map_err(|error| catalog.error("create a temporary branch", error))?;
        Ok(HiddenBranch { timeline, start, _claim: claim })
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        let catalog = self.catalog;
        let removed = self.record.as_ref().map_or(Ok(()), |record| {
            catalog.mark_removed(record)?;
            // The hold must outlive the record, also across a power loss.
            catalog.engine.root.sync()?;
            catalog
                .propose(&self.parent, HistoryOp::SetHold { id: record.base.id, hold: self.hold, held: false })
                .map(drop)
        });
        if let Err(error) = removed {
            tracing::debug!("a temporary branch will be removed later: {error}");
        }
        catalog.users.lock().remove(&self.hold.branch);
    }
}
