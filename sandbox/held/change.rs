//! [`Change`]: one held change of a file, or of one key of a git configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use nexus_kernel::Timestamp;
use nexus_kernel::model::Inode;
use nexus_services::RawPath;
use serde::{Deserialize, Serialize};

use super::blobs::Blob;
use super::config::{Key, Value};

pub(crate) type Paths = BTreeSet<Vec<u8>>;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Change {
    /// From the top of the run's view.
    pub path: RawPath,
    pub edit: Edit,
    pub original: Original,
    pub state: State,
    /// When it was first listed. Runs overlap, so their numbers do not say which change is the latest.
    pub listed: Timestamp,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Edit {
    File { base: Option<Version>, new: Option<Version> },
    Setting { key: Key, base: Vec<Value>, new: Vec<Value> },
}

/// What an edit has found, or what it has left.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum Side {
    File(Option<Version>),
    Setting(Vec<Value>),
}

/// How the real file relates to the base of a change.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Original {
    /// It is the base.
    Plain,
    /// It is the base. It has the name of a secret, but is absent or has what git has. Only that version is ever replaced.
    Committed,
    /// The run has seen a substitute, or nothing. It is never replaced.
    Secret,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum State {
    Held,
    /// It is held, but its own run no longer sees it, because the real file has changed.
    Displaced,
    Accepted,
    Discarded,
    /// Its run has been undone, so what an earlier run holds for the same target counts again.
    Undone,
    /// It is an earlier run's, and this run has ended it, as by finishing a rebase.
    Ended,
}

/// A state of a file. Two are equal whatever their owners and times.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Version {
    pub content: Content,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub mtime: Timestamp,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Content {
    File(Blob),
    Directory,
    Symlink(RawPath),
    /// A socket, named pipe or device. It has no data, and is never applied.
    Special,
}

/// What a change is about. Of several changes with one target, the latest counts.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Target {
    path: Vec<u8>,
    key: Option<Key>,
}

pub(crate) fn raw(path: &[u8]) -> RawPath {
    RawPath(OsStr::from_bytes(path).into())
}

pub(crate) fn bytes(path: &RawPath) -> &[u8] {
    path.0.as_os_str().as_bytes()
}

impl Change {
    pub(crate) fn path(&self) -> &[u8] {
        bytes(&self.path)
    }

    pub(crate) fn key(&self) -> Option<&Key> {
        if let Edit::Setting { key, .. } = &self.edit { Some(key) } else { None }
    }

    pub(crate) fn target(&self) -> Target {
        Target { path: self.path().to_vec(), key: self.key().cloned() }
    }

    pub(crate) fn base(&self) -> Option<&Version> {
        if let Edit::File { base, .. } = &self.edit { base.as_ref() } else { None }
    }

    pub(crate) fn result(&self) -> Option<&Version> {
        if let Edit::File { new, .. } = &self.edit { new.as_ref() } else { None }
    }

    /// Whether it waits for `accept`.
    pub(crate) fn is_pending(&self) -> bool {
        matches!(self.state, State::Held | State::Displaced)
    }

    /// Whether it is held or accepted.
    pub(crate) fn counts(&self) -> bool {
        self.is_pending() || self.state == State::Accepted
    }

    pub(crate) fn has_target_of(&self, other: &Change) -> bool {
        self.path() == other.path() && self.key() == other.key()
    }

    pub(crate) fn old_side(&self) -> Side {
        self.reversed().new_side()
    }

    pub(crate) fn new_side(&self) -> Side {
        match &self.edit {
            Edit::File { new, .. } => Side::File(new.clone()),
            Edit::Setting { new, .. } => Side::Setting(new.clone()),
        }
    }

    /// This change with other sides, if those differ.
    pub(crate) fn between(&self, base: Side, new: Side) -> Option<Change> {
        let edit = match (base, new) {
            (Side::File(base), Side::File(new)) if base != new => Edit::File { base, new },
            (Side::Setting(base), Side::Setting(new)) if base != new => {
                Edit::Setting { key: self.key()?.clone(), base, new }
            }
            _ => return None,
        };
        Some(Change { edit, ..self.clone() })
    }

    pub(crate) fn is_removal(&self) -> bool {
        matches!(self.edit, Edit::File { new: None, .. })
    }

    pub(crate) fn adds_directory(&self) -> bool {
        self.base().is_none() && self.result().is_some_and(Version::is_dir)
    }

    pub(crate) fn removes_directory(&self) -> bool {
        self.is_removal() && self.base().is_some_and(Version::is_dir)
    }

    pub(crate) fn blobs(&self) -> impl Iterator<Item = &Blob> {
        self.base().into_iter().chain(self.result()).filter_map(Version::blob)
    }

    /// The entry that marks it as ended. That hides it, and no later change.
    pub(crate) fn ended(self) -> Change {
        Change { state: State::Ended, ..self }
    }

    /// This change, starting from the result of an earlier one of its target.
    pub(crate) fn after(&self, earlier: &Change) -> Change {
        let mut change = self.clone();
        match (&mut change.edit, &earlier.edit) {
            (Edit::File { base, .. }, Edit::File { new, .. }) => base.clone_from(new),
            (Edit::Setting { base, .. }, Edit::Setting { new, .. }) => base.clone_from(new),
            _ => {}
        }
        change
    }

    /// The change that takes this one back.
    pub(crate) fn reversed(&self) -> Change {
        let edit = match self.edit.clone() {
            Edit::File { base, new } => Edit::File { base: new, new: base },
            Edit::Setting { key, base, new } => Edit::Setting { key, base: new, new: base },
        };
        Change { edit, ..self.clone() }
    }
}

impl Version {
    /// Setuid and setgid are never held.
    pub(crate) fn new(content: Content, inode: &Inode) -> Version {
        Version { content, mode: inode.mode & 0o777, uid: inode.uid, gid: inode.gid, mtime: inode.mtime }
    }

    pub(crate) fn is_dir(&self) -> bool {
        self.content == Content::Directory
    }

    pub(crate) fn is_symlink(&self) -> bool {
        matches!(self.content, Content::Symlink(_))
    }

    pub(crate) fn blob(&self) -> Option<&Blob> {
        if let Content::File(blob) = &self.content { Some(blob) } else { None }
    }
}

impl PartialEq for Version {
    fn eq(&self, other: &Version) -> bool {
        self.content == other.content && (self.blob().is_none() || self.mode == other.mode)
    }
}

/// Tells quickly whether a list has the same edit of the same target.
pub(crate) struct ChangeSet<'a>(BTreeMap<Target, Vec<&'a Change>>);

impl<'a> ChangeSet<'a> {
    pub(crate) fn new(changes: impl IntoIterator<Item = &'a Change>) -> ChangeSet<'a> {
        let mut by_target = BTreeMap::<_, Vec<_>>::new();
        for change in changes {
            by_target.entry(change.target()).or_default().push(change);
        }
        ChangeSet(by_target)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn has(&self, change: &Change) -> bool {
        self.find(change).is_some()
    }

    pub(crate) fn find(&self, change: &Change) -> Option<&'a Change> {
        self.0.get(&change.target())?.iter().copied().find(|other| other.edit == change.edit)
    }
}
