//! Runs the daemons that replace another: after `nexus-fuse restart`, and after a crash.

mod supervise;

pub use self::supervise::supervise;
pub(crate) use self::supervise::{Daemons, keep_running};
pub(crate) use super::events::RestartRequest;
use super::failure::Failure;
use super::handover::Takeover;
pub(crate) use super::mounts::recover::check_still_wanted;
use super::plan::Plan;
use super::serving::serve_opened;

/// Runs a daemon on the connections of the previous one.
pub fn take_over(mut plan: Plan) -> Result<(), Failure> {
    let _ = rustix::thread::set_name(c"nexus-fuse");
    let (takeover, opened) = Takeover::begin(&mut plan)?;
    serve_opened(&plan, opened, Some(takeover), &mut |_, _| ())
}
