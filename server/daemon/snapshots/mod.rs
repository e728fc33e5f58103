//! Executes the control requests about snapshots and branches: translates them for the library, and checks rights.

pub(crate) mod changes;
mod commits;
pub(crate) mod own;
mod places;
mod references;
mod requests;
mod rights;

pub(crate) use changes::check_guards;
pub(crate) use places::{Places, directory, relative};
pub(crate) use requests::{Requester, handle, limit_branch};
pub(crate) use rights::{BranchRights, check_rights, guarding_dir};

/// The hidden directory that holds a directory's snapshots.
pub const SNAPSHOTS_DIR: &str = ".snapshots";
