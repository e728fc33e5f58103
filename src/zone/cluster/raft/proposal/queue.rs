//! [`ProposalQueue`]: where this node's commands are handed in, and their answers waited for.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_kernel::content::ContentSync;
use nexus_kernel::model::{Inode, keys};
use nexus_kernel::{Command, Error, Ino, Outcome, Result, Table};
use parking_lot::Mutex;
use smallvec::SmallVec;

use super::pending::Answer;
use super::proposer::{Proposer, Queued};
use crate::cluster::raft::copies::{Copies, Span};
use crate::cluster::raft::delegation::{AccessSet, Holder, holder_key, is_reserved, recall_key};
use crate::cluster::raft::log::entry::MemberId;
use crate::cluster::raft::pause::below_detached;
use crate::cluster::raft::read::lease_grantor::steady_now;
use crate::cluster::raft::state::replica::Replica;
use crate::cluster::raft::timeout::QuorumTimeout;
use crate::cluster::raft::write_behind::Sink;

/// How often a change that waits for a pause to end looks at all.
const LOOK: Duration = Duration::from_millis(100);
/// Longest that changes wait while a directory is shared.
const MOST_PAUSE: Duration = Duration::from_secs(300);
/// How long whoever has the zone to itself may give no sign of life before it is taken away: a little more than it
/// needs to be started anew, and to propose what it has answered.
const SILENCE: Duration = Duration::from_secs(3);
/// How long a command waits that was answered already: until this node ends.
const FOREVER: Duration = Duration::from_secs(24 * 3600);
/// How much longer than its patience a change waits for whoever is to give it up.
const BACKSTOP: Duration = Duration::from_secs(5);

/// Hands commands in.
pub struct ProposalQueue {
    replica: Arc<Replica>,
    proposer: Proposer,
    content: Arc<dyn ContentSync>,
    copies: Arc<dyn Copies>,
    /// How long a change waits for a majority before it is given up.
    patience: Arc<QuorumTimeout>,
    closed: AtomicBool,
    /// Held by who asks for a zone that another member has to itself.
    recalling: Mutex<()>,
}

/// A command that is on its way.
struct Handed {
    seq: u64,
    answer: Arc<Answer>,
    until: Instant,
}

impl ProposalQueue {
    /// For the commands of a replica's node.
    pub fn new(
        replica: Arc<Replica>,
        proposer: Proposer,
        content: Arc<dyn ContentSync>,
        copies: Arc<dyn Copies>,
        patience: Arc<QuorumTimeout>,
    ) -> ProposalQueue {
        ProposalQueue {
            replica,
            proposer,
            content,
            copies,
            patience,
            closed: AtomicBool::new(false),
            recalling: Mutex::new(()),
        }
    }

    /// What brings the commands to the leader.
    pub fn proposer(&self) -> &Proposer {
        &self.proposer
    }

    /// Who hands content to other members.
    pub fn copies(&self) -> &dyn Copies {
        &*self.copies
    }

    /// Refuses commands from now on.
    pub fn close(&self) {
        self.closed.store(true, Ordering::Release);
    }

    /// Whether commands are refused.
    pub fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// How long a change waits for a majority before it is given up.
    pub fn patience(&self) -> Duration {
        self.patience.get()
    }

    /// Has all members answer a command, whose content is safe before.
    pub fn agree(&self, command: &Command) -> Result<Outcome> {
        self.keep_content(std::iter::once(command))?;
        self.propose(command)
    }

    /// Has the next round of commands applied that this node has answered, in this order, if it has what `holder` says
    /// still. Waits for the answers as long as it takes; fails where nothing was proposed.
    pub fn carry(&self, holder: &Holder, commands: &[Command]) -> Result<Vec<Result<Outcome>>> {
        self.keep_content(commands.iter())?;
        let (expect, value) = (Some(holder.encode()?), Some(holder.next().encode()?));
        let condition = Command::CompareSys { key: holder_key(self.replica.me()), expect, value };
        let all: Vec<&Command> = std::iter::once(&condition).chain(commands).collect();
        let handed = self.hand_in(&all, FOREVER)?;
        Ok(handed.iter().map(|handed| self.answer_of(handed)).skip(1).collect())
    }

    /// Whether all content is there, and unharmed, that a command refers to.
    pub fn has_content(&self, command: &Command) -> bool {
        command.pieces().all(|piece| matches!(self.content.verify(piece), Ok(true)))
    }

