//! Checks the result of a plan before it is applied, without knowing how it was made.
//!
//! - Every ref that the plan writes has its object.
//! - Every `HEAD` that led to a commit still does, unless a source has it on a branch without commits.
//! - A database and its journals come from one side.

use std::collections::BTreeSet;

use nexus_errors::error;
use nexus_kernel::util::text::Printable;
use nexus_kernel::{Error, Result};

use super::git::objects::Presence;
use super::git::refs::{self, HEAD, Refs};
use super::units::{self, RepositoryKind, Unit, UnitKind};
use super::{Files, Subtree, path};

/// How many bytes are compared at a time.
const CHUNK_BYTES: u64 = 1 << 20;

/// The states of a directory that a plan involves.
pub struct States<'a> {
    pub before: &'a dyn Files,
    pub after: &'a dyn Files,
    /// Those that it takes files from: the branch, or what a run found each time that it took a unit over.
    pub sources: &'a [&'a dyn Files],
}

/// How a plan would damage a unit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Damage {
    #[error("{} would point to an object that the repository lacks", Printable(.0))]
    MissingObject(Vec<u8>),
    #[error("{} would no longer lead to a commit", Printable(.0))]
    BrokenHead(Vec<u8>),
    #[error("the database and its journals would come from different versions")]
    MixedDatabase,
}

/// A unit that has to stay as it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub unit: Unit,
    pub damage: Damage,
}

impl Violation {
    /// What an undo says about the unit.
    pub fn note(&self) -> String {
        format!("it stays as it is, because {}", self.damage)
    }

    /// The error of a merge, which is all or nothing.
    pub fn refusal(&self) -> crate::error::Error {
        let unit = path::quoted(&path::reported(&self.unit.path));
        let problem = error!(Conflict, "{}. Nothing was changed", self.damage)
            .hint("repair it in the branch, or leave it out with --exclude");
        crate::error::Error::refused(format!("cannot merge {unit}"), problem)
    }
}

