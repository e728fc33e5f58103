//! [`GroupLog`]: a replicated zone's log, as records of the node's log, so that one sync serves
//! all zones of the node.
//!
//! What is acknowledged as durable is never cut off by a recovery. That looks at the content
//! of local zones' commands, and cuts the log before the first whose content is not there. But
//! a sync of the log covers the content of all records before it: where any record is durable,
//! so is the content of those before.
//!
//! Entries that are not purged are all in memory; the group is to purge in time.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use nexus_kernel::{Error, Lsn, Result, ZoneIndex};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::entry::{Entry, Position, Vote, decode, encode};
use super::flusher::{Flushed, Flusher};
use crate::wal::SpaceClass;

/// Full segments that a group may hold back before it writes what it needs of them once more.
const HELD_SEGMENTS: u64 = 4;

/// What a record says.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
enum Record {
    /// The next entry.
    Entry(Entry),
    /// A vote; none before it counts.
    Vote(Vote),
    /// Entries behind this one are gone.
    TruncateAfter(Option<Position>),
    /// Entries up to this one are gone.
    Purge(Position),
    /// Up to here, entries are committed.
    Committed(Position),
    /// All that counts follows, in so many records...
    Anew { records: u64, purged: Option<Position> },
    /// ...of which this was the last.
    AnewEnd,
}

/// What a group knows when it starts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct GroupState {
    /// The last entry that was purged.
    pub purged: Option<Position>,
    /// The last entry.
    pub last: Option<Position>,
    /// The vote.
    pub vote: Option<Vote>,
    /// Up to here, entries are known to be committed.
    pub committed: Option<Position>,
}

struct Kept {
    entry: Entry,
    lsn: Lsn,
    bytes: usize,
}

/// What the log amounts to.
#[derive(Default)]
struct Content {
    purged: Option<Position>,
    vote: Option<Vote>,
    committed: Option<Position>,
    entries: VecDeque<Kept>,
    bytes: usize,
    /// The oldest record that is needed beside entries.
    marks: Option<Lsn>,
    /// The record that tells of the last purge. Before it is durable, what it purged is needed.
    purged_by: Lsn,
}

/// What the records so far amount to.
#[derive(Default)]
struct Replay {
    content: Content,
    /// All that counts, as it is written anew: in so many records, of which so many were read.
    anew: Option<(u64, u64, Content)>,
    /// What does not fit together. Of no concern once all that counts was written anew: the log may begin in the midst of
    /// what is not needed any more.
    wrong: Option<Error>,
}

impl Replay {
    fn take(&mut self, record: Record, lsn: Lsn, bytes: usize) {
        let taken = match record {
            Record::Anew { records, purged } => {
                self.anew = Some((records, 0, Content { purged, marks: Some(lsn), ..Content::default() }));
                Ok(())
            }
            Record::AnewEnd => match self.anew.take() {
                Some((records, seen, fresh)) if records == seen => {
                    (self.content, self.wrong) = (fresh, None);
                    Ok(())
                }
                _ => Err(Error::Corrupt(format!("record {lsn} of the log ends what did not begin"))),
            },
            record => self.take_one(record, lsn, bytes),
        };
        if let Err(error) = taken {
            self.wrong.get_or_insert(error);
        }
    }

    /// Where writing anew was cut short, by a kill or a full disk, it has changed nothing, and other records follow. So
    /// until its end comes, all goes into what was there before as well.
    fn take_one(&mut self, record: Record, lsn: Lsn, bytes: usize) -> Result<()> {
        if let Some((_, seen, fresh)) = &mut self.anew {
            *seen += 1;
            if fresh.take(record.clone(), lsn, bytes).is_err() {
                self.anew = None;
            }
            let last = self.content.last().map(|last| last.index);
            if matches!(&record, Record::Entry(entry) if Some(entry.position.index) <= last) {
                return Ok(());
            }
        }
        self.content.take(record, lsn, bytes)
    }
}

/// One zone's log. Calls that change it come one at a time, in order.
pub struct GroupLog {
    flusher: Arc<Flusher>,
    zone: ZoneIndex,
    content: Mutex<Content>,
}

