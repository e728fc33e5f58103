//! [`Unclosed`]: the files that this node has written, until their close is recorded.
//!
//! Each also has a *mark* in the volume's own zone, set before the write returns, so that a crash forgets none.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_kernel::fs::{WriteStep, WriteWatcher};
use nexus_kernel::model::{Author, FileKind};
use nexus_kernel::ports::metastore::Table;
use nexus_kernel::query::scan::pages_between;
use nexus_kernel::util::cold::ColdSort;
use nexus_kernel::{Command, FileId, ZoneIndex};
use parking_lot::{Condvar, Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use super::LEASE;
use crate::event_bus::{EventBus, Topic};
use crate::host::Host;
use crate::tree::{FileKey, Link, Tree};

const MAX_FILES: usize = 100_000;
/// The keys of marks lie between these two.
const MARKS: (&str, &str) = ("unclosed/", "unclosed0");
/// The time from a change to the first check whether its file is closed.
const FIRST_CHECK: Duration = Duration::from_millis(20);
/// The longest time between two checks.
const MAX_INTERVAL: Duration = Duration::from_secs(1);
/// In a plain mount, Linux opens a new file only after it has been created. Until then it would seem closed.
const OPEN_DELAY: Duration = Duration::from_secs(1);

/// What survives a crash.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mark {
    pub author: Option<Author>,
    /// Otherwise the file has only got a new name.
    pub is_written: bool,
}

#[derive(Clone)]
pub(crate) struct File {
    pub id: FileId,
    pub key: FileKey,
    pub mark: Mark,
    /// The name that it has got last.
    pub link: Option<Link>,
    pub changed: Instant,
    /// The number of its last change, among those of all files.
    version: u64,
    due: Instant,
}

#[derive(Default)]
struct State {
    files: HashMap<FileId, File>,
    changes: u64,
    /// The zones with files that were left out because there were too many.
    overflowed: Vec<ZoneIndex>,
    /// The names under which closes have just been recorded. A rename is reported a moment after it can be seen.
    recorded: HashMap<FileId, (Link, Instant)>,
    /// Whether there were subscribers, when that was asked, and the bus's count of changes then.
    answer: Option<(bool, Instant, u64)>,
    /// When the recorder will wake by itself, while it waits.
    wakes_at: Option<Instant>,
    is_stopped: bool,
}

pub(crate) struct Unclosed {
    host: Arc<dyn Host>,
    tree: Tree,
    bus: Arc<EventBus>,
    state: Mutex<State>,
    became_due: Condvar,
}

impl Unclosed {
    pub(super) fn new(host: Arc<dyn Host>, bus: Arc<EventBus>) -> Unclosed {
        Unclosed { tree: Tree::new(host.clone()), host, bus, state: Mutex::default(), became_due: Condvar::new() }
    }

    pub(super) fn count(&self) -> u64 {
        self.state.lock().files.len() as u64
    }

    pub(super) fn has(&self, file: FileId) -> bool {
        self.state.lock().files.contains_key(&file)
    }

    pub(super) fn set_stopped(&self, is_stopped: bool) {
        *self.state.lock() = State { is_stopped, ..State::default() };
        self.became_due.notify_all();
    }