impl States<'_> {
    /// Returns the units that the plan would damage. `changed` has the paths that it changes.
    pub fn verify(&self, changed: &mut dyn Iterator<Item = Vec<u8>>) -> Result<Vec<Violation>> {
        let mut git_dirs = BTreeSet::new();
        let mut violations = Vec::new();
        let mut databases = BTreeSet::new();
        for path in changed {
            for (dir, rest) in path::ancestors(&path) {
                if matches!(
                    path::names(rest).next(),
                    Some(b"HEAD" | b"packed-refs" | b"refs" | b"reftable" | b"objects" | b"worktrees")
                ) {
                    git_dirs.insert(dir.to_vec());
                }
            }
            if self.is_in_database(&path)? {
                databases.insert(units::stem(&path).to_vec());
            }
        }
        for path in databases {
            if self.mixes_database(&path)? {
                violations
                    .push(Violation { unit: Unit { kind: UnitKind::Database, path }, damage: Damage::MixedDatabase });
            }
        }
        for path in git_dirs {
            let damage = match self.check_repository(&path) {
                // The rules edit no refs that are beyond the limits, so these are exactly as one side has them.
                Err(Error::FileTooLarge) => None,
                damage => damage?,
            };
            let unit = Unit { kind: UnitKind::Repository(RepositoryKind::Git), path };
            violations.extend(damage.map(|damage| Violation { unit, damage }));
        }
        Ok(violations)
    }

    fn is_in_database(&self, path: &[u8]) -> Result<bool> {
        let main = units::stem(path);
        let size_bytes = self.before.size_of(main)?;
        if size_bytes.is_some_and(|size_bytes| !units::may_be_database(main, size_bytes)) {
            return Ok(false);
        }
        Ok(units::is_journal(path) || units::has_journal(self.before, main)?)
    }

    fn mixes_database(&self, main: &[u8]) -> Result<bool> {
        let has_main = |side: &dyn Files| -> Result<bool> {
            Ok(side.size_of(main)?.is_some_and(|size_bytes| units::may_be_database(main, size_bytes)))
        };
        // If no source has it at this path, it has been renamed since, and there is nothing to compare it with.
        let mut is_in_a_source = false;
        for source in self.sources {
            is_in_a_source |= source.exists(main)?;
        }
        if !is_in_a_source || !has_main(self.after)? {
            return Ok(false);
        }
        for side in self.sources.iter().chain([&self.before]) {
            if has_same_database(*side, self.after, main)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn check_repository(&self, dir: &[u8]) -> Result<Option<Damage>> {
        let before = Subtree { files: self.before, dir };
        let after = Subtree { files: self.after, dir };
        // A repository that comes or goes as a whole is taken as it is.
        if !units::has_git_layout(&before)? || !after.is_dir(b"objects")? {
            return Ok(None);
        }
        let old = match refs::read_with_worktrees(&before) {
            // What cannot be read now cannot be found to be damaged.
            Err(Error::NotSupported) => return Ok(None),
            old => old?,
        };
        let new = match refs::read_with_worktrees(&after) {
            Err(Error::NotSupported) => return Ok(Some(Damage::BrokenHead(HEAD.to_vec()))),
            new => new?,
        };
        let old_objects = Presence::in_repository(&before);
        let new_objects = Presence::in_repository(&after);
        for (name, id) in &new {
            if new_objects.lacks(id) && (old.get(name) != Some(id) || old_objects.has(id)) {
                return Ok(Some(Damage::MissingObject(name.clone())));
            }
        }
        for head in old.keys().filter(|name| path::file_name(name) == HEAD && !name.starts_with(b"refs/")) {
            let resolved = refs::resolve(&old, head).is_some_and(|id| old_objects.has(id));
            let is_id = |value: &[u8]| !value.is_empty() && value.iter().all(u8::is_ascii_hexdigit);
            let is_removed_worktree = head != HEAD && !new.contains_key(head);
            if resolved
                && !is_removed_worktree
                && !refs::resolve(&new, head).is_some_and(is_id)
                && !self.is_unborn_in_a_source(dir, head, &new)?
            {
                return Ok(Some(Damage::BrokenHead(head.clone())));
            }
        }
        Ok(None)
    }

    /// Returns whether a source has `head` on the same branch as `new`, before that branch's first commit.
    fn is_unborn_in_a_source(&self, dir: &[u8], head: &[u8], new: &Refs) -> Result<bool> {
        for files in self.sources {
            let source = refs::read_with_worktrees(&Subtree { files: *files, dir })?;
            if new.contains_key(head) && source.get(head) == new.get(head) && refs::resolve(&source, head).is_none() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn has_same_database(one: &dyn Files, other: &dyn Files, main: &[u8]) -> Result<bool> {
    for file in units::database_files(main).filter(|file| !units::is_shared_memory(file)) {
        let size_bytes = one.size_of(&file)?.unwrap_or(0);
        if other.size_of(&file)?.unwrap_or(0) != size_bytes {
            return Ok(false);
        }
        for offset in (0..size_bytes).step_by(CHUNK_BYTES as usize) {
            let len = CHUNK_BYTES.min(size_bytes - offset);
            match one.read_at(&file, offset, len) {
                // That version was not kept.
                Err(Error::NotFound) => return Ok(false),
                bytes => {
                    if bytes? != other.read_at(&file, offset, len)? {
                        return Ok(false);
                    }
                }
            }
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::MemoryFiles;

    /// Files as `PATH=TEXT`. `@1` stands for an object's id, and as a path, for that object.
    fn files(text: &str) -> MemoryFiles {
        let file = |word: &str| match word.split_once('=') {
            Some((path, text)) => {
                (path.into(), text.strip_prefix('@').map_or(text.to_owned(), |digit| digit.repeat(40)).into())
            }
            None => (format!("objects/{}/{}", word[1..].repeat(2), word[1..].repeat(38)).into(), b"object".to_vec()),
        };
        MemoryFiles(text.split(' ').map(file).collect())
    }

    fn damage(before: &str, after: &str, source: &str) -> Option<Damage> {
        let [before, after, source] = [before, after, source].map(files);
        let paths = before.0.keys().chain(after.0.keys());
        let mut changed = paths.filter(|path| before.0.get(*path) != after.0.get(*path)).cloned();
        let states = States { before: &before, after: &after, sources: &[&source] };
        states.verify(&mut changed).unwrap().pop().map(|violation| violation.damage)
    }

    #[test]
    fn a_ref_needs_its_object() {
        let before = "HEAD=ref:refs/a refs/a=@1 @1";
        let missing = Some(Damage::MissingObject(b"refs/a".to_vec()));
        assert_eq!(damage(before, "HEAD=ref:refs/a refs/a=@2 @1", before), missing);
        assert_eq!(damage(before, "HEAD=ref:refs/a refs/a=@1 @2", before), missing);
        assert_eq!(damage(before, "HEAD=ref:refs/a refs/a=@2 @2", before), None);
        assert_eq!(damage("HEAD=@1 refs/old=@3 @1", "HEAD=@2 refs/old=@3 @2", before), None, "it was broken before");
    }

    #[test]
    fn a_head_keeps_its_commit_unless_the_source_had_none() {
        let before = "HEAD=ref:refs/b refs/a=@1 refs/b=@1 @1";
        let after = "HEAD=ref:refs/b refs/a=@1 @1";
        assert_eq!(damage(before, after, "HEAD=ref:refs/a refs/a=@1"), Some(Damage::BrokenHead(HEAD.to_vec())));
        assert_eq!(damage(before, after, after), None);
        let worktree = "HEAD=@1 refs/a=@1 @1 worktrees/w/HEAD=ref:refs/b";
        let broken = Some(Damage::BrokenHead(b"worktrees/w/HEAD".to_vec()));
        assert_eq!(damage(&format!("{worktree} refs/b=@1"), worktree, "HEAD=@1"), broken);
    }

    #[test]
    fn a_database_comes_from_one_side() {
        assert_eq!(damage("a.db=2 a.db-wal=3", "a.db=1 a.db-wal=3", "a.db=1"), Some(Damage::MixedDatabase));
        assert_eq!(damage("a.db=2 a.db-wal=3", "a.db=2", "a.db=1"), Some(Damage::MixedDatabase));
        assert_eq!(damage("a.db=2 a.db-wal=3", "a.db=1 a.db-wal= a.db-shm=4", "a.db=1"), None);
    }
}
