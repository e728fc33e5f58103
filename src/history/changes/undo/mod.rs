//! Undoes an agent's run in one zone of a volume, and keeps what others have changed since the run began.
//!
//! An undo compares the live directory with the run's snapshot, and looks up in the change journal who caused each
//! difference. This file has that decision, the [`Verdict`]. If the agent shares no file, repository or database with
//! others, its differences are restored from the snapshot (`selection.rs`). Otherwise its changes are merged out in a
//! hidden branch (`three_way.rs`). Either way, the result reaches the live directory as one patch (`run.rs`).
//!
//! For example, the agent edits `a.txt` and creates `new/b.txt`, and the owner creates `new/c.txt`. The undo restores
//! `a.txt`, removes `b.txt` and ignores `c.txt`. It reports `new` as *kept*: a change of the agent's that has to stay.
//!
//! Deltas lead backwards in time: their *old* side is the live directory, so `Change::Added` is a file that the undo
//! brings back. "Others" include later runs and all undos. See also docs/internals/undo.md.

mod git;
mod intervals;
mod origins;
mod revert;
mod run;
mod scratch;
mod selection;
mod three_way;
mod touched;
mod units;

use std::cell::OnceCell;
use std::path::{Path, PathBuf};

use nexus_kernel::{Ino, Result, Timestamp};
use nexus_services::UndoAction;

pub use self::revert::RevertOptions;
pub use self::run::RunDetails;
pub(crate) use self::run::RunUndo;
use self::selection::Selection;
use self::touched::Footprint;
pub use self::touched::Touched;
use super::delta::Change;
use super::matcher::Matchers;
use super::path;
use super::tree::{Entry, Tree};
use crate::units::stem;

/// What happens to a difference.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Restore,
    /// The agent had a part in it, but it stays, and is reported.
    Keep,
    /// It stays without a report: it is not the agent's, or not among the paths to undo.
    Ignore,
}

/// The two trees, and who touched what. In a three-way undo, `live` is the end of an interval and `saved` its start.
struct Undo<'a> {
    pub live: &'a Tree,
    pub saved: &'a Tree,
    /// From the live tree to the saved one.
    pub matchers: &'a Matchers<'a>,
    pub agent: Footprint<'a>,
    pub others: Footprint<'a>,
    /// When the snapshot was taken.
    pub since: Timestamp,
    /// No file that existed then has this number or a higher one.
    pub first_new_ino: Ino,
    /// Computed on first use.
    pub removed_unsaved_file: OnceCell<Result<bool>>,
    /// The top directory, if this undo has created it. The journal shows that as somebody else's change.
    pub new_home: Option<Ino>,
    /// The paths to undo. Empty for all.
    pub paths: &'a [Vec<u8>],
    /// The paths that an earlier undo has finished. What is there now is what somebody wanted there.
    pub finished: &'a [Vec<u8>],
}

/// Returns the path in the zone of `path` in the directory at `top`.
fn in_zone(top: &Path, path: &[u8]) -> PathBuf {
    path::reported(&[b"/", &*path::join(top.as_os_str().as_encoded_bytes(), path)].concat())
}

/// Returns what applying a change does, for the report.
fn action_of(change: &Change, top: &Path) -> UndoAction {
    match change {
        Change::Added(_) => UndoAction::BroughtBack,
        Change::Deleted(_) => UndoAction::Removed,
        Change::Paired(pair) if pair.moved => UndoAction::MovedBack(in_zone(top, &pair.old.path)),
        Change::Paired(_) => UndoAction::Reverted,
    }
}

/// Returns the live and the saved entry of a change.
fn entries(change: &Change) -> (Option<&Entry>, Option<&Entry>) {
    match change {
        Change::Deleted(live) => (Some(live), None),
        Change::Added(saved) => (None, Some(saved)),
        Change::Paired(pair) => (Some(&pair.old), Some(&pair.new)),
    }
}

/// Returns whether a change is only that of a directory's modification time, which follows from its entries.
fn is_directory_time(change: &Change) -> bool {
    matches!(change, Change::Paired(pair) if pair.old.is_dir() && !pair.moved && !pair.modified)
}

