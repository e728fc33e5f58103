//! Temporary directories and loop-mounted disk images, removed on drop.

use std::fs;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::mount::UnmountFlags;

use crate::failure::{Check, During, fail};
use crate::tool::Tool;

static NEXT: AtomicU32 = AtomicU32::new(0);

/// A temporary directory that all users can enter. It is removed with its content on drop.
pub struct Scratch(PathBuf);

impl Scratch {
    /// Creates a directory in `parent`.
    pub fn new(parent: &Path, name: &str) -> Check<Scratch> {
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = parent.join(format!("{name}.{}.{number}", std::process::id()));
        fs::create_dir(&path).during(format!("cannot create {}", path.display()))?;
        let scratch = Scratch(path);
        fs::set_permissions(&scratch.0, fs::Permissions::from_mode(0o755))?;
        Ok(scratch)
    }

    /// The directory's path.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Creates a subdirectory that all users can enter.
    pub fn subdir(&self, name: &str) -> Check<PathBuf> {
        let path = self.0.join(name);
        fs::create_dir(&path)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
        Ok(path)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            eprintln!("cannot remove {}: {error}", self.0.display());
        }
    }
}

/// The file system of a disk image.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ImageKind {
    /// ext4.
    Ext4,
    /// XFS.
    Xfs,
}

impl ImageKind {
    /// The type name for mount(8).
    pub fn name(self) -> &'static str {
        match self {
            ImageKind::Ext4 => "ext4",
            ImageKind::Xfs => "xfs",
        }
    }
}

/// A mounted disk image, unmounted on drop. Its file is removed with the scratch directory.
pub struct Image {
    file: PathBuf,
    point: PathBuf,
    kind: ImageKind,
}

impl Image {
    /// Creates an image of `megabytes` MiB in `scratch` and mounts it there.
    pub fn new(scratch: &Scratch, kind: ImageKind, megabytes: u64) -> Check<Image> {
        let file = scratch.path().join("image");
        fs::File::create(&file)?.set_len(megabytes << 20)?;
        let make = match kind {
            ImageKind::Ext4 => Tool::new("mkfs.ext4").args(["-q", "-F"]),
            ImageKind::Xfs => Tool::new("mkfs.xfs").args(["-q", "-f"]),
        };
        make.arg(&file).ok()?;
        let image = Image { file, point: scratch.subdir("disk")?, kind };
        image.mount()?;
        Ok(image)
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        &self.point
    }

    /// Shuts the file system down as if its disk had lost power: unflushed journal entries are lost, and every later
    /// operation fails.
    ///
    /// xfs_io(8) is not used because it calls statfs on every mount, and would hang on one whose daemon is suspended.
    #[expect(unsafe_code, reason = "neither rustix nor nix has a safe wrapper for this ioctl")]
    pub fn cut_power(&self) -> Check {
        /// `XFS_IOC_GOINGDOWN`. ext4's `EXT4_IOC_SHUTDOWN` has the same number.
        const SHUTDOWN: libc::Ioctl = 0x8004_587d;
        /// Shut down without flushing the journal.
        const NO_LOG_FLUSH: u32 = 2;
        let point = fs::File::open(&self.point)?;
        // SAFETY: the ioctl only reads the `u32` behind the pointer, and does not retain it.
        match unsafe { libc::ioctl(point.as_raw_fd(), SHUTDOWN, &NO_LOG_FLUSH) } {
            0 => Ok(()),
            _ => Err(std::io::Error::last_os_error()).during("shutting down the image's file system"),
        }
    }

    /// Remounts the image after [`Image::cut_power`], which replays its journal.
    pub fn restore_power(&self) -> Check {
        rustix::mount::unmount(&self.point, UnmountFlags::empty()).during("cannot unmount the image")?;
        self.mount()
    }

    fn mount(&self) -> Check {
        Tool::new("mount").args(["-t", self.kind.name(), "-o", "loop"]).arg(&self.file).arg(&self.point).ok()?;
        match fs::set_permissions(&self.point, fs::Permissions::from_mode(0o755)) {
            Ok(()) => Ok(()),
            Err(error) => fail!("the image is not usable: {error}"),
        }
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        if let Err(error) = rustix::mount::unmount(&self.point, UnmountFlags::empty()) {
            eprintln!("cannot unmount {}: {error}; detaching it", self.point.display());
            let _ = rustix::mount::unmount(&self.point, UnmountFlags::DETACH);
        }
    }
}
