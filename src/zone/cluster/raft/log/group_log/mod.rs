//! [`GroupLog`]: a Raft log stored as records in the node's WAL, so that one sync serves all zones of the node.
//!
//! Recovery never truncates a record that was acknowledged as durable. It truncates the WAL before the first local-zone
//! command whose content is missing. But a WAL sync also covers the content of all earlier records, so no such command
//! can precede a durable record.
//!
//! All unpurged entries are held in memory, so the group must purge regularly.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use nexus_kernel::{Error, Lsn, Result, ZoneIndex};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::entry::{Entry, Position, Vote, decode, encode};
use super::flusher::{Flushed, Flusher};
use crate::wal::SpaceClass;

/// How many full WAL segments a group may pin before it rewrites its live records at the end of the WAL.
const MAX_PINNED_SEGMENTS: u64 = 4;

/// The payload of a group's WAL record.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
enum Record {
    /// The next entry.
    Entry(Entry),
    /// A vote, which replaces all earlier ones.
    Vote(Vote),
    /// Removes the entries after this one.
    TruncateAfter(Option<Position>),
    /// Removes the entries up to and including this one.
    Purge(Position),
    /// The commit position.
    Committed(Position),
    /// Starts a rewrite: the next `records` records hold the group's complete live state.
    Rewrite { records: u64, purged: Option<Position> },
    /// Completes a rewrite.
    RewriteEnd,
}

/// The persistent Raft state that a group starts from.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct GroupState {
    /// The last entry that was purged.
    pub purged: Option<Position>,
    /// The last entry.
    pub last: Option<Position>,
    /// The vote.
    pub vote: Option<Vote>,
    /// The last entry known to be committed.
    pub committed: Option<Position>,
}

struct StoredEntry {
    entry: Entry,
    lsn: Lsn,
    bytes: usize,
}

/// The state that results from a group's records.
#[derive(Default)]
struct Content {
    purged: Option<Position>,
    vote: Option<Vote>,
    committed: Option<Position>,
    entries: VecDeque<StoredEntry>,
    bytes: usize,
    /// The oldest record that is still needed, other than entries.
    marks: Option<Lsn>,
    /// The record of the last purge. The purged entries are needed until it is durable.
    purged_by: Lsn,
}

/// The state built up while the records are replayed.
#[derive(Default)]
struct Replay {
    content: Content,
    /// A rewrite in progress: its expected and seen record counts, and its state so far.
    rewrite: Option<(u64, u64, Content)>,
    /// The first inconsistency found. A completed rewrite clears it, because the WAL may begin in the middle of
    /// obsolete records.
    error: Option<Error>,
}

impl Replay {
    fn take(&mut self, record: Record, lsn: Lsn, bytes: usize) {
        let taken = match record {
            Record::Rewrite { records, purged } => {
                self.rewrite = Some((records, 0, Content { purged, marks: Some(lsn), ..Content::default() }));
                Ok(())
            }
            Record::RewriteEnd => match self.rewrite.take() {
                Some((records, seen, fresh)) if records == seen => {
                    (self.content, self.error) = (fresh, None);
                    Ok(())
                }
                _ => Err(Error::Corrupt(format!("WAL record {lsn} ends a Raft log rewrite whose start is missing"))),
            },
            record => self.apply_one(record, lsn, bytes),
        };
        if let Err(error) = taken {
            self.error.get_or_insert(error);
        }
    }

    /// A rewrite interrupted by a kill or a full disk has no effect, and ordinary records follow it. So until its end
    /// record arrives, each record is applied to the previous state as well.
    fn apply_one(&mut self, record: Record, lsn: Lsn, bytes: usize) -> Result<()> {
        if let Some((_, seen, fresh)) = &mut self.rewrite {
            *seen += 1;
            if fresh.take(record.clone(), lsn, bytes).is_err() {
                self.rewrite = None;
            }
            let last = self.content.last().map(|last| last.index);
            if matches!(&record, Record::Entry(entry) if Some(entry.position.index) <= last) {
                return Ok(());
            }
        }
        self.content.take(record, lsn, bytes)
    }
}

/// One zone's Raft log. Callers must serialize the calls that modify it.
pub struct GroupLog {
    flusher: Arc<Flusher>,
    zone: ZoneIndex,
    content: Mutex<Content>,
}

impl GroupLog {
    /// Replays the Raft log of `zone` from the WAL.
    pub fn open(flusher: Arc<Flusher>, zone: ZoneIndex) -> Result<GroupLog> {
        let mut replay = Replay::default();
        flusher.log().replay_group(zone, &mut |lsn, payload| {
            replay.take(decode("Raft log record", payload)?, lsn, payload.len());
            Ok(())
        })?;
        GroupLog::from_replay(flusher, zone, replay)
    }

