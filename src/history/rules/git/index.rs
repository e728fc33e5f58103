//! [`Index`]: the entries of git's index file, in versions 2 to 4 (see gitformat-index(5)).

use std::collections::BTreeMap;

use nexus_kernel::model::FileKind;
use nexus_kernel::{Result, Timestamp};
use ring::digest::{self, Algorithm};

use super::commits::TreeEntry;
use super::objects::{HashKind, Object, ObjectKind};
use crate::rules::{FileStat, Files, MAX_TEXT_BYTES, path};

pub const INDEX: &[u8] = b"index";
/// Enough for two million files. It also bounds the paths after version 4's compression is undone.
pub const MAX_INDEX_BYTES: u64 = 256 << 20;
const SIGNATURE: &[u8] = b"DIRC";
/// An entry starts with ten 32-bit fields from stat(2).
const STAT_BYTES: usize = 40;
/// The number of the field with the seconds, which the nanoseconds follow.
const MTIME_FIELD: usize = 2;
const MODE_FIELD: std::ops::Range<usize> = 24..28;
const SIZE_FIELD: std::ops::Range<usize> = 36..40;
/// The bits of an entry's flags that hold the length of its path.
const LENGTH_MASK: u16 = 0x0FFF;
/// The flag that says that a second word of flags follows.
const EXTENDED: u16 = 0x4000;
/// The extended flag that keeps git from reading or writing the working file.
const SKIP_WORKTREE: u16 = 0x4000;

/// An index without its extensions, which are all caches.
#[derive(Clone)]
pub struct Index {
    /// The entries by path. A path with a merge conflict has several.
    pub paths: BTreeMap<Vec<u8>, Vec<IndexEntry>>,
    /// The hash function of the repository.
    algorithm: &'static Algorithm,
}

/// One staged version of a file. Two are equal if they stage the same, whatever they cache about the working file.
#[derive(Clone, Debug)]
pub struct IndexEntry {
    stat: [u8; STAT_BYTES],
    id: Vec<u8>,
    flags: u16,
    extended_flags: u16,
}

impl PartialEq for IndexEntry {
    fn eq(&self, other: &IndexEntry) -> bool {
        self.stat.get(MODE_FIELD) == other.stat.get(MODE_FIELD)
            && (&self.id, self.flags, self.extended_flags) == (&other.id, other.flags, other.extended_flags)
    }
}

impl IndexEntry {
    /// Stages a committed file, and caches nothing about the working file.
    pub fn of(committed: TreeEntry) -> IndexEntry {
        let mut stat = [0; STAT_BYTES];
        stat.get_mut(MODE_FIELD).unwrap_or_default().copy_from_slice(&committed.mode.to_be_bytes());
        IndexEntry { stat, id: committed.id.as_bytes().to_vec(), flags: 0, extended_flags: 0 }
    }

    pub(super) fn stages(&self, committed: TreeEntry) -> bool {
        self.id == committed.id.as_bytes()
    }

    /// The regular file that git saw when it last looked.
    pub(super) fn file(&self) -> FileStat {
        let size = self.stat.last_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes));
        FileStat { kind: FileKind::Regular, size_bytes: size.into(), mtime: self.mtime() }
    }

    pub fn skips_worktree(&self) -> bool {
        self.extended_flags & SKIP_WORKTREE != 0
    }

    pub fn set_skip_worktree(&mut self, skips: bool) {
        self.extended_flags =
            if skips { self.extended_flags | SKIP_WORKTREE } else { self.extended_flags & !SKIP_WORKTREE };
    }

    /// The modification time that the working file had when git last looked.
    pub(super) fn mtime(&self) -> Timestamp {
        let field = |number: usize| self.stat.as_chunks().0.get(number).map_or(0, |bytes| u32::from_be_bytes(*bytes));
        Timestamp { sec: field(MTIME_FIELD).into(), nsec: field(MTIME_FIELD + 1) }
    }

    /// Returns whether it is known to stage the bytes of a file.
    pub fn has_content_of(&self, files: &dyn Files, path: &[u8]) -> bool {
        let Ok(Some(data)) = files.content(path, MAX_TEXT_BYTES) else { return false };
        let hash = if self.id.len() == HashKind::Sha256.id_bytes() { HashKind::Sha256 } else { HashKind::Sha1 };
        Object { kind: ObjectKind::Blob, data }.id(hash).as_bytes() == self.id
    }

    /// Returns the id of the object that the repository must have for it, in hexadecimal. A submodule's commit, and a file
    /// that is not checked out or not added yet, need none.
    pub fn needed_object(&self) -> Option<String> {
        let is_submodule = self.stat.get(MODE_FIELD) == Some(&0o160_000u32.to_be_bytes());
        (!is_submodule && self.extended_flags == 0).then(|| hex::encode(&self.id))
    }
}

