//! [`Holds`]: the texts that calls have displaced from marked names, until the names' next contents are known.
//!
//! For example, an editor renames `notes` to `notes~`, and writes a new `notes`. The rename is a [`Displacement`],
//! which holds the text. The close of the new file makes the name *due*, and the review then drops or keeps that text.
//! Until then, further calls on the name join this hold, unless more late text has arrived.
//!
//! Unlike the old text of a save, a held text that was not copied does not pin its blobs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use nexus_kernel::query::names::InodeName;
use nexus_kernel::{Ino, Result};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::MAX_AGE;
use super::place::Place;
use crate::cluster::raft::saves::unfinished::RecordFile;
use crate::cluster::raft::{OldText, RaftZone, ServedZone};

/// The most texts that are held, and the most bytes of copies among them. Further texts are known by their extents.
const MAX_HOLDS: usize = 4096;
const MAX_COPIED_BYTES: u64 = 16 << 20;

/// A held text as it outlasts the process.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::cluster::raft::saves) struct HeldRecord {
    parent: Ino,
    name: Bytes,
    pub(super) place: Option<Place>,
    since: SystemTime,
    pub(super) text: OldText,
    /// Whether all of its lines must be retained, whatever the mark says.
    pub(super) is_whole: bool,
}

pub(super) struct Held {
    pub record: HeldRecord,
    /// The serial of the mark at the time. `None` after a restart, and for this member's own version of a late commit.
    pub serial: Option<u64>,
    file: RecordFile,
    /// How many calls that displace the name's text have begun and ended since.
    begun: AtomicU64,
    ended: AtomicU64,
}

impl Held {
    pub(super) fn name(&self) -> InodeName {
        InodeName { parent: self.record.parent, name: self.record.name.clone() }
    }

    /// Counts the displacing calls so far. Returns `None` while one is in progress.
    pub(super) fn finished_calls(&self) -> Option<u64> {
        // Both counters only grow. With `ended` read first, they are equal only if no call was in progress in between.
        let ended = self.ended.load(Ordering::SeqCst);
        (self.begun.load(Ordering::SeqCst) == ended).then_some(ended)
    }
}

#[derive(Default)]
struct State {
    by_name: BTreeMap<InodeName, Vec<Arc<Held>>>,
    count: usize,
    copied_bytes: u64,
    /// The names that may have a new content.
    due: BTreeSet<InodeName>,
    expired_at: Option<Instant>,
}

impl State {
    fn insert(&mut self, held: Arc<Held>) {
        if self.count >= MAX_HOLDS {
            self.make_room();
        }
        self.count += 1;
        self.copied_bytes += held.record.text.copied_bytes();
        self.by_name.entry(held.name()).or_default().push(held);
    }

    /// Drops a quarter of the texts: first those of removed files without a successor, and the oldest first.
    fn make_room(&mut self) {
        let mut all: Vec<Arc<Held>> = self.by_name.values().flatten().cloned().collect();
        all.sort_by_cached_key(|held| (self.due.contains(&held.name()), held.record.since));
        for held in all.iter().take(MAX_HOLDS / 4) {
            if self.due.contains(&held.name()) {
                tracing::warn!("too many saves have displaced late text, so one of them keeps no copy");
            }
            self.remove(held);
        }
    }

    fn remove(&mut self, held: &Arc<Held>) {
        let name = held.name();
        let Some(holds) = self.by_name.get_mut(&name) else { return };
        let Some(place) = holds.iter().position(|other| Arc::ptr_eq(held, other)) else { return };
        holds.remove(place);
        if holds.is_empty() {
            self.by_name.remove(&name);
        }
        self.count -= 1;
        self.copied_bytes -= held.record.text.copied_bytes();
        held.file.remove();
    }
}

#[derive(Default)]
pub(in crate::cluster::raft::saves) struct Holds(Mutex<State>);

impl Holds {
    pub(in crate::cluster::raft::saves) fn is_empty(&self) -> bool {
        self.0.lock().count == 0
    }

    pub(in crate::cluster::raft::saves) fn restore(&self, record: HeldRecord, file: RecordFile) {
        let held = Held { record, serial: None, file, begun: AtomicU64::new(0), ended: AtomicU64::new(0) };
        self.0.lock().insert(Arc::new(held));
    }

    /// Records that a name may have a new content. Returns whether any text may wait for that. Its directory may have
    /// replaced another, so this applies to the same name in all directories.
    pub(in crate::cluster::raft::saves) fn make_due(&self, name: &InodeName) -> bool {
        let State { by_name, due, .. } = &mut *self.0.lock();
        let mut namesakes = by_name.keys().filter(|held| held.name == name.name).peekable();
        let is_held = namesakes.peek().is_some();
        due.extend(namesakes.cloned());
        is_held
    }

    pub(super) fn has(&self, name: &InodeName) -> bool {
        self.0.lock().by_name.contains_key(name)
    }

    pub(super) fn make_all_due(&self) {
        let mut state = self.0.lock();
        state.due = state.by_name.keys().cloned().collect();
    }

