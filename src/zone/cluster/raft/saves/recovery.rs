//! [`Recovery`]: cleans up after failed calls, once it is known what became of their commands.
//!
//! A command that has timed out may still commit, so the present state alone does not say what to do. For example, a
//! truncation times out while the file still has its text. Once there is a quorum, `decide_commands` commits an entry
//! after which the truncation can no longer be applied. If the file has its text even then, the record is dropped.
//! Otherwise the text is kept with the rejected changes.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use nexus_kernel::command::SmallBytes;
use nexus_kernel::ports::zone::SETTLED_KEY;
use nexus_kernel::query::history::read;
use nexus_kernel::{Command, Error, Ino, Name, ReadSet, Result, Zone};

use super::unfinished::{Cleanup, Failed, Leftover};
use super::{Condition, OldText, late, pins};
use crate::cluster::locks::SESSION_TIMEOUT;
use crate::cluster::raft::{Change, Listener, RaftZone, ServedZone};

/// The record of a save is synced at this age. Most saves end sooner, and need not pay for that.
const SYNC_AGE: Duration = Duration::from_millis(300);
/// A file that is still open after this time is no save, but a log or the like.
const MAX_SAVE_AGE: Duration = Duration::from_secs(3600);
/// How long an old text may be out of reach before it is reported as lost.
const MAX_TEXT_WAIT: Duration = Duration::from_secs(24 * 3600);

/// Who has a file open.
#[derive(PartialEq, Eq)]
pub(crate) enum Users {
    Nobody,
    Somebody,
    /// Nobody on the members that have replied, but not all have.
    Unknown,
}

/// The background work for the saves of one zone.
pub(crate) struct Recovery<'a> {
    pub zone: &'a Arc<RaftZone>,
    pub users: &'a dyn Fn(Ino) -> Users,
    /// Tells this node's mounts of a change that none of them has made.
    pub mounts: &'a dyn Listener,
}

