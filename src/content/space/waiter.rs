//! [`SpaceWaiter`]: backpressure for writes that find the disk full or the upload backlog at its limit.
//!
//! Such a write waits while GC or uploads are freeing space. After that it fails or keeps waiting, as the
//! [`DiskFullPolicy`] says.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use nexus_kernel::util::interrupt::is_cancelled;
use nexus_kernel::{Error, Result, StoreId};
use parking_lot::Mutex;

use super::LAST_RESORT_LIVE_PERCENT;
use crate::context::Context;
use crate::metadata::known_blobs_exactly;
use crate::segment::table::SegmentTable;
use crate::space::dead_replicas::{self, DeadReplicas};
use crate::space::deletion::DeletionQueue;
use crate::space::gc_signal::{Changes, GcSignal, Waiter};
use crate::space::zones::{Orphans, ZoneRegistry};
use crate::store_table::StoreTable;
use crate::upload::progress::UploadProgress;
use crate::zones::is_own;

/// Passes in a row that may free nothing before a write gives up, while others keep changing files.
const MAX_FUTILE_PASSES: u32 = 3;
/// How long the space of a deleted blob may take to show as free: XFS frees it in the background.
const FREE_DELAY: Duration = Duration::from_millis(250);
/// How long a deleted file may take to be freed: Linux has to forget it first, in a zone on every member. One that
/// takes longer is still open.
const REAP_TIMEOUT: Duration = Duration::from_secs(1);
const ZONE_REAP_TIMEOUT: Duration = Duration::from_secs(4);
/// How often a waiting write checks whether its caller was interrupted.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long an upload that transfers no bytes still counts as making progress.
const STALL_TIMEOUT_MS: u64 = 30_000;

/// Limits the upload backlog, and sets what a write does when the backlog or the disk is full.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskFullPolicy {
    /// Maximum bytes pending upload, over all remote stores. With `None`, only the disk's size limits it.
    pub backlog_bytes: Option<u64>,
    /// What a write does when no space can be freed for it.
    pub when_full: WhenFull,
}

/// What a write does when no space can be freed for it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum WhenFull {
    /// It fails with [`Error::NoSpace`].
    #[default]
    Refuse,
    /// It waits until there is space or its caller is killed.
    Wait,
}

/// What a blocked write is waiting for.
#[derive(Clone, Copy)]
pub(crate) enum WaitFor {
    /// Uploads, and whatever else is cheap to free.
    Uploads,
    /// Disk space, even if much must be copied to free a little.
    Space {
        /// The bytes that must be freed before the write fits.
        shortfall_bytes: u64,
    },
}

/// The content on this disk that waits for the zones' stores.
#[derive(Clone, Copy, Default)]
pub struct ZoneBacklog {
    /// All of it.
    pub bytes: u64,
    /// The part whose uploads advance, so that its space is about to be free.
    pub advancing_bytes: u64,
}

/// Measures the [`ZoneBacklog`] when the disk is full.
pub(crate) type ZoneBacklogCounter = Box<dyn Fn() -> ZoneBacklog + Send + Sync>;

/// The state of one write across its retries.
#[derive(Default)]
pub(crate) struct WaitState {
    /// Set for calls that fail on a full disk even with [`WhenFull::Wait`].
    ignores_policy: bool,
    waiter: Option<Waiter>,
    /// The GC pass that it is waiting for, and since when.
    pass: Option<(u64, Instant)>,
    futile_passes: u32,
    /// When GC first had nothing more to free.
    exhausted_at: Option<Instant>,
    /// The upload progress counter, and when it was last seen to change.
    progress: Option<(u64, u64)>,
    /// The number of failed store requests at that time.
    failed_tries: Option<u64>,
}

impl WaitState {
    /// A wait that ends when no space can be freed, regardless of the policy.
    pub(super) fn without_policy() -> WaitState {
        WaitState { ignores_policy: true, ..WaitState::default() }
    }
}

/// Holds the policy, and blocks writes while space is being freed.
pub(crate) struct SpaceWaiter {
    ctx: Arc<Context>,
    stores: Arc<StoreTable>,
    segments: Arc<SegmentTable>,
    zones: Arc<ZoneRegistry>,
    deletions: Arc<DeletionQueue>,
    uploads: Arc<UploadProgress>,
    signal: Arc<GcSignal>,
    /// The backlog limit in bytes; `u64::MAX` if there is none.
    backlog: AtomicU64,
    /// Whether the policy is [`WhenFull::Wait`].
    waits: AtomicBool,
    /// The number of successful writes.
    writes: AtomicU64,
    /// The orphans that a blocked write last saw, and since when they have been the same.
    orphans: Mutex<Option<(Orphans, Instant)>>,
    pub(crate) dead_replicas: DeadReplicas,
    zone_backlog: Mutex<Option<ZoneBacklogCounter>>,
}

