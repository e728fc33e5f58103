//! Chooses the held changes that are applied without review, because they cannot make the owner's tools run anything new.
//!
//! Every rule is an allow-list, and an error while checking one leaves the change held.

mod git_dirs;
pub(crate) mod provenance;
pub(crate) mod settings;

use std::collections::{BTreeMap, BTreeSet};

use nexus_history::rules::git::commits::Commits;
use nexus_history::rules::git::layout::Part;
use nexus_history::rules::path::{ancestors, below, entries_within, file_name, join};
use nexus_history::rules::{Files, Subtree};
use nexus_hostfs::parts::split;
use nexus_services::holding::{Effect, GitPlace};

use self::provenance::{HEAD, Trust};
use super::blobs::{Blobs, MAX_PARSED_BYTES};
use super::change::{Change, ChangeSet, Original, Version};
use super::overlay::Project;
use super::repository::Repository;

/// The changes of one overlay, and what has been decided about them so far.
pub(crate) struct Review<'a> {
    project: &'a Project,
    blobs: &'a Blobs,
    changes: &'a [Change],
    /// The indexes of each path's changes.
    by_path: BTreeMap<Vec<u8>, Vec<usize>>,
    safe: BTreeSet<usize>,
    /// The new git directories that are safe.
    new_git_dirs: BTreeSet<Vec<u8>>,
    /// Their linked worktrees, each with its common git directory.
    new_worktrees: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl<'a> Review<'a> {
    pub(crate) fn new(project: &'a Project, blobs: &'a Blobs, changes: &'a [Change]) -> Review<'a> {
        let mut by_path = BTreeMap::<_, Vec<_>>::new();
        for (index, change) in changes.iter().enumerate() {
            by_path.entry(change.path().to_vec()).or_default().push(index);
        }
        Review {
            project,
            blobs,
            changes,
            by_path,
            safe: BTreeSet::new(),
            new_git_dirs: BTreeSet::new(),
            new_worktrees: BTreeMap::new(),
        }
    }

    /// Returns the indexes of the safe changes. Without `trust`, no checkout is.
    pub(crate) fn choose(mut self, inherited: &ChangeSet<'_>, trust: Option<&mut Trust<'_>>) -> BTreeSet<usize> {
        // Outer git directories come before those inside them.
        for change in self.changes.iter().filter(|change| change.adds_directory()) {
            self.review_git_dir(change.path());
        }
        for (index, change) in self.changes.iter().enumerate() {
            if self.safe.contains(&index) {
                continue;
            }
            if self.is_whole_removal(change) {
                self.safe.extend(self.indexes_within(change.path()));
            } else if self.is_git_data(change)
                || self.is_safe_setting(change)
                || self.is_unguarded(change) && !inherited.has(change)
            {
                self.safe.insert(index);
            }
        }
        if let Some(trust) = trust {
            self.review_checkouts(trust);
        }
        self.add_directories();
        let Review { project, changes, mut safe, .. } = self;
        safe.retain(|index| {
            changes.get(*index).is_some_and(|change| {
                // A client chooses its own patterns, and must not get a link past those of its token.
                let is_clients_link =
                    project.origin.client.is_some() && change.result().is_some_and(Version::is_symlink);
                project.rules_at(change.path()).is_ok_and(|rules| {
                    rules.on_write() != Effect::Refused && !(is_clients_link && rules.leads_to_guarded())
                })
            })
        });
        safe
    }

    fn indexes_within(&self, top: &[u8]) -> Vec<usize> {
        entries_within(&self.by_path, top).flat_map(|(_, indexes)| indexes).copied().collect()
    }

    fn within(&self, top: &[u8]) -> Vec<&'a Change> {
        self.indexes_within(top).into_iter().filter_map(|index| self.changes.get(index)).collect()
    }

    fn at(&self, path: &[u8]) -> Option<&'a Change> {
        self.changes.get(*self.by_path.get(path)?.first()?)
    }

    /// The content of a regular file that did not exist before.
    fn new_content(&self, path: &[u8]) -> Option<Vec<u8>> {
        let change = self.at(path).filter(|change| change.base().is_none())?;
        self.blobs.read(change.result()?.blob()?).ok()
    }

    fn real_content(&self, path: &[u8]) -> Option<Vec<u8>> {
        self.project.real.content(path, MAX_PARSED_BYTES).ok().flatten()
    }

    fn is_git_dir(&self, dir: &[u8]) -> bool {
        self.new_git_dirs.contains(dir) || self.project.rules_at(dir).is_ok_and(|rules| rules.git() == GitPlace::GitDir)
    }

    /// Whether a directory is outside all git directories, and no pattern protects it or names it.
    fn is_ordinary_dir(&self, dir: &[u8]) -> bool {
        self.project.rules_at(dir).is_ok_and(|rules| {
            let is_project = dir == self.project.origin.project();
            rules.on_write() == Effect::Made
                && !rules.git().is_in_git_directory()
                && (is_project || !rules.leads_to_guarded())
        })
    }

    /// Whether the view would allow it now. It was held only with its directory, or its rule has been lifted since.
    fn is_unguarded(&self, change: &Change) -> bool {
        let Ok(rules) = self.project.rules_at(change.path()) else { return false };
        let keeps_kind =
            change.base().is_none_or(|base| base.blob().is_some() && change.result().and_then(Version::blob).is_some());
        rules.on_write() == Effect::Made
            && (keeps_kind || rules.on_removal() == Effect::Made)
            && (!change.result().is_some_and(Version::is_symlink) || rules.on_symlink() == Effect::Made)
    }

    /// Whether it removes a whole ordinary directory, the record of a worktree, or the state of a finished operation.
    fn is_whole_removal(&self, change: &Change) -> bool {
        let is_plain_removal = |change: &&Change| change.is_removal() && change.original != Original::Secret;
        if !change.is_removal() || !self.within(change.path()).iter().all(is_plain_removal) {
            return false;
        }
        let (dir, name) = split(change.path());
        change.removes_directory() && self.is_ordinary_dir(change.path())
            || Part::of(name) == Part::Operation && self.is_git_dir(dir)
            || file_name(dir) == b"worktrees" && self.is_git_dir(split(dir).0) && self.has_lost_worktree(change.path())
    }

    fn has_lost_worktree(&self, git_dir: &[u8]) -> bool {
        // A run sees no worktree outside its project, so its `git worktree prune` takes them all for lost.
        let pointer = self
            .real_content(&join(git_dir, b"gitdir"))
            .and_then(|text| self.project.origin.follow_pointer(git_dir, &text));
        pointer.is_some_and(|path| {
            let dir = split(&path).0;
            self.is_ordinary_dir(dir)
                && (self.at(dir).is_some_and(Change::removes_directory) || self.project.real.exists(&path) == Ok(false))
        })
    }

    /// Chooses the files that have become what one of the owner's branches has.
    fn review_checkouts(&mut self, trust: &mut Trust<'_>) {
        let Project { real, origin, .. } = self.project;
        if self.safe.len() == self.changes.len() {
            return;
        }
        let Some(repository) = Repository::around(real, origin, &origin.project()) else { return };
        let common_dir = Subtree { files: real, dir: &repository.common_dir };
        let Ok(objects) = Commits::open(&common_dir) else { return };
        for (index, change) in self.changes.iter().enumerate() {
            let is_outside_git =
                || self.project.rules_at(change.path()).is_ok_and(|rules| !rules.git().is_in_git_directory());
            if self.safe.contains(&index)
                || change.key().is_some()
                || change.original == Original::Secret
                || !is_outside_git()
            {
                continue;
            }
            let in_new_worktree =
                ancestors(change.path()).find(|(dir, _)| self.new_worktrees.get(*dir) == Some(&repository.common_dir));
            let in_old_worktree = Repository::around(real, origin, split(change.path()).0)
                .filter(|inner| inner.common_dir == repository.common_dir && inner.git_dir != repository.git_dir);
            if in_new_worktree.is_none()
                && let Some(worktree) = in_old_worktree
            {
                let path = below(change.path(), &worktree.work_tree).unwrap_or_default();
                let head = worktree.tips(real).unwrap_or_default().remove(HEAD).unwrap_or_default();
                if (!change.is_removal() || matches!(objects.at(&head, path), Ok(None)))
                    && trust.is_at_tip(&objects, self.blobs, path, &change.reversed())
                    && trust.is_at_tip(&objects, self.blobs, path, change)
                {
                    self.safe.insert(index);
                }
                continue;
            }
            let is_safe = match (in_new_worktree, below(change.path(), &repository.work_tree)) {
                (Some((_, path)), _) => change.base().is_none() && trust.is_at_tip(&objects, self.blobs, path, change),
                (None, Some(path)) => trust.take_checkout(&objects, self.blobs, path, change),
                (None, None) => false,
            };
            if is_safe {
                self.safe.insert(index);
            }
        }
    }

    /// Chooses the directories that the safe changes need, or leave empty.
    fn add_directories(&mut self) {
        for change in self.safe.clone().into_iter().filter_map(|index| self.changes.get(index)) {
            for (dir, _) in ancestors(change.path()) {
                let is_implied = |above: &Change| {
                    if change.is_removal() { above.removes_directory() } else { above.adds_directory() }
                };
                if self.at(dir).is_some_and(is_implied) {
                    self.safe.extend(self.by_path.get(dir).into_iter().flatten());
                }
            }
        }
    }
}
