//! [`Watches`]: finds the inodes of a mount that programs watch with inotify. Linux shows that only in /proc.

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The shortest time between two searches for new watchers.
const MIN_INTERVAL: Duration = Duration::from_millis(250);
/// After a search, the next one waits this many times as long as it took, up to `MAX_INTERVAL`.
const PAUSE_FACTOR: u32 = 30;
const MAX_INTERVAL: Duration = Duration::from_secs(3);

pub(crate) struct Watches {
    /// The mount's device number, as `fdinfo` prints it.
    device: String,
    /// The `fdinfo` files of the inotify instances that had a watch in the mount at the last search.
    instances: Vec<PathBuf>,
    next_search: Instant,
}

impl Watches {
    pub(super) fn new(major: u32, minor: u32) -> Watches {
        Watches {
            device: format!("sdev:{:x}", major << 20 | minor),
            instances: Vec::new(),
            next_search: Instant::now(),
        }
    }

    /// The watched inode numbers, or `None` if no watcher is known and it is too early to search again.
    pub(super) fn inodes(&mut self) -> Option<HashSet<u64>> {
        let start = Instant::now();
        let searches = start >= self.next_search;
        if searches {
            self.instances = all_instances();
            self.next_search = Instant::now() + (start.elapsed() * PAUSE_FACTOR).clamp(MIN_INTERVAL, MAX_INTERVAL);
        }
        let mut watched = HashSet::new();
        self.instances.retain(|instance| {
            let inodes = parse(&fs::read_to_string(instance).unwrap_or_default(), &self.device);
            watched.extend(&inodes);
            !inodes.is_empty()
        });
        (searches || !watched.is_empty()).then_some(watched)
    }
}

/// The `fdinfo` files of all inotify instances that this process may inspect.
fn all_instances() -> Vec<PathBuf> {
    let entries = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten();
    let is_process = |entry: &fs::DirEntry| entry.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit);
    let mut found = Vec::new();
    for process in entries(Path::new("/proc")).filter(is_process).map(|entry| entry.path()) {
        let is_inotify =
            |fd: &fs::DirEntry| fs::read_link(fd.path()).is_ok_and(|to| to == Path::new("anon_inode:inotify"));
        let instances = entries(&process.join("fd")).filter(is_inotify);
        found.extend(instances.map(|fd| process.join("fdinfo").join(fd.file_name())));
    }
    found
}

fn parse(fdinfo: &str, device: &str) -> Vec<u64> {
    let inode = |line: &str| {
        let mut words = line.strip_prefix("inotify ")?.split(' ').skip(1);
        let ino = u64::from_str_radix(words.next()?.strip_prefix("ino:")?, 16).ok()?;
        (words.next()? == device).then_some(ino)
    };
    fdinfo.lines().filter_map(inode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_watches_of_the_device_count() {
        let info = "pos:\t0\nino:\t1057\ninotify wd:2 ino:1f sdev:2d mask:3ce\ninotify wd:1 ino:7 sdev:800001 mask:2\n";
        assert_eq!(parse(info, &Watches::new(0, 45).device), [31]);
    }
}
