//! Finds the two sides of a comparison and the inodes that may differ between them, and makes a [`Diff`] of them.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use nexus_errors::error;
use nexus_kernel::model::{BranchRole, Snapshot};
use nexus_kernel::query::history::{all_branches, changed_inodes, read};
use nexus_kernel::{Ino, Result as KernelResult, Zone};
use nexus_zone::overlay_inodes;

use super::attempt::{Attempt, Failure, make_current};
use super::fork::Fork;
use crate::catalog::Timeline;
use crate::changes::delta::{Delta, Purpose};
use crate::changes::diff::Diff;
use crate::changes::environment;
use crate::changes::filter::{Filter, Shows};
use crate::changes::job_conflicts;
use crate::changes::owners::ClientOwners;
use crate::changes::tree::Tree;
use crate::changes::types::{Conflict, DiffRequest, PathFilter};
use crate::changes::view::View;
use crate::error::Result;
use crate::manager::SnapshotManager;
use crate::rules::ignore::Environment;
use crate::types::Selector;

/// Two views, and a superset of the inodes that differ between them.
pub(crate) struct Comparison {
    pub old: View,
    pub new: View,
    pub changed: BTreeSet<Ino>,
    mount_points: Vec<Vec<u8>>,
}

impl Comparison {
    /// Compares a directory with its absence.
    fn deleted(old: View) -> KernelResult<Comparison> {
        let changed = old.list(old.root)?.iter().map(|entry| entry.ino).collect();
        Ok(Comparison { new: View { is_empty: true, ..old.clone() }, old, changed, mount_points: Vec::new() })
    }

    pub(crate) fn trees(&self, filter: &PathFilter) -> Attempt<(Tree, Tree)> {
        self.trees_within(filter, Environment::default())
    }

    /// Returns the trees, under the ignore rules of the repository around them too.
    pub(super) fn trees_within(&self, filter: &PathFilter, live: Environment) -> Attempt<(Tree, Tree)> {
        let filter = Arc::new(
            Filter::new(filter, Arc::new(self.old.clone()), Arc::new(self.new.clone()), self.mount_points.clone())?
                .within(live)?,
        );
        Ok((Tree::new(self.old.clone(), filter.clone())?, Tree::new(self.new.clone(), filter)?))
    }

    pub(super) fn is_mount_point(&self, path: &Path) -> bool {
        self.mount_points.iter().any(|point| point == path.as_os_str().as_encoded_bytes())
    }

    /// Returns the differences at and below the mount points, as conflicts.
    pub(super) fn covered_changes(&self) -> Attempt<Vec<Conflict>> {
        if self.mount_points.is_empty() {
            return Ok(Vec::new());
        }
        let all = PathFilter { all: true, ..PathFilter::default() };
        let filter = Arc::new(Filter::new(&all, Arc::new(self.old.clone()), Arc::new(self.new.clone()), Vec::new())?);
        let old = Tree::new(self.old.clone(), filter.clone())?;
        let new = Tree::new(self.new.clone(), filter)?;
        let delta = Delta::new(&old, &new, self.changed.iter().copied(), Purpose::Compare)?;
        Ok(job_conflicts::below_mount_points(&delta, &self.mount_points))
    }
}

/// Fails if a snapshot's directory is in another zone now, with which it can be neither compared nor restored.
pub(super) fn check_not_shared(timeline: &Timeline, snapshot: &Snapshot) -> Attempt<()> {
    if timeline.is_shared_since(snapshot)? {
        let problem = error!(InvalidState, "the directory has become a zone since the snapshot")
            .hint("copy its files out of a branch, which `nexus-fuse branch create --from` makes");
        return Err(Failure::Obstacle(problem));
    }
    Ok(())
}

impl SnapshotManager {
    /// Compares a snapshot with the current state or with another snapshot, or a branch with what has been merged of it.
    /// It takes time proportional to the changes, except for snapshots of different zones or branches.
    pub fn diff(&self, request: &DiffRequest) -> Result<Diff> {
        self.catalog.retry("compare the files", || {
            let (comparison, live) = match &request.to {
                Some(to) => {
                    let (timeline, snapshot) = self.catalog.find_snapshot(to)?;
                    let live = environment::around(self, &timeline, snapshot.home, &snapshot.path)?;
                    (self.compare_snapshots(&request.from, to)?, live)
                }
                None if request.from.dir.is_none() && self.catalog.branch_named(&request.from.name)?.is_some() => {
                    let fork = self.fork(&request.from.name)?;
                    (self.compare_with_base(&fork, None)?, self.live_tree(&fork)?)
                }
                None => {
                    let (timeline, snapshot) = self.catalog.find_snapshot(&request.from)?;
                    let live = environment::around(self, &timeline, snapshot.home, &snapshot.path)?;
                    (self.compare_with_served(&timeline, &snapshot)?, live)
                }
            };
            let (old, new) = comparison.trees_within(&request.filter, live)?;
            Ok(Diff::new(old, new, comparison.changed)?)
        })
    }

