//! Git's objects: their ids, and the checks of commits and trees that find the objects that they refer to.

use std::collections::HashSet;
use std::fmt;

use gix_validate::path::component::{Mode, Options};
use nexus_git_syntax::config_value;
use ring::digest;

use crate::rules::Files;

const MAX_CONFIG_BYTES: u64 = 16 << 20;

/// Why objects cannot be copied.
#[derive(Debug, thiserror::Error)]
pub enum ObjectError {
    #[error(transparent)]
    Kernel(#[from] nexus_kernel::Error),
    #[error(
        "object {0} is missing. Objects in alternates, and those that a shallow or partial clone lacks, cannot be read"
    )]
    Missing(ObjectId),
    #[error("object {0} is invalid: {1}")]
    Invalid(ObjectId, &'static str),
    #[error("{0} is damaged")]
    Damaged(&'static str),
    #[error("they exceed the limit of {0}")]
    Limit(&'static str),
}

pub type Result<T> = std::result::Result<T, ObjectError>;

/// The hash function of a repository.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum HashKind {
    Sha1,
    Sha256,
}

impl HashKind {
    /// Returns the hash function that a repository's configuration names.
    pub fn of(git_dir: &dyn Files) -> Result<HashKind> {
        let config = git_dir.content(b"config", MAX_CONFIG_BYTES)?.unwrap_or_default();
        let format = config_value(&config, "extensions", "objectFormat").unwrap_or_default();
        Ok(if format.eq_ignore_ascii_case(b"sha256") { HashKind::Sha256 } else { HashKind::Sha1 })
    }

    fn algorithm(self) -> &'static digest::Algorithm {
        match self {
            HashKind::Sha1 => &digest::SHA1_FOR_LEGACY_USE_ONLY,
            HashKind::Sha256 => &digest::SHA256,
        }
    }

    pub fn id_bytes(self) -> usize {
        self.algorithm().output_len()
    }

    pub fn hasher(self) -> digest::Context {
        digest::Context::new(self.algorithm())
    }
}

/// The hash of an object.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ObjectId {
    /// Padded with zeros.
    bytes: [u8; 32],
    hash: HashKind,
}

impl ObjectId {
    pub fn from_bytes(hash: HashKind, raw: &[u8]) -> Option<ObjectId> {
        if raw.len() != hash.id_bytes() {
            return None;
        }
        let mut bytes = [0; 32];
        bytes.get_mut(..raw.len())?.copy_from_slice(raw);
        Some(ObjectId { bytes, hash })
    }

    pub fn from_hex(hash: HashKind, digits: &[u8]) -> Option<ObjectId> {
        ObjectId::from_bytes(hash, &hex::decode(digits).ok()?)
    }

    pub fn from_hasher(hash: HashKind, hasher: digest::Context) -> ObjectId {
        let mut bytes = [0; 32];
        bytes.iter_mut().zip(hasher.finish().as_ref()).for_each(|(to, from)| *to = *from);
        ObjectId { bytes, hash }
    }

    pub fn as_bytes(&self) -> &[u8] {
        self.bytes.get(..self.hash.id_bytes()).unwrap_or_default()
    }
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.as_bytes()))
    }
}

/// The types of objects, with their numbers in a pack.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ObjectKind {
    Commit = 1,
    Tree = 2,
    Blob = 3,
    Tag = 4,
}

impl ObjectKind {
    pub const ALL: [ObjectKind; 4] = [ObjectKind::Commit, ObjectKind::Tree, ObjectKind::Blob, ObjectKind::Tag];

    pub fn name(self) -> &'static str {
        match self {
            ObjectKind::Commit => "commit",
            ObjectKind::Tree => "tree",
            ObjectKind::Blob => "blob",
            ObjectKind::Tag => "tag",
        }
    }
}

/// A reference to an object, with the type that it must have.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Link {
    pub id: ObjectId,
    pub kind: ObjectKind,
}

pub struct Object {
    pub kind: ObjectKind,
    pub data: Vec<u8>,
}

impl Object {
    pub fn id(&self, hash: HashKind) -> ObjectId {
        let mut hasher = hash.hasher();
        hasher.update(format!("{} {}\0", self.kind.name(), self.data.len()).as_bytes());
        hasher.update(&self.data);
        ObjectId::from_hasher(hash, hasher)
    }

    /// Returns the objects that this one needs, or `None` if it is malformed or unsafe to check out.
    pub fn links(&self, hash: HashKind) -> Option<Vec<Link>> {
        match self.kind {
            ObjectKind::Commit => commit_links(&self.data, hash),
            ObjectKind::Tree => tree_links(&self.data, hash),
            ObjectKind::Blob => Some(Vec::new()),
            ObjectKind::Tag => tag_link(&self.data, hash).map(|link| vec![link]),
        }
    }
}

