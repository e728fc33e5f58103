//! Keeps the change journal. An entry is written in the same transaction as its change, so no crash can separate them.

mod describe;
#[cfg(test)]
mod tests;
pub(super) mod versions;

use super::history::update_head;
use super::txn::Txn;
use crate::command::{Command, JournalOp, Outcome, Patch};
use crate::error::{Error, Result};
use crate::ids::{Ino, SnapshotId};
use crate::model::{self, JournalEntry, JournalState, NameIndex};
use crate::ports::clock::Timestamp;
use crate::ports::metastore::{MetaRead, Table};
use crate::query::journal::{journal_entries, journal_state};

use describe::{Describer, WRITE};
use versions::Change;

/// Writes without an author have no handle, so a file gets at most one entry in this many seconds.
const WRITE_INTERVAL_SECS: u64 = 1;
/// The most entries that one command deletes.
const TRIM_ENTRIES: usize = 8192;

/// The last recorded write to a file that had no author: its entry's number, the epoch, and the time.
type LastWrite = (u64, SnapshotId, i64);

/// Applies a command.
pub(super) fn run(txn: &mut Txn<'_>, op: &JournalOp) -> Result<Outcome> {
    let mut state = journal_state(txn)?;
    match op {
        JournalOp::Start { capacity } => {
            let head = txn.head().unwrap_or_default();
            if head.names != NameIndex::Complete {
                let names = if head.names == NameIndex::Off { NameIndex::Building(Ino(0), 0) } else { head.names };
                update_head(txn, |head| head.names = names)?;
                return Ok(Outcome { count: 1, ..Outcome::default() });
            }
            if !head.has_journal && state.capacity > 0 {
                skip(&mut state);
                state.layout = state.layout.wrapping_add(1);
            }
            state.capacity = *capacity;
            update_head(txn, |head| head.has_journal = true)?;
        }
        JournalOp::Stop if !is_recording(txn) => return Ok(Outcome::default()),
        JournalOp::Stop => update_head(txn, |head| head.has_journal = false)?,
        JournalOp::Written { ino, author, continues, now } => {
            let op = if *continues { "continue" } else { WRITE };
            let entry = Describer::new(txn.before(), txn.hash_seed()?, *now).of_file(op, *ino, String::new())?;
            let change = Change { author: Some(author), time: *now, first_entry: state.next };
            versions::note(txn, &change, [*ino].into_iter())?;
            append(txn, &mut state, &JournalEntry { author: Some(author.clone()), ..entry })?;
        }
        JournalOp::Note(entry) => append(txn, &mut state, entry)?,
        JournalOp::Copied { end, keep } => {
            state.copied = state.copied.max(state.next.min(*end));
            // A reader has passed the gap, and must learn of the next one too.
            state.ends_in_gap &= state.copied < state.next;
            trim(txn, &mut state, *keep)?;
            versions::sweep(txn)?;
        }
        JournalOp::KeepVersions { run } => versions::watch(txn, *run)?,
    }
    save(txn, &state).map(|()| Outcome::default())
}

/// Records a command that has succeeded.
pub(super) fn record(txn: &mut Txn<'_>, command: &Command) -> Result<()> {
    let author = match command {
        Command::Authored { author: None, .. } => return Ok(()),
        Command::Authored { author, .. } => author.clone(),
        _ if is_recording(txn) => None,
        _ => return Ok(()),
    };
    let command = command.unfenced();
    let written = describe::written_file(command);
    if author.is_none() && written.map_or(Ok(false), |(ino, now)| is_write_covered(txn, ino, now))? {
        return Ok(());
    }
    let Some(entry) = describe::command(txn.before(), txn.hash_seed()?, command)? else { return Ok(()) };
    // Such as a write to a file that has no name left.
    if author.is_none() && entry.path.is_empty() {
        return Ok(());
    }
    let mut state = journal_state(txn)?;
    let mut is_dir = |ino| txn.find_inode(ino).map(|inode| inode.is_some_and(|inode| inode.is_dir()));
    let is_rename = matches!(command, Command::Rename { .. });
    if command.moves_mounts() || is_rename && (is_dir(entry.ino)? || entry.replaced.map_or(Ok(false), is_dir)?) {
        change_layout(&mut state, entry.time);
    }
    let number = state.next;
    let change = Change { author: author.as_ref(), time: entry.time, first_entry: number };
    versions::note(txn, &change, [entry.ino].into_iter().chain(entry.replaced))?;
    append(txn, &mut state, &JournalEntry { author, ..entry })?;
    if let Some((ino, now)) = written.filter(|_| !state.ends_in_gap) {
        let last: LastWrite = (number, epoch(txn), now.sec);
        txn.put(Table::Sys, JournalState::last_write_key(ino), model::encode(&last)?);
    }
    save(txn, &state)
}

