//! [`Survey`]: compares a scope's rules with the files that exist, to derive further rules and to find those that will
//! not apply as they seem to be meant.
//!
//! A pattern matches names, so it would lose a file whose directory somebody renames. For each directory that a
//! pattern has matched in part or in full, the survey therefore derives a rule that starts at that directory's key and
//! has the rest of the pattern. `config/keys/*` gives `keys/*` at `config`, and `*` at `config/keys`. The same makes a
//! pattern hold through a symbolic link to a directory.
//!
//! The walk is breadth first and bounded. The patterns themselves hold everywhere, however far it gets.

mod files;
mod git;
pub mod git_config;
mod warnings;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::path::{Path, PathBuf};

use nexus_kernel::model::FileKind;
use nexus_kernel::{FileId, Ino};

use self::files::Files;
use super::{Limits, Rule};
use crate::api::RuleRole;
use crate::error::Result;
use crate::host::{Host, MountMap, join, names};
use crate::namespaces::git_guard::{is_dot_git, is_git_directory};
use crate::namespaces::{RuleState, Rules, Viewpoint, escape};
use crate::tree::FileKey;

pub use git_config::{named_paths, user_git_paths};

/// The most names that are listed, for patterns and for `--protect-git`.
const MAX_NAMES: usize = 200_000;
const MAX_NAMES_FOR_GIT: usize = 2_000_000;
/// The most directories that are searched in a tracked directory, where a run must start at once.
const MAX_TRACKED_DIRECTORIES: usize = 1000;
const PAGE_NAMES: usize = 1024;
/// The most rules that are derived from patterns. Every view of the agent compiles them.
const MAX_DERIVED: usize = 512;
/// The most matches that are remembered for each pattern.
const MAX_MATCHES: usize = 256;

/// What the files say about one scope.
pub(crate) struct Survey<'a> {
    limits: &'a Limits,
    rules: Rules,
    files: Files<'a>,
    /// Where the scope's paths are now, and whether each is writable.
    scope: BTreeMap<PathBuf, bool>,
    derived: Vec<Rule>,
    /// What the patterns match, by the index of their rule.
    matches: BTreeMap<usize, Vec<Match>>,
    /// The working trees and bare repositories, if git is protected.
    repositories: BTreeSet<PathBuf>,
    /// What the walk has noticed, each with the file that it would reveal.
    notes: Vec<Note>,
    /// The number of names after which the walk gave up, if it did.
    stopped_after: Option<usize>,
    /// The search of a tracked directory gave up.
    has_unsearched_directories: bool,
    has_too_many_directories: bool,
}

/// A file that a pattern matches, or a symbolic link that it passes through.
#[derive(PartialEq)]
struct Match {
    path: PathBuf,
    kind: FileKind,
    is_complete: bool,
}

/// A warning for those who may read `about`.
struct Note {
    about: PathBuf,
    text: String,
}

/// A file that the walk has reached.
struct Visit {
    file: FileId,
    path: PathBuf,
    state: RuleState,
}

impl<'a> Survey<'a> {
    /// Walks the scope. It sees all files, whoever asks: derived rules only take rights away.
    pub(crate) fn new(limits: &'a Limits, caller: &'a Viewpoint, mounts: &'a MountMap) -> Result<Survey<'a>> {
        let tree = caller.tree();
        let mut scope = BTreeMap::new();
        for anchor in &limits.anchors {
            // In the view of a branch, the live directory has no path.
            let Some(dir) = tree.candidates(&anchor.dir).into_iter().rev().find_map(|dir| tree.path(dir).ok()) else {
                continue;
            };
            *scope.entry(join(&dir, anchor.name.as_deref().unwrap_or_default())).or_default() |= anchor.is_writable;
        }
        let mut survey = Survey {
            limits,
            rules: Rules::of(&[limits])?,
            files: Files { tree, mounts },
            scope,
            derived: Vec::new(),
            matches: BTreeMap::new(),
            repositories: BTreeSet::new(),
            notes: Vec::new(),
            stopped_after: None,
            has_unsearched_directories: false,
            has_too_many_directories: false,
        };
        if !survey.rules.is_empty() {
            survey.walk()?;
        }
        let role = if limits.holding.git { RuleRole::GitProgram } else { RuleRole::Firm };
        let protected = git::protect(survey.files, &survey.repositories, role)?;
        survey.derived.extend(protected.rules);
        survey.notes.extend(protected.notes);
        Ok(survey)
    }

    /// The rules to add to the scope's own.
    pub(crate) fn into_rules(self) -> Result<Vec<Rule>> {
        Rules::compile(&self.derived)?;
        Ok(self.derived)
    }

    /// The warnings, which name only files that `caller` may read.
    pub(crate) fn warnings(&self, caller: &Viewpoint, host: &dyn Host, on_branch: bool) -> Result<Vec<String>> {
        warnings::collect(self, caller, host, on_branch)
    }

    fn protects_git(&self) -> bool {
        self.limits.protects_git
    }

    /// The pattern that the user gave for a rule. The rule for a read-only path inside a writable one has none.
    fn given(&self, rule: usize) -> Option<&'a str> {
        self.limits.given_patterns.get(rule).map(String::as_str)
    }

