//! Carries out a [`Plan`]: builds the sandbox's tree of mounts, and makes it the root.
//!
//! While the tree is built, the root is a scratch file system with the host's tree at `/old` and the new one at `/new`.

mod overlay;

use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use rustix::mount::{MountAttrFlags, MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags};

use crate::error::{Context, Error};
use crate::mount_table::file_type;
use crate::plan::{Plan, Step, is_unreachable};
use crate::{Bind, FuseMount, Sandbox, sys};

const OLD: &str = "/old";
const NEW: &str = "/new";
const EMPTY_FILE: &str = "/empty";
const FILES: &str = "/files";
const SAFE: MountFlags = MountFlags::NOSUID.union(MountFlags::NODEV);

/// Stops mounts from propagating to or from the host.
pub(crate) fn make_private() -> io::Result<()> {
    Ok(rustix::mount::mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?)
}

/// The mounts that [`build`] leaves detached.
pub(crate) struct Built {
    /// One for each of [`Plan::on_fuse`], to be [`attach`]ed.
    pub on_fuse: Vec<OwnedFd>,
    /// The directory of [`Sandbox::status`], writable.
    pub status_dir: Option<OwnedFd>,
}

/// Replaces the root, and the working directory, with the tree that `plan` describes.
pub(crate) fn build(plan: &Plan, sandbox: &Sandbox) -> Result<Built, Error> {
    let safe = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV;
    // First, because a program may be on a released mount. If an upgrade has just removed it, only its callers fail.
    let read_only = safe | MountAttrFlags::MOUNT_ATTR_RDONLY;
    let programs: Vec<_> = plan.programs.iter().map(|program| clone_tree(&program.source, read_only)).collect();
    for mount in &plan.released {
        // Mounts may be stacked.
        while rustix::mount::unmount(mount, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW).is_ok() {}
    }
    let umask = rustix::process::umask(Mode::from_raw_mode(0o022));
    enter_scratch_root().context("change the root directory")?;
    let mut empty_dirs = Vec::new();
    let mut overlays = overlay::Mounter::default();
    for (path, step) in &plan.steps {
        if overlays.handle(plan, path, step) {
            continue;
        }
        let storage = plan.storage_of(path);
        let step = storage.as_ref().unwrap_or(step);
        let target = under(NEW, path);
        let creates = path.parent().and_then(|parent| plan.step_at(parent)).is_some_and(Step::is_own_dir);
        if has_subject(step, &target, creates) {
            apply(step, &target, creates).context(format_args!("mount {}", path.display()))?;
            if let (Step::Private { .. }, Some(user)) = (step, &sandbox.user) {
                std::os::unix::fs::chown(&target, Some(user.uid), None)
                    .context(format_args!("change the owner of {}", path.display()))?;
            }
            if matches!(step, Step::EmptyDir | Step::PartOfFuse) {
                empty_dirs.push(open(&target).context(format_args!("open {}", path.display()))?);
            }
        }
    }
    for (tree, Bind { target, .. }) in programs.into_iter().zip(&plan.programs) {
        let Ok(tree) = tree else { continue };
        attach(&tree, &under(NEW, target)).context(format_args!("mount {}", target.display()))?;
    }
    if let Some(files) = &sandbox.files {
        (files.write)(&under(NEW, &files.dir)).map_err(Error::Confine)?;
    }
    let status_dir = sandbox.status.as_ref().and_then(|status| status.path.parent());
    let status_dir =
        status_dir.map(|dir| clone_tree(&under(NEW, dir), safe)).transpose().context("keep the status file")?;
    // Only now, because they hold the mount points of later steps.
    for dir in empty_dirs {
        sys::restrict_mount(dir, MountAttrFlags::MOUNT_ATTR_RDONLY, false).context("make a mount read-only")?;
    }
    rustix::process::umask(umask);
    let clone =
        |bind: &Bind| clone_tree(&under(OLD, &bind.source), safe).map_err(|error| Error::path(&bind.source, error));
    let on_fuse = plan.on_fuse.iter().map(clone).collect::<Result<_, _>>()?;
    enter_new_root().context("change the root directory").map(|()| Built { on_fuse, status_dir })
}

