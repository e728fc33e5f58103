//! The transport over io_uring: one queue for each processor, its threads pinned there, so that
//! a request is answered on the processor where it was asked and nobody wakes another one.
//!
//! A queue has several threads, each with a ring of its own and one entry in it. The kernel
//! gives a request to the entry that became free last, so one thread does the work of a caller
//! that waits for each answer, and its caches stay warm; a thread that blocks in the handler
//! has no free entry, so it holds nobody up. Large reads are the exception: the kernel reads ahead
//! while the caller goes on, so a thread that is at them may run elsewhere. FORGET, INTERRUPT and notifications stay on
//! /dev/fuse, which the kernel keeps serving beside the rings.

mod affinity;
mod entry;

use std::fs;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Sender};

use io_uring::squeue::Entry128;
use io_uring::{IoUring, cqueue};
use rustix::thread::{CpuSet, sched_getaffinity};

use self::affinity::Affinity;
use self::entry::RingEntry;
use crate::abi::opcode;
use crate::dispatch::{Turn, finish, take};
use crate::pool::{Queue, WorkerPool};
use crate::protocol::reply::Encoded;
use crate::protocol::request::ParseError;
use crate::session::Shared;

/// Memory that payload buffers of all queues may fill, in bytes.
const PAYLOAD_BUDGET: usize = 64 << 20;
/// Most threads of a queue that is not stuck; beyond, requests wait in the kernel.
const MOST_THREADS: usize = 64;
/// Threads of a queue that wait for work while others are at it.
const SPARE: usize = 2;
/// Bytes of a transfer after which a thread that finds no more work gives its buffer's memory back.
const LARGE: usize = 64 << 10;
/// Bytes of a read for which it is worth to move the buffer to a huge page.
pub const GATHER_FROM: usize = 256 << 10;

/// The threads of one processor.
struct RingQueue {
    shared: Arc<Shared>,
    cpu: u16,
    pool: WorkerPool,
    /// Where this process may run, if that can be told.
    anywhere: Option<CpuSet>,
    /// The last regular file that a request was about, which the kernel is busy with; 0 for none yet.
    regular: AtomicU64,
}

/// Whether this process may make rings as they are needed here, and as many. Sandboxes and the sysctl
/// `kernel.io_uring_disabled` may forbid it, and so may limits of files and memory.
pub fn available() -> io::Result<()> {
    let ring = |_| IoUring::builder().setup_single_issuer().setup_defer_taskrun().build(2);
    let rings: io::Result<Vec<IoUring<Entry128, cqueue::Entry>>> = (0..possible_cpus()?).map(ring).collect();
    rings.map(drop)
}

/// Starts a queue for each processor there can be. They are of use once all have an entry: the kernel holds
/// requests back until then, for ever if one can't be made, which is an error therefore.
pub fn start(shared: &Arc<Shared>) -> io::Result<()> {
    let cpus = possible_cpus()?;
    let most = (PAYLOAD_BUDGET / shared.agreed.payload() / usize::from(cpus)).clamp(4, MOST_THREADS);
    let anywhere = sched_getaffinity(None).ok();
    let (made, first) = mpsc::channel();
    for cpu in 0..cpus {
        let queue = Arc::new(RingQueue {
            shared: Arc::clone(shared),
            cpu,
            pool: WorkerPool::new(most, SPARE),
            anywhere,
            regular: AtomicU64::new(0),
        });
        queue.grow(Some(made.clone()))?;
    }
    drop(made);
    first.iter().take(cpus.into()).collect()
}

impl Queue for RingQueue {
    fn pool(&self) -> &WorkerPool {
        &self.pool
    }

    fn reinforce(self: &Arc<Self>) -> io::Result<()> {
        self.grow(None)
    }
}

