//! [`ContentStream`]: the content on its way to one member, as a sliding window of messages.
//!
//! All transfers share the window, so the link stays full from one to the next. The member acknowledges a message once it
//! is durable, with one sync for all that have arrived, so a transfer needs no final round trip.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use futures_util::{TryStreamExt, stream};
use nexus_kernel::Error;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::replica_store::Part;
use super::transfer_window::TransferWindow;
use crate::cluster::latency::REPLY_TIMEOUT;
use crate::cluster::raft::Span;

/// Bounds on the bytes in flight.
const WINDOW_BYTES: RangeInclusive<u64> = 64 << 10..=8 << 20;
/// A window holds at least this many messages, so that the sender, the network and the member's disk work in parallel.
const MIN_MESSAGES: u64 = 4;
const MAX_MESSAGE_BYTES: u64 = 1 << 20;
/// A link with this window carries a full layer of the write buffer within two seconds.
const FAST_WINDOW_BYTES: u64 = 2 << 20;
/// A window takes about a quarter of a second.
const WINDOWS_PER_SECOND: u64 = 4;
/// The most buffers that are kept for later messages.
const MAX_BUFFERS: usize = 8;

/// Why a copy could not be made.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The data cannot be read on this node.
    Local(Error),
    /// The peer failed or did not respond.
    Remote(String),
}

/// Fills a buffer with the bytes of a span.
type ReadSpan<'a> = dyn Fn(&Span, &mut [u8]) -> nexus_kernel::Result<()> + Sync + 'a;

/// The flow control for the content that goes to one member.
pub(crate) struct ContentStream {
    window: TransferWindow,
    in_flight_bytes: AtomicU64,
    /// Held by the message that is next to enter the window. The others queue for it in order.
    turn: tokio::sync::Mutex<()>,
    acknowledged: Notify,
    /// When the member last acknowledged a message.
    heard_at: Mutex<Option<Instant>>,
    /// When a message last failed, and why.
    failure: Mutex<Option<(Instant, String)>>,
    /// The buffers of earlier messages. An idle stream has none.
    buffers: Mutex<Vec<BytesMut>>,
}

/// A message that takes up a part of the window until it is dropped.
struct Message<'a> {
    stream: &'a ContentStream,
    spans: Vec<Span>,
    /// The bytes that were in flight when it entered, including its own.
    in_flight_bytes: u64,
}

impl Drop for Message<'_> {
    fn drop(&mut self) {
        let len = bytes(&self.spans);
        if self.stream.in_flight_bytes.fetch_sub(len, Ordering::AcqRel) == len {
            self.stream.buffers.lock().clear();
        }
        self.stream.acknowledged.notify_one();
    }
}

impl Default for ContentStream {
    fn default() -> ContentStream {
        ContentStream {
            window: TransferWindow::within(WINDOW_BYTES),
            in_flight_bytes: AtomicU64::new(0),
            turn: tokio::sync::Mutex::default(),
            acknowledged: Notify::new(),
            heard_at: Mutex::default(),
            failure: Mutex::default(),
            buffers: Mutex::default(),
        }
    }
}

impl ContentStream {
    /// Whether the link has shown enough bandwidth for content that nobody waits for yet.
    pub(super) fn is_fast(&self) -> bool {
        self.window.get() >= FAST_WINDOW_BYTES
    }

    /// About how much the link carries in a second.
    pub(super) fn batch_bytes(&self) -> u64 {
        WINDOWS_PER_SECOND * self.window.get()
    }

    /// Sends `spans` in messages, each of which `keep` stores durably on the member. A wait for room in the window
    /// fails once the member has been silent for `timeout`.
    pub(super) async fn send<F>(
        &self,
        spans: &[Span],
        timeout: Duration,
        read: &ReadSpan<'_>,
        keep: impl Fn(Vec<Part>) -> F,
    ) -> Result<(), Failure>
    where
        F: Future<Output = Result<(), String>>,
    {
        // A small write does not queue behind large ones. The limit on batches bounds what it adds to the window.
        if (1..=self.message_bytes() / 4).contains(&bytes(spans)) {
            return self.deliver(self.enter(spans.to_vec()), read, &keep).await;
        }
        let began = Instant::now();
        let messages = stream::try_unfold(VecDeque::from(spans.to_vec()), |left| self.admit(left, began, timeout));
        messages.try_for_each_concurrent(None, |message| self.deliver(message, read, &keep)).await
    }

    fn message_bytes(&self) -> u64 {
        (self.window.get() / MIN_MESSAGES).min(MAX_MESSAGE_BYTES)
    }

