//! Records the files of a unit together, in *turns*.
//!
//! A ref's value depends on `packed-refs`, and a database on its journals. So before the run changes such a file, the
//! related ones get intervals too, even if they never change. If others have changed any of them since, all start anew.
//! Each turn thus has the unit as the run found and left it, like two snapshots of a volume.
//!
//! A turn starts with an interval of the unit's *anchor*: `packed-refs`, or the database's main file. For example, the agent
//! commits, the owner commits, and the agent runs `git gc`:
//!
//! | Turn | `packed-refs` | `refs/heads/main` | Meaning |
//! |---|---|---|---|
//! | 1 | none, none | A, B | The agent moved `main` from A to B |
//! | 2 | none, `main` = C | C, none | It changed nothing |

use std::collections::BTreeSet;

use nexus_history::rules::Files;
use nexus_history::rules::git::layout::Part;
use nexus_history::rules::git::refs::{self, HEAD, PACKED_REFS};
use nexus_history::rules::git::reftable;
use nexus_history::rules::path::{ancestors, below, entries_below, file_name, join, names};
use nexus_history::rules::units::{self, GIT};
use nexus_kernel::Result;

use super::Recording;
use super::intervals::Purpose;
use crate::disk::OwnerAccess;

/// A longer file is no `HEAD`.
const MAX_HEAD_BYTES: u64 = 8 << 10;

/// The files that are recorded together with one that changes.
struct Related {
    anchor: Vec<u8>,
    others: BTreeSet<Vec<u8>>,
    /// `None` for a database.
    git_dir: Option<Vec<u8>>,
}