    /// Replays the Raft logs of several zones in one pass over the WAL. Leaves out those that are damaged.
    pub(crate) fn open_all(flusher: &Arc<Flusher>, zones: &[ZoneIndex]) -> Result<BTreeMap<ZoneIndex, GroupLog>> {
        let mut replays: BTreeMap<ZoneIndex, Replay> = zones.iter().map(|zone| (*zone, Replay::default())).collect();
        flusher.log().replay_groups(&mut |zone, lsn, payload| {
            if let Some(replay) = replays.get_mut(&zone) {
                replay.take(decode("Raft log record", payload)?, lsn, payload.len());
            }
            Ok(())
        })?;
        let mut logs = BTreeMap::new();
        for (zone, replay) in replays {
            if let Ok(log) = GroupLog::from_replay(flusher.clone(), zone, replay) {
                logs.insert(zone, log);
            }
        }
        Ok(logs)
    }

    fn from_replay(flusher: Arc<Flusher>, zone: ZoneIndex, replay: Replay) -> Result<GroupLog> {
        match replay.error {
            Some(error) => Err(error),
            None => Ok(GroupLog { flusher, zone, content: Mutex::new(replay.content) }),
        }
    }

    /// Returns the current vote and log positions.
    pub(crate) fn state(&self) -> GroupState {
        let content = self.content.lock();
        GroupState { purged: content.purged, last: content.last(), vote: content.vote, committed: content.committed }
    }

    /// The total size of the retained entries, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.content.lock().bytes
    }

    /// The approximate memory of the retained entries.
    pub(crate) fn memory_bytes(&self) -> usize {
        let content = self.content.lock();
        content.bytes + content.entries.len() * size_of::<StoredEntry>()
    }

    /// Whether the group pins so many WAL segments that [`GroupLog::release_wal`] is due.
    pub(crate) fn pins_wal(&self) -> bool {
        let log = self.flusher.log();
        log.held_back_by(self.zone) > if log.is_short() { 0 } else { MAX_PINNED_SEGMENTS }
    }

    /// Whether the disk is too full for the WAL to keep more entries than it must.
    pub(crate) fn lacks_room(&self) -> bool {
        self.flusher.log().is_short()
    }

    /// The index to purge up to so that about `bytes` of entries remain. `None` if the log is already that small.
    pub(crate) fn beyond(&self, bytes: usize) -> Option<u64> {
        let content = self.content.lock();
        let mut left = content.bytes;
        let cut = content.entries.iter().take_while(|stored| {
            let goes = left > bytes;
            left -= stored.bytes.min(left);
            goes
        });
        cut.last().map(|stored| stored.entry.position.index)
    }

    /// The total size of the entries after `index`, in bytes.
    pub(crate) fn bytes_after(&self, index: u64) -> usize {
        let content = self.content.lock();
        content
            .entries
            .iter()
            .rev()
            .take_while(|stored| stored.entry.position.index > index)
            .map(|stored| stored.bytes)
            .sum()
    }

    /// Saves a vote, and calls `flushed` once it is durable.
    pub fn save_vote(&self, vote: Vote, flushed: Flushed) -> Result<()> {
        let mut content = self.content.lock();
        let lsn = self.record(&mut content, Record::Vote(vote), SpaceClass::Reserved)?;
        self.flusher.flush(lsn, flushed);
        Ok(())
    }

    /// Saves the commit position, without requesting a sync.
    pub fn save_committed(&self, committed: Position) -> Result<()> {
        let mut content = self.content.lock();
        self.record(&mut content, Record::Committed(committed), SpaceClass::Reserved).map(drop)
    }

    /// Appends entries, which are readable on return. Calls `flushed` once they and all earlier records are durable.
    pub fn append(&self, entries: Vec<Entry>, flushed: Flushed) -> Result<()> {
        let mut last = Lsn(0);
        for entry in &entries {
            last = self.add(entry)?;
        }
        self.flush(last, flushed);
        Ok(())
    }

    /// Appends an entry, which is readable on return. Returns the LSN to pass to `GroupLog::flush`.
    pub fn add(&self, entry: &Entry) -> Result<Lsn> {
        let add = || self.record(&mut self.content.lock(), Record::Entry(entry.clone()), SpaceClass::Normal);
        match add() {
            // After a restart on a full disk, the only segment that can become a spare is the one with this log.
            Err(Error::NoSpace) if self.pins_wal() => self.release_wal().and_then(|()| add()),
            added => added,
        }
    }

    /// Calls `flushed` once the WAL is durable up to `upto`. Calls must be made in entry order.
    pub(crate) fn flush(&self, upto: Lsn, flushed: Flushed) {
        self.flusher.flush(upto, flushed);
    }

    /// Removes the entries after `last`. Returns the LSN to pass to `GroupLog::flush`.
    pub fn truncate_after(&self, last: Option<Position>) -> Result<Lsn> {
        let mut content = self.content.lock();
        self.record(&mut content, Record::TruncateAfter(last), SpaceClass::Reserved)
    }

    /// Removes the entries up to and including `upto`.
    pub fn purge(&self, upto: Position) -> Result<()> {
        let mut content = self.content.lock();
        let lsn = self.record(&mut content, Record::Purge(upto), SpaceClass::Reserved)?;
        content.purged_by = lsn;
        Ok(())
    }

    /// The retained entries within `range`, in order and without gaps.
    pub fn entries(&self, range: Range<u64>) -> Vec<Entry> {
        let content = self.content.lock();
        let Some(first) = content.entries.front().map(|stored| stored.entry.position.index) else { return Vec::new() };
        let start = range.start.max(first);
        let skip = usize::try_from(start - first).unwrap_or(usize::MAX);
        let count = usize::try_from(range.end.saturating_sub(start)).unwrap_or(usize::MAX);
        content.entries.iter().skip(skip).take(count).map(|stored| stored.entry.clone()).collect()
    }

    /// Releases the WAL records that the group no longer needs. If it still pins many segments, rewrites its live
    /// records at the end of the WAL. Must be called periodically.
    pub(crate) fn release_wal(&self) -> Result<()> {
        let mut content = self.content.lock();
        let log = self.flusher.log();
        log.sync_to(content.purged_by)?;
        self.release_records(&content)?;
        if !self.pins_wal() {
            return Ok(());
        }
        let mut records: Vec<Record> = content.vote.map(Record::Vote).into_iter().collect();
        records.extend(content.committed.map(Record::Committed));
        records.extend(content.entries.iter().map(|stored| Record::Entry(stored.entry.clone())));
        let mut fresh = Content { purged: content.purged, ..Content::default() };
        let head = Record::Rewrite { records: records.len() as u64, purged: content.purged };
        fresh.marks = Some(self.write(&head, SpaceClass::Reserved)?.0);
        for record in records {
            let (lsn, bytes) = self.write(&record, SpaceClass::Reserved)?;
            fresh.take(record, lsn, bytes)?;
        }
        let (end, _) = self.write(&Record::RewriteEnd, SpaceClass::Reserved)?;
        log.sync_to(end)?;
        *content = fresh;
        self.release_records(&content)
    }

    fn release_records(&self, content: &Content) -> Result<()> {
        let oldest = content.entries.front().map(|stored| stored.lsn).into_iter().chain(content.marks).min();
        match oldest {
            Some(oldest) => self.flusher.log().checkpointed(self.zone, Lsn(oldest.0 - 1)),
            None => Ok(()),
        }
    }

    fn write(&self, record: &Record, class: SpaceClass) -> Result<(Lsn, usize)> {
        let payload = encode("Raft log record", record)?;
        Ok((self.flusher.log().append_group(self.zone, class, &payload)?, payload.len()))
    }

    fn record(&self, content: &mut Content, record: Record, class: SpaceClass) -> Result<Lsn> {
        content.check(&record)?;
        let (lsn, bytes) = self.write(&record, class)?;
        content.take(record, lsn, bytes)?;
        Ok(lsn)
    }
}

