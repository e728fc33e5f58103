//! Unix sockets at paths of any length, which can carry a descriptor.
//!
//! A socket address holds only 107 bytes, so the socket is addressed through a
//! descriptor of its directory, which avoids changing the working directory.

pub mod owners;

use std::fs::{File, Metadata, Permissions};
use std::io::{self, BufRead, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Instant;

use rustix::fs::{Mode, OFlags};
use rustix::io::retry_on_intr;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
};

/// Calls `call` with a short alias of `path`.
fn with_short_name<T>(path: &Path, call: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    let (Some(dir), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "a socket path needs a directory and a name"));
    };
    let dir = rustix::fs::open(dir, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    call(&alias(&dir).join(name))
}

fn alias(file: &impl AsRawFd) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

/// A bound socket. Dropping it removes its file.
pub struct Listener {
    /// The socket.
    pub socket: UnixListener,
    /// Whether other users can connect.
    pub(super) is_shared: bool,
    path: PathBuf,
    file: Metadata,
}

impl Listener {
    /// Listens on `path`, replacing any existing file. Only the owner can connect.
    pub fn private(path: &Path) -> io::Result<Listener> {
        match std::fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            // Until the mode is set, the directory's own mode keeps other users out.
            _ => Listener::bind(path, false),
        }
    }

    /// Listens on `path` for every user who can reach it. Replaces only a socket on which nobody listens.
    pub fn shared(path: &Path) -> io::Result<Listener> {
        if let Ok(found) = path.symlink_metadata() {
            if !found.file_type().is_socket() {
                return Err(io::Error::other("it exists and is not a socket"));
            }
            match connect(path) {
                Ok(_) => return Err(io::Error::other("another program is listening on it")),
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => std::fs::remove_file(path)?,
                Err(error) => return Err(error),
            }
        }
        Listener::bind(path, true)
    }

    fn bind(path: &Path, is_shared: bool) -> io::Result<Listener> {
        let socket = with_short_name(path, |short| UnixListener::bind(short))?;
        // Others may be able to write to the directory, so the mode must not be set through a symbolic link.
        let held =
            File::from(rustix::fs::open(path, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?);
        let file = held.metadata()?;
        if !file.file_type().is_socket() || file.nlink() > 1 {
            return Err(io::Error::other("another program has replaced it"));
        }
        let listener = Listener { socket, is_shared, path: path.to_owned(), file };
        std::fs::set_permissions(alias(&held), Permissions::from_mode(if is_shared { 0o666 } else { 0o600 }))?;
        Ok(listener)
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        let is_ours = |found: Metadata| (found.dev(), found.ino()) == (self.file.dev(), self.file.ino());
        if self.path.symlink_metadata().is_ok_and(is_ours) {
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

/// Connects to the listener at `path`.
pub fn connect(path: &Path) -> io::Result<UnixStream> {
    with_short_name(path, |short| UnixStream::connect(short))
}

/// Sends `bytes`, and a descriptor with the first of them.
pub fn send(mut stream: &UnixStream, bytes: &[u8], fd: Option<BorrowedFd<'_>>) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if fd.is_some() {
        control.push(SendAncillaryMessage::ScmRights(fd.as_slice()));
    }
    let sent =
        retry_on_intr(|| rustix::net::sendmsg(stream, &[IoSlice::new(bytes)], &mut control, SendFlags::NOSIGNAL))?;
    stream.write_all(bytes.get(sent..).unwrap_or_default())
}

/// Reads from a connection until a deadline. Keeps the first descriptor that arrives, and closes any others.
pub struct Receiver<'a> {
    pub stream: &'a UnixStream,
    pub deadline: Instant,
    pub fd: Option<OwnedFd>,
}

impl Read for Receiver<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        self.stream.set_read_timeout(Some(left))?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let received =
            rustix::net::recvmsg(self.stream, &mut [IoSliceMut::new(bytes)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(mut fds) = message {
                self.fd = self.fd.take().or(fds.next());
            }
        }
        Ok(received.bytes)
    }
}

/// Reads one line of at most `max` bytes. Returns `None` if the peer sent nothing.
pub fn read_line(stream: &mut impl BufRead, max: u64) -> io::Result<Option<Vec<u8>>> {
    let mut line = Vec::new();
    stream.take(max).read_until(b'\n', &mut line)?;
    match line.last() {
        None => Ok(None),
        Some(b'\n') => Ok(Some(line)),
        Some(_) if line.len() as u64 == max => {
            Err(io::Error::new(io::ErrorKind::InvalidData, format!("a message is longer than {max} bytes")))
        }
        Some(_) => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "truncated message: no newline")),
    }
}
