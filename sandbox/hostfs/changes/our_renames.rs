//! Finds where others have moved the files and directories that have steps, and takes the steps there.
//!
//! The host keeps no record of renames, so the tree is searched, and only if something is missing. A directory is
//! recognised by its inode, and a file by its inode or its content.

use std::collections::{BTreeSet, HashMap};

use nexus_history::rules::filter::Scope;
use nexus_history::rules::ignore::build_directory_above;
use nexus_history::rules::path::{ancestors, below, entries_within, is_within, join, lineage, names};
use nexus_history::rules::units::{self, GIT, UnitKind};
use nexus_kernel::Result;
use nexus_kernel::util::cold::ColdCollect;

use super::file::File;
use super::renames::{Candidate, by_content};
use super::steps::{Changes, Doubt, Step, base_of, target_of};
use crate::branch::Branch;
use crate::disk::{DirectoryId, Status};
use crate::record::Renamed;
use crate::scopes::Scopes;
use crate::tree::Tree;

/// The search ends after this many entries. What it has not found then counts as deleted, which is a conflict.
const MAX_SEARCHED: usize = 500_000;

struct Found {
    path: Vec<u8>,
    status: Status,
}

/// Git and builds replace their files all the time, and nobody renames one.
pub(super) fn is_searched(path: &[u8]) -> bool {
    !names(path).any(|name| name == GIT) && build_directory_above(path).is_none()
}

/// The renames that have been followed.
#[derive(Default)]
pub(crate) struct Followed {
    pub new_paths: HashMap<Vec<u8>, Vec<u8>>,
    old_paths: HashMap<Vec<u8>, Vec<u8>>,
}

fn translate(renames: &HashMap<Vec<u8>, Vec<u8>>, path: &[u8]) -> Vec<u8> {
    let renamed = lineage(path).into_iter().rev().find_map(|at| Some(join(renames.get(at)?, below(path, at)?)));
    renamed.unwrap_or_else(|| path.to_vec())
}

impl Followed {
    /// Where the steps of a path are now.
    pub(super) fn new_path(&self, path: &[u8]) -> Vec<u8> {
        translate(&self.new_paths, path)
    }

    /// Where the steps of a path come from.
    pub(super) fn old_path(&self, path: &[u8]) -> Vec<u8> {
        translate(&self.old_paths, path)
    }

    fn add(&mut self, renamed: Renamed) {
        let old = self.old_path(&renamed.from);
        self.new_paths.insert(old.clone(), renamed.to.clone());
        self.old_paths.insert(renamed.to, old);
    }
}

/// The branch that is being merged, and the paths that its filter covers.
pub(crate) struct Merging<'a> {
    pub branch: &'a Branch,
    pub scopes: &'a mut Scopes,
}

/// Returns the path of each directory that a search finds.
pub(super) fn find_directories(tree: &Tree) -> HashMap<DirectoryId, Vec<u8>> {
    directories_by_id(&search(tree))
}

fn directories_by_id(all: &[Found]) -> HashMap<DirectoryId, Vec<u8>> {
    all.iter().filter_map(|found| Some((found.status.directory_id()?, found.path.clone()))).collect()
}

impl Changes {
    pub(super) fn follow_our_renames(&mut self, tree: &Tree, mut merging: Option<Merging<'_>>) -> Result<Followed> {
        let mut followed = Followed::default();
        let dirs = self.missing_directories(tree)?;
        if dirs.is_empty() && self.missing_files(tree)?.is_empty() {
            return Ok(followed);
        }
        let all = search(tree);
        let by_id = directories_by_id(&all);
        let branch = merging.as_ref().map(|merging| merging.branch);
        let units = self.units(tree)?;
        let own_renames: HashMap<_, _> = self.renames.iter().map(|own| (own.from.clone(), own.to.clone())).collect();
        let mut may_follow = |old: &[u8], new: &[u8], is_dir: bool| -> Result<bool> {
            let scope = merging.as_mut().map(|merging| merging.scopes.of(tree, new, is_dir)).transpose()?;
            // A rename within a repository is a change of that.
            let is_in_repository =
                units.of(old).is_some_and(|unit| unit.kind != UnitKind::Database && unit.path != old);
            // Each side has moved its directory into the other's.
            let is_cycle = is_dir && is_within(&translate(&own_renames, new), old);
            Ok(!is_in_repository && !is_cycle && !matches!(scope, Some(Scope::Excluded | Scope::Ignored { .. })))
        };
        for dir in dirs {
            let Some(to) = self.directories.get(&dir).and_then(|id| by_id.get(id)) else { continue };
            let is_taken =
                entries_within(&self.steps, to).next().is_some() || branch.is_some() && self.is_in_the_way(to);
            if !is_taken && may_follow(&dir, to, true)? {
                // Its steps may have moved with a directory above it.
                let renamed = Renamed::new(&followed.new_path(&dir), to);
                self.relocate_steps(&renamed);
                followed.add(renamed);
            }
        }
        for renamed in self.renamed_files(tree, &all, branch)? {
            if branch.is_some() && self.is_in_the_way(&renamed.to) {
                continue;
            }
            if !may_follow(&followed.old_path(&renamed.from), &renamed.to, false)? {
                continue;
            }
            self.relocate_steps(&renamed);
            if let Some(last) = self.steps.get_mut(&renamed.to).and_then(|steps| steps.last_mut())
                && last.target.is_none()
            {
                last.doubt = Some(Doubt::Renamed);
            }
            followed.add(renamed);
        }
        self.relocate_renames(|path| Some(followed.new_path(path)));
        Ok(followed)
    }