    /// Takes up to `limit` of the names that are due, and returns their texts.
    pub(super) fn take_due(&self, limit: usize) -> Vec<Arc<Held>> {
        let mut state = self.0.lock();
        let mut holds = Vec::new();
        while holds.len() < limit
            && let Some(name) = state.due.pop_first()
        {
            holds.extend(state.by_name.get(&name).into_iter().flatten().cloned());
        }
        holds
    }

    /// Drops a text, unless a call has begun to rely on it since it had `finished_calls`.
    pub(super) fn remove_unless_joined(&self, held: &Arc<Held>, finished_calls: u64) {
        // `join` takes this lock too, so no call can begin between the check and the removal.
        let mut state = self.0.lock();
        if held.finished_calls() == Some(finished_calls) {
            state.remove(held);
        }
    }

    pub(super) fn remove(&self, held: &Arc<Held>) {
        self.0.lock().remove(held);
    }

    /// Drops the texts that no new file has followed, unless that was tried within `interval`. Returns whether it was due.
    pub(super) fn expire(&self, interval: Duration) -> bool {
        let mut state = self.0.lock();
        if state.expired_at.is_some_and(|at| at.elapsed() < interval) {
            return false;
        }
        state.expired_at = Some(Instant::now());
        let is_old = |held: &&Arc<Held>| held.record.since.elapsed().is_ok_and(|age| age > MAX_AGE);
        let old: Vec<Arc<Held>> = state.by_name.values().flatten().filter(is_old).cloned().collect();
        for held in old {
            if !state.due.contains(&held.name()) {
                state.remove(&held);
            }
        }
        true
    }

    /// Begins a call on the text that is held for this arrival already, if there is one.
    fn join(&self, name: &InodeName, serial: u64) -> Option<Arc<Held>> {
        let state = self.0.lock();
        let held = state.by_name.get(name)?.iter().find(|held| held.serial == Some(serial))?;
        held.begun.fetch_add(1, Ordering::SeqCst);
        Some(held.clone())
    }
}

/// Holds a text, with one call in progress.
fn hold(zone: &RaftZone, name: &InodeName, mut text: OldText, serial: Option<u64>) -> Arc<Held> {
    let unfinished = &zone.unfinished;
    let has_room = unfinished.holds.0.lock().copied_bytes < MAX_COPIED_BYTES;
    if has_room && let Some(host) = unfinished.host.get() {
        text.copy_if_cheap(&*host.content());
    }
    let place = zone.replica().marks.place(name);
    let InodeName { parent, name } = name.clone();
    let record = HeldRecord { parent, name, place, since: SystemTime::now(), text, is_whole: serial.is_none() };
    let file = unfinished.write_held(record.clone());
    let held = Arc::new(Held { record, serial, file, begun: AtomicU64::new(1), ended: AtomicU64::new(0) });
    unfinished.holds.0.lock().insert(held.clone());
    held
}

/// Durably holds a text that is displaced already. Without a `serial`, every line must be in the name's next content.
pub(super) fn hold_displaced(zone: &RaftZone, name: &InodeName, text: OldText, serial: Option<u64>) {
    let held = hold(zone, name, text, serial);
    held.file.sync();
    held.ended.fetch_add(1, Ordering::SeqCst);
}

/// A call in progress that displaces the text under a name.
pub(in crate::cluster::raft::saves) struct Displacement<'a> {
    zone: &'a RaftZone,
    name: InodeName,
    /// The serial of the name's mark when the call began.
    serial: Option<u64>,
    held: Option<Arc<Held>>,
    is_new_hold: bool,
}

impl<'a> Displacement<'a> {
    /// Holds the text under a name, if that is marked.
    pub(crate) fn begin(zone: &'a RaftZone, served: &ServedZone, name: InodeName) -> Result<Displacement<'a>> {
        let marks = &zone.replica().marks;
        let serial = if marks.is_active() { marks.serial(&name) } else { None };
        let mut displacement = Displacement { zone, name, serial, held: None, is_new_hold: false };
        let Some(serial) = serial else { return Ok(displacement) };
        displacement.held = zone.unfinished.holds.join(&displacement.name, serial);
        if displacement.held.is_none()
            && let Some(text) = served.text_at(&displacement.name)?.filter(|text| text.size > 0)
        {
            displacement.held = Some(hold(zone, &displacement.name, text, Some(serial)));
            displacement.is_new_hold = true;
        }
        Ok(displacement)
    }

    /// Makes the held text survive a power failure, as the text that replaces it may.
    pub(crate) fn sync(&self) {
        if self.is_new_hold
            && let Some(held) = &self.held
        {
            held.file.sync();
        }
    }
}

impl Drop for Displacement<'_> {
    fn drop(&mut self) {
        let marks = &self.zone.replica().marks;
        // The call may have waited for a merge, and then displaced what that has brought.
        if marks.is_active()
            && let Some((serial, text)) = marks.arrived_since(&self.name, self.serial)
        {
            hold_displaced(self.zone, &self.name, text, Some(serial));
        }
        if let Some(held) = &self.held {
            held.ended.fetch_add(1, Ordering::SeqCst);
        }
    }
}
