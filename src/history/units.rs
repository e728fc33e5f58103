//! What belongs to a *unit*: a repository, or a database with its journals. Its files make sense only together.

use nexus_kernel::query::history::read;
use nexus_kernel::query::names;
use nexus_kernel::{Ino, Name, Result, Zone};

#[doc(inline)]
pub use crate::rules::units::DATABASE;
use crate::rules::units::{GIT, OTHER_REPOSITORIES};
pub(crate) use crate::rules::units::{is_journal, stem};

/// Returns the other files of the database that the file `name` in `dir` may belong to.
pub(crate) fn database_siblings(zone: &dyn Zone, dir: Ino, name: &[u8]) -> Result<Vec<Ino>> {
    let mut found = Vec::new();
    for sibling in DATABASE.iter().map(|suffix| [stem(name), suffix.as_bytes()].concat()) {
        if let Some(sibling) = Name::new(&sibling).ok().filter(|_| sibling != name) {
            found.extend(zone.lookup(dir, sibling)?.map(|(_, entry)| entry.ino));
        }
    }
    Ok(found)
}

/// Returns whether a directory passes git's own test for a repository: it has `HEAD`, `objects` and `refs`.
pub(crate) fn has_git_layout(zone: &dyn Zone, dir: Ino) -> Result<bool> {
    read(zone, |state| names::has_git_layout(state, dir))
}

/// Returns whether the directory `dir`, which has this name, is a repository.
pub(crate) fn is_repository(zone: &dyn Zone, dir: Ino, name: &[u8]) -> Result<bool> {
    Ok(name == GIT || OTHER_REPOSITORIES.contains(&name) || has_git_layout(zone, dir)?)
}

/// Returns everything below a directory.
pub(crate) fn descendants(zone: &dyn Zone, dir: Ino) -> Result<Vec<Ino>> {
    use nexus_kernel::query::tree::{Next, walk_zone};

    let mut found = Vec::new();
    walk_zone(zone, dir, |entry| {
        found.push(entry.dentry.ino);
        Ok(Next::Continue)
    })?;
    Ok(found)
}
