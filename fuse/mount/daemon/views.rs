//! Mounts the views of users and agents, and serves those of runs.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

use nexus::Volume;
use nexus_kernel::util::text::printable;
use rustix::fs::{FileType, fstat, makedev};

use super::mounts::Mounts;
use crate::adapter::Coherence;
use crate::mounting::{MountOptions, MountSpec};
use nexus_control::Reply;

/// The major and minor number of /dev/fuse.
const FUSE_DEVICE: (u32, u32) = (10, 229);

/// Mounts the view of a user or agent.
pub(super) fn mount(
    volume: &Volume,
    mounts: &Arc<Mounts>,
    (target, source, options): (&Path, &str, &str),
    principal: &str,
) -> Result<Reply, String> {
    let view = volume.service_manager().open_view(principal, None).map_err(|error| error.to_string())?;
    mounts.add(target, source, options, Some(&view)).map(|point| Reply::Text { text: point.display().to_string() })
}

/// Serves the view of a run in place of the mount at `replaces`, until its connection ends.
pub(super) fn serve_run(
    volume: &Volume,
    mounts: &Mounts,
    (agent, generation): (&str, u64),
    replaces: &Path,
    quota_bytes: Option<u64>,
    device: Option<OwnedFd>,
) -> Result<Reply, String> {
    let device = device.filter(is_fuse).ok_or("the request needs a descriptor of /dev/fuse")?;
    let replaced = mounts.find(Some(replaces))?;
    let options = MountOptions::parse(&replaced.options).map_err(|error| error.to_string())?;
    if options.principal.is_some() {
        return Err(format!("{} is a view: give paths in the volume's own mount, and --for", printable(replaces)));
    }
    let (principal, read_only) = (format!("agent:{agent}"), Some(replaced.fs.is_read_only()));
    let options = MountOptions { principal: Some(principal.clone()), read_only, root_only: false, ..options };
    let spec = MountSpec { options, coherence: Coherence::Shared, ..MountSpec::new(agent, replaces) };
    let view = volume.service_manager().open_view(&principal, Some(generation));
    let view = view.map_err(|error| error.to_string())?.with_quota(quota_bytes);
    let run = mounts.set.serve_run(&spec, &view, device).map_err(|error| error.to_string())?;
    let (set, watched, close) = (mounts.set.clone(), run.clone(), view.closer());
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
        format!("cannot start a thread: {error}")
    })
}

fn is_fuse(device: &OwnedFd) -> bool {
    let number = makedev(FUSE_DEVICE.0, FUSE_DEVICE.1);
    fstat(device)
        .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::CharacterDevice && stat.st_rdev == number)
}
