//! [`Version`]: what the planner needs to know of one state of a path. `None` stands for no file.

use nexus_kernel::model::FileKind;

use crate::rules::attributes::Attributes;
use crate::rules::{FileStat, MAX_TEXT_BYTES};

/// A file of any kind. Content that cannot be read differs from all other content, so that it leads to a conflict.
pub trait Version: Clone {
    /// Its size is 0 unless it is a regular file.
    fn stat(&self) -> FileStat;
    fn attributes(&self) -> Attributes;
    /// Whether the content is the same, as far as the back end can tell.
    fn has_same_content(&self, other: &Self) -> bool;
    /// Returns the content of a regular file or the target of a link, if it is known and no longer than `max_bytes`.
    fn bytes(&self, max_bytes: u64) -> Option<Vec<u8>>;
    fn with_attributes(&self, attributes: Attributes) -> Self;
    /// Returns a regular file with these bytes, and this version's attributes.
    fn with_bytes(&self, bytes: Vec<u8>) -> Self;

    /// Whether the content is certainly the same. Two versions can have the same size and time.
    fn is_unchanged_content(&self, other: &Self) -> bool {
        self.has_same_content(other)
    }

    /// Whether enough is known of it to create it.
    fn is_complete(&self) -> bool {
        true
    }

    fn kind(&self) -> FileKind {
        self.stat().kind
    }

    fn is_dir(&self) -> bool {
        self.kind() == FileKind::Directory
    }

    /// Returns the content of a regular file, if it can be merged line by line.
    fn text(&self) -> Option<Vec<u8>> {
        if self.kind() != FileKind::Regular {
            return None;
        }
        self.bytes(MAX_TEXT_BYTES).filter(|bytes| !bytes.contains(&0))
    }
}

pub fn is_dir<V: Version>(file: &Option<V>) -> bool {
    file.as_ref().is_some_and(V::is_dir)
}

/// Whether two states of a path agree in all but their times.
pub fn is_same<V: Version>(one: Option<&V>, other: Option<&V>) -> bool {
    match (one, other) {
        (Some(one), Some(other)) => one.attributes() == other.attributes() && one.has_same_content(other),
        (one, other) => one.is_none() && other.is_none(),
    }
}

/// Whether a change from one state to the other is certainly none.
pub fn is_unchanged<V: Version>(one: Option<&V>, other: Option<&V>) -> bool {
    match (one, other) {
        (Some(one), Some(other)) => one.attributes() == other.attributes() && one.is_unchanged_content(other),
        (one, other) => one.is_none() && other.is_none(),
    }
}
