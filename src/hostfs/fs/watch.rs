//! [`Watch`]: learns through inotify which names the host changes.

use std::collections::HashSet;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use bytes::Bytes;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::OFlags;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};

use crate::disk::Root;

/// The file systems that no other machine or mount can change: ext4, XFS, Btrfs, tmpfs, F2FS, ZFS, bcachefs and overlayfs.
const LOCAL_FILE_SYSTEMS: [u32; 8] =
    [0xEF53, 0x5846_5342, 0x9123_683E, 0x0102_1994, 0xF2F5_2010, 0x2FC1_2FC1, 0xCA45_1A4E, 0x794C_7630];
/// A run takes at most this share of the user's watches, which editors need too.
const SHARE_OF_WATCHES: usize = 8;
/// How long further events may collect after the first.
const DELAY: Duration = Duration::from_millis(5);

pub struct Watch {
    inotify: OwnedFd,
    pub limit: usize,
}

/// The changes of a moment.
#[derive(Default)]
pub struct Events {
    /// Each watch with a name in its directory. The empty name stands for the directory itself.
    pub names: HashSet<(i32, Bytes)>,
    /// Linux has dropped some.
    pub is_incomplete: bool,
}

impl Watch {
    /// Returns `None` if inotify is used up, or would miss changes of this directory.
    pub fn new(host: &Root) -> Option<Watch> {
        for top in host.tops() {
            let kind = rustix::fs::fstatfs(host.directory(top, OFlags::PATH).ok()?).ok()?.f_type as u32;
            if !LOCAL_FILE_SYSTEMS.contains(&kind) {
                return None;
            }
        }
        let limit: usize =
            std::fs::read_to_string("/proc/sys/fs/inotify/max_user_watches").ok()?.trim().parse().ok()?;
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok()?;
        Some(Watch { inotify, limit: limit / SHARE_OF_WATCHES })
    }

    pub fn add(&self, host: &Root, path: &[u8]) -> Option<i32> {
        let dir = host.directory(path, OFlags::PATH).ok()?;
        let changes = WatchFlags::MODIFY | WatchFlags::ATTRIB | WatchFlags::CLOSE_WRITE;
        let names = WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE;
        inotify::add_watch(
            &self.inotify,
            format!("/proc/self/fd/{}", dir.as_raw_fd()),
            changes | names | WatchFlags::EXCL_UNLINK,
        )
        .ok()
    }

    pub fn remove(&self, watch: i32) {
        let _ = inotify::remove_watch(&self.inotify, watch);
    }

    /// Waits up to `timeout` for events.
    pub fn wait(&self, timeout: Duration) {
        let timeout = Timespec::try_from(timeout).ok();
        if poll(&mut [PollFd::new(&self.inotify, PollFlags::IN)], timeout.as_ref()).is_ok_and(|ready| ready > 0) {
            std::thread::sleep(DELAY);
        }
    }

    /// Takes the events that are waiting.
    pub fn take(&self) -> Events {
        let mut buffer = [MaybeUninit::uninit(); 16 << 10];
        let mut reader = inotify::Reader::new(&self.inotify, &mut buffer);
        let mut events = Events::default();
        // The bound keeps a busy host from holding the reader here.
        for _ in 0..1 << 16 {
            let Ok(event) = reader.next() else { break };
            events.is_incomplete |= event.events().contains(ReadFlags::QUEUE_OVERFLOW);
            let name = event.file_name().map_or(&b""[..], |name| name.to_bytes());
            events.names.insert((event.wd(), Bytes::copy_from_slice(name)));
        }
        events
    }
}
