//! Finds the problems in the snapshots and branches of a zone. The check reports them, and the repair acts on them.
//!
//! `records` checks the bookkeeping of a zone or branch, `trees` visits what its snapshots and overlay have changed, and
//! `files` checks each such file.
//! Whatever maintenance removes in due course is no problem: history that no snapshot needs, removed branches, holds
//! without a branch, and staged commands.

mod files;
mod records;
#[cfg(test)]
pub(crate) mod tests;
mod trees;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use nexus_kernel::model::history_keys::{self, BRANCH, HEAD, OVERLAY, QUOTA};
use nexus_kernel::model::{self, Branch, BranchParent, BranchRole, MAX_BRANCH_DEPTH, NameIndex, Snapshot};
use nexus_kernel::ports::metastore::{Key, MetaRead, Visitor};
use nexus_kernel::query::history::{self, BranchView, SnapshotView};
use nexus_kernel::{BranchId, Result, SnapshotId, Table};

use super::holders::{Damage, branch_title, damage_of, scan_prefix};

pub(super) use records::{validate_overlay, validate_saved};

/// What a problem concerns.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Subject {
    /// Records that can be derived from the others or removed.
    Records,
    /// The files of a snapshot of the zone or of a branch.
    Snapshot(Option<BranchId>, SnapshotId),
    /// A branch's record, base or files.
    Branch(BranchId),
}

/// A record to set or delete.
pub(super) type Write = (Table, Key, Option<Bytes>);

/// Damage to a snapshot, a branch or their bookkeeping.
pub(super) struct Problem {
    pub subject: Subject,
    pub text: String,
    /// The writes to the subject's state that correct it, if any are known.
    pub fix: Vec<Write>,
}

/// Receives each problem.
pub(super) type Report<'a> = dyn FnMut(Problem) + 'a;

/// Finds the problems in a zone's snapshots and in the branches that it stores. Of branches of other zones, only the
/// records are examined.
pub(super) fn inspect(state: &dyn MetaRead, report: &mut Report<'_>) -> Result<()> {
    let mut inspector = Inspector::new(state, state, report)?;
    let zone = Timeline { state, branch: None };
    let snapshots = inspector.records(&zone)?;
    inspector.snapshot_trees(&zone, &snapshots)?;
    inspector.quotas(&zone)?;
    inspector.branch_records()?;
    inspector.branches_of(BranchParent::Host, &zone, &snapshots)
}

/// Finds the problems in the files of the branches that `host` stores of the replicated zone `origin`.
pub(super) fn inspect_branches(host: &dyn MetaRead, origin: &dyn MetaRead, report: &mut Report<'_>) -> Result<()> {
    let (Some(info), Ok(snapshots)) = (origin.zone_info()?, damage_of(history::all_snapshots(origin))?) else {
        return Ok(());
    };
    let snapshots = snapshots.into_iter().map(|snapshot| (snapshot.point.id, snapshot)).collect();
    let zone = Timeline { state: origin, branch: None };
    Inspector::new(host, origin, report)?.branches_of(BranchParent::Zone(info.id), &zone, &snapshots)
}

type Snapshots = BTreeMap<SnapshotId, Snapshot>;

/// A zone or a branch.
struct Timeline<'a> {
    state: &'a dyn MetaRead,
    branch: Option<&'a Branch>,
}

impl Timeline<'_> {
    /// The start of a message about it.
    fn prefix(&self) -> String {
        self.branch.map_or_else(String::new, |branch| branch_title(&branch.name) + ": ")
    }
}

struct Inspector<'a, 'r> {
    /// The zone that stores the branches, and has the blob records of what they have written.
    host: &'a dyn MetaRead,
    /// The zone that has the blob records of inherited content.
    origin: &'a dyn MetaRead,
    /// Whether the origin's name index is complete.
    has_index: bool,
    /// The seed of the origin's name hashes.
    seed: Option<u64>,
    /// The branches whose records can be decoded.
    branches: BTreeMap<BranchId, Branch>,
    report: &'a mut Report<'r>,
}

impl<'a, 'r> Inspector<'a, 'r> {
    fn new(host: &'a dyn MetaRead, origin: &'a dyn MetaRead, report: &'a mut Report<'r>) -> Result<Self> {
        let mut branches = BTreeMap::new();
        scan_prefix(host, &[BRANCH], |key, value| {
            branches.extend(parse_branch(key, value).map(|branch| (branch.id, branch)));
            Ok(())
        })?;
        let head = damage_of(history::head(origin))?.unwrap_or_default();
        let has_index = head.is_some_and(|head| head.names == NameIndex::Complete);
        let seed = origin.zone_info()?.map(|info| info.hash_seed);
        Ok(Inspector { host, origin, has_index, seed, branches, report })
    }

    fn problem(&mut self, subject: Subject, text: String) {
        (self.report)(Problem { subject, text, fix: Vec::new() });
    }

    /// Returns whether a branch is in use, as opposed to waiting for its deletion.
    fn is_kept(&self, branch: &Branch) -> bool {
        match branch.role {
            BranchRole::Working | BranchRole::Offline => true,
            BranchRole::MergeBase(of) => self.branches.get(&of).is_some_and(|of| of.role == BranchRole::Working),
            BranchRole::Removed => false,
        }
    }

