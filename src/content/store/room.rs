//! What a write does where there is no room: it waits while room is being made, and then is refused,
//! or goes on waiting.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use nexus_kernel::interrupt::is_given_up;
use nexus_kernel::{Error, Result, StoreId};

use super::SegmentStore;
use super::space::Asker;

/// How often a write asks for room that other writers take before it; content that goes to a store
/// meanwhile does not count.
const TRIES: u32 = 3;
/// How often a write that waits looks whether its caller has given up.
const LOOK: Duration = Duration::from_millis(100);

/// What is thrown out of copies beyond what a write needs, so that the next ones need not ask.
const SPARE_BYTES: u64 = 64 << 20;

/// How long an object on its way counts as making room though none of its bytes is taken.
const STILL_MS: u64 = 30_000;

/// How much of the disk content may take on its way to stores, and what a write does beyond that, or
/// where the disk is full.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RoomPolicy {
    /// Most bytes that may wait for stores that are far away, all of them together; `None` for as many
    /// as the disk takes.
    pub backlog_bytes: Option<u64>,
    /// What a write does when nothing makes room for it.
    pub when_full: WhenFull,
}

/// What a write does when nothing makes room for it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum WhenFull {
    /// It fails with [`Error::NoSpace`].
    #[default]
    Refuse,
    /// It waits until there is room, or its caller is killed.
    Wait,
}

/// The policy in force, and what is known of how room is made.
pub struct Room {
    backlog: AtomicU64,
    waits: AtomicBool,
    /// Grows with the bytes that are handed to stores, and with each object that arrives.
    moved: Arc<AtomicU64>,
    /// Objects on their way to stores that are far away.
    sending: AtomicUsize,
}

/// An object on its way, until this is dropped.
pub struct Sending<'a>(&'a Room);

impl Sending<'_> {
    /// It is there, and its segment has made room. That counts as a move, however long ago its bytes were taken.
    pub fn arrived(self) {
        self.0.moved.fetch_add(1, Ordering::SeqCst);
    }
}

impl Drop for Sending<'_> {
    fn drop(&mut self) {
        self.0.sending.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Default for Room {
    fn default() -> Room {
        Room {
            backlog: AtomicU64::new(u64::MAX),
            waits: AtomicBool::new(false),
            moved: Arc::default(),
            sending: AtomicUsize::new(0),
        }
    }
}

impl Room {
    /// Counts bytes that are handed to a store.
    pub fn moved(&self) -> &Arc<AtomicU64> {
        &self.moved
    }

    /// An object is on its way.
    pub fn send(&self) -> Sending<'_> {
        self.sending.fetch_add(1, Ordering::Relaxed);
        Sending(self)
    }
}

/// One write's search for room.
#[derive(Default)]
pub struct Search {
    tries: u32,
    /// Bytes that had moved when they were last seen to, and when that was.
    moved: Option<(u64, u64)>,
    /// [`SegmentStore::failed_tries`] then.
    failed_tries: Option<u64>,
}

impl SegmentStore {
    /// Changes what writes do where there is no room, for those that wait as well.
    pub fn set_room_policy(&self, policy: RoomPolicy) {
        self.room.backlog.store(policy.backlog_bytes.unwrap_or(u64::MAX), Ordering::Relaxed);
        self.room.waits.store(policy.when_full == WhenFull::Wait, Ordering::Relaxed);
    }

    /// What writes do where there is no room.
    pub fn room_policy(&self) -> RoomPolicy {
        let backlog = self.room.backlog.load(Ordering::Relaxed);
        let waits = self.room.waits.load(Ordering::Relaxed);
        RoomPolicy {
            backlog_bytes: (backlog != u64::MAX).then_some(backlog),
            when_full: if waits { WhenFull::Wait } else { WhenFull::Refuse },
        }
    }

    /// Takes room on this disk for `len` bytes.
    pub(super) fn charge(&self, len: u64, asker: Asker) -> Result<()> {
        self.beside_copies(len, asker, &|| self.gauge.charge(len, asker))
    }

    /// Asks for room once more if it was refused, and copies of what stores have could be thrown out for it.
    pub(super) fn beside_copies(&self, len: u64, asker: Asker, ask: &dyn Fn() -> Result<()>) -> Result<()> {
        let refused = ask();
        if refused != Err(Error::NoSpace) {
            return refused;
        }
        let (wanted, mut freed) = (self.gauge.lacking(len, asker).saturating_add(SPARE_BYTES), 0u64);
        for store in self.mounts.all() {
            if freed < wanted {
                freed = freed.saturating_add(store.objects.shrink(wanted - freed));
            }
        }
        if freed > 0 { ask() } else { refused }
    }

    /// Refuses `len` more bytes for a store that is far away where too many wait for such stores. One
    /// write finds room however small the limit is.
    pub(super) fn check_backlog(&self, store: StoreId, len: u64) -> Result<()> {
        let most = self.room.backlog.load(Ordering::Relaxed);
        if most == u64::MAX || !self.is_far_store(store) {
            return Ok(());
        }
        let waiting = self.unsealed(|id| self.is_far(id));
        if waiting == 0 || waiting.saturating_add(len) <= most { Ok(()) } else { Err(Error::NoSpace) }
    }

    /// Waits for room after a write was refused with `full`; returns when it is worth another try.
    pub(super) fn await_room(&self, search: &mut Search, full: Error) -> Result<()> {
        if search.moved.is_none() {
            self.note_moved(search);
        }
        if self.wake.wait_for_room(Duration::from_millis(self.config.full_wait_ms), self.now_ms()) {
            search.tries += 1;
            if search.tries <= TRIES {
                return Ok(());
            }
        }
        if is_given_up() {
            return Err(Error::Interrupted);
        }
        let waits = self.room.waits.load(Ordering::Relaxed) || self.is_moving(search);
        if waits && self.wake.pause(LOOK) { Ok(()) } else { Err(full) }
    }

    /// Whether content is on its way to a store, which makes room as soon as it is there.
    fn is_moving(&self, search: &mut Search) -> bool {
        // In this order, so that an object that arrives just now is seen as one or the other.
        let is_sending = self.room.sending.load(Ordering::SeqCst) > 0;
        let (moved, now) = (self.room.moved.load(Ordering::SeqCst), self.now_ms());
        match search.moved {
            Some((before, since)) if before == moved => {
                // A request to a bucket fails by itself once nothing moves; until then the line is only slow.
                let is_slow =
                    search.failed_tries.is_some_and(|then| self.failed_tries().is_none_or(|tries| tries == then));
                is_sending && (is_slow || now.saturating_sub(since) < STILL_MS)
            }
            // Whether or not another one is on its way just now.
            _ => {
                self.note_moved(search);
                true
            }
        }
    }

    fn note_moved(&self, search: &mut Search) {
        search.moved = Some((self.room.moved.load(Ordering::Relaxed), self.now_ms()));
        search.failed_tries = self.failed_tries();
    }

    /// Of all buckets that content waits for; `None` if there is no such one.
    fn failed_tries(&self) -> Option<u64> {
        let stores = self.mounts.all().into_iter();
        let awaited = stores.filter(|store| store.objects.address().is_some() && self.unsealed_bytes_of(store.id) > 0);
        awaited.filter_map(|store| Some(store.objects.traffic()?.failed_tries)).reduce(|all, failed| all + failed)
    }
}
