//! [`ProposalQueue`]: the blocking interface that submits this node's commands and waits for their results.
//!
//! It also does what must precede a proposal: it makes the command's content durable, recalls conflicting write
//! delegations, and waits while the zone is paused or has yet to reach the current command version.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_kernel::command::{COMMAND_VERSION, NewKind};
use nexus_kernel::model::{self, Inode, keys};
use nexus_kernel::ports::content::ContentSync;
use nexus_kernel::util::interrupt;
use nexus_kernel::{Command, Error, Ino, Outcome, Result, Table};
use parking_lot::{Mutex, RwLock};
use smallvec::SmallVec;

use super::pending::ResultSlot;
use super::proposer::{Attachment, Proposer, Queued};
use crate::cluster::raft::copies::{Copies, Span};
use crate::cluster::raft::delegation::{
    AccessSet, DelegationRecord, can_speculate, holder_key, recall_key, respects_delegations,
};
use crate::cluster::raft::log::entry::MemberId;
use crate::cluster::raft::offline::{LocalBranch, adopt};
use crate::cluster::raft::pause::is_detached;
use crate::cluster::raft::read::lease_grantor::steady_now;
use crate::cluster::raft::read::recent_indexes::MAX_INDEX_AGE;
use crate::cluster::raft::saves::{Condition, is_lock_name};
use crate::cluster::raft::state::replica::Replica;
use crate::cluster::raft::state::settings::ZoneSettings;
use crate::cluster::raft::state::versions::{ASSUMED, version_key};
use crate::cluster::raft::timeout::QuorumTimeout;
use crate::cluster::raft::write_behind::Sink;
use crate::cluster::store::records::SETTING;
use crate::replica::View;

/// The polling interval while waiting for a pause or a delegation to end.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The longest time that a change waits for a pause to end.
const MAX_PAUSE: Duration = Duration::from_secs(300);
/// How long the holder of a recalled delegation may show no progress before the delegation is revoked. Slightly longer
/// than the holder needs to restart and replay its intent journal. Holders rely on it, so it must never shrink.
const RECALL_TIMEOUT: Duration = Duration::from_secs(3);
// Clock rates may differ by 25%.
const _: () = assert!(5 * MAX_INDEX_AGE.as_millis() <= 4 * RECALL_TIMEOUT.as_millis());
/// The timeout of a command that was already acknowledged under a delegation: in effect, until the node shuts down.
const FOREVER: Duration = Duration::from_secs(24 * 3600);
/// How long the leader has to respond when writes have timed out, for them to be proposed again.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long a member may take to go offline when it is asked to.
const DIVERT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long past the quorum timeout a caller waits for the proposer to fail its command.
const BACKSTOP: Duration = Duration::from_secs(5);

/// Submits commands to the Raft group and waits for their results.
pub(crate) struct ProposalQueue {
    replica: Arc<Replica>,
    proposer: Proposer,
    content: Arc<dyn ContentSync>,
    copies: Arc<dyn Copies>,
    timeout: Arc<QuorumTimeout>,
    closed: AtomicBool,
    /// Serializes recalls of other members' delegations.
    recalling: Mutex<()>,
    /// While this member goes offline: the branch that takes the commands that were already in flight.
    pub diversion: RwLock<Option<Arc<dyn LocalBranch>>>,
    /// Set to ask this member to go offline on an earlier state.
    pub(crate) branch_point: Mutex<Option<Arc<View>>>,
    /// The refusal that names a running member of an old release, once waiting for its announcement is pointless.
    pub(crate) old_member: Mutex<Option<String>>,
}

/// A submitted command that awaits its result.
struct Submitted {
    seq: u64,
    answer: Arc<ResultSlot>,
    until: Instant,
}

impl ProposalQueue {
    /// Creates the queue for the node that `replica` is on.
    pub(crate) fn new(
        replica: Arc<Replica>,
        proposer: Proposer,
        content: Arc<dyn ContentSync>,
        copies: Arc<dyn Copies>,
        timeout: Arc<QuorumTimeout>,
    ) -> ProposalQueue {
        ProposalQueue {
            replica,
            proposer,
            content,
            copies,
            timeout,
            closed: AtomicBool::new(false),
            recalling: Mutex::new(()),
            diversion: RwLock::new(None),
            branch_point: Mutex::new(None),
            old_member: Mutex::new(None),
        }
    }

