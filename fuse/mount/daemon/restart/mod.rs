//! Runs the daemons that replace another: after `nexus-fuse restart`, and after a crash.

mod supervise;

pub use self::supervise::supervise;
pub(crate) use self::supervise::{Daemons, keep_running};
pub use super::handover::{RestartRequest, take_over};
pub(crate) use super::mounts::recover::check_still_wanted;
