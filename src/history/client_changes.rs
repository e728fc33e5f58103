//! [`ClientChanges`]: the record of a client that reports changes to a branch as done before the server has them.
//!
//! The record exists from the client's first such change until it says that all have been sent. It serves two purposes:
//!
//! - If the client never says so, or a change fails, the branch is *incomplete*, and cannot be merged by accident.
//! - If the client's session is lost, as when the server is killed, the record tells which changes have to be sent again.
//!
//! Whoever else is about to change the branch *fences* a client that has left its record behind. The client's late changes
//! then fail, instead of overwriting newer ones.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use nexus_errors::error;
use nexus_kernel::util::text::printable;
use nexus_kernel::{BranchId, Error as KernelError, Ino, Result as KernelResult, Timestamp, Zone};
use nexus_zone::Preassigned;
use parking_lot::Mutex;

use crate::branch_notes::{Notes, write_note};
use crate::catalog::{Catalog, Timeline};
use crate::client_record::{Failure, Record, State};
use crate::error::{Error, Result};
use crate::names::subject;

const EXTENSION: &str = "changes";
/// How far the time of a change may lie before and after the moment at which it arrives, in seconds.
const MAX_DELAY_SEC: i64 = 60;
const MAX_LEAD_SEC: i64 = 1;
/// The longest reason that is kept, since it may be a client's text.
const MAX_REASON_BYTES: usize = 256;
const NO_ANSWER: &str = "a client has changes to it in progress, and does not answer";
const TRY_AGAIN: &str = "try again when it is back, or its lease has ended";

impl Record {
    fn lose(&mut self, path: &Path, reason: &str) -> KernelResult<()> {
        let mut reason = printable(reason).to_string();
        reason.truncate(reason.floor_char_boundary(MAX_REASON_BYTES));
        self.fail(path, Failure::Lost(reason))
    }

    fn fail(&mut self, path: &Path, failure: Failure) -> KernelResult<()> {
        tracing::warn!("changes of {} to a branch are lost: {}", self.principal, failure.reason());
        self.failure = Some(failure);
        write_note(path, &self.text(), true).map(drop)
    }
}

/// The changes of one client to one branch, for as long as its session lasts.
pub struct ClientChanges {
    catalog: Weak<Catalog>,
    branch: BranchId,
    zone: Arc<dyn Zone>,
    /// When the branch's base was taken. No change may look older.
    forked: Timestamp,
    principal: String,
    path: PathBuf,
    state: Arc<Mutex<State>>,
}

impl ClientChanges {
    /// Whether the caller is the only one who has the branch open.
    pub fn is_alone(&self) -> bool {
        self.catalog.upgrade().is_some_and(|catalog| catalog.users.lock().get(&self.branch) == Some(&1))
    }

    /// Whether the client may have changes that it has not sent yet.
    pub fn is_changing(&self) -> bool {
        self.state.lock().record.as_ref().is_some_and(|record| record.failure.is_none())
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
        let file = write_note(&self.path, &record.text(), false)?;
        *state = State { record: Some(record), file: Some(file) };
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
            match (Preassigned { ino: ino.map(Ino), time: Some(time) }).apply(self.branch, &mut *change) {
                // The client has checked the names, so these mean that the change was made.
                Err(KernelError::Exists | KernelError::NotFound) if is_repeat => {}
                made => made?,
            }
            record.applied = sequence;
            self.save_progress(record, file)
        };
        attempt().inspect_err(|error| {
            if let Err(error) = record.lose(&self.path, &error.to_string()) {
                tracing::error!("cannot record that a client's change has failed: {error}");
            }
        })
    }

    fn save_progress(&self, record: &Record, file: &mut Option<File>) -> KernelResult<()> {
        let Some(open) = file else {
            return write_note(&self.path, &record.text(), false).map(|open| *file = Some(open));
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
        if record.failure.is_none() { record.lose(&self.path, reason) } else { Ok(()) }
    }

    /// Removes the record, because the client has sent all its changes.
    pub fn finish(&self) -> KernelResult<()> {
        let mut state = self.state.lock();
        // A fenced client that gets here had nothing left to send.
        check(state.record.as_ref().filter(|record| record.failure != Some(Failure::Fenced)))?;
        remove(&self.path).map(|()| *state = State::default())
    }
}

fn check(record: Option<&Record>) -> KernelResult<()> {
    match record.and_then(|record| record.failure.as_ref()) {
        Some(failure) => Err(KernelError::Unavailable(format!("an earlier change has failed: {}", failure.reason()))),
        None => Ok(()),
    }
}

fn remove(path: &Path) -> KernelResult<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(KernelError::from_io(format!("remove {}", path.display()), &error))
        }
        _ => Ok(()),
    }
}

