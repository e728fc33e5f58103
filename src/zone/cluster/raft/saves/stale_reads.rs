//! [`StaleReads`]: the files that programs have opened without a read barrier, and what other members have done to them.
//!
//! A mark follows the path as well as the inode: when another member takes a file's name away, the mark waits at that name
//! for the next file.
//!
//! | Step | The mark of `notes` | Result |
//! |---|---|---|
//! | Bob's editor opens it without a quorum | `Seen` | |
//! | His member applies Alice's edit while it catches up | `Missed` | |
//! | The editor saves | `Missed` | The save fails with ESTALE |
//! | The editor reads it again | `Doubtful` | Another program may still have the old version |
//! | The editor saves | None | The save succeeds, and Alice's text is kept |

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_kernel::model::{self, Dentry, FileKind, keys};
use nexus_kernel::{Command, Ino, MetaRead, Name, Outcome, Result, Table};
use parking_lot::{Mutex, MutexGuard};

use crate::cluster::raft::delegation::changes_content;
use crate::replica::State;

/// The most files and names that are recorded as seen. As many again can be recorded as changed.
const MAX_SEEN: usize = if cfg!(test) { 8 } else { 1 << 16 };
/// How long files are watched after this member has caught up. Later edits race as they would on one machine.
const WATCH_TIME: Duration = Duration::from_secs(60);
/// How long overwrites of a file are refused. A program that never reads it must not fail for ever.
const REFUSAL_TIME: Duration = Duration::from_secs(60);
/// How long every displaced text is kept after more changes were missed than can be recorded.
const KEEP_ALL_TIME: Duration = Duration::from_secs(3600);

/// What to do with an overwrite.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    Allow,
    Refuse,
    /// Allow it, and keep the text that it displaces.
    Keep,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mark {
    /// No other member has changed it.
    Seen,
    /// Another member has changed it after this one had caught up. It ends with the next read, or with `WATCH_TIME`.
    Changed,
    /// Another member has changed it while this one was behind.
    Missed { first_refusal: Option<Instant> },
    /// A change was missed, and some programs may know of it while others do not.
    Doubtful,
}

impl Mark {
    fn is_missed(self) -> bool {
        matches!(self, Mark::Missed { .. } | Mark::Doubtful)
    }
}

#[derive(Default)]
struct Marks {
    files: HashMap<Ino, Mark>,
    names: HashMap<(Ino, Bytes), Mark>,
    skipped_barriers: u64,
    /// Whether no barrier has passed since the last one was skipped.
    is_behind: bool,
    watch_until: Option<Instant>,
    /// Whether files were seen that are not recorded.
    has_overflowed: bool,
    keep_all_until: Option<Instant>,
}

impl Marks {
    fn len(&self) -> usize {
        self.files.len() + self.names.len()
    }

    /// Records that another member has changed the file `ino`, which had the mark `before`.
    fn change(&mut self, ino: Ino, before: Option<Mark>) {
        let mark = match before {
            Some(mark) if mark.is_missed() => mark,
            Some(_) if self.is_behind => Mark::Missed { first_refusal: None },
            Some(_) => Mark::Changed,
            None if self.has_overflowed => Mark::Doubtful,
            None => return,
        };
        if self.len() < 2 * MAX_SEEN || self.files.contains_key(&ino) {
            self.files.insert(ino, mark);
        } else {
            self.keep_all_until = Some(Instant::now() + KEEP_ALL_TIME);
        }
    }

    fn write(&mut self, ino: Ino) {
        self.change(ino, self.files.get(&ino).copied());
    }

    /// Leaves the mark of a file at a name that another member has taken from it.
    fn unlink(&mut self, parent: Ino, name: &[u8], ino: Ino) {
        if let Some(mark) = self.files.get(&ino).copied()
            && self.len() < 2 * MAX_SEEN
        {
            self.names.insert((parent, Bytes::copy_from_slice(name)), mark);
        }
    }

    /// Passes the mark at a name on to the file that another member has put there, as a change.
    fn link(&mut self, parent: Ino, name: &[u8], ino: Ino) {
        let before = self.names.remove(&(parent, Bytes::copy_from_slice(name)));
        if !self.files.get(&ino).is_some_and(|mark| mark.is_missed()) {
            self.change(ino, before);
        }
    }

    fn expire(&mut self, now: Instant) {
        self.keep_all_until.take_if(|until| now >= *until);
        if self.watch_until.take_if(|until| now >= *until).is_some() {
            self.files.retain(|_, mark| mark.is_missed());
            self.names.retain(|_, mark| mark.is_missed());
            self.files.shrink_to_fit();
            self.names.shrink_to_fit();
        }
    }
}