    /// Waits until no other member has this to itself that had it when this was called: each is asked to give back what
    /// it has, and loses it if it is silent.
    pub fn recall(&self, concern: &AccessSet) -> Result<()> {
        let concerned = self.replica.held.concerned(self.replica.me(), concern);
        if concerned.is_empty() {
            return Ok(());
        }
        let _turn = self.recalling.lock();
        concerned.iter().try_for_each(|(member, holder)| self.recall_from(*member, holder, concern))
    }

    fn recall_from(&self, member: MemberId, holder: &Holder, concern: &AccessSet) -> Result<()> {
        let has = |now: &Holder| (now.session, now.began) == (holder.session, holder.began);
        let held = || self.replica.held.by(member).filter(has);
        if held().is_none() {
            return Ok(());
        }
        self.mark_recall(member, concern)?;
        let (mut seen, mut heard) = (None, Instant::now());
        while let Some(holder) = held() {
            let applied = self.replica.applied();
            let mark = self.replica.state().fetch(Table::Sys, &keys::sys(&recall_key(member)))?;
            let now = Some((holder.round, mark));
            if now != seen {
                (seen, heard) = (now, Instant::now());
            }
            if heard.elapsed() >= SILENCE {
                tracing::warn!(
                    "member {member} had a part of a zone to itself and does not answer: it is taken from it"
                );
                let (key, expect) = (holder_key(member), Some(holder.encode()?));
                match self.propose(&Command::CompareSys { key, expect, value: None }) {
                    Ok(_) | Err(Error::Conflict) => continue,
                    Err(error) => return Err(error),
                }
            }
            self.check()?;
            self.replica.wait_change(applied, LOOK);
        }
        Ok(())
    }

    /// Changes the setting that a member looks at that has something to itself, and who waits for that: it says what is
    /// wanted, and is never twice the same.
    pub fn mark_recall(&self, member: MemberId, concern: &AccessSet) -> Result<()> {
        let wanted = match concern {
            AccessSet::Inodes(inodes) => inodes.first().map_or(0, |ino| ino.0),
            AccessSet::Everything => 0,
        };
        let once = [self.replica.me().0, steady_now().as_nanos() as u64];
        let mark = [wanted].into_iter().chain(once).flat_map(u64::to_be_bytes).collect();
        self.propose(&Command::SetSys { key: recall_key(member), value: Some(mark) }).map(drop)
    }

