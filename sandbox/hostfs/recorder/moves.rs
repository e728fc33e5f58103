//! Records renames. A directory that the run has found takes one entry, however much it holds.
//!
//! That needs the rename to be independent of the run's other such *moves*, and its new path to be unused. Any other rename
//! is recorded as a change of each path below both names.

use std::collections::BTreeSet;

use nexus_history::rules::path::{entries_within, is_within, join, lineage, names};
use nexus_history::rules::units::{GIT, OTHER_REPOSITORIES};
use nexus_kernel::Result;
use nexus_kernel::command::RenameMode;

use super::Recording;
use crate::disk::{DirectoryId, OwnerAccess};
use crate::record::{Entry, Move, Renamed};

/// Saving the files of a larger directory would make its rename take seconds.
pub(super) const MAX_SAVED_ENTRIES: usize = 5000;
/// Each move is compared with all others.
const MAX_MOVES: usize = 1000;

impl Recording<'_> {
    pub(crate) fn rename(&mut self, from: &[u8], to: &[u8], mode: RenameMode) -> Result<()> {
        self.tree.host.check_movable(from)?;
        self.tree.host.check_movable(to)?;
        let paths = Renamed::new(from, to);
        if mode != RenameMode::Exchange
            && self.tree.branch.is_none()
            && let Some(id) = self.tree.status(from)?.and_then(|status| status.directory_id())
            && self.tree.status(to)?.is_none()
        {
            // A second rename of a directory replaces the first.
            let first = self.record().moves.iter().find(|moved| moved.paths.to == from && self.can_replace(moved, id));
            let whole = Renamed::new(first.map_or(from, |first| &first.paths.from), to);
            if whole.from == whole.to || self.is_independent(&whole, first) {
                return self.move_directory(&paths, whole, id);
            }
        }
        self.rename_each_path(paths, mode)
    }

    fn can_replace(&self, moved: &Move, id: DirectoryId) -> bool {
        let mut at_old_path = entries_within(&self.record().paths, &moved.paths.from).flat_map(|(_, all)| all);
        moved.id == id
            && moved.checkpoint == self.record().checkpoint
            && at_old_path.all(|one| one.sequence < moved.sequence)
    }

    fn is_independent(&self, paths: &Renamed, except: Option<&Move>) -> bool {
        let record = self.record();
        let overlaps = |other: &Vec<u8>| {
            [&paths.from, &paths.to].iter().any(|path| is_within(path, other) || is_within(other, path))
        };
        let mut others =
            record.moves.iter().filter(|other| except.is_none_or(|except| except.sequence != other.sequence));
        record.moves.len() < MAX_MOVES
            && !is_within(&paths.from, &paths.to)
            && !is_within(&paths.to, &paths.from)
            && !others.any(|other| overlaps(&other.paths.from) || overlaps(&other.paths.to))
            && entries_within(&record.paths, &paths.to).next().is_none()
            && !lineage(&paths.from).iter().any(|dir| record.is_new_directory(dir))
            && !names(&paths.from).chain(names(&paths.to)).any(|name| name == GIT || OTHER_REPOSITORIES.contains(&name))
    }

    /// Renames a directory as `paths` says. `whole` starts at the path where the run found it.
    fn move_directory(&mut self, paths: &Renamed, whole: Renamed, id: DirectoryId) -> Result<()> {
        let access = OwnerAccess::begin();
        let changed = entries_within(&self.record().paths, &paths.from).map(|(path, _)| path.clone());
        self.settle_and_keep(&changed.collect::<Vec<_>>())?;
        self.save_dropped_commits();
        let is_build_output = self.state.worth.is_build_output(&join(&whole.from, b"file"));
        let inside = if is_build_output { None } else { self.few_descendants(&paths.from) };
        drop(access);
        let is_back = whole.from == whole.to;
        let is_first = whole.from == paths.from;
        let entry = Entry::Moved { paths: whole, id, is_small: inside.is_some() };
        if is_first {
            self.append(entry)?;
            let renamed = self.tree.rename(&paths.from, &paths.to, RenameMode::Replace);
            renamed.inspect_err(|_| drop(self.append(Entry::MovedBack { path: paths.to.clone() })))?;
        } else {
            // After a crash in between, this rename looks like somebody else's, which an undo reports.
            self.tree.rename(&paths.from, &paths.to, RenameMode::Replace)?;
            self.append(Entry::MovedBack { path: paths.from.clone() })?;
            if !is_back {
                self.append(entry)?;
            }
        }
        for names in self.state.links.values_mut() {
            names.extend(names.iter().filter_map(|name| paths.apply(name)).collect::<Vec<_>>());
        }
        if is_back || is_build_output {
            return Ok(());
        }
        let _access = OwnerAccess::begin();
        let moved: Vec<_> = inside.iter().flatten().map(|rest| join(&paths.to, rest)).collect();
        let observed = self.change(&moved.iter().map(Vec::as_slice).collect::<Vec<_>>(), |_| Ok(()));
        self.save_moved(&moved);
        if observed.is_err() || inside.is_none() {
            self.state.unsaved_moves.insert(paths.to.clone());
        }
        Ok(())
    }

    /// Returns the paths at and below a directory, from there, unless they are too many to save.
    fn few_descendants(&self, dir: &[u8]) -> Option<Vec<Vec<u8>>> {
        let limit = self.state.max_saved_entries;
        let mut found = vec![Vec::new()];
        let mut pending = found.clone();
        while let Some(rest) = pending.pop() {
            for entry in self.tree.host.list_some(&join(dir, &rest), |_, _| true, limit).ok()? {
                let path = join(&rest, &entry.name);
                pending.extend(entry.status.is_dir().then(|| path.clone()));
                found.push(path);
            }
            if found.len() > limit {
                return None;
            }
        }
        Some(found)
    }

    fn rename_each_path(&mut self, renamed: Renamed, mode: RenameMode) -> Result<()> {
        let Renamed { from, to } = &renamed;
        let mut below = self.tree.descendants(from)?;
        if mode == RenameMode::Exchange {
            below.extend(self.tree.descendants(to)?);
        }
        below.push(Vec::new());
        let paths: BTreeSet<_> = below.iter().flat_map(|rest| [join(from, rest), join(to, rest)]).collect();
        self.change(&paths.iter().map(Vec::as_slice).collect::<Vec<_>>(), |this| match mode {
            RenameMode::Replace => this.unnaming(to, |this| this.tree.rename(from, to, mode)),
            _ => this.tree.rename(from, to, mode),
        })?;
        if mode != RenameMode::Exchange && (below.len() > 1 || self.record().was_found(from)) {
            // Without the entry, the rename counts as a deletion and an addition.
            let _ = self.append(Entry::Renamed(renamed));
        }
        let _access = OwnerAccess::begin();
        self.save_moved(&paths);
        Ok(())
    }

    /// Ends the moves whose directories are at their old paths: somebody has moved them back, or a crash came first.
    pub(super) fn notice_returned_directories(&mut self) -> Result<()> {
        for moved in self.record().moves.clone() {
            let at_old_path = self.tree.status(&moved.paths.from).ok().flatten().and_then(|now| now.directory_id());
            let mut recorded = entries_within(&self.record().paths, &moved.paths.from).flat_map(|(_, all)| all);
            if at_old_path == Some(moved.id) && recorded.all(|one| one.sequence < moved.sequence) {
                drop(recorded);
                self.append(Entry::MovedBack { path: moved.paths.to })?;
            }
        }
        Ok(())
    }
}