/// The reads of one zone on this node that may have been out of date.
#[derive(Default)]
pub(crate) struct StaleReads {
    /// Whether anything is recorded, readable without the lock.
    is_active: AtomicBool,
    marks: Mutex<Marks>,
}

impl StaleReads {
    pub(super) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Acquire)
    }

    fn marks(&self) -> Option<MutexGuard<'_, Marks>> {
        if !self.is_active() {
            return None;
        }
        let mut marks = self.marks.lock();
        marks.expire(Instant::now());
        self.is_active.store(marks.is_behind || marks.len() > 0 || marks.keep_all_until.is_some(), Ordering::Release);
        Some(marks)
    }

    /// Records that the barrier was skipped for the file `ino`, or for a missing name in the directory `ino`.
    pub(crate) fn skipped(&self, ino: Ino, name: Option<&[u8]>) {
        let mut marks = self.marks.lock();
        marks.expire(Instant::now());
        self.is_active.store(true, Ordering::Release);
        marks.skipped_barriers += 1;
        marks.is_behind = true;
        marks.watch_until = None;
        if marks.len() >= MAX_SEEN {
            marks.has_overflowed = true;
        } else if let Some(name) = name {
            marks.names.entry((ino, Bytes::copy_from_slice(name))).or_insert(Mark::Seen);
        } else {
            marks.files.entry(ino).or_insert(Mark::Seen);
        }
    }

    /// The number of skipped barriers, unless one has passed since.
    pub(crate) fn skipped_barriers(&self) -> Option<u64> {
        self.marks().filter(|marks| marks.is_behind).map(|marks| marks.skipped_barriers)
    }

    /// Records that a barrier has passed, which began after that many were skipped.
    pub(crate) fn caught_up(&self, skipped_barriers: u64, now: Instant) {
        // This barrier does not cover a read that has skipped its own barrier since this one began.
        let Some(mut marks) = self.marks().filter(|marks| marks.skipped_barriers == skipped_barriers) else { return };
        marks.is_behind = false;
        marks.has_overflowed = false;
        marks.watch_until = Some(now + WATCH_TIME);
    }

    /// Records that a program reads a file as this member has it now.
    pub(super) fn read(&self, ino: Ino) {
        let Some(mut marks) = self.marks() else { return };
        match marks.files.get(&ino).copied() {
            // This reader has the change now, but another program may still have the version from before.
            Some(mark) if mark.is_missed() => marks.files.insert(ino, Mark::Doubtful),
            // What it has read may be outdated too.
            Some(_) if marks.is_behind => marks.files.insert(ino, Mark::Seen),
            _ => marks.files.remove(&ino),
        };
    }

    /// Records another member's command, and the inodes that it has changed.
    pub(crate) fn applied(&self, command: &Command, outcome: &Outcome, inodes: &[Ino]) {
        let Some(mut marks) = self.marks() else { return };
        let removed = outcome.removed.map(|removed| removed.ino);
        match (command.unfenced(), removed) {
            (Command::Create { parent, name, ino, .. } | Command::Link { parent, name, ino, .. }, _) => {
                marks.link(*parent, name, *ino);
            }
            (Command::Unlink { parent, name, .. }, Some(ino)) => marks.unlink(*parent, name, ino),
            (Command::Rename { parent, name, new_parent, new_name, .. }, _) => {
                let Some((moved, _)) = outcome.inode else { return };
                // The file that is replaced, or exchanged.
                for other in inodes.iter().filter(|ino| ![moved, *parent, *new_parent].contains(ino)) {
                    marks.unlink(*new_parent, new_name, *other);
                }
                marks.unlink(*parent, name, moved);
                marks.link(*new_parent, new_name, moved);
            }
            (Command::History(op), _) if op.changes_files() => {
                inodes.iter().for_each(|ino| marks.write(*ino));
                if let Some(patch) = op.patch() {
                    // Unlinking leaves a mark at the name, where linking finds it.
                    patch.unlink.iter().for_each(|entry| marks.unlink(entry.parent, &entry.name, entry.ino));
                    patch.link.iter().for_each(|entry| marks.link(entry.parent, &entry.name, entry.ino));
                }
            }
            _ if changes_content(command) => inodes.iter().for_each(|ino| marks.write(*ino)),
            _ => {}
        }
        if let Some(removed) = outcome.removed.filter(|removed| removed.orphaned) {
            if marks.is_behind {
                // A program that still has it open would write to a file without a name.
                marks.write(removed.ino);
            } else {
                marks.files.remove(&removed.ino);
            }
        }
    }

    /// Records the changes that a Raft snapshot brings.
    pub(crate) fn replaced(&self, old: &State, new: &dyn MetaRead) -> Result<()> {
        if !self.is_active() {
            return Ok(());
        }
        new.try_scan(Table::Dentry, &[], &[0xff; 17], &mut |key, value| {
            let parent = Ino(keys::parse_pair(key)?.0);
            let Dentry { ino, kind: FileKind::Regular, name } = model::decode("dentry", value)? else {
                return Ok(ControlFlow::Continue(()));
            };
            let previous = old.lookup(parent, Name::new(&name)?)?.map(|(_, entry)| entry.ino);
            let is_written = old.inode(ino)?.map(|inode| inode.ctime) != new.inode(ino)?.map(|inode| inode.ctime);
            let mut marks = self.marks.lock();
            if is_written {
                marks.write(ino);
            }
            if previous != Some(ino) {
                if let Some(previous) = previous {
                    marks.unlink(parent, &name, previous);
                    marks.write(previous);
                }
                marks.link(parent, &name, ino);
            }
            Ok(ControlFlow::Continue(()))
        })
    }

    pub(super) fn has_file(&self, ino: Ino) -> bool {
        let Some(marks) = self.marks() else { return false };
        marks.files.contains_key(&ino) || marks.has_overflowed || marks.keep_all_until.is_some()
    }

    pub(super) fn has_name(&self, parent: Ino, name: &[u8]) -> bool {
        self.marks().is_some_and(|marks| marks.names.contains_key(&(parent, Bytes::copy_from_slice(name))))
    }

    pub(super) fn has_missed_change(&self, ino: Ino) -> bool {
        let Some(marks) = self.marks() else { return false };
        marks.files.get(&ino).map_or(marks.keep_all_until.is_some(), |mark| mark.is_missed())
    }

    /// Decides on an overwrite. This member must have caught up.
    pub(super) fn verdict(&self, ino: Ino, now: Instant) -> Verdict {
        let Some(mut marks) = self.marks() else { return Verdict::Allow };
        marks.expire(now);
        let keeps_all = marks.keep_all_until.is_some();
        match marks.files.get_mut(&ino) {
            None if keeps_all => Verdict::Keep,
            None | Some(Mark::Seen) => Verdict::Allow,
            Some(Mark::Changed) => Verdict::Refuse,
            Some(Mark::Missed { first_refusal }) => {
                if now < *first_refusal.get_or_insert(now) + REFUSAL_TIME {
                    Verdict::Refuse
                } else {
                    Verdict::Keep
                }
            }
            Some(Mark::Doubtful) => Verdict::Keep,
        }
    }

    /// Drops the mark of a file that this member has overwritten.
    pub(super) fn forget(&self, ino: Ino) {
        let Some(mut marks) = self.marks() else { return };
        // Without a mark, each further write would keep the file again.
        if marks.keep_all_until.is_some() && marks.len() < 3 * MAX_SEEN {
            marks.files.insert(ino, Mark::Seen);
        } else {
            marks.files.remove(&ino);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: Ino = Ino(100);

    #[test]
    fn a_program_that_never_reads_is_not_refused_for_ever() {
        let reads = StaleReads::default();
        reads.skipped(FILE, None);
        reads.marks.lock().write(FILE);
        reads.caught_up(1, Instant::now());
        let next_day = Instant::now() + Duration::from_secs(86_400);
        assert_eq!(reads.verdict(FILE, next_day), Verdict::Refuse);
        assert_eq!(reads.verdict(FILE, next_day + REFUSAL_TIME / 2), Verdict::Refuse);
        assert_eq!(reads.verdict(FILE, next_day + REFUSAL_TIME), Verdict::Keep);
    }

    #[test]
    fn a_change_after_the_outage_matters_only_until_it_is_read() {
        let reads = StaleReads::default();
        reads.skipped(FILE, None);
        reads.caught_up(1, Instant::now());
        reads.marks.lock().write(FILE);
        assert_eq!(reads.verdict(FILE, Instant::now()), Verdict::Refuse);
        reads.read(FILE);
        assert_eq!(reads.verdict(FILE, Instant::now()), Verdict::Allow);
        assert!(!reads.is_active());
    }

    #[test]
    fn no_missed_change_is_overwritten_unkept_after_an_overflow() {
        for count in [MAX_SEEN + 1, 4 * MAX_SEEN] {
            let reads = StaleReads::default();
            let files: Vec<Ino> = (0..count as u64).map(Ino).collect();
            files.iter().for_each(|ino| reads.skipped(*ino, None));
            files.iter().for_each(|ino| reads.marks.lock().write(*ino));
            reads.caught_up(count as u64, Instant::now());
            assert!(reads.marks.lock().len() <= 2 * MAX_SEEN);
            for (index, ino) in files.into_iter().enumerate() {
                let expected = if index < MAX_SEEN { Verdict::Refuse } else { Verdict::Keep };
                assert_eq!(reads.verdict(ino, Instant::now()), expected);
            }
        }
    }
}
