//! Invalidates the attributes and names that Linux has cached, after other nodes change them.
//!
//! Invalidating attributes takes no lock that a waiting caller may hold, so pending invalidations are sent before every
//! reply. A program that has observed a later event therefore never sees older attributes. A background thread, which
//! runs while there are changes, sends them between replies. It also prunes dentries, after which Linux keeps only the stale
//! names of files that are in use.
//!
//! Linux does not update attributes atomically: it marks them valid before it has stored all of them, including the
//! size. A concurrent `stat` could see the invalidated values. So changed attributes are first sent with a TTL of zero,
//! and with a real TTL only once Linux has stored them.
//!
//! Linux discards a reply that crosses an invalidation, so a read that has asked for the new size would end at the old
//! one. A file that is opened after a change therefore gets a *grace period* without invalidations, which lasts until
//! Linux has been sent its size. It needs none, because its attributes are not cacheable meanwhile.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use nexus_fuse_transport::Notifier;
use parking_lot::{Condvar, Mutex};

use super::lookup_count::LookupCounts;
use crate::adapter::view::FILE_TTL;

/// Maximum number of queued inodes. Beyond it, everything that Linux has cached is invalidated.
const MAX_QUEUED: usize = 1 << 16;
/// The delay before an invalidation is repeated, in case it raced with a reply about the same name or inode.
const REPEAT_DELAY: Duration = Duration::from_millis(20);
/// How long Linux caches attributes.
const CACHED_FOR: Duration = FILE_TTL;
/// The time allowed for the caller's thread to store a reply's attributes in Linux's cache.
const STORE_DELAY: Duration = Duration::from_millis(10);
/// The time allowed for a program that has opened a file to ask for its size, and for the reply, which may wait for a
/// quorum's disks.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// What remains of a grace period after that reply.
const GRACE_AFTER_REPLY: Duration = Duration::from_millis(500);
/// How long the background thread waits for work before it exits.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of slots that record changes. Inodes share slots.
const SLOTS: usize = 4096;

/// Sends the cache invalidations of one mount.
pub(crate) struct Invalidator {
    shared: Arc<Shared>,
    notifier: OnceLock<Notifier>,
}

struct Shared {
    lookups: Arc<LookupCounts>,
    changes: Changes,
    /// Inodes whose new attributes Linux may still be storing.
    arriving: Mutex<Arriving>,
    /// The end of each grace period. They are added and removed only with `sending` locked.
    grace: Mutex<HashMap<u64, Instant>>,
    /// Whether `state` has invalidations to send before the next reply.
    has_pending: AtomicBool,
    /// Inodes that Linux did not know yet when they were invalidated, because a reply with their old attributes was in
    /// flight. A request for such an inode shows that the reply has arrived, so the inode is invalidated again.
    raced: Mutex<HashMap<u64, Instant>>,
    /// Whether `raced` has entries.
    has_raced: AtomicBool,
    state: Mutex<State>,
    /// Held while invalidations are sent.
    sending: Mutex<()>,
    wake_up: Condvar,
}

/// A position in the sequence of changes.
#[derive(Clone, Copy)]
pub(crate) struct Since(pub(super) u64);

/// Numbers changes and invalidations, and records the latest number for each inode.
struct Changes {
    count: AtomicU64,
    /// The latest change of any inode that maps to each slot.
    slots: Vec<AtomicU64>,
    /// The latest change that affected all inodes.
    all: AtomicU64,
}

impl Changes {
    fn new() -> Changes {
        let slots = (0..SLOTS).map(|_| AtomicU64::new(0)).collect();
        Changes { count: AtomicU64::new(0), slots, all: AtomicU64::new(0) }
    }

    fn next(&self) -> u64 {
        self.count.fetch_add(1, Ordering::SeqCst) + 1
    }

    fn slot_of(&self, node: u64) -> &AtomicU64 {
        // Consecutive inodes get different slots.
        let place = (node ^ (node >> 32)) as usize % SLOTS;
        self.slots.get(place).unwrap_or(&self.all)
    }

