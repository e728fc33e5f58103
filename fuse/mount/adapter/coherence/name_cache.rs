//! [`NameCache`]: the names that Linux has cached for a view, and the queue of their invalidations.
//!
//! Invalidating a name takes its directory's lock in Linux, which a caller holds during a change. Two mounts that
//! waited for each other's invalidations could deadlock. So one thread sends them, and leaves out the directories in
//! which the view is making a change. Others wait for it only while it can make progress, and never for long. If
//! they give up, the directory is *overdue*, and it is the view's next path walk through it that waits instead.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use serde::{Deserialize, Serialize};

/// How long Linux may cache what is invalidated when it changes.
pub(crate) const CACHED_TTL: Duration = Duration::from_secs(300);
/// Most absent names that are cached at a time.
const MAX_ABSENT: usize = 32_768;
/// The longest that a change waits for an invalidation, which still follows afterwards.
const MAX_WAIT: Duration = Duration::from_millis(250);
/// For how long path walks wait in an overdue directory. A guard can keep its lock for much longer.
const MAX_OVERDUE: Duration = Duration::from_secs(1);
/// How often it is checked whether a directory is still being changed.
const POLL: Duration = Duration::from_millis(2);
/// The delays before an invalidation is repeated. Linux stores a reply on its caller's thread, possibly much later.
const REPEAT_DELAYS: [Duration; 2] = [Duration::from_millis(50), Duration::from_millis(600)];
/// The number of slots that count changes in flight. Directories share slots.
const SLOTS: usize = 251;

/// A name in the directory with a node id. The empty name stands for the listing.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct CachedName {
    pub dir: u64,
    pub name: Box<[u8]>,
}

/// An invalidation. Dropping it releases those who wait for it.
#[derive(Default)]
pub(crate) struct Queued {
    /// How often it has been sent.
    round: usize,
    waiters: Vec<mpsc::Sender<()>>,
}

/// What a restart carries over.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct SavedNames {
    absent: Vec<CachedName>,
    outdated: Vec<CachedName>,
}

/// Counts a change of a directory until it is dropped.
pub(crate) struct Changing<'a>(Option<&'a AtomicU32>);

pub(crate) struct NameCache {
    state: Mutex<State>,
    has_work: Condvar,
    has_sent: Condvar,
    has_overdue: AtomicBool,
    changing: [AtomicU32; SLOTS],
}

#[derive(Default)]
struct State {
    /// When each absent name expires.
    absent: HashMap<CachedName, Instant>,
    /// Before this, looking for expired ones is pointless.
    next_expiry: Option<Instant>,
    due: HashMap<CachedName, Queued>,
    /// The directories of the invalidations that are being sent.
    sending: HashSet<u64>,
    /// Since when each directory has had an outdated name whose change has returned.
    overdue: HashMap<u64, Instant>,
    repeats: [VecDeque<(Instant, CachedName)>; REPEAT_DELAYS.len()],
}

impl Default for NameCache {
    fn default() -> NameCache {
        NameCache {
            state: Mutex::default(),
            has_work: Condvar::new(),
            has_sent: Condvar::new(),
            has_overdue: AtomicBool::new(false),
            changing: [const { AtomicU32::new(0) }; SLOTS],
        }
    }
}

impl NameCache {
    /// Records that Linux is about to cache a name as absent. Returns `false` if there is no room.
    pub(crate) fn add_absent(&self, name: CachedName) -> bool {
        let (mut state, now) = (self.state.lock(), Instant::now());
        if state.absent.len() >= MAX_ABSENT && state.next_expiry.is_none_or(|expiry| expiry <= now) {
            state.absent.retain(|_, expiry| *expiry > now);
            state.next_expiry = state.absent.values().min().map(|first| *first.max(&(now + CACHED_TTL / 10)));
        }
        let has_room = state.absent.len() < MAX_ABSENT;
        state.absent.extend(has_room.then(|| (name, now + CACHED_TTL + Duration::from_secs(10))));
        has_room
    }

    /// Forgets an absent name, and returns whether Linux may have cached it.
    pub(crate) fn take_absent(&self, name: &CachedName) -> bool {
        self.state.lock().absent.remove(name).is_some()
    }

