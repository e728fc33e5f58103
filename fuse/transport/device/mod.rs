//! The classic transport: worker threads read requests from `/dev/fuse` and write replies to it.

mod idle;
pub(crate) mod pause;
mod retention;

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno as Os;

use self::idle::Idleness;
use self::pause::Phase;
use self::retention::Retention;
use crate::abi::{IN_HEADER, OUT_HEADER, init, opcode};
use crate::dispatch::{Pending, begin, finish};
use crate::pool::{MIN_IDLE_THREADS, Queue, WorkerPool};
use crate::protocol::request::{Header, Request};
use crate::protocol::writer::Writer;
use crate::session::Shared;
use crate::sys::Pages;
use crate::uring::HUGE_PAGE_MIN_BYTES;

/// A second after its last transfer of more bytes than this, a temporary worker returns its buffer's memory to the system.
/// The few buffers on huge pages are exempt, because mapping them again costs more than filling them.
const LARGE_TRANSFER_BYTES: usize = 64 << 10;

/// Space for the headers that precede the payload of a request, in bytes.
const HEADER_BYTES: usize = 4096;

/// The pause after a FORGET while io_uring carries the other requests. Meanwhile Linux batches further FORGETs without
/// waking this thread. Otherwise unlinking many files would wake it, on another CPU, once per file.
const FORGET_BATCH_DELAY: Duration = Duration::from_millis(2);

/// Serves a connection through `/dev/fuse` with a worker pool that grows while all workers are blocked.
pub(crate) struct DeviceQueue {
    shared: Arc<Shared>,
    pool: WorkerPool,
    beside_rings: bool,
    idleness: Idleness,
}

/// The result of one `read` on the device.
enum Message {
    /// A request of this many bytes.
    Request(usize),
    /// No request; try again.
    Again,
    /// The connection has ended.
    Gone,
}

impl Queue for DeviceQueue {
    fn pool(&self) -> &WorkerPool {
        &self.pool
    }

    fn add_worker(self: &Arc<Self>) -> io::Result<()> {
        self.spawn_worker(true)
    }
}

impl DeviceQueue {
    /// Starts `threads` workers in a pool that grows to `max_threads`. With 0, it has workers only while it is in use.
    pub(crate) fn start(shared: &Arc<Shared>, threads: usize, max_threads: usize) -> io::Result<()> {
        DeviceQueue::launch(shared, threads, max_threads, false)
    }

    /// Starts serving the requests that io_uring does not carry.
    pub(crate) fn start_beside_rings(shared: &Arc<Shared>, max_threads: usize) -> io::Result<()> {
        DeviceQueue::launch(shared, 1, max_threads, true)
    }

    fn launch(shared: &Arc<Shared>, threads: usize, max_threads: usize, beside_rings: bool) -> io::Result<()> {
        let pool = WorkerPool::new(max_threads.max(threads), 1);
        let queue =
            Arc::new(DeviceQueue { shared: Arc::clone(shared), pool, beside_rings, idleness: Idleness::default() });
        for _ in 0..threads.max(1) {
            queue.spawn_worker(false)?;
        }
        if threads == 0 {
            idle::watch(&queue)?;
        }
        Ok(())
    }

    /// Starts a worker if the pool has a free slot. A `temporary` worker exits when it is no longer needed.
    fn spawn_worker(self: &Arc<Self>, temporary: bool) -> io::Result<()> {
        if self.pool.join().is_none() {
            return Ok(());
        }
        let (queue, phase) = (Arc::clone(self), self.shared.pause.add_worker());
        let started = self.shared.thread_group.spawn("fuse-device".to_owned(), move || {
            let served = queue.serve(temporary, &phase);
            if served.is_err() {
                queue.pool.leave();
            }
            served
        });
        if started.is_err() {
            self.pool.leave();
        }
        started
    }

    /// Serves requests until the connection ends or is parked. A worker that returns `Ok` has released its pool slot.
    fn serve(self: &Arc<Self>, temporary: bool, phase: &Arc<Mutex<Phase>>) -> io::Result<()> {
        let cloned = if self.shared.answers_early { None } else { clone_device(&self.shared.device) };
        let device: &OwnedFd = cloned.as_ref().unwrap_or(&self.shared.device);
        // Holds the request and then its reply. Only the pages that are touched use memory.
        let mut buffer = Pages::new(self.shared.negotiated.payload() + HEADER_BYTES)?;
        let mut retention: Option<Arc<Retention>> = None;
        loop {
            if retention.take_if(|retention| retention.has_expired()).is_some() && !buffer.uses_huge_pages() {
                buffer.release();
            }
            // epoll(7) does not know of postponed requests.
            if !self.shared.pause.has_postponed() && self.idleness.leave_if_parked(&self.pool) {
                return Ok(());
            }
            let next = || match self.shared.pause.take_postponed(buffer.bytes_mut()) {
                Some(len) => Ok(Message::Request(len)),
                None => read_message(device, buffer.bytes_mut()),
            };
            let len = match self.shared.pause.read(phase, next)? {
                Message::Request(len) => len,
                Message::Again => continue,
                Message::Gone => {
                    self.shared.handler.ended();
                    self.pool.leave();
                    return Ok(());
                }
            };
            self.idleness.note_request();
            let work = self.begin(len);
            let handled = self.handle(device, len, &mut buffer);
            self.pool.end(work);
            let (used, was_forget) = handled?;
            if len >= HUGE_PAGE_MIN_BYTES {
                // One large write is usually followed by more.
                buffer.use_huge_pages();
            }
            if temporary && used.max(len) > LARGE_TRANSFER_BYTES && !buffer.uses_huge_pages() {
                retention = retention.or_else(|| Retention::begin(phase));
                match &retention {
                    Some(retention) => retention.renew(),
                    None => buffer.release(),
                }
            }
            if was_forget && self.beside_rings {
                std::thread::sleep(FORGET_BATCH_DELAY);
            }
            if temporary && self.pool.leave_if_idle(MIN_IDLE_THREADS, Instant::now()) {
                return Ok(());
            }
        }
    }

