//! [`LooseRefs`]: shows a git directory with a reftable as one with loose refs, and turns edits of those into a table.

use std::cell::RefCell;
use std::collections::BTreeSet;

use nexus_kernel::{Error, Result};

use super::record::{LogEntry, LogKey, Records};
use super::{Sections, Stack, is_used_by};
use crate::rules::git::layout::Part;
use crate::rules::git::refs::is_root_name;
use crate::rules::{Draft, FileStat, Files, MemoryFiles, path};

pub(crate) struct LooseRefs<'a> {
    /// Has all other files.
    git_dir: &'a dyn Files,
    stack: Stack,
    files: RefCell<MemoryFiles>,
}

/// Whether [`LooseRefs`] has its own version of a path.
pub(crate) fn is_shown_as_file(file: &[u8]) -> bool {
    Part::of(file).holds_refs() || is_root_name(file)
}

impl<'a> LooseRefs<'a> {
    pub(crate) fn read(git_dir: &'a dyn Files) -> Result<LooseRefs<'a>> {
        let stack = Stack::read(git_dir, Sections::RefsAndLogs)?;
        Ok(LooseRefs { git_dir, files: RefCell::new(stack.to_loose()), stack })
    }

    /// The names of its refs outside `refs/`, such as `HEAD` and `CHERRY_PICK_HEAD`.
    pub(crate) fn root_names(&self) -> Vec<Vec<u8>> {
        self.files.borrow().0.keys().filter(|name| is_root_name(name)).cloned().collect()
    }

    fn with_source<T>(&self, file: &[u8], read: impl FnOnce(&dyn Files) -> T) -> T {
        if is_shown_as_file(file) { read(&*self.files.borrow()) } else { read(self.git_dir) }
    }

    /// The records that turn the stack into the edited files.
    fn edits(&self) -> Result<Records> {
        let before = self.stack.to_loose().0;
        let after = &self.files.borrow().0;
        let mut records = Records::default();
        for file in BTreeSet::from_iter(before.keys().chain(after.keys())) {
            let text = after.get(file);
            if before.get(file) == text {
                continue;
            }
            match file.strip_prefix(b"logs/") {
                Some(name) => self.replace_log(name, text.map_or(&[], Vec::as_slice), &mut records)?,
                None => drop(records.refs.insert(file.clone(), text.map(|text| text.trim_ascii().to_vec()))),
            }
        }
        Ok(records)
    }

    /// Entries are ordered by their update indexes, which leave no room in between. So all after the first difference are
    /// deleted, and added again with new ones.
    fn replace_log(&self, name: &[u8], text: &[u8], records: &mut Records) -> Result<()> {
        let key = |update_index| LogKey { name: name.to_vec(), update_index };
        let mut rest = text;
        let mut has_diverged = text.is_empty();
        for (update_index, entry) in self.stack.entries_of(name) {
            match rest.strip_prefix(&*entry.to_line()) {
                Some(after) if !has_diverged => rest = after,
                _ => {
                    has_diverged = true;
                    records.logs.insert(key(update_index), None);
                }
            }
        }
        let mut update_index = self.stack.max_update_index;
        for entry in rest.split_inclusive(|byte| *byte == b'\n').filter_map(LogEntry::from_line) {
            update_index = update_index.checked_add(1).ok_or(Error::NotSupported)?;
            records.logs.insert(key(update_index), Some(entry));
        }
        Ok(())
    }
}

/// Lets `edit` change the refs and reflogs of a git directory as loose files, whichever format it has. The edit may bring
/// back annotated tags of `earlier`.
pub(crate) fn edit_as_loose<T>(
    git_dir: &dyn Draft,
    earlier: Option<&LooseRefs<'_>>,
    edit: impl FnOnce(&dyn Draft) -> Result<T>,
) -> Result<T> {
    if !is_used_by(git_dir)? {
        return edit(git_dir);
    }
    let mut loose = LooseRefs::read(git_dir)?;
    loose.stack.peeled.extend(earlier.map(|earlier| earlier.stack.peeled.clone()).unwrap_or_default());
    let result = edit(&loose)?;
    let records = loose.edits()?;
    if records != Records::default() {
        for file in loose.stack.append(&records)? {
            if !git_dir.put(&file.path, &file.content)? {
                return Err(Error::NotSupported);
            }
        }
    }
    Ok(result)
}

impl Files for LooseRefs<'_> {
    fn stat(&self, path: &[u8]) -> Result<Option<FileStat>> {
        self.with_source(path, |files| files.stat(path))
    }

    fn names_in(&self, dir: &[u8]) -> Result<Vec<Vec<u8>>> {
        self.with_source(dir, |files| files.names_in(dir))
    }

    fn read_at(&self, path: &[u8], offset: u64, len: u64) -> Result<Vec<u8>> {
        self.with_source(path, |files| files.read_at(path, offset, len))
    }
}

impl Draft for LooseRefs<'_> {
    fn put(&self, path: &[u8], content: &[u8]) -> Result<bool> {
        let mut files = self.files.borrow_mut();
        // Git forbids `a` beside `a/b` in this format too.
        if files.is_dir(path)? || path::ancestors(path).any(|(dir, _)| files.0.contains_key(dir)) {
            return Ok(false);
        }
        files.0.insert(path.to_vec(), content.to_vec());
        Ok(true)
    }

    fn remove(&self, path: &[u8]) -> Result<bool> {
        Ok(self.files.borrow_mut().0.remove(path).is_some())
    }
}
