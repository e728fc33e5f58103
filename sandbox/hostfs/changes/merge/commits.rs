//! Copies the commits of a branch to the repositories of its directory, for `git merge`.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_errors::{CodedError, CodedResult};
use nexus_history::rules::Subtree;
use nexus_history::rules::git::objects::{
    self, HashKind, Link, ObjectId, ObjectKind, ObjectStore, PackFile, Presence, Problem,
};
use nexus_history::rules::git::reftable;
use nexus_history::rules::git::{refs, tips};
use nexus_history::rules::path::{ancestors, entries_below, join, quoted, reported};
use nexus_history::rules::undo::Policy;
use nexus_history::rules::units::has_git_layout;
use nexus_kernel::util::cold::ColdCollect;
use nexus_kernel::{Error, Result};
use rustix::fs::OFlags;

use crate::changes::apply::apply;
use crate::changes::file::File;
use crate::changes::plan::Plan;
use crate::changes::steps::{Changes, Units};
use crate::disk::{OrError, OwnerAccess, Root};
use crate::record::Version;
use crate::recorder::Recorder;
use crate::tree::Tree;

/// Has the new packs beside the recorder of a merge, until they are staged.
const PACKS: &str = "packs";

type NewRecorder<'a> = dyn Fn() -> Result<(Arc<Recorder>, PathBuf)> + 'a;

/// A git branch, or a detached `HEAD`, that a branch has moved.
#[derive(Clone)]
pub struct MovedRef {
    /// Its full name.
    pub name: Vec<u8>,
    /// The commit, in hexadecimal.
    pub id: Vec<u8>,
    /// The ref that gets the commit in the directory's repository.
    pub copy: Vec<u8>,
    /// What that ref has now.
    pub previous: Option<Vec<u8>>,
}

impl MovedRef {
    /// Whether the directory's repository has the commit already.
    fn is_copied(&self) -> bool {
        self.previous.as_ref() == Some(&self.id)
    }
}

/// The commits that a branch has made in one repository.
pub struct BranchCommits {
    pub git_dir: Vec<u8>,
    pub refs: Vec<MovedRef>,
    /// The objects that the directory's repository lacks, once they have been verified.
    missing: Vec<Link>,
}

impl BranchCommits {
    /// The number of commits that the directory's repository lacked.
    pub fn count(&self) -> u64 {
        self.missing.iter().filter(|link| link.kind == ObjectKind::Commit).count() as u64
    }
}

/// A branch, its start, and its directory.
struct Sides<'a> {
    branch: &'a Tree,
    host: Tree,
    changes: Changes,
}

