//! Sends AppendEntries requests to one member over streams that are opened on demand.
//!
//! A stream is closed when it has been idle for a while, so that idle zones leave their connections idle.
//!
//! While entries arrive in quick succession, a request that only advances the commit index is delayed briefly, so that
//! the next request with entries can carry it. The proposer of an entry learns of the commit from the reply to its
//! proposal. A member that holds a read lease gets each commit at once, because its readers wait for the entries in its
//! log.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use nexus_kernel::{Error, Result};
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep};

use crate::cluster::raft::Position;
use crate::cluster::raft::messages::{Append, AppendReply, Link};

/// How long an idle stream stays open by default.
pub(super) const IDLE: Duration = Duration::from_secs(2);
/// How long a commit-only request is delayed.
const COMMIT_DELAY: Duration = Duration::from_millis(1);
/// Entries less than `BUSY` apart are likely to be followed by more. The stream then counts as busy for `STAYS_BUSY`,
/// because entries from several members arrive in bursts.
const BUSY: Duration = Duration::from_millis(2);
const STAYS_BUSY: Duration = Duration::from_millis(8);

/// Returns whether the member currently serves reads under a lease.
pub(crate) type Reads = Box<dyn Fn() -> bool + Send>;

/// Why the replies ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum StreamError {
    /// The stream could not be opened in time.
    TimedOut,
    /// The stream could not be opened, or broke.
    Failed(Error),
}

/// The requests still to send, and the state shared by successive streams. It has one consumer at a time: the open
/// stream, or the code that opens the next one.
struct Source {
    appends: BoxStream<'static, Append>,
    reads: Reads,
    /// Requests sent and not yet answered.
    unanswered: usize,
    /// Whether the last stream was closed for being idle.
    was_idle: bool,
    /// Skipped commit-only requests: how many sent requests precede each, and the log end that it stated.
    unsent: VecDeque<(u64, Option<Position>)>,
    /// The total requests sent and answered.
    sent: u64,
    answered: u64,
    /// The member's last reply.
    heard: Option<AppendReply>,
    /// Replies ready to be returned, in request order.
    ready: VecDeque<AppendReply>,
}

impl Source {
    /// Records the member's reply to the oldest unanswered request.
    fn hear(&mut self, reply: AppendReply) {
        self.answer_unsent();
        (self.unanswered, self.answered) = (self.unanswered.saturating_sub(1), self.answered + 1);
        self.heard = Some(reply);
        self.ready.push_back(reply);
    }

    /// The next reply, if it is available.
    fn next_reply(&mut self) -> Option<AppendReply> {
        self.answer_unsent();
        self.ready.pop_front()
    }

    /// Synthesizes replies to skipped requests, from the member's reply to the preceding request.
    fn answer_unsent(&mut self) {
        while let Some((_, end)) = self.unsent.front().filter(|(before, _)| *before <= self.answered) {
            self.ready.push_back(match self.heard {
                Some(AppendReply::Matched(at)) if at < *end => AppendReply::Matched(at),
                Some(AppendReply::Matched(_)) | None => AppendReply::Matched(*end),
                Some(refusal) => refusal,
            });
            self.unsent.pop_front();
        }
    }
}

type Shared = Arc<Mutex<Source>>;

/// The requests that go over one stream.
struct AppendStream {
    first: Option<Append>,
    source: Shared,
    idle: Duration,
    used: Instant,
    sleep: Option<Pin<Box<Sleep>>>,
    /// The end of the member's log once it has everything sent.
    end: Option<Position>,
    /// A delayed commit-only request, and its timer.
    held: Option<(Append, Pin<Box<Sleep>>)>,
    /// When entries were last sent, and when they last closely followed others.
    last: Option<Instant>,
    close: Option<Instant>,
}

impl AppendStream {
    /// Returns `append` if it must be sent now, and otherwise delays it.
    fn take(&mut self, append: Append) -> Option<Append> {
        // The new request supersedes the delayed one.
        if let Some((held, _)) = self.held.take() {
            let mut source = self.source.lock();
            let before = source.sent;
            source.unsent.push_back((before, held.previous));
        }
        let is_busy = self.last.zip(self.close).is_some_and(|(last, close)| last < close + STAYS_BUSY);
        let is_commit_only = append.entries.is_empty() && append.previous.is_some() && append.previous == self.end;
        if is_busy && is_commit_only && !(self.source.lock().reads)() {
            self.held = Some((append, Box::pin(tokio::time::sleep(COMMIT_DELAY))));
            return None;
        }
        Some(append)
    }

