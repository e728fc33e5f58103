//! One ring entry: its request and reply buffers, and the REGISTER and COMMIT_AND_FETCH commands.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use io_uring::squeue::Entry128;
use io_uring::{IoUring, cqueue, opcode, types};

use crate::abi;
use crate::device::write_reply;
use crate::protocol::reply::Encoded;
use crate::protocol::request::{Header, ParseError, Request};
use crate::protocol::writer::Writer;
use crate::sys::Pages;

/// How long an idle thread keeps the memory of large transfers.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Marks the unique ids of wake-up requests (see [`RingEntry::register`]). Linux's own ids never get this high.
const WAKE_UP_BIT: u64 = 1 << 62;
/// The number of wake-up requests so far.
static WAKE_UPS: AtomicU32 = AtomicU32::new(0);

/// A ring with one entry, owned by the thread that created it. The ring is dropped first, so that Linux stops using the
/// buffers before they are unmapped.
pub(crate) struct RingEntry {
    ring: IoUring<Entry128, cqueue::Entry>,
    queue: u16,
    commit_id: u64,
    /// The two `struct iovec` that describe the buffers to Linux.
    vectors: Box<[libc::iovec; 2]>,
    header: Pages,
    payload: Pages,
    /// Whether a large transfer has used the payload buffer since its memory was last released.
    holds_large_transfer: bool,
}

impl RingEntry {
    /// Creates a ring for `queue` with a buffer of `payload` bytes. Only the calling thread may use it.
    pub(super) fn new(queue: u16, payload: usize) -> io::Result<RingEntry> {
        let ring = IoUring::builder().setup_single_issuer().setup_defer_taskrun().build(2)?;
        let mut header = Pages::new(4096)?;
        let mut payload = Pages::new(payload)?;
        let vector = |base: &mut [u8]| libc::iovec { iov_base: base.as_mut_ptr().cast(), iov_len: base.len() };
        let head = header.bytes_mut().get_mut(..abi::RING_HEADER).unwrap_or_default();
        let vectors = Box::new([vector(head), vector(payload.bytes_mut())]);
        Ok(RingEntry { ring, queue, commit_id: 0, vectors, header, payload, holds_large_transfer: false })
    }

    /// Registers the entry with the connection and waits for its first request.
    ///
    /// Requests that found no free entry wait in Linux until an entry of their queue commits a reply; registering a new
    /// entry does not fetch them. An entry that is added later therefore triggers a wake-up request. It sends a
    /// RETRIEVE notification, which Linux answers with a request on the sending CPU's queue. The notification must name
    /// a regular file that Linux has cached: `wake_node`.
    pub(super) fn register(&mut self, device: &OwnedFd, wake_node: Option<u64>) -> io::Result<()> {
        self.push(device, abi::RING_REGISTER)?;
        if let Some(node) = wake_node {
            self.ring.submit()?;
            let unique = WAKE_UP_BIT | (u64::from(WAKE_UPS.fetch_add(1, Ordering::Relaxed)) << 1);
            // `fuse_notify_retrieve_out`, asking for zero bytes.
            let mut body = [0; 32];
            Writer::new(&mut body).u64(unique).u64(node);
            // If the connection has ended, the wait below reports it. If the file is no longer cached, its request has
            // completed, and that reply fetched the next request.
            let _ = write_reply(device, 0, abi::notify::RETRIEVE, &body);
        }
        self.wait(None)
    }

    /// Sends the reply and waits for the next request.
    ///
    /// After a `large` transfer, the buffer's memory is released if no request arrives within a timeout. The timeout is
    /// very short for an `extra` entry, one beyond the queues' memory budget.
    pub(super) fn reply(
        &mut self,
        device: &OwnedFd,
        unique: u64,
        encoded: Encoded,
        large: bool,
        extra: bool,
    ) -> io::Result<()> {
        let bytes = self.header.bytes_mut();
        let mut head = Writer::new(bytes);
        head.u32((abi::OUT_HEADER + encoded.len) as u32).u32(encoded.error as u32).u64(unique);
        if let Some(size) = bytes.get_mut(abi::RING_ENTRY_AT + 16..abi::RING_ENTRY_AT + 20) {
            size.copy_from_slice(&(encoded.len as u32).to_ne_bytes());
        }
        self.push(device, abi::RING_COMMIT_AND_FETCH)?;
        self.holds_large_transfer |= large;
        self.wait(self.holds_large_transfer.then_some(if extra { IDLE_TIMEOUT / 500 } else { IDLE_TIMEOUT }))
    }

    /// Parses the request that has arrived. The header is available even if the rest is malformed.
    pub(super) fn request(&mut self) -> Result<(Header, Result<Request<'_>, ParseError>), ParseError> {
        let head = self.header.bytes();
        let mut entry_fields = crate::protocol::reader::Reader::new(head.get(abi::RING_ENTRY_AT..).unwrap_or_default());
        let (_flags, commit_id, len) = (entry_fields.u64()?, entry_fields.u64()?, entry_fields.u32()?);
        self.commit_id = commit_id;
        let header = Header::parse(head)?;
        let payload = self.payload.bytes().get(..len as usize).ok_or(ParseError::Length);
        Ok((header, payload.and_then(|payload| Request::from_ring(head, payload))))
    }

    /// Prepares the payload buffer for a large reply from disk. This erases the request.
    pub(super) fn use_huge_pages(&mut self) {
        self.payload.use_huge_pages();
    }

    /// The buffer for the reply's body.
    pub(super) fn reply_buffer(&mut self) -> &mut [u8] {
        self.payload.bytes_mut()
    }

    #[allow(unsafe_code, reason = "a submission refers to memory by raw address")]
    fn push(&mut self, device: &OwnedFd, command: u32) -> io::Result<()> {
        // struct fuse_uring_cmd_req: flags, commit_id, qid.
        let mut request = [0; 80];
        Writer::new(&mut request).u64(0).u64(self.commit_id).u16(self.queue);
        let vectors = self.vectors.as_ptr() as u64;
        let mut entry =
            opcode::UringCmd80::new(types::Fd(device.as_raw_fd()), command).cmd(request).addr(Some(vectors)).build();
        // SAFETY: `struct io_uring_sqe` has its `len` at byte 24 (linux/io_uring.h), and the io-uring crate has no
        // setter for it. The entry is larger than that, and not shared.
        unsafe { (&raw mut entry).cast::<u32>().byte_add(24).write(self.vectors.len() as u32) };
        // SAFETY: the vectors, and both buffers that they point to, live as long as the ring.
        unsafe { self.ring.submission().push(&entry) }
            .map_err(|_| io::Error::other("the io_uring submission queue is full"))
    }

    /// Waits until the last command completes with a new request or an error. After `idle_timeout` it releases the
    /// payload buffer's memory, which is safe because Linux fills the buffer only while this thread waits.
    fn wait(&mut self, idle_timeout: Option<Duration>) -> io::Result<()> {
        let mut idle_timeout = idle_timeout.map(types::Timespec::from);
        loop {
            let waited = match &idle_timeout {
                None => self.ring.submit_and_wait(1),
                Some(limit) => self.ring.submitter().submit_with_args(1, &types::SubmitArgs::new().timespec(limit)),
            };
            if let Some(done) = self.ring.completion().next() {
                return match done.result() {
                    0.. => Ok(()),
                    error => Err(io::Error::from_raw_os_error(-error)),
                };
            }
            match waited {
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.raw_os_error() == Some(libc::ETIME) => {
                    self.payload.release();
                    self.holds_large_transfer = false;
                    idle_timeout = None;
                }
                Err(error) => return Err(error),
            }
        }
    }
}