    fn note(&self, node: u64) {
        self.slot_of(node).fetch_max(self.next(), Ordering::SeqCst);
    }

    fn note_all(&self) {
        self.all.fetch_max(self.next(), Ordering::SeqCst);
    }

    fn now(&self) -> Since {
        Since(self.count.load(Ordering::SeqCst))
    }

    fn has_any(&self, node: u64, since: Since) -> bool {
        self.slot_of(node).load(Ordering::SeqCst) > since.0 || self.all.load(Ordering::SeqCst) > since.0
    }
}

/// Inodes whose attributes Linux may still be storing, with the time by which it has finished.
#[derive(Default)]
struct Arriving {
    nodes: HashMap<u64, Instant>,
    order: VecDeque<(Instant, u64)>,
}

#[derive(Default)]
struct State {
    /// Inodes whose attributes have changed, by FUSE node id.
    changed: HashSet<u64>,
    /// Inodes that have lost a name.
    renamed: VecDeque<u64>,
    /// Invalidations to repeat, ordered by due time.
    repeats: VecDeque<(Instant, u64)>,
    everything: bool,
    has_thread: bool,
    stopped: bool,
}

impl Invalidator {
    /// Creates the invalidator of a mount with these lookup counts.
    pub(crate) fn new(lookups: Arc<LookupCounts>) -> Invalidator {
        let shared = Shared {
            lookups,
            changes: Changes::new(),
            arriving: Mutex::default(),
            grace: Mutex::default(),
            has_pending: AtomicBool::new(false),
            raced: Mutex::default(),
            has_raced: AtomicBool::new(false),
            state: Mutex::default(),
            sending: Mutex::default(),
            wake_up: Condvar::new(),
        };
        Invalidator { shared: Arc::new(shared), notifier: OnceLock::new() }
    }

    /// Sets the notifier that sends the invalidations.
    pub(crate) fn set_notifier(&self, notifier: Notifier) {
        let _ = self.notifier.set(notifier);
    }

    /// The connection's notifier, once it is set.
    pub(crate) fn notifier(&self) -> Option<&Notifier> {
        self.notifier.get()
    }

    /// The current position in the sequence of changes, or `None` if there is no notifier.
    pub(crate) fn now(&self) -> Option<Since> {
        self.notifier.get()?;
        Some(self.shared.changes.now())
    }

    /// Returns a position that is later than all before.
    pub(crate) fn advance(&self) -> Since {
        Since(self.shared.changes.next())
    }

    /// Whether Linux may cache attributes of `node` that were read after `since`. `is_certain` is false for a directory
    /// entry, which is only sent if it fits in the reply.
    pub(crate) fn may_keep(&self, node: u64, since: Option<Since>, is_certain: bool) -> bool {
        let (shared, now) = (&self.shared, Instant::now());
        let is_current =
            since.is_some_and(|since| !shared.changes.has_any(node, since)) && shared.arrived(node, now, is_certain);
        let is_in_grace = if is_certain { shared.shorten_grace(node, now) } else { shared.is_in_grace(node) };
        is_current && !is_in_grace
    }

    /// Whether `node` may have changed after `since`.
    pub(crate) fn has_changed(&self, node: u64, since: Option<Since>) -> bool {
        since.is_none_or(|since| self.shared.changes.has_any(node, since))
    }

    /// Queues the invalidation of the attributes of all inodes that `select` accepts, and makes no reply in flight cacheable.
    pub(crate) fn changed_all(&self, select: impl Fn(u64) -> bool) {
        self.shared.changes.note_all();
        self.changed(self.shared.lookups.all().into_iter().filter(|node| select(*node)), false);
    }

    /// Whether Linux supports pruning the dentries of an inode.
    pub(crate) fn can_prune(&self) -> bool {
        self.notifier.get().is_some_and(Notifier::prunes)
    }

