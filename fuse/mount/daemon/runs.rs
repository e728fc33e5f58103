//! Serves the views of runs, which their sandboxes have mounted.

use std::os::fd::OwnedFd;
use std::path::Path;

use nexus_control::Reply;
use nexus_errors::{CodedError, CodedResult, error};
use nexus_kernel::util::text::printable;
use rustix::fs::{FileType, fstat, makedev};

use super::mounts::Mounts;
use crate::adapter::Coherence;
use crate::mounting::{MountOptions, MountSpec};

/// The major and minor number of /dev/fuse.
const FUSE_DEVICE: (u32, u32) = (10, 229);

/// A run that has started.
pub(super) struct Run<'a> {
    pub agent: &'a str,
    pub generation: u64,
    /// The mount point that its view replaces.
    pub replaces: &'a Path,
    pub quota_bytes: Option<u64>,
}

/// Serves the view of a run on `device`, until its connection ends.
pub(super) fn serve(mounts: &Mounts, run: Run<'_>, device: Option<OwnedFd>) -> CodedResult<Reply> {
    let Run { agent, generation, replaces, quota_bytes } = run;
    let device =
        device.filter(is_fuse).ok_or_else(|| error!(Protocol, "the request needs a descriptor of /dev/fuse"))?;
    let replaced = mounts.find(Some(replaces))?;
    let options = MountOptions::parse(&replaced.options)?;
    if options.principal.is_some() {
        return Err(error!(InvalidInput, "{} is a view", printable(replaces))
            .hint("give paths in the volume's own mount, and --for"));
    }
    let principal = format!("agent:{agent}");
    let read_only = Some(replaced.fs.is_read_only());
    let options = MountOptions { principal: Some(principal.clone()), read_only, root_only: false, ..options };
    let spec = MountSpec { options, coherence: Coherence::Shared, ..MountSpec::new(agent, replaces) };
    let view = mounts.volume.service_manager().open_view(&principal, Some(generation))?.with_quota(quota_bytes);
    let run = mounts.set.serve_run(&spec, &view, device)?;
    let set = mounts.set.clone();
    let watched = run.clone();
    let close = view.closer();
    let watch = move || {
        if let Err(problem) = watched.session.wait() {
            tracing::error!("the view of a run has failed: {problem}");
        }
        close();
        set.remove_run(&watched);
    };
    let spawned = std::thread::Builder::new().name("run-watch".into()).spawn(watch);
    spawned.map(|_| Reply::Done).map_err(|error| {
        view.closer()();
        mounts.set.remove_run(&run);
        CodedError::from(error).context("cannot start a thread")
    })
}

fn is_fuse(device: &OwnedFd) -> bool {
    let number = makedev(FUSE_DEVICE.0, FUSE_DEVICE.1);
    fstat(device)
        .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::CharacterDevice && stat.st_rdev == number)
}