fn enter_scratch_root() -> io::Result<()> {
    // Any directory would do: pivot_root(2) takes the mount off it again.
    mount_tmpfs(Path::new("/dev"), 0o755)?;
    std::env::set_current_dir("/dev")?;
    for dir in [OLD, NEW] {
        fs::create_dir(under(".", Path::new(dir)))?;
    }
    rustix::process::pivot_root(".", under(".", Path::new(OLD)))?;
    File::create(EMPTY_FILE).map(drop)
}

fn enter_new_root() -> io::Result<()> {
    std::env::set_current_dir(NEW)?;
    // This stacks the scratch root on the new one, from where it is detached together with the host's tree.
    rustix::process::pivot_root(".", ".")?;
    rustix::mount::unmount(".", UnmountFlags::DETACH)?;
    std::env::set_current_dir("/")
}

fn under(root: &str, path: &Path) -> PathBuf {
    Path::new(root).components().chain(path.components().skip(1)).collect()
}

/// Whether the file that a step shows or hides exists. It may have been removed since the plan was made.
fn has_subject(step: &Step, target: &Path, creates: bool) -> bool {
    let exists = |path: &Path| !open(path).is_err_and(|error| is_unreachable(&error));
    match step {
        Step::Host { source, .. } => exists(&under(OLD, source)),
        Step::EmptyDir | Step::EmptyFile | Step::File(_) => creates || exists(target),
        _ => true,
    }
}

/// Carries out one step. `creates` tells that the mount point is in a directory of the sandbox, and does not exist yet.
fn apply(step: &Step, target: &Path, creates: bool) -> io::Result<()> {
    let prepare = |is_dir: bool| match (creates, is_dir) {
        (false, _) => Ok(()),
        (true, true) => fs::create_dir_all(target),
        (true, false) => create_parent(target).and_then(|()| File::create(target).map(drop)),
    };
    match step {
        Step::Host { source, writable } => {
            let (is_in_dev, source) = (source.starts_with("/dev"), under(OLD, source));
            let file_type = file_type(&source)?;
            let is_device = matches!(file_type, FileType::CharacterDevice | FileType::BlockDevice);
            let mut attributes = MountAttrFlags::MOUNT_ATTR_NOSUID;
            attributes.set(MountAttrFlags::MOUNT_ATTR_NODEV, !is_in_dev);
            // A device on a read-only mount can be written, but its owner cannot change its mode.
            attributes.set(MountAttrFlags::MOUNT_ATTR_RDONLY, !writable || is_device);
            prepare(file_type == FileType::Directory)?;
            bind(&source, target, attributes)
        }
        Step::EmptyFile => {
            prepare(false).and_then(|()| bind(Path::new(EMPTY_FILE), target, MountAttrFlags::MOUNT_ATTR_RDONLY))
        }
        Step::File(content) if creates => write_file(target, content),
        Step::File(content) => {
            let source = under(FILES, target);
            write_file(&source, content)?;
            fs::set_permissions(&source, fs::Permissions::from_mode(0o644))?;
            bind(&source, target, MountAttrFlags::MOUNT_ATTR_RDONLY)
        }
        Step::Private { mode } => prepare(true).and_then(|()| mount_tmpfs(target, *mode)),
        Step::EmptyDir | Step::PartOfFuse => prepare(true).and_then(|()| mount_tmpfs(target, 0o755)),
        Step::Dir | Step::Fuse => prepare(true),
        Step::Link(content) => create_parent(target).and_then(|()| std::os::unix::fs::symlink(content, target)),
        Step::Proc { writable } => {
            prepare(true)?;
            // Read-only as a whole: uid 0 needs no capability to write most of /proc/sys, or to change modes here.
            let mut flags = SAFE | MountFlags::NOEXEC;
            flags.set(MountFlags::RDONLY, !writable);
            match rustix::mount::mount("proc", target, "proc", flags, c"hidepid=ptraceable") {
                Err(Errno::PERM) => Err(io::Error::other(
                    "Linux refuses that while parts of it are covered. A container needs `--security-opt systempaths=unconfined`",
                )),
                result => Ok(result?),
            }
        }
        Step::Pts => {
            prepare(true)?;
            let flags = MountFlags::NOSUID | MountFlags::NOEXEC;
            Ok(rustix::mount::mount("devpts", target, "devpts", flags, c"newinstance,ptmxmode=0666,mode=0620")?)
        }
    }
}