    /// Queues the invalidation of inodes that others have changed, and with `names` of their dentries too. The change
    /// must already be applied.
    pub(crate) fn changed(&self, nodes: impl Iterator<Item = u64>, names: bool) {
        let shared = &self.shared;
        // Record the change first: a concurrent reply then either sees it, or has already counted its lookup.
        let nodes = nodes.inspect(|node| shared.changes.note(*node));
        let known: Vec<u64> = nodes.filter(|node| shared.lookups.mark_changed(*node)).collect();
        let Some(notifier) = self.notifier.get() else { return };
        if known.is_empty() {
            return;
        }
        let mut state = self.shared.state.lock();
        if names {
            state.renamed.extend(&known);
        }
        state.changed.extend(known);
        if state.changed.len() > MAX_QUEUED || state.renamed.len() > MAX_QUEUED {
            state.all();
        }
        self.wake(&mut state, notifier);
    }

    /// Invalidates a dentry and everything cached below it. This waits for the directory's lock, so use it only on a
    /// directory that no program is in, and never while handling a request.
    pub(crate) fn unnamed(&self, dir: u64, name: &[u8]) {
        let Some(notifier) = self.notifier.get() else { return };
        if let Err(error) = notifier.entry_changed(dir, name) {
            tracing::debug!("cannot invalidate a hidden directory entry: {error}");
        }
    }

    /// Queues the invalidation of everything that Linux has cached.
    pub(crate) fn replaced(&self) {
        self.shared.changes.note_all();
        let Some(notifier) = self.notifier.get() else { return };
        let mut state = self.shared.state.lock();
        state.all();
        self.wake(&mut state, notifier);
    }

    /// Wakes the background thread, starting it if needed.
    fn wake(&self, state: &mut State, notifier: &Notifier) {
        self.shared.has_pending.store(true, Ordering::SeqCst);
        if !state.has_thread {
            let (shared, notifier) = (self.shared.clone(), notifier.clone());
            let spawned = std::thread::Builder::new().name("zone-notices".into()).spawn(move || shared.run(&notifier));
            match spawned {
                Ok(_) => state.has_thread = true,
                Err(error) => {
                    tracing::warn!("cannot start the invalidation thread, so remote changes will appear late: {error}")
                }
            }
        }
        self.shared.wake_up.notify_one();
    }

    /// Sends everything that is queued, including the repeats that are not due yet.
    pub(crate) fn send_queued(&self) {
        let Some(notifier) = self.notifier.get() else { return };
        self.shared.deliver(notifier);
        // The background thread may have taken names from the queue. It schedules their repeats before it prunes them.
        let mut state = self.shared.state.lock();
        let mut names: Vec<u64> = state.renamed.drain(..).collect();
        names.extend(state.repeats.drain(..).map(|(_, node)| node));
        drop(state);
        self.shared.prune_names(notifier, &names);
    }

    /// Prunes the dentries of these inodes now, unless they are in use.
    pub(crate) fn prune(&self, nodes: &[u64]) {
        if let Some(notifier) = self.notifier.get() {
            self.shared.prune_names(notifier, nodes);
        }
    }

    /// Sends all pending attribute invalidations. Call before replying to a request for `node`.
    pub(crate) fn deliver(&self, node: u64) {
        let Some(notifier) = self.notifier.get() else { return };
        let shared = &self.shared;
        if shared.has_pending.load(Ordering::SeqCst) {
            shared.deliver(notifier);
        }
        if shared.has_raced.load(Ordering::SeqCst) && shared.raced.lock().contains_key(&node) {
            let _turn = shared.sending.lock();
            shared.invalidate(node, notifier);
        }
    }

    /// Starts or extends the grace period of a file in a replicated zone if Linux may have an old size. Call before
    /// replying to its OPEN.
    pub(crate) fn opened(&self, node: u64) {
        let Some(notifier) = self.notifier.get() else { return };
        let shared = &self.shared;
        self.deliver(node);
        if !shared.take_size_doubt(node) {
            return;
        }
        let turn = shared.sending.lock();
        // From here on no reply is cacheable, and the invalidation makes Linux discard those in flight.
        if shared.grace.lock().insert(node, Instant::now() + GRACE_PERIOD).is_none() {
            shared.send(node, notifier);
        }
        drop(turn);
        self.wake(&mut shared.state.lock(), notifier);
    }
}

