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
const UNSENT: u32 = 64 << 10;
/// Timeout while the send buffer is full. It is longer, because packet loss stalls the link for a while and the
/// buffered data has yet to arrive.
const FULL: Duration = Duration::from_secs(3);

/// Sets the socket options for traffic between members.
pub(super) fn tune(tcp: &TcpStream) -> io::Result<()> {
    tcp.set_nodelay(true)?;
    socket2::SockRef::from(tcp).set_tcp_notsent_lowat(UNSENT)
}

/// The client's end of a connection. It fails if something is sent after a quiet period, as a ping is, and nothing
/// arrives in time.
pub(super) struct Line {
    tcp: TcpStream,
    timing: Timing,
    heard: Instant,
    /// Whether the last write blocked.
    is_full: bool,
    /// Whether data must arrive by `deadline`.
    is_due: bool,
    deadline: Pin<Box<Sleep>>,
}

impl Line {
    pub(super) fn new(tcp: TcpStream, timing: Timing) -> io::Result<Line> {
        tune(&tcp)?;
        let heard = Instant::now();
        let deadline = Box::pin(tokio::time::sleep_until(heard));
        Ok(Line { tcp, timing, heard, is_full: false, is_due: false, deadline })
    }

    fn wrote(&mut self, context: &mut Context<'_>, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        let was_full = std::mem::replace(&mut self.is_full, written.is_pending());
        let now = Instant::now();
        let has_moved = was_full && !self.is_full;
        let asks = !self.is_due && now >= self.heard + self.timing.keepalive / 2;
        let until = if has_moved && self.is_due || asks && (was_full || self.is_full) {
            now + FULL
        } else if asks {
            now.max(self.heard + self.timing.keepalive) + self.timing.keepalive_timeout
        } else {
            return written;
        };
        self.is_due = true;
        self.deadline.as_mut().reset(until);
        // Register the waker. The same task both reads and writes.
        let _ = self.deadline.as_mut().poll(context);
        written
    }
}

impl AsyncRead for Line {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.tcp).poll_read(context, buf);
        if read.is_ready() {
            (self.heard, self.is_due) = (Instant::now(), false);
        } else if self.is_due {
            ready!(self.deadline.as_mut().poll(context));
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the peer has stopped responding")));
        }
        read
    }
}

impl AsyncWrite for Line {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.tcp).poll_write_vectored(context, parts);
        let written = self.wrote(context, written);
        // HTTP/2 does not read while its ping cannot be written, so check the deadline here too.
        if written.is_pending() && self.is_due && self.deadline.as_mut().poll(context).is_ready() {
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
