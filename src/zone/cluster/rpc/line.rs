//! [`Line`]: a connection that is given up when the other end is silent, and not when the way there is slow.
//!
//! HTTP/2 asks a quiet peer for a sign of life, but the question waits behind all that is being sent: by its own time
//! limit, whatever fills a slow line would break it. So the limit is kept here, where it is seen whether bytes move.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep};

use super::connect::Timing;

/// Bytes that wait in a socket beside those on their way, about. What is urgent waits behind them.
const UNSENT: u32 = 64 << 10;
/// How long a full line may take nothing: a lost packet stops it for a while, and what it has taken is not there yet.
const FULL: Duration = Duration::from_secs(3);

/// Sets a socket up for messages between members.
pub(super) fn tune(tcp: &TcpStream) -> io::Result<()> {
    tcp.set_nodelay(true)?;
    socket2::SockRef::from(tcp).set_tcp_notsent_lowat(UNSENT)
}

/// A client's end. Reading fails once something was sent after a quiet time, as such a question is, and nothing comes.
pub(super) struct Line {
    tcp: TcpStream,
    timing: Timing,
    heard: Instant,
    /// Whether the last write had to wait.
    is_full: bool,
    /// Whether something has to come by `deadline`.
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
        // One task writes and reads, and is to be woken by it.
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
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "it gives no sign of life")));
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
        // HTTP/2 reads nothing while a question of its own can't be written.
        if written.is_pending() && self.is_due && self.deadline.as_mut().poll(context).is_ready() {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "it takes nothing")));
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
