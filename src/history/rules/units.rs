//! *Units*: repositories, and databases with their journals. The files of a unit make sense only together.

use std::collections::BTreeMap;
use std::path::Path;

use nexus_errors::error;
use nexus_kernel::Result;
use nexus_kernel::model::FileKind;

use super::git::index::{INDEX, Index};
use super::{Files, Subtree, path};
use crate::ConflictKind;
use crate::error::Error;

pub const GIT: &[u8] = b".git";
/// The names of the directories in which other version control systems keep a repository.
pub const OTHER_REPOSITORIES: [&[u8]; 3] = [b".hg", b".jj", b".svn"];
/// What follows the stem in the names of a database's files.
pub const DATABASE: &[&str] = &["", "-wal", "-journal", "-shm"];
/// SQLite's pages are multiples of this size.
const MIN_PAGE_BYTES: u64 = 512;
const DATABASE_EXTENSIONS: [&[u8]; 3] = [b".db", b".sqlite", b".sqlite3"];
/// The start of a SQLite database that is not encrypted.
const SQLITE_HEADER: &[u8] = b"SQLite format 3\0";
/// The directories of Mercurial and Subversion whose files are rebuilt or discarded.
const CACHE_DIRS: [&[u8]; 3] = [b"cache", b"wcache", b"tmp"];
/// The parts of a git repository that do not depend on its history. The user may name or exclude them separately.
const GIT_SETTINGS: [&[u8]; 5] = [b"config", b"description", b"hooks", b"info/attributes", b"info/exclude"];

/// The program that a repository belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepositoryKind {
    Git,
    Other,
}

/// What a unit is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnitKind {
    Repository(RepositoryKind),
    Database,
}

/// A unit and where it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unit {
    pub kind: UnitKind,
    /// A repository's own directory, or a database's main file.
    pub path: Vec<u8>,
}

impl Unit {
    /// Returns the paths at and below which its files are.
    pub fn tops(&self) -> Vec<Vec<u8>> {
        if self.kind == UnitKind::Database { database_files(&self.path).collect() } else { vec![self.path.clone()] }
    }
}

/// Returns the name of the database that a file may belong to.
pub fn stem(name: &[u8]) -> &[u8] {
    let mut stems = DATABASE.iter().rev().filter_map(|suffix| name.strip_suffix(suffix.as_bytes()));
    stems.find(|stem| !matches!(path::file_name(stem), b"" | b"." | b"..")).unwrap_or(name)
}

/// Returns whether a name is that of a database's `-wal`, `-journal` or `-shm` file.
pub fn is_journal(name: &[u8]) -> bool {
    stem(name).len() < name.len()
}

/// Returns whether a file can be a database's main file. Its content cannot tell, because it may be encrypted.
pub fn may_be_database(name: &[u8], size_bytes: u64) -> bool {
    size_bytes.is_multiple_of(MIN_PAGE_BYTES) || has_database_extension(name)
}

pub fn has_database_extension(name: &[u8]) -> bool {
    DATABASE_EXTENSIONS.iter().any(|extension| name.ends_with(extension))
}

/// Returns the paths of all files of the database that `path` may belong to, the main file first.
pub fn database_files(path: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let files = DATABASE.iter().map(move |suffix| [stem(path), suffix.as_bytes()].concat());
    files.filter(|file| nexus_kernel::Name::new(path::file_name(file)).is_ok())
}

/// Returns whether a file is a database's index of its log, which SQLite rebuilds.
pub fn is_shared_memory(path: &[u8]) -> bool {
    is_journal(path) && path.ends_with(b"-shm")
}

/// Returns whether a file of a database holds nothing. Merely opening a database creates such files.
pub fn is_idle(path: &[u8], size_bytes: u64) -> bool {
    is_shared_memory(path) || is_journal(path) && size_bytes == 0
}

/// Returns whether the file `main` is a database, by its journals or its header.
pub fn is_database(files: &dyn Files, main: &[u8]) -> Result<bool> {
    if !files.size_of(main)?.is_some_and(|size_bytes| may_be_database(main, size_bytes)) {
        return Ok(false);
    }
    Ok(has_journal(files, main)? || files.read_at(main, 0, SQLITE_HEADER.len() as u64)? == SQLITE_HEADER)
}

