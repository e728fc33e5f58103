//! [`SaveGuard`]: what happens before and after each call of a save.
//!
//! `run` wraps the calls on one file, and `propose` wraps the commands that calls make. A truncation passes through
//! both: `run` records the old text and leaves its ctime in `expected_ctimes`, from where `propose` takes it as the
//! command's condition.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use nexus_kernel::command::{AttrChange, RenameMode};
use nexus_kernel::model::FileKind;
use nexus_kernel::ports::saves::SaveStep;
use nexus_kernel::query::history::read;
use nexus_kernel::query::names::{InodeName, names_of};
use nexus_kernel::util::interrupt;
use nexus_kernel::{Command, Error, Ino, Name, Outcome, ReadSet, Result, Timestamp, Zone};

use super::late::Displacement;
use super::old_text::COPY_BYTES;
use super::stale_reads::Verdict;
use super::unfinished::{Cleanup, Leftover, Save};
use super::{Condition, OldText, is_lock_name, pins};
use crate::cluster::raft::{RaftZone, ServedZone};

/// The most old texts that are in memory. Further ones are pinned instead.
const MAX_COPIES: usize = 64;
/// The most lock files that are remembered as this node's.
const MAX_LOCK_FILES: usize = 64;
/// How often emptying a file starts again because another member has changed it.
const CONDITIONAL_ATTEMPTS: usize = 4;
/// Why the text of another member is kept.
const DISPLACED: &str =
    "a program replaced or removed a file that another member had changed while this node was cut off";
/// Why the text of a file without a name is kept.
const UNNAMED: &str = "a program was still writing a file when another member's late change replaced or removed it";

type Call<'a> = &'a mut dyn FnMut() -> Result<()>;

/// Watches over the calls of programs in one zone.
pub(crate) struct SaveGuard<'a> {
    pub served: &'a ServedZone,
    pub zone: &'a RaftZone,
}

/// Whether a call has failed for its circumstances, and not for its arguments.
fn is_fault(error: &Error) -> bool {
    is_undecided(error) || matches!(error, Error::NoSpace | Error::QuotaExceeded | Error::LockLost)
}

/// Whether a failed call may take effect all the same.
fn is_undecided(error: &Error) -> bool {
    error.is_indeterminate() || *error == Error::Interrupted
}

