//! Mounting with mount(2), as root.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use rustix::mount::{MountFlags, UnmountFlags};

use super::device;
use super::error::MountError;
use super::options::MountOptions;

/// Mounts a new connection on `target`, and returns its device.
pub fn mount(fs_type: &str, source: &str, target: &Path, options: &MountOptions) -> Result<OwnedFd, MountError> {
    let device = device::open()?;
    let refused = |error| MountError::Refused { target: target.to_owned(), error };
    let data = CString::new(data(device.as_raw_fd(), options)).map_err(|error| refused(error.into()))?;
    let flags = options.flags(MountFlags::empty());
    rustix::mount::mount(source, target, fs_type, flags, data.as_c_str())
        .map_err(|errno| refused(io::Error::from(errno)))?;
    Ok(device)
}

/// Builds the `data` argument of mount(2): the FUSE-specific options.
fn data(fd: i32, options: &MountOptions) -> String {
    let uid = rustix::process::geteuid().as_raw();
    let gid = rustix::process::getegid().as_raw();
    let mut data = format!("fd={fd},rootmode=40000,user_id={uid},group_id={gid}");
    if !options.root_only {
        data.push_str(",default_permissions");
    }
    if options.lets_others_in(true) {
        data.push_str(",allow_other");
    }
    if let Some(bytes) = options.max_read {
        data.push_str(&format!(",max_read={bytes}"));
    }
    // Linux rejects labels without SELinux, and mount(8) omits them too.
    if Path::new("/sys/fs/selinux/enforce").exists() {
        data.extend(options.contexts.iter().map(|context| format!(",{context}")));
    }
    data
}

/// Unmounts `target`. With `lazy`, it is detached now and released once it is unused.
pub fn unmount(target: &Path, lazy: bool) -> io::Result<()> {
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
