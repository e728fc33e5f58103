//! The parts of diff, merge and undo that work on bytes alone, for trees that are not in a volume.

pub use super::filter::matches;
pub use super::git::commits::{GitFiles, MissingObjects, verify_commits};
pub use super::git::index::{INDEX, Index};
pub use super::git::reflog::{has_only_commits, newest_id, with_dropped, without_added};
pub use super::git::refs::{HEAD, PACKED_REFS, Refs, packed, remove_packed, target};
pub use super::patch_text::{File as PatchFile, quote, write_binary_file, write_text_file};
pub use super::path::{ancestors, below, is_within, join, names, parse, reported};
pub use super::text::{MarkedText, edits, lines, merge_with_markers};
pub use super::undo::is_derived;