    /// Waits for room in the window. Returns the next message of a transfer, and what is then left of it.
    async fn admit(
        &self,
        mut left: VecDeque<Span>,
        began: Instant,
        timeout: Duration,
    ) -> Result<Option<(Message<'_>, VecDeque<Span>)>, Failure> {
        if left.is_empty() {
            return Ok(None);
        }
        // The messages that fill the window may be a repair's, whose timeout is much longer than a writer's.
        let admitted = tokio::select! {
            biased;
            message = self.enter_in_turn(&mut left, began) => Some(message?),
            () = self.silence(timeout) => None,
        };
        let Some(message) = admitted else {
            // The failure cancels this transfer's messages, which then cannot shrink the window themselves.
            self.window.record(self.in_flight_bytes.load(Ordering::Acquire), timeout);
            return Err(Failure::Remote("it did not acknowledge earlier content in time".into()));
        };
        Ok(Some((message, left)))
    }

    /// Returns once the member has acknowledged nothing for `timeout`.
    async fn silence(&self, timeout: Duration) {
        let mut since = Instant::now();
        loop {
            tokio::time::sleep_until((since + timeout).into()).await;
            let heard_at = *self.heard_at.lock();
            match heard_at {
                Some(at) if at > since => since = at,
                _ => return,
            }
        }
    }

    /// Takes a message from `left`, once earlier messages have entered the window and it has room.
    async fn enter_in_turn(&self, left: &mut VecDeque<Span>, began: Instant) -> Result<Message<'_>, Failure> {
        let _turn = self.turn.lock().await;
        loop {
            // Otherwise the transfers that queue for a silent member would time out one after another.
            if let Some((at, why)) = &*self.failure.lock()
                && *at > began
            {
                return Err(Failure::Remote(why.clone()));
            }
            let budget = self.message_bytes();
            if self.in_flight_bytes.load(Ordering::Acquire) + budget <= self.window.get() {
                return Ok(self.enter(next_message(left, budget)));
            }
            self.acknowledged.notified().await;
        }
    }

    fn enter(&self, spans: Vec<Span>) -> Message<'_> {
        let len = bytes(&spans);
        Message { stream: self, spans, in_flight_bytes: self.in_flight_bytes.fetch_add(len, Ordering::AcqRel) + len }
    }

    async fn deliver<F>(
        &self,
        message: Message<'_>,
        read: &ReadSpan<'_>,
        keep: &impl Fn(Vec<Part>) -> F,
    ) -> Result<(), Failure>
    where
        F: Future<Output = Result<(), String>>,
    {
        let parts = tokio::task::block_in_place(|| self.read_parts(&message.spans, read)).map_err(Failure::Local)?;
        let began = Instant::now();
        let kept = keep(parts).await;
        // An immediate failure says nothing about the link's bandwidth.
        if kept.is_ok() || began.elapsed() >= REPLY_TIMEOUT {
            self.window.record(message.in_flight_bytes, began.elapsed());
        }
        match &kept {
            Ok(()) => *self.heard_at.lock() = Some(Instant::now()),
            Err(why) => *self.failure.lock() = Some((Instant::now(), why.clone())),
        }
        kept.map_err(Failure::Remote)
    }

    fn read_parts(&self, spans: &[Span], read: &ReadSpan<'_>) -> nexus_kernel::Result<Vec<Part>> {
        let mut buffer = self.take_buffer(bytes(spans) as usize);
        let mut parts = Vec::new();
        for span in spans {
            buffer.resize(span.len as usize, 0);
            read(span, &mut buffer)?;
            parts.push(Part { blob: span.blob, offset: span.offset, bytes: buffer.split().freeze() });
        }
        let mut buffers = self.buffers.lock();
        buffers.insert(0, buffer);
        buffers.truncate(MAX_BUFFERS);
        Ok(parts)
    }

    /// Returns an empty buffer for `len` bytes. That of an earlier message is free once the message has been encoded.
    fn take_buffer(&self, len: usize) -> BytesMut {
        let mut buffers = self.buffers.lock();
        match buffers.iter_mut().position(|buffer| buffer.try_reclaim(len)) {
            Some(place) => buffers.remove(place),
            None => BytesMut::with_capacity(len),
        }
    }
}

/// The total length of `spans`.
pub(super) fn bytes(spans: &[Span]) -> u64 {
    spans.iter().map(|span| span.len).sum()
}