impl Undo<'_> {
    /// Returns whether the top directory, if it has been deleted, is to come back.
    fn restores_top(&self) -> bool {
        let top = self.saved.root.ino;
        self.agent.has_inode(top) && !self.others.has_inode(top)
    }

    fn judge(&self, change: &Change) -> Result<Verdict> {
        let (live, saved) = entries(change);
        if live.is_some_and(|live| Some(live.ino) == self.new_home) {
            return Ok(Verdict::Restore);
        }
        let paths = self.paths(live, saved)?;
        let is_finished = |path: &Vec<u8>| self.finished.iter().any(|finished| path::is_within(path, finished));
        if !self.is_named(change, &paths) || paths.iter().any(is_finished) {
            return Ok(Verdict::Ignore);
        }
        let has_inode = |who: &Footprint<'_>| live.iter().chain(&saved).any(|entry| who.has_inode(entry.ino));
        let has_path = |who: &Footprint<'_>| paths.iter().any(|path| who.has_path(path));
        let mut by_agent = has_inode(&self.agent);
        let mut by_others = has_inode(&self.others) || has_path(&self.others);
        let is_replaced = live.map(|live| live.ino) != saved.map(|saved| saved.ino);
        if let Some(saved) = saved.filter(|_| is_replaced) {
            // A directory that leaves the tree takes its entries along, and the journal does not name them.
            let gone = self.gone_dirs_above(saved)?;
            let is_alive = || self.live.view.inode(saved.ino).map(|inode| inode.is_some_and(|inode| inode.nlink > 0));
            by_agent |= gone.iter().any(|dir| self.agent.has_inode(*dir)) && (!by_others || is_alive()?);
            by_others |= gone.iter().any(|dir| self.others.has_inode(*dir));
        }
        if is_replaced || matches!(change, Change::Paired(pair) if pair.moved) {
            let carriers = self.unfollowed_dirs_above(live, saved)?;
            by_agent |= carriers.iter().any(|dir| self.agent.has_inode(*dir));
            by_others |= carriers.iter().any(|dir| self.others.has_inode(*dir));
        }
        if by_others {
            return Ok(if by_agent || has_path(&self.agent) { Verdict::Keep } else { Verdict::Ignore });
        }
        if !by_agent {
            // A change of an entry does not count as touching its directory, so a directory's time has no author.
            return if is_directory_time(change) { self.judge_directory_time(live) } else { Ok(Verdict::Ignore) };
        }
        Ok(match live {
            Some(live) if is_replaced && !self.is_disposable(live)? => Verdict::Keep,
            // The top directory stays deleted, so there is nowhere to put the file.
            None if self.live.view.is_empty && !self.restores_top() => Verdict::Keep,
            _ => Verdict::Restore,
        })
    }

    /// Returns whether the user has named a change by one of its paths, or something that needs it. A database's name stands
    /// for its journals too.
    fn is_named(&self, change: &Change, paths: &[Vec<u8>]) -> bool {
        let is_added_dir = matches!(change, Change::Added(dir) if dir.is_dir());
        let covers = |named: &Vec<u8>, path: &Vec<u8>| {
            path::is_within(path, named) || stem(path) == stem(named) || is_added_dir && path::is_within(named, path)
        };
        self.paths.is_empty() || self.paths.iter().any(|named| paths.iter().any(|path| covers(named, path)))
    }

    fn is_within_named(&self, path: &[u8]) -> bool {
        self.paths.is_empty() || self.paths.iter().any(|named| path::is_within(path, named))
    }

    /// Restores a directory's time unless others have touched it or one above it. Below a directory that they have
    /// renamed, the journal may have their changes under any path.
    fn judge_directory_time(&self, dir: Option<&Entry>) -> Result<Verdict> {
        let mut at = dir.cloned();
        while let Some(dir) = at.filter(|dir| !dir.path.is_empty()) {
            if self.others.has_inode(dir.ino) {
                return Ok(Verdict::Ignore);
            }
            at = Some(self.live.parent(&dir)?);
        }
        Ok(Verdict::Restore)
    }

    /// Returns the paths of the entries, also as they would be under the names that their directories have on the other
    /// side.
    fn paths(&self, live: Option<&Entry>, saved: Option<&Entry>) -> Result<Vec<Vec<u8>>> {
        let mut paths = Vec::new();
        for (entry, tree, matcher) in
            [(live, self.live, &self.matchers.forward), (saved, self.saved, &self.matchers.back)]
        {
            let Some(entry) = entry else { continue };
            paths.push(entry.path.clone());
            let mut at = entry.clone();
            for (_, rest) in path::ancestors(&entry.path) {
                if let Some(dir) = matcher.parent(&at)? {
                    paths.push(path::join(&dir.path, rest));
                    break;
                }
                at = tree.parent(&at)?;
            }
        }
        paths.dedup();
        Ok(paths)
    }

    /// Returns the saved directories directly above an entry whose inodes are no longer in the live tree.
    fn gone_dirs_above(&self, saved: &Entry) -> Result<Vec<Ino>> {
        let mut gone = Vec::new();
        let mut at = saved.clone();
        while !at.path.is_empty() {
            at = self.saved.parent(&at)?;
            if !self.live.view.is_empty && self.live.dir(at.ino)?.is_some() {
                break;
            }
            gone.push(at.ino);
        }
        Ok(gone)
    }

    /// Returns the renamed directories at or above two entries that are not matched with themselves, because a directory has
    /// one of their paths on both sides. After `mv a old; mv b a`, the files in both seem to have changed, but the journal
    /// names only the directories.
    fn unfollowed_dirs_above(&self, live: Option<&Entry>, saved: Option<&Entry>) -> Result<Vec<Ino>> {
        let mut found = Vec::new();
        if self.live.view.is_empty {
            return Ok(found);
        }
        for (entry, is_live) in [(live, true), (saved, false)] {
            let Some(mut at) = entry.cloned() else { continue };
            let (here, there) = if is_live { (self.live, self.saved) } else { (self.saved, self.live) };
            while !at.path.is_empty() {
                if at.is_dir() {
                    let matched = if is_live { self.matchers.new_of(&at)? } else { self.matchers.old_of(&at)? };
                    if matched.is_none_or(|matched| matched.ino != at.ino)
                        && there.dir(at.ino)?.is_some_and(|dir| dir.scope.is_selected())
                    {
                        found.push(at.ino);
                    }
                }
                at = here.parent(&at)?;
            }
        }
        Ok(found)
    }

    /// Returns whether a live entry can be removed or overwritten without losing somebody else's data. A file that the
    /// agent moved in from outside is in no snapshot, so it must keep a name.
    fn is_disposable(&self, live: &Entry) -> Result<bool> {
        // The agent has only renamed a directory above it, so it comes back under the name that it had.
        if self.unfollowed_dirs_above(Some(live), None)?.iter().any(|dir| self.agent.has_inode(*dir))
            && self
                .saved
                .entries_of(live.ino)?
                .iter()
                .any(|name| name.scope.is_selected() && self.is_within_named(&name.path))
        {
            return Ok(true);
        }
        if !self.agent.has_inode(live.ino) {
            return Ok(false);
        }
        // A new file is the agent's own, unless it may have replaced one that came from outside.
        if live.inode.btime >= self.since {
            return Ok(!self.is_in_moved_in_dir(live)? || !self.has_removed_unsaved_file()?);
        }
        // The agent's file can have an old birth time if the undo of a later run has brought it back.
        if self.agent.has_created(live.ino) && !self.has_removed_unsaved_file()? {
            return Ok(true);
        }
        // An old file must keep a name: one that the snapshot has, or a hard link outside the tree.
        Ok(!live.is_dir()
            && (self.saved.entries_of(live.ino)?.iter().any(|name| name.scope.is_selected())
                || self.live.entries_of(live.ino)?.len() < live.inode.nlink as usize))
    }

    /// Returns whether the agent has removed or replaced an old file that the snapshot lacks. A new file in a directory that
    /// came from outside may then be all that is left of somebody else's.
    fn has_removed_unsaved_file(&self) -> Result<bool> {
        let search = || {
            for ino in self.agent.inodes().filter(|ino| *ino < self.first_new_ino && !self.agent.has_created(*ino)) {
                let is_gone = self.live.view.inode(ino)?.is_none_or(|inode| inode.nlink == 0);
                if is_gone && self.saved.entries_of(ino)?.is_empty() {
                    return Ok(true);
                }
            }
            Ok(false)
        };
        self.removed_unsaved_file.get_or_init(search).clone()
    }

    /// Returns whether an entry is below a directory that came from outside.
    fn is_in_moved_in_dir(&self, live: &Entry) -> Result<bool> {
        let mut at = self.live.parent(live)?;
        while !at.path.is_empty() {
            if at.inode.btime < self.since && !self.agent.has_created(at.ino) && self.saved.dir(at.ino)?.is_none() {
                return Ok(true);
            }
            at = self.live.parent(&at)?;
        }
        Ok(false)
    }

    /// Returns whether others have touched a live directory or, as far as paths tell, one of its entries.
    fn is_shared_dir(&self, dir: &Entry) -> Result<bool> {
        let saved = self.matchers.new_of(dir)?;
        let is_touched = |dir: &Entry| self.others.has_inode(dir.ino) || self.others.has_path_in(&dir.path);
        Ok(Some(dir.ino) != self.new_home && (is_touched(dir) || saved.as_ref().is_some_and(is_touched)))
    }
}