impl GroupLog {
    /// The log of `zone` in the node's log.
    pub fn open(flusher: Arc<Flusher>, zone: ZoneIndex) -> Result<GroupLog> {
        let mut replay = Replay::default();
        flusher.log().replay_group(zone, &mut |lsn, payload| {
            replay.take(decode("record of a group", payload)?, lsn, payload.len());
            Ok(())
        })?;
        match replay.wrong {
            Some(error) => Err(error),
            None => Ok(GroupLog { flusher, zone, content: Mutex::new(replay.content) }),
        }
    }

    /// What there is.
    pub fn state(&self) -> GroupState {
        let content = self.content.lock();
        GroupState { purged: content.purged, last: content.last(), vote: content.vote, committed: content.committed }
    }

    /// Bytes of entries that are kept.
    pub fn bytes(&self) -> usize {
        self.content.lock().bytes
    }

    /// The newest entry that may be cut off so that about `bytes` of entries are left; none if there are no more.
    pub fn beyond(&self, bytes: usize) -> Option<u64> {
        let content = self.content.lock();
        let mut left = content.bytes;
        let cut = content.entries.iter().take_while(|kept| {
            let goes = left > bytes;
            left -= kept.bytes.min(left);
            goes
        });
        cut.last().map(|kept| kept.entry.position.index)
    }

    /// Bytes of entries behind `index`.
    pub fn bytes_after(&self, index: u64) -> usize {
        let content = self.content.lock();
        content.entries.iter().rev().take_while(|kept| kept.entry.position.index > index).map(|kept| kept.bytes).sum()
    }

    /// Saves a vote, and has `flushed` called once it is durable.
    pub fn save_vote(&self, vote: Vote, flushed: Flushed) -> Result<()> {
        let mut content = self.content.lock();
        let lsn = self.record(&mut content, Record::Vote(vote), SpaceClass::Reserved)?;
        self.flusher.flush(lsn, flushed);
        Ok(())
    }

    /// Notes up to where entries are committed. Not made durable by itself.
    pub fn save_committed(&self, committed: Position) -> Result<()> {
        let mut content = self.content.lock();
        self.record(&mut content, Record::Committed(committed), SpaceClass::Reserved).map(drop)
    }

    /// Adds entries, which can be read when this returns. `flushed` is called once they, and all
    /// that was appended before, are durable.
    pub fn append(&self, entries: Vec<Entry>, flushed: Flushed) -> Result<()> {
        let mut last = Lsn(0);
        for entry in &entries {
            last = self.add(entry)?;
        }
        self.flush(last, flushed);
        Ok(())
    }

    /// Adds an entry, which can be read when this returns; answers what [`GroupLog::flush`] wants to know.
    pub fn add(&self, entry: &Entry) -> Result<Lsn> {
        self.record(&mut self.content.lock(), Record::Entry(entry.clone()), SpaceClass::Normal)
    }

    /// Has `flushed` called once all up to there is durable. To be called in the order of the entries.
    pub fn flush(&self, upto: Lsn, flushed: Flushed) {
        self.flusher.flush(upto, flushed);
    }

    /// Removes the entries behind `last`; answers what [`GroupLog::flush`] wants to know.
    pub fn truncate_after(&self, last: Option<Position>) -> Result<Lsn> {
        let mut content = self.content.lock();
        self.record(&mut content, Record::TruncateAfter(last), SpaceClass::Reserved)
    }

    /// Removes the entries up to `upto`.
    pub fn purge(&self, upto: Position) -> Result<()> {
        let mut content = self.content.lock();
        let lsn = self.record(&mut content, Record::Purge(upto), SpaceClass::Reserved)?;
        content.purged_by = lsn;
        Ok(())
    }

    /// The entries in `range` that are there, in order, without a gap.
    pub fn entries(&self, range: Range<u64>) -> Vec<Entry> {
        let content = self.content.lock();
        let Some(first) = content.entries.front().map(|kept| kept.entry.position.index) else { return Vec::new() };
        let start = range.start.max(first);
        let skip = usize::try_from(start - first).unwrap_or(usize::MAX);
        let count = usize::try_from(range.end.saturating_sub(start)).unwrap_or(usize::MAX);
        content.entries.iter().skip(skip).take(count).map(|kept| kept.entry.clone()).collect()
    }