impl SpaceWaiter {
    pub(crate) fn new(
        ctx: Arc<Context>,
        stores: Arc<StoreTable>,
        segments: Arc<SegmentTable>,
        zones: Arc<ZoneRegistry>,
        deletions: Arc<DeletionQueue>,
        uploads: Arc<UploadProgress>,
        signal: Arc<GcSignal>,
    ) -> SpaceWaiter {
        SpaceWaiter {
            ctx,
            stores,
            segments,
            zones,
            deletions,
            uploads,
            signal,
            backlog: AtomicU64::new(u64::MAX),
            waits: AtomicBool::new(false),
            writes: AtomicU64::new(0),
            orphans: Mutex::new(None),
            dead_replicas: DeadReplicas::default(),
            zone_backlog: Mutex::new(None),
        }
    }

    pub(crate) fn set_zone_backlog_counter(&self, count: ZoneBacklogCounter) {
        *self.zone_backlog.lock() = Some(count);
    }

    pub(super) fn zone_backlog(&self) -> ZoneBacklog {
        self.zone_backlog.lock().as_ref().map(|count| count()).unwrap_or_default()
    }

    /// Counts a write, which may have turned older data into garbage.
    pub(crate) fn count_write(&self) {
        self.writes.fetch_add(1, Ordering::Relaxed);
    }

    /// Sets the policy. It also applies to writes that are already waiting.
    pub(crate) fn set_policy(&self, policy: DiskFullPolicy) {
        self.backlog.store(policy.backlog_bytes.unwrap_or(u64::MAX), Ordering::Relaxed);
        self.waits.store(policy.when_full == WhenFull::Wait, Ordering::Relaxed);
    }

    /// The policy in effect.
    pub(crate) fn policy(&self) -> DiskFullPolicy {
        let backlog = self.backlog.load(Ordering::Relaxed);
        let waits = self.waits.load(Ordering::Relaxed);
        DiskFullPolicy {
            backlog_bytes: (backlog != u64::MAX).then_some(backlog),
            when_full: if waits { WhenFull::Wait } else { WhenFull::Refuse },
        }
    }

    /// Fails if `len` more bytes for a remote store would exceed the backlog limit. An empty backlog always admits one
    /// write, however low the limit.
    pub(crate) fn check_backlog(&self, store: StoreId, len: u64) -> Result<()> {
        let most = self.backlog.load(Ordering::Relaxed);
        if most == u64::MAX || !self.stores.is_remote_store(store) {
            return Ok(());
        }
        let waiting = self.segments.unsealed_bytes(|id| self.stores.is_remote(id));
        if waiting == 0 || waiting.saturating_add(len) <= most { Ok(()) } else { Err(Error::NoSpace) }
    }

    /// Waits after a write failed with `full`. Returns `Ok` when a retry is worthwhile, and `full` when it is not.
    pub(crate) fn wait(&self, wait: &mut WaitState, wanted: WaitFor, full: Error) -> Result<()> {
        if is_cancelled() {
            return Err(Error::Interrupted);
        }
        if wait.progress.is_none() {
            self.record_progress(wait);
        }
        // Check in this order, and before GC's state, so that bytes that die right now show up in one of the checks.
        let awaits_zone_uploads = match wanted {
            // A smaller backlog does not help, and other members may keep it from ever being empty.
            WaitFor::Space { shortfall_bytes } => self.zone_backlog().advancing_bytes >= shortfall_bytes.max(1),
            WaitFor::Uploads => false,
        };
        if awaits_zone_uploads {
            // An upload leaves garbage, and the time to free that begins only afterwards.
            wait.futile_passes = 0;
            wait.exhausted_at = None;
        }
        let needs_space = matches!(wanted, WaitFor::Space { .. });
        let is_reaping = needs_space && self.is_reaping()?;
        let has_dead_replicas = needs_space && self.dead_replicas.are_being_freed();
        if self.await_gc(wait, needs_space)? {
            return Ok(());
        }
        wait.futile_passes = 0;
        // Other members of a zone may go on deleting and rewriting files for ever.
        let mut is_within = |timeout| wait.exhausted_at.get_or_insert_with(Instant::now).elapsed() < timeout;
        let is_reaping =
            is_reaping && is_within(ZONE_REAP_TIMEOUT) || has_dead_replicas && is_within(dead_replicas::FREE_TIMEOUT);
        let waits = !wait.ignores_policy && self.waits.load(Ordering::Relaxed);
        let waits = waits
            || is_reaping
            || awaits_zone_uploads
            || self.signal.has_freed_within(FREE_DELAY)
            || self.uploads_are_progressing(wait);
        if waits && self.signal.pause(POLL_INTERVAL) { Ok(()) } else { Err(full) }
    }