impl Drop for Invalidator {
    fn drop(&mut self) {
        self.shared.state.lock().stopped = true;
        self.shared.wake_up.notify_one();
    }
}

impl State {
    fn all(&mut self) {
        self.changed.clear();
        self.renamed.clear();
        self.repeats.clear();
        self.everything = true;
    }
}

impl Shared {
    /// Whether Linux's cached attributes of `node` were never invalidated, or were replaced long enough ago to be
    /// stored.
    fn arrived(&self, node: u64, now: Instant, is_sent: bool) -> bool {
        let lookups = &self.lookups;
        let is_dropped = if is_sent { lookups.take_dropped(node) } else { lookups.is_dropped(node) };
        let mut arriving = self.arriving.lock();
        while let Some((at, first)) = arriving.order.front().copied().filter(|(at, _)| *at <= now) {
            arriving.order.pop_front();
            if arriving.nodes.get(&first) == Some(&at) {
                arriving.nodes.remove(&first);
            }
        }
        if is_dropped && is_sent {
            arriving.nodes.insert(node, now + STORE_DELAY);
            arriving.order.push_back((now + STORE_DELAY, node));
        }
        !is_dropped && !arriving.nodes.contains_key(&node)
    }

    /// Invalidates the attributes of an inode. Returns `false` if Linux does not know it.
    fn drop_attributes(&self, node: u64, notifier: &Notifier) -> std::io::Result<bool> {
        // Set the flag first, so that the next reply counts as the first after the invalidation.
        self.lookups.drop_attributes(node);
        let dropped = notifier.inode_changed(node, -1, 0);
        // Set it again: the request that cleared it may predate the invalidation, and Linux then discards its reply.
        self.changes.note(node);
        self.lookups.drop_attributes(node);
        dropped
    }

    fn is_in_grace(&self, node: u64) -> bool {
        self.grace.lock().contains_key(&node)
    }

    /// Whether Linux may have an old size of a file that is being opened. A reply since the invalidation proves
    /// nothing: if its request was queued before that, Linux has discarded it.
    fn take_size_doubt(&self, node: u64) -> bool {
        self.lookups.take_changed(node) || self.lookups.is_dropped(node)
    }

    /// Lets the grace period of an inode end soon, because its attributes are being sent. Returns whether it has one.
    fn shorten_grace(&self, node: u64, now: Instant) -> bool {
        let mut grace = self.grace.lock();
        let Some(end) = grace.get_mut(&node) else { return false };
        if *end > now + GRACE_AFTER_REPLY {
            *end = now + GRACE_AFTER_REPLY;
            drop(grace);
            let _state = self.state.lock();
            self.wake_up.notify_one();
        }
        true
    }

    /// Ends the grace periods that are over. Each ends with an invalidation, because Linux caches ACLs without a TTL.
    fn end_grace_periods(&self, notifier: &Notifier, now: Instant) {
        let _turn = self.sending.lock();
        let over: Vec<u64> = self.grace.lock().iter().filter(|(_, end)| **end <= now).map(|(node, _)| *node).collect();
        for node in over {
            self.send(node, notifier);
            self.grace.lock().remove(&node);
        }
    }

    /// Invalidates the attributes of an inode, unless it is in its grace period. Call with `sending` locked.
    fn invalidate(&self, node: u64, notifier: &Notifier) {
        if self.is_in_grace(node) { self.lookups.drop_attributes(node) } else { self.send(node, notifier) }
    }

    /// Sends an invalidation, and schedules a repeat if Linux does not know the inode yet.
    fn send(&self, node: u64, notifier: &Notifier) {
        match self.drop_attributes(node, notifier) {
            Ok(is_known) => self.record_result(node, is_known, Instant::now()),
            Err(error) => tracing::debug!("cannot invalidate cached attributes: {error}"),
        }
    }