impl SaveGuard<'_> {
    /// Makes `call`, which is the step `step` of a possible save of `ino`.
    pub(crate) fn run(&self, ino: Ino, step: SaveStep<'_>, call: Call<'_>) -> Result<()> {
        let stale_reads = &self.zone.replica().stale_reads;
        match step {
            SaveStep::CreateExclusive { parent, name } => {
                self.create_exclusive(Leftover { parent, name: Bytes::copy_from_slice(name), ino, ctime: None }, call)
            }
            SaveStep::Read => {
                stale_reads.read(ino);
                call()
            }
            SaveStep::Resize(size) => self.resize(ino, size, call),
            SaveStep::Overwrite if self.is_suspect(ino) => self.fail_save_on_fault(ino, &mut || {
                // The verdict is valid only once this member has caught up.
                self.await_quorum(ino)?;
                self.check_overwrite(ino)?;
                stale_reads.forget(ino);
                call()
            }),
            SaveStep::Overwrite => {
                // While these guards live, the review does not drop the held text.
                let _displacements = self.begin_overwrite(ino)?;
                self.fail_save_on_fault(ino, call)
            }
            SaveStep::Write => self.fail_save_on_fault(ino, call),
            SaveStep::Commit => {
                self.fail_save_on_fault(ino, call)?;
                // A shell closes one descriptor before its command writes, so the record stays until there is new text.
                // The save itself lasts until the release, so that a later write that fails still keeps the old text.
                if let Some(save) = self.save_of(ino).filter(|save| self.has_new_text(save)) {
                    save.file.remove();
                }
                Ok(())
            }
            SaveStep::Release(handle) => {
                // This comes first, because the release may free a file without a name.
                if let Err(error) = self.keep_if_unnamed(ino) {
                    tracing::warn!("cannot keep what was written to inode {ino}, which has lost its name: {error}");
                }
                let released = call();
                if let Some(save) = self.save_of(ino).filter(|save| save.handle == handle) {
                    self.close_save(&save);
                }
                self.request_review_of_file(ino);
                released
            }
        }
    }

    /// Keeps what a program has written to a file after a late change had replaced or removed it. On one disk, that change
    /// would have come before the program opened the name.
    fn keep_if_unnamed(&self, ino: Ino) -> Result<()> {
        let marks = &self.zone.replica().marks;
        if !marks.is_active() || self.served.inode(ino)?.is_none_or(|inode| inode.nlink > 0) {
            return Ok(());
        }
        let Some(then) = marks.when_unnamed(ino) else { return Ok(()) };
        self.zone.behind.settle(ino)?;
        let now = OldText::of(self.served, ino)?;
        if now.size > 0 && !OldText::is_same_version(Some(&then), Some(&now)) {
            self.keep(now, UNNAMED);
        }
        Ok(())
    }

    fn save_of(&self, ino: Ino) -> Option<Arc<Save>> {
        self.zone.unfinished.active.lock().get(&ino).cloned()
    }

    fn has_new_text(&self, save: &Save) -> bool {
        matches!(self.served.inode(save.text.ino), Ok(Some(now)) if now.size > 0 && !save.text.is_in(&now))
    }

    fn schedule(&self, cleanup: Cleanup) {
        self.zone.unfinished.schedule(cleanup, self.zone.replica().pending.next_seq());
    }

    /// Waits until a quorum has responded afresh, and this member has all changes of `ino`.
    fn await_quorum(&self, ino: Ino) -> Result<()> {
        // No other member can change a file while it is delegated to this one.
        if self.is_delegated(ino) {
            return Ok(());
        }
        self.zone.gate.check()?;
        self.served.while_online((), || self.zone.proposals.await_quorum(ino))
    }

    fn is_delegated(&self, ino: Ino) -> bool {
        self.zone.route.delegate.knows(ReadSet::Inode(ino))
    }

    /// Makes an `O_EXCL` create. If its caller cannot know that the file exists, has it removed in the background.
    fn create_exclusive(&self, file: Leftover, call: Call<'_>) -> Result<()> {
        let is_lock = is_lock_name(&file.name);
        // For a lock file, even a signal that the caller catches counts. git's handler would run before git has noted
        // the file as its own, and so would leave it behind.
        let has_given_up = || if is_lock { interrupt::is_terminating() } else { interrupt::has_given_up() };
        if has_given_up() {
            return Err(Error::Interrupted);
        }
        let mut result = call();
        // A caller that has given up never learns that it has created the file, and so will not remove it.
        if result.is_ok() && has_given_up() {
            result = Err(Error::Interrupted);
        }
        if result.as_ref().is_err_and(is_undecided) {
            self.schedule(Cleanup::Remove(file));
        } else if result.is_ok() && is_lock {
            let mut own = self.zone.unfinished.lock_files.lock();
            own.push_front(file.ino);
            own.truncate(MAX_LOCK_FILES);
        }
        result
    }

    /// Another member can write between this node's look at a file and its truncation, which would then destroy a text
    /// that nobody has recorded. So emptying a file depends on the version that was seen, and starts again if that has
    /// changed. The last attempt has no condition, or a busy log could never be emptied.
    fn resize(&self, ino: Ino, size: u64, call: Call<'_>) -> Result<()> {
        if size > 0 {
            return self.record_and_resize(ino, size, &mut |_| call());
        }
        let expected = &self.zone.unfinished.expected_ctimes;
        for _ in 0..CONDITIONAL_ATTEMPTS {
            let mut was_outdated = false;
            let result = self.record_and_resize(ino, size, &mut |ctime| {
                expected.lock().insert(ino, ctime);
                let result = call();
                // The entry is gone if `take_condition` has attached it to a command.
                let was_conditional = expected.lock().remove(&ino).is_none();
                was_outdated = was_conditional && result == Err(Error::Stale);
                result
            });
            if !was_outdated {
                return result;
            }
        }
        self.record_and_resize(ino, size, &mut |_| call())
    }

    /// Makes one attempt to resize a file, and begins a save if that empties it. `call` gets the ctime of the version
    /// that was seen.
    fn record_and_resize(&self, ino: Ino, size: u64, call: &mut dyn FnMut(Timestamp) -> Result<()>) -> Result<()> {
        let seen = self.served.inode(ino)?.ok_or(Error::Stale)?;
        // A file that does not shrink loses no text.
        if seen.size <= size {
            return self.fail_save_on_fault(ino, &mut || call(seen.ctime));
        }
        // The call does not name its handle, so the save belongs to the writer that was opened last.
        let writer = self.zone.on_close.writers_of(ino).into_iter().max();
        let written = self.fail_save_on_fault(ino, &mut || self.zone.behind.settle(ino));
        // Some editors write first, and then cut off the rest. Without their writes, that would cut the old text. Any
        // other failure of buffered writes is reported only to their writers.
        if let Err(error) = written
            && size > 0
            && error.is_indeterminate()
        {
            return Err(error);
        }
        // During an outage, the call fails here, while the file is still intact.
        self.await_quorum(ino)?;
        // A program that has been told to end may never write the new text.
        if interrupt::is_terminating() {
            return Err(Error::Interrupted);
        }
        // Read before the text, so that the condition catches every change that the record has missed.
        let ctime = self.served.inode(ino)?.ok_or(Error::Stale)?.ctime;
        // Only emptying a file that is open for writing begins a save.
        if size > 0 {
            return call(ctime);
        }
        let unfinished = &self.zone.unfinished;
        let Some(handle) = writer else { return call(ctime) };
        let Some(host) = unfinished.host.get() else { return call(ctime) };
        let mut text = OldText::of(self.served, ino)?;
        // The new text would find no room. A larger file is emptied all the same, because that frees some.
        if text.size <= COPY_BYTES {
            self.zone.proposals.copies().check_room()?;
        }
        if unfinished.saves().len() < MAX_COPIES {
            text.copy_if_cheap(&*host.content());
        }
        // The record and the pins come before the truncation, after which nothing else refers to the old text.
        let save = unfinished.begin(text, handle);
        // Under a write delegation, no call waits for a commit, so the pins follow in the background. If they fail for
        // another reason than an outage or an interruption, such as a full disk, the file must still be emptied.
        if save.text.needs_blobs()
            && !self.is_delegated(ino)
            && let Err(error) = self.served.while_online((), || pins::publish(self.zone))
            && is_undecided(&error)
        {
            unfinished.end(&save);
            return Err(error);
        }
        save.is_truncating.store(true, Ordering::SeqCst);
        let result = call(ctime);
        save.is_signalled.store(interrupt::is_terminating(), Ordering::SeqCst);
        save.is_truncating.store(false, Ordering::SeqCst);
        match &result {
            Err(error) if is_fault(error) => self.fail(&save, error),
            Err(_) => unfinished.end(&save),
            // The caller was killed meanwhile. The release of its handle has left it to this call to end the save.
            Ok(()) if !self.zone.on_close.writers_of(ino).contains(&handle) => self.close_save(&save),
            Ok(()) => {}
        }
        result
    }

    /// Makes `call`. If that meets a fault while `ino` has a save in progress, the old text is kept.
    fn fail_save_on_fault(&self, ino: Ino, call: Call<'_>) -> Result<()> {
        // Taken first, because the handle of a killed caller is released while its call still waits.
        let save = self.save_of(ino);
        let result = call();
        // A volume that closes, or whose disk has failed, turns read-only under the saves in progress.
        if let (Some(save), Err(error)) = (save, &result)
            && (is_fault(error) || *error == Error::ReadOnly)
        {
            self.fail(&save, error);
        }
        result
    }

    /// Ends a save whose handle is released. Its last buffered writes decide whether it has succeeded.
    fn close_save(&self, save: &Arc<Save>) {
        match self.zone.behind.settle(save.text.ino) {
            Err(error) if is_fault(&error) => self.fail(save, &error),
            // `record_and_resize` fails or closes the save when its truncation returns.
            _ if save.is_truncating.load(Ordering::SeqCst) => {}
            // The program was told to end during the truncation, and has not written since.
            _ if save.is_signalled.load(Ordering::SeqCst) && !self.has_new_text(save) => {
                self.fail(save, &Error::Interrupted)
            }
            _ => self.zone.unfinished.end(save),
        }
    }

    /// Keeps the old text of a save: at once if that needs no waiting, and otherwise in the background.
    fn fail(&self, save: &Arc<Save>, error: &Error) {
        // Several calls of one save can fail, but its text is kept only once.
        if save.has_failed.swap(true, Ordering::Relaxed) {
            return;
        }
        let unfinished = &self.zone.unfinished;
        let cause = format!("a save failed after it had emptied its file: {error}");
        // If the file still has its text, the truncation may yet commit. `Recovery` then waits for the outcome.
        let is_destroyed = matches!(self.served.inode(save.text.ino), Ok(Some(now)) if !save.text.is_in(&now));
        let is_kept = is_destroyed
            && !save.text.needs_blobs()
            && unfinished.host.get().is_some_and(|host| host.keep_text(&save.text, &cause).is_ok());
        if !is_kept {
            self.schedule(Cleanup::Keep { save: save.clone(), cause, is_certain: is_destroyed });
        }
        // This comes last because it removes the save's record, which `schedule` takes over.
        unfinished.end(save);
    }

    /// Proposes a command, unless it would destroy a change that its program cannot have seen.
    pub(crate) fn propose(&self, command: &Command) -> Result<Outcome> {
        if self.served.may_go_offline() {
            return self.propose_in_eventual_zone(command);
        }
        let stale_reads = &self.zone.replica().stale_reads;
        match command.unfenced() {
            Command::SetAttr { ino, change, .. } if change.size.is_some() && self.is_suspect(*ino) => {
                self.await_quorum(*ino)?;
                self.propose_overwrite(*ino, command)
            }
            Command::Rename { name, new_parent, new_name, mode: RenameMode::Replace, .. }
                if self.is_suspect_name(*new_parent, new_name)? =>
            {
                self.await_quorum(*new_parent)?;
                let Some(ino) = self.file_at(*new_parent, new_name)? else {
                    // Another member may create a file under this name before the rename commits.
                    let absent = Condition::Absent { parent: *new_parent, name: Bytes::copy_from_slice(new_name) };
                    return self.served.propose_if(command, Some(&absent));
                };
                // Whoever replaces a file by its lock file has read it under that lock, so no copy is needed.
                if is_lock_name(name) && stale_reads.verdict(ino, Instant::now()) == Verdict::Keep {
                    stale_reads.forget(ino);
                }
                self.propose_overwrite(ino, command)
            }
            Command::Unlink { parent, name, .. } => {
                self.unlink(*parent, name, command).inspect_err(|error| self.unlock_later(*parent, name, error))
            }
            _ => self.served.propose_if(command, self.take_condition(command).as_ref()),
        }
    }

    /// The condition of a truncation. Only its first command has one, since that changes the ctime.
    fn take_condition(&self, command: &Command) -> Option<Condition> {
        let Command::SetAttr { ino, change: AttrChange { size: Some(_), .. }, .. } = command.unfenced() else {
            return None;
        };
        let ctime = self.zone.unfinished.expected_ctimes.lock().remove(ino)?;
        Some(Condition::Unchanged { ino: *ino, ctime })
    }

    /// Proposes a command, and holds the late text that it displaces.
    fn propose_in_eventual_zone(&self, command: &Command) -> Result<Outcome> {
        let named = |parent: &Ino, name: &[u8]| InodeName { parent: *parent, name: Bytes::copy_from_slice(name) };
        let mut vacated = None;
        let mut replaced = Vec::new();
        match command.unfenced() {
            Command::SetAttr { ino, change, .. } if change.size.is_some() => replaced = self.names_of(*ino)?,
            Command::Unlink { parent, name, .. } => vacated = Some(named(parent, name)),
            Command::Rename { parent, name, new_parent, new_name, mode, .. } => {
                replaced.push(named(new_parent, new_name));
                if *mode == RenameMode::Exchange {
                    replaced.push(named(parent, name));
                } else {
                    vacated = Some(named(parent, name));
                }
            }
            Command::Link { parent, name, .. } => replaced.push(named(parent, name)),
            _ => return self.served.propose_if(command, None),
        }
        let mut displacements = self.displace(replaced.clone())?;
        // Unlike `displace`, this does not sync the held text. Removing a tree must not cost a sync for each file.
        if let Some(name) = &vacated {
            displacements.push(Displacement::begin(self.zone, self.served, name.clone())?);
        }
        let result = self.served.propose_if(command, self.take_condition(command).as_ref());
        // The review skips a held text while a call on it is in progress, so the displacements end first.
        drop(displacements);
        self.request_review(&replaced);
        // Its directory may have been renamed away, and replaced already.
        self.request_review(vacated.as_slice());
        if let Command::Rename { .. } = command.unfenced()
            && self.may_bring_successors(&replaced)
        {
            self.zone.review_late_text();
        }
        if let (Command::Unlink { parent, name, .. }, Err(error)) = (command.unfenced(), &result) {
            self.unlock_later(*parent, name, error);
        }
        result
    }

    /// Whether texts are held, and a directory may have brought their successors under one of these names.
    fn may_bring_successors(&self, names: &[InodeName]) -> bool {
        let kind_of = |name: &InodeName| -> Result<_> {
            Ok(self.served.lookup(name.parent, Name::new(&name.name)?)?.map(|(_, entry)| entry.kind))
        };
        !self.zone.unfinished.holds.is_empty()
            && names.iter().any(|name| kind_of(name).is_ok_and(|kind| kind == Some(FileKind::Directory)))
    }

    fn names_of(&self, ino: Ino) -> Result<Vec<InodeName>> {
        read(self.served, |state| names_of(state, ino))
    }

    /// Durably holds the text under each of these names that is marked as late.
    fn displace(&self, names: Vec<InodeName>) -> Result<Vec<Displacement<'_>>> {
        let mut displacements = Vec::new();
        for name in names {
            let displacement = Displacement::begin(self.zone, self.served, name)?;
            displacement.sync();
            displacements.push(displacement);
        }
        Ok(displacements)
    }

    /// Holds the late text of a small file before a write in place, because some editors write over the old text before
    /// they cut off the rest. Larger files are changed in place on purpose.
    fn begin_overwrite(&self, ino: Ino) -> Result<Vec<Displacement<'_>>> {
        if !self.zone.replica().marks.is_active()
            || !self.served.inode(ino)?.is_some_and(|inode| (1..=COPY_BYTES).contains(&inode.size))
        {
            return Ok(Vec::new());
        }
        self.displace(self.names_of(ino)?)
    }

    /// Has the texts that were held for these names compared with their present contents.
    fn request_review(&self, names: &[InodeName]) {
        for name in names {
            if self.zone.unfinished.holds.make_due(name) {
                self.zone.unfinished.wake.notify_one();
            }
        }
    }

    fn request_review_of_file(&self, ino: Ino) {
        if self.zone.unfinished.holds.is_empty() {
            return;
        }
        match self.names_of(ino) {
            Ok(names) => self.request_review(&names),
            Err(_) => self.zone.review_late_text(),
        }
    }

    fn file_at(&self, parent: Ino, name: &[u8]) -> Result<Option<Ino>> {
        Ok(self.served.lookup(parent, Name::new(name)?)?.map(|(_, entry)| entry.ino))
    }

    /// Whether a program may know an outdated version of a file.
    fn is_suspect(&self, ino: Ino) -> bool {
        self.zone.replica().stale_reads.has_file(ino) && !self.served.may_go_offline()
    }

    fn is_suspect_name(&self, parent: Ino, name: &[u8]) -> Result<bool> {
        let stale_reads = &self.zone.replica().stale_reads;
        if !stale_reads.is_active() {
            return Ok(false);
        }
        Ok(stale_reads.has_name(parent, name) || self.file_at(parent, name)?.is_some_and(|ino| self.is_suspect(ino)))
    }

    /// Proposes a command that destroys the text of a suspect file, on the condition that this is the version checked.
    fn propose_overwrite(&self, ino: Ino, command: &Command) -> Result<Outcome> {
        // Buffered writes change the ctime, so they go first. If they fail, the error goes to their writers.
        let _ = self.zone.behind.settle(ino);
        // Read before the verdict, so that the condition catches every change that the verdict has missed.
        let ctime = self.zone.replica().between_entries(|| self.zone.inode(ino))?.ok_or(Error::Stale)?.ctime;
        self.check_overwrite(ino)?;
        let outcome = self.served.propose_if(command, Some(&Condition::Unchanged { ino, ctime }))?;
        self.zone.replica().stale_reads.forget(ino);
        Ok(outcome)
    }

    /// Fails if a file must not be overwritten, and keeps its text if that is in doubt.
    fn check_overwrite(&self, ino: Ino) -> Result<()> {
        match self.zone.replica().stale_reads.verdict(ino, Instant::now()) {
            Verdict::Allow => Ok(()),
            Verdict::Keep => self.keep_displaced(ino),
            Verdict::Refuse => {
                tracing::warn!(
                    "refused to overwrite inode {ino}: it was opened without a quorum, and another member has changed \
                     it; read it again"
                );
                Err(Error::Stale)
            }
        }
    }

    fn keep_displaced(&self, ino: Ino) -> Result<()> {
        let has_text = self.served.inode(ino)?.is_some_and(|inode| inode.kind == FileKind::Regular && inode.size > 0);
        if has_text {
            self.keep(OldText::of(self.served, ino)?, DISPLACED);
        }
        Ok(())
    }

    /// Keeps a text that no save of this node has recorded, at once or else in the background.
    fn keep(&self, mut text: OldText, cause: &str) {
        let Some(host) = self.zone.unfinished.host.get() else { return };
        text.copy_if_cheap(&*host.content());
        // Neither a full disk nor lost content may keep a file from being replaced.
        if host.keep_text(&text, cause).is_err() {
            // As a failed save, the text has a record and pins, and `Recovery` tries again to keep it.
            let save = self.zone.unfinished.begin(text, 0);
            let cleanup = Cleanup::Keep { save: save.clone(), cause: cause.into(), is_certain: true };
            self.schedule(cleanup);
            self.zone.unfinished.end(&save);
        }
    }

    /// Removing a file is never refused, but a missed change in it is kept first. Some editors save by removing the
    /// file, or a backup that they have renamed it to.
    fn unlink(&self, parent: Ino, name: &[u8], command: &Command) -> Result<Outcome> {
        let stale_reads = &self.zone.replica().stale_reads;
        if self.is_suspect_name(parent, name)? {
            self.await_quorum(parent)?;
            if let Some(ino) = self.file_at(parent, name)?.filter(|ino| stale_reads.has_missed_change(*ino)) {
                self.keep_displaced(ino)?;
                stale_reads.forget(ino);
            }
        }
        self.served.propose_if(command, None)
    }

    /// Finishes the failed removal of a lock file of this node in the background. Its program will not try again.
    fn unlock_later(&self, parent: Ino, name: &[u8], error: &Error) {
        if is_undecided(error)
            && is_lock_name(name)
            && let Ok(Some(ino)) = self.file_at(parent, name)
            && let Ok(Some(inode)) = self.served.inode(ino)
            && self.zone.unfinished.lock_files.lock().contains(&ino)
        {
            let name = Bytes::copy_from_slice(name);
            self.schedule(Cleanup::Remove(Leftover { parent, name, ino, ctime: Some(inode.ctime) }));
        }
    }
}
