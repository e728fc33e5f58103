//! [`ClientChanges`]: the record of a client that reports changes to a branch as done before the server has them.
//!
//! The record exists from the client's first such change until it says that all have been sent. It serves two purposes:
//!
//! - If the client never says so, or a change fails, the branch is *incomplete*, and cannot be merged by accident.
//! - If the client's session is lost, as when the server is killed, the record tells which changes have to be sent again.
//!
//! [`ClientSession`] follows what any client has open, and under which ids it creates files.

use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Weak};

use nexus_errors::error;
use nexus_kernel::model::{BranchParent, BranchRole};
use nexus_kernel::util::text::printable;
use nexus_kernel::{BranchId, Error as KernelError, FileId, Ino, Result as KernelResult, Timestamp, Zone, ZoneIndex};
use nexus_zone::Preassigned;
use parking_lot::Mutex;

use crate::branch_notes::Notes;
use crate::catalog::{Catalog, Timeline};
use crate::changes::{PathChange, TypedNote, half_written};
use crate::clients::BranchClients;
use crate::clients::fence::{self, NO_ANSWER, Records, TRY_AGAIN};
use crate::clients::ids::Owner;
use crate::clients::note::write_note;
use crate::clients::open_files::Writer;
use crate::clients::record::{Failure, Record, State};
use crate::error::{Error, Result};
use crate::names::subject;

/// How far the time of a change may lie before and after the moment at which it arrives, in seconds.
const MAX_DELAY_SEC: i64 = 60;
const MAX_LEAD_SEC: i64 = 1;
/// The longest reason that is kept, since it may be a client's text.
const MAX_REASON_BYTES: usize = 256;

/// The changes of one client to one branch, for as long as its session lasts.
pub struct ClientChanges {
    catalog: Weak<Catalog>,
    branch: BranchId,
    zone: Arc<dyn Zone>,
    /// When the branch's base was taken. No change may look older.
    forked: Timestamp,
    principal: String,
    client: u128,
    records: Arc<Records>,
    state: Arc<Mutex<State>>,
}

impl ClientChanges {
    /// Whether the caller is the only one who has the branch open.
    pub fn is_alone(&self) -> bool {
        self.catalog.upgrade().is_some_and(|catalog| catalog.users.lock().get(&self.branch) == Some(&1))
    }

    /// Whether the client may have changes that it has not sent yet.
    pub fn is_changing(&self) -> bool {
        self.records.is_unfinished(self.client)
    }

    /// The sequence number of the last change that was made, if further ones can follow.
    pub fn applied(&self) -> Option<u64> {
        self.state.lock().record.as_ref().filter(|record| record.failure.is_none()).map(|record| record.applied)
    }

    /// Starts or renews the record at the request `sequence`, and returns new inode numbers in place of the earlier ones.
    pub fn reserve(&self, sequence: u64, count: usize) -> KernelResult<Vec<u64>> {
        let mut state = self.state.lock();
        check(state.record.as_ref())?;
        let mut inos = (0..count).map(|_| Ok(self.zone.allocate_ino()?.0)).collect::<KernelResult<Vec<_>>>()?;
        inos.sort_unstable();
        let principal = self.principal.clone();
        let record = Record { begun: sequence, applied: sequence, principal, inos: inos.clone(), ..Record::default() };
        let file = write_note(&self.records.path(self.client), &record.text(), false)?;
        *state = State { record: Some(record), file: Some(file) };
        self.records.begin(self.client);
        Ok(inos)
    }