    fn record_result(&self, node: u64, is_known: bool, now: Instant) {
        let mut raced = self.raced.lock();
        let is_recent = raced.get(&node).is_none_or(|since| now.saturating_duration_since(*since) < CACHED_FOR);
        // Either a reply with this inode is in flight, or Linux has just forgotten it.
        let is_in_flight = !is_known && is_recent && self.lookups.has(node);
        if is_in_flight {
            raced.entry(node).or_insert(now);
        } else {
            raced.remove(&node);
        }
        self.has_raced.store(!raced.is_empty(), Ordering::SeqCst);
        drop(raced);
        if is_in_flight {
            self.state.lock().repeats.push_back((now + REPEAT_DELAY, node));
            self.wake_up.notify_one();
        }
    }

    fn deliver(&self, notifier: &Notifier) {
        // A concurrent caller waits here until the invalidations that were dequeued have been sent.
        let _turn = self.sending.lock();
        let changed = {
            let mut state = self.state.lock();
            if std::mem::take(&mut state.everything) {
                let all = self.lookups.all();
                state.renamed = all.iter().copied().collect();
                state.changed = all.into_iter().collect();
            }
            std::mem::take(&mut state.changed)
        };
        changed.into_iter().for_each(|node| self.invalidate(node, notifier));
        let state = self.state.lock();
        self.has_pending.store(!state.changed.is_empty() || state.everything, Ordering::SeqCst);
    }

    fn run(&self, notifier: &Notifier) {
        let mut state = self.state.lock();
        let mut has_timed_out = false;
        while !state.stopped {
            let is_idle = std::mem::take(&mut has_timed_out);
            let now = Instant::now();
            if self.has_pending.load(Ordering::SeqCst) {
                parking_lot::MutexGuard::unlocked(&mut state, || self.deliver(notifier));
            }
            let mut names: Vec<u64> = Vec::new();
            while let Some((_, node)) = state.repeats.front().copied().filter(|(at, _)| *at <= now) {
                state.repeats.pop_front();
                names.push(node);
            }
            let renamed = std::mem::take(&mut state.renamed);
            state.repeats.extend(renamed.iter().map(|node| (now + REPEAT_DELAY, *node)));
            names.extend(renamed);
            if !names.is_empty() {
                parking_lot::MutexGuard::unlocked(&mut state, || self.prune_names(notifier, &names));
                continue;
            }
            if self.has_pending.load(Ordering::SeqCst) {
                continue;
            }
            let grace_end = self.grace.lock().values().min().copied();
            if grace_end.is_some_and(|end| end <= now) {
                parking_lot::MutexGuard::unlocked(&mut state, || self.end_grace_periods(notifier, now));
                continue;
            }
            match state.repeats.front().map(|(at, _)| *at).into_iter().chain(grace_end).min() {
                Some(at) => drop(self.wake_up.wait_until(&mut state, at)),
                // Whoever is sending may still schedule a repeat.
                None if is_idle && !self.sending.is_locked() => break,
                None => has_timed_out = self.wake_up.wait_for(&mut state, IDLE_TIMEOUT).timed_out(),
            }
        }
        state.has_thread = false;
    }

