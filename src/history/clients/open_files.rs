//! [`OpenFiles`]: the files of a branch that clients have open for writing, or had when they disappeared.
//!
//! Each such handle has a *slot*: a line of a fixed width in a note, with the inode number and the client's id, which is
//! blanked at the close. A slot that outlives its session, or the server, is *abandoned*: its file may be half written for
//! good. So may that of an *interrupted* slot, whose program was killed or could not write. The note is not synced,
//! and costs one write at each open and close.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nexus_kernel::util::state_file;
use nexus_kernel::{Error, Ino, Result};
use parking_lot::{Condvar, Mutex, RwLock};

use super::note::write_note;

const NOTE: &str = "open-files";
const LINE_BYTES: usize = 64;
/// Has the place of the client's id in the line of an interrupted slot.
const INTERRUPTED: &str = "interrupted";
const MAX_INTERRUPTED: usize = 1024;
/// How long a merge waits for an open or close that is on its way.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The session that has a file open.
#[derive(Clone, Default)]
pub(crate) struct Writer {
    /// Only a client that asks for delegations has an id.
    pub client: Option<u128>,
    /// Its user or agent, if that can merge the branch itself.
    pub principal: Option<Arc<str>>,
}

pub(crate) struct Slot {
    pub ino: Ino,
    pub writer: Writer,
    state: SlotState,
}

#[derive(Clone, Copy, PartialEq)]
enum SlotState {
    Open,
    /// Open, but another handle has taken the file over.
    Superseded,
    Abandoned,
    Interrupted,
}

impl Slot {
    pub(crate) fn is_interrupted(&self) -> bool {
        self.state == SlotState::Interrupted
    }

    fn parse(line: &str) -> Option<Slot> {
        let mut words = line.split_whitespace();
        let ino = Ino(words.next()?.parse().ok()?);
        let word = words.next().unwrap_or_default();
        let state = if word == INTERRUPTED { SlotState::Interrupted } else { SlotState::Abandoned };
        Some(Slot { ino, writer: Writer { client: word.parse().ok(), principal: None }, state })
    }
}

#[derive(Default)]
struct Table {
    path: PathBuf,
    file: Option<File>,
    /// Why the note could not be read. It is not replaced until somebody accepts the branch as it is.
    read_error: Option<String>,
    /// By line.
    slots: BTreeMap<usize, Slot>,
    /// The blank lines.
    free: Vec<usize>,
    /// While a merge takes its snapshot: the files that have been closed.
    closed: Option<BTreeSet<Ino>>,
    /// Whether the next merge may take open files.
    is_accepted: bool,
}

impl Table {
    fn line(&self, index: usize) -> String {
        let text = match self.slots.get(&index) {
            Some(Slot { ino, state: SlotState::Interrupted, .. }) => format!("{} {INTERRUPTED}", ino.0),
            Some(Slot { ino, writer: Writer { client: Some(client), .. }, .. }) => format!("{} {client}", ino.0),
            Some(Slot { ino, .. }) => ino.0.to_string(),
            None => String::new(),
        };
        format!("{text:0$}\n", LINE_BYTES - 1)
    }

    fn write(&mut self, index: usize) -> Result<()> {
        if let Some(file) = &self.file {
            let written = file.write_all_at(self.line(index).as_bytes(), (index * LINE_BYTES) as u64);
            return written.map_err(|error| Error::from_io(format!("write {}", self.path.display()), &error));
        }
        let text: String = (0..self.slots.len() + self.free.len()).map(|index| self.line(index)).collect();
        self.file = Some(write_note(&self.path, &text, false)?);
        Ok(())
    }

    /// After a failure the table still serves this process, and the next change writes all of it.
    fn save(&mut self, index: usize) {
        if self.read_error.is_none()
            && let Err(error) = self.write(index)
        {
            self.file = None;
            tracing::warn!("cannot record the open files of a branch: {error}");
        }
    }

    fn remove(&mut self, index: usize) {
        let Some(slot) = self.slots.remove(&index) else { return };
        if let Some(closed) = &mut self.closed {
            closed.insert(slot.ino);
        }
        self.free.push(index);
        self.save(index);
    }

    fn files(&self) -> BTreeSet<Ino> {
        self.files_with(|slot| !slot.is_interrupted())
    }

    fn files_with(&self, is_chosen: impl Fn(&Slot) -> bool) -> BTreeSet<Ino> {
        self.slots.values().filter(|slot| is_chosen(slot)).map(|slot| slot.ino).collect()
    }

    fn insert(&mut self, slot: Slot) -> usize {
        let index = self.free.pop().unwrap_or(self.slots.len());
        self.slots.insert(index, slot);
        self.save(index);
        index
    }
}

pub(crate) struct OpenFiles {
    table: Mutex<Table>,
    closed: Condvar,
    /// Held for reading from before a file is created or truncated until it has its slot.
    opening: RwLock<()>,
}

