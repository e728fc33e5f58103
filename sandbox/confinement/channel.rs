//! The messages between init and the supervisor, or a client of a detached sandbox.

use std::ffi::OsString;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Instant;

use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, SocketFlags, SocketType,
};
use serde::{Deserialize, Serialize};

use crate::Error;

/// Enough for an error that names a path of the greatest length, with every byte escaped.
const MAX_MESSAGE_BYTES: usize = 64 << 10;
const MAX_FDS: usize = 4;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Message {
    /// From init, with the FUSE device: serve it, then send `Continue`.
    Serve,
    /// From init, perhaps with what the relay learns of denied packets from: start the relay, then send `Continue`.
    Network,
    /// From init, with the home directory if there is one: the sandbox is complete. Take over the signals, then send `Continue`.
    Ready,
    /// From init, with a writable mount of the status file's directory.
    StatusDir,
    /// From init, with its /proc/self/net.
    NetworkTables,
    /// From init, with a file that is mounted by itself at this path.
    Followed { path: OsString, grant: Grant },
    /// From init, after those, with its mount namespace, and its user namespace if it has one.
    Namespaces,
    /// From init, with its /proc.
    Processes,
    /// From init, with the listener for the calls that change directories, and the device of the FUSE mount.
    StoppedCalls { view_device: u64 },
    /// From init, instead of that: why there is no listener.
    NoStoppedCalls(String),
    /// From init: the command will not start.
    Failed(Error),
    /// From init: this signal has stopped the command. Suspend the job, then send `Resumed`.
    Stopped(i32),
    /// From the supervisor.
    Continue,
    /// From the supervisor: its process group runs again.
    Resumed,
    /// From the supervisor: it has received this signal.
    Signal(i32),
    /// From the relay: send a socket of this family and type with `Continue`.
    Socket { family: u16, kind: u32 },
    /// From a client, with a file that holds an [`Exec`](crate::Exec), and with those of its standard streams that are
    /// no terminal.
    Exec { is_terminal: [bool; 3], rows: u16, columns: u16 },
    /// To a client, with the master of its command's terminal if that has one.
    Started,
    /// To a client: its command has ended with this status.
    Exited(u8),
    /// From a client: end the sandbox.
    Stop,
}

/// What the command may do with a file that is granted by itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Grant {
    Read,
    Write,
    /// Landlock's right belongs to the first inode. Only one for the directory would cover the next, and that would also
    /// open the named pipes there.
    WriteFirstFile,
}

/// One end of a connection.
pub(crate) struct Channel(pub OwnedFd);

impl Channel {
    pub(crate) fn pair() -> io::Result<(Channel, Channel)> {
        let (a, b) = rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        Ok((Channel(a), Channel(b)))
    }

    /// Sends a message, and descriptors with it. A peer that has ended is no error: the next `receive` reports it.
    pub(crate) fn send(&self, message: &Message, fds: &[BorrowedFd<'_>]) -> io::Result<()> {
        let bytes = serde_json::to_vec(message)?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_FDS))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if !fds.is_empty() {
            control.push(SendAncillaryMessage::ScmRights(fds));
        }
        match retry_on_intr(|| rustix::net::sendmsg(self, &[IoSlice::new(&bytes)], &mut control, SendFlags::NOSIGNAL)) {
            Ok(_) | Err(Errno::PIPE | Errno::CONNRESET) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Waits for the next message and its descriptors. Returns `None` once the peer has ended.
    pub(crate) fn receive(&self) -> io::Result<Option<(Message, Vec<OwnedFd>)>> {
        let mut bytes = vec![0; MAX_MESSAGE_BYTES];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_FDS))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let length = loop {
            match rustix::net::recvmsg(self, &mut [IoSliceMut::new(&mut bytes)], &mut control, RecvFlags::CMSG_CLOEXEC)
            {
                // A reset means that the peer ended with unread messages. Its own may still be queued.
                Err(Errno::INTR | Errno::CONNRESET) => {}
                result => break result?.bytes,
            }
        };
        let mut fds = Vec::new();
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(received) = message {
                fds.extend(received);
            }
        }
        bytes.truncate(length);
        if bytes.is_empty() { Ok(None) } else { Ok(Some((serde_json::from_slice(&bytes)?, fds))) }
    }
}

/// Waits until one of `fds` is readable, or until `deadline`. Returns for each whether it is.
pub(crate) fn wait(fds: &[BorrowedFd<'_>], deadline: Option<Instant>) -> io::Result<Vec<bool>> {
    let mut polled: Vec<_> = fds.iter().map(|fd| PollFd::new(fd, PollFlags::IN)).collect();
    retry_on_intr(|| {
        let left = deadline.and_then(|at| Timespec::try_from(at.saturating_duration_since(Instant::now())).ok());
        rustix::event::poll(&mut polled, left.as_ref())
    })?;
    Ok(polled.iter().map(|fd| !fd.revents().is_empty()).collect())
}

impl AsFd for Channel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
