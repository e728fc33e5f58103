//! Serves `trace` and `top`.
//!
//! The thread of a request only puts an `Event` into each watcher's queue. The watcher's own thread finds the paths,
//! adds up and sends.

mod event;
mod paths;
mod queue;
mod tally;

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_control::{Parts, Reply, TopOrder, TracedRequest};
use nexus_errors::{CodedResult, error};
use nexus_kernel::NexusFs;

pub(crate) use event::{Event, Origin};
use paths::Paths;
use queue::Subscription;
pub(crate) use queue::WATCHERS;
use tally::Tally;

/// The intervals of `top`, in milliseconds.
pub const INTERVALS_MS: RangeInclusive<u64> = 100..=3_600_000;
/// The rows of a table of `top`.
pub const ROWS: RangeInclusive<u64> = 1..=1000;
/// How often an empty queue is polled. Requests wake nobody, which would cost each of them a system call.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The longest silence. Only sending shows that a client is gone.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// The most requests in one part of a reply.
const BATCH: usize = 1024;

/// One client's view of the requests.
pub(crate) struct Watcher<'a> {
    subscription: Subscription<'static>,
    paths: Paths,
    is_over: &'a dyn Fn() -> bool,
}

impl<'a> Watcher<'a> {
    /// Starts to watch the mounts of `fs`, until `is_over` or until the client is gone.
    pub(crate) fn start(fs: Arc<NexusFs>, is_over: &'a dyn Fn() -> bool) -> CodedResult<Watcher<'a>> {
        Ok(Watcher { subscription: WATCHERS.subscribe()?, paths: Paths::new(fs), is_over })
    }

    /// Sends each request. The first part is empty, and tells the client that nothing is missed from now on.
    pub(crate) fn trace(mut self, parts: &mut Parts<'_>) -> CodedResult<Reply> {
        parts(Reply::Trace { requests: Vec::new(), lost: 0 })?;
        let mut sent = Instant::now();
        loop {
            let is_over = (self.is_over)();
            let (requests, lost) = self.next_batch();
            if !requests.is_empty() || lost > 0 || sent.elapsed() >= HEARTBEAT {
                parts(Reply::Trace { requests, lost })?;
                sent = Instant::now();
            } else if is_over {
                return Ok(Reply::Done);
            }
        }
    }

    /// Sends a report for each interval. [`Reply::Done`] is the first part, and the heartbeat.
    pub(crate) fn top(
        mut self,
        interval_ms: u64,
        rows: u64,
        order: TopOrder,
        parts: &mut Parts<'_>,
    ) -> CodedResult<Reply> {
        if !INTERVALS_MS.contains(&interval_ms) || !ROWS.contains(&rows) {
            return Err(error!(
                InvalidInput,
                "invalid request: expected an interval of 100ms to 1h, and 1 to 1000 rows"
            ));
        }
        parts(Reply::Done)?;
        let (mut tally, mut began, mut sent) = (Tally::default(), Instant::now(), Instant::now());
        while !(self.is_over)() {
            let (requests, lost) = self.next_batch();
            tally.add(&requests, lost);
            let elapsed = began.elapsed();
            if elapsed >= Duration::from_millis(interval_ms) {
                began += elapsed;
                let report = std::mem::take(&mut tally).into_report(elapsed, rows as usize, order);
                parts(Reply::Top { report: Box::new(report) })?;
            } else if sent.elapsed() >= HEARTBEAT {
                parts(Reply::Done)?;
                sent = Instant::now();
            }
        }
        Ok(Reply::Done)
    }

    /// Returns the next requests, and how many were lost before them. Waits briefly if there are none.
    fn next_batch(&mut self) -> (Vec<TracedRequest>, u64) {
        let (events, lost) = self.subscription.take(BATCH);
        if lost > 0 {
            // A rename may be among them.
            self.paths.clear();
        } else if events.is_empty() {
            std::thread::sleep(POLL_INTERVAL);
        }
        (events.iter().map(|event| event.describe(&mut self.paths)).collect(), lost)
    }
}