impl OpenFiles {
    pub(super) fn load(dir: &Path) -> OpenFiles {
        let path = dir.join(NOTE);
        // A power cut can leave zeros.
        let is_used = |line: &&str| !line.trim_matches([' ', '\0']).is_empty();
        let parse = |text: &str| text.lines().filter(is_used).map(Slot::parse).collect::<Option<Vec<_>>>();
        let read = state_file::read_text(&path, parse);
        let read_error = read.as_ref().err().map(ToString::to_string);
        let slots = read.ok().flatten().into_iter().flatten().enumerate().collect();
        let table = Mutex::new(Table { path, slots, read_error, ..Table::default() });
        OpenFiles { table, closed: Condvar::new(), opening: RwLock::new(()) }
    }

    /// Calls `open`, and returns the index of a slot for the file that it returns.
    pub(crate) fn open(&self, writer: Writer, open: impl FnOnce() -> Option<Ino>) -> Option<usize> {
        let _opening = self.opening.read();
        let slot = Slot { ino: open()?, writer, state: SlotState::Open };
        Some(self.table.lock().insert(slot))
    }

    /// Records that the writing through the handle of a slot was interrupted.
    pub(crate) fn note_interrupted(&self, index: usize) {
        let mut table = self.table.lock();
        let interrupted = table.files_with(|slot| slot.is_interrupted());
        if let Some(&Slot { ino, .. }) = table.slots.get(&index)
            && !interrupted.contains(&ino)
            && interrupted.len() < MAX_INTERRUPTED
        {
            table.insert(Slot { ino, writer: Writer::default(), state: SlotState::Interrupted });
        }
    }

    pub(crate) fn interrupted(&self) -> BTreeSet<Ino> {
        self.table.lock().files_with(|slot| slot.is_interrupted())
    }

    pub(crate) fn forget_interrupted(&self, files: &BTreeSet<Ino>) {
        self.supersede(|_, slot| slot.is_interrupted() && files.contains(&slot.ino));
    }

    /// The files that only this principal has open.
    pub(crate) fn only_of(&self, principal: &str) -> BTreeSet<Ino> {
        let table = self.table.lock();
        let is_foreign = |slot: &Slot| !slot.is_interrupted() && slot.writer.principal.as_deref() != Some(principal);
        &table.files() - &table.files_with(is_foreign)
    }

    pub(crate) fn close(&self, index: usize) {
        self.table.lock().remove(index);
        self.closed.notify_all();
    }

    pub(crate) fn abandon(&self, index: usize) {
        let mut table = self.table.lock();
        match table.slots.get_mut(&index) {
            Some(slot) if slot.state == SlotState::Open => slot.state = SlotState::Abandoned,
            _ => table.remove(index),
        }
    }

    /// Keeps some slots from counting once their sessions have ended.
    pub(crate) fn supersede(&self, is_chosen: impl Fn(usize, &Slot) -> bool) {
        let mut table = self.table.lock();
        let mut abandoned = Vec::new();
        for (index, slot) in table.slots.iter_mut().filter(|(index, slot)| is_chosen(**index, slot)) {
            if matches!(slot.state, SlotState::Abandoned | SlotState::Interrupted) {
                abandoned.push(*index);
            }
            slot.state = SlotState::Superseded;
        }
        for index in abandoned {
            table.remove(index);
        }
    }

    pub(crate) fn all(&self) -> BTreeSet<Ino> {
        self.table.lock().files()
    }

    pub(crate) fn abandoned(&self) -> BTreeSet<Ino> {
        self.table.lock().files_with(|slot| slot.state == SlotState::Abandoned)
    }

    /// Forgets the abandoned files, and lets the next merge take the open ones.
    pub(crate) fn accept(&self) {
        self.supersede(|_, slot| slot.state == SlotState::Abandoned);
        let mut table = self.table.lock();
        table.is_accepted = true;
        if table.read_error.take().is_some() {
            table.save(0);
        }
    }

    pub(crate) fn read_error(&self) -> Option<String> {
        self.table.lock().read_error.clone()
    }

    pub(crate) fn take_acceptance(&self) -> bool {
        std::mem::take(&mut self.table.lock().is_accepted)
    }

    /// Returns the result of `act`, and the files that were open at any time during it. Calls must not overlap.
    pub(crate) fn during<T>(&self, act: impl FnOnce() -> T) -> (T, BTreeSet<Ino>) {
        self.table.lock().closed = Some(BTreeSet::new());
        let result = act();
        let _all_have_slots = self.opening.try_write_for(TIMEOUT);
        let mut table = self.table.lock();
        let mut files = table.closed.take().unwrap_or_default();
        files.append(&mut table.files());
        (result, files)
    }

    /// Waits briefly for some files to be closed, which a client reports after close(2) has returned. Returns all open ones.
    pub(crate) fn await_close(&self, files: &BTreeSet<Ino>) -> BTreeSet<Ino> {
        let mut table = self.table.lock();
        self.closed.wait_while_for(&mut table, |table| !table.files().is_disjoint(files), TIMEOUT);
        table.files()
    }
}
