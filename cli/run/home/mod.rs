//! What lasts of the home directory from one run under a preset to the next.
//!
//! Each project has a `store`. A run's home directory is a new folder in it (`run_dir`), which gets the files of earlier
//! runs and gives its own back, sorted by a `layout`. `answers` are the few settings that last, and `downloads` keeps the
//! caches below their limit.

pub(crate) mod answers;
pub(crate) mod document;
pub(crate) mod downloads;
pub(crate) mod layout;
pub(crate) mod run_dir;
pub(crate) mod store;
mod tree;
pub mod usage;
