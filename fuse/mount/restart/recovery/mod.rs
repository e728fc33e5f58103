//! How the mounts of a supervised daemon come back after a crash. `docs/internals/restart.md` has the reasons.
//!
//! The daemon's standard input is a socket to its supervisor. Through it, the daemon first receives the mounts of the one
//! that crashed, and then reports its own. Where a dead mount cannot be replaced in one step, the supervisor also holds a
//! descriptor of the mount's connection, so that this never dies and the next daemon can go on serving it.

pub(crate) mod ledger;

use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;

use nexus_fuse_transport::SavedSession;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags};
use serde::{Deserialize, Serialize};

use nexus_control::{RawPath, socket};
use nexus_server::mountinfo::Entry;

/// The largest message. It has a path of up to 4 KiB, and mount options.
const MAX_MESSAGE_BYTES: usize = 128 << 10;

/// What a mount shows.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Shown {
    Volume,
    /// The view of this principal.
    View(String),
    /// The branch of this name.
    Branch(String),
}

/// All that is needed to make a mount again. Zones and buckets have none, because the volume knows them.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct MountRecord {
    pub target: RawPath,
    pub device: (u32, u32),
    pub source: String,
    /// With those of later remounts at the end.
    pub options: String,
    pub shown: Shown,
    /// Present if a descriptor of the connection goes with the record.
    pub session: Option<SavedSession>,
}

impl MountRecord {
    /// Its entry in the mount table, if it is still there. Bind mounts of it come later in the table.
    pub(crate) fn find_in<'a>(&self, table: &'a [Entry]) -> Option<&'a Entry> {
        table
            .iter()
            .find(|entry| entry.is_ours_or_remote() && entry.device == self.device && entry.source == self.source)
    }

    /// Whether its mount point is inside another mount. It is detached when that is replaced.
    pub(crate) fn is_inside(&self, outer: &MountRecord) -> bool {
        self.target != outer.target && self.target.0.starts_with(&outer.target.0)
    }
}

/// The messages fall under [`super::VERSION`]. One that is not understood is skipped.
#[derive(Serialize, Deserialize)]
pub(crate) enum Message {
    /// The daemon's first message, which asks for the mounts of the one before it.
    Hello,
    Mounted(MountRecord),
    Remounted {
        device: (u32, u32),
        options: String,
    },
    Unmounted {
        device: (u32, u32),
    },
    /// From the supervisor: those were all mounts. From the daemon: it has brought back all that it could.
    Done,
}

pub(crate) fn send(socket: &UnixStream, message: &Message, connection: Option<&OwnedFd>) -> io::Result<()> {
    socket::send(socket, &serde_json::to_vec(message)?, connection.map(AsFd::as_fd))
}

/// Receives a message and its descriptor. Returns `None` once the other side is gone.
pub(crate) fn receive(socket: &UnixStream) -> Option<(Message, Option<OwnedFd>)> {
    let mut bytes = vec![0; MAX_MESSAGE_BYTES];
    loop {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut parts = [IoSliceMut::new(&mut bytes)];
        let len = match rustix::net::recvmsg(socket, &mut parts, &mut control, RecvFlags::CMSG_CLOEXEC) {
            // A peer that dies with unread messages causes one such error, before those that it has sent.
            Err(rustix::io::Errno::INTR | rustix::io::Errno::CONNRESET) => continue,
            received => received.ok().map(|received| received.bytes).filter(|len| *len > 0)?,
        };
        let connection = control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
            _ => None,
        });
        if let Ok(message) = serde_json::from_slice(bytes.get(..len)?) {
            return Some((message, connection));
        }
    }
}