impl Catalog {
    fn record_path(&self, branch: BranchId, client: u128) -> PathBuf {
        self.notes_dir(branch).join(format!("{client:032x}.{EXTENSION}"))
    }

    fn record_paths(&self, branch: BranchId) -> impl Iterator<Item = PathBuf> {
        let paths = fs::read_dir(self.notes_dir(branch)).into_iter().flatten().flatten().map(|entry| entry.path());
        paths.filter(|path| path.extension().is_some_and(|it| it == EXTENSION))
    }

    /// The records of the clients other than `except` whose further changes would still be made.
    fn unfinished_records(&self, branch: BranchId, except: Option<u128>) -> Vec<PathBuf> {
        let own = except.map(|client| self.record_path(branch, client));
        let is_unfinished = |path: &Path| Record::load(path).is_some_and(|record| record.failure.is_none());
        self.record_paths(branch).filter(|path| own.as_ref() != Some(path) && is_unfinished(path)).collect()
    }

    fn client_state(&self, path: &Path) -> Arc<Mutex<State>> {
        let mut states = self.client_records.lock();
        states.retain(|_, state| state.strong_count() > 0);
        states.get(path).and_then(Weak::upgrade).unwrap_or_else(|| {
            let state = Arc::new(Mutex::new(State { record: Record::load(path), file: None }));
            states.insert(path.to_owned(), Arc::downgrade(&state));
            state
        })
    }

    /// See [`Notes::fence_clients`].
    pub(crate) fn fence_clients(&self, timeline: &Timeline, except: Option<u128>) -> KernelResult<()> {
        let Some((branch, _)) = timeline.branch.as_ref().filter(|_| self.engine.check_writable().is_ok()) else {
            return Ok(());
        };
        for path in self.unfinished_records(branch.id, except) {
            if self.front_end().expects_changes(timeline.index) {
                return Err(KernelError::Unavailable(format!("{NO_ANSWER}: {TRY_AGAIN}")));
            }
            let state = self.client_state(&path);
            if let Some(record) = state.lock().record.as_mut().filter(|record| record.failure.is_none()) {
                record.fail(&path, Failure::Fenced)?;
            }
        }
        Ok(())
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

    /// The records of a branch whose changes have failed, or whose clients are gone.
    fn abandoned_records(&self, branch: BranchId) -> Vec<(PathBuf, Record)> {
        let load = |path: PathBuf| {
            // First, because a client that leaves in order removes its record before its session ends.
            let is_connected = self.client_records.lock().get(&path).is_some_and(|state| state.strong_count() > 0);
            let record = Record::load(&path).filter(|record| record.failure.is_some() || !is_connected)?;
            Some((path, record))
        };
        self.record_paths(branch).filter_map(load).collect()
    }

    /// Says why a branch may lack changes that a client has reported as done, if it may.
    pub(crate) fn incompleteness(&self, branch: BranchId) -> Option<String> {
        let (_, Record { principal, failure, .. }) = self.abandoned_records(branch).into_iter().next()?;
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
        let path = self.0.catalog.record_path(branch, client);
        Ok(ClientChanges {
            catalog: Arc::downgrade(&self.0.catalog),
            branch,
            zone: timeline.zone,
            forked: base.created,
            principal: principal.to_owned(),
            state: self.0.catalog.client_state(&path),
            path,
        })
    }

    /// Lets the caller change a branch that it has open: the changes that clients other than `except` have not sent yet
    /// will fail. If such a client is still connected, it may only be slow, and this fails instead.
    pub fn fence_clients(&self, name: &str, except: Option<u128>) -> Result<()> {
        let (timeline, ..) = self.0.find_branch(name)?;
        self.0.catalog.fence_clients(&timeline, except).map_err(|error| match error {
            KernelError::Unavailable(why) => Error::refused(subject("branch", name), error!(Unavailable, "{why}")),
            error => self.0.catalog.error("open the branch", error),
        })
    }

    /// Whether [`Notes::fence_clients`] would find a client of the branch with this id.
    pub fn would_fence(&self, id: u64, except: Option<u128>) -> bool {
        !self.0.catalog.unfinished_records(BranchId(id), except).is_empty()
    }

    /// Lets a branch be merged although it may lack changes that a client has reported as done. Returns why it may have.
    pub fn accept_incomplete(&self, name: &str) -> Result<Option<String>> {
        self.0.catalog.engine.check_writable()?;
        let branch = self.0.record_named(name)?.id;
        // The session of a client that has just died may end meanwhile.
        self.0.catalog.collect_changes(&self.0.find_branch(name)?.0);
        let why = self.0.catalog.incompleteness(branch);
        let removed = self.0.catalog.abandoned_records(branch).iter().try_for_each(|(path, _)| remove(path));
        removed.map(|()| why).map_err(|error| self.0.catalog.error("accept the branch", error))
    }
}
