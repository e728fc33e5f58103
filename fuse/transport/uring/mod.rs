//! The io_uring transport: one queue per CPU, with its threads pinned to that CPU.
//!
//! A request is handled on the CPU where it was issued, which avoids cross-CPU wake-ups. Each thread of a queue has its
//! own ring with a single entry. Linux assigns a request to the most recently freed entry, so one thread with warm
//! caches serves a caller that waits for each reply. A thread that blocks in the handler has no free entry, so it
//! delays no other request.
//!
//! A thread that handles a large read may run on any CPU, because Linux reads ahead while the caller keeps running.
//! FORGET, INTERRUPT and notifications still use `/dev/fuse`, which Linux serves alongside the rings.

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
use crate::dispatch::{Pending, begin, finish};
use crate::pool::{Queue, WorkerPool};
use crate::protocol::reply::Encoded;
use crate::protocol::request::ParseError;
use crate::session::Shared;

/// The total size of the payload buffers of all queues, in bytes.
const PAYLOAD_BUDGET: usize = 64 << 20;
/// The most threads of a queue that is not stalled. Further requests wait in Linux.
const MAX_THREADS: usize = 64;
/// Idle threads that each queue tries to keep.
const SPARE_THREADS: usize = 2;
/// After a transfer of more bytes than this, a thread that goes idle releases its buffer's memory.
const LARGE_TRANSFER_BYTES: usize = 64 << 10;
/// Transfers of at least this many bytes are worth moving the buffer to a huge page.
pub(crate) const HUGE_PAGE_MIN_BYTES: usize = 256 << 10;

/// The request queue of one CPU.
struct RingQueue {
    shared: Arc<Shared>,
    cpu: u16,
    pool: WorkerPool,
    /// The CPUs that this process may use, if known.
    allowed: Option<CpuSet>,
    /// The regular file most recently read or written, which Linux is likely to have cached. 0 if there is none yet.
    recent_file: AtomicU64,
}

/// Checks that this process may create enough rings of the required kind. Sandboxes, the sysctl
/// `kernel.io_uring_disabled`, and limits on open files or memory can prevent it.
pub(crate) fn available() -> io::Result<()> {
    let ring = |_| IoUring::builder().setup_single_issuer().setup_defer_taskrun().build(2);
    let rings: io::Result<Vec<IoUring<Entry128, cqueue::Entry>>> = (0..possible_cpus()?).map(ring).collect();
    rings.map(drop)
}

/// Starts one queue per possible CPU. Linux holds back all requests until every queue has an entry, so failing to
/// create one is fatal.
pub(crate) fn start(shared: &Arc<Shared>) -> io::Result<()> {
    let cpus = possible_cpus()?;
    let max_threads = (PAYLOAD_BUDGET / shared.negotiated.payload() / usize::from(cpus)).clamp(4, MAX_THREADS);
    let allowed = sched_getaffinity(None).ok();
    let (ready, readiness) = mpsc::channel();
    for cpu in 0..cpus {
        let queue = Arc::new(RingQueue {
            shared: Arc::clone(shared),
            cpu,
            pool: WorkerPool::new(max_threads, SPARE_THREADS),
            allowed,
            recent_file: AtomicU64::new(0),
        });
        queue.spawn_worker(Some(ready.clone()))?;
    }
    drop(ready);
    readiness.iter().take(cpus.into()).collect()
}

impl Queue for RingQueue {
    fn pool(&self) -> &WorkerPool {
        &self.pool
    }

    fn add_worker(self: &Arc<Self>) -> io::Result<()> {
        self.spawn_worker(None)
    }
}

impl RingQueue {
    /// Starts a worker if the pool has a free slot. `ready` receives whether its ring entry could be created.
    fn spawn_worker(self: &Arc<Self>, ready: Option<Sender<io::Result<()>>>) -> io::Result<()> {
        let Some(others) = self.pool.join() else { return Ok(()) };
        let queue = Arc::clone(self);
        let started = self.shared.thread_group.spawn(format!("fuse-ring-{}", self.cpu), move || {
            let served = queue.serve(others, ready);
            queue.pool.leave();
            served
        });
        if started.is_err() {
            self.pool.leave();
        }
        started
    }

