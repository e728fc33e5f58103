//! What a write does where there is no room: it waits while room is being made, and then is refused,
//! or goes on waiting.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use nexus_kernel::interrupt::is_given_up;
use nexus_kernel::{Error, Result, StoreId};
use parking_lot::Mutex;

use crate::store::SegmentStore;
use crate::space::Orphans;
use crate::space::gauge::Asker;
use crate::space::gc_signal::{Changes, Waiter};
use crate::gc::SQUEEZE_BELOW_PERCENT;

/// Passes in a row that may free nothing before a write gives up, while others keep changing files.
const BARREN_PASSES: u32 = 3;
/// How long the space of a deleted blob may take to show as free: XFS frees it in the background.
const FREEING: Duration = Duration::from_millis(250);
/// How long a deleted file may take to be freed: the kernel has to forget it first, in a zone on every member. One that
/// takes longer is still open.
const REAPING: Duration = Duration::from_secs(1);
const REAPING_IN_ZONE: Duration = Duration::from_secs(4);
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
    /// Writes that have been stored.
    writes: AtomicU64,
    /// The deleted files that a refused write saw last, and since when they have been the same.
    orphans: Mutex<Option<(Orphans, Instant)>>,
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
            writes: AtomicU64::new(0),
            orphans: Mutex::new(None),
        }
    }
}

impl Room {
    /// Counts bytes that are handed to a store.
    pub fn moved(&self) -> &Arc<AtomicU64> {
        &self.moved
    }

    /// Counts a write, which may have turned older data into garbage.
    pub fn count_write(&self) {
        self.writes.fetch_add(1, Ordering::Relaxed);
    }

    /// An object is on its way.
    pub fn send(&self) -> Sending<'_> {
        self.sending.fetch_add(1, Ordering::Relaxed);
        Sending(self)
    }
}

/// What a refused caller waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Wanted {
    /// Uploads, and whatever else is cheap to free.
    Uploads,
    /// Disk space, even if much must be copied to free a little.
    Space,
}

/// One write's search for room.
#[derive(Default)]
pub struct Search {
    /// Set for calls that fail on a full disk even with [`WhenFull::Wait`].
    ignores_policy: bool,
    waiter: Option<Waiter>,
    /// The pass that it waits for, and since when.
    pass: Option<(u64, Instant)>,
    barren_passes: u32,
    /// When the collector first had nothing more to free.
    exhausted_at: Option<Instant>,
    /// Bytes that had moved when they were last seen to, and when that was.
    moved: Option<(u64, u64)>,
    /// [`SegmentStore::failed_tries`] then.
    failed_tries: Option<u64>,
}

impl Search {
    /// A search that ends when nothing frees space, whatever the policy says.
    pub fn without_policy() -> Search {
        Search { ignores_policy: true, ..Search::default() }
    }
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
    pub(crate) fn charge(&self, len: u64, asker: Asker) -> Result<()> {
        self.beside_copies(len, asker, &|| self.gauge.charge(len, asker))
    }

    /// Asks for room once more if it was refused, and copies of what stores have could be thrown out for it.
    pub(crate) fn beside_copies(&self, len: u64, asker: Asker, ask: &dyn Fn() -> Result<()>) -> Result<()> {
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
    pub(crate) fn check_backlog(&self, store: StoreId, len: u64) -> Result<()> {
        let most = self.room.backlog.load(Ordering::Relaxed);
        if most == u64::MAX || !self.is_far_store(store) {
            return Ok(());
        }
        let waiting = self.unsealed(|id| self.is_far(id));
        if waiting == 0 || waiting.saturating_add(len) <= most { Ok(()) } else { Err(Error::NoSpace) }
    }

    /// Waits for room after a write was refused with `full`; returns when it is worth another try.
    pub(crate) fn await_room(&self, search: &mut Search, wanted: Wanted, full: Error) -> Result<()> {
        if is_given_up() {
            return Err(Error::Interrupted);
        }
        if search.moved.is_none() {
            self.note_moved(search);
        }
        // Before the collector's state, so that a file that is freed just now shows in one or the other.
        let is_reaping = wanted == Wanted::Space && self.is_reaping()?;
        if self.await_collector(search, wanted)? {
            return Ok(());
        }
        search.barren_passes = 0;
        // Other members of a zone may go on deleting files for ever.
        let is_reaping = is_reaping && search.exhausted_at.get_or_insert_with(Instant::now).elapsed() < REAPING_IN_ZONE;
        let waits = !search.ignores_policy && self.room.waits.load(Ordering::Relaxed);
        let waits = waits || is_reaping || self.wake.has_freed_within(FREEING) || self.is_moving(search);
        if waits && self.wake.pause(LOOK) { Ok(()) } else { Err(full) }
    }

    /// Has the collector free space, and waits for it briefly. Returns false once there is nothing more to expect of it.
    fn await_collector(&self, search: &mut Search, wanted: Wanted) -> Result<bool> {
        let needs_space = wanted == Wanted::Space;
        search.waiter = needs_space.then(|| self.wake.waiter());
        if search.pass.is_none() {
            if search.barren_passes >= BARREN_PASSES || self.wake.is_barren(self.now_ms(), self.changes(), needs_space)
            {
                return Ok(false);
            }
            search.pass = self.wake.request_pass().map(|pass| (pass, Instant::now()));
        }
        let Some((pass, since)) = &mut search.pass else { return Ok(false) };
        if let Some(progressed) = self.wake.await_pass(*pass, LOOK) {
            search.barren_passes = if progressed { 0 } else { search.barren_passes + 1 };
            search.pass = None;
        } else if since.elapsed() >= Duration::from_millis(self.config.full_wait_ms) {
            // The collector is slow, or waits for a store. That is worth waiting for only if it has garbage to get to.
            let is_deleting = || self.condemned().into_iter().any(|blob| !self.is_far(blob));
            if !needs_space || self.garbage_bytes(SQUEEZE_BELOW_PERCENT)? == 0 && !is_deleting() {
                return Ok(false);
            }
            *since = Instant::now();
        }
        Ok(true)
    }

    /// A value that differs after anything that can make garbage.
    pub(crate) fn changes(&self) -> Changes {
        Changes { writes: self.room.writes.load(Ordering::Relaxed), allocated_bytes: self.allocated_bytes() }
    }

    /// Whether files were deleted so recently that their space may be about to come back.
    fn is_reaping(&self) -> Result<bool> {
        let orphans = self.orphans()?;
        if orphans.inos.is_empty() {
            return Ok(false);
        }
        let patience = if orphans.replicated { REAPING_IN_ZONE } else { REAPING };
        let mut seen = self.room.orphans.lock();
        seen.take_if(|(before, _)| before.inos != orphans.inos);
        Ok(seen.get_or_insert_with(|| (orphans, Instant::now())).1.elapsed() < patience)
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