    fn prune_names(&self, notifier: &Notifier, nodes: &[u64]) {
        for node in nodes {
            let turn = self.sending.lock();
            self.invalidate(*node, notifier);
            drop(turn);
            if let Err(error) = notifier.prune(*node) {
                tracing::debug!("cannot prune a stale directory entry: {error}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_tracked_per_inode() {
        let changes = Changes::new();
        let before = changes.now();
        changes.note(5);
        assert!(changes.has_any(5, before) && !changes.has_any(6, before));
        let after = changes.now();
        assert!(!changes.has_any(5, after));
        changes.note_all();
        assert!(changes.has_any(5, after) && changes.has_any(6, after));
    }

    #[test]
    fn an_invalidation_that_races_with_a_reply_is_repeated() {
        let lookups = Arc::new(LookupCounts::new());
        let invalidator = Invalidator::new(lookups.clone());
        let (shared, start) = (&invalidator.shared, Instant::now());
        let record_result = |node, is_known, after| {
            shared.record_result(node, is_known, start + after);
            assert_eq!(shared.has_raced.load(Ordering::SeqCst), !shared.raced.lock().is_empty());
            shared.raced.lock().contains_key(&node)
        };
        lookups.add(5);
        assert!(
            !record_result(5, true, REPEAT_DELAY) && !record_result(6, false, REPEAT_DELAY),
            "Linux knows the inode, or never looked it up"
        );
        assert!(record_result(5, false, REPEAT_DELAY) && record_result(5, false, 2 * REPEAT_DELAY));
        assert_eq!(shared.state.lock().repeats.len(), 2);
        assert!(!record_result(5, true, 3 * REPEAT_DELAY));
        assert!(
            record_result(5, false, REPEAT_DELAY) && !record_result(5, false, REPEAT_DELAY + CACHED_FOR),
            "the old attributes have expired"
        );
        assert!(
            record_result(5, false, REPEAT_DELAY) && lookups.remove(5, 1) && !record_result(5, false, REPEAT_DELAY)
        );
    }

    #[test]
    fn a_reply_that_linux_may_have_discarded_does_not_settle_the_size() {
        let lookups = Arc::new(LookupCounts::new());
        let invalidator = Invalidator::new(lookups.clone());
        let shared = &invalidator.shared;
        lookups.add(5);
        assert!(!shared.take_size_doubt(5), "nothing has changed");
        invalidator.changed([5].into_iter(), false);
        lookups.drop_attributes(5);
        invalidator.may_keep(5, Some(shared.changes.now()), true);
        assert!(!lookups.is_dropped(5) && shared.take_size_doubt(5));
        assert!(!shared.take_size_doubt(5), "the first open has had a grace period");
    }

    #[test]
    fn a_grace_period_is_shortened_only_by_the_first_reply() {
        let invalidator = Invalidator::new(Arc::new(LookupCounts::new()));
        let (shared, start) = (&invalidator.shared, Instant::now());
        let end = || shared.grace.lock()[&5];
        shared.grace.lock().insert(5, start + GRACE_PERIOD);
        assert!(!invalidator.may_keep(5, Some(shared.changes.now()), false));
        assert_eq!(end(), start + GRACE_PERIOD, "a listed entry may not be sent");
        let replied = start + 2 * GRACE_AFTER_REPLY;
        assert!(shared.shorten_grace(5, replied) && shared.shorten_grace(5, replied + REPEAT_DELAY));
        assert_eq!(end(), replied + GRACE_AFTER_REPLY);
        assert!(!shared.shorten_grace(6, replied));
    }

    #[test]
    fn new_attributes_are_cacheable_only_after_the_store_delay() {
        let lookups = Arc::new(LookupCounts::new());
        let invalidator = Invalidator::new(lookups.clone());
        let start = Instant::now();
        let arrived = |node, after: u64| invalidator.shared.arrived(node, start + Duration::from_millis(after), true);
        let listed = |node, after: u64| invalidator.shared.arrived(node, start + Duration::from_millis(after), false);
        for node in [5, 6] {
            lookups.add(node);
        }
        assert!(arrived(5, 0), "nothing was invalidated");
        lookups.drop_attributes(5);
        assert!(!listed(5, 0) && !listed(5, 0), "the entry may not fit in the listing");
        assert!(!arrived(5, 1), "the first reply has a TTL of zero");
        assert!(!listed(5, 10) && listed(6, 10));
        assert!(!arrived(5, 10) && arrived(6, 10));
        assert!(arrived(5, 11));
        lookups.drop_attributes(5);
        lookups.drop_attributes(6);
        assert!(!arrived(5, 20));
        lookups.drop_attributes(5);
        assert!(!arrived(5, 25), "the delay restarts");
        assert!(!arrived(5, 30) && !arrived(5, 34) && !arrived(6, 34));
        assert!(arrived(5, 35) && arrived(6, 44));
        assert!(invalidator.shared.arriving.lock().order.is_empty(), "expired entries are freed");
    }
}
