//! A TCP stream with an inactivity timeout, which tells a silent peer from a slow link.
//!
//! An HTTP/2 ping queues behind all the data being sent, so a short ping timeout would break any saturated slow link.
//! The timeout is therefore enforced at the socket, where it is visible whether bytes are moving.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep};

use super::connect::Timing;

/// `TCP_NOTSENT_LOWAT`: roughly how many unsent bytes the socket may buffer. Urgent messages queue behind them.
const NOTSENT_LOWAT: u32 = 64 << 10;
/// Timeout while the send buffer is full. It is longer, because packet loss stalls the link for a while and the
/// buffered data has yet to arrive.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(3);

/// Sets the socket options for traffic between members.
pub(super) fn tune(tcp: &TcpStream) -> io::Result<()> {
    tcp.set_nodelay(true)?;
    socket2::SockRef::from(tcp).set_tcp_notsent_lowat(NOTSENT_LOWAT)
}

/// The client's end of a connection. It fails if something is sent after a quiet period, as a ping is, and nothing
/// arrives in time.
pub(super) struct IdleTimeoutStream {
    tcp: TcpStream,
    timing: Timing,
    last_read: Instant,
    /// Whether the last write blocked.
    is_full: bool,
    /// Whether data must arrive by `deadline`.
    is_armed: bool,
    deadline: Pin<Box<Sleep>>,
}

impl IdleTimeoutStream {
    pub(super) fn new(tcp: TcpStream, timing: Timing) -> io::Result<IdleTimeoutStream> {
        tune(&tcp)?;
        let last_read = Instant::now();
        let deadline = Box::pin(tokio::time::sleep_until(last_read));
        Ok(IdleTimeoutStream { tcp, timing, last_read, is_full: false, is_armed: false, deadline })
    }

    pub(super) fn peer_addr(&self) -> io::Result<std::net::SocketAddr> {
        self.tcp.peer_addr()
    }

    fn after_write(&mut self, context: &mut Context<'_>, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        let was_full = std::mem::replace(&mut self.is_full, written.is_pending());
        let now = Instant::now();
        let has_moved = was_full && !self.is_full;
        let expects_reply = !self.is_armed && now >= self.last_read + self.timing.keepalive / 2;
        let until = if has_moved && self.is_armed || expects_reply && (was_full || self.is_full) {
            now + BLOCKED_TIMEOUT
        } else if expects_reply {
            now.max(self.last_read + self.timing.keepalive) + self.timing.keepalive_timeout
        } else {
            return written;
        };
        self.is_armed = true;
        self.deadline.as_mut().reset(until);
        // Register the waker. The same task both reads and writes.
        let _ = self.deadline.as_mut().poll(context);
        written
    }
}

impl AsyncRead for IdleTimeoutStream {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.tcp).poll_read(context, buf);
        if read.is_ready() {
            (self.last_read, self.is_armed) = (Instant::now(), false);
        } else if self.is_armed {
            ready!(self.deadline.as_mut().poll(context));
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the peer has stopped responding")));
        }
        read
    }
}

impl AsyncWrite for IdleTimeoutStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.tcp).poll_write_vectored(context, parts);
        let written = self.after_write(context, written);
        // HTTP/2 does not read while its ping cannot be written, so check the deadline here too.
        if written.is_pending() && self.is_armed && self.deadline.as_mut().poll(context).is_ready() {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the peer has stopped accepting data")));
        }
        written
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(context)
    }
}
