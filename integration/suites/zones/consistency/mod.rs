//! What each node sees of the changes and locks of the others.

pub mod close_to_open;
pub mod commit_on_close;
pub mod contention;
pub mod delegation;
pub mod invalidation;
pub mod locks;
pub mod unlinked;
pub mod watch;
pub mod write_behind;