    /// Compares a directory in a snapshot with one in the snapshot that a branch of the same zone starts from.
    pub fn diff_subtree(
        &self,
        snapshot: &Selector,
        old_dir: &Path,
        branch: &str,
        new_dir: &Path,
        shows: &Shows,
    ) -> Result<Diff> {
        self.catalog.retry("compare the files", || {
            let (timeline, from) = self.catalog.find_snapshot(snapshot)?;
            let (.., to) = self.find_branch(branch)?;
            self.catalog.require_index(&timeline)?;
            let enter = |snapshot, dir: &Path| -> KernelResult<View> {
                let view = self.snapshot_view(&timeline, snapshot)?;
                Ok(match view.resolve(dir.as_os_str().as_encoded_bytes())? {
                    Some(root) if view.inode(root)?.is_some_and(|inode| inode.is_dir()) => View { root, ..view },
                    _ => View { is_empty: true, ..view },
                })
            };
            let old = enter(&from, old_dir)?;
            let new = enter(&to, new_dir)?;
            let from = from.point.id;
            let to = to.point.id;
            let mut changed = changed_inodes(&*timeline.zone, from.min(to), Some(from.max(to)))?;
            if old.is_empty {
                changed.extend(new.list(new.root)?.iter().map(|entry| entry.ino));
            }
            let mut filter =
                Filter::new(&PathFilter::default(), Arc::new(old.clone()), Arc::new(new.clone()), Vec::new())?;
            filter.shows = Some(shows.clone());
            let filter = Arc::new(filter);
            Ok(Diff::new(Tree::new(old, filter.clone())?, Tree::new(new, filter)?, changed)?)
        })
    }

    pub(crate) fn fork(&self, name: &str) -> Result<Fork> {
        let (branch, parent, start) = self.find_branch(name)?;
        self.catalog.require_index(&parent)?;
        Ok(Fork { base: self.merge_base(&branch, false)?, branch, parent, start })
    }

    /// Returns the live files around the directory of a branch.
    pub(super) fn live_tree(&self, Fork { parent, start, .. }: &Fork) -> KernelResult<Environment> {
        let mut live = environment::around(self, parent, start.home, &start.path)?;
        live.start = Some(Arc::new(self.snapshot_view(parent, start)?));
        Ok(live)
    }

    /// Compares a branch's merge base with a snapshot of the branch, or else with its current state.
    pub(crate) fn compare_with_base(&self, fork: &Fork, snapshot: Option<&Snapshot>) -> KernelResult<Comparison> {
        let Fork { branch, parent, start, base } = fork;
        if snapshot.is_none() {
            self.catalog.write_back(branch)?;
        }
        let mut changed = BTreeSet::new();
        for (_, overlay) in base.iter().chain([branch]).filter_map(|timeline| timeline.branch.as_ref()) {
            changed.append(&mut overlay.changed_inodes()?);
        }
        let old = match base {
            Some(base) => self.view(base.zone.clone(), base.top),
            None => self.snapshot_view(parent, start)?,
        };
        let mut new = match snapshot {
            Some(snapshot) => {
                // The branch keeps no trace of a file that it created, and has deleted since the snapshot.
                changed.append(&mut changed_inodes(&*branch.zone, snapshot.point.id, None)?);
                self.snapshot_view(branch, snapshot)?
            }
            None => self.view(branch.zone.clone(), branch.top),
        };
        let clients = self.catalog.clients_of(fork.id()?).ids.all()?;
        if !clients.is_empty() {
            let first_new_ino = start.point.usage.next_ino;
            new.owners =
                Some(Arc::new(ClientOwners::new(clients, Arc::new(parent.open_snapshot(start)?), first_new_ino)));
        }
        let home = parent.find_home(start.home, &start.path)?;
        let mount_points = home.map_or(Ok(Vec::new()), |home| self.mount_points(parent, home))?;
        Ok(Comparison { old, new, changed, mount_points })
    }

