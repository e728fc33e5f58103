//! [`Repository`]: finds the git directory of a path, and reads the trees of its commits.

use std::collections::BTreeMap;

use nexus_history::rules::git::objects::{HashKind, ObjectId, ObjectKind, ObjectStore};
use nexus_history::rules::git::refs;
use nexus_history::rules::path::{join, lineage, names};
use nexus_history::rules::{Files, Subtree};

use super::origin::Origin;

const MAX_POINTER_BYTES: u64 = 8192;

/// The commits of `HEAD`, of the stash and of the local and remote branches, in hexadecimal, by the full names of their refs.
pub type Tips = BTreeMap<String, String>;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct Repository {
    pub work_tree: Vec<u8>,
    pub git_dir: Vec<u8>,
    /// Has the objects. It differs from `git_dir` in a linked worktree.
    pub common_dir: Vec<u8>,
}

impl Repository {
    /// The innermost one whose working tree has a directory, if its git directory is among the files.
    pub fn around(files: &dyn Files, origin: &Origin, dir: &[u8]) -> Option<Repository> {
        let work_tree = lineage(dir).into_iter().rev().find(|dir| files.exists(&join(dir, b".git")) == Ok(true))?;
        let read = |path: &[u8]| files.content(path, MAX_POINTER_BYTES).ok().flatten();
        let mut git_dir = join(work_tree, b".git");
        if !files.is_dir(&git_dir).ok()? {
            git_dir = origin.follow_dot_git(work_tree, &read(&git_dir)?)?;
        }
        let common_dir = match read(&join(&git_dir, b"commondir")) {
            Some(text) => origin.follow_pointer(&git_dir, &text)?,
            None => git_dir.clone(),
        };
        Some(Repository { work_tree: work_tree.to_vec(), git_dir, common_dir })
    }

    pub fn tips(&self, files: &dyn Files) -> nexus_kernel::Result<Tips> {
        let mut all = refs::read(&Subtree { files, dir: &self.common_dir })?;
        if let Some(head) = files.content(&join(&self.git_dir, refs::HEAD), MAX_POINTER_BYTES)? {
            all.insert(refs::HEAD.to_vec(), head.trim_ascii().to_vec());
        }
        let mut tips = Tips::new();
        for name in all.keys().filter(|name| {
            *name == refs::HEAD
                || *name == refs::STASH
                || name.starts_with(b"refs/heads/")
                || name.starts_with(b"refs/remotes/")
        }) {
            if let Some(id) = refs::resolve(&all, name) {
                tips.insert(name.escape_ascii().to_string(), id.to_ascii_lowercase().escape_ascii().to_string());
            }
        }
        Ok(tips)
    }
}

/// A file or directory of a commit.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct TreeEntry {
    pub mode: u32,
    pub id: ObjectId,
}

impl TreeEntry {
    const DIRECTORY: u32 = 0o040_000;

    pub fn is_dir(&self) -> bool {
        self.mode == TreeEntry::DIRECTORY
    }
}

/// An object is missing, damaged or too large.
pub struct Unreadable;

/// The objects of a repository. Each is verified against its id, since a run can write their files.
pub struct Objects<'a>(ObjectStore<'a>);

impl<'a> Objects<'a> {
    pub fn open(common_dir: &'a dyn Files) -> Result<Objects<'a>, Unreadable> {
        HashKind::of(common_dir)
            .and_then(|hash| ObjectStore::open(common_dir, hash))
            .map(Objects)
            .map_err(|_| Unreadable)
    }

    pub fn hash(&self) -> HashKind {
        self.0.hash
    }

    fn id(&self, hex: &[u8]) -> Result<ObjectId, Unreadable> {
        ObjectId::from_hex(self.hash(), hex).ok_or(Unreadable)
    }

    fn read(&self, id: &ObjectId, kind: ObjectKind) -> Result<Vec<u8>, Unreadable> {
        match self.0.read(id) {
            Ok(object) if object.kind == kind => Ok(object.data),
            _ => Err(Unreadable),
        }
    }

    pub fn blob(&self, hex: &str) -> Result<Vec<u8>, Unreadable> {
        self.read(&self.id(hex.as_bytes())?, ObjectKind::Blob)
    }

    /// What a commit has at a path. The empty path is its top.
    pub fn at(&self, commit: &str, path: &[u8]) -> Result<Option<TreeEntry>, Unreadable> {
        let data = self.read(&self.id(commit.as_bytes())?, ObjectKind::Commit)?;
        let tree =
            data.strip_prefix(b"tree ").and_then(|rest| rest.get(..2 * self.hash().id_bytes())).ok_or(Unreadable)?;
        let mut at = Some(TreeEntry { mode: TreeEntry::DIRECTORY, id: self.id(tree)? });
        for name in names(path) {
            at = self.entries(at)?.remove(name);
        }
        Ok(at)
    }

    /// The entries of a directory. Anything else has none.
    pub fn entries(&self, dir: Option<TreeEntry>) -> Result<BTreeMap<Vec<u8>, TreeEntry>, Unreadable> {
        let Some(dir) = dir.filter(TreeEntry::is_dir) else { return Ok(BTreeMap::new()) };
        parse_tree(&self.read(&dir.id, ObjectKind::Tree)?, self.hash()).ok_or(Unreadable)
    }
}

fn parse_tree(mut data: &[u8], hash: HashKind) -> Option<BTreeMap<Vec<u8>, TreeEntry>> {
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
