//! The random actions of the model test, and how they are performed on the system.

use std::collections::BTreeMap;
use std::path::Path;

use nexus::snapshots::{MergeOptions, MergeReport, RestoreReport, Selector, Side};

use crate::common::Random;
use crate::common::model::{Id, Kind, Model};
use crate::common::operation::Operation;
use crate::reference::{Reference, VOLUME, is_within};
use crate::system::System;

const MAX_SNAPSHOTS: usize = 7;
const MAX_BRANCHES: usize = 4;
const MAX_DIRS: usize = 12;

/// One change that is all or nothing.
#[derive(Clone, Debug)]
pub enum Action {
    File {
        timeline: String,
        operation: Operation,
    },
    Snapshot {
        timeline: String,
        dir: Id,
        name: String,
    },
    RemoveSnapshot {
        name: String,
    },
    Branch {
        timeline: String,
        dir: Id,
        name: String,
    },
    BranchFrom {
        snapshot: String,
        name: String,
    },
    RemoveBranch {
        name: String,
    },
    Merge {
        name: String,
        prefer: Option<Side>,
    },
    Restore {
        snapshot: String,
        path: Option<String>,
    },
    /// One pass of the garbage collector, which prunes nothing.
    Compact,
    /// Sweeps, prunes, compacts and deletes.
    Reclaim,
}

/// The result of an action that succeeded.
pub enum Outcome {
    Done,
    /// The inode that an operation created.
    Created(Id),
    Merged(MergeReport),
    Restored(RestoreReport),
}

impl Action {
    /// Returns an action on snapshots and branches, or `None` if the chosen kind is not possible now. `number` makes a new
    /// name unique.
    pub fn random(random: &mut Random, reference: &Reference, timeline: &str, number: u64) -> Option<Action> {
        let (model, timeline) = (&reference.timelines[timeline].model, timeline.to_owned());
        let dirs = directories(model);
        // Directories near the top have more in them.
        let dir = [random.one_of(&dirs)?, random.one_of(&dirs)?].into_iter().min_by_key(|(path, _)| path.len())?.1;
        let branches: Vec<_> = reference.timelines.keys().filter(|name| *name != VOLUME).cloned().collect();
        let (snapshot, branch) = (random.one_of(&reference.snapshots), random.one_of(&branches).cloned());
        let (may_snapshot, may_branch) = (reference.snapshots.len() < MAX_SNAPSHOTS, branches.len() < MAX_BRANCHES);
        Some(match random.below(100) {
            0..=17 if may_snapshot => Action::Snapshot { timeline, dir, name: format!("s{number}") },
            0..=25 => Action::RemoveSnapshot { name: snapshot?.name.clone() },
            26..=33 if may_branch => Action::Branch { timeline, dir, name: format!("b{number}") },
            34..=37 if may_branch => {
                Action::BranchFrom { snapshot: snapshot?.name.clone(), name: format!("b{number}") }
            }
            26..=41 => Action::RemoveBranch { name: branch? },
            42..=65 => {
                let prefer = *random.one_of(&[None, None, Some(Side::Ours), Some(Side::Theirs)])?;
                Action::Merge { name: if timeline == VOLUME { branch? } else { timeline }, prefer }
            }
            66..=71 => Action::Restore { snapshot: snapshot?.name.clone(), path: None },
            72..=77 => {
                let path = random.one_of(&snapshot?.image.model.paths())?.0.strip_prefix('/')?.to_owned();
                Action::Restore { snapshot: snapshot?.name.clone(), path: Some(path) }
            }
            78..=87 => Action::Compact,
            _ => Action::Reclaim,
        })
    }

    /// Returns whether everything before the action is durable once it has succeeded.
    pub fn is_durable(&self, outcome: &Outcome) -> bool {
        match (self, outcome) {
            (Action::File { operation, .. }, _) => matches!(operation, Operation::Fsync { .. }),
            (_, Outcome::Merged(report)) => report.conflicts.is_empty() && !report.changes.is_empty(),
            (_, Outcome::Restored(report)) => report.undo.is_some(),
            (action, _) => !matches!(action, Action::Compact),
        }
    }

