//! Reads and writes the files of a git repository. Git itself is never run: an agent could have configured it.
//!
//! These files are untrusted input, and lie in views that have no paths on the host. gix's crates for refs and for the
//! index work on such paths, so the few formats that are needed are parsed here, within fixed bounds.
//!
//! Configuration files and `.git` files are parsed by `nexus_git_syntax`, which `--protect-git` shares.

pub mod checkouts;
pub mod commits;
pub mod index;
pub mod index_cache;
pub mod layout;
pub mod moves;
pub mod objects;
pub mod reflog;
pub mod refs;
pub mod reftable;
pub mod revert;
pub mod staged;
pub mod tips;
pub mod unmerged;
pub mod work_tree;
pub mod worktrees;
