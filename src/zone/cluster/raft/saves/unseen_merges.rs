//! [`UnseenMerges`]: the texts that have arrived late in an eventual zone, between a program's read and its save.
//!
//! For example, an offline editor reads `notes`, the member reconnects and gets a colleague's lines, and the editor then
//! replaces the file. An eventual zone refuses no save, so the text that nobody here has read is kept instead.
//!
//! A read is *in doubt* if a save that had already returned may have been missing from it: this member was offline or had
//! no quorum, another member merges afterwards, or one has lost its write delegation. From then on, every change that
//! another member makes under the file's name counts, however it arrives.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_kernel::model::{FileKind, Inode};
use nexus_kernel::query::history::read;
use nexus_kernel::query::names::{InodeName, first_name};
use nexus_kernel::{Command, Ino, Name, Result, Timestamp, Zone};
use parking_lot::Mutex;

use super::old_text::OldText;
use crate::cluster::raft::delegation::changes_content;
use crate::replica::State;

/// How long after its read a save is protected. Editors that take longer check the file's time.
const WINDOW: Duration = Duration::from_secs(120);
/// The most reads that are remembered.
const MAX_READS: usize = if cfg!(test) { 8 } else { 4096 };

/// A merge can give unchanged content a new inode and ctime, but keeps these.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Version {
    size: u64,
    mtime: Timestamp,
}

impl Version {
    fn of(inode: &Inode) -> Version {
        Version { size: inode.size, mtime: inode.mtime }
    }
}

/// The latest read of the file under one name.
struct Read {
    began: Instant,
    seen: Version,
    /// The file that had the name when it was last examined.
    ino: Ino,
    /// That file's text, if it is not the one that was seen.
    unseen: Option<OldText>,
}

#[derive(Default)]
struct Reads {
    by_name: BTreeMap<InodeName, Read>,
    names: HashMap<Ino, InodeName>,
    /// The reads that began up to this time are in doubt.
    doubt_until: Option<Instant>,
    /// So are all reads for a while after this revocation of a write delegation.
    revoked_at: Option<Instant>,
    /// Whether programs use a local branch. What the zone gets meanwhile is merged with their saves.
    is_offline: bool,
}

impl Reads {
    fn insert(&mut self, name: InodeName, read: Read) {
        self.remove(&name);
        self.remove_file(read.ino);
        if self.by_name.len() >= MAX_READS {
            let mut times: Vec<_> = self.by_name.values().map(|read| read.began).collect();
            let median = *times.select_nth_unstable(MAX_READS / 2).1;
            self.by_name.retain(|_, read| read.began > median);
            self.names.retain(|_, name| self.by_name.contains_key(name));
        }
        self.names.insert(read.ino, name.clone());
        self.by_name.insert(name, read);
    }

    fn remove(&mut self, name: &InodeName) -> Option<Read> {
        let read = self.by_name.remove(name)?;
        self.names.remove(&read.ino);
        Some(read)
    }

    fn remove_file(&mut self, ino: Ino) -> Option<Read> {
        self.by_name.remove(&self.names.remove(&ino)?)
    }

    fn doubt_all(&mut self) {
        self.doubt_until = Some(Instant::now());
    }

    fn is_in_doubt(&self, began: Instant) -> bool {
        Some(began) <= self.doubt_until || self.revoked_at.is_some_and(|at| began < at + WINDOW)
    }

    /// Compares a read that is in doubt with what its name has in `state`.
    fn examine(&mut self, name: InodeName, state: &State) {
        let Some(&Read { began, seen, .. }) = self.by_name.get(&name) else { return };
        if self.is_offline || !self.is_in_doubt(began) || began.elapsed() >= WINDOW {
            return;
        }
        let current = || -> Result<Option<Read>> {
            let Some((_, entry)) = state.lookup(name.parent, Name::new(&name.name)?)? else { return Ok(None) };
            let Some(inode) = state.inode(entry.ino)? else { return Ok(None) };
            let mut unseen = None;
            if inode.kind == FileKind::Regular && inode.size > 0 && Version::of(&inode) != seen {
                state.read(&mut |state| OldText::in_state(state, entry.ino).map(|text| unseen = Some(text)))?;
            }
            Ok(Some(Read { began, seen, ino: entry.ino, unseen }))
        };
        match current() {
            Ok(Some(read)) => self.insert(name, read),
            Ok(None) => {}
            Err(error) => tracing::warn!("cannot protect another member's text from a save in progress: {error}"),
        }
    }

    fn examine_all(&mut self, state: &State) {
        self.doubt_all();
        let names: Vec<_> = self.by_name.keys().cloned().collect();
        for name in names {
            self.examine(name, state);
        }
    }
}