    /// Asks GC to free space and waits briefly. Returns false once GC can do no more.
    fn await_gc(&self, wait: &mut WaitState, needs_space: bool) -> Result<bool> {
        wait.waiter = needs_space.then(|| self.signal.waiter());
        if wait.pass.is_none() {
            if wait.futile_passes >= MAX_FUTILE_PASSES
                || self.signal.is_futile(self.ctx.now_ms(), self.changes(), needs_space)
            {
                return Ok(false);
            }
            wait.pass = self.signal.request_pass().map(|pass| (pass, Instant::now()));
        }
        let Some((pass, since)) = &mut wait.pass else { return Ok(false) };
        if let Some(progressed) = self.signal.await_pass(*pass, POLL_INTERVAL) {
            wait.futile_passes = if progressed { 0 } else { wait.futile_passes + 1 };
            wait.pass = None;
        } else if since.elapsed() >= Duration::from_millis(self.ctx.config.full_wait_ms) {
            // GC is slow, or is waiting for a store. Keep waiting only if there is garbage for it to collect.
            let is_deleting = || self.deletions.condemned().into_iter().any(|blob| !self.stores.is_remote(blob));
            if !needs_space || self.garbage_bytes(LAST_RESORT_LIVE_PERCENT)? == 0 && !is_deleting() {
                return Ok(false);
            }
            *since = Instant::now();
        }
        Ok(true)
    }

    /// A value that changes after any operation that can create garbage.
    pub(crate) fn changes(&self) -> Changes {
        Changes {
            writes: self.writes.load(Ordering::Relaxed),
            allocated_bytes: self.zones.allocated_bytes(),
            zone_backlog_bytes: self.zone_backlog().bytes,
        }
    }

    /// Whether files were deleted so recently that their space may be about to come back.
    fn is_reaping(&self) -> Result<bool> {
        let orphans = self.zones.orphans()?;
        if orphans.inos.is_empty() {
            return Ok(false);
        }
        let timeout = if orphans.replicated { ZONE_REAP_TIMEOUT } else { REAP_TIMEOUT };
        let mut seen = self.orphans.lock();
        seen.take_if(|(before, _)| before.inos != orphans.inos);
        Ok(seen.get_or_insert_with(|| (orphans, Instant::now())).1.elapsed() < timeout)
    }

    /// Whether the volume's uploads are making progress. Each one frees its segment when it completes.
    fn uploads_are_progressing(&self, wait: &mut WaitState) -> bool {
        // Read in this order, so that an upload that completes right now shows up in one or the other.
        let is_sending = self.uploads.is_active();
        let (progress, now) = (self.upload_counter(), self.ctx.now_ms());
        match wait.progress {
            Some((before, since)) if before == progress => {
                // A stalled request to a bucket times out by itself. Until one fails, the link is merely slow.
                let is_slow =
                    wait.failed_tries.is_some_and(|then| self.failed_tries().is_none_or(|tries| tries == then));
                is_sending && (is_slow || now.saturating_sub(since) < STALL_TIMEOUT_MS)
            }
            // There was progress, whether or not an upload is in flight right now.
            _ => {
                self.record_progress(wait);
                true
            }
        }
    }

    /// Changes whenever an upload advances. A store takes a whole segment at once, and may send it for minutes.
    fn upload_counter(&self) -> u64 {
        let sent_bytes: u64 = self.stores.all().iter().map(|store| store.objects.observed().sent_bytes).sum();
        self.uploads.counter().wrapping_add(sent_bytes)
    }

    fn record_progress(&self, wait: &mut WaitState) {
        wait.progress = Some((self.upload_counter(), self.ctx.now_ms()));
        wait.failed_tries = self.failed_tries();
    }

    /// Failed requests to all buckets that have uploads pending, or `None` if there is no such bucket.
    fn failed_tries(&self) -> Option<u64> {
        let stores = self.stores.all().into_iter();
        let awaited =
            stores.filter(|store| store.objects.address().is_some() && self.segments.unsealed_bytes_for(store.id) > 0);
        awaited.filter_map(|store| Some(store.objects.stats()?.failed_tries)).reduce(|all, failed| all + failed)
    }

    /// Dead bytes in local blobs that are less than `percent` live.
    pub(super) fn garbage_bytes(&self, percent: u64) -> Result<u64> {
        let known = known_blobs_exactly(&self.zones.all(), percent)?;
        let local = known.iter().filter(|(id, _)| is_own(self.ctx.config.writer, **id) && !self.stores.is_remote(**id));
        Ok(local.filter(|(_, blob)| blob.is_below(percent)).map(|(_, blob)| blob.len.saturating_sub(blob.live)).sum())
    }
}