impl Content {
    fn last(&self) -> Option<Position> {
        self.entries.back().map(|stored| stored.entry.position).or(self.purged)
    }

    /// Rejects an entry that would leave a gap in the log.
    fn check(&self, record: &Record) -> Result<()> {
        let Record::Entry(entry) = record else { return Ok(()) };
        let Some(next) = self.last().map(|last| u128::from(last.index) + 1) else { return Ok(()) };
        if u128::from(entry.position.index) != next {
            return Err(Error::Corrupt(format!(
                "gap in a Raft log: found entry {}, expected index {next}",
                entry.position
            )));
        }
        Ok(())
    }

    fn take(&mut self, record: Record, lsn: Lsn, bytes: usize) -> Result<()> {
        self.check(&record)?;
        match record {
            Record::Entry(entry) => {
                self.bytes += bytes;
                self.entries.push_back(StoredEntry { entry, lsn, bytes });
            }
            Record::Vote(vote) => {
                self.vote = Some(vote);
                self.marked(lsn);
            }
            Record::TruncateAfter(last) => {
                while self.entries.back().is_some_and(|stored| Some(stored.entry.position) > last) {
                    self.bytes -= self.entries.pop_back().map_or(0, |stored| stored.bytes);
                }
                self.marked(lsn);
            }
            Record::Purge(upto) => {
                while self.entries.front().is_some_and(|stored| stored.entry.position.index <= upto.index) {
                    self.bytes -= self.entries.pop_front().map_or(0, |stored| stored.bytes);
                }
                self.entries.shrink_to(4 * self.entries.len());
                self.purged = self.purged.max(Some(upto));
                self.marked(lsn);
            }
            Record::Committed(committed) => {
                self.committed = self.committed.max(Some(committed));
                self.marked(lsn);
            }
            Record::Rewrite { .. } | Record::RewriteEnd => {}
        }
        Ok(())
    }

    /// Notes a record that is not an entry. Only a rewrite releases such records.
    fn marked(&mut self, lsn: Lsn) {
        self.marks.get_or_insert(lsn);
    }
}

#[cfg(test)]
mod tests;