    fn send(&mut self, append: Append) -> Poll<Option<Append>> {
        self.end = append.entries.last().map(|entry| entry.position).or(append.previous);
        if !append.entries.is_empty() {
            let now = Instant::now();
            if self.last.is_some_and(|last| now < last + BUSY) {
                self.close = Some(now);
            }
            self.last = Some(now);
        }
        let mut source = self.source.lock();
        (source.unanswered, source.sent) = (source.unanswered + 1, source.sent + 1);
        drop(source);
        self.used = Instant::now();
        Poll::Ready(Some(append))
    }
}

impl Stream for AppendStream {
    type Item = Append;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Append>> {
        let this = &mut *self;
        if let Some(first) = this.first.take() {
            return this.send(first);
        }
        loop {
            let next = this.source.lock().appends.as_mut().poll_next(context);
            match next {
                Poll::Ready(Some(next)) => {
                    if let Some(next) = this.take(next) {
                        return this.send(next);
                    }
                }
                Poll::Ready(None) => {
                    return match this.held.take() {
                        Some((held, _)) => this.send(held),
                        None => Poll::Ready(None),
                    };
                }
                Poll::Pending => break,
            }
        }
        if let Some((_, until)) = &mut this.held {
            std::task::ready!(until.as_mut().poll(context));
            if let Some((held, _)) = this.held.take() {
                return this.send(held);
            }
        }
        let sleep = this.sleep.get_or_insert_with(|| Box::pin(tokio::time::sleep(this.idle)));
        while sleep.as_mut().poll(context).is_ready() {
            let end = this.used + this.idle;
            if Instant::now() >= end {
                this.source.lock().was_idle = true;
                return Poll::Ready(None);
            }
            sleep.as_mut().reset(end);
        }
        Poll::Pending
    }
}

type Replies = BoxStream<'static, Result<AppendReply>>;

/// Sends `appends` over `link` and returns the replies in request order. They end after the first error, or once all
/// requests are answered. Opening a stream times out after `limit`, and a stream is closed after `idle` without use.
pub(super) fn replies(
    link: Arc<dyn Link>,
    appends: BoxStream<'static, Append>,
    reads: Reads,
    limit: Duration,
    idle: Duration,
) -> impl Stream<Item = std::result::Result<AppendReply, StreamError>> + Send {
    let source: Shared = Arc::new(Mutex::new(Source {
        // A stream may poll once more after the last item.
        appends: appends.fuse().boxed(),
        reads,
        unanswered: 0,
        was_idle: false,
        unsent: VecDeque::new(),
        sent: 0,
        answered: 0,
        heard: None,
        ready: VecDeque::new(),
    }));
    let state: Option<Option<Replies>> = Some(None);
    stream::unfold((link, source, state), move |(link, source, state)| async move {
        let mut open = state?;
        loop {
            let mut replies = match open {
                Some(replies) => replies,
                None => match open_stream(&link, &source, limit, idle).await? {
                    Ok(replies) => replies,
                    Err(broken) => return Some((Err(broken), (link, source, None))),
                },
            };
            let reply = source.lock().next_reply();
            if let Some(reply) = reply {
                return Some((Ok(reply), (link, source, Some(Some(replies)))));
            }
            match replies.next().await {
                Some(Ok(reply)) => {
                    source.lock().hear(reply);
                    open = Some(replies);
                }
                Some(Err(error)) => return Some((Err(StreamError::Failed(error)), (link, source, None))),
                None => {
                    let mut ended = source.lock();
                    // End here unless the stream was closed for being idle. openraft resends unanswered requests.
                    if !std::mem::take(&mut ended.was_idle) || ended.unanswered > 0 {
                        return None;
                    }
                    drop(ended);
                    open = None;
                }
            }
        }
    })
}