impl Recording<'_> {
    /// Returns the git directory in which a path is one of these parts.
    fn git_dir_of<'p>(&self, path: &'p [u8], parts: &[Part]) -> Option<&'p [u8]> {
        // The run may be in the middle of deleting it.
        let has = |dir: &[u8], name: &[u8]| {
            let path = join(dir, name);
            self.record().paths.contains_key(&path) || self.tree.exists(&path) == Ok(true)
        };
        let is_git_dir =
            |dir: &[u8]| file_name(dir) == GIT || has(dir, HEAD) && (has(dir, b"objects") || has(dir, b"commondir"));
        ancestors(path)
            .filter(|(dir, rest)| parts.contains(&Part::of(rest)) && is_git_dir(dir))
            .last()
            .map(|(dir, _)| dir)
    }

    /// Whether an undo reads a file by its meaning, and so needs each version.
    pub(super) fn is_git_state(&self, path: &[u8]) -> bool {
        names(path).any(|name| matches!(name, b"refs" | b"reftable" | b"logs" | b"HEAD" | b"packed-refs" | b"index"))
            && self.git_dir_of(path, &[Part::Ref, Part::Reftable, Part::Index]).is_some()
    }

    /// Whether a path is an object that the commits of others may need, even if the run has written it.
    pub(super) fn is_shared_object(&self, path: &[u8]) -> bool {
        self.git_dir_of(path, &[Part::Object]).is_some_and(|git_dir| !self.record().is_new_directory(git_dir))
    }

    /// Makes a path that is about to change, and those related to it, part of the current turn. Returns whether that is a
    /// new one.
    pub(super) fn enter_unit(&mut self, path: &[u8], purpose: Purpose) -> Result<bool> {
        let related = match self.git_dir_of(path, &[Part::Ref, Part::Reftable]) {
            Some(git_dir) => self.related_refs(git_dir, path)?,
            None if self.is_in_database(path)? => {
                let others =
                    units::database_files(path).skip(1).filter(|file| !units::is_shared_memory(file)).collect();
                Related { anchor: units::stem(path).to_vec(), others, git_dir: None }
            }
            None => return Ok(false),
        };
        let _access = OwnerAccess::begin();
        let is_new_turn = !self.continues_turn(&related)?;
        if is_new_turn {
            if related.git_dir.is_none() && purpose == Purpose::Change && self.gives_up_on(&related.anchor)? {
                return Ok(false);
            }
            self.observe(&related.anchor)?;
        }
        for other in &related.others {
            if !self.is_in_turn(other, &related) {
                self.observe(other)?;
            }
            self.save_copy_at(other)?;
        }
        // A database is saved only once its content is at risk, since merely reading it creates a journal.
        if let Some(git_dir) = related.git_dir {
            self.save_copy_at(&related.anchor)?;
            self.state.git_dirs.insert(git_dir);
        }
        Ok(is_new_turn)
    }

    fn observe(&mut self, path: &[u8]) -> Result<()> {
        self.start_interval(path, self.tree.status(path)?)?;
        self.settle(path)
    }

    fn is_in_turn(&self, path: &[u8], related: &Related) -> bool {
        self.current(path)
            .zip(self.current(&related.anchor))
            .is_some_and(|(own, anchor)| own.sequence >= anchor.sequence)
    }

    fn continues_turn(&mut self, related: &Related) -> Result<bool> {
        let Some(anchor) = self.current(&related.anchor) else { return Ok(false) };
        let record = self.record();
        if record.remainders.iter().any(|undone| undone.sequences.contains(&anchor.sequence))
            || record.moves.iter().any(|it| it.sequence > anchor.sequence && it.paths.apply(&related.anchor).is_some())
        {
            return Ok(false);
        }
        let has_changed_anchor = anchor.found != anchor.left;
        for path in related.others.iter().chain([&related.anchor]) {
            let now = self.tree.status(path)?;
            // The turn has had all files that existed when the anchor changed.
            let is_foreign = match self.is_in_turn(path, related) {
                true => !self.is_as_left(path, now.as_ref()),
                false => has_changed_anchor && now.is_some_and(|now| !now.is_dir()),
            };
            if is_foreign {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn is_in_database(&self, path: &[u8]) -> Result<bool> {
        let main = units::stem(path);
        if units::is_journal(path) {
            return Ok(
                !units::is_shared_memory(path) && (self.current(main).is_some() || self.tree.size_of(main)?.is_some())
            );
        }
        if self.record().has_extension_of(main)
            && units::database_files(main).skip(1).any(|journal| self.current(&journal).is_some())
        {
            return Ok(true);
        }
        let may_be = self.tree.size_of(main)?.is_some_and(|size| size > 0 && units::may_be_database(main, size));
        Ok(may_be && units::has_journal(self.tree, main)?)
    }

    fn related_refs(&self, git_dir: &[u8], path: &[u8]) -> Result<Related> {
        let _access = OwnerAccess::begin();
        let inner = below(path, git_dir).unwrap_or_default();
        let head = self.tree.content(&join(git_dir, HEAD), MAX_HEAD_BYTES).ok().flatten().unwrap_or_default();
        let branch = refs::target(&head).into_iter();
        // Git writes a ref's log before the ref.
        let names = branch.chain(inner.strip_prefix(b"logs/")).filter(|name| refs::is_plain_name(name));
        let mut others: BTreeSet<_> = names.chain([HEAD, inner]).map(|name| join(git_dir, name)).collect();
        if inner == PACKED_REFS {
            let loose = join(git_dir, b"refs");
            others.extend(self.tree.descendants(&loose)?.iter().map(|name| join(&loose, name)));
            others.extend(entries_below(&self.record().paths, &loose).map(|(path, _)| path.clone()));
            others.retain(|other| other != path && !other.ends_with(b".lock"));
        }
        // The refs of a reftable depend on all of its tables.
        let list = join(git_dir, reftable::LIST);
        if let Ok(Some(text)) = self.tree.content(&list, reftable::MAX_LIST_BYTES) {
            others.extend(reftable::table_paths(&text).map(|table| join(git_dir, &table)));
            others.insert(list);
        }
        Ok(Related { anchor: join(git_dir, PACKED_REFS), others, git_dir: Some(git_dir.to_vec()) })
    }
}