    /// Makes the change `sequence` with the client's time and inode number. If it fails, so do all later ones.
    pub fn apply(
        &self,
        sequence: u64,
        time: Timestamp,
        ino: Option<u64>,
        change: &mut dyn FnMut() -> KernelResult<()>,
    ) -> KernelResult<()> {
        let State { record, file } = &mut *self.state.lock();
        check(record.as_ref())?;
        let record = record.as_mut().ok_or(KernelError::Invalid)?;
        let mut attempt = || {
            // It was in progress when the last session ended.
            let is_repeat = record.begun == sequence && record.applied < sequence;
            let is_free = |ino: u64| (ino > record.last_ino || is_repeat) && record.inos.binary_search(&ino).is_ok();
            if sequence <= record.applied || !ino.is_none_or(is_free) {
                return Err(KernelError::Invalid);
            }
            record.begun = sequence;
            record.last_ino = record.last_ino.max(ino.unwrap_or(0));
            self.save_progress(record, file)?;
            let now = self.zone.now();
            let earliest = self.forked.max(Timestamp { sec: now.sec - MAX_DELAY_SEC, ..now });
            let time = time.min(Timestamp { sec: now.sec + MAX_LEAD_SEC, ..now }).max(earliest);
            match (Preassigned { ino: ino.map(Ino), time: Some(time) })
                .apply(self.branch, || fence::as_client(self.client, &mut *change))
            {
                // The client has checked the names, so these mean that the change was made.
                Err(KernelError::Exists | KernelError::NotFound) if is_repeat => {}
                made => made?,
            }
            record.applied = sequence;
            self.save_progress(record, file)
        };
        attempt().inspect_err(|error| {
            if let Err(error) = self.record_loss(record, &error.to_string()) {
                tracing::error!("cannot record that a client's change has failed: {error}");
            }
        })
    }

    /// Makes a change that the client has not predicted, unless an earlier one has failed.
    pub fn apply_awaited(&self, change: &mut dyn FnMut() -> KernelResult<()>) -> KernelResult<()> {
        self.check()?;
        fence::as_client(self.client, change)
    }

    fn record_loss(&self, record: &mut Record, reason: &str) -> KernelResult<()> {
        let mut reason = printable(reason).to_string();
        reason.truncate(reason.floor_char_boundary(MAX_REASON_BYTES));
        self.records.fail(self.client, record, Failure::Lost(reason))
    }

    fn save_progress(&self, record: &Record, file: &mut Option<File>) -> KernelResult<()> {
        let Some(open) = file else {
            return write_note(&self.records.path(self.client), &record.text(), false).map(|open| *file = Some(open));
        };
        let written = open.write_all_at(record.progress_line().as_bytes(), 0);
        written.map_err(|error| KernelError::from_io("record a client's progress", &error))
    }

    /// Fails if an earlier change has failed, so that no later one may be made.
    pub fn check(&self) -> KernelResult<()> {
        check(self.state.lock().record.as_ref())
    }

    /// Records that changes are lost, unless that is known already.
    pub fn lose(&self, reason: &str) -> KernelResult<()> {
        let mut state = self.state.lock();
        let record =
            state.record.get_or_insert_with(|| Record { principal: self.principal.clone(), ..Record::default() });
        if record.failure.is_none() { self.record_loss(record, reason) } else { Ok(()) }
    }

    /// Removes the record, because the client has sent all its changes.
    pub fn finish(&self) -> KernelResult<()> {
        let mut state = self.state.lock();
        // A fenced client that gets here had nothing left to send.
        check(state.record.as_ref().filter(|record| record.failure != Some(Failure::Fenced)))?;
        self.records.remove(self.client).map(|()| *state = State::default())
    }
}

fn check(record: Option<&Record>) -> KernelResult<()> {
    match record.and_then(|record| record.failure.as_ref()) {
        Some(failure) => Err(KernelError::Unavailable(format!("an earlier change has failed: {}", failure.reason()))),
        None => Ok(()),
    }
}

/// One session of a client in a branch. The files that it has open for writing when it is dropped count as half written.
pub struct ClientSession {
    clients: Arc<BranchClients>,
    branch: BranchId,
    index: ZoneIndex,
    writer: Writer,
    /// The slot of each handle that is open for writing.
    slots: Mutex<HashMap<u64, usize>>,
}

impl ClientSession {
    /// The id of the branch.
    pub fn branch(&self) -> u64 {
        self.branch.0
    }

    /// Calls `open`, which returns the file that it has opened for writing as `handle`.
    pub fn open(&self, handle: u64, open: &mut dyn FnMut() -> Option<FileId>) {
        let in_branch = || open().filter(|file| file.zone() == self.index).map(FileId::ino);
        if let Some(slot) = self.clients.open_files.open(self.writer.clone(), in_branch)
            && let Some(replaced) = self.slots.lock().insert(handle, slot)
        {
            self.clients.open_files.close(replaced);
        }
    }