    /// Handles the request in the first `len` bytes of `buffer`. Returns the size of the reply, and whether the request
    /// was a FORGET.
    fn handle(&self, device: &OwnedFd, len: usize, buffer: &mut Pages) -> io::Result<(usize, bool)> {
        let message = buffer.bytes().get(..len).unwrap_or_default();
        let header = Header::parse(message).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        let handler = &*self.shared.handler;
        let request = match self.shared.negotiated.flags & init::SETXATTR_EXT {
            0 => Request::from_older_message(message),
            _ => Request::from_message(message),
        };
        let pending = begin(handler, request, header);
        if header.opcode == opcode::SETLKW && matches!(pending, Pending::Replied(crate::Reply::Silence)) {
            self.shared.pause.postpone(message.to_vec());
        }
        if matches!(&pending, Pending::Fill(_, bulk) if bulk.size() as usize >= HUGE_PAGE_MIN_BYTES) {
            buffer.use_huge_pages();
        }
        let reply_buffer = buffer.bytes_mut().get_mut(..self.shared.negotiated.payload()).unwrap_or_default();
        let Some(encoded) = finish(handler, pending, reply_buffer) else {
            return Ok((0, matches!(header.opcode, opcode::FORGET | opcode::BATCH_FORGET)));
        };
        let body = reply_buffer.get(..encoded.len).unwrap_or_default();
        match write_reply(device, header.unique, encoded.error, body) {
            Ok(()) => {}
            // The caller was killed, or the connection has ended, which the next read will report.
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENODEV)) => {}
            // Linux rejected the reply as invalid, and has returned an error to the caller.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
                tracing::error!("Linux rejected the reply to {header:?}: {error}");
            }
            Err(error) => return Err(error),
        }
        Ok((encoded.len, false))
    }
}

/// Reads one message.
fn read_message(device: impl AsFd, input: &mut [u8]) -> io::Result<Message> {
    match rustix::io::read(device, input) {
        Ok(len) if len >= IN_HEADER => Ok(Message::Request(len)),
        Ok(_) => Err(io::ErrorKind::UnexpectedEof.into()),
        // ENOENT means that the request was withdrawn.
        Err(Os::INTR | Os::AGAIN | Os::NOENT) => Ok(Message::Again),
        Err(Os::NODEV | Os::CONNABORTED) => Ok(Message::Gone),
        Err(errno) => Err(errno.into()),
    }
}

/// Reads the first message of a connection. Returns `None` if the connection ends before that.
pub(crate) fn read_first(device: impl AsFd) -> io::Result<Option<Vec<u8>>> {
    let mut input = vec![0; crate::abi::MIN_READ_BUFFER];
    loop {
        match read_message(&device, &mut input)? {
            Message::Request(len) => {
                input.truncate(len);
                return Ok(Some(input));
            }
            Message::Again => {}
            Message::Gone => return Ok(None),
        }
    }
}

/// Writes a reply. If `unique` is 0 it writes a notification, and `error` is the notification code.
pub(crate) fn write_reply(device: impl AsFd, unique: u64, error: i32, body: &[u8]) -> io::Result<()> {
    let mut head = [0; OUT_HEADER];
    Writer::new(&mut head).u32((OUT_HEADER + body.len()) as u32).u32(error as u32).u64(unique);
    loop {
        match rustix::io::writev(&device, &[IoSlice::new(&head), IoSlice::new(body)]) {
            Ok(_) => return Ok(()),
            Err(Os::INTR) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
}

/// Opens another descriptor for the same connection, so that threads do not contend for one lock. Returns `None` if
/// that fails, as it does for a user who may not open the device; the original descriptor works too.
pub fn clone_device(device: &OwnedFd) -> Option<OwnedFd> {
    let cloned = rustix::fs::open("/dev/fuse", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty()).ok()?;
    crate::sys::clone_device(&cloned, device).ok()?;
    Some(cloned)
}
