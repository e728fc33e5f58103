//! `merge --commits`: copies the commits that were made in a branch into the repositories of its parent.
//!
//! `tips` finds them, `transfer` verifies their objects and writes one pack, and a single patch adds that and the refs in
//! `refs/nexus`. Nothing else changes, so `git merge` can do the rest.
//!
//! The branch is read while programs may change it. That is safe because each object is verified against its id whenever
//! it is read.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::path::PathBuf;
use std::sync::Arc;

use nexus_errors::{CodedError, error};
use nexus_kernel::command::{Patch, PatchInode, PatchName, Piece};
use nexus_kernel::model::{FileKind, Inode, InodeFlags};
use nexus_kernel::{FileId, Ino};

use crate::changes::filter::Scope;
use crate::changes::matcher::{Identity, Matchers};
use crate::changes::operations::{Failure, make_current};
use crate::changes::path;
use crate::changes::plan::Staging;
use crate::changes::tree::{Entry, Tree};
use crate::changes::view::FoundFile;
use crate::error::{Error, Result};
use crate::rules::git::objects::{self, ObjectError, ObjectId, ObjectKind, ObjectStore, PackFile, Problem};
use crate::rules::git::refs;
use crate::rules::git::reftable::{self, Sections, Stack};
use crate::rules::git::tips::{self, NAMESPACE, Tip};
use crate::rules::units::has_git_layout;
use crate::{SnapshotManager, names};

/// A line of commits that was made in a branch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BranchCommits {
    /// The git directory in the branch's parent, such as `.git`, from the top directory.
    pub repository: PathBuf,
    /// The ref that gets the newest commit, such as `refs/nexus/NAME`.
    pub reference: String,
    /// The id of that commit.
    pub commit: String,
    /// What the ref pointed to before, if it existed.
    pub previous: Option<String>,
}

/// The result of copying a branch's commits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CommitsReport {
    /// The refs, including those that were up to date.
    pub refs: Vec<BranchCommits>,
    /// The number of commits that the parent lacked.
    pub copied: u64,
}

/// How far to go with a branch's commits.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    List,
    Verify,
    Copy,
}

/// The content of a new file, in a patch's staging file.
#[derive(Default)]
struct StagedFile {
    pieces: Vec<(u64, Piece)>,
    size_bytes: u64,
}

impl StagedFile {
    fn append(&mut self, staging: &mut Staging<'_>, bytes: &[u8]) -> objects::Result<()> {
        self.pieces.push((self.size_bytes, staging.append(bytes)?));
        self.size_bytes += bytes.len() as u64;
        Ok(())
    }
}

impl SnapshotManager {
    /// Lists the commits that were made in a branch and that its parent lacks, without verifying them.
    pub fn unmerged_commits(&self, branch: &str) -> Result<Vec<BranchCommits>> {
        self.commits(branch, Step::List).map(|report| report.refs)
    }

    /// Copies the commits that were made in a branch into the git repositories of its parent, durably and all or
    /// nothing, and points `refs/nexus/NAME` at them. It changes no working file, index or other ref, and never runs git.
    /// With `dry_run`, it only verifies them.
    pub fn merge_commits(&self, branch: &str, dry_run: bool) -> Result<CommitsReport> {
        self.commits(branch, if dry_run { Step::Verify } else { Step::Copy })
    }

    fn commits(&self, branch: &str, step: Step) -> Result<CommitsReport> {
        let action = format!("copy the commits of {}", names::subject("branch", branch));
        if step == Step::Copy {
            self.catalog.engine.check_writable()?;
            self.catalog.check_complete(&self.fork(branch)?.branch)?;
        }
        self.catalog.retry(&action, || self.try_commits(branch, step, &action))
    }

