//! Reads and changes refs in git's reftable format.
//!
//! The refs and reflogs are in a *stack* of tables, which `reftable/tables.list` names from the oldest to the newest. A table
//! never changes, and its records override those of the older ones:
//!
//! ```text
//! table 1    HEAD -> main    main = A    draft = B
//! table 2                    main = C    draft deleted
//! the refs   HEAD -> main    main = C
//! ```
//!
//! All rules are written for loose refs. So a [`Stack`] is shown to them as the files that git would have in that format, and
//! whatever they change there becomes one further table.

mod decode;
mod encode;
mod loose;
mod record;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use nexus_git_syntax::config_value;
use nexus_kernel::{Error, Result};

pub(crate) use self::loose::{LooseRefs, edit_as_loose, is_shown_as_file};
use self::record::{LogKey, Records};
use crate::rules::{Files, MAX_TEXT_BYTES, MemoryFiles, path};

pub(crate) const DIR: &[u8] = b"reftable";
pub const LIST: &[u8] = b"reftable/tables.list";
pub const MAX_LIST_BYTES: u64 = 1 << 20;
/// The most that the tables of one stack may have, and the most memory that their records may take.
pub const MAX_STACK_BYTES: u64 = 256 << 20;
/// How often a stack is read while git keeps compacting it.
const READ_ATTEMPTS: usize = 8;

/// Whether a git directory keeps its refs in a reftable. Fails with [`Error::NotSupported`] for an unknown format.
pub(crate) fn is_used_by(git_dir: &dyn Files) -> Result<bool> {
    // Git goes by the setting alone, whatever files a run has added. A linked worktree has no settings of its own.
    let Some(config) = git_dir.content(b"config", MAX_TEXT_BYTES)? else { return git_dir.exists(LIST) };
    match config_value(&config, "extensions", "refstorage").as_deref() {
        None | Some(b"files") => Ok(false),
        Some(b"reftable") => git_dir.exists(LIST),
        Some(_) => Err(Error::NotSupported),
    }
}

/// Whether the files for loose refs are only placeholders. This also holds for a part of a git directory without its tables.
pub(super) fn has_placeholders(git_dir: &dyn Files) -> Result<bool> {
    const HEAD_PLACEHOLDER: &[u8] = b"ref: refs/heads/.invalid\n";
    let is_of_that_size = git_dir.size_of(b"HEAD")? == Some(HEAD_PLACEHOLDER.len() as u64);
    Ok(is_used_by(git_dir)?
        || is_of_that_size && git_dir.content(b"HEAD", MAX_TEXT_BYTES)?.as_deref() == Some(HEAD_PLACEHOLDER))
}

/// Which records of a stack are read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Sections {
    Refs,
    RefsAndLogs,
}

/// The refs and reflogs of one git directory.
#[derive(Clone, Default)]
pub struct Stack {
    /// The text of the list.
    list: Vec<u8>,
    records: Records,
    /// The commit of each annotated tag, by the tag's id.
    peeled: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The length of an object id, in bytes.
    id_bytes: usize,
    max_update_index: u64,
}

/// A stack before and after a run has changed it.
pub struct StackChange {
    pub found: Stack,
    pub left: Stack,
}

/// A file to create or replace, by its path from the git directory.
pub struct NewFile {
    pub path: Vec<u8>,
    pub content: Vec<u8>,
}

impl Stack {
    /// Reads the stack of a git directory. Fails with [`Error::NotSupported`] if a table is missing or cannot be parsed.
    pub fn read(git_dir: &dyn Files, sections: Sections) -> Result<Stack> {
        let read_list = || git_dir.content(LIST, MAX_LIST_BYTES)?.ok_or(Error::NotSupported);
        let mut list = read_list()?;
        for _ in 1..READ_ATTEMPTS {
            let stack = Stack::of_list(&list, sections, |table| git_dir.content(table, MAX_STACK_BYTES));
            if stack.is_ok() {
                return stack;
            }
            // Git replaces the list before it deletes the tables that it has compacted.
            let newer = read_list()?;
            if newer == list {
                return stack;
            }
            list = newer;
        }
        Err(Error::NotSupported)
    }

