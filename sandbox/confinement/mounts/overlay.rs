//! Mounts directories of the host copy-on-write, with overlayfs.

use std::ffi::CString;
use std::fs::{self, Permissions};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use rustix::fs::Mode;

use super::{NEW, OLD, SAFE, open, under};
use crate::Overlay;
use crate::plan::{Plan, Step};

/// Where the scratch root holds the layers that cannot be on disk.
const IN_MEMORY: &str = "/layers";

/// Mounts the overlays of a plan, and reports each kind of fallback once.
#[derive(Default)]
pub(crate) struct Mounter {
    in_memory: usize,
    read_only: usize,
}

impl Mounter {
    /// Deals with a step at or beneath an overlay. Returns false if the step is still to be applied as usual.
    pub(super) fn handle(&mut self, plan: &Plan, path: &Path, step: &Step) -> bool {
        let target = under(NEW, path);
        if let Some(layer) = plan.layer_at(path) {
            if let Err(error) = make_dir(&target) {
                eprintln!("nexus-fuse: cannot show {path:?}: {error}. Remove what an earlier run has put in its way");
                return true;
            }
            return self.mount_or_report(path, layer);
        }
        if !path.ancestors().any(|dir| plan.layer_at(dir).is_some())
            || path.parent().and_then(|dir| plan.step_at(dir)).is_some_and(Step::is_own_dir)
        {
            return false;
        }
        if matches!(step, Step::Host { source, .. } if under(OLD, source).is_dir()) {
            return make_dir(&target).is_err();
        }
        // If the layer has removed or replaced the mount point, the host's file is not there to be shown or hidden.
        let is_gone =
            |error: io::Error| matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR | libc::ELOOP));
        open(&target).is_err_and(is_gone)
    }

    fn mount_or_report(&mut self, dir: &Path, layer: &Path) -> bool {
        let Err(error) = mount(dir, &under(OLD, layer)) else { return true };
        // NFS and overlayfs itself cannot hold a layer.
        if mount(dir, &under(IN_MEMORY, layer)).is_ok() {
            if self.in_memory == 0 {
                eprintln!(
                    "nexus-fuse: changes to toolchains such as {dir:?} end with this run, because overlayfs cannot \
                     store them in {layer:?}: {error}. Set XDG_CACHE_HOME to a folder on a local disk to keep them"
                );
            }
            self.in_memory += 1;
            return true;
        }
        if self.read_only == 0 {
            eprintln!(
                "nexus-fuse: toolchains such as {dir:?} are read-only, because overlayfs cannot be mounted: {error}. \
                 Install packages outside the run, or in the project"
            );
        }
        self.read_only += 1;
        false
    }
}

fn mount(dir: &Path, layer: &Path) -> io::Result<()> {
    let work_dir = layer.join("work");
    // A volatile mount leaves a mark here that refuses the next one.
    if open(&work_dir).is_ok() {
        fs::remove_dir_all(&work_dir)?;
    }
    let lower = open(&under(OLD, dir))?;
    let upper = make_dir(&layer.join(Overlay::UPPER))?;
    let work = make_dir(&work_dir)?;
    let target = open(&under(NEW, dir))?;
    // Descriptors need no escaping, and cannot be redirected.
    let path = |fd: &OwnedFd| format!("{OLD}/proc/self/fd/{}", fd.as_raw_fd());
    // `userxattr` also turns redirects off, so that no directory can be renamed away from a mask in it. Without
    // `volatile`, the end of each run would wait for a sync of the layer's whole file system.
    let options =
        format!("lowerdir={},upperdir={},workdir={},userxattr,volatile", path(&lower), path(&upper), path(&work));
    let result =
        rustix::mount::mount(crate::MOUNT_SOURCE, path(&target), "overlay", SAFE, CString::new(options)?.as_c_str());
    // Linux creates these with mode 0, which would stop the owner's `du` and `rm -r`.
    for name in ["work", "work/incompat", "work/incompat/volatile", "work/incompat/volatile/dirty"] {
        let _ = fs::set_permissions(work_dir.join(name), Permissions::from_mode(0o700));
    }
    Ok(result?)
}

/// Opens a directory, which is created with its parents if it is missing. It follows no link that a command has left.
fn make_dir(path: &Path) -> io::Result<OwnedFd> {
    if open(path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
        && let (Some(parent), Some(name)) = (path.parent(), path.file_name())
    {
        match rustix::fs::mkdirat(make_dir(parent)?, name, Mode::from_raw_mode(0o755)) {
            Ok(()) | Err(rustix::io::Errno::EXIST) => {}
            Err(error) => return Err(error.into()),
        }
    }
    open(&path.join("."))
}
