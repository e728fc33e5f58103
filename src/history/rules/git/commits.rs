//! [`Commits`]: reads the trees of a repository's commits.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::rc::Rc;

use super::objects::{HashKind, ObjectId, ObjectKind, ObjectStore};
use crate::rules::Files;
use crate::rules::path::{join, names};

/// With more trees in the cache, it is emptied.
const MAX_CACHED_TREES: usize = 4096;
/// The most paths in which two commits may differ.
const MAX_DIFFERENCES: usize = 200_000;

/// A file or directory of a commit.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct TreeEntry {
    pub mode: u32,
    pub id: ObjectId,
}

impl TreeEntry {
    const DIRECTORY: u32 = 0o040_000;
    const SUBMODULE: u32 = 0o160_000;

    pub fn is_dir(&self) -> bool {
        self.mode == TreeEntry::DIRECTORY
    }

    pub(super) fn is_submodule(&self) -> bool {
        self.mode == TreeEntry::SUBMODULE
    }
}

/// The entries of a directory, by name.
pub(crate) type Entries = BTreeMap<Vec<u8>, TreeEntry>;

/// The entries that two commits have at a path.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Difference {
    pub path: Vec<u8>,
    pub old: Option<TreeEntry>,
    pub new: Option<TreeEntry>,
}

/// An object is missing, damaged or too large.
#[derive(Debug)]
pub struct Unreadable;

/// The objects of a repository. Each is verified against its id, since a run can write their files. Ids are hexadecimal.
pub struct Commits<'a> {
    pub(super) store: ObjectStore<'a>,
    trees: RefCell<HashMap<ObjectId, Rc<Entries>>>,
}

impl<'a> Commits<'a> {
    pub fn open(common_dir: &'a dyn Files) -> Result<Commits<'a>, Unreadable> {
        let store = HashKind::of(common_dir).and_then(|hash| ObjectStore::open(common_dir, hash));
        Ok(Commits { store: store.map_err(|_| Unreadable)?, trees: RefCell::default() })
    }

    pub fn hash(&self) -> HashKind {
        self.store.hash
    }

    pub(super) fn id(&self, hex: &[u8]) -> Result<ObjectId, Unreadable> {
        ObjectId::from_hex(self.hash(), hex).ok_or(Unreadable)
    }

    fn read(&self, id: &ObjectId, kind: ObjectKind) -> Result<Vec<u8>, Unreadable> {
        match self.store.read(id) {
            Ok(object) if object.kind == kind => Ok(object.data),
            _ => Err(Unreadable),
        }
    }

    pub fn blob(&self, hex: &str) -> Result<Vec<u8>, Unreadable> {
        self.read(&self.id(hex.as_bytes())?, ObjectKind::Blob)
    }

    pub(crate) fn parents(&self, commit: &str) -> Result<Vec<String>, Unreadable> {
        let data = self.read(&self.id(commit.as_bytes())?, ObjectKind::Commit)?;
        let after_tree = data.split(|byte| *byte == b'\n').skip(1);
        Ok(after_tree.map_while(|line| line.strip_prefix(b"parent ")).map(|id| id.escape_ascii().to_string()).collect())
    }

    /// What a commit has at a path. The empty path is its top.
    pub fn at(&self, commit: &str, path: &[u8]) -> Result<Option<TreeEntry>, Unreadable> {
        let data = self.read(&self.id(commit.as_bytes())?, ObjectKind::Commit)?;
        let tree =
            data.strip_prefix(b"tree ").and_then(|rest| rest.get(..2 * self.hash().id_bytes())).ok_or(Unreadable)?;
        self.below(Some(TreeEntry { mode: TreeEntry::DIRECTORY, id: self.id(tree)? }), path)
    }

    /// What a directory has at a path.
    pub(crate) fn below(&self, mut at: Option<TreeEntry>, path: &[u8]) -> Result<Option<TreeEntry>, Unreadable> {
        for name in names(path) {
            at = self.entries(at)?.get(name).copied();
        }
        Ok(at)
    }

    /// The entries of a directory. Anything else has none.
    fn entries(&self, dir: Option<TreeEntry>) -> Result<Rc<Entries>, Unreadable> {
        let Some(dir) = dir.filter(TreeEntry::is_dir) else { return Ok(Rc::default()) };
        let mut trees = self.trees.borrow_mut();
        if let Some(known) = trees.get(&dir.id) {
            return Ok(known.clone());
        }
        if trees.len() >= MAX_CACHED_TREES {
            trees.clear();
        }
        let entries = Rc::new(parse_tree(&self.read(&dir.id, ObjectKind::Tree)?, self.hash()).ok_or(Unreadable)?);
        trees.insert(dir.id, entries.clone());
        Ok(entries)
    }

    /// The entries of the two directories of a difference that are not the same.
    pub fn differences_in(&self, dirs: &Difference) -> Result<Vec<Difference>, Unreadable> {
        let before = self.entries(dirs.old)?;
        let after = self.entries(dirs.new)?;
        let mut found = Vec::new();
        for name in before.keys().chain(after.keys().filter(|name| !before.contains_key(*name))) {
            let [old, new] = [&before, &after].map(|side| side.get(name).copied());
            if old != new {
                found.push(Difference { path: join(&dirs.path, name), old, new });
            }
        }
        Ok(found)
    }

    /// The paths at which two commits differ, without the directories that both have.
    pub(super) fn differences(&self, old: &str, new: &str) -> Result<Vec<Difference>, Unreadable> {
        let mut pending = vec![Difference { path: Vec::new(), old: self.at(old, b"")?, new: self.at(new, b"")? }];
        let mut found = Vec::new();
        let mut visited = 0;
        while let Some(difference) = pending.pop() {
            visited += 1;
            if visited + pending.len() > MAX_DIFFERENCES {
                return Err(Unreadable);
            }
            pending.extend(self.differences_in(&difference)?);
            if ![difference.old, difference.new].iter().all(|side| side.is_some_and(|entry| entry.is_dir())) {
                found.push(difference);
            }
        }
        Ok(found)
    }
}

fn parse_tree(mut data: &[u8], hash: HashKind) -> Option<Entries> {
    let mut entries = BTreeMap::new();
    while !data.is_empty() {
        let mode = data.split_off(..=data.iter().position(|byte| *byte == b' ')?)?;
        let name = data.split_off(..=data.iter().position(|byte| *byte == 0)?)?.strip_suffix(b"\0")?;
        let id = ObjectId::from_bytes(hash, data.split_off(..hash.id_bytes())?)?;
        let mode = u32::from_str_radix(str::from_utf8(mode).ok()?.trim_end(), 8).ok()?;
        if entries.insert(name.to_vec(), TreeEntry { mode, id }).is_some() {
            return None;
        }
    }
    Some(entries)
}