    /// Makes this session answer for a file that others have left half written.
    pub fn take_over(&self, file: FileId) {
        let own = self.slots.lock();
        self.clients.open_files.supersede(|index, slot| {
            FileId::new(self.index, slot.ino) == file
                && !slot.is_interrupted()
                && !own.values().any(|own| *own == index)
        });
    }

    /// Records that the client has emptied a file, so that nothing is left of earlier writers.
    pub fn emptied(&self, file: FileId) {
        self.take_over(file);
        if file.zone() == self.index {
            self.clients.open_files.forget_interrupted(&[file.ino()].into());
        }
    }

    /// Records that a program was killed while it had a handle, or that a write through it has failed.
    pub fn interrupted(&self, handle: u64) {
        if let Some(slot) = self.slots.lock().get(&handle) {
            self.clients.open_files.note_interrupted(*slot);
        }
    }

    /// Records that a handle is closed.
    pub fn close(&self, handle: u64) {
        if let Some(slot) = self.slots.lock().remove(&handle) {
            self.clients.open_files.close(slot);
        }
    }

    /// Records that the client has created a file under the ids of another machine.
    pub fn created_as(&self, uid: u32, gid: u32) {
        if let Err(error) = self.clients.ids.add(Owner { uid, gid }) {
            tracing::warn!("after a restart, a merge may give files to a client's user id: {error}");
        }
    }
}

impl Drop for ClientSession {
    fn drop(&mut self) {
        for slot in self.slots.get_mut().values() {
            self.clients.open_files.abandon(*slot);
        }
    }
}

impl Catalog {
    /// See [`Notes::fence_clients`].
    pub(crate) fn fence_clients(&self, timeline: &Timeline, except: Option<u128>) -> KernelResult<()> {
        match &timeline.branch {
            Some((branch, _)) if branch.role == BranchRole::Working && self.engine.check_writable().is_ok() => {
                self.fence(branch.id, timeline.index).exclude_others(except)
            }
            _ => Ok(()),
        }
    }

    /// Has the clients of a branch send their changes. Returns and remembers whether all have.
    pub(crate) fn collect_changes(&self, timeline: &Timeline) -> bool {
        let Some((branch, _)) = &timeline.branch else { return true };
        let has_all = self.front_end().collect_changes(timeline.index);
        let mut behind = self.behind_clients.lock();
        if has_all {
            behind.remove(&branch.id);
        } else {
            behind.insert(branch.id);
        }
        has_all
    }

    /// Says why a branch may lack changes of a client, if it may.
    pub(crate) fn incompleteness(&self, branch: BranchId) -> Option<String> {
        let reasons = Vec::from_iter([self.lost_changes(branch), self.abandoned_files(branch)].into_iter().flatten());
        (!reasons.is_empty()).then(|| reasons.join(", and "))
    }

    fn abandoned_files(&self, branch: BranchId) -> Option<String> {
        let open_files = &self.clients_of(branch).open_files;
        if let Some(error) = open_files.read_error() {
            return Some(format!("any file may be half written ({error})"));
        }
        let files = open_files.abandoned();
        if files.is_empty() {
            return None;
        }
        half_written::describe_abandoned(self, &self.timeline(BranchParent::Branch(branch)).ok()??, files)
    }

    fn lost_changes(&self, branch: BranchId) -> Option<String> {
        let Record { principal, failure, .. } = match self.clients_of(branch).records.abandoned() {
            Ok(records) => records.into_values().next()?,
            Err(error) => return Some(error.to_string()),
        };
        Some(match failure {
            Some(Failure::Lost(reason)) => {
                format!("changes of {principal} were lost after their calls had returned ({reason})")
            }
            Some(Failure::Fenced) | None => {
                format!("a client of {principal} has disappeared while it was sending changes")
            }
        })
    }