    /// The proposer that sends commands to the leader.
    pub(crate) fn proposer(&self) -> &Proposer {
        &self.proposer
    }

    /// The content replicator.
    pub(crate) fn copies(&self) -> &dyn Copies {
        &*self.copies
    }

    /// Rejects all further commands.
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::Release);
    }

    /// Whether commands are rejected.
    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Whether commands go to a local branch.
    pub(crate) fn is_diverted(&self) -> bool {
        self.replica.disconnection.is_set() && self.diversion.read().is_some()
    }

    /// Ignores the failure of a step that a diverted command does not need.
    fn unless_diverted(&self, step: Result<()>) -> Result<()> {
        step.or_else(|error| if self.is_diverted() { Ok(()) } else { Err(error) })
    }

    /// How long a change waits for a quorum before it fails.
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout.get()
    }

    /// Makes the command's content durable, then commits the command and returns its result.
    pub(crate) fn commit(&self, command: &Command) -> Result<Outcome> {
        self.commit_if(command, None)
    }

    /// Commits a command on a condition.
    pub(crate) fn commit_if(&self, command: &Command, condition: Option<&Condition>) -> Result<Outcome> {
        let content = self.prepare_content(std::iter::once(command))?;
        self.propose_after(command, condition, content.as_ref(), false)
    }

    /// Waits as long as a change would, until a quorum has responded and this member has all changes of `ino`. It proposes
    /// no change, so its caller can give up at any time.
    pub(crate) fn await_quorum(&self, ino: Ino) -> Result<()> {
        self.await_committed()?;
        self.recall(&AccessSet::Inodes(SmallVec::from([ino])))
    }

    /// Waits as long as a change would, until this member has applied all that is committed.
    pub(crate) fn await_committed(&self) -> Result<()> {
        let until = Instant::now() + self.timeout();
        let check = || {
            self.check().and_then(|()| self.replica.disconnection.check())?;
            if interrupt::is_terminating() { Err(Error::Interrupted) } else { Ok(()) }
        };
        let index = self.proposer.read_index_while(until, check)?;
        while index > 0 && !self.replica.wait_applied(index - 1, POLL_INTERVAL) {
            check()?;
            if Instant::now() >= until {
                return Err(no_quorum());
            }
        }
        Ok(())
    }

    /// Announces this build's command version, and [`ASSUMED`] for each of `absent` whose announcement is still the given one.
    pub(crate) fn announce(&self, absent: &[(MemberId, u8)]) -> Result<()> {
        let encode = |version: u8| model::encode(&version).map(|bytes| Some(bytes.to_vec()));
        let mut commands = Vec::new();
        for (id, old) in absent {
            commands.push(Command::CompareSys {
                key: version_key(*id),
                expect: encode(*old)?,
                value: encode(ASSUMED)?,
            });
        }
        // Replicas read the announcements again only after an entry that sets one. So this must be in the same entry, or
        // one that restarts in between would run at another version than the rest.
        commands.push(Command::SetSys { key: version_key(self.replica.me()), value: encode(COMMAND_VERSION)? });
        let submitted = self.submit(&commands.iter().collect::<Vec<_>>(), None, self.timeout())?;
        self.wait_for_result(submitted.last().ok_or_else(|| outcome_unknown("it was not submitted"))?).map(drop)
    }

    /// Waits until no member's announcement is older than release 0.5.0, or this member goes offline. Fails with
    /// `Unavailable` if a member runs such a release.
    pub(crate) fn await_upgrade(&self) -> Result<()> {
        let until = Instant::now() + self.timeout();
        while self.replica.announcements().old().next().is_some() && !self.replica.disconnection.is_set() {
            self.check()?;
            if let Some(refusal) = self.old_member.lock().clone() {
                return Err(Error::Unavailable(refusal));
            }
            if interrupt::is_terminating() {
                return Err(Error::Interrupted);
            }
            if Instant::now() >= until {
                return Err(no_quorum());
            }
            self.replica.wait_change(self.replica.applied(), POLL_INTERVAL);
        }
        Ok(())
    }

    /// Has this member go offline on the state `before`, with `commands` as its changes in flight. Returns their results
    /// in the branch, or `None` if the member has stayed online.
    pub(crate) fn divert(&self, before: Arc<View>, commands: &[Command]) -> Result<Option<Vec<Result<Outcome>>>> {
        let payloads: Vec<Bytes> =
            commands.iter().map(|command| Ok(command.encode()?.into())).collect::<Result<_>>()?;
        // Going offline holds this lock, and so finds both the state and the commands, or neither.
        let online = self.diversion.read();
        self.replica.disconnection.check()?;
        let slots = self.replica.pending.add_group(&payloads);
        *self.branch_point.lock() = Some(before);
        drop(online);
        let until = Instant::now() + DIVERT_TIMEOUT;
        while self.replica.pending.contains_any(slots.iter().map(|(seq, _)| *seq)) && Instant::now() < until {
            std::thread::sleep(POLL_INTERVAL);
        }
        let _unchanging = self.diversion.read();
        *self.branch_point.lock() = None;
        let results = slots.iter().map(|(_, slot)| slot.wait(Duration::ZERO)).collect();
        for (seq, _) in &slots {
            self.replica.pending.answer(*seq, Err(Error::Conflict));
        }
        Ok(results)
    }

    /// Commits the next round of commands acknowledged under a delegation, in order, on condition that this member's
    /// delegation record still equals `holder`. Waits for the results indefinitely. An outer error means that nothing
    /// was proposed.
    pub(crate) fn commit_round(&self, holder: &DelegationRecord, commands: &[Command]) -> Result<Vec<Result<Outcome>>> {
        self.commit_round_to(holder, &holder.next(), commands)
    }

    /// Commits a round like [`ProposalQueue::commit_round`], and sets the delegation record to `after`.
    pub(crate) fn commit_round_to(
        &self,
        holder: &DelegationRecord,
        after: &DelegationRecord,
        commands: &[Command],
    ) -> Result<Vec<Result<Outcome>>> {
        let content = self.prepare_content(commands.iter())?;
        let expect = Some(holder.encode()?);
        let value = Some(after.encode()?);
        let condition = Command::CompareSys { key: holder_key(self.replica.me()), expect, value };
        let all: Vec<&Command> = std::iter::once(&condition).chain(commands).collect();
        let submitted = self.submit(&all, content.as_ref(), FOREVER)?;
        Ok(submitted.iter().map(|submitted| self.wait_for_result(submitted)).skip(1).collect())
    }

    /// Whether all content that a command refers to is present and matches its checksums.
    pub(crate) fn has_content(&self, command: &Command) -> bool {
        command.pieces().all(|piece| matches!(self.content.verify(piece), Ok(true)))
    }

    /// Recalls the delegations of other members that currently overlap `access`, and waits until they have ended. A
    /// holder that does not respond has its delegation revoked.
    pub(crate) fn recall(&self, access: &AccessSet) -> Result<()> {
        let overlapping = self.replica.held.overlapping(self.replica.me(), access);
        if overlapping.is_empty() {
            return Ok(());
        }
        let _recalling = self.recalling.lock();
        overlapping.iter().try_for_each(|(member, holder)| self.recall_from(*member, holder, access))
    }

    fn recall_from(&self, member: MemberId, holder: &DelegationRecord, access: &AccessSet) -> Result<()> {
        let has = |now: &DelegationRecord| (now.session, now.began) == (holder.session, holder.began);
        let held = || self.replica.held.by(member).filter(has);
        if held().is_none() {
            return Ok(());
        }
        self.mark_recall(member, access)?;
        let (mut seen, mut heard) = (None, Instant::now());
        while let Some(holder) = held() {
            let applied = self.replica.applied();
            let mark = self.replica.state().fetch(Table::Sys, &keys::sys(&recall_key(member)))?;
            let now = Some((holder.round, mark));
            if now != seen {
                (seen, heard) = (now, Instant::now());
            }
            if heard.elapsed() >= RECALL_TIMEOUT {
                tracing::warn!("member {member} does not respond to a recall; revoking its write delegation");
                let (key, expect) = (holder_key(member), Some(holder.encode()?));
                match self.propose(&Command::CompareSys { key, expect, value: None }) {
                    Ok(_) | Err(Error::Conflict) => continue,
                    Err(error) => return Err(error),
                }
            }
            self.check().and_then(|()| self.replica.disconnection.check())?;
            self.replica.wait_change(applied, POLL_INTERVAL);
        }
        Ok(())
    }

    /// Writes a new recall marker for `member`. The marker names the wanted inode (0 for everything) and never repeats.
    /// The holder takes a change as a recall, and members that wait for the holder take it as a sign of progress.
    pub(crate) fn mark_recall(&self, member: MemberId, access: &AccessSet) -> Result<()> {
        let wanted = match access {
            AccessSet::Inodes(inodes) => inodes.first().map_or(0, |ino| ino.0),
            AccessSet::Everything => 0,
        };
        let once = [self.replica.me().0, steady_now().as_nanos() as u64];
        let mark = [wanted].into_iter().chain(once).flat_map(u64::to_be_bytes).collect();
        self.propose(&Command::SetSys { key: recall_key(member), value: Some(mark) }).map(drop)
    }

    /// Syncs and replicates the content that `commands` refer to. Once other members know of it, it must survive the
    /// loss of this node's power or disk.
    pub(crate) fn persist_content<'a>(&self, commands: impl Iterator<Item = &'a Command>) -> Result<()> {
        let spans = spans_of(commands);
        if spans.is_empty() || self.is_diverted() {
            return Ok(());
        }
        let copying = self.copies.begin(spans);
        self.content.sync()?;
        self.unless_diverted(copying())
    }

    /// Does the work of [`ProposalQueue::persist_content`], except that it returns small content instead of replicating it.
    /// That must then be submitted with the commands.
    fn prepare_content<'a>(&self, commands: impl Iterator<Item = &'a Command> + Clone) -> Result<Option<Attachment>> {
        let spans = spans_of(commands.clone());
        // Nobody waits for the collector, whose commands also make the earlier copies dead.
        let is_relocation = commands.clone().any(|command| matches!(command.unfenced(), Command::Relocate { .. }));
        if !spans.is_empty()
            && !is_relocation
            && !self.is_diverted()
            && let Some(encoded) = self.copies.inline(&spans)?
        {
            // The others may commit the entry without this member, which may then catch up by Raft snapshot and never see it.
            self.content.sync()?;
            return Ok(Some(Attachment { encoded, spans, copies: self.copies.clone() }));
        }
        self.persist_content(commands).map(|()| None)
    }

    /// Proposes a command and waits for its result. If the zone is paused, first waits for it to resume.
    pub(crate) fn propose(&self, command: &Command) -> Result<Outcome> {
        self.propose_after(command, None, None, false)
    }

    /// Implements [`ProposalQueue::propose`]. `paused` says that the command has already run into a pause.
    fn propose_after(
        &self,
        command: &Command,
        condition: Option<&Condition>,
        content: Option<&Attachment>,
        paused: bool,
    ) -> Result<Outcome> {
        if !is_bookkeeping(command) {
            self.await_upgrade()?;
        }
        let (mut waited, mut access, mut is_first) = (paused, AccessSet::of(command), true);
        loop {
            if respects_delegations(command) {
                self.unless_diverted(self.recall(&access))?;
            }
            if !command.passes_pause() && self.replica.paused()?.is_some() {
                if command.is_maintenance() {
                    return Err(Error::Unavailable("a directory of the zone is being shared".into()));
                }
                self.await_resumption()?;
                waited = true;
            }
            if waited && is_detached(&self.replica.state(), &command.inodes())? {
                // The directory has become a zone in the meantime. A caller that used a path looks it up again and
                // finds the new zone.
                return Err(Error::Stale);
            }
            match self.propose_once(command, condition, content) {
                Err(Error::Paused) if !waited => waited = true,
                // The command touches a delegated inode that it does not name, such as the file behind a name. Recall
                // everything.
                Err(Error::Paused) => access = AccessSet::Everything,
                Err(Error::NotEmpty) if is_first && self.replica.held.is_held_by_others(self.replica.me()) => {
                    (is_first, access) = (false, AccessSet::Everything);
                }
                other => return other,
            }
        }
    }

    /// Waits until the zone resumes. Fails if the pause is no longer renewed or lasts too long.
    pub(crate) fn await_resumption(&self) -> Result<()> {
        let deadline = Instant::now() + MAX_PAUSE;
        let (mut seen, mut until) = (None, Instant::now() + self.timeout.get());
        loop {
            let applied = self.replica.applied();
            let mark = self.replica.paused()?;
            if mark.is_none() {
                return Ok(());
            }
            if mark != seen {
                (seen, until) = (mark, Instant::now() + self.timeout.get());
            }
            self.check()?;
            if Instant::now() >= until.min(deadline) {
                return Err(Error::Io(
                    "timed out while a directory of the zone is being shared; try again later".into(),
                ));
            }
            self.replica.wait_change(applied, POLL_INTERVAL);
        }
    }

    fn check(&self) -> Result<()> {
        match self.closed.load(Ordering::Acquire) {
            true => Err(Error::Unavailable("the zone is closed".into())),
            // The other members might commit the command, but this node could not apply it to learn the result.
            false if self.replica.room.is_stalled() => Err(Error::NoSpace),
            false => Ok(()),
        }
    }

    fn propose_once(
        &self,
        command: &Command,
        condition: Option<&Condition>,
        content: Option<&Attachment>,
    ) -> Result<Outcome> {
        if can_withdraw(command) && interrupt::has_given_up() {
            return Err(Error::Interrupted);
        }
        let condition = condition.map(Condition::to_command).transpose()?;
        let commands: SmallVec<&Command, 2> = condition.iter().chain([command]).collect();
        let submitted = self.submit(&commands, content, self.timeout())?;
        let submitted = submitted.last().ok_or_else(|| outcome_unknown("it was not submitted"))?;
        while can_withdraw(command) && !submitted.answer.is_withdrawn() && Instant::now() < submitted.until {
            if let Some(result) = submitted.answer.wait(POLL_INTERVAL) {
                return result;
            }
            // A lock file that appears all the same is removed again, so its creator need not wait for the outcome.
            if creates_lock_file(command) && interrupt::is_terminating() {
                submitted.answer.withdraw();
                return Err(Error::Interrupted);
            }
            if interrupt::is_cancelled() {
                submitted.answer.withdraw();
            }
        }
        // A program may repeat a call after EINTR, so it gets that only once the withdrawal has won.
        match self.wait_for_result(submitted) {
            Err(Error::Conflict) if submitted.answer.is_withdrawn() => Err(Error::Interrupted),
            result => result,
        }
    }

    /// Submits commands that go into one entry, in this order.
    fn submit(
        &self,
        commands: &[&Command],
        content: Option<&Attachment>,
        timeout: Duration,
    ) -> Result<SmallVec<Submitted, 2>> {
        self.check()?;
        let payloads: SmallVec<Bytes, 2> =
            commands.iter().map(|command| Ok(command.encode()?.into())).collect::<Result<_>>()?;
        let until = Instant::now() + timeout;
        let diversion = self.diversion.read();
        if let Some(branch) = &*diversion {
            let adopted = commands.iter().map(|command| {
                let answer = Arc::new(ResultSlot::default());
                answer.fill(adopt(&**branch, command));
                Submitted { seq: 0, answer, until }
            });
            return Ok(adopted.collect());
        }
        self.replica.disconnection.check()?;
        let slots = self.replica.pending.add_group(&payloads).into_iter();
        drop(diversion);
        let submitted: SmallVec<Submitted, 2> = slots.map(|(seq, answer)| Submitted { seq, answer, until }).collect();
        let commands = submitted.iter().map(|submitted| submitted.seq).zip(payloads).collect();
        self.proposer.send(Queued { commands, content: content.cloned(), until })?;
        Ok(submitted)
    }

    fn wait_for_result(&self, submitted: &Submitted) -> Result<Outcome> {
        loop {
            // The proposer normally fails a command at its deadline. This is only a backstop.
            if let Some(outcome) = submitted.answer.wait(self.timeout.get() + BACKSTOP) {
                return outcome;
            }
            if Instant::now() >= submitted.until {
                self.replica.pending.answer(submitted.seq, Err(outcome_unknown("there was no response")));
            }
        }
    }
}