    /// Serves requests until the connection ends. An entry cannot be unregistered before then, so a queue never
    /// shrinks.
    fn serve(self: &Arc<Self>, others: usize, ready: Option<Sender<io::Result<()>>>) -> io::Result<()> {
        let (late, extra) = (others > 0, others >= self.pool.normal_limit());
        let mut affinity = Affinity::new(self.cpu, self.allowed);
        let entry = RingEntry::new(self.cpu, self.shared.negotiated.payload());
        if let Some(ready) = ready {
            let outcome = entry.as_ref().map(drop);
            // The receiver waits until every queue has reported.
            let _ = ready.send(outcome.map_err(|error| io::Error::new(error.kind(), error.to_string())));
        }
        let mut entry = match entry {
            Err(error) if late => {
                tracing::warn!(
                    "cannot create a ring for another FUSE worker thread ({error}); requests may be delayed"
                );
                return Ok(());
            }
            entry => entry?,
        };
        let device = &*self.shared.device;
        let node = self.recent_file.load(Ordering::Relaxed);
        let mut arrived = entry.register(device, (late && node != 0).then_some(node));
        loop {
            match arrived {
                Ok(()) => {}
                Err(error) if is_disconnect(&error) => return Ok(()),
                Err(error) => return Err(error),
            }
            let (unique, encoded, used_bytes) = self.handle(&mut entry, &mut affinity)?;
            arrived = entry.reply(device, unique, encoded, used_bytes > LARGE_TRANSFER_BYTES, extra);
        }
    }

    /// Handles the request in `entry`. Returns its unique id, the encoded reply, and how many bytes of the buffer were
    /// used.
    fn handle(self: &Arc<Self>, entry: &mut RingEntry, affinity: &mut Affinity) -> io::Result<(u64, Encoded, usize)> {
        let handler = &*self.shared.handler;
        let (header, request) = entry.request().map_err(malformed)?;
        if matches!(header.opcode, opcode::READ | opcode::WRITE) {
            self.recent_file.store(header.node, Ordering::Relaxed);
        }
        let request_bytes = request.as_ref().map_or(0, |request| request.payload.len());
        let work = self.begin(request_bytes);
        let pending = begin(handler, request, header);
        let filled = if let Pending::Fill(_, bulk) = &pending { bulk.size() as usize } else { 0 };
        affinity.set_for_transfer(filled > LARGE_TRANSFER_BYTES);
        if filled >= HUGE_PAGE_MIN_BYTES {
            entry.use_huge_pages();
        }
        // A request that takes no reply must still return its entry.
        let encoded = finish(handler, pending, entry.reply_buffer()).unwrap_or(Encoded { error: 0, len: 0 });
        self.pool.end(work);
        Ok((header.unique, encoded, request_bytes.max(encoded.len)))
    }
}

fn malformed(error: ParseError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// Whether `error` only means that the connection has ended.
fn is_disconnect(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOTCONN | libc::ECONNABORTED | libc::ECANCELED | libc::ENODEV))
}

/// The number of possible CPUs, including offline ones.
fn possible_cpus() -> io::Result<u16> {
    let text = fs::read_to_string("/sys/devices/system/cpu/possible")?;
    parse_cpus(&text).ok_or_else(|| {
        io::Error::new(io::ErrorKind::InvalidData, format!("cannot parse the list of possible CPUs: {text}"))
    })
}

/// Returns the highest number in a list such as `0-3,8-11`, plus one.
fn parse_cpus(list: &str) -> Option<u16> {
    let last = list.trim().rsplit(['-', ',']).next()?;
    last.parse::<u16>().ok()?.checked_add(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_lists_are_parsed() {
        assert_eq!(parse_cpus("0-1\n"), Some(2));
        assert_eq!(parse_cpus("0"), Some(1));
        assert_eq!(parse_cpus("0-3,8-11\n"), Some(12));
        assert_eq!(parse_cpus(""), None);
    }
}
