//! [`Overlay`]: shows the rules a state that no directory has, such as what a run found or what a plan would leave.

use std::collections::{BTreeMap, BTreeSet};

use nexus_history::rules::path::{below, entries_below, join, names};
use nexus_history::rules::{FileStat, Files};
use nexus_kernel::model::FileKind;
use nexus_kernel::{Error, Result, Timestamp};

use super::file::File;

/// The state of some paths. `None` stands for no file.
pub(crate) type State = BTreeMap<Vec<u8>, Option<File>>;

pub(crate) struct Overlay<'a, T> {
    pub paths: &'a BTreeMap<Vec<u8>, T>,
    pub file: fn(&T) -> Option<&File>,
    /// Has the other paths. Without it, only the directories above `paths` exist.
    pub lower: Option<&'a dyn Files>,
}

impl<'a> Overlay<'a, Option<File>> {
    pub(super) fn of(paths: &'a State, lower: Option<&'a dyn Files>) -> Self {
        Overlay { paths, file: Option::as_ref, lower }
    }
}

impl<T> Files for Overlay<'_, T> {
    fn stat(&self, path: &[u8]) -> Result<Option<FileStat>> {
        let implied = FileStat { kind: FileKind::Directory, size_bytes: 0, mtime: Timestamp::default() };
        match (self.paths.get(path), self.lower) {
            (Some(own), _) => Ok((self.file)(own).map(File::stat)),
            (None, Some(lower)) => lower.stat(path),
            (None, None) => Ok(entries_below(self.paths, path).next().map(|_| implied)),
        }
    }

    fn names_in(&self, dir: &[u8]) -> Result<Vec<Vec<u8>>> {
        let mut all = BTreeSet::from_iter(self.lower.map_or(Ok(Vec::new()), |lower| lower.names_in(dir))?);
        for (path, own) in entries_below(self.paths, dir) {
            if (self.file)(own).is_some() {
                all.extend(below(path, dir).and_then(|rest| names(rest).next()).map(<[u8]>::to_vec));
            }
        }
        all.retain(|name| self.paths.get(&join(dir, name)).is_none_or(|own| (self.file)(own).is_some()));
        Ok(Vec::from_iter(all))
    }

    fn read_at(&self, path: &[u8], offset: u64, len: u64) -> Result<Vec<u8>> {
        match self.paths.get(path) {
            Some(own) => (self.file)(own).ok_or(Error::NotFound)?.source.read_at(offset, len),
            None => self.lower.ok_or(Error::NotFound)?.read_at(path, offset, len),
        }
    }
}
