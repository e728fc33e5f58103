//! [`AppendGate`]: keeps an append through a volume's first mount in one piece.
//!
//! That mount writes through the page cache, so Linux splits a write that starts inside an uncached page into two
//! requests. It orders the appends of one mount, but another mount's could land between the two.

use std::collections::HashMap;
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use nexus_kernel::FileId;
use parking_lot::{Condvar, Mutex};

/// The longest that a file is reserved. A request that looks like a first piece may have been the whole write.
const TIMEOUT: Duration = Duration::from_millis(250);

/// Orders the appends to local files. All mounts of a volume share one.
#[derive(Default)]
pub(crate) struct AppendGate {
    reserved: Mutex<HashMap<FileId, (Owner, Instant)>>,
    released: Condvar,
}

/// Who a file is reserved for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Owner {
    /// The thread that is appending.
    Thread(ThreadId),
    /// The first mount's next append.
    SecondPiece,
}

impl AppendGate {
    /// Runs an append when it is its turn. `cached_range` is its offset and length, if it comes from the first mount.
    pub(super) fn run<T>(&self, file: FileId, cached_range: Option<(u64, usize)>, append: impl FnOnce() -> T) -> T {
        let mut reserved = self.reserved.lock();
        while let Some(&(owner, until)) = reserved.get(&file)
            && !(owner == Owner::SecondPiece && cached_range.is_some())
            && Instant::now() < until
        {
            self.released.wait_until(&mut reserved, until);
        }
        let now = Instant::now();
        reserved.retain(|_, (_, until)| now < *until);
        reserved.insert(file, (Owner::Thread(thread::current().id()), now + TIMEOUT));
        drop(reserved);
        let result = append();
        if cached_range.is_some_and(may_be_first_piece) {
            self.reserved.lock().insert(file, (Owner::SecondPiece, Instant::now() + TIMEOUT));
        } else {
            self.release(file);
        }
        result
    }

    /// Ends the calling thread's turn, if it has one. A further mount's append must do so before it invalidates the first
    /// mount's pages, which a waiting append may have locked.
    pub(super) fn release(&self, file: FileId) {
        let mut reserved = self.reserved.lock();
        if reserved.get(&file).is_some_and(|(owner, _)| *owner == Owner::Thread(thread::current().id())) {
            reserved.remove(&file);
            self.released.notify_all();
        }
    }
}

/// Whether a write starts inside a page and ends with it.
fn may_be_first_piece((offset, len): (u64, usize)) -> bool {
    let page = rustix::param::page_size() as u64;
    (len as u64) < page && offset % page + len as u64 == page
}
