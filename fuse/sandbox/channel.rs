//! The messages between the supervisor and init.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::event::{PollFd, PollFlags};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, SocketFlags, SocketType,
};
use serde::{Deserialize, Serialize};

use crate::Error;

/// Enough for an error that names a path of the greatest length, with every byte escaped.
const MAX_MESSAGE_BYTES: usize = 64 << 10;

#[derive(Debug, Serialize, Deserialize)]
pub enum Message {
    /// From init, with the FUSE device: serve it, then send `Continue`.
    Serve,
    /// From init: the sandbox is complete. Take over the signals, then send `Continue`.
    Ready,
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
}

/// One end of a connection.
pub struct Channel(OwnedFd);

impl Channel {
    pub fn pair() -> io::Result<(Channel, Channel)> {
        let (a, b) = rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        Ok((Channel(a), Channel(b)))
    }

    /// Sends a message, and a descriptor with it. A peer that has ended is no error: the next `receive` reports it.
    pub fn send(&self, message: &Message, fd: Option<BorrowedFd<'_>>) -> io::Result<()> {
        let bytes = serde_json::to_vec(message)?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if fd.is_some() {
            control.push(SendAncillaryMessage::ScmRights(fd.as_slice()));
        }
        match retry_on_intr(|| rustix::net::sendmsg(self, &[IoSlice::new(&bytes)], &mut control, SendFlags::NOSIGNAL)) {
            Ok(_) | Err(Errno::PIPE | Errno::CONNRESET) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Waits for the next message and its descriptor. Returns `None` once the peer has ended.
    pub fn receive(&self) -> io::Result<Option<(Message, Option<OwnedFd>)>> {
        let mut bytes = vec![0; MAX_MESSAGE_BYTES];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let length = loop {
            match rustix::net::recvmsg(self, &mut [IoSliceMut::new(&mut bytes)], &mut control, RecvFlags::CMSG_CLOEXEC)
            {
                // A reset means that the peer ended with unread messages. Its own may still be queued.
                Err(Errno::INTR | Errno::CONNRESET) => {}
                result => break result?.bytes,
            }
        };
        let fd = control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut fds) => fds.next(),
            _ => None,
        });
        bytes.truncate(length);
        if bytes.is_empty() { Ok(None) } else { Ok(Some((serde_json::from_slice(&bytes)?, fd))) }
    }

    /// Waits until the channel or `other` is readable, and returns whether the channel is.
    pub fn wait_with(&self, other: impl AsFd) -> io::Result<bool> {
        let mut fds = [PollFd::new(self, PollFlags::IN), PollFd::new(&other, PollFlags::IN)];
        retry_on_intr(|| rustix::event::poll(&mut fds, None))?;
        Ok(!fds[0].revents().is_empty())
    }
}

impl AsFd for Channel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
