//! What a run has found and left at each path, and the content of those versions.

mod journal;
mod store;
mod version;

pub use journal::{Entry, Interval, Journal, Record};
pub use store::{Budget, Store};
pub use version::{Blob, Content, Stored, Version};

use nexus_history::plain::{PACKED_REFS, ancestors, join, names};

/// If a path may be that of a loose ref, returns those of the `packed-refs` that its old value may be in.
pub fn packed_refs_of(path: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let git_dirs = ancestors(path).filter(|(dir, rest)| !dir.is_empty() && names(rest).next() == Some(b"refs"));
    git_dirs.filter(|(dir, _)| names(dir).any(|name| name.ends_with(b".git"))).map(|(dir, _)| join(dir, PACKED_REFS))
}