impl Recovery<'_> {
    /// Does what is due. Returns whether it must be called again soon.
    pub(crate) fn run(&self) -> Result<bool> {
        let unfinished = &self.zone.unfinished;
        unfinished.reserve_space();
        let mut has_work = false;
        let active: Vec<_> = unfinished.active.lock().values().cloned().collect();
        for save in active {
            if save.began.elapsed() >= MAX_SAVE_AGE {
                unfinished.end(&save);
            } else if save.began.elapsed() < SYNC_AGE {
                has_work = true;
            } else if !save.is_synced.swap(true, Ordering::Relaxed) {
                save.file.sync();
            }
        }
        let stale_reads = &self.zone.replica().stale_reads;
        if let Some(skipped) = stale_reads.skipped_barriers() {
            if self.has_quorum() && self.zone.read_barrier(ReadSet::Anything).is_ok() {
                stale_reads.caught_up(skipped, Instant::now());
            }
            has_work = true;
        }
        // One failing step must not hold up the others, so errors are returned only at the end.
        let mut result = Ok(());
        let all = unfinished.failed.lock().clone();
        for failed in &all {
            match self.clean_up(failed) {
                Ok(true) => unfinished.finish(failed),
                Ok(false) => has_work = true,
                Err(error) => result = Err(error),
            }
        }
        match self.release_undecided_content() {
            Ok(is_done) => has_work |= !is_done,
            Err(error) => result = Err(error),
        }
        match late::review(self.zone) {
            Ok(has_more) => has_work |= has_more,
            Err(error) => result = Err(error),
        }
        // The pins come last, so that they leave out the saves that have just been finished.
        pins::publish(self.zone).and(result).map(|()| has_work)
    }

    fn served(&self) -> ServedZone {
        ServedZone::new(self.zone.clone())
    }

    fn has_quorum(&self) -> bool {
        self.zone.switch().is_in_contact() && !self.zone.switch().is_offline()
    }

    /// Makes the outcome of this member's commands below `next_seq` final. Returns `false` if that is not possible yet.
    fn decide_commands(&self, next_seq: u64) -> Result<bool> {
        // The floor is the lowest sequence number that this member still waits for. Each of its entries carries it.
        if !self.has_quorum() || self.zone.replica().pending.floor() < next_seq {
            return Ok(false);
        }
        // The last command here changes nothing. The floor of its entry makes every member skip those commands,
        // wherever they are delayed.
        self.zone.read_barrier(ReadSet::Anything)?;
        self.zone.flush()?;
        self.zone.propose(&Command::SetSys { key: SETTLED_KEY.into(), value: None })?;
        Ok(true)
    }

    /// Returns whether no pin is left.
    fn release_undecided_content(&self) -> Result<bool> {
        let undecided = &self.zone.unfinished.undecided;
        while let Some(next_seq) = undecided.oldest(|| self.zone.replica().pending.next_seq()) {
            if !self.decide_commands(next_seq)? {
                return Ok(false);
            }
            undecided.release_below(next_seq);
        }
        Ok(true)
    }

    /// Cleans up after one failed call, if it has taken effect. Returns `false` if that must be tried again later.
    fn clean_up(&self, failed: &Failed) -> Result<bool> {
        if !self.has_taken_effect(failed)? {
            // The command may only be delayed, so the state is checked again once its outcome is final.
            if !self.decide_commands(failed.next_seq)? {
                return Ok(false);
            }
            if !self.has_taken_effect(failed)? {
                return Ok(true);
            }
        }
        match &failed.cleanup {
            Cleanup::Keep { save, cause, .. } => self.keep(failed, &save.text, cause).map(|()| true),
            Cleanup::Remove(leftover) => self.remove(failed, leftover),
        }
    }

    /// Whether the file has lost its old text, or the leftover exists. `false` is final only after `decide_commands`.
    fn has_taken_effect(&self, failed: &Failed) -> Result<bool> {
        let is_of_earlier_process = failed.next_seq == 0;
        // A restarted node shows its last metadata checkpoint until it has caught up.
        if is_of_earlier_process && !self.zone.switch().is_offline() {
            self.zone.read_barrier(ReadSet::Anything)?;
        }
        Ok(match &failed.cleanup {
            Cleanup::Keep { is_certain: true, .. } => true,
            Cleanup::Keep { save, .. } => !self.served().inode(save.text.ino)?.is_some_and(|now| save.text.is_in(&now)),
            Cleanup::Remove(leftover) => self.served().inode(leftover.ino)?.is_some(),
        })
    }

    /// Keeps a text, or only a note of its loss if it will never be readable. After an error, the record stays.
    fn keep(&self, failed: &Failed, text: &OldText, cause: &str) -> Result<()> {
        let Some(host) = self.zone.unfinished.host.get() else { return Ok(()) };
        let Err(error) = host.keep_text(text, cause) else { return Ok(()) };
        // Without a quorum, the blobs may merely be on a member that is away.
        if text.needs_blobs() && self.has_quorum() {
            let waited = failed.stuck_since.get_or_init(Instant::now).elapsed();
            if waited >= MAX_TEXT_WAIT || matches!(error, Error::NotFound | Error::Corrupt(_)) {
                return host.keep_text(&text.lost_to(&error), cause);
            }
        }
        Err(error)
    }

    /// Removes a file unless somebody has made use of it. Returns whether that is decided.
    fn remove(&self, failed: &Failed, leftover: &Leftover) -> Result<bool> {
        let Leftover { parent, ino, ref name, ctime } = *leftover;
        let zone = self.served();
        if !zone.is_offline() && !self.has_quorum() {
            return Ok(false);
        }
        zone.read_barrier(ReadSet::Anything)?;
        let Some(inode) = zone.inode(ino)? else { return Ok(true) };
        let condition = Condition::Unused { ino, ctime: ctime.unwrap_or(inode.btime) };
        let has_name = zone.lookup(parent, Name::new(name)?)?.is_some_and(|(_, entry)| entry.ino == ino);
        // A file that was renamed, changed or locked since the call is no leftover.
        if !has_name || !read(&zone, |state| condition.holds(state))? {
            return Ok(true);
        }
        let users = (self.users)(ino);
        if users != Users::Nobody {
            // A reader may soon be done, and a silent member loses its files after this time, as it does its locks.
            if failed.stuck_since.get_or_init(Instant::now).elapsed() < SESSION_TIMEOUT {
                return Ok(false);
            }
            if users == Users::Somebody {
                return Ok(true);
            }
        }
        let command = Command::Unlink { parent, name: SmallBytes::from(&name[..]), keep: true, now: zone.now() };
        // Another member may have used the file since the check above, so the command carries the condition too.
        let outcome = match zone.propose_if(&command, Some(&condition)) {
            Err(Error::Stale | Error::NotFound | Error::NotPermitted) => return Ok(true),
            outcome => outcome?,
        };
        tracing::info!("removed \"{}\", which a failed call had left in a zone", name.escape_ascii());
        self.mounts.applied(&Change { command: &command, outcome: &outcome, inodes: &[parent, ino], ours: false });
        Ok(true)
    }
}