/// Takes up to `budget` bytes from the front of `left` for the next message.
fn next_message(left: &mut VecDeque<Span>, mut budget: u64) -> Vec<Span> {
    let mut message = Vec::new();
    while budget > 0
        && let Some(span) = left.pop_front()
    {
        let len = span.len.min(budget);
        message.push(Span { len, ..span });
        if len < span.len {
            left.push_front(Span { offset: span.offset + len, len: span.len - len, ..span });
        }
        budget -= len;
    }
    message
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use nexus_kernel::BlobId;
    use tokio::runtime::Runtime;
    use tokio::sync::oneshot;

    use super::*;

    /// A member that replies only when it is told to.
    #[derive(Default)]
    struct Member {
        waiting: Mutex<Vec<oneshot::Sender<Result<(), String>>>>,
        received_bytes: AtomicU64,
    }

    impl Member {
        async fn transfer(&self, stream: &ContentStream, len: u64) -> Result<(), Failure> {
            self.transfer_within(stream, len, Duration::from_secs(600)).await
        }

        async fn transfer_within(&self, stream: &ContentStream, len: u64, timeout: Duration) -> Result<(), Failure> {
            let keep = |parts: Vec<Part>| {
                self.received_bytes.fetch_add(parts[0].bytes.len() as u64, Ordering::Relaxed);
                let (reply, replied) = oneshot::channel();
                self.waiting.lock().push(reply);
                replied.map(Result::unwrap)
            };
            stream.send(&[Span { blob: BlobId(1), offset: 0, len }], timeout, &|_, _| Ok(()), keep).await
        }

        /// Gives `reply` to all messages whenever `work` has stalled. Returns its output, and how often that was.
        fn round_trips<T>(&self, work: impl Future<Output = T>, reply: &Result<(), String>) -> (T, usize) {
            let mut work = Box::pin(work);
            for trips in 0..100 {
                if let Some(output) = (0..100).find_map(|_| work.as_mut().now_or_never()) {
                    return (output, trips);
                }
                for waiting in self.waiting.lock().drain(..) {
                    let _ = waiting.send(reply.clone());
                }
            }
            panic!("the transfer hangs");
        }
    }

    const WINDOW: u64 = 1 << 20;

    fn fixed_window() -> ContentStream {
        ContentStream { window: TransferWindow::within(WINDOW..=WINDOW), ..ContentStream::default() }
    }

    #[test]
    fn transfers_take_one_round_trip_for_each_window() {
        let runtime = Runtime::new().unwrap();
        let _timers = runtime.enter();
        let stream = fixed_window();
        let member = Member::default();
        let both = futures_util::future::try_join_all([0, 1].map(|_| member.transfer(&stream, 3 * WINDOW / 2)));
        assert!(matches!(member.round_trips(both, &Ok(())), (Ok(_), 3)));
        assert_eq!(member.received_bytes.load(Ordering::Relaxed), 3 * WINDOW);
        assert!(stream.buffers.lock().is_empty());
    }

    #[test]
    fn a_failure_ends_the_queued_transfers_but_not_later_ones() {
        let runtime = Runtime::new().unwrap();
        let _timers = runtime.enter();
        let stream = fixed_window();
        let member = Member::default();
        let all = futures_util::future::join_all((0..8).map(|_| member.transfer(&stream, WINDOW)));
        let (results, trips) = member.round_trips(all, &Err("silent".into()));
        assert!(trips == 1 && results.iter().all(Result::is_err));
        assert!(matches!(member.round_trips(member.transfer(&stream, WINDOW), &Ok(())), (Ok(()), 1)));
    }

    #[test]
    fn a_small_write_passes_a_full_window() {
        let runtime = Runtime::new().unwrap();
        let _timers = runtime.enter();
        let stream = fixed_window();
        let member = Member::default();
        let mut large = Box::pin(member.transfer(&stream, 4 * WINDOW));
        assert!(large.as_mut().now_or_never().is_none());
        assert!(matches!(member.round_trips(member.transfer(&stream, 100), &Ok(())), (Ok(()), 1)));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_write_behind_a_repair_keeps_its_own_timeout() {
        let stream = fixed_window();
        let member = Member::default();
        let mut repair = Box::pin(member.transfer(&stream, 4 * WINDOW));
        assert!(repair.as_mut().now_or_never().is_none());
        let write = member.transfer_within(&stream, WINDOW, Duration::from_millis(10));
        assert!(matches!(tokio::time::timeout(Duration::from_secs(10), write).await, Ok(Err(Failure::Remote(_)))));
    }
}
