//! What diff, merge and undo may change, in every kind of directory.
//!
//! Volumes and tracked directories store and apply changes differently. Both ask this module what to do about
//! repositories, databases, ignored files, renames and names. It does no I/O of its own: each state of a directory
//! comes in as [`Files`], and edits go out to a [`Draft`].
//!
//! ```text
//! volume:  View + Scratch \                   / patch
//!                           rules -> verify ->
//! tracked: Tree + Record  /                   \ intent
//! ```

pub mod attributes;
mod files;
pub mod filter;
pub mod git;
pub mod ignore;
mod makefile;
pub mod names;
pub mod outputs;
pub mod path;
pub mod renames;
pub mod runnable;
pub(crate) mod text;
pub mod undo;
pub mod units;
pub mod verify;

pub(crate) use files::Without;
pub use files::{Draft, FileStat, Files, MAX_TEXT_BYTES, MemoryFiles, Subtree};
