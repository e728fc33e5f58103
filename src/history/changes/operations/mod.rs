//! The methods of [`SnapshotManager`](crate::SnapshotManager) that compare, merge, restore and undo.
//!
//! Each finds its sides in `compare`, makes a [`plan`](super::plan), and applies that as one patch. It locks no file
//! meanwhile: the patch fails if a file has changed since it was read, and `attempt` starts over.

mod apply;
mod attempt;
mod compare;
mod fork;
mod merge;
mod restore;
mod review;
mod rights;

pub(super) use self::apply::check_mount_points;
pub(super) use self::attempt::{Attempt, Failure, make_current};
pub use rights::MergeRights;
