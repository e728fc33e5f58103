//! What belongs to a *unit*: a repository, or a database with its journals. Its files make sense only together.

use nexus_kernel::model::FileKind;
use nexus_kernel::{Ino, Name, Result, Zone};

pub const GIT: &[u8] = b".git";
/// The names of the directories in which other version control systems keep a repository.
pub const OTHER_REPOSITORIES: [&[u8]; 3] = [b".hg", b".jj", b".svn"];
/// What follows the stem in the names of a database's files.
pub const DATABASE: &[&str] = &["", "-wal", "-journal", "-shm"];
/// SQLite's pages are multiples of this size.
const MIN_PAGE_BYTES: u64 = 512;
const DATABASE_EXTENSIONS: [&[u8]; 3] = [b".db", b".sqlite", b".sqlite3"];

/// Returns the name of the database that a file may belong to.
pub fn stem(name: &[u8]) -> &[u8] {
    let mut stems = DATABASE.iter().rev().filter_map(|suffix| name.strip_suffix(suffix.as_bytes()));
    stems.find(|stem| !stem.is_empty()).unwrap_or(name)
}

/// Returns whether a name is that of a database's `-wal`, `-journal` or `-shm` file.
pub fn is_journal(name: &[u8]) -> bool {
    stem(name).len() < name.len()
}

/// Returns whether a file can be a database's main file. Its content cannot tell, because it may be encrypted.
pub fn may_be_database(name: &[u8], size_bytes: u64) -> bool {
    size_bytes.is_multiple_of(MIN_PAGE_BYTES) || DATABASE_EXTENSIONS.iter().any(|extension| name.ends_with(extension))
}

/// Returns the other files of the database that the file `name` in `dir` may belong to.
pub fn database_siblings(zone: &dyn Zone, dir: Ino, name: &[u8]) -> Result<Vec<Ino>> {
    let mut found = Vec::new();
    for sibling in DATABASE.iter().map(|suffix| [stem(name), suffix.as_bytes()].concat()) {
        if let Some(sibling) = Name::new(&sibling).ok().filter(|_| sibling != name) {
            found.extend(zone.lookup(dir, sibling)?.map(|(_, entry)| entry.ino));
        }
    }
    Ok(found)
}

/// Returns whether a directory passes git's own test for a repository: it has `HEAD`, `objects` and `refs`.
pub fn has_git_layout(zone: &dyn Zone, dir: Ino) -> Result<bool> {
    let kind_of = |name: &[u8]| -> Result<_> { Ok(zone.lookup(dir, Name::new(name)?)?.map(|(_, entry)| entry.kind)) };
    Ok(kind_of(b"HEAD")?.is_some_and(|kind| kind != FileKind::Directory)
        && kind_of(b"objects")? == Some(FileKind::Directory)
        && kind_of(b"refs")? == Some(FileKind::Directory))
}

/// Returns whether the directory `dir`, which has this name, is a repository.
pub fn is_repository(zone: &dyn Zone, dir: Ino, name: &[u8]) -> Result<bool> {
    Ok(name == GIT || OTHER_REPOSITORIES.contains(&name) || has_git_layout(zone, dir)?)
}

/// Returns everything below a directory.
pub fn descendants(zone: &dyn Zone, dir: Ino) -> Result<Vec<Ino>> {
    use nexus_kernel::query::tree::{Next, walk_zone};

    let mut found = Vec::new();
    walk_zone(zone, dir, |entry| {
        found.push(entry.dentry.ino);
        Ok(Next::Continue)
    })?;
    Ok(found)
}