fn write_file(path: &Path, content: &[u8]) -> io::Result<()> {
    create_parent(path)?;
    File::options().write(true).create_new(true).mode(0o600).open(path)?.write_all(content)
}

fn create_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)
}

/// Opens a path of the plan. It had no symbolic links, so one that is there now is an attempt to redirect a mount.
pub(crate) fn open(path: &Path) -> io::Result<OwnedFd> {
    Ok(rustix::fs::openat2(CWD, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::NO_SYMLINKS)?)
}

fn bind(source: &Path, target: &Path, attributes: MountAttrFlags) -> io::Result<()> {
    attach(&clone_tree(source, attributes)?, target)
}

fn clone_tree(source: &Path, attributes: MountAttrFlags) -> io::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_RECURSIVE
        | OpenTreeFlags::AT_EMPTY_PATH;
    let tree = rustix::mount::open_tree(open(source)?, "", flags)?;
    sys::restrict_mount(&tree, attributes, true).map(|()| tree)
}

/// Mounts a detached tree.
pub(crate) fn attach(tree: &OwnedFd, target: &Path) -> io::Result<()> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    Ok(rustix::mount::move_mount(tree, "", open(target)?, "", flags)?)
}

fn mount_tmpfs(target: &Path, mode: u32) -> io::Result<()> {
    open(target)?;
    Ok(rustix::mount::mount(
        crate::MOUNT_SOURCE,
        target,
        "tmpfs",
        SAFE,
        CString::new(format!("mode={mode:o}"))?.as_c_str(),
    )?)
}

/// Shows a directory of the FUSE mount at a further path. The server must be answering.
pub(crate) fn bind_part(fuse: &FuseMount, part: &Bind) -> io::Result<()> {
    let safe = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV;
    let tree = match clone_tree(&part.source, safe) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        tree => tree?,
    };
    if !fuse.target.starts_with(&part.target) {
        return attach(&tree, &part.target);
    }
    // The part covers the whole, which is therefore mounted again on top of it.
    let whole = clone_tree(&fuse.target, safe)?;
    attach(&tree, &part.target)?;
    attach(&whole, &fuse.target)
}

/// Opens the FUSE device. Linux mounts it only in the user namespace in which it was opened.
pub(crate) fn open_fuse_device() -> Result<OwnedFd, Error> {
    rustix::fs::open("/dev/fuse", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty()).map_err(|errno| {
        let advice = match errno {
            Errno::ACCESS => ". As root, `chmod 666 /dev/fuse` allows it",
            Errno::NOENT | Errno::PERM => ". A container needs `--device /dev/fuse`",
            _ => "",
        };
        Error::Confine(format!("failed to open /dev/fuse: {}{advice}", io::Error::from(errno)))
    })
}

/// Mounts `device`. Any access to the mount blocks until a server answers.
pub(crate) fn mount_fuse(fuse: &FuseMount, device: &OwnedFd, uid: u32, gid: u32) -> Result<(), Error> {
    let fd = device.as_raw_fd();
    let data = format!("fd={fd},rootmode=40000,user_id={uid},group_id={gid},default_permissions,allow_other");
    let mount = |data: CString| {
        Ok(rustix::mount::mount(fuse.source.as_str(), &fuse.target, fuse.fs_type.as_str(), SAFE, data.as_c_str())?)
    };
    let mounted: io::Result<()> = CString::new(data).map_err(io::Error::from).and_then(mount);
    mounted.context(format_args!("mount FUSE at {}", fuse.target.display()))
}
