//! Asks Linux which files programs have open. On the plain mount, opens and locks do not reach the daemon.
//!
//! Nothing here calls into a mount. The daemon sees the descriptors of the processes that it may inspect, from Linux
//! 5.14 on, and the locks of all processes in its pid namespace.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::fs;
use std::path::Path;

use nexus_mountinfo::MountInfo;
use rustix::fs::OFlags;

/// A file as stat(2) identifies it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct OpenFile {
    /// The major and minor device number.
    pub device: (u32, u32),
    pub inode: u64,
}

/// Returns the files that are known to be open, on any file system.
pub(crate) fn all() -> HashSet<OpenFile> {
    let mut found: HashSet<_> = read(Path::new("/proc/locks")).lines().filter_map(parse_lock).collect();
    found.extend(of_descriptors(|_| true));
    found
}

/// Returns the files that are known to be open for writing, on any file system.
pub(super) fn for_writing() -> HashSet<OpenFile> {
    of_descriptors(|flags| flags.intersects(OFlags::WRONLY | OFlags::RDWR))
}

fn of_descriptors(is_chosen: impl Fn(OFlags) -> bool) -> HashSet<OpenFile> {
    let mut found = HashSet::new();
    // Mount ids are unique across namespaces.
    let mut devices = HashMap::new();
    for process in list(Path::new("/proc")) {
        let Ok(pid) = process.file_name().to_string_lossy().parse::<u32>() else { continue };
        for descriptor in list(&process.path().join("fdinfo")) {
            let info = read(&descriptor.path());
            let flags = info.lines().find_map(|line| u32::from_str_radix(line.strip_prefix("flags:")?.trim(), 8).ok());
            if !is_chosen(OFlags::from_bits_retain(flags.unwrap_or(0))) {
                continue;
            }
            let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok());
            let Some((mount, inode)) = field("mnt_id:").zip(field("ino:")) else { continue };
            if let Entry::Vacant(unknown) = devices.entry(mount) {
                // Pipes and sockets are on mounts that no table lists.
                unknown.insert(None);
                let table = MountInfo::of_process(pid).unwrap_or_default();
                devices.extend(table.mounts.iter().map(|listed| (listed.id, Some(listed.device))));
            }
            found.extend(devices.get(&mount).copied().flatten().map(|device| OpenFile { device, inode }));
        }
    }
    found
}

/// A process may exit at any time, or belong to another user, so errors are expected.
fn read(path: &Path) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}

fn list(dir: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}

/// Parses a line of /proc/locks, whose file is `MAJOR:MINOR:INODE` with the device in hexadecimal.
fn parse_lock(line: &str) -> Option<OpenFile> {
    line.split_whitespace().find_map(|word| {
        let (major, rest) = word.split_once(':')?;
        let (minor, inode) = rest.split_once(':')?;
        let device = (u32::from_str_radix(major, 16).ok()?, u32::from_str_radix(minor, 16).ok()?);
        Some(OpenFile { device, inode: inode.parse().ok()? })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_device_of_a_lock_is_hexadecimal() {
        let line = "3: POSIX  ADVISORY  READ 4711 00:2f:1234 1073741826 1073742335";
        assert_eq!(parse_lock(line), Some(OpenFile { device: (0, 47), inode: 1234 }));
    }
}
