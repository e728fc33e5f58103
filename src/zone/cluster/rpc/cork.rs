//! Coalesces small writes to a connection.
//!
//! A call's headers, message and trailers come from different tasks, and HTTP/2 flushes after each. Without coalescing,
//! that makes three TLS records, three packets and three wake-ups of the peer.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Maximum number of buffered bytes: the size of one TLS record.
const MAX_BUFFERED: usize = 16 << 10;

/// Buffers small writes until the other runnable tasks have had a turn. It uses no timer.
pub(super) struct Corked<S> {
    stream: S,
    buffer: Vec<u8>,
    /// Whether a flush has yielded since the last write.
    has_yielded: bool,
}

impl<S: AsyncWrite + Unpin> Corked<S> {
    pub(super) fn new(stream: S) -> Self {
        Corked { stream, buffer: Vec::new(), has_yielded: false }
    }

    fn poll_release(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.buffer.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, &self.buffer))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => drop(self.buffer.drain(..written)),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Corked<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, into)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Corked<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let len: usize = parts.iter().map(|part| part.len()).sum();
        if self.buffer.len() + len > MAX_BUFFERED {
            ready!(self.poll_release(context))?;
            return Pin::new(&mut self.stream).poll_write_vectored(context, parts);
        }
        parts.iter().for_each(|part| self.buffer.extend_from_slice(part));
        self.has_yielded = false;
        Poll::Ready(Ok(len))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.buffer.is_empty() && !std::mem::replace(&mut self.has_yielded, true) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        ready!(self.poll_release(context))?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_release(context))?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn flush_yields_once_to_coalesce_writes() {
        let mut corked = Corked::new(Vec::new());
        for part in ["head", "body"] {
            corked.write_all(part.as_bytes()).await.unwrap();
            assert!(corked.flush().now_or_never().is_none() && corked.stream.is_empty());
        }
        corked.flush().now_or_never().unwrap().unwrap();
        assert_eq!(corked.stream, b"headbody");
    }

    #[tokio::test]
    async fn data_arrives_in_order_under_backpressure() {
        let (near, mut far) = tokio::io::duplex(100);
        let parts: Vec<Vec<u8>> =
            [1, MAX_BUFFERED - 1, 1, 3 * MAX_BUFFERED, 7].iter().zip(0..).map(|(len, n)| vec![n; *len]).collect();
        let sending = async {
            let mut corked = Corked::new(near);
            for part in &parts {
                corked.write_all(part).await.unwrap();
                assert!(corked.buffer.len() <= MAX_BUFFERED);
            }
            corked.shutdown().await.unwrap();
        };
        let mut received = Vec::new();
        tokio::join!(sending, far.read_to_end(&mut received)).1.unwrap();
        assert!(received == parts.concat());
    }
}
