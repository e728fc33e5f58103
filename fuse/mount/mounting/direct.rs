//! Mounting with mount(2), as root.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use rustix::fs::CWD;
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags, MoveMountFlags, UnmountFlags};

use super::device;
use super::error::MountError;
use super::options::MountOptions;

/// The flags of mount(2) that belong to the file system, and their names for fsconfig(2).
const SUPERBLOCK_FLAGS: [(MountFlags, &str); 3] =
    [(MountFlags::RDONLY, "ro"), (MountFlags::SYNCHRONOUS, "sync"), (MountFlags::DIRSYNC, "dirsync")];

/// The flags of mount(2) that belong to the mount, and their counterparts for fsmount(2).
const MOUNT_ATTRIBUTES: [(MountFlags, MountAttrFlags); 8] = [
    (MountFlags::RDONLY, MountAttrFlags::MOUNT_ATTR_RDONLY),
    (MountFlags::NOSUID, MountAttrFlags::MOUNT_ATTR_NOSUID),
    (MountFlags::NODEV, MountAttrFlags::MOUNT_ATTR_NODEV),
    (MountFlags::NOEXEC, MountAttrFlags::MOUNT_ATTR_NOEXEC),
    (MountFlags::NOATIME, MountAttrFlags::MOUNT_ATTR_NOATIME),
    (MountFlags::STRICTATIME, MountAttrFlags::MOUNT_ATTR_STRICTATIME),
    (MountFlags::NODIRATIME, MountAttrFlags::MOUNT_ATTR_NODIRATIME),
    (MountFlags::NOSYMFOLLOW, MountAttrFlags::MOUNT_ATTR_NOSYMFOLLOW),
];

/// Mounts a new connection on `target`, and returns its device.
pub(super) fn mount(fs_type: &str, source: &str, target: &Path, options: &MountOptions) -> Result<OwnedFd, MountError> {
    let device = device::open()?;
    let refused = |error| MountError::Refused { target: target.to_owned(), error };
    let data = CString::new(data(device.as_raw_fd(), options)).map_err(|error| refused(error.into()))?;
    let flags = options.flags(MountFlags::empty());
    rustix::mount::mount(source, target, fs_type, flags, data.as_c_str())
        .map_err(|errno| refused(io::Error::from(errno)))?;
    Ok(device)
}

/// Whether this process can put a mount beneath another. That takes root and Linux 6.5.
pub(crate) fn can_mount_beneath() -> bool {
    // Linux checks the caller's rights and the flags before it looks at the paths.
    rustix::mount::move_mount(CWD, "", CWD, "", MoveMountFlags::MOVE_MOUNT_BENEATH) == Err(rustix::io::Errno::NOENT)
}

/// Mounts a new connection beneath the mount on `target`, and returns its device. It appears when that is detached.
pub(super) fn mount_beneath(fs_type: &str, source: &str, target: &Path, options: &MountOptions) -> io::Result<OwnedFd> {
    let device = device::open().map_err(io::Error::other)?;
    let context = rustix::mount::fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
    let flags = options.flags(MountFlags::empty());
    let mut words = vec![format!("source={source}"), format!("subtype={}", fs_type.trim_start_matches("fuse."))];
    words.extend(data_words(device.as_raw_fd(), options).iter().map(|word| word.replace('"', "")));
    words.extend(SUPERBLOCK_FLAGS.iter().filter(|(flag, _)| flags.contains(*flag)).map(|(_, word)| (*word).to_owned()));
    for word in &words {
        match word.split_once('=') {
            Some((key, value)) => rustix::mount::fsconfig_set_string(&context, key, value)?,
            None => rustix::mount::fsconfig_set_flag(&context, word.as_str())?,
        }
    }
    rustix::mount::fsconfig_create(&context)?;
    let attributes = MOUNT_ATTRIBUTES.iter().filter(|(flag, _)| flags.contains(*flag)).map(|(_, attribute)| *attribute);
    let mount = rustix::mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes.collect())?;
    let how = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_BENEATH;
    rustix::mount::move_mount(&mount, "", CWD, target, how)?;
    Ok(device)
}

/// Builds the `data` argument of mount(2).
fn data(fd: i32, options: &MountOptions) -> String {
    data_words(fd, options).join(",")
}

/// The FUSE-specific options.
fn data_words(fd: i32, options: &MountOptions) -> Vec<String> {
    let uid = rustix::process::geteuid().as_raw();
    let gid = rustix::process::getegid().as_raw();
    let mut data =
        vec![format!("fd={fd}"), "rootmode=40000".to_owned(), format!("user_id={uid}"), format!("group_id={gid}")];
    if !options.root_only {
        data.push("default_permissions".to_owned());
    }
    if options.lets_others_in(true) {
        data.push("allow_other".to_owned());
    }
    if let Some(bytes) = options.max_read {
        data.push(format!("max_read={bytes}"));
    }
    // Linux rejects labels without SELinux, and mount(8) omits them too.
    if Path::new("/sys/fs/selinux/enforce").exists() {
        data.extend(options.contexts.iter().cloned());
    }
    data
}

/// Unmounts `target`. With `lazy`, it is detached now and released once it is unused.
pub(super) fn unmount(target: &Path, lazy: bool) -> io::Result<()> {
    let how = if lazy { UnmountFlags::DETACH } else { UnmountFlags::empty() };
    Ok(rustix::mount::unmount(target, how | UnmountFlags::NOFOLLOW)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_mounts_default_to_allow_other_and_default_permissions() {
        let plain = data(7, &MountOptions::default());
        assert!(plain.starts_with("fd=7,rootmode=40000,user_id="));
        assert!(plain.ends_with(",default_permissions,allow_other"));
        let root_only = data(7, &MountOptions::parse("root_only").unwrap());
        assert!(!root_only.contains("default_permissions") && !root_only.contains("allow_other"), "{root_only}");
        let read = data(7, &MountOptions::parse("max_read=64K").unwrap());
        assert!(read.ends_with(",max_read=65536"));
    }
}