impl RingQueue {
    /// Starts one more thread; `made` hears whether it has an entry.
    fn grow(self: &Arc<Self>, made: Option<Sender<io::Result<()>>>) -> io::Result<()> {
        let Some(others) = self.pool.join() else { return Ok(()) };
        let queue = Arc::clone(self);
        let started = self.shared.thread_group.spawn(format!("fuse-ring-{}", self.cpu), move || {
            let served = queue.serve(others, made);
            queue.pool.leave();
            served
        });
        if started.is_err() {
            self.pool.leave();
        }
        started
    }

    /// Serves until the connection is over. An entry can't be taken back from the kernel before,
    /// so a queue only grows.
    fn serve(self: &Arc<Self>, others: usize, made: Option<Sender<io::Result<()>>>) -> io::Result<()> {
        let (late, extra) = (others > 0, others >= self.pool.usual());
        let mut affinity = Affinity::new(self.cpu, self.anywhere);
        let entry = RingEntry::new(self.cpu, self.shared.agreed.payload());
        if let Some(made) = made {
            let outcome = entry.as_ref().map(drop);
            // Whoever waits for it is there until all have told.
            let _ = made.send(outcome.map_err(|error| io::Error::new(error.kind(), error.to_string())));
        }
        let mut entry = match entry {
            Err(error) if late => {
                tracing::warn!("a thread for requests has no ring ({error}); they may wait for one another");
                return Ok(());
            }
            entry => entry?,
        };
        let device = &*self.shared.device;
        let node = self.regular.load(Ordering::Relaxed);
        let mut arrived = entry.register(device, (late && node != 0).then_some(node));
        loop {
            match arrived {
                Ok(()) => {}
                Err(error) if is_over(&error) => return Ok(()),
                Err(error) => return Err(error),
            }
            let (unique, encoded, moved) = self.answer(&mut entry, &mut affinity)?;
            arrived = entry.reply(device, unique, encoded, moved > LARGE, extra);
        }
    }

    /// Answers the request that has come: its number, the reply, and how many bytes of the
    /// buffer it used.
    fn answer(self: &Arc<Self>, entry: &mut RingEntry, affinity: &mut Affinity) -> io::Result<(u64, Encoded, usize)> {
        let handler = &*self.shared.handler;
        let (header, request) = entry.request().map_err(malformed)?;
        if matches!(header.opcode, opcode::READ | opcode::WRITE) {
            self.regular.store(header.node, Ordering::Relaxed);
        }
        let came = request.as_ref().map_or(0, |request| request.payload.len());
        let work = self.begin(came);
        let turn = take(handler, request, header);
        let filled = if let Turn::Fill(_, bulk) = &turn { bulk.size() as usize } else { 0 };
        affinity.choose(filled > LARGE);
        if filled >= GATHER_FROM {
            entry.gather();
        }
        // A request that wants no reply still has to give its entry back.
        let encoded = finish(handler, turn, entry.answer_room()).unwrap_or(Encoded { error: 0, len: 0 });
        self.pool.end(work);
        Ok((header.unique, encoded, came.max(encoded.len)))
    }
}

fn malformed(error: ParseError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// Whether an error only says that the mount is gone.
fn is_over(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOTCONN | libc::ECONNABORTED | libc::ECANCELED | libc::ENODEV))
}

/// Processors there can be, by the kernel's reckoning.
fn possible_cpus() -> io::Result<u16> {
    let text = fs::read_to_string("/sys/devices/system/cpu/possible")?;
    parse_cpus(&text).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, format!("processors: {text}")))
}

/// One more than the last number of a list such as `0-3,8-11`.
fn parse_cpus(list: &str) -> Option<u16> {
    let last = list.trim().rsplit(['-', ',']).next()?;
    last.parse::<u16>().ok()?.checked_add(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_of_processors() {
        assert_eq!(parse_cpus("0-1\n"), Some(2));
        assert_eq!(parse_cpus("0"), Some(1));
        assert_eq!(parse_cpus("0-3,8-11\n"), Some(12));
        assert_eq!(parse_cpus(""), None);
    }
}