    fn try_commits(&self, branch: &str, step: Step, action: &str) -> std::result::Result<CommitsReport, Failure> {
        let fork = self.fork(branch)?;
        let parent = &fork.parent;
        make_current(parent, step == Step::Copy)?;
        let home = fork.home()?;
        let comparison = self.compare_with_base(&fork, None)?;
        let base = Tree::new(comparison.old, Arc::default())?;
        let theirs = Tree::new(comparison.new, Arc::default())?;
        let ours = Tree::new(self.view(parent.zone.clone(), home), Arc::default())?;
        let failure = |problem: Problem, repository: &[u8]| match problem {
            Problem::Object(ObjectError::Kernel(error)) => Failure::Kernel(error),
            problem => {
                let subject = format!("cannot {action} in {}", path::quoted(&path::reported(repository)));
                Error::refused(subject, CodedError::new(problem.code(), format!("{problem}. Nothing was changed")))
                    .into()
            }
        };
        let mut copier = Copier {
            branch,
            step,
            base: &base,
            ours: &ours,
            theirs: &theirs,
            staging: Staging::new(&self.catalog.engine.fs, Some(FileId::new(parent.index, home))),
            patch: Patch { now: parent.zone.now(), reason: "commits".into(), ..Patch::default() },
            report: CommitsReport::default(),
            without_target: None,
        };
        let repositories = changed_repositories(&theirs, &comparison.changed);
        for repository in repositories.map_err(|error| failure(error.into(), b""))? {
            copier.copy(&repository).map_err(|problem| failure(problem, &repository.path))?;
        }
        let Copier { staging, patch, report, without_target, .. } = copier;
        if let Some(repository) = without_target.filter(|_| report.refs.is_empty() && step != Step::List) {
            return Err(failure(Problem::Refused(tips::no_target()), &repository));
        }
        if !patch.link.is_empty() {
            let patch = Patch { staging: staging.finish()?, ..patch };
            let _claim = self.claim_merge(branch)?;
            self.apply(parent, patch)?;
            parent.zone.sync()?;
        }
        Ok(report)
    }
}

/// Builds the report and the patch, one repository after the other.
struct Copier<'a> {
    branch: &'a str,
    step: Step,
    base: &'a Tree,
    ours: &'a Tree,
    theirs: &'a Tree,
    staging: Staging<'a>,
    patch: Patch,
    report: CommitsReport,
    /// A repository that only the branch has.
    without_target: Option<Vec<u8>>,
}