/// The name that a command gives to a file.
fn new_name(command: &Command) -> Option<InodeName> {
    match command.unfenced() {
        Command::Create { parent, name, .. }
        | Command::Link { parent, name, .. }
        | Command::Rename { new_parent: parent, new_name: name, .. } => {
            Some(InodeName { parent: *parent, name: Bytes::copy_from_slice(name) })
        }
        _ => None,
    }
}

/// The recent reads of one eventual zone on this node, and what other members have made of those files.
#[derive(Default)]
pub(crate) struct UnseenMerges(Mutex<Reads>);

impl UnseenMerges {
    /// Records that a program has opened a file of `served` to read it, in a call that began at `began`. Its later reads
    /// do not count, because it may have the old text from its first.
    pub(super) fn opened(&self, ino: Ino, began: Instant, served: &dyn Zone, state: &State) -> Result<()> {
        let Some(inode) = served.inode(ino)? else { return Ok(()) };
        let Some(name) = read(served, |files| first_name(files, ino))? else { return Ok(()) };
        let mut reads = self.0.lock();
        reads.insert(name.clone(), Read { began, seen: Version::of(&inode), ino, unseen: None });
        // A merge may have come since the inode was read.
        if Some(began) <= reads.doubt_until {
            reads.examine(name, state);
        }
        Ok(())
    }

    /// Records that a program changes a file, whose next version is therefore no other member's.
    pub(super) fn written(&self, ino: Ino) {
        let mut reads = self.0.lock();
        if reads.names.get(&ino).and_then(|name| reads.by_name.get(name)).is_some_and(|read| read.unseen.is_none()) {
            reads.remove_file(ino);
        }
    }

    /// Records a program's command, and returns the unseen text that it has emptied or replaced.
    pub(super) fn displaced_by(&self, command: &Command) -> Option<OldText> {
        if self.0.lock().by_name.is_empty() {
            return None;
        }
        let read = match command.unfenced() {
            Command::SetAttr { ino, change, .. } if change.size == Some(0) => self.0.lock().remove_file(*ino)?,
            Command::SetAttr { ino, change, .. } if change.mtime.is_some() => {
                self.written(*ino);
                return None;
            }
            _ if changes_content(command) => {
                command.inodes().iter().for_each(|ino| self.written(*ino));
                return None;
            }
            _ => self.0.lock().remove(&new_name(command)?)?,
        };
        if read.began.elapsed() < WINDOW { read.unseen } else { None }
    }

    /// Examines another member's command, which has changed `inodes` in `state`.
    pub fn applied(&self, command: &Command, inodes: &[Ino], state: &State) {
        let mut reads = self.0.lock();
        if matches!(command.unfenced(), Command::History(op) if op.changes_files()) {
            reads.examine_all(state);
        } else if !reads.by_name.is_empty() {
            let mut names = Vec::from_iter(new_name(command));
            if changes_content(command) {
                names.extend(inodes.iter().filter_map(|ino| reads.names.get(ino)).cloned());
            }
            for name in names {
                reads.examine(name, state);
            }
        }
    }

    /// Examines the state that a Raft snapshot has brought.
    pub fn replaced(&self, state: &State) {
        self.0.lock().examine_all(state);
    }

    /// Records that a read has skipped its barrier.
    pub fn skipped_barrier(&self) {
        self.0.lock().doubt_all();
    }

    /// Records that a member has lost its write delegation. It may still commit saves that it has acknowledged.
    pub fn revoked(&self) {
        self.0.lock().revoked_at = Some(Instant::now());
    }

    /// Records that the applied state becomes a local branch.
    pub fn went_offline(&self) {
        self.0.lock().is_offline = true;
    }

    /// Examines the zone's state, which programs see once `switch` has run.
    pub fn went_online(&self, state: &State, switch: impl FnOnce()) {
        let mut reads = self.0.lock();
        reads.is_offline = false;
        reads.examine_all(state);
        switch();
        // An open that began during the examination has still seen the branch.
        reads.doubt_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_reads_give_way() {
        let mut reads = Reads::default();
        let start = Instant::now();
        for number in 0..100 {
            let name = InodeName { parent: Ino::ROOT, name: number.to_string().into() };
            let seen = Version { size: 1, mtime: Timestamp { sec: 0, nsec: 0 } };
            let began = start + Duration::from_secs(number);
            reads.insert(name, Read { began, seen, ino: Ino(number), unseen: None });
            assert!(reads.by_name.len() <= MAX_READS);
            assert_eq!(reads.by_name.len(), reads.names.len());
            assert!((number.saturating_sub(3)..=number).all(|recent| reads.names.contains_key(&Ino(recent))));
        }
    }
}