    /// Reads the stack that one version of the list describes. `read_table` gets a path from the git directory.
    pub fn of_list(
        list: &[u8],
        sections: Sections,
        read_table: impl Fn(&[u8]) -> Result<Option<Vec<u8>>>,
    ) -> Result<Stack> {
        let mut stack = Stack { list: list.to_vec(), ..Stack::default() };
        let mut budget = decode::Budget::new(MAX_STACK_BYTES);
        for file in table_paths(list) {
            let bytes = read_table(&file)?.ok_or(Error::NotSupported)?;
            let table = decode::table(&bytes, sections, &mut budget)?;
            stack.id_bytes = table.id_bytes;
            stack.max_update_index = stack.max_update_index.max(table.max_update_index);
            stack.peeled.extend(table.peeled);
            stack.records.refs.extend(table.records.refs);
            stack.records.logs.extend(table.records.logs);
        }
        Ok(stack)
    }

    /// The values of all refs, as loose ones have them. That includes `HEAD` and git's other refs outside `refs/`.
    pub(super) fn refs(&self) -> BTreeMap<Vec<u8>, Vec<u8>> {
        self.records.refs.iter().filter_map(|(name, value)| Some((name.clone(), value.clone()?))).collect()
    }

    /// The text that the reflog of a ref would have as a file.
    pub fn log(&self, name: &[u8]) -> Vec<u8> {
        self.entries_of(name).flat_map(|(_, entry)| entry.to_line()).collect()
    }

    /// The entries of a reflog with their update indexes, oldest first.
    fn entries_of(&self, name: &[u8]) -> impl Iterator<Item = (u64, &record::LogEntry)> {
        let key = |update_index| LogKey { name: name.to_vec(), update_index };
        let records = self.records.logs.range(key(0)..=key(u64::MAX));
        records.filter_map(|(key, entry)| Some((key.update_index, entry.as_ref()?)))
    }

    /// The files that would have the same refs and reflogs in the loose format.
    pub fn to_loose(&self) -> MemoryFiles {
        let mut files = BTreeMap::new();
        for (name, value) in self.refs() {
            files.insert(name, [&value, &b"\n"[..]].concat());
        }
        for (key, entry) in &self.records.logs {
            if let Some(entry) = entry {
                files.entry(path::join(b"logs", &key.name)).or_default().extend(entry.to_line());
            }
        }
        MemoryFiles(files)
    }

    /// Returns the files that give some refs these values, in the order in which they have to be written.
    pub(crate) fn set_refs(&self, values: impl IntoIterator<Item = (Vec<u8>, Vec<u8>)>) -> Result<[NewFile; 2]> {
        let refs = values.into_iter().map(|(name, value)| (name, Some(value))).collect();
        self.append(&Records { refs, ..Records::default() })
    }

    /// Returns a table with these records, and the list that ends with it.
    fn append(&self, records: &Records) -> Result<[NewFile; 2]> {
        let first = self.max_update_index.checked_add(1).ok_or(Error::NotSupported)?;
        let last = records.logs.keys().map(|key| key.update_index).fold(first, u64::max);
        let content = encode::table(records, &self.peeled, self.id_bytes, first..=last).ok_or(Error::NotSupported)?;
        let name = format!("0x{first:012x}-0x{last:012x}-{:08x}.ref", record::crc32(&content));
        let mut list = self.list.clone();
        if list.last().is_some_and(|byte| *byte != b'\n') {
            list.push(b'\n');
        }
        list.extend_from_slice(format!("{name}\n").as_bytes());
        Ok([
            NewFile { path: path::join(DIR, name.as_bytes()), content },
            NewFile { path: LIST.to_vec(), content: list },
        ])
    }
}

/// The paths from the git directory of the tables in the text of a list. A name cannot lead out of its directory.
pub fn table_paths(list: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let names = list.split(|byte| *byte == b'\n').filter(|name| !name.is_empty());
    names.map(|name| {
        let is_plain = !name.starts_with(b".") && !name.contains(&b'/') && !name.contains(&0) && name.len() < 256;
        path::join(DIR, if is_plain { name } else { b"invalid" })
    })
}

/// Returns the files that give some refs these values in a git directory of either format, in the order of writing.
pub fn files_that_set(git_dir: &dyn Files, values: BTreeMap<Vec<u8>, Vec<u8>>) -> Result<Vec<NewFile>> {
    if !values.is_empty() && is_used_by(git_dir)? {
        return Ok(Stack::read(git_dir, Sections::Refs)?.set_refs(values)?.into());
    }
    Ok(values.into_iter().map(|(path, value)| NewFile { path, content: [&value, &b"\n"[..]].concat() }).collect())
}