/// Opens a stream when the next request arrives. Returns `None` if there are no more requests.
async fn open_stream(
    link: &Arc<dyn Link>,
    source: &Shared,
    limit: Duration,
    idle: Duration,
) -> Option<std::result::Result<Replies, StreamError>> {
    let first = std::future::poll_fn(|context| source.lock().appends.as_mut().poll_next(context)).await?;
    let stream = AppendStream {
        first: Some(first),
        source: source.clone(),
        idle,
        used: Instant::now(),
        sleep: None,
        end: None,
        held: None,
        last: None,
        close: None,
    };
    Some(match tokio::time::timeout(limit, link.replicate(stream.boxed())).await {
        Ok(opened) => opened.map_err(StreamError::Failed),
        Err(_) => Err(StreamError::TimedOut),
    })
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::BoxFuture;
    use nexus_kernel::ports::metastore::MetaSnapshot;

    use super::*;
    use crate::cluster::raft::{AppliedState, Entry, Refusal, TransferLeader, Vote, VoteReply, VoteRequest};

    /// What the fake member has received.
    #[derive(Default)]
    struct Received {
        streams: usize,
        appends: Vec<Append>,
    }

    struct FakeMember {
        received: Arc<Mutex<Received>>,
        /// How many requests it answers per stream.
        most: usize,
        /// It reports a conflict for requests that follow this position.
        refuses: Option<Position>,
    }

    impl FakeMember {
        fn new(most: usize) -> FakeMember {
            FakeMember { received: Arc::default(), most, refuses: None }
        }
    }

    impl Link for FakeMember {
        fn is_gone(&self) -> BoxFuture<'static, bool> {
            std::future::pending().boxed()
        }
        fn replicate(&self, appends: BoxStream<'static, Append>) -> BoxFuture<'static, Result<Replies>> {
            let (received, refuses) = (self.received.clone(), self.refuses);
            received.lock().streams += 1;
            let replies = appends.take(self.most).map(move |append| {
                let (previous, last) = (append.previous, append.entries.last().map(|entry| entry.position));
                received.lock().appends.push(append);
                Ok(match previous {
                    Some(previous) if Some(previous) == refuses => AppendReply::Conflict(previous),
                    _ => AppendReply::Matched(last.or(previous)),
                })
            });
            async move { Ok(replies.boxed()) }.boxed()
        }
        fn vote(&self, _: VoteRequest) -> BoxFuture<'static, Result<VoteReply>> {
            std::future::pending().boxed()
        }
        fn transfer_leader(&self, _: TransferLeader) -> BoxFuture<'static, Result<bool>> {
            std::future::pending().boxed()
        }
        fn snapshot(&self, _: Vote, _: AppliedState, _: Arc<dyn MetaSnapshot>) -> BoxFuture<'static, Result<Vote>> {
            std::future::pending().boxed()
        }
        fn propose(&self, _: bytes::Bytes) -> BoxFuture<'static, std::result::Result<Position, Refusal>> {
            std::future::pending().boxed()
        }
        fn read_lease(&self) -> BoxFuture<'static, std::result::Result<(u64, bool), Refusal>> {
            std::future::pending().boxed()
        }
        fn read_index(&self) -> BoxFuture<'static, std::result::Result<u64, Refusal>> {
            std::future::pending().boxed()
        }
    }

    fn append(index: u64) -> Append {
        Append { vote: Vote::default(), previous: Some(at(index)), committed: None, entries: Vec::new() }
    }

    fn at(index: u64) -> Position {
        Position { term: 1, index }
    }

    /// A request with the one entry after `index`.
    fn with(index: u64) -> Append {
        let entry = Entry { position: at(index + 1), payload: crate::cluster::raft::Payload::Blank };
        Append { entries: vec![entry], ..append(index) }
    }

    fn matched(index: u64) -> Option<std::result::Result<AppendReply, StreamError>> {
        Some(Ok(AppendReply::Matched(Some(at(index)))))
    }

    const SHORT: Duration = Duration::from_millis(100);

    fn channel() -> (tokio::sync::mpsc::UnboundedSender<Append>, BoxStream<'static, Append>) {
        let (send, receive) = tokio::sync::mpsc::unbounded_channel();
        let next = |mut receive: tokio::sync::mpsc::UnboundedReceiver<Append>| async move {
            receive.recv().await.map(|append| (append, receive))
        };
        (send, stream::unfold(receive, next).boxed())
    }

    fn runtime() -> tokio::runtime::Runtime {
        tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap()
    }

    #[test]
    fn idle_stream_is_closed_and_reopened_on_demand() {
        runtime().block_on(async {
            let (link, (send, appends)) = (Arc::new(FakeMember::new(usize::MAX)), channel());
            let received = link.received.clone();
            let mut replies = std::pin::pin!(replies(link, appends, Box::new(|| false), SHORT, SHORT));
            assert!(tokio::time::timeout(SHORT * 2, replies.next()).await.is_err());
            assert_eq!(received.lock().streams, 0, "no stream is opened without a request");
            for index in 0..20 {
                send.send(append(index)).unwrap();
                assert_eq!(replies.next().await, matched(index));
            }
            assert_eq!(received.lock().streams, 1);
            assert!(tokio::time::timeout(SHORT * 3, replies.next()).await.is_err());
            send.send(append(20)).unwrap();
            assert_eq!(replies.next().await, matched(20));
            assert_eq!(received.lock().streams, 2);
            drop(send);
            assert_eq!(replies.next().await, None);
        });
    }

    #[test]
    fn commit_only_request_is_merged_into_the_next_or_delayed() {
        let commit = |index, committed| Append { committed: Some(at(committed)), ..append(index) };
        runtime().block_on(async {
            let (link, (send, appends)) = (Arc::new(FakeMember::new(usize::MAX)), channel());
            let received = link.received.clone();
            let mut replies = std::pin::pin!(replies(link, appends, Box::new(|| false), SHORT, SHORT));
            // A single entry does not make the stream busy.
            for append in [with(0), commit(1, 1), with(1), commit(2, 2), commit(2, 2), with(2), commit(3, 3)] {
                send.send(append).unwrap();
            }
            for index in [1, 1, 2, 2, 2, 3, 3] {
                assert_eq!(replies.next().await, matched(index), "all are answered, in order");
            }
            let sent = |append: &Append| (append.previous, append.entries.len());
            let sent: Vec<_> = received.lock().appends.iter().map(sent).collect();
            assert_eq!(sent, [(0, 1), (1, 0), (1, 1), (2, 1), (3, 0)].map(|(index, len)| (Some(at(index)), len)));
            // Each gets a reply: the skipped commit, the entry that supersedes it, and the final commit.
            for append in [commit(3, 3), with(3), commit(4, 4)] {
                send.send(append).unwrap();
            }
            drop(send);
            for index in [3, 4, 4] {
                assert_eq!(replies.next().await, matched(index), "in order even when nothing is in flight");
            }
            assert_eq!(replies.next().await, None);
        });
    }

    #[test]
    fn lease_holder_gets_every_commit_at_once() {
        runtime().block_on(async {
            let link = Arc::new(FakeMember::new(usize::MAX));
            let appends = stream::iter([with(0), with(1), append(2), with(2)]).boxed();
            assert_eq!(replies(link.clone(), appends, Box::new(|| true), SHORT, SHORT).count().await, 4);
            assert_eq!(link.received.lock().appends.len(), 4);
        });
    }

    #[test]
    fn skipped_request_inherits_the_preceding_conflict() {
        runtime().block_on(async {
            let (send, appends) = channel();
            let link = Arc::new(FakeMember { refuses: Some(at(1)), ..FakeMember::new(usize::MAX) });
            let mut replies = std::pin::pin!(replies(link, appends, Box::new(|| false), SHORT, SHORT));
            for append in [with(0), with(1), append(2), with(2)] {
                send.send(append).unwrap();
            }
            assert_eq!(replies.next().await, matched(1));
            for _ in 0..2 {
                assert_eq!(replies.next().await, Some(Ok(AppendReply::Conflict(at(1)))));
            }
            assert_eq!(replies.next().await, matched(3));
        });
    }

    #[test]
    fn closed_connection_ends_the_replies() {
        runtime().block_on(async {
            let appends = stream::iter([1, 2, 3].map(append)).chain(stream::pending());
            let link = Arc::new(FakeMember::new(2));
            let mut replies = std::pin::pin!(replies(link, appends.boxed(), Box::new(|| false), SHORT, SHORT));
            assert_eq!((replies.next().await, replies.next().await), (matched(1), matched(2)));
            assert_eq!(replies.next().await, None, "the third request is not sent on a new stream");
        });
    }
}