impl Sink for ProposalQueue {
    fn propose_all(&self, commands: &[Command]) -> Vec<Result<Outcome>> {
        // Several commands may end up in different entries, and share one copy anyway.
        let prepared = self.await_upgrade().and_then(|()| match commands {
            [_] => self.prepare_content(commands.iter()),
            _ => self.persist_content(commands.iter()).map(|()| None),
        });
        let content = match &prepared {
            Ok(content) => content.as_ref(),
            Err(error) => return commands.iter().map(|_| Err(error.clone())).collect(),
        };
        // Submit all before waiting for any, so that they share an entry.
        let submitted: Vec<_> =
            commands.iter().map(|command| self.submit(&[command], content, self.timeout())).collect();
        let answer =
            |submitted: SmallVec<Submitted, 2>| submitted.first().map(|submitted| self.wait_for_result(submitted));
        let results = submitted
            .into_iter()
            .map(|submitted| answer(submitted?).unwrap_or_else(|| Err(outcome_unknown("it was not submitted"))));
        let results = commands.iter().zip(results).map(|(command, answer)| match answer {
            Err(Error::Paused) => self.propose_after(command, None, content, true),
            other => other,
        });
        results.collect()
    }

    fn propose_in_order(&self, first: &Command, then: &Command) -> [Result<Outcome>; 2] {
        let prepared = self.await_upgrade().and_then(|()| self.prepare_content([first, then].into_iter()));
        let content = match &prepared {
            Ok(content) => content.as_ref(),
            Err(error) => return [Err(error.clone()), self.propose(then)],
        };
        if !matches!(self.replica.paused(), Ok(None)) {
            return [first, then].map(|command| self.propose_after(command, None, content, false));
        }
        let submitted = match self.submit(&[first, then], content, self.timeout()) {
            Ok(submitted) => submitted,
            Err(error) => return [Err(error.clone()), Err(error)],
        };
        let mut results = submitted.iter().map(|submitted| self.wait_for_result(submitted));
        [first, then].map(|command| match results.next() {
            Some(Err(Error::Paused)) => self.propose_after(command, None, content, true),
            answer => answer.unwrap_or_else(|| Err(outcome_unknown("it was not submitted"))),
        })
    }

    fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        self.replica.state().inode(ino)
    }

    fn lost(&self, ino: Ino) {
        self.replica.listener().lost(ino);
    }

    fn catch_up(&self, ino: Ino) -> Result<()> {
        let index = self.proposer.read_index(Instant::now() + CATCH_UP_TIMEOUT)?;
        if index > 0 && !self.replica.wait_applied(index - 1, self.timeout()) {
            return Err(outcome_unknown("this member is behind"));
        }
        self.recall(&AccessSet::Inodes(SmallVec::from([ino])))
    }

    fn reject(&self, commands: &[Command], error: &Error) {
        self.replica.reject(commands, &error.to_string());
    }
}

/// The content of `commands` that needs copies on members.
fn spans_of<'a>(commands: impl Iterator<Item = &'a Command>) -> Vec<Span> {
    commands.flat_map(Command::pieces).filter(|piece| !piece.blob.is_zone_object()).map(Span::from).collect()
}

/// Whether a command only keeps the zone running, as the records of members do, and means the same to every release.
fn is_bookkeeping(command: &Command) -> bool {
    match command {
        Command::SetSys { key, .. } | Command::CompareSys { key, .. } => {
            !ZoneSettings::is_stored_at(key.as_bytes()) && key != SETTING.key
        }
        Command::EndLocks { .. } => true,
        _ => false,
    }
}

/// Whether a command can only be that of the call in progress, and never a change that was acknowledged earlier.
fn can_withdraw(command: &Command) -> bool {
    match command.unfenced() {
        Command::Write { .. } | Command::WriteMany { .. } | Command::Journal(_) => false,
        Command::SetAttr { change, .. } => *change != Default::default(),
        other => can_speculate(other),
    }
}

fn creates_lock_file(command: &Command) -> bool {
    matches!(command.unfenced(), Command::Create { name, kind: NewKind::Regular, .. } if is_lock_name(name))
}

/// The error for a change that was not proposed, for lack of a quorum.
pub(crate) fn no_quorum() -> Error {
    Error::NoQuorum("the zone has no quorum: see `nexus-fuse zone status`".into())
}

/// The error for a change whose outcome is unknown.
pub(crate) fn outcome_unknown(why: &str) -> Error {
    Error::NoQuorum(format!(
        "no majority of the zone's members confirmed the change in time ({why}); it may still take effect"
    ))
}