    /// Whether the steps put a file above `path`, or anything below it. No side could win a conflict between two steps.
    fn is_in_the_way(&self, path: &[u8]) -> bool {
        ancestors(path).any(|(dir, _)| target_of(self.of(dir)).is_some_and(|target| !target.is_dir()))
            || entries_within(&self.steps, path).any(|(_, steps)| target_of(steps).is_some())
    }

    /// Returns the directories above changes that the tree lacks although the steps neither add nor remove them.
    fn missing_directories(&self, tree: &Tree) -> Result<Vec<Vec<u8>>> {
        let above: BTreeSet<_> = self.steps.keys().flat_map(|path| ancestors(path)).map(|(dir, _)| dir).cold_collect();
        let mut missing = Vec::new();
        for dir in above.into_iter().filter(|dir| self.directories.contains_key(*dir)) {
            let steps = self.of(dir);
            let stays = steps.is_empty() || base_of(steps).and(target_of(steps)).is_some();
            if stays && is_searched(crate::disk::split(dir).0) && tree.status(dir)?.is_none() {
                missing.push(dir.to_vec());
            }
        }
        Ok(missing)
    }

    fn missing_files(&self, tree: &Tree) -> Result<Vec<Candidate<'_>>> {
        let mut missing = Vec::new();
        for (path, steps) in self.steps.iter().filter(|(path, _)| is_searched(path)) {
            let has_journal =
                || units::database_files(path).skip(1).any(|journal| self.of(&journal).iter().any(Step::is_change));
            if let Some(file) = base_of(steps).filter(|base| base.size().is_some())
                && tree.status(path)?.is_none()
                && steps.iter().any(Step::is_change)
                && !has_journal()
            {
                missing.push(Candidate { path, file, may_differ: true });
            }
        }
        Ok(missing)
    }

    fn renamed_files(&self, tree: &Tree, all: &[Found], branch: Option<&Branch>) -> Result<Vec<Renamed>> {
        let is_free = |found: &&Found| found.status.is_regular() && !self.steps.contains_key(&found.path);
        // Another hard link is no rename.
        let single = all.iter().filter(is_free).filter(|found| found.status.inode.nlink == 1);
        let mut by_number: HashMap<_, _> = single.map(|found| (found.status.number.inode, found)).collect();
        let mut renames = Vec::new();
        let mut deleted = Vec::new();
        for old in self.missing_files(tree)? {
            // Linux reuses the numbers of files that are gone, so it must be as old as the version.
            let is_it = |found: &&Found| {
                let inode = found.status.inode;
                let is_old =
                    inode.btime != Default::default() && inode.btime <= self.started.max(old.file.version.mtime);
                is_old || old.file.stat() == inode.into()
            };
            match old.file.inode().and_then(|number| by_number.get(&number).copied()).filter(is_it) {
                Some(found) => {
                    by_number.remove(&found.status.number.inode);
                    renames.push(Renamed::new(old.path, &found.path));
                }
                None => deleted.push(old),
            }
        }
        if deleted.is_empty() {
            return Ok(renames);
        }
        // Only a branch, or the record of later steps, knows which files are new. Otherwise one that an editor has saved
        // looks new too, and a similar neighbour would get the steps of a file that was deleted.
        let mut new_files = Vec::new();
        for Found { path, status } in by_number.into_values() {
            let is_new = match branch {
                Some(branch) => branch.lower.existed_at_start(&branch.state().journal.record, path)? == Some(false),
                None => status.inode.btime > self.started,
            };
            if is_new {
                new_files.extend(File::now(tree, path)?.map(|file| (path, file)));
            }
        }
        let added = new_files.iter().map(|(path, file)| Candidate {
            path,
            file,
            may_differ: branch.is_some() || self.added_later.contains(*path),
        });
        renames.extend(by_content(deleted, added.collect())?);
        Ok(renames)
    }
}

fn search(tree: &Tree) -> Vec<Found> {
    let mut all = Vec::new();
    let mut pending = vec![Vec::new()];
    while let Some(dir) = pending.pop()
        && all.len() < MAX_SEARCHED
    {
        for entry in tree.list(&dir).unwrap_or_default() {
            let path = join(&dir, &entry.name);
            if entry.status.is_dir() && is_searched(&path) {
                pending.push(path.clone());
            }
            all.push(Found { path, status: entry.status });
        }
    }
    all
}