/// Records the changes of a patch that has succeeded.
pub(super) fn record_patch(txn: &mut Txn<'_>, patch: &Patch) -> Result<()> {
    if !is_recording(txn) {
        return Ok(());
    }
    let mut state = journal_state(txn)?;
    change_layout(&mut state, patch.now);
    let named = patch.unlink.iter().chain(&patch.link).map(|name| name.ino);
    let change = Change { author: None, time: patch.now, first_entry: state.next };
    versions::note(txn, &change, named.chain(patch.inodes.iter().map(|inode| inode.ino)))?;
    Describer::new(txn.before(), txn.hash_seed()?, patch.now)
        .patch(patch, &mut |entry| append(txn, &mut state, &entry))?;
    save(txn, &state)
}

fn is_recording(txn: &Txn<'_>) -> bool {
    txn.head().is_some_and(|head| head.has_journal)
}

fn epoch(txn: &Txn<'_>) -> SnapshotId {
    txn.head().unwrap_or_default().epoch
}

/// Returns whether a recent entry covers a write. One from before a snapshot never does, because undo must see every
/// file that others have written since.
fn is_write_covered(txn: &Txn<'_>, ino: Ino, now: Timestamp) -> Result<bool> {
    let last = last_write(txn, ino)?;
    Ok(last.is_some_and(|(_, seen, sec)| seen == epoch(txn) && now.sec.abs_diff(sec) < WRITE_INTERVAL_SECS))
}

fn last_write(txn: &Txn<'_>, ino: Ino) -> Result<Option<LastWrite>> {
    let stored = txn.get(Table::Sys, &JournalState::last_write_key(ino))?;
    stored.map(|stored| model::decode("last write", &stored)).transpose()
}

/// The time keeps a speculative state from getting the same value as a different committed one.
fn change_layout(state: &mut JournalState, now: Timestamp) {
    state.layout = state.layout.wrapping_add(1 + u64::from(now.nsec));
}

/// Adds an entry. A full journal refuses an author's use of a file, but must stop neither the volume's owner nor an admin.
fn append(txn: &mut Txn<'_>, state: &mut JournalState, entry: &JournalEntry) -> Result<()> {
    let waiting = state.next.saturating_sub(state.copied);
    match entry.author.is_some() && (entry.ino != Ino(0) || !entry.path.is_empty()) {
        true if waiting >= state.capacity => return Err(Error::QuotaExceeded),
        false if waiting / 2 >= state.capacity => skip(state),
        _ => {
            txn.put(Table::Sys, JournalState::entry_key(state.next), model::encode(entry)?);
            (state.next, state.ends_in_gap) = (state.next + 1, false);
        }
    }
    Ok(())
}

/// Leaves a sequence number out, which tells readers that something was not recorded.
fn skip(state: &mut JournalState) {
    state.next += u64::from(!state.ends_in_gap);
    state.ends_in_gap = true;
}

fn trim(txn: &mut Txn<'_>, state: &mut JournalState, keep: u64) -> Result<()> {
    let end = state.copied.min(state.next.saturating_sub(keep)).min(state.first.saturating_add(TRIM_ENTRIES as u64));
    for (number, entry) in journal_entries(txn, state.first..end, TRIM_ENTRIES)? {
        txn.delete(Table::Sys, JournalState::entry_key(number));
        if entry.op == WRITE && last_write(txn, entry.ino)?.is_some_and(|(last, ..)| last == number) {
            txn.delete(Table::Sys, JournalState::last_write_key(entry.ino));
        }
    }
    state.first = state.first.max(end);
    Ok(())
}

fn save(txn: &mut Txn<'_>, state: &JournalState) -> Result<()> {
    // A zone whose journal was never started has no head to keep 0.1.0 (de83ad5) out.
    if state.capacity > 0 {
        txn.put(Table::Sys, JournalState::key(), model::encode(state)?);
    }
    Ok(())
}
