//! The background work for late text: finds the lines that have arrived, and keeps the held texts whose successors lack them.

use std::sync::Arc;
use std::time::Duration;

use nexus_kernel::query::history::read;
use nexus_kernel::query::names::first_name;
use nexus_kernel::{ContentStore, Error, ReadSet, Result, Zone};

use super::holds::Held;
use super::lines::LateLines;
use super::marks::Arrival;
use crate::cluster::raft::saves::SaveHost;
use crate::cluster::raft::saves::old_text::COPY_BYTES;
use crate::cluster::raft::{OldText, RaftZone, ServedZone};

/// The most marks, and the most held texts, that one pass compares.
const STEP: usize = 256;
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1800);

/// Does what is due. Returns whether it must be called again soon.
pub(in crate::cluster::raft::saves) fn review(zone: &Arc<RaftZone>) -> Result<bool> {
    let Some(host) = zone.unfinished.host.get() else { return Ok(false) };
    let review = Review { zone, served: ServedZone::new(zone.clone()), host: &**host, content: host.content() };
    let replica = zone.replica();
    let holds = &zone.unfinished.holds;
    let mut result = Ok(());
    if !zone.switch().is_offline() {
        result = replica.lateness.settle(|| zone.read_barrier(ReadSet::Anything));
    }

    let names = replica.marks.uncompared(STEP);
    for name in &names {
        // Read first, so that `remove` spares a mark that gets another arrival during the comparison.
        let serial = replica.marks.serial(name);
        let lines = replica.marks.compare_arrivals(name, |arrival| review.lines_of(arrival));
        // A mark without late lines ends, unless a text is held: without the mark, all its lines would count as late.
        if let Some(serial) = serial
            && lines == LateLines::NONE
            && !holds.has(name)
        {
            replica.marks.remove(name, serial);
        }
    }
    let due = holds.take_due(STEP);
    for held in &due {
        if let Err(error) = review.decide(held) {
            holds.make_due(&held.name());
            result = Err(error);
        }
    }
    if holds.expire(EXPIRY_INTERVAL) {
        replica.marks.expire();
        host.expire_late_texts();
    }

    let has_work = names.len() == STEP || due.len() >= STEP;
    if !has_work {
        zone.store_late_marks()?;
    }
    result.map(|()| has_work)
}

impl RaftZone {
    pub(crate) fn store_late_marks(&self) -> Result<()> {
        self.unfinished.marks_path().map_or(Ok(()), |path| self.replica().marks.store(&path))
    }
}

struct Review<'a> {
    zone: &'a RaftZone,
    served: ServedZone,
    host: &'a dyn SaveHost,
    content: Arc<dyn ContentStore>,
}

impl Review<'_> {
    fn lines_of(&self, arrival: &Arrival) -> LateLines {
        let Some(after) = &arrival.after else { return LateLines::NONE };
        let Some(before) = &arrival.before else { return LateLines::All };
        let compare = || -> Result<LateLines> {
            if before.size.max(after.size) <= COPY_BYTES {
                return Ok(LateLines::between(&self.bytes_of(before)?, &self.bytes_of(after)?));
            }
            let is_equal = before.size == after.size && self.begins_with(after, before)?;
            Ok(if is_equal { LateLines::NONE } else { LateLines::All })
        };
        // The earlier version may have been freed, or be on a member that is away.
        compare().unwrap_or(LateLines::All)
    }

    /// Drops or keeps a held text, if its name has a complete new content.
    fn decide(&self, held: &Arc<Held>) -> Result<()> {
        let name = held.name();
        let old = &held.record.text;
        // The end of that call, or the close of a writer, makes the name due again.
        let Some(finished_calls) = held.finished_calls() else { return Ok(()) };
        if held.serial.is_none() {
            // A restarted node shows its last metadata checkpoint until it has caught up.
            self.served.read_barrier(ReadSet::Anything)?;
        }
        // Without a successor, the text waits for one until it expires.
        let Some(new) = self.served.successor(&name, held.record.place.as_ref())? else { return Ok(()) };
        let is_being_written = || !self.zone.on_close.writers_of(new.ino).is_empty();
        if is_being_written() {
            return Ok(());
        }
        let marks = &self.zone.replica().marks;
        let lines = if held.record.is_whole {
            LateLines::All
        } else {
            marks.compare_arrivals(&name, |arrival| self.lines_of(arrival))
        };
        // What cannot be compared is kept.
        if self.is_retained(&lines, old, &new).unwrap_or(false) {
            self.zone.unfinished.holds.remove_unless_joined(held, finished_calls);
            return Ok(());
        }
        // If another save has begun during the comparison, `new` is not the name's final content.
        if is_being_written() || held.finished_calls() != Some(finished_calls) {
            return Ok(());
        }
        // The held name's directory may be gone.
        let present = read(&self.served, |state| first_name(state, new.ino))?.filter(|own| own.name == name.name);
        let present = present.as_ref().unwrap_or(&name);
        match self.host.keep_late_text(present, old) {
            Err(error @ (Error::NotFound | Error::Corrupt(_))) => {
                self.host.keep_late_text(present, &old.lost_to(&error))?;
            }
            kept => kept?,
        }
        if let Some(serial) = held.serial {
            marks.remove(&name, serial);
        }
        // The held text goes only now that its copy is durable.
        self.zone.unfinished.holds.remove(held);
        Ok(())
    }

    fn is_retained(&self, lines: &LateLines, old: &OldText, new: &OldText) -> Result<bool> {
        if *lines == LateLines::NONE || OldText::is_same_version(Some(old), Some(new)) {
            return Ok(true);
        }
        if old.size.max(new.size) <= COPY_BYTES {
            return Ok(lines.are_retained(&self.bytes_of(old)?, &self.bytes_of(new)?));
        }
        // A large text is compared as a whole, so only appending to it retains it.
        self.begins_with(new, old)
    }

    fn bytes_of(&self, text: &OldText) -> Result<Vec<u8>> {
        text.read_range(&*self.content, 0..text.size)
    }

    fn begins_with(&self, text: &OldText, start: &OldText) -> Result<bool> {
        if text.size < start.size {
            return Ok(false);
        }
        for offset in (0..start.size).step_by(COPY_BYTES as usize) {
            let range = offset..start.size.min(offset + COPY_BYTES);
            if text.read_range(&*self.content, range.clone())? != start.read_range(&*self.content, range)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