    /// Checks what can be checked of the branches without their bases.
    fn branch_records(&mut self) -> Result<()> {
        let host = self.host;
        scan_prefix(host, &[BRANCH], |key, value| {
            if parse_branch(key, value).is_none() {
                self.problem(Subject::Records, "the record of a branch is unreadable".into());
            }
            Ok(())
        })?;
        let mut reported = BTreeSet::new();
        scan_prefix(host, &[OVERLAY], |key, record| {
            let id = history_keys::numbers(key).map_or(BranchId(0), |[id]| BranchId(id));
            let (subject, text) = match self.branches.get(&id) {
                None => (Subject::Records, format!("branch {:016x}: has files, but no record", id.0)),
                Some(branch) => match damage_of(records::validate_overlay(key, record))? {
                    Ok(()) => return Ok(()),
                    Err(Damage(text)) => (Subject::Branch(id), format!("{}: {text}", branch_title(&branch.name))),
                },
            };
            if reported.insert(id) {
                self.problem(subject, text);
            }
            Ok(())
        })?;
        let mut names = BTreeSet::new();
        for branch in self.branches.values().filter(|branch| self.is_kept(branch)).cloned().collect::<Vec<_>>() {
            let timeline =
                Timeline { state: &BranchView { host, id: branch.id, base: &Nothing }, branch: Some(&branch) };
            let parent_depth = match branch.parent {
                BranchParent::Branch(id) => self.branches.get(&id).filter(|b| self.is_kept(b)).map(|b| b.depth),
                _ => Some(0),
            };
            let problem = match parent_depth {
                None => Some("the branch that it was made from does not exist"),
                Some(depth) if depth >= MAX_BRANCH_DEPTH || branch.depth != depth + 1 => Some("its depth is wrong"),
                _ if branch.role == BranchRole::Working && !names.insert(branch.name.clone()) => {
                    Some("another branch has the same name")
                }
                _ => None,
            };
            if let Some(problem) = problem {
                self.problem(Subject::Branch(branch.id), timeline.prefix() + problem);
            }
            self.records(&timeline)?;
            self.quotas(&timeline)?;
        }
        let has_head = host.get(Table::Sys, &[HEAD])?.is_some();
        if !self.branches.is_empty() && !has_head {
            self.problem(Subject::Records, "there are branches, but the history head is missing".into());
        }
        Ok(())
    }

    fn quotas(&mut self, timeline: &Timeline<'_>) -> Result<()> {
        // The damage that prevents a count is reported where the files are checked.
        for (text, _) in damage_of(super::quotas::corrections(timeline.state))?.unwrap_or_default() {
            self.problem(Subject::Records, timeline.prefix() + &text);
        }
        if timeline.branch.is_none() && !self.has_index && timeline.state.get(Table::Sys, &[QUOTA])?.is_some() {
            self.problem(Subject::Records, "there are quotas, but the name index is incomplete".into());
        }
        Ok(())
    }

    /// Checks the files of all branches that descend from `parent`.
    fn branches_of(&mut self, id: BranchParent, parent: &Timeline<'_>, snapshots: &Snapshots) -> Result<()> {
        let children = self.branches.values().filter(|branch| branch.parent == id && self.is_kept(branch));
        // An offline branch may refer to content that its zone has freed since, which its merge copes with.
        let children = children.filter(|branch| branch.role != BranchRole::Offline);
        let host_id = self.host.zone_info()?.map(|info| info.id);
        for branch in children.cloned().collect::<Vec<_>>() {
            let base = SnapshotView::new(parent.state, branch.base, parent.branch.is_some());
            let state = BranchView { host: self.host, id: branch.id, base: &base };
            let timeline = Timeline { state: &state, branch: Some(&branch) };
            let Some(snapshot) = snapshots.get(&branch.base.id).filter(|found| found.point == branch.base) else {
                // A replica may be behind, and another member may have removed the snapshot by force.
                if !matches!(id, BranchParent::Zone(_)) {
                    let text = timeline.prefix() + "the snapshot that it started from does not exist";
                    self.problem(Subject::Branch(branch.id), text);
                }
                continue;
            };
            let is_held = snapshot.holds.iter().any(|hold| Some(hold.host) == host_id && hold.branch == branch.id);
            if branch.role == BranchRole::Working && !is_held && !matches!(id, BranchParent::Zone(_)) {
                self.problem(Subject::Records, timeline.prefix() + "has no hold on the snapshot that it started from");
            }
            self.branch_tree(&timeline, &branch)?;
            let mut own = Snapshots::new();
            scan_prefix(&state, &[history_keys::SNAPSHOT], |key, value| {
                own.extend(parse_snapshot(key, value).map(|snapshot| (snapshot.point.id, snapshot)));
                Ok(())
            })?;
            self.snapshot_trees(&timeline, &own)?;
            self.branches_of(BranchParent::Branch(branch.id), &timeline, &own)?;
        }
        Ok(())
    }
}

/// Decodes a branch's record, if it is the one that its key announces.
pub(super) fn parse_branch(key: &[u8], value: &[u8]) -> Option<Branch> {
    let branch = model::decode::<Branch>("branch", value).ok();
    branch.filter(|branch| *history_keys::key(BRANCH, &[branch.id.0]) == *key)
}

/// Decodes a snapshot's record, if it is the one that its key announces.
pub(super) fn parse_snapshot(key: &[u8], value: &[u8]) -> Option<Snapshot> {
    let snapshot = model::decode::<Snapshot>("snapshot", value).ok();
    snapshot.filter(|snapshot| *history_keys::key(history_keys::SNAPSHOT, &[snapshot.point.id.0]) == *key)
}

/// An empty state, as the base of a branch whose own records are wanted.
pub(super) struct Nothing;

impl MetaRead for Nothing {
    fn get(&self, _: Table, _: &[u8]) -> Result<Option<Bytes>> {
        Ok(None)
    }

    fn scan(&self, _: Table, _: &[u8], _: &[u8], _: &mut Visitor<'_>) -> Result<()> {
        Ok(())
    }

    fn scan_back(&self, _: Table, _: &[u8], _: &[u8], _: &mut Visitor<'_>) -> Result<()> {
        Ok(())
    }
}