    /// Performs the action. `reference` is the state before it.
    pub fn perform(&self, system: &mut System, reference: &Reference) -> Result<Outcome, Box<dyn std::error::Error>> {
        let manager = system.volume.snapshots();
        match self {
            Action::File { timeline, operation } => {
                let ids = reference.timelines[timeline].model.inodes.keys();
                let mut files: BTreeMap<_, _> = ids.map(|id| (*id, system.file(timeline, *id))).collect();
                operation.run(system.volume.fs(), &mut files, Id::MAX)?;
                if let Some(new) = files.get(&Id::MAX) {
                    return Ok(Outcome::Created(system.id(timeline, *new)));
                }
            }
            Action::Snapshot { timeline, dir, name } => drop(manager.create(system.file(timeline, *dir), Some(name))?),
            Action::RemoveSnapshot { name } => manager.remove(&Selector::from(name.as_str()), false)?,
            Action::Branch { timeline, dir, name } => {
                manager.create_branch(Some(system.file(timeline, *dir)), name, None)?;
                system.open_branch(name)?;
            }
            Action::BranchFrom { snapshot, name } => {
                manager.create_branch(None, name, Some(&Selector::from(snapshot.as_str())))?;
                system.open_branch(name)?;
            }
            Action::RemoveBranch { name } => {
                manager.check_removable(name)?;
                system.branches.remove(name);
                manager.remove_branch(name)?;
            }
            Action::Merge { name, prefer } => {
                return Ok(Outcome::Merged(manager.merge(name, &merge_options(*prefer))?));
            }
            Action::Restore { snapshot, path } => {
                let report = manager.restore(&Selector::from(snapshot.as_str()), path.as_deref().map(Path::new))?;
                return Ok(Outcome::Restored(report));
            }
            Action::Compact => drop(system.reclaimer.run_once()?),
            Action::Reclaim => drop(system.volume.reclaim()?),
        }
        Ok(Outcome::Done)
    }
}

pub fn merge_options(prefer: Option<Side>) -> MergeOptions {
    MergeOptions { prefer, ..MergeOptions::default() }
}

fn directories(model: &Model) -> Vec<(String, Id)> {
    model.paths().into_iter().filter(|(_, id)| model.is_dir(*id)).collect()
}

/// Returns file operations that succeed on `model` in this order. Only the last may create an inode.
pub fn operations(random: &mut Random, model: &Model, may_be_large: bool) -> Vec<Operation> {
    special_operations(random, model, may_be_large).unwrap_or_else(|| vec![Operation::random(random, model)])
}

/// Returns what [`Operation::random`] does rarely or never.
fn special_operations(random: &mut Random, model: &Model, may_be_large: bool) -> Option<Vec<Operation>> {
    let dirs = directories(model);
    let ((_, parent), (new_path, new_parent)) = (random.one_of(&dirs)?.clone(), random.one_of(&dirs)?.clone());
    let new_name = format!("n{}", random.below(12));
    let is_free = !model.dir(new_parent).contains_key(&new_name);
    let kind = random.below(100);
    if kind < 6 && is_free && dirs.len() < MAX_DIRS {
        return Some(vec![Operation::Mkdir { parent: new_parent, name: new_name }]);
    }
    let (name, id) =
        random.one_of(&model.dir(parent).iter().collect::<Vec<_>>()).map(|(name, id)| (name.to_string(), **id))?;
    let blocks = match &model.inodes[&id].kind {
        Kind::File(bytes) => (bytes.len() as u64).saturating_sub(1) / 4096,
        Kind::Dir(_) => 0,
        Kind::Symlink(_) => return None,
    };
    match kind {
        6..=22 if is_free && !dirs.iter().any(|(path, dir)| *dir == id && is_within(&new_path, path)) => {
            Some(vec![Operation::Rename { parent, name, new_parent, new_name, exchange: false }])
        }
        23..=25 => Some(removal(model, parent, &name)),
        26..=35 if blocks > 0 => {
            let first = random.below(blocks);
            let (offset, len) = (first * 4096, (1 + random.below(blocks - first)) * 4096);
            Some(vec![Operation::Shift { file: id, offset, len, inserts: blocks < 16 && kind.is_multiple_of(2) }])
        }
        36..=37 => Some(vec![Operation::SetXattr { id, name: "user.x0".to_owned(), value: random.bytes(20) }]),
        // Together these are too large for one log record, so a patch that has them is staged.
        38 if may_be_large => {
            let set =
                |number| Operation::SetXattr { id, name: format!("user.big{number}"), value: random.bytes(60_000) };
            Some((0..5).map(set).collect())
        }
        _ => None,
    }
}

/// The operations of `rm -rf`.
pub fn removal(model: &Model, parent: Id, name: &str) -> Vec<Operation> {
    let (id, name) = (model.dir(parent)[name], name.to_owned());
    if !model.is_dir(id) {
        return vec![Operation::Unlink { parent, name }];
    }
    let below = model.dir(id).keys().flat_map(|child| removal(model, id, child));
    below.chain([Operation::Rmdir { parent, name }]).collect()
}
