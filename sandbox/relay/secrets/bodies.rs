//! Streams the body of a request out, and that of its response back. Trailers are dropped, since nothing checks them.

use std::error::Error;
use std::io;
use std::mem::take;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use http_body_util::BodyExt;
use hyper::body::{Body, Bytes, Frame, Incoming};

use super::denial::Denial;
use super::redact::Redactor;
use crate::events::Traffic;

/// The most that is read of a body in order to classify it.
const MAX_INSPECTED_BYTES: usize = 1 << 20;

type Polled = Poll<Option<hyper::Result<Frame<Bytes>>>>;

pub(super) struct Upload {
    /// What has been read for a check, and not sent yet.
    pub inspected: Vec<u8>,
    pub rest: Incoming,
    pub traffic: Arc<Traffic>,
}

impl Upload {
    /// Adds to `inspected`. Returns false at the end of the body.
    pub(super) async fn inspect_more(&mut self) -> Result<bool, Denial> {
        if self.inspected.len() > MAX_INSPECTED_BYTES {
            return Err(Denial::Unclassified("it is too long"));
        }
        let Some(frame) = self.rest.frame().await else { return Ok(false) };
        let frame = frame.map_err(|_| Denial::Unclassified("it is incomplete"))?;
        self.inspected.extend_from_slice(&frame.into_data().unwrap_or_default());
        Ok(true)
    }

    pub(super) async fn inspect_all(&mut self) -> Result<&[u8], Denial> {
        while self.inspect_more().await? {}
        Ok(&self.inspected)
    }

    /// Most clients read no response until they have sent everything.
    pub(super) async fn discard(mut self) {
        while let Some(Ok(_)) = self.rest.frame().await {}
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
        let mut data = Bytes::from(take(&mut self.inspected));
        while data.is_empty() {
            match ready!(Pin::new(&mut self.rest).poll_frame(context)) {
                Some(Ok(frame)) => data = frame.into_data().unwrap_or_default(),
                end => return Poll::Ready(end),
            }
        }
        self.traffic.sent_bytes.fetch_add(data.len() as u64, Ordering::Relaxed);
        Poll::Ready(Some(Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        self.inspected.is_empty() && self.rest.is_end_stream()
    }
}

pub(super) struct Download {
    /// `None` after its end.
    pub body: Option<Incoming>,
    /// Whether it has neither a length nor chunks.
    pub ends_with_connection: bool,
    pub pending: Vec<u8>,
    pub redactor: Arc<Redactor>,
    pub traffic: Arc<Traffic>,
}

impl Body for Download {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
        let this = self.get_mut();
        while let Some(body) = &mut this.body {
            let safe = match ready!(Pin::new(body).poll_frame(context)) {
                Some(Ok(frame)) => {
                    this.pending.extend_from_slice(&frame.into_data().unwrap_or_default());
                    this.redactor.take_safe(&mut this.pending)
                }
                Some(Err(error)) if !(this.ends_with_connection && is_bare_close(&error)) => {
                    return Poll::Ready(Some(Err(error)));
                }
                _ => {
                    this.body = None;
                    take(&mut this.pending)
                }
            };
            if !safe.is_empty() {
                this.traffic.received_bytes.fetch_add(safe.len() as u64, Ordering::Relaxed);
                return Poll::Ready(Some(Ok(Frame::data(safe.into()))));
            }
        }
        Poll::Ready(None)
    }
}

/// Many servers close without TLS's close_notify, and HTTP clients accept that.
fn is_bare_close(error: &hyper::Error) -> bool {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<io::Error>());
    cause.is_some_and(|cause| cause.kind() == io::ErrorKind::UnexpectedEof)
}