    /// Collects the changes of a branch's clients, and fails if any may be missing.
    pub(crate) fn check_complete(&self, timeline: &Timeline) -> Result<()> {
        let Some((record, _)) = &timeline.branch else { return Ok(()) };
        let has_all = self.collect_changes(timeline);
        let problem = match self.incompleteness(record.id) {
            Some(why) => error!(InvalidState, "it is incomplete: {why}")
                .hint("review it with `nexus-fuse diff`, and merge it as it is with --accept-incomplete"),
            None if has_all => return Ok(()),
            None => error!(Unavailable, "{NO_ANSWER}").hint(TRY_AGAIN),
        };
        Err(Error::refused(subject("branch", &record.name), problem))
    }
}

impl Notes<'_> {
    /// Follows the changes of the client with the id `client` to a branch, where its last session has left off.
    pub fn client_changes(&self, name: &str, client: u128, principal: &str) -> Result<ClientChanges> {
        let branch = self.0.record_named(name)?.id;
        let (timeline, _, base) = self.0.find_branch(name)?;
        let records = self.0.catalog.clients_of(branch).records.clone();
        Ok(ClientChanges {
            catalog: Arc::downgrade(&self.0.catalog),
            branch,
            zone: timeline.zone,
            forked: base.created,
            principal: principal.to_owned(),
            state: records.state(client),
            client,
            records,
        })
    }

    /// Follows a session that shows the directory `root`, if that is in a branch. The open files of a session
    /// with a `principal` do not keep that one from merging.
    pub fn client_session(&self, root: FileId, client: Option<u128>, principal: Option<&str>) -> Option<ClientSession> {
        let branch = self.0.catalog.timeline_of(root).ok()?.branch?.0.id;
        let clients = self.0.catalog.clients_of(branch);
        if client.is_some() {
            // It opens again what it has not closed.
            clients.open_files.supersede(|_, slot| slot.writer.client == client);
        }
        let writer = Writer { client, principal: principal.map(Arc::from) };
        Some(ClientSession { clients, branch, index: root.zone(), writer, slots: Mutex::default() })
    }

    /// Whether a branch is incomplete because files were open when a client's session was lost.
    pub fn has_abandoned_files(&self, name: &str) -> bool {
        self.0.record_named(name).is_ok_and(|record| self.0.catalog.abandoned_files(record.id).is_some())
    }

    /// Names those of a branch's changes that may be half written.
    pub fn open_files_warning(&self, name: &str, changes: &[PathChange]) -> Vec<TypedNote> {
        let Ok((branch, ..)) = self.0.find_branch(name) else { return Vec::new() };
        half_written::warnings(&self.0.catalog, &branch, changes)
    }

    /// Makes the changes fail that clients other than `except` have not sent yet. If such a client is still connected, it
    /// may only be slow, and this fails instead. A branch does this by itself before somebody else changes a file.
    pub fn fence_clients(&self, name: &str, except: Option<u128>) -> Result<()> {
        let (timeline, ..) = self.0.find_branch(name)?;
        self.0.catalog.fence_clients(&timeline, except).map_err(|error| match error {
            KernelError::Unavailable(why) => Error::refused(subject("branch", name), error!(Unavailable, "{why}")),
            error => self.0.catalog.error("open the branch", error),
        })
    }

    /// Whether [`Notes::fence_clients`] would find a client of the branch with this id.
    pub fn would_fence(&self, id: u64, except: Option<u128>) -> bool {
        !self.0.catalog.clients_of(BranchId(id)).records.unfinished_except(except).is_empty()
    }

    /// Lets a branch be merged although it may lack changes that a client has reported as done. Returns why it may have.
    /// The next merge also takes the files that clients have open for writing.
    pub fn accept_incomplete(&self, name: &str) -> Result<Option<String>> {
        self.0.catalog.engine.check_writable()?;
        let branch = self.0.record_named(name)?.id;
        // The session of a client that has just died may end meanwhile.
        self.0.catalog.collect_changes(&self.0.find_branch(name)?.0);
        let why = self.0.catalog.incompleteness(branch);
        let clients = self.0.catalog.clients_of(branch);
        clients.open_files.accept();
        let abandoned = clients.records.abandoned();
        let removed = abandoned.and_then(|all| all.into_keys().try_for_each(|client| clients.records.remove(client)));
        removed.map(|()| why).map_err(|error| self.0.catalog.error("accept the branch", error))
    }
}
