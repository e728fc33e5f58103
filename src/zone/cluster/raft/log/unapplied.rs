//! Tracks the entries that a member has appended to its log, durably or not, but has not yet applied.
//!
//! A reader with a lease inspects them to find out whether it must wait for them.

use std::collections::VecDeque;

use nexus_kernel::command::{HistoryOp, ReadSet};
use nexus_kernel::{Command, Ino};
use parking_lot::Mutex;

use super::entry::{Entry, MemberId, Payload};
use crate::cluster::raft::delegation::holder_key;
use crate::cluster::raft::inline;
use crate::cluster::raft::proposal::batch::Batch;

/// The most entries and bytes that a reader inspects. Beyond that, it waits for them to be applied.
const MAX_ENTRIES: u64 = 64;
const MAX_BYTES: usize = 64 << 10;

#[derive(Default)]
struct State {
    /// One past the index of the last entry.
    end: u64,
    /// One past the index of the last entry from another member that may revoke this member's delegation.
    recalled: u64,
    /// The most recent entries, in order and without gaps.
    recent: VecDeque<Entry>,
}

/// The unapplied suffix of a member's log.
#[derive(Default)]
pub struct UnappliedEntries {
    me: MemberId,
    /// The `sys` key of this member's delegation record.
    holder_key: String,
    state: Mutex<State>,
}

impl UnappliedEntries {
    /// Creates an empty tracker for the log of the member `me`.
    pub fn of(me: MemberId) -> UnappliedEntries {
        UnappliedEntries { me, holder_key: holder_key(me), state: Mutex::default() }
    }

    /// One past the index of the last entry.
    pub(crate) fn end(&self) -> u64 {
        self.state.lock().end
    }

    /// Returns [`Self::end`], and one past the index of the last entry from another member that may revoke this
    /// member's delegation.
    pub(crate) fn end_and_recalled(&self) -> (u64, u64) {
        let state = self.state.lock();
        (state.end, state.recalled)
    }

    /// Sets the log end, after the log was opened, truncated or replaced by a Raft snapshot.
    pub(crate) fn set_end(&self, end: u64) {
        let mut state = self.state.lock();
        state.end = end;
        while state.recent.back().is_some_and(|entry| entry.position.index >= end) {
            state.recent.pop_back();
        }
    }

    /// Records appended entries, and forgets those before the index `applied`.
    pub(crate) fn appended(&self, entries: &[Entry], applied: u64) {
        let Some(last) = entries.last() else { return };
        // A file name that contains the key matches too, which only causes a needless wait.
        let names_it = |batch: &[u8]| memchr::memmem::find(batch, self.holder_key.as_bytes()).is_some();
        let recalls = |entry: &&Entry| match &entry.payload {
            Payload::Proposals(batch) => Batch::proposer(batch) != Some(self.me) && names_it(batch),
            Payload::Blank | Payload::Membership(_) => false,
        };
        let recalled = entries.iter().rev().find(recalls).map(|entry| entry.position.index + 1);
        let mut state = self.state.lock();
        state.end = last.position.index + 1;
        state.recalled = recalled.unwrap_or(state.recalled);
        state.recent.extend(entries.iter().cloned());
        while state.recent.front().is_some_and(|entry| entry.position.index < applied) {
            state.recent.pop_front();
        }
    }

    /// Whether an entry from another member, at or after `applied`, removes or replaces the name `wanted`. With `None`,
    /// whether one renames anything. Only the most recent entries are inspected.
    pub(crate) fn renames(&self, applied: u64, wanted: Option<(Ino, &[u8])>) -> bool {
        let entries: Vec<Entry> = {
            let state = self.state.lock();
            let last = state.recent.iter().rev().take(MAX_ENTRIES as usize);
            last.take_while(|entry| entry.position.index >= applied).cloned().collect()
        };
        let takes = |command: Command| match command.without_author().clone() {
            Command::Unlink { parent, name, .. } | Command::RemoveDir { parent, name, .. } => {
                wanted == Some((parent, &name))
            }
            Command::Rename { parent, name, new_parent, new_name, .. } => {
                wanted.is_none_or(|wanted| wanted == (parent, &name) || wanted == (new_parent, &new_name))
            }
            Command::History(op) => match *op {
                HistoryOp::Patch(patch) | HistoryOp::PatchWithRecords { patch, .. } => {
                    patch.unlink.iter().any(|gone| wanted.is_none_or(|wanted| wanted == (gone.parent, &gone.name)))
                }
                other => other.changes_files(),
            },
            _ => false,
        };
        entries.iter().any(|entry| {
            let Payload::Proposals(batch) = &entry.payload else { return false };
            let has =
                |batch: Batch| batch.commands.iter().any(|(_, command)| Command::decode(command).is_ok_and(takes));
            Batch::proposer(batch) != Some(self.me)
                && wanted
                    .is_none_or(|(_, name)| memchr::memmem::find(batch, name).is_some() || Batch::may_run_staged(batch))
                && Batch::decode(batch).is_ok_and(has)
        })
    }

