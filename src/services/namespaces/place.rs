//! [`Place`]: the record of a file at one of its paths, with all that the layers of a view have decided about it.

use std::borrow::Cow;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use nexus_kernel::{FileId, Ino, ZoneIndex};
use parking_lot::Mutex;

use super::policy::Standing;
use super::rules::{RuleState, Rules};
use crate::tree::FileKey;

/// These bound the memory that a record keeps alive.
const MAX_KEPT_PATH_BYTES: usize = 1024;
const MAX_KEPT_DEPTH: usize = 32;

/// The zones that a path runs through, each with its layout from before the path was read.
pub(crate) type Layouts = Arc<[(ZoneIndex, u64)]>;

/// A file at one of its paths.
pub(crate) struct Place {
    pub id: FileId,
    /// `None` inside an attached bucket.
    pub key: Option<FileKey>,
    pub parent: Option<Arc<Place>>,
    pub name: Bytes,
    pub standing: Standing,
    pub(super) depth: usize,
    pub(super) layouts: Layouts,
    /// The generation of the held changes in which the path had none, or 0.
    pub(super) unclaimed_in: AtomicU64,
    /// The length of its path, which is empty for the root.
    pub(super) path_len: usize,
    path: OnceLock<Vec<u8>>,
    zone_root: ZoneRoot,
    /// Each layer asks about the same name in turn, and so do the lookup, creation and first write of a file.
    last_entry: Mutex<Option<MatchedName>>,
}

/// The root of the innermost zone on a path.
#[derive(Clone, Copy, Default)]
struct ZoneRoot {
    zone: [u8; 16],
    path_len: usize,
}

struct MatchedName {
    name: Bytes,
    state: RuleState,
}

impl Place {
    /// Only the root has no parent. The place starts with the layouts of its parent.
    pub(super) fn new(
        parent: Option<&Arc<Place>>,
        name: Bytes,
        id: FileId,
        key: Option<FileKey>,
        standing: Standing,
    ) -> Place {
        let path_len = parent.map_or(0, |dir| dir.path_len + 1 + name.len());
        let zone_root = match key {
            Some(FileKey { zone, ino }) if ino == Ino::ROOT.0 => ZoneRoot { zone, path_len },
            _ => parent.map(|dir| dir.zone_root).unwrap_or_default(),
        };
        Place {
            id,
            key,
            parent: parent.cloned(),
            name,
            standing,
            depth: parent.map_or(0, |dir| dir.depth + 1),
            layouts: parent.map(|dir| dir.layouts.clone()).unwrap_or_default(),
            unclaimed_in: AtomicU64::new(0),
            path_len,
            path: OnceLock::new(),
            zone_root,
            last_entry: Mutex::default(),
        }
    }

    /// Returns the place of a new name, now that `file` has it.
    pub(super) fn of(self, file: FileId) -> Place {
        Place { id: file, ..self }
    }

    /// This place, and the directories above it.
    pub(super) fn upward(&self) -> impl Iterator<Item = &Place> {
        std::iter::successors(Some(self), |place| place.parent.as_deref())
    }

    pub(super) fn is_small(&self) -> bool {
        self.path_len <= MAX_KEPT_PATH_BYTES && self.depth <= MAX_KEPT_DEPTH
    }

    fn path_bytes(&self) -> Cow<'_, [u8]> {
        let Some(parent) = &self.parent else { return Cow::default() };
        if self.is_small() {
            return Cow::Borrowed(self.path.get_or_init(|| [&*parent.path_bytes(), b"/", &self.name].concat()));
        }
        let mut names: Vec<_> = self.upward().map(|place| &*place.name).collect();
        names.reverse();
        names.join(&b'/').into()
    }

    /// The path from the volume's root, without its first bytes.
    pub(super) fn path_after(&self, skipped_bytes: usize) -> Vec<u8> {
        self.path_bytes().get(skipped_bytes..).unwrap_or_default().to_vec()
    }

    /// The path from the volume's root.
    pub(crate) fn path(&self) -> PathBuf {
        absolute(self.path_after(0))
    }

    /// The id of the innermost zone on the path, and the path from that zone's root.
    pub(super) fn in_zone(&self) -> ([u8; 16], PathBuf) {
        (self.zone_root.zone, absolute(self.path_after(self.zone_root.path_len)))
    }

    /// Returns how the rules that gave this directory its standing apply to a name in it.
    pub(super) fn descend(&self, rules: &Rules, name: &Bytes, key: Option<FileKey>) -> RuleState {
        if rules.is_empty() || key.is_some_and(|key| rules.start_at(key)) {
            return rules.descend(&self.standing.rules, name, key);
        }
        if let Some(last) = &*self.last_entry.lock()
            && last.name == *name
        {
            return last.state.clone();
        }
        let state = rules.descend(&self.standing.rules, name, None);
        *self.last_entry.lock() = Some(MatchedName { name: name.clone(), state: state.clone() });
        state
    }
}

fn absolute(path: Vec<u8>) -> PathBuf {
    if path.is_empty() { "/".into() } else { OsString::from_vec(path).into() }
}