    /// Counts a change that the view makes in a directory.
    pub(crate) fn begin_change(&self, dir: u64) -> Changing<'_> {
        Changing(self.slot(dir).inspect(|count| _ = count.fetch_add(1, Ordering::SeqCst)))
    }

    /// Queues the invalidation of a name.
    pub(crate) fn queue(&self, name: CachedName) {
        self.state.lock().due.entry(name).or_default().round = 0;
        self.has_work.notify_one();
    }

    /// Queues invalidations, and waits for them unless the view holds a lock that they need, and may be waiting in turn.
    /// Returns the directories that are overdue as a result.
    pub(crate) fn invalidate(&self, names: Vec<CachedName>) -> Vec<u64> {
        if names.is_empty() {
            return Vec::new();
        }
        let dirs: HashSet<u64> = names.iter().map(|name| name.dir).collect();
        let (deadline, (waiter, sent)) = (Instant::now() + MAX_WAIT, mpsc::channel());
        let mut state = self.state.lock();
        for name in names {
            let is_blocked = self.is_changing(name.dir);
            let queued = state.due.entry(name).or_default();
            queued.round = 0;
            queued.waiters.extend((!is_blocked).then(|| waiter.clone()));
        }
        drop((state, waiter));
        self.has_work.notify_one();
        while sent.recv_timeout(POLL) == Err(RecvTimeoutError::Timeout) {
            if dirs.iter().all(|dir| self.is_changing(*dir)) || Instant::now() >= deadline {
                break;
            }
        }
        let mut state = self.state.lock();
        let unsent = state.unsent();
        let overdue: Vec<u64> = dirs.into_iter().filter(|dir| unsent.contains(dir)).collect();
        state.overdue.extend(overdue.iter().map(|dir| (*dir, Instant::now())));
        self.has_overdue.store(!state.overdue.is_empty(), Ordering::SeqCst);
        overdue
    }

    pub(crate) fn is_overdue(&self, dir: u64) -> bool {
        self.has_overdue.load(Ordering::SeqCst) && self.state.lock().overdue.contains_key(&dir)
    }

    /// Waits while a directory is overdue. The caller may hold its lock, so this gives up too.
    pub(crate) fn await_overdue(&self, dir: u64) {
        if self.has_overdue.load(Ordering::SeqCst) {
            let (mut state, limit) = (self.state.lock(), Instant::now() + MAX_WAIT);
            let Some(deadline) = state.overdue.get(&dir).map(|since| limit.min(*since + MAX_OVERDUE)) else { return };
            self.has_sent.wait_while_until(&mut state, |state| state.overdue.contains_key(&dir), deadline);
        }
    }

    /// Records that the result of [`NameCache::take_due`] has been sent.
    pub(crate) fn sent(&self, taken: Vec<(CachedName, Queued)>) {
        let mut state = self.state.lock();
        state.sending.clear();
        let unsent = state.unsent();
        state.overdue.retain(|dir, _| unsent.contains(dir));
        self.has_overdue.store(!state.overdue.is_empty(), Ordering::SeqCst);
        drop((state, taken));
        self.has_sent.notify_all();
    }

    /// Waits up to `timeout` for invalidations to become due.
    pub(crate) fn await_work(&self, timeout: Duration) {
        let (mut state, now) = (self.state.lock(), Instant::now());
        if state.due.keys().all(|name| self.is_changing(name.dir)) {
            let repeats = state.repeats.iter().filter_map(|queue| queue.front().map(|(due, _)| *due));
            let until = repeats.fold(now + if state.due.is_empty() { timeout } else { POLL }, Instant::min);
            self.has_work.wait_until(&mut state, until);
        }
    }

    /// Takes the invalidations that can be sent now, and schedules their repeats.
    pub(crate) fn take_due(&self) -> Vec<(CachedName, Queued)> {
        let (mut state, now) = (self.state.lock(), Instant::now());
        let State { due, repeats, sending, .. } = &mut *state;
        for (round, queue) in (1..).zip(repeats.iter_mut()) {
            for (_, name) in queue.drain(..queue.partition_point(|(at, _)| *at <= now)) {
                due.entry(name).or_insert(Queued { round, waiters: Vec::new() });
            }
        }
        let taken: Vec<_> = due.extract_if(|name, _| !self.is_changing(name.dir)).collect();
        for (name, Queued { round, .. }) in &taken {
            sending.extend((*round == 0).then_some(name.dir));
            if let Some((queue, delay)) = repeats.get_mut(*round).zip(REPEAT_DELAYS.get(*round)) {
                queue.push_back((now + *delay, name.clone()));
            }
        }
        taken
    }

    pub(crate) fn save(&self) -> SavedNames {
        let state = self.state.lock();
        let outdated = state.due.keys().chain(state.repeats.iter().flatten().map(|(_, name)| name));
        SavedNames { absent: state.absent.keys().cloned().collect(), outdated: outdated.cloned().collect() }
    }

    pub(crate) fn restore(&self, saved: SavedNames) {
        saved.absent.into_iter().for_each(|name| _ = self.add_absent(name));
        saved.outdated.into_iter().for_each(|name| self.queue(name));
    }

    fn is_changing(&self, dir: u64) -> bool {
        self.slot(dir).is_some_and(|count| count.load(Ordering::SeqCst) > 0)
    }

    fn slot(&self, dir: u64) -> Option<&AtomicU32> {
        self.changing.get((dir % SLOTS as u64) as usize)
    }
}

impl State {
    /// The directories with an invalidation that has not been sent even once.
    fn unsent(&self) -> HashSet<u64> {
        let first = self.due.iter().filter(|(_, queued)| queued.round == 0);
        first.map(|(name, _)| name.dir).chain(self.sending.iter().copied()).collect()
    }
}

impl Drop for Changing<'_> {
    fn drop(&mut self) {
        self.0.map(|count| count.fetch_sub(1, Ordering::SeqCst));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(dir: u64) -> CachedName {
        CachedName { dir, name: (*b"a").into() }
    }

    #[test]
    fn a_directory_that_is_being_changed_holds_up_nobody() {
        let cache = NameCache::default();
        let changing = cache.begin_change(1);
        assert_eq!(cache.invalidate(vec![name(1)]), [1]);
        cache.queue(name(2));
        let dirs =
            || Vec::from_iter(cache.take_due().into_iter().filter(|(_, it)| it.round == 0).map(|(it, _)| it.dir));
        assert_eq!(dirs(), [2]);
        drop(changing);
        assert_eq!(dirs(), [1]);
        assert!(cache.is_overdue(1));
        cache.sent(Vec::new());
        assert!(!cache.is_overdue(1));
    }

    #[test]
    fn absent_names_are_bounded_and_survive_a_restart() {
        let cache = NameCache::default();
        assert_eq!((0..2 * MAX_ABSENT as u64).filter(|dir| cache.add_absent(name(*dir))).count(), MAX_ABSENT);
        let next = NameCache::default();
        next.restore(cache.save());
        assert!(next.take_absent(&name(7)) && !next.take_absent(&name(7)));
    }
}