/// Returns whether any journal of the file `main` exists.
pub fn has_journal(files: &dyn Files, main: &[u8]) -> Result<bool> {
    for journal in database_files(main).skip(1) {
        if files.size_of(&journal)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns whether a directory passes git's own test for a repository: it has `HEAD`, `objects` and `refs`.
pub fn has_git_layout(dir: &dyn Files) -> Result<bool> {
    Ok(dir.stat(b"HEAD")?.is_some_and(|head| head.kind != FileKind::Directory)
        && dir.is_dir(b"objects")?
        && dir.is_dir(b"refs")?)
}

/// Returns the kind of repository that a directory is, by its name or, for a bare one, by its content.
pub(crate) fn repository_kind(name: &[u8], dir: &dyn Files) -> Result<Option<RepositoryKind>> {
    if OTHER_REPOSITORIES.contains(&name) {
        return Ok(Some(RepositoryKind::Other));
    }
    Ok((name == GIT || has_git_layout(dir)?).then_some(RepositoryKind::Git))
}

/// Returns the kind of repository that is at a path, if any.
pub fn repository_at(files: &dyn Files, dir: &[u8]) -> Result<Option<RepositoryKind>> {
    match repository_kind(path::file_name(dir), &Subtree { files, dir })? {
        Some(kind) if files.is_dir(dir)? => Ok(Some(kind)),
        _ => Ok(None),
    }
}

/// Returns the outermost repository that a path is, or is in.
pub(super) fn repository_of(files: &dyn Files, path: &[u8]) -> Result<Option<Unit>> {
    for dir in path::lineage(path) {
        if let Some(kind) = repository_at(files, dir)? {
            return Ok(Some(Unit { kind: UnitKind::Repository(kind), path: dir.to_vec() }));
        }
    }
    Ok(None)
}

/// Returns whether a path in a repository's own directory may be merged apart from the rest.
pub fn is_setting(kind: RepositoryKind, inner: &[u8]) -> bool {
    kind == RepositoryKind::Git && GIT_SETTINGS.iter().any(|setting| path::is_within(inner, setting))
}

/// Returns whether a difference between two versions of a unit means nothing. `inner` is the file's path in the unit, and
/// `parents` are the directories that hold it on each side.
pub fn is_cache(kind: UnitKind, inner: &[u8], parents: [&dyn Files; 2]) -> Result<bool> {
    let name = path::file_name(inner);
    let [one, other] = parents;
    let mut files = one.stat(name)?.into_iter().chain(other.stat(name)?);
    Ok(match kind {
        UnitKind::Database => is_journal(name) && files.all(|file| is_idle(name, file.size_bytes)),
        UnitKind::Repository(RepositoryKind::Other) => CACHE_DIRS.iter().any(|dir| path::is_within(inner, dir)),
        // Linked worktrees and submodules have these files too, but a branch may have any name.
        UnitKind::Repository(RepositoryKind::Git) => {
            files.all(|file| file.kind == FileKind::Regular)
                && !path::names(inner).any(|name| name == b"refs")
                && (name == b"FETCH_HEAD" || name == INDEX && stage_the_same(one, other)?)
        }
    })
}

/// Returns whether the indexes of two git directories differ only in what they cache about the working files.
fn stage_the_same(one: &dyn Files, other: &dyn Files) -> Result<bool> {
    let staged = |dir: &dyn Files| -> Result<_> {
        if dir.exists(INDEX)? { Ok(Index::read(dir)?.map(|index| index.paths)) } else { Ok(Some(BTreeMap::new())) }
    };
    let first = staged(one)?;
    Ok(first.is_some() && first == staged(other)?)
}

/// How the three versions of a unit differ in a merge, apart from caches.
pub struct Comparison {
    pub ours_changed: bool,
    pub theirs_changed: bool,
    pub sides_differ: bool,
    /// One of the two sides lacks it.
    pub is_deleted: bool,
}

/// The version of a unit that a merge ends with.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Merged {
    Ours,
    Theirs,
    Conflict(ConflictKind),
}

impl Comparison {
    /// Decides about the unit as a whole.
    pub fn merge(&self) -> Merged {
        if !self.theirs_changed || !self.sides_differ {
            Merged::Ours
        } else if !self.ours_changed {
            Merged::Theirs
        } else if self.is_deleted {
            Merged::Conflict(ConflictKind::ChangedAndDeleted)
        } else {
            Merged::Conflict(ConflictKind::BothChanged)
        }
    }
}

/// Returns the error for a unit whose file `hidden` differs, but does not take part.
pub fn split_error(kind: UnitKind, unit: &[u8], hidden: &[u8]) -> Error {
    let noun = if kind == UnitKind::Database { "database" } else { "repository" };
    let whole = path::quoted(&path::reported(unit));
    let hidden = path::quoted(&path::reported(hidden));
    let problem = error!(Conflict, "its files make sense only together, and {hidden} differs too. Nothing was changed")
        .hint(format!("name {whole} as a whole, or leave all of it out"));
    Error::refused(format!("cannot take a part of the {noun} {whole}"), problem)
}

/// Returns the error for a database that a program has open.
pub fn in_use_error(database: &Path) -> Error {
    let problem = error!(Busy, "it is in use, and changing it under a program would corrupt it. Nothing was changed")
        .hint("stop the programs that have it open, and try again");
    Error::refused(format!("cannot change the database {}", path::quoted(database)), problem)
}