impl Copier<'_> {
    /// Deals with one of the branch's git directories.
    fn copy(&mut self, source: &Entry) -> std::result::Result<(), Problem> {
        let view = &self.ours.view;
        let base = Matchers::new(self.base, self.theirs, Identity::Path, Scope::is_selected).old_of(source)?;
        let target = match &base {
            Some(base) => Matchers::new(self.base, self.ours, Identity::Path, Scope::is_selected).new_of(base)?,
            None => self.ours.dir_at(&source.path)?,
        };
        let target = match target {
            Some(target) if has_git_layout(&view.at(Some(target.ino)))? => target,
            _ => {
                self.without_target = Some(source.path.clone());
                return Ok(());
            }
        };
        let our_dir = view.at(Some(target.ino));
        let their_dir = self.theirs.view.at(Some(source.ino));
        let base_dir = self.base.view.at(base.map(|base| base.ino));
        let hash = tips::check_target(&our_dir)?;
        let base = ObjectStore::open(&base_dir, hash)?;
        let mut tips = tips::new_tips(self.branch, &refs::read(&their_dir)?, hash, &|id: &ObjectId| base.contains(id))?;
        let our_objects = ObjectStore::open(&our_dir, hash)?;
        if self.step == Step::List {
            for tip in std::mem::take(&mut tips) {
                tips.extend((!our_objects.contains(&tip.id)?).then_some(tip));
            }
        } else if !tips.is_empty() {
            let their_objects = ObjectStore::open(&their_dir, hash)?;
            let ids: Vec<_> = tips.iter().map(|tip| tip.id).collect();
            let missing = objects::missing_objects(&their_objects, &our_objects, &ids)?;
            self.report.copied += missing.iter().filter(|link| link.kind == ObjectKind::Commit).count() as u64;
            if self.step == Step::Copy && !missing.is_empty() {
                let mut pack = StagedFile::default();
                let mut index = StagedFile::default();
                let checksum = objects::write_pack(&their_objects, &missing, &mut |file, bytes| match file {
                    PackFile::Objects => pack.append(&mut self.staging, bytes),
                    PackFile::Index => index.append(&mut self.staging, bytes),
                })?;
                let dir = self.directory(target.ino, b"objects", b"pack")?;
                self.add_file(&dir, &PackFile::Objects.name(checksum), 0o444, pack)?;
                self.add_file(&dir, &PackFile::Index.name(checksum), 0o444, index)?;
            }
        }
        self.set_refs(&target, &tips)
    }

    fn set_refs(&mut self, target: &Entry, tips: &[Tip]) -> std::result::Result<(), Problem> {
        let view = &self.ours.view;
        let git_dir = view.at(Some(target.ino));
        let existing = refs::read(&git_dir)?;
        let mut outdated = Vec::new();
        for tip in tips {
            let reference = tip.reference();
            let commit = tip.id.to_string();
            let previous = existing.get(reference.as_bytes()).map(|value| String::from_utf8_lossy(value).into_owned());
            if self.step != Step::List && previous.as_ref() != Some(&commit) {
                tips::check_writable_ref(&git_dir, &existing, &reference)?;
                outdated.push(tip);
            }
            self.report.refs.push(BranchCommits {
                repository: path::reported(&target.path),
                reference,
                commit,
                previous,
            });
        }
        if self.step != Step::Copy || outdated.is_empty() {
            return Ok(());
        }
        if reftable::is_used_by(&git_dir)? {
            let values = outdated.iter().map(|tip| (tip.reference().into_bytes(), tip.id.to_string().into_bytes()));
            let dir = view.find(target.ino, reftable::DIR)?.ok_or(nexus_kernel::Error::Stale)?;
            for file in Stack::read(&git_dir, Sections::Refs)?.set_refs(values)? {
                self.replace_file(&dir, &String::from_utf8_lossy(path::file_name(&file.path)), &file.content)?;
            }
            return Ok(());
        }
        let dir = self.directory(target.ino, b"refs", NAMESPACE.as_bytes())?;
        for tip in outdated {
            self.replace_file(&dir, &tip.name, format!("{}\n", tip.id).as_bytes())?;
        }
        Ok(())
    }

    fn replace_file(&mut self, dir: &FoundFile, name: &str, text: &[u8]) -> std::result::Result<(), Problem> {
        if let Some(old) = self.ours.view.lookup(dir.ino, name.as_bytes())? {
            self.patch.unlink.push(PatchName { parent: dir.ino, name: name.to_owned().into(), ino: old });
        }
        let mut content = StagedFile::default();
        content.append(&mut self.staging, text)?;
        self.add_file(dir, name, 0o666, content)
    }

    /// Returns the directory `parent/name` of a git directory, which the patch creates if it is missing.
    fn directory(&mut self, git_dir: Ino, parent: &[u8], name: &[u8]) -> std::result::Result<FoundFile, Problem> {
        let view = &self.ours.view;
        let above = view.find(git_dir, parent)?.ok_or(nexus_kernel::Error::Stale)?;
        match view.find(above.ino, name)? {
            Some(dir) if dir.inode.is_dir() => Ok(dir),
            Some(_) => {
                let path = path::quoted(&path::reported(&path::join(parent, name)));
                Err(Problem::Refused(error!(InvalidState, "{path} is not a directory")))
            }
            None => self.add(&above, name, above.inode, None),
        }
    }

    /// Adds a file that has the owner of its directory, and those of its permissions that `mask` leaves.
    fn add_file(
        &mut self,
        dir: &FoundFile,
        name: &str,
        mask: u32,
        content: StagedFile,
    ) -> std::result::Result<(), Problem> {
        let inode =
            Inode { kind: FileKind::Regular, mode: dir.inode.mode & mask, size: content.size_bytes, ..dir.inode };
        self.add(dir, name.as_bytes(), inode, Some(content)).map(drop)
    }

    fn add(
        &mut self,
        dir: &FoundFile,
        name: &[u8],
        inode: Inode,
        content: Option<StagedFile>,
    ) -> std::result::Result<FoundFile, Problem> {
        let ino = self.ours.view.zone.allocate_ino()?;
        let now = self.patch.now;
        let flags = InodeFlags::default().placed(dir.inode.flags.placement());
        let attributes = Inode { flags, atime: now, mtime: now, btime: now, ..inode };
        let content = content.map(|content| content.pieces);
        self.patch.inodes.push(PatchInode { ino, is_new: true, attributes, target: None, xattrs: None, content });
        self.patch.link.push(PatchName { parent: dir.ino, name: name.to_vec().into(), ino });
        Ok(FoundFile { ino, inode: attributes })
    }
}

/// Returns the git directories, also those of submodules, at or above the directories among `changed`.
fn changed_repositories(tree: &Tree, changed: &BTreeSet<Ino>) -> objects::Result<Vec<Entry>> {
    let mut found = BTreeMap::new();
    let mut seen = HashSet::new();
    for ino in changed {
        let Some(mut dir) = tree.dir(*ino)? else { continue };
        while seen.insert(dir.ino) {
            if has_git_layout(&tree.view.at(Some(dir.ino)))? {
                found.insert(dir.path.clone(), dir.clone());
            }
            dir = tree.parent(&dir)?;
        }
    }
    Ok(found.into_values().collect())
}
