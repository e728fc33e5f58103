//! Saves a daemon's state at a restart, and restores it in the next daemon. [`crate::restart`] has the processes
//! around them.

mod checks;
mod save;
mod state;
mod take_over;

pub(super) use save::restart;
pub(super) use take_over::Takeover;