    /// Tells the node's log what it need not keep, and, where this group holds much of it back
    /// for little, writes what it needs once more. To be called now and then.
    pub fn relieve(&self) -> Result<()> {
        let mut content = self.content.lock();
        let log = self.flusher.log();
        log.sync_to(content.purged_by)?;
        self.let_go(&content)?;
        if log.held_back_by(self.zone) <= HELD_SEGMENTS {
            return Ok(());
        }
        let mut records: Vec<Record> = content.vote.map(Record::Vote).into_iter().collect();
        records.extend(content.committed.map(Record::Committed));
        records.extend(content.entries.iter().map(|kept| Record::Entry(kept.entry.clone())));
        let mut fresh = Content { purged: content.purged, ..Content::default() };
        let head = Record::Anew { records: records.len() as u64, purged: content.purged };
        fresh.marks = Some(self.write(&head, SpaceClass::Reserved)?.0);
        for record in records {
            let (lsn, bytes) = self.write(&record, SpaceClass::Reserved)?;
            fresh.take(record, lsn, bytes)?;
        }
        let (end, _) = self.write(&Record::AnewEnd, SpaceClass::Reserved)?;
        log.sync_to(end)?;
        *content = fresh;
        self.let_go(&content)
    }

    /// Gives up the zone's records.
    pub fn forget(&self) -> Result<()> {
        self.flusher.log().forget(self.zone)
    }

    fn let_go(&self, content: &Content) -> Result<()> {
        let oldest = content.entries.front().map(|kept| kept.lsn).into_iter().chain(content.marks).min();
        match oldest {
            Some(oldest) => self.flusher.log().checkpointed(self.zone, Lsn(oldest.0 - 1)),
            None => Ok(()),
        }
    }

    fn write(&self, record: &Record, claim: SpaceClass) -> Result<(Lsn, usize)> {
        let payload = encode("record of a group", record)?;
        Ok((self.flusher.log().append_group(self.zone, claim, &payload)?, payload.len()))
    }

    fn record(&self, content: &mut Content, record: Record, claim: SpaceClass) -> Result<Lsn> {
        content.check(&record)?;
        let (lsn, bytes) = self.write(&record, claim)?;
        content.take(record, lsn, bytes)?;
        Ok(lsn)
    }
}

impl Content {
    fn last(&self) -> Option<Position> {
        self.entries.back().map(|kept| kept.entry.position).or(self.purged)
    }

    /// Refuses what would leave a hole.
    fn check(&self, record: &Record) -> Result<()> {
        let Record::Entry(entry) = record else { return Ok(()) };
        let Some(next) = self.last().map(|last| last.index + 1) else { return Ok(()) };
        if entry.position.index != next {
            return Err(Error::Corrupt(format!(
                "a group's log goes on with entry {}, though the next is {next}",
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
                self.entries.push_back(Kept { entry, lsn, bytes });
            }
            Record::Vote(vote) => {
                self.vote = Some(vote);
                self.marked(lsn);
            }
            Record::TruncateAfter(last) => {
                while self.entries.back().is_some_and(|kept| Some(kept.entry.position) > last) {
                    self.bytes -= self.entries.pop_back().map_or(0, |kept| kept.bytes);
                }
                self.marked(lsn);
            }
            Record::Purge(upto) => {
                while self.entries.front().is_some_and(|kept| kept.entry.position.index <= upto.index) {
                    self.bytes -= self.entries.pop_front().map_or(0, |kept| kept.bytes);
                }
                self.purged = self.purged.max(Some(upto));
                self.marked(lsn);
            }
            Record::Committed(committed) => {
                self.committed = self.committed.max(Some(committed));
                self.marked(lsn);
            }
            Record::Anew { .. } | Record::AnewEnd => {}
        }
        Ok(())
    }

    /// Marks are never given up but by writing them anew.
    fn marked(&mut self, lsn: Lsn) {
        self.marks.get_or_insert(lsn);
    }
}

#[cfg(test)]
mod tests;