    /// Whether the entries in `applied..end` certainly do not affect `interest`.
    pub(crate) fn is_disjoint_from(&self, applied: u64, end: u64, interest: ReadSet<'_>) -> bool {
        if interest == ReadSet::Anything || end.saturating_sub(applied) > MAX_ENTRIES {
            return false;
        }
        let entries: Vec<Entry> = {
            let state = self.state.lock();
            let Some(first) = state.recent.front().map(|entry| entry.position.index) else { return false };
            let (Some(skip), Some(count)) = (applied.checked_sub(first), end.checked_sub(applied)) else {
                return false;
            };
            state.recent.iter().skip(skip as usize).take(count as usize).cloned().collect()
        };
        if entries.len() as u64 != end - applied {
            return false;
        }
        let mut bytes = 0;
        entries.iter().all(|entry| match &entry.payload {
            Payload::Blank => true,
            Payload::Membership(_) => false,
            Payload::Proposals(batch) => {
                bytes += batch.len();
                bytes <= MAX_BYTES && Batch::decode(batch).is_ok_and(|batch| batch_is_disjoint(&batch, interest))
            }
        })
    }
}

fn batch_is_disjoint(batch: &Batch, interest: ReadSet<'_>) -> bool {
    let mut commands = batch.commands.iter().skip(inline::count(batch));
    commands.all(|(_, command)| Command::decode(command).is_ok_and(|command| command.is_disjoint_from(interest)))
}

#[cfg(test)]
mod tests {
    use nexus_kernel::command::{NewKind, Patch, PatchName, SmallBytes, StagingId};

    use super::*;
    use crate::cluster::raft::{MemberId, Position};

    fn create(index: u64, parent: u64, name: &[u8]) -> Entry {
        let command = Command::Create {
            parent: Ino(parent),
            name: SmallBytes::from(name),
            ino: Ino(1000 + index),
            kind: NewKind::Regular,
            mode: 0o644,
            umask: 0,
            uid: 0,
            gid: 0,
            now: Default::default(),
        };
        entry(index, &command)
    }

    fn entry(index: u64, command: &Command) -> Entry {
        let commands = vec![(index, command.encode().unwrap().into())];
        let batch = Batch { member: MemberId(1), session: 1, floor: 0, commands };
        Entry { position: Position { term: 1, index }, payload: Payload::Proposals(batch.encode().unwrap()) }
    }

    #[test]
    fn a_patch_takes_the_names_that_it_removes_and_a_staged_one_may_take_any() {
        let tail = UnappliedEntries::default();
        let unlink = vec![PatchName { parent: Ino(7), name: "gone".into(), ino: Ino(8) }];
        tail.appended(&[entry(5, &HistoryOp::Patch(Patch { unlink, ..Patch::default() }).into())], 5);
        let takes = |parent, name: &str| tail.renames(5, Some((Ino(parent), name.as_bytes())));
        assert!(takes(7, "gone") && tail.renames(5, None) && !takes(9, "gone") && !takes(7, "other"));
        let id = StagingId { started_secs: 1 << 30, nonce: 77 };
        tail.appended(&[entry(6, &HistoryOp::DiscardStaged { id }.into())], 5);
        assert!(!takes(7, "other") && !tail.renames(6, None));
        tail.appended(&[entry(7, &HistoryOp::RunStaged { id, pieces: Vec::new() }.into())], 5);
        assert!(takes(7, "other"));
    }

    #[test]
    fn readers_wait_only_for_entries_that_affect_them() {
        let tail = UnappliedEntries::default();
        tail.set_end(5);
        assert_eq!(tail.end(), 5);
        assert!(!tail.is_disjoint_from(4, 5, ReadSet::Name(Ino(7), b"a")), "the entry is unknown");
        tail.appended(&[create(5, 7, b"a"), create(6, 8, b"b")], 5);
        assert_eq!(tail.end(), 7);
        let spares = |interest| tail.is_disjoint_from(5, 7, interest);
        assert!(!spares(ReadSet::Anything));
        assert!(!spares(ReadSet::Name(Ino(7), b"a")) && spares(ReadSet::Name(Ino(7), b"b")));
        assert!(!spares(ReadSet::Name(Ino(8), b"b")) && spares(ReadSet::Name(Ino(9), b"a")));
        assert!(
            !spares(ReadSet::Inode(Ino(7))) && !spares(ReadSet::Inode(Ino(1006))) && spares(ReadSet::Inode(Ino(9)))
        );
        assert!(tail.is_disjoint_from(6, 7, ReadSet::Name(Ino(7), b"a")), "the entry is already applied");
        assert!(!tail.is_disjoint_from(5, 8, ReadSet::Name(Ino(9), b"a")), "the last entry has not arrived");
        tail.set_end(6);
        assert!(tail.end() == 6 && !tail.is_disjoint_from(5, 7, ReadSet::Inode(Ino(9))));
        tail.appended(&[create(6, 9, b"c")], 6);
        assert!(
            !tail.is_disjoint_from(5, 7, ReadSet::Name(Ino(1), b"x"))
                && tail.is_disjoint_from(6, 7, ReadSet::Name(Ino(1), b"x"))
        );
    }
}