fn tag_link(data: &[u8], hash: HashKind) -> Option<Link> {
    let mut lines = data.split(|byte| *byte == b'\n');
    let id = ObjectId::from_hex(hash, lines.next()?.strip_prefix(b"object ")?)?;
    let name = lines.next()?.strip_prefix(b"type ")?;
    Some(Link { id, kind: ObjectKind::ALL.into_iter().find(|kind| kind.name().as_bytes() == name)? })
}

fn commit_links(data: &[u8], hash: HashKind) -> Option<Vec<Link>> {
    let mut lines = data.split(|byte| *byte == b'\n').peekable();
    let tree = ObjectId::from_hex(hash, lines.next()?.strip_prefix(b"tree ")?)?;
    let mut links = vec![Link { id: tree, kind: ObjectKind::Tree }];
    while let Some(line) = lines.next_if(|line| line.starts_with(b"parent ")) {
        links.push(Link { id: ObjectId::from_hex(hash, line.strip_prefix(b"parent ")?)?, kind: ObjectKind::Commit });
    }
    check_identity(lines.next()?.strip_prefix(b"author ")?)?;
    check_identity(lines.next()?.strip_prefix(b"committer ")?)?;
    (lines.next().is_some() && !data.contains(&0)).then_some(links)
}

/// Accepts `NAME <EMAIL> SECONDS +ZONE`.
fn check_identity(line: &[u8]) -> Option<()> {
    let line = String::from_utf8_lossy(line);
    let (name, rest) = line.split_once(" <")?;
    let (email, rest) = rest.split_once("> ")?;
    let (seconds, zone) = rest.split_once(' ')?;
    let is_time = seconds.parse::<i64>().is_ok_and(|parsed| parsed >= 0 && parsed.to_string() == seconds);
    let zone = zone.strip_prefix(['+', '-'])?;
    let is_zone = zone.len() == 4 && zone.bytes().all(|byte| byte.is_ascii_digit());
    (is_time && is_zone && !name.contains(['<', '>']) && !email.contains(['<', '>'])).then_some(())
}

fn tree_links(mut data: &[u8], hash: HashKind) -> Option<Vec<Link>> {
    let options = Options { protect_windows: false, protect_hfs: true, protect_ntfs: true };
    let mut links = Vec::new();
    let mut names = HashSet::new();
    let mut previous = Vec::new();
    while !data.is_empty() {
        let mode = data.split_off(..=data.iter().position(|byte| *byte == b' ')?)?;
        let name = data.split_off(..=data.iter().position(|byte| *byte == 0)?)?.strip_suffix(b"\0")?;
        let id = ObjectId::from_bytes(hash, data.split_off(..hash.id_bytes())?)?;
        let kind = match mode {
            b"40000 " | b"040000 " => Some(ObjectKind::Tree),
            b"100644 " | b"100664 " | b"100755 " | b"120000 " => Some(ObjectKind::Blob),
            // A submodule's commit is in another repository.
            b"160000 " => None,
            _ => return None,
        };
        gix_validate::path::component(name.into(), (mode == b"120000 ").then_some(Mode::Symlink), options).ok()?;
        // Git sorts a directory as if its name ended with a slash.
        let key = if kind == Some(ObjectKind::Tree) { [name, b"/"].concat() } else { name.to_vec() };
        if key <= previous || !names.insert(name) {
            return None;
        }
        previous = key;
        links.extend(kind.map(|kind| Link { id, kind }));
    }
    Some(links)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree(entries: &[&str]) -> Option<Vec<Link>> {
        let data = entries.iter().flat_map(|entry| [entry.as_bytes(), &[0], &[7; 20]].concat()).collect();
        Object { kind: ObjectKind::Tree, data }.links(HashKind::Sha1)
    }

    #[test]
    fn a_tree_that_could_write_outside_the_working_files_is_refused() {
        assert_eq!(tree(&["100644 a.b", "40000 a", "160000 module"]).unwrap().len(), 2);
        for name in ["40000 .git", "40000 .GIT", "40000 ..", "100644 a/b", "100644 ", "120000 .gitmodules", "7 a"] {
            assert_eq!(tree(&[name]), None, "{name}");
        }
        assert_eq!(tree(&["120000 a", "100644 a.b", "40000 a"]), None, "a link and a directory of one name");
        assert_eq!(tree(&["100644 b", "100644 a"]), None);
    }

    #[test]
    fn a_commit_needs_a_tree_an_author_and_a_committer() {
        let id = "ab".repeat(20);
        let whole = format!("tree {id}\nparent {id}\nauthor A <a@b> 1 +0000\ncommitter  <> 0 -0130\n\ntext\n");
        let links = |text: &str| Object { kind: ObjectKind::Commit, data: text.into() }.links(HashKind::Sha1);
        assert_eq!(links(&whole).unwrap().len(), 2);
        for (old, new) in
            [("tree ab", "tree "), ("author", "writer"), ("<a@b>", "a@b"), (" 1 ", " 01 "), ("text", "\0")]
        {
            assert_eq!(links(&whole.replace(old, new)), None, "{new}");
        }
    }
}
