//! Puts the versions of a git reftable together from the versions of its files.

use nexus_history::rules::git::reftable::{self, Sections, Stack};
use nexus_history::rules::path::join;

use super::{Record, Version};

/// Returns the content of a version of the file at a path, if that is still known.
type ReadVersion<'a> = &'a dyn Fn(&[u8], &Version) -> Option<Vec<u8>>;

impl Record {
    /// Reads the refs that one version of a reftable's list stands for. A table never changes, so any version of it will do.
    pub(crate) fn reftable(&self, git_dir: &[u8], list: Option<&Version>, read: ReadVersion<'_>) -> Option<Stack> {
        let list = read(&join(git_dir, reftable::LIST), list?)?;
        let read_table = |table: &[u8]| {
            let path = join(git_dir, table);
            let intervals = self.paths.get(&path).into_iter().chain(self.undone.get(&path)).flatten();
            let mut versions = intervals.flat_map(|one| one.found.iter().chain(&one.left));
            Ok(versions.find_map(|version| read(&path, version)))
        };
        Stack::of_list(&list, Sections::RefsAndLogs, read_table).ok()
    }
}