    fn root(&self) -> Result<Visit> {
        let file = self.files.tree.root();
        Ok(Visit { file, path: "/".into(), state: self.rules.root(self.files.tree.key(file)?) })
    }

    /// The state of the rules at a path, which need not exist.
    fn state_at(&self, path: &Path) -> Result<RuleState> {
        let Visit { path: mut at, mut state, .. } = self.root()?;
        for name in names(path) {
            at = join(&at, name);
            let key = self.files.find(&at)?.map(|found| self.files.tree.key(found.node)).transpose()?;
            state = self.rules.descend(&state, name, key);
        }
        Ok(state)
    }

    fn walk(&mut self) -> Result<()> {
        let mut pending = VecDeque::new();
        for path in Vec::from_iter(self.scope.keys().cloned()) {
            pending.extend(self.descend_to(&path)?);
        }
        if self.limits.given_patterns.is_empty() && !self.protects_git() {
            return Ok(());
        }
        let sites = self.files.tree.zone_sites()?.into_iter();
        let zones: HashMap<_, _> =
            sites.map(|(index, site)| (site.mount_point, FileId::new(index, Ino::ROOT))).collect();
        let max_names = if self.protects_git() { MAX_NAMES_FOR_GIT } else { MAX_NAMES };
        let mut listed = 0;
        let mut seen = HashSet::new();
        while let Some(dir) = pending.pop_front() {
            let is_of_interest = dir.state.hidden_by.is_none() && (dir.state.has_pending() || self.protects_git());
            if !is_of_interest || !seen.insert(dir.file) {
                continue;
            }
            let is_repository = self.note_repository(&dir)?;
            // A run must start at once in a host's directory of any size, so its files are never examined.
            if let Some(tracked) = self.files.tree.tracking(dir.file) {
                if dir.file == tracked.root && self.protects_git() {
                    self.repositories.extend(tracked.nested_work_trees().iter().map(|path| join(&dir.path, path)));
                }
                if dir.file == tracked.root {
                    for path in self.search_tracked(&dir)? {
                        pending.extend(self.descend_to(&path)?);
                    }
                }
                let names: Vec<_> = self.rules.expected_names(&dir.state).into_iter().map(<[u8]>::to_vec).collect();
                for name in names {
                    if let Some(found) = self.files.find(&join(&dir.path, &name))? {
                        pending.extend(self.enter(&dir, &name, found.node, found.inode.kind)?);
                    }
                }
                continue;
            }
            let mut after = 0;
            loop {
                if listed >= max_names {
                    self.stopped_after = Some(max_names);
                    return Ok(());
                }
                let page = self.files.entries(dir.file, after, PAGE_NAMES)?;
                listed += page.len();
                for (position, entry) in &page {
                    after = *position;
                    let file = FileId::new(dir.file.zone(), entry.ino);
                    let file = zones.get(&file).copied().unwrap_or(file);
                    let derived = self.derived.len();
                    match self.enter(&dir, &entry.name, file, entry.kind)? {
                        Some(_) if is_repository && entry.name == "objects" => {}
                        // What a pattern has begun to match must be reached before the budget is spent.
                        Some(child) if self.derived.len() > derived => pending.push_front(child),
                        child => pending.extend(child),
                    }
                }
                if page.len() < PAGE_NAMES {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Returns the directories in a tracked one that advance a pattern which refuses, as far as a short search gets.
    fn search_tracked(&mut self, top: &Visit) -> Result<Vec<PathBuf>> {
        let mut found = Vec::new();
        let tree = self.files.tree;
        let given = &self.limits.rules;
        let refuses = |rule: &Rule| rule.role.restricts() && !rule.role.holds();
        let Some(tracked) = tree.tracked() else { return Ok(found) };
        if !given.iter().any(refuses) {
            return Ok(found);
        }
        let mut pending = VecDeque::from([(PathBuf::new(), top.state.clone())]);
        let mut budget = MAX_TRACKED_DIRECTORIES;
        while budget > 0
            && let Some((dir, above)) = pending.pop_front()
        {
            for entry in tracked.host_entries(&dir, &mut |_| false, budget) {
                budget = budget.saturating_sub(1);
                if entry.file.is_some() || is_dot_git(&entry.name) {
                    continue;
                }
                let path = join(&dir, &entry.name);
                let advances = self.rules.advances(&above, &entry.name);
                if advances.iter().any(|advance| given.get(advance.rule).is_some_and(refuses)) {
                    found.push(top.path.join(&path));
                }
                let key = entry.id.map(|id| tree.key(id)).transpose()?;
                let state = self.rules.descend(&above, &entry.name, key);
                if state.hidden_by.is_none() && state.has_pending() {
                    pending.push_back((path, state));
                }
            }
        }
        self.has_unsearched_directories = budget == 0;
        Ok(found)
    }

    /// Enters each name on the way to a path of the scope, and returns that if it is a directory.
    fn descend_to(&mut self, path: &Path) -> Result<Option<Visit>> {
        let mut dir = self.root()?;
        for name in names(path) {
            // A repository above the scope can name files in it.
            self.note_repository(&dir)?;
            let Some(found) = self.files.find(&join(&dir.path, name))? else { return Ok(None) };
            let Some(child) = self.enter(&dir, name, found.node, found.inode.kind)? else { return Ok(None) };
            dir = child;
        }
        Ok(Some(dir))
    }

    /// Remembers a working tree or a bare repository, and returns whether `dir` is a git directory.
    fn note_repository(&mut self, dir: &Visit) -> Result<bool> {
        let has = |name: &[u8]| self.files.tree.has_entry(dir.file, name);
        let is_git_dir = is_git_directory(has)?;
        // Those in `.git` are reached from their working trees.
        let is_bare = is_git_dir && !names(&dir.path).any(is_dot_git);
        if self.protects_git() && (is_bare || has(b".git")?) {
            self.repositories.insert(dir.path.clone());
        }
        Ok(is_git_dir)
    }

    /// Applies the patterns to one entry, and returns it if it is a directory.
    fn enter(&mut self, dir: &Visit, name: &[u8], file: FileId, kind: FileKind) -> Result<Option<Visit>> {
        let is_dir = matches!(kind, FileKind::Directory | FileKind::Mount);
        let advances = self.rules.advances(&dir.state, name);
        if advances.is_empty() && !is_dir {
            return Ok(None);
        }
        let path = join(&dir.path, name);
        let key = self.files.tree.key(file)?;
        for advance in advances {
            let is_complete = advance.rest.is_empty();
            // The scope itself follows a read-only path that it has.
            if is_complete && self.given(advance.rule).is_none() {
                continue;
            }
            if is_complete || kind == FileKind::Symlink {
                let found = Match { path: path.clone(), kind, is_complete };
                let matches = self.matches.entry(advance.rule).or_default();
                if matches.len() < MAX_MATCHES && !matches.contains(&found) {
                    matches.push(found);
                }
            }
            if is_dir {
                self.derive(advance.rule, key, advance.rest);
            } else if kind == FileKind::Symlink
                && !is_complete
                && let Some(target) = self.files.resolve(&path)?.file.filter(|target| target.inode.is_dir())
            {
                self.derive(advance.rule, self.files.tree.key(target.node)?, advance.rest);
            } else if kind == FileKind::Symlink && is_complete {
                self.derive_for_target(advance.rule, &path)?;
            }
        }
        Ok(is_dir.then(|| Visit { file, path, state: self.rules.descend(&dir.state, name, Some(key)) }))
    }

    /// Extends a pattern that holds to the target of a link that it matches. The others only warn of that.
    fn derive_for_target(&mut self, rule: usize, link: &Path) -> Result<()> {
        if self.limits.rules.get(rule).is_some_and(|rule| rule.role.holds())
            && let Some(target) = self.files.resolve(link)?.path.filter(|target| !link.starts_with(target))
            && let Some(dir) = target.ancestors().skip(1).find(|dir| link.starts_with(dir))
            && let Some(found) = self.files.find(dir)?
        {
            self.derive(rule, self.files.tree.key(found.node)?, escape(target.strip_prefix(dir).unwrap_or(&target)));
        }
        Ok(())
    }

    fn derive(&mut self, rule: usize, base: FileKey, pattern: String) {
        let Some(&Rule { hides, role, .. }) = self.limits.rules.get(rule) else { return };
        if !role.restricts() {
            return;
        }
        let origin = Some(self.given(rule).unwrap_or(self.rules.pattern(rule)).to_owned());
        let derived = Rule { base: Some(base), pattern, hides, origin, role };
        if self.derived.len() >= MAX_DERIVED {
            self.has_too_many_directories = true;
        } else if !self.derived.contains(&derived) {
            self.derived.push(derived);
        }
    }
}
