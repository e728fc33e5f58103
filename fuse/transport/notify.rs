//! Notifications: messages that the file system sends to Linux unprompted, mostly cache invalidations.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use crate::abi::{self, notify};
use crate::device::write_reply;
use crate::protocol::init::Negotiated;
use crate::protocol::writer::Writer;

/// Sends notifications on a connection. It is cheap to clone, and safe to use after the connection has ended.
///
/// Do not use it while handling a request: Linux may wait for a lock that the request's caller holds.
#[derive(Clone, Debug)]
pub struct Notifier {
    device: Arc<OwnedFd>,
    expires: bool,
    prunes: bool,
    maps_direct_io: bool,
}

/// The minor protocol version that introduced `FUSE_NOTIFY_PRUNE` (Linux 6.18).
const PRUNE_MIN_MINOR: u32 = 45;

impl Notifier {
    pub(crate) fn new(device: Arc<OwnedFd>, negotiated: &Negotiated) -> Notifier {
        let expires = negotiated.flags & abi::init::HAS_EXPIRE_ONLY != 0;
        let maps_direct_io = negotiated.flags & abi::init::DIRECT_IO_ALLOW_MMAP != 0;
        Notifier { device, expires, prunes: negotiated.minor >= PRUNE_MIN_MINOR, maps_direct_io }
    }

    /// A notifier for a connection that another process serves. `expires` is what its [`Notifier::expires`] returned.
    pub fn from_device(device: OwnedFd, expires: bool) -> Notifier {
        Notifier { device: Arc::new(device), expires, prunes: false, maps_direct_io: false }
    }

    /// Duplicates the connection's descriptor, for [`Notifier::from_device`]. The connection stays up while it is open.
    pub fn clone_device(&self) -> io::Result<OwnedFd> {
        self.device.try_clone()
    }

    /// Whether Linux can expire an entry without dropping it.
    pub fn expires(&self) -> bool {
        self.expires
    }

    /// Whether a file that was opened for direct I/O can be mapped.
    pub fn maps_direct_io(&self) -> bool {
        self.maps_direct_io
    }

    /// Invalidates the attributes of `node`, and `len` bytes of its cached data from `offset` (0 means up to the end).
    /// Returns whether Linux has the inode cached.
    ///
    /// A negative `offset` keeps the data. That form is safe while handling a request, because Linux waits for no lock.
    pub fn inode_changed(&self, node: u64, offset: i64, len: i64) -> io::Result<bool> {
        let mut body = [0; 24];
        let encoded = Writer::new(&mut body).u64(node).u64(offset as u64).u64(len as u64).finish();
        self.send(notify::INVAL_INODE, body.get(..encoded.unwrap_or(0)).unwrap_or_default())
    }

    /// Invalidates the dentry `name` in `parent`.
    pub fn entry_changed(&self, parent: u64, name: &[u8]) -> io::Result<()> {
        self.entry(parent, name, 0).map(drop)
    }

    /// Expires the dentry `name` in `parent`, so that Linux revalidates it on its next use without detaching the open
    /// files below it. Before Linux 6.2, this invalidates the dentry instead.
    pub fn entry_expired(&self, parent: u64, name: &[u8]) -> io::Result<()> {
        self.entry(parent, name, if self.expires { abi::EXPIRE_ONLY } else { 0 }).map(drop)
    }

    fn entry(&self, parent: u64, name: &[u8], flags: u32) -> io::Result<bool> {
        let mut body = [0; 16 + 256];
        let mut out = Writer::new(&mut body);
        out.u64(parent).u32(name.len() as u32).u32(flags).bytes(name).zeros(1);
        let len = out.finish().ok_or(io::ErrorKind::InvalidInput)?;
        self.send(notify::INVAL_ENTRY, body.get(..len).unwrap_or_default())
    }

    /// Reports that `child`, named `name`, was removed from `parent`, so that inotify watches end.
    pub fn deleted(&self, parent: u64, child: u64, name: &[u8]) -> io::Result<()> {
        let mut body = [0; 24 + 256];
        let mut out = Writer::new(&mut body);
        out.u64(parent).u64(child).u32(name.len() as u32).u32(0).bytes(name).zeros(1);
        let len = out.finish().ok_or(io::ErrorKind::InvalidInput)?;
        self.send(notify::DELETE, body.get(..len).unwrap_or_default()).map(drop)
    }

    /// Asks Linux to evict an inode that no process is using. Returns `false` before Linux 6.18, which cannot do this.
    ///
    /// Unlike the dentry notifications, it takes no directory lock, which the caller of a pending request may hold. A
    /// thread that waits for such a lock cannot be killed, and keeps a killed daemon from exiting.
    pub fn prune(&self, node: u64) -> io::Result<bool> {
        if !self.prunes {
            return Ok(false);
        }
        let mut body = [0; 24];
        let encoded = Writer::new(&mut body).u32(1).u32(0).u64(0).u64(node).finish();
        self.send(notify::PRUNE, body.get(..encoded.unwrap_or(0)).unwrap_or_default()).map(|_| true)
    }

    /// Whether Linux supports [`Notifier::prune`].
    pub fn prunes(&self) -> bool {
        self.prunes
    }

    /// Replies to a request with EINTR while the handler is still working on it. The handler's own reply is then
    /// discarded. Requires [`Settings::answers_early`](crate::Settings::answers_early), and does not work over
    /// io_uring.
    pub fn interrupted(&self, unique: u64) -> io::Result<()> {
        write_reply(&self.device, unique, -libc::EINTR, &[])
    }

    /// Sends a notification. Returns `false`, not an error, if Linux does not have the inode or dentry cached.
    fn send(&self, code: i32, body: &[u8]) -> io::Result<bool> {
        match write_reply(&self.device, 0, code, body) {
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(false),
            sent => sent.map(|()| true),
        }
    }
}