impl Index {
    /// Reads a repository's index. Returns `None` if there is none, or if [`Index::parse`] does not take it.
    pub fn read(git_dir: &dyn Files) -> Result<Option<Index>> {
        Ok(git_dir.content(INDEX, MAX_INDEX_BYTES)?.and_then(|bytes| Index::parse(&bytes)))
    }

    /// Forgets what the entries cache about the working files.
    pub fn without_caches(mut self) -> Index {
        for entry in self.paths.values_mut().flatten() {
            entry
                .stat
                .iter_mut()
                .enumerate()
                .filter(|(at, _)| !MODE_FIELD.contains(at))
                .for_each(|(_, byte)| *byte = 0);
        }
        self
    }

    /// Returns `None` if the file is damaged, or is a split or sparse index, whose entries do not tell all.
    pub fn parse(bytes: &[u8]) -> Option<Index> {
        [&digest::SHA1_FOR_LEGACY_USE_ONLY, &digest::SHA256].into_iter().find_map(|algorithm| {
            let (body, checksum) = bytes.split_at_checked(bytes.len().checked_sub(algorithm.output_len())?)?;
            // With `index.skipHash`, git writes zeros.
            let is_intact =
                checksum.iter().all(|byte| *byte == 0) || digest::digest(algorithm, body).as_ref() == checksum;
            if !is_intact {
                return None;
            }
            Index::parse_body(Reader(body), algorithm, &mut |_, _| ())
        })
    }

    /// `on_extended` gets the path of each entry with extended flags, and the length of the input from those on.
    fn parse_body(
        mut input: Reader<'_>,
        algorithm: &'static Algorithm,
        on_extended: &mut dyn FnMut(&[u8], usize),
    ) -> Option<Index> {
        input.take(SIGNATURE.len()).filter(|signature| *signature == SIGNATURE)?;
        let version = input.array().map(u32::from_be_bytes).filter(|version| (2..=4).contains(version))?;
        let mut index = Index { paths: BTreeMap::new(), algorithm };
        let mut path = Vec::new();
        let mut budget = MAX_INDEX_BYTES;
        for _ in 0..u32::from_be_bytes(input.array()?) {
            let start = input.0.len();
            let stat = input.array()?;
            let id = input.take(algorithm.output_len())?.to_vec();
            let flags = u16::from_be_bytes(input.array()?);
            let remaining_bytes = input.0.len();
            let extended_flags = if flags & EXTENDED == 0 { 0 } else { u16::from_be_bytes(input.array()?) };
            // Version 4 stores how much to drop from the end of the previous path, and what to append.
            path.truncate(if version == 4 { path.len().checked_sub(input.varint()?)? } else { 0 });
            path.extend_from_slice(input.until_nul()?);
            if version < 4 {
                let len = start - input.0.len();
                input.take(len.next_multiple_of(8) - len)?;
            }
            if flags & EXTENDED != 0 {
                on_extended(&path, remaining_bytes);
            }
            budget = budget.checked_sub(path.len() as u64)?;
            let entry = IndexEntry { stat, id, flags: flags & !(LENGTH_MASK | EXTENDED), extended_flags };
            index.paths.entry(path.clone()).or_insert_with(|| Vec::with_capacity(1)).push(entry);
        }
        while !input.0.is_empty() {
            // Only an extension whose name starts with a capital may be ignored.
            input.take(4)?.first().filter(|letter| letter.is_ascii_uppercase())?;
            let len = u32::from_be_bytes(input.array()?);
            input.take(usize::try_from(len).ok()?)?;
        }
        Some(index)
    }

    /// Returns an index for the same repository that has no entries.
    pub(super) fn emptied(&self) -> Index {
        Index { paths: BTreeMap::new(), algorithm: self.algorithm }
    }

    /// Returns whether there is an entry above or below `path`, which would make one name a file and a directory.
    pub(super) fn is_in_the_way_of(&self, path: &[u8]) -> bool {
        let inside = [path, b"/"].concat();
        self.paths.range(inside.clone()..).next().is_some_and(|(next, _)| next.starts_with(&inside))
            || path::ancestors(path).any(|(dir, _)| self.paths.contains_key(dir))
    }

    /// Makes git compare the content of the files that were modified at or after `sec`. Git trusts an entry's cached
    /// attributes only if they are older than the index file, so a rewritten file would make it trust too many.
    pub fn distrust_since(&mut self, sec: i64) {
        for entry in self.paths.values_mut().flatten() {
            if entry.mtime().sec >= sec {
                entry.stat.get_mut(SIZE_FIELD).unwrap_or_default().fill(0);
            }
        }
    }

