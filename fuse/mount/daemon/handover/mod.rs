//! Saves a daemon's state at a restart, and restores it in the next daemon. [`crate::restart`] has the processes
//! around them.

mod checks;
mod save;
mod state;
mod take_over;

pub use save::RestartRequest;
pub(super) use save::restart;
pub(super) use state::Remount;
pub(super) use take_over::Takeover;
pub use take_over::take_over;