    /// Makes content safe that commands are about to refer to: once others know of it, it must not be lost with
    /// this node's power or disk.
    pub fn keep_content<'a>(&self, commands: impl Iterator<Item = &'a Command>) -> Result<()> {
        let spans: Vec<Span> = commands.flat_map(Command::pieces).map(Span::from).collect();
        if spans.is_empty() {
            return Ok(());
        }
        let copying = self.copies.begin(spans);
        self.content.sync()?;
        copying()
    }

    /// Proposes, and waits for the answer; while the zone is paused, for that to end first.
    pub fn propose(&self, command: &Command) -> Result<Outcome> {
        self.propose_after(command, false)
    }

    /// As [`ProposalQueue::propose`]; `paused` says that the command has waited for a pause already.
    fn propose_after(&self, command: &Command, paused: bool) -> Result<Outcome> {
        self.check_version(command)?;
        let (mut waited, mut concern, mut is_first) = (paused, AccessSet::of(command), true);
        loop {
            if is_reserved(command) {
                self.recall(&concern)?;
            }
            if !command.passes_pause() && self.replica.paused()?.is_some() {
                if command.is_upkeep() {
                    return Err(Error::Unavailable("a directory of the zone is being shared".into()));
                }
                self.await_resumption()?;
                waited = true;
            }
            if waited && below_detached(&self.replica.state(), &command.inodes())? {
                // Its directory has become a zone meanwhile: whoever came by a path finds that there.
                return Err(Error::Stale);
            }
            match self.ask(command) {
                Err(Error::Paused) if !waited => waited = true,
                // It is about more than it names: what has that name, or had.
                Err(Error::Paused) => concern = AccessSet::Everything,
                Err(Error::NotEmpty) if is_first && self.replica.held.is_by_others(self.replica.me()) => {
                    (is_first, concern) = (false, AccessSet::Everything);
                }
                other => return other,
            }
        }
    }

    fn check_version(&self, command: &Command) -> Result<()> {
        if command.version() > self.replica.commands() {
            tracing::debug!("a command of version {} has to wait until all members know it", command.version());
            return Err(Error::NotSupported);
        }
        Ok(())
    }

    /// Waits until the zone is not paused any more, or nobody seems to look after the pause.
    pub fn await_resumption(&self) -> Result<()> {
        let most = Instant::now() + MOST_PAUSE;
        let (mut seen, mut until) = (None, Instant::now() + self.patience.get());
        loop {
            let applied = self.replica.applied();
            let mark = self.replica.paused()?;
            if mark.is_none() {
                return Ok(());
            }
            if mark != seen {
                (seen, until) = (mark, Instant::now() + self.patience.get());
            }
            self.check()?;
            if Instant::now() >= until.min(most) {
                return Err(Error::Io("a directory of the zone is being shared, which takes too long".into()));
            }
            self.replica.wait_change(applied, LOOK);
        }
    }

    fn check(&self) -> Result<()> {
        match self.closed.load(Ordering::Acquire) {
            true => Err(Error::Unavailable("the zone is closed".into())),
            // The others may take it, but nobody here would hear of that.
            false if self.replica.room.is_short() => Err(Error::NoSpace),
            false => Ok(()),
        }
    }

    fn ask(&self, command: &Command) -> Result<Outcome> {
        let handed = self.hand_in(&[command], self.patience())?;
        handed.first().map_or_else(|| Err(unclear("it was not handed in")), |handed| self.answer_of(handed))
    }

    /// Hands commands in that are applied together, in this order.
    fn hand_in(&self, commands: &[&Command], patience: Duration) -> Result<SmallVec<[Handed; 2]>> {
        self.check()?;
        let payloads: SmallVec<[Bytes; 2]> =
            commands.iter().map(|command| Ok(command.encode()?.into())).collect::<Result<_>>()?;
        let until = Instant::now() + patience;
        let handed = commands.iter().map(|_| {
            let (seq, answer) = self.replica.pending.add();
            Handed { seq, answer, until }
        });
        let handed: SmallVec<[Handed; 2]> = handed.collect();
        let commands = handed.iter().map(|handed| handed.seq).zip(payloads).collect();
        self.proposer.send(Queued { commands, until })?;
        Ok(handed)
    }

    fn answer_of(&self, handed: &Handed) -> Result<Outcome> {
        loop {
            // The proposer answers where the time is over; this is only its backstop.
            if let Some(outcome) = handed.answer.wait(self.patience.get() + BACKSTOP) {
                return outcome;
            }
            if Instant::now() >= handed.until {
                self.replica.pending.answer(handed.seq, Err(unclear("nobody has answered")));
            }
        }
    }
}

impl Sink for ProposalQueue {
    fn propose_all(&self, commands: &[Command]) -> Vec<Result<Outcome>> {
        if let Err(error) = self.keep_content(commands.iter()) {
            return commands.iter().map(|_| Err(error.clone())).collect();
        }
        // Handed in together, so that they share an entry.
        let handed: Vec<_> = commands.iter().map(|command| self.hand_in(&[command], self.patience())).collect();
        let answer = |handed: SmallVec<[Handed; 2]>| handed.first().map(|handed| self.answer_of(handed));
        let answers =
            handed.into_iter().map(|handed| answer(handed?).unwrap_or_else(|| Err(unclear("it was not handed in"))));
        let answers = commands.iter().zip(answers).map(|(command, answer)| match answer {
            Err(Error::Paused) => self.propose_after(command, true),
            other => other,
        });
        answers.collect()
    }

    fn propose_in_order(&self, first: &Command, then: &Command) -> [Result<Outcome>; 2] {
        if let Err(error) = self.keep_content([first, then].into_iter()) {
            return [Err(error), self.propose(then)];
        }
        let ready = || {
            self.check_version(then)?;
            self.replica.paused()
        };
        if !matches!(ready(), Ok(None)) {
            return [self.propose(first), self.propose(then)];
        }
        let handed = match self.hand_in(&[first, then], self.patience()) {
            Ok(handed) => handed,
            Err(error) => return [Err(error.clone()), Err(error)],
        };
        let mut answers = handed.iter().map(|handed| self.answer_of(handed));
        [first, then].map(|command| match answers.next() {
            Some(Err(Error::Paused)) => self.propose_after(command, true),
            answer => answer.unwrap_or_else(|| Err(unclear("it was not handed in"))),
        })
    }

    fn version(&self) -> u8 {
        self.replica.commands()
    }

    fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        self.replica.state().inode(ino)
    }

    fn lost(&self, ino: Ino) {
        self.replica.listener().lost(ino);
    }
}

/// The answer where it is not known whether a change was made.
pub(crate) fn unclear(why: &str) -> Error {
    Error::NoMajority(format!(
        "no majority of the zone's members has taken the change in time ({why}); it may still be made"
    ))
}
