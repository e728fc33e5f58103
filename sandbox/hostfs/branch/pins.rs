//! Gives a branch its own version of a whole unit at its first change of that.
//!
//! Otherwise the branch would show its own old index beside the owner's new `HEAD`, and its next commit would revert the
//! owner's. A change of a working file pins its repository too, for the same reason. Git's objects stay shared, since they
//! never change, and so do its settings.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use nexus_history::rules::Files;
use nexus_history::rules::path::{ancestors, below, entries_within, join, lineage, names};
use nexus_history::rules::units::{self, GIT, RepositoryKind};
use nexus_kernel::{Error, Result};

use super::{Branch, State};
use crate::disk::{Memo, Root, split};
use crate::record::{Entry, Pin};

/// How often a unit is compared with its copy before it counts as never holding still.
pub(super) const MAX_PASSES: usize = 16;
/// How long a git command of the owner's may take between moving a ref and writing the index.
const GIT_COMMAND_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Whether a path from a git directory is among the objects of that repository or of a submodule.
pub(crate) fn is_object_store(inner: &[u8]) -> bool {
    let mut outside_refs = names(inner).take_while(|name| !matches!(*name, b"refs" | b"logs"));
    outside_refs.any(|name| matches!(name, b"objects" | b"lfs" | b"annex"))
}

/// Whether a branch shows the host's current file at a path from a git directory.
pub(super) fn stays_live(inner: &[u8]) -> bool {
    is_object_store(inner) || units::is_setting(RepositoryKind::Git, inner)
}

/// Waits briefly for a git command to finish. One that takes longer is waiting for an editor, and has changed nothing yet.
pub(super) fn wait_for_git(host: &Root, git_dir: &[u8]) {
    let deadline = Instant::now() + GIT_COMMAND_TIMEOUT;
    while matches!(host.status(&join(git_dir, b"index.lock")), Ok(Some(_))) && Instant::now() < deadline {
        std::thread::sleep(POLL_INTERVAL);
    }
}

impl State {
    /// Whether the branch does not show the lower layer's file at a path.
    pub(super) fn hides(&self, path: &[u8]) -> bool {
        let record = &self.journal.record;
        let is_pinned = |(dir, inner): (&[u8], &[u8])| match record.pins.get(dir) {
            Some(Pin::Git) => !stays_live(inner),
            pin => pin == Some(&Pin::OtherRepository),
        };
        record.whiteouts.contains(path)
            || record.pins.get(units::stem(path)) == Some(&Pin::Database)
            || ancestors(path).any(is_pinned)
    }
}

impl Branch {
    /// Pins the units that a change of `path` concerns. `tree` shows this branch.
    pub(crate) fn pin_units_of(&self, tree: &dyn Files, path: &[u8]) -> Result<()> {
        let (parent, _) = split(path);
        // A directory is examined after all those above it.
        let dirs = if self.state().examined.contains(parent) { Vec::new() } else { lineage(parent) };
        for dir in dirs {
            if self.state().examined.contains(dir) {
                continue;
            }
            for candidate in [dir, &join(dir, GIT)] {
                match units::repository_at(tree, candidate)? {
                    Some(RepositoryKind::Git) => self.pin(candidate, Pin::Git)?,
                    Some(RepositoryKind::Other) => self.pin(candidate, Pin::OtherRepository)?,
                    None => {}
                }
            }
            self.state().examined.insert(dir.to_vec());
        }
        let main = units::stem(path);
        let is_database = match tree.size_of(main)? {
            Some(_) if units::has_database_extension(main) => true,
            Some(size_bytes) if units::is_journal(path) => units::may_be_database(main, size_bytes),
            Some(size_bytes) => size_bytes > 0 && units::is_database(tree, main) == Ok(true),
            None => false,
        };
        if is_database { self.pin(main, Pin::Database) } else { Ok(()) }
    }

    fn pin(&self, unit: &[u8], pin: Pin) -> Result<()> {
        let mut state = self.state();
        if self.lower.is_frozen(unit) || lineage(unit).iter().any(|at| state.journal.record.pins.contains_key(*at)) {
            return Ok(());
        }
        // A pass that finds nothing to copy shows that the copies are of one moment.
        let _fresh = Memo::suspend();
        for _ in 0..MAX_PASSES {
            if pin == Pin::Git {
                wait_for_git(self.lower.root(unit), unit);
            }
            let mut has_copied = false;
            for path in self.files_of(&state, unit, pin)? {
                has_copied |= self.refresh(&mut state, &path)?;
            }
            if !has_copied {
                self.pins.fetch_add(1, Ordering::SeqCst);
                return state.journal.append(Entry::Pinned { path: unit.to_vec(), pin });
            }
        }
        Err(Error::Busy)
    }

    /// Returns the paths that a pin copies, parents first.
    fn files_of(&self, state: &State, unit: &[u8], pin: Pin) -> Result<BTreeSet<Vec<u8>>> {
        if pin == Pin::Database {
            return Ok(units::database_files(unit).filter(|file| !units::is_shared_memory(file)).collect());
        }
        let is_copied =
            |path: &[u8]| pin != Pin::Git || !path.ends_with(b".lock") && !below(path, unit).is_some_and(stays_live);
        let recorded = entries_within(&state.journal.record.paths, unit).map(|(path, _)| path.clone());
        let mut found: BTreeSet<_> = recorded.filter(|path| is_copied(path)).collect();
        let mut pending = vec![unit.to_vec()];
        while let Some(dir) = pending.pop() {
            for entry in self.list_in(state, &dir).unwrap_or_default() {
                let path = join(&dir, &entry.name);
                if is_copied(&path) {
                    pending.extend(entry.status.is_dir().then(|| path.clone()));
                    found.insert(path);
                }
            }
        }
        Ok(found)
    }

    /// Copies the host's file, unless the branch has that version or one of its own. Returns whether anything has changed.
    fn refresh(&self, state: &mut State, path: &[u8]) -> Result<bool> {
        let Some(shown) = self.status_in(state, path)? else { return Ok(false) };
        if !shown.is_below_branch {
            let Some([base]) = state.journal.record.paths.get(path).map(Vec::as_slice) else { return Ok(false) };
            let Some((found, copy)) = base.found.as_ref().zip(base.left.as_ref()) else { return Ok(false) };
            let is_current = self.lower.root(path).status(path)?.is_some_and(|host| found.describes(&host));
            if is_current || shown.is_dir() || !copy.describes(&shown) || state.hides(path) {
                return Ok(false);
            }
            self.files.locate(path)?.remove(false)?;
            self.forget_bases(state, path, 0)?;
        }
        match self.copy_up(state, path) {
            Ok(()) | Err(Error::NotFound) => Ok(true),
            // The command could not read it either.
            Err(Error::AccessDenied | Error::NotPermitted) => Ok(false),
            Err(error) => Err(error),
        }
    }
}