    /// Returns the index file, in the oldest version that can hold the entries.
    pub fn encode(&self) -> Vec<u8> {
        let entries = || self.paths.iter().flat_map(|(path, entries)| entries.iter().map(move |entry| (path, entry)));
        let version: u32 = if entries().any(|(_, entry)| entry.extended_flags != 0) { 3 } else { 2 };
        let mut out = [SIGNATURE, &version.to_be_bytes(), &(entries().count() as u32).to_be_bytes()].concat();
        for (path, entry) in entries() {
            let start = out.len();
            let length = path.len().min(usize::from(LENGTH_MASK)) as u16;
            let extended = if entry.extended_flags == 0 { 0 } else { EXTENDED };
            out.extend_from_slice(&entry.stat);
            out.extend_from_slice(&entry.id);
            out.extend((entry.flags | extended | length).to_be_bytes());
            if extended != 0 {
                out.extend(entry.extended_flags.to_be_bytes());
            }
            out.extend_from_slice(path);
            out.resize(start + (out.len() - start + 1).next_multiple_of(8), 0);
        }
        let checksum = digest::digest(self.algorithm, &out);
        out.extend_from_slice(checksum.as_ref());
        out
    }
}

/// Clears the skip-worktree flags of some paths in an index file, and keeps its length and its extensions. Returns `None` if
/// [`Index::parse`] does not take it.
pub fn without_skip_worktree(bytes: &[u8], is_chosen: &dyn Fn(&[u8]) -> bool) -> Option<Vec<u8>> {
    let algorithm = Index::parse(bytes)?.algorithm;
    let body = bytes.get(..bytes.len() - algorithm.output_len())?;
    let mut changed = body.to_vec();
    Index::parse_body(Reader(body), algorithm, &mut |path, remaining_bytes| {
        let at = body.len() - remaining_bytes;
        if is_chosen(path)
            && let Some(flags) = changed.get_mut(at..).and_then(<[u8]>::first_chunk_mut)
        {
            *flags = (u16::from_be_bytes(*flags) & !SKIP_WORKTREE).to_be_bytes();
        }
    })?;
    let checksum = digest::digest(algorithm, &changed);
    changed.extend_from_slice(checksum.as_ref());
    Some(changed)
}

/// The input that is still to be parsed.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        self.0.split_off(..len)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    fn until_nul(&mut self) -> Option<&'a [u8]> {
        let text = self.take(self.0.iter().position(|byte| *byte == 0)?)?;
        self.take(1).map(|_| text)
    }

    /// Reads git's offset encoding: seven bits a byte, with one added at each continuation.
    fn varint(&mut self) -> Option<usize> {
        let mut value = 0usize;
        loop {
            let [byte] = self.array()?;
            value |= usize::from(byte & 0x7F);
            if byte & 0x80 == 0 {
                return Some(value);
            }
            value = value.checked_add(1)?.checked_mul(0x80)?;
        }
    }
}

/// Returns the paths in the bytes of an index, or `None` if they are not one.
pub fn tracked_paths(index: &[u8]) -> Option<Vec<Vec<u8>>> {
    Index::parse(index).map(|index| index.paths.into_keys().collect())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;
    use std::process::Command;

    use super::*;

    fn git(dir: &Path, words: &str) -> String {
        let mut command = Command::new("git");
        let output = command.args(words.split(' ')).current_dir(dir).env("GIT_CONFIG_GLOBAL", "/dev/null").output();
        let output = output.unwrap();
        assert!(output.status.success(), "git {words}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    fn repository(format: &str) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        git(dir.path(), &format!("init -q --object-format={format}"));
        fs::create_dir(dir.path().join("src")).unwrap();
        for name in ["a", "src/main.rs", "src/mains.rs", &format!("src/{}", "long".repeat(50)), "z", "later"] {
            fs::write(dir.path().join(name), name).unwrap();
        }
        git(dir.path(), "add a src z");
        git(dir.path(), "add -N later");
        dir
    }

    #[test]
    fn git_reads_back_what_it_wrote_in_every_version_and_hash() {
        for (format, version) in [("sha1", 3), ("sha1", 4), ("sha256", 3), ("sha256", 4)] {
            let dir = repository(format);
            let file = dir.path().join(".git/index");
            git(dir.path(), &format!("update-index --index-version {version}"));
            let listing = || git(dir.path(), "ls-files --stage") + &git(dir.path(), "status --short");
            let before = listing();
            let mut index = Index::parse(&fs::read(&file).unwrap()).unwrap();
            assert_eq!(index.paths.len(), 6);
            index.distrust_since(0);
            fs::write(&file, index.encode()).unwrap();
            assert_eq!(listing(), before);
        }
    }

    #[test]
    fn a_split_or_damaged_index_is_not_taken() {
        let dir = repository("sha1");
        let file = dir.path().join(".git/index");
        let whole = fs::read(&file).unwrap();
        for len in 0..whole.len() {
            assert!(Index::parse(&whole[..len]).is_none(), "cut at {len}");
        }
        git(dir.path(), "update-index --split-index");
        assert!(Index::parse(&fs::read(&file).unwrap()).is_none());
    }
}
