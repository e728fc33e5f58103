//! [`Budget`]: limits the memory of a diff or plan, and returns it to the operating system afterwards.
//!
//! glibc keeps freed memory in the arena of the thread that allocated it. Operations run on different threads, so
//! without a trim, their peaks add up. The same happens within a large operation: it replaces what the caches hold, which
//! frees memory in other arenas while its own grows. So a thread trims periodically while one runs.

use std::cell::{Cell, RefCell};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use nexus_errors::{CodedError, error};
use nexus_kernel::util::progress::{self, Progress};
use nexus_kernel::{Error, Result};

/// One operation may have one change for this many bytes of the volume's memory limit.
const BYTES_PER_CHANGE: u64 = 1024;
/// A shorter operation has allocated little, and would be slowed noticeably by a trim.
const MIN_DURATION: Duration = Duration::from_millis(500);
/// An operation with this many changes is trimmed while it runs.
const LARGE_CHANGES: usize = 50_000;
/// The pause between those trims. Each takes some tens of milliseconds, and locks one arena at a time.
const TRIM_INTERVAL: Duration = Duration::from_secs(1);
/// How many trims follow a large operation. Its report and the mounts' invalidations are freed only after its end.
const TRIMS_AFTERWARDS: usize = 10;

thread_local! {
    /// The limit of this thread's operation, and whether it has been exceeded.
    static LIMIT: Cell<Limit> = const { Cell::new(Limit { max_changes: u64::MAX, is_exceeded: false }) };
    /// Exists once this thread's operation has turned out to be large.
    static TRIMMER: RefCell<Option<Trimmer>> = const { RefCell::new(None) };
}

#[derive(Clone, Copy)]
struct Limit {
    max_changes: u64,
    is_exceeded: bool,
}

/// Reports how many changes a comparison has found. Fails if that is more than this thread's [`Budget`] allows.
pub(super) fn count_changes(found: usize) -> Result<()> {
    progress::report(Progress::Comparing(found));
    let limit = LIMIT.get();
    // Without a budget, nothing would stop the trimmer.
    let has_budget = limit.max_changes != u64::MAX;
    if has_budget && found >= LARGE_CHANGES && TRIMMER.with_borrow(Option::is_none) {
        TRIMMER.set(Some(Trimmer::start()));
    }
    if found as u64 <= limit.max_changes {
        return Ok(());
    }
    LIMIT.set(Limit { is_exceeded: true, ..limit });
    Err(Error::TooLong)
}

/// Limits the comparisons of this thread. When it is dropped, it releases the allocator's free memory if it has lived long.
pub(crate) struct Budget {
    began: Instant,
    outer: Limit,
}

impl Budget {
    /// Starts an operation on a volume with this memory limit.
    pub(super) fn of(memory_bytes: u64) -> Budget {
        let outer = LIMIT.replace(Limit { max_changes: memory_bytes / BYTES_PER_CHANGE, is_exceeded: false });
        Budget { began: Instant::now(), outer }
    }

    /// Explains the failure of an operation that has exceeded its limit.
    pub(super) fn refusal(&self) -> Option<CodedError> {
        let Limit { max_changes, is_exceeded } = LIMIT.get();
        is_exceeded.then(|| {
            error!(
                LimitExceeded,
                "there are more than {max_changes} changes, and the volume's memory limit allows one for each KiB"
            )
            .hint("name some of the paths at a time, or mount the volume with a larger --memory")
        })
    }
}

impl Drop for Budget {
    fn drop(&mut self) {
        LIMIT.set(self.outer);
        TRIMMER.set(None);
        if self.began.elapsed() >= MIN_DURATION {
            release_free_memory();
        }
    }
}

/// A thread that releases the allocator's free memory periodically, until shortly after this is dropped.
struct Trimmer {
    _operation: Arc<()>,
}

impl Trimmer {
    fn start() -> Trimmer {
        let operation = Arc::new(());
        let watched = Arc::downgrade(&operation);
        if let Err(error) = thread::Builder::new().name("nexus-trim".into()).spawn(move || Trimmer::run(&watched)) {
            tracing::debug!("cannot start a thread, so free memory is released only after the operation: {error}");
        }
        Trimmer { _operation: operation }
    }

    fn run(operation: &Weak<()>) {
        let mut remaining = TRIMS_AFTERWARDS;
        while remaining > 0 {
            release_free_memory();
            thread::sleep(TRIM_INTERVAL);
            if operation.strong_count() == 0 {
                remaining -= 1;
            }
        }
    }
}

/// Returns the allocator's free memory to the operating system.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[expect(unsafe_code, reason = "malloc_trim(3) has no safe wrapper")]
pub fn release_free_memory() {
    // SAFETY: this is glibc's signature. The function takes no pointers, and is thread-safe.
    unsafe extern "C" {
        safe fn malloc_trim(pad: usize) -> std::ffi::c_int;
    }
    malloc_trim(0);
}

/// Does nothing, because only glibc needs it.
#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
pub fn release_free_memory() {}