impl Sides<'_> {
    fn of(tree: &Tree) -> Result<Sides<'_>> {
        let branch = tree.branch.as_ref().ok_or(Error::Invalid)?;
        let changes = Changes::of_branch(branch, &branch.state().journal.record, true)?;
        Ok(Sides { branch: tree, host: tree.without_branch(), changes })
    }

    /// Returns the git directories that the branch has changed, also those of submodules.
    fn git_dirs(&self) -> Result<Vec<&[u8]>> {
        let above: BTreeSet<_> =
            self.changes.steps.keys().flat_map(|path| ancestors(path)).map(|(dir, _)| dir).cold_collect();
        let mut found = Vec::new();
        for dir in above {
            found.extend(has_git_layout(&Subtree { files: self.branch, dir })?.then_some(dir));
        }
        Ok(found)
    }

    fn find(&self, dir: &[u8], name: &str) -> std::result::Result<BranchCommits, Problem> {
        let ours = Subtree { files: &self.host, dir };
        let hash = tips::check_target(&ours)?;
        let existing = refs::read(&ours)?;
        let bases = self.changes.bases(self.branch);
        let start = Subtree { files: &bases, dir };
        let old_tips: BTreeSet<_> = refs::read(&start)?.into_values().cold_collect();
        // The branch shows the directory's objects, and so also those that an earlier merge has copied there.
        let shared = Presence::in_repository(&ours);
        let own_files =
            Tree { host: self.branch.branch.as_ref().ok_or(Error::Invalid)?.files.clone(), ..self.host.clone() };
        let own_dir = Subtree { files: &own_files, dir };
        let own = ObjectStore::open(&own_dir, hash)?;
        let is_old = |id: &ObjectId| {
            let hex = id.to_string().into_bytes();
            let is_copy = entries_below(&existing, b"refs/nexus").any(|(_, value)| *value == hex);
            Ok(old_tips.contains(&hex) || shared.has(&hex) && !is_copy && !own.contains(id)?)
        };
        let mut moved = Vec::new();
        for tip in tips::new_tips(name, &refs::read(&Subtree { files: self.branch, dir })?, hash, &is_old)? {
            let copy = tip.reference().into_bytes();
            moved.push(MovedRef {
                id: tip.id.to_string().into(),
                name: tip.source,
                previous: existing.get(&copy).cloned(),
                copy,
            });
        }
        Ok(BranchCommits { git_dir: dir.to_vec(), refs: moved, missing: Vec::new() })
    }

    fn verify(&self, mut commits: BranchCommits) -> std::result::Result<BranchCommits, Problem> {
        let ours = Subtree { files: &self.host, dir: &commits.git_dir };
        let theirs = Subtree { files: self.branch, ..ours };
        let existing = refs::read(&ours)?;
        for moved in commits.refs.iter().filter(|moved| !moved.is_copied()) {
            tips::check_writable_ref(&ours, &existing, &String::from_utf8_lossy(&moved.copy))?;
        }
        let hash = HashKind::of(&ours)?;
        let ids: Vec<_> = commits.refs.iter().filter_map(|moved| ObjectId::from_hex(hash, &moved.id)).collect();
        commits.missing =
            objects::missing_objects(&ObjectStore::open(&theirs, hash)?, &ObjectStore::open(&ours, hash)?, &ids)?;
        Ok(commits)
    }

    fn copy(&self, all: &[BranchCommits], new_recorder: &NewRecorder<'_>) -> std::result::Result<(), Problem> {
        if all.iter().all(|commits| commits.missing.is_empty() && commits.refs.iter().all(MovedRef::is_copied)) {
            return Ok(());
        }
        let (own, home) = new_recorder()?;
        let copied = self.copy_through(all, &own, &home);
        let _ = std::fs::remove_dir_all(home.join(PACKS));
        copied
    }

    fn copy_through(&self, all: &[BranchCommits], own: &Recorder, home: &Path) -> std::result::Result<(), Problem> {
        std::fs::create_dir_all(home.join(PACKS)).or_error()?;
        let packs = Arc::new(Root::open(&home.join(PACKS).canonicalize().or_error()?)?);
        let no_changes = Changes::default();
        let units: Units = self.changes.units(&self.host)?;
        let mut plan = Plan::new(&self.host, &no_changes, &units, Policy::default())?;
        let mut fits = true;
        for (number, BranchCommits { git_dir, refs, missing }) in all.iter().enumerate() {
            if !missing.is_empty() {
                let theirs = Subtree { files: self.branch, dir: git_dir };
                let source = ObjectStore::open(&theirs, HashKind::of(&Subtree { files: &self.host, dir: git_dir })?)?;
                let staged = |file: PackFile| format!("{number}-{}", file as u8).into_bytes();
                let checksum = objects::write_pack(&source, missing, &mut |file, bytes| {
                    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::APPEND;
                    Ok(packs.locate(&staged(file))?.open(flags, 0o600)?.write_all(bytes).or_error()?)
                })?;
                for file in [PackFile::Objects, PackFile::Index] {
                    let written = File::in_root(&packs, &staged(file))?.ok_or(Error::NotFound)?;
                    fits &=
                        plan.put(&join(git_dir, format!("objects/pack/{}", file.name(checksum)).as_bytes()), |like| {
                            let content = written.version.content.clone();
                            File { version: Version { content, mode: like.mode & 0o444, ..like.clone() }, ..written }
                        })?;
                }
            }
            let values =
                refs.iter().filter(|moved| !moved.is_copied()).map(|moved| (moved.copy.clone(), moved.id.clone()));
            for file in reftable::files_that_set(&Subtree { files: &self.host, dir: git_dir }, values.collect())? {
                fits &= plan.put(&join(git_dir, &file.path), |like| File::of_bytes(file.content, like))?;
            }
        }
        if !fits {
            return Err(Error::NotDirectory.into());
        }
        if let Some(violation) = plan.verify(&[])?.first() {
            return Err(Problem::Refused(violation.refusal().into()));
        }
        let failures = apply(&plan, own, home, &BTreeSet::new(), &mut |_, _| false)?;
        failures.into_iter().next().map_or(Ok(()), |failure| Err(failure.error.into()))
    }
}

/// Lists the commits that the branch `name` of a tree has made and that its directory lacks, without verifying them.
pub fn unmerged_commits(tree: &Tree, name: &str) -> Result<Vec<BranchCommits>> {
    let _access = OwnerAccess::begin();
    let sides = Sides::of(tree)?;
    let mut all = Vec::new();
    for dir in sides.git_dirs()? {
        let ours = Subtree { files: &sides.host, dir };
        if has_git_layout(&ours)?
            && let Ok(mut commits) = sides.find(dir, name)
        {
            let objects = Presence::in_repository(&ours);
            commits.refs.retain(|moved| !objects.has(&moved.id));
            all.push(commits);
        }
    }
    Ok(all)
}

/// Verifies the commits that the branch `name` of a tree has made, and with a recorder copies them to its directory.
pub fn merge_commits(
    tree: &Tree,
    name: &str,
    new_recorder: Option<&NewRecorder<'_>>,
) -> CodedResult<Vec<BranchCommits>> {
    let _access = OwnerAccess::begin();
    let sides = Sides::of(tree)?;
    let refusal = |problem: Problem, dir: &[u8]| {
        let text =
            format!("cannot copy the commits of {name} in {}: {problem}. Nothing was changed", quoted(&reported(dir)));
        CodedError::new(problem.code(), text)
    };
    let mut all = Vec::new();
    let mut without_target = None;
    for dir in sides.git_dirs()? {
        if has_git_layout(&Subtree { files: &sides.host, dir })? {
            all.push(
                sides.find(dir, name).and_then(|found| sides.verify(found)).map_err(|problem| refusal(problem, dir))?,
            );
        } else {
            without_target = Some(dir);
        }
    }
    if let Some(dir) = without_target
        && all.iter().all(|commits| commits.refs.is_empty())
    {
        return Err(refusal(Problem::Refused(tips::no_target()), dir));
    }
    if let Some(new_recorder) = new_recorder {
        let failure =
            |problem: Problem| CodedError::new(problem.code(), format!("cannot copy the commits of {name}: {problem}"));
        sides.copy(&all, new_recorder).map_err(failure)?;
    }
    Ok(all)
}