    /// Returns the marks that an earlier run has left.
    pub(super) fn marks(&self) -> nexus_kernel::Result<Vec<(FileKey, Mark)>> {
        let (root, mut found) = (self.host.fs().router().zone(ZoneIndex(0))?, Vec::new());
        pages_between(&*root, Table::Sys, MARKS.0.into(), MARKS.1.as_bytes(), &mut |key, value| {
            let key = std::str::from_utf8(key).ok().and_then(|key| FileKey::parse(key.strip_prefix(MARKS.0)?));
            found.extend(key.zip(postcard::from_bytes(value).ok()));
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(found)
    }

    /// Takes over a mark of an earlier run, or deletes it if there is no `file` to record.
    pub(super) fn adopt(&self, key: FileKey, mark: Mark, file: Option<FileId>) {
        let (mut state, now) = (self.state.lock(), Instant::now());
        match file {
            Some(id) => {
                state.files.entry(id).or_insert(File { id, key, mark, link: None, changed: now, version: 0, due: now });
            }
            None if self.tree.candidates(&key).iter().any(|id| state.files.contains_key(id)) => {}
            None => self.store(key, None),
        }
    }

    /// Returns whether there are subscribers, and forgets all files if not. While `ask` fails, the last answer holds.
    pub(super) fn is_wanted(&self, ask: impl FnOnce() -> Option<bool>) -> Option<bool> {
        let mut state = self.state.lock();
        if self.fresh_answer(&state).is_none() {
            let (asked, signals) = (Instant::now(), self.bus.count(Topic::Rights));
            state.answer = match MutexGuard::unlocked(&mut state, ask) {
                Some(answer) => Some((answer, asked, signals)),
                None => state.answer.map(|(last, ..)| (last, Instant::now(), signals)),
            };
        }
        if self.fresh_answer(&state) == Some(false) {
            std::mem::take(&mut state.files).into_values().for_each(|file| self.store(file.key, None));
            state.overflowed.clear();
        }
        state.answer.map(|(answer, ..)| answer)
    }

    fn fresh_answer(&self, state: &State) -> Option<bool> {
        let (answer, asked, signals) = state.answer?;
        (signals == self.bus.count(Topic::Rights) && asked.elapsed() < LEASE).then_some(answer)
    }

    /// Waits a while for files to check, and returns them in the order of their last change. Returns `None` once stopped.
    pub(super) fn take_due(&self) -> Option<Vec<File>> {
        let mut state = self.state.lock();
        let until = state.files.values().map(|file| file.due).fold(Instant::now() + MAX_INTERVAL, Instant::min);
        state.wakes_at = Some(until);
        while let Some(until) = state.wakes_at.filter(|until| !state.is_stopped && Instant::now() < *until) {
            self.became_due.wait_until(&mut state, until);
        }
        let (now, mut due) = (Instant::now(), Vec::new());
        state.wakes_at = None;
        state.recorded.retain(|_, (_, time)| now < *time + MAX_INTERVAL);
        for file in state.files.values_mut().filter(|file| file.due <= now) {
            file.due = now + ((now - file.changed) / 4).clamp(FIRST_CHECK, MAX_INTERVAL);
            due.push(file.clone());
        }
        due.cold_sort_by_key(|file| file.version);
        (!state.is_stopped).then_some(due)
    }

    pub(super) fn take_overflowed(&self) -> Vec<ZoneIndex> {
        std::mem::take(&mut self.state.lock().overflowed)
    }

    /// Announces that a file's close is about to be recorded under a name. Returns `false` if it has changed again.
    pub(super) fn claim(&self, file: &File, link: Link) -> bool {
        let mut state = self.state.lock();
        let is_unchanged = state.is_unchanged(file);
        if is_unchanged {
            state.recorded.insert(file.id, (link, Instant::now()));
        }
        is_unchanged
    }

    /// Forgets a file, unless it has changed again.
    pub(super) fn remove(&self, file: &File) {
        let mut state = self.state.lock();
        if state.is_unchanged(file) {
            state.files.remove(&file.id);
            self.store(file.key, None);
        }
    }

    /// Forgets a file but keeps its mark, for [`Unclosed::adopt`]. Returns `false` if it has changed again.
    pub(super) fn set_aside(&self, file: &File) -> bool {
        let mut state = self.state.lock();
        state.is_unchanged(file) && state.files.remove(&file.id).is_some()
    }

    /// Sets or deletes a mark. The caller holds the lock, which orders the two.
    fn store(&self, key: FileKey, mark: Option<&Mark>) {
        let value = mark.and_then(|mark| postcard::to_vec(mark).ok());
        let command = Command::SetSys { key: format!("{}{key}", MARKS.0), value };
        if let Err(error) = self.tree.zone(ZoneIndex(0)).and_then(|root| Ok(root.propose(&command)?)) {
            tracing::debug!("cannot update the mark of an unclosed file: {error}");
        }
    }

    fn add(&self, state: &mut State, id: FileId, link: Option<Link>, author: Option<&Author>, due: Instant) {
        state.changes += 1;
        let (version, changed, is_written) = (state.changes, Instant::now(), link.is_none());
        let mark = || Mark { author: author.cloned(), is_written };
        if let Some(file) = state.files.get_mut(&id) {
            // A rename does not take the file from its writer.
            if is_written && (!file.mark.is_written || file.mark.author.as_ref() != author) {
                file.mark = mark();
                self.store(file.key, Some(&file.mark));
            }
            (file.link, file.version, file.changed) = (link.or(file.link.take()), version, changed);
            file.due = file.due.min(due);
        } else if state.files.len() >= MAX_FILES {
            if !state.overflowed.contains(&id.zone()) {
                state.overflowed.push(id.zone());
            }
        } else if let Ok(key) = self.tree.key(id) {
            let file = File { id, key, mark: mark(), link, changed, version, due };
            self.store(key, Some(&file.mark));
            state.files.insert(id, file);
        }
    }
}

impl State {
    fn is_unchanged(&self, file: &File) -> bool {
        self.files.get(&file.id).is_some_and(|now| now.version == file.version)
    }
}

impl WriteWatcher for Unclosed {
    fn observe(&self, step: WriteStep<'_>, author: Option<&Author>) {
        let (WriteStep::Created(id) | WriteStep::Written(id) | WriteStep::Named(id, _) | WriteStep::Released(id)) =
            step;
        let (fs, now) = (self.host.fs(), Instant::now());
        if self.fresh_answer(&self.state.lock()) == Some(false) || fs.router().is_view(id.zone()) {
            return;
        }
        let (id, link, due) = match step {
            WriteStep::Created(_) => (id, None, now + OPEN_DELAY),
            WriteStep::Written(_) => (id, None, now + FIRST_CHECK),
            WriteStep::Released(_) => (id, None, now),
            WriteStep::Named(dir, name) => match self.tree.child(dir, name) {
                Ok(found) if found.inode.kind == FileKind::Regular => {
                    (found.node, Some(Link { dir, name: Bytes::copy_from_slice(name) }), now + FIRST_CHECK)
                }
                _ => return,
            },
        };
        let mut state = self.state.lock();
        if let WriteStep::Released(_) = step {
            let Some(file) = state.files.get_mut(&id) else { return };
            file.due = due;
        } else if state.recorded.get(&id).is_none_or(|(recorded, _)| Some(recorded) != link.as_ref()) {
            self.add(&mut state, id, link, author, due);
        }
        // Until the recorder has asked, a volume without subscribers pays for marks.
        let due = if let Some((true, ..)) = state.answer { due } else { now };
        if let Some(wakes_at) = state.wakes_at.as_mut().filter(|wakes_at| due < **wakes_at) {
            *wakes_at = due;
            self.became_due.notify_one();
        }
    }
}
