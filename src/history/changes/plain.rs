//! Patches and line merges, for trees that are not in a volume.

pub use super::patch_text::{File as PatchFile, quote, write_binary_file, write_text_file};
pub use crate::rules::text::{MarkedText, edits, lines};