    /// Compares a snapshot with its directory. One that has been deleted counts as empty.
    pub(crate) fn compare_with_live(&self, timeline: &Timeline, snapshot: &Snapshot) -> Attempt<Comparison> {
        self.catalog.write_back(timeline)?;
        make_current(timeline, false)?;
        check_not_shared(timeline, snapshot)?;
        self.catalog.require_index(timeline)?;
        let old = self.snapshot_view(timeline, snapshot)?;
        let Some(home) = timeline.find_home(snapshot.home, &snapshot.path)? else {
            return Ok(Comparison::deleted(old)?);
        };
        let changed = changed_inodes(&*timeline.zone, snapshot.point.id, None)?;
        let new = self.view(timeline.zone.clone(), home);
        let mount_points = self.mount_points(timeline, home)?;
        Ok(Comparison { old, new, changed, mount_points })
    }

    /// Like [`SnapshotManager::compare_with_live`], but with the changes that this node has made offline.
    fn compare_with_served(&self, timeline: &Timeline, snapshot: &Snapshot) -> Attempt<Comparison> {
        let engine = &self.catalog.engine;
        let served = engine.fs.router().zone(timeline.index).ok().filter(|zone| zone.is_offline());
        let Some(served) = served else { return self.compare_with_live(timeline, snapshot) };
        self.catalog.write_back(timeline)?;
        self.catalog.require_index(timeline)?;
        let mut changed = changed_inodes(&*timeline.zone, snapshot.point.id, None)?;
        for branch in read(&*engine.root, all_branches)? {
            if (branch.role, branch.parent) == (BranchRole::Offline, timeline.id) {
                changed.append(&mut overlay_inodes(&*engine.root, branch.id)?);
            }
        }
        let old = self.snapshot_view(timeline, snapshot)?;
        let local = Timeline { zone: served, ..timeline.clone() };
        let Some(home) = local.find_home(snapshot.home, &snapshot.path)? else { return Ok(Comparison::deleted(old)?) };
        let mount_points = self.mount_points(&local, home)?;
        Ok(Comparison { old, new: self.view(local.zone, home), changed, mount_points })
    }

    fn compare_snapshots(&self, from: &Selector, to: &Selector) -> Attempt<Comparison> {
        let (timeline, from) = self.catalog.find_snapshot(from)?;
        let (other, to) = self.catalog.find_snapshot(to)?;
        self.catalog.require_index(&timeline)?;
        self.catalog.require_index(&other)?;
        let old = self.snapshot_view(&timeline, &from)?;
        let new = self.snapshot_view(&other, &to)?;
        let from = from.point.id;
        let to = to.point.id;
        let changed = match timeline.id == other.id {
            true => changed_inodes(&*timeline.zone, from.min(to), Some(from.max(to)))?,
            false => old.all_inodes()?.into_iter().chain(new.all_inodes()?).collect(),
        };
        Ok(Comparison { old, new, changed, mount_points: Vec::new() })
    }

    /// Returns the paths of the zones and attached buckets below a live directory.
    fn mount_points(&self, timeline: &Timeline, dir: Ino) -> KernelResult<Vec<Vec<u8>>> {
        let front_end = self.catalog.front_end();
        let mut mounted = front_end.covered(timeline.index);
        if timeline.branch.is_none() {
            mounted.extend(self.catalog.engine.fs.zone_mounts(timeline.index)?.iter().map(|mount| mount.node));
        }
        let tree = Tree::new(self.view(timeline.zone.clone(), dir), Arc::default())?;
        let mut paths = Vec::new();
        for mount_point in mounted.into_iter().filter(|mount_point| mount_point.ino() != dir) {
            paths.extend(tree.dir(mount_point.ino())?.map(|entry| entry.path.clone()));
        }
        Ok(paths)
    }

    pub(crate) fn view(&self, zone: Arc<dyn Zone>, root: Ino) -> View {
        View::new(self.catalog.engine.fs.clone(), zone, root)
    }

    pub(crate) fn snapshot_view(&self, timeline: &Timeline, snapshot: &Snapshot) -> KernelResult<View> {
        Ok(self.view(Arc::new(timeline.open_snapshot(snapshot)?), snapshot.point.top))
    }
}
