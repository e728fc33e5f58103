//! [`Delegate`]: what a node has to itself of a zone as long as nobody else uses it: directories and files, or everything.
//! Programs of that node are answered at once; the other members take their changes behind them, many at a time and in
//! the same order.
//!
//! - The zone's state says who has what ([`Holder`]). All members refuse what others would change of it. Who wants to
//!   change or read it elsewhere asks for it first (`ProposalQueue::recall`), and gets it once all is applied that the holder has
//!   answered.
//! - Files that the holder makes are its own by their numbers, so a new tree is. A file that was there before may have names
//!   anywhere, and is only its own by itself, or with everything.
//! - The holder answers only as long as a pledge (`raft/pledges.rs`) says that nothing is committed that its log does
//!   not have, and nothing waits there by which it loses what it has: so it can't without knowing. Whoever takes that from
//!   a holder that gives no answer has to wait for the end of the pledge.
//! - Each entry with its changes begins with the condition that it is the holder still.
//! - What it has answered outlives its process in a [`Journal`], unless another member takes what it had before it is
//!   back. Those who sync wait until the others have it, and who later syncs a file that has lost changes is told.

mod journal;
mod speculative;
mod table;
mod worker;

use std::collections::HashMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_kernel::command::Interest;
use nexus_kernel::locks::LockSignal;
use nexus_kernel::machine::Applied;
use nexus_kernel::model::{self, Dentry, Inode, keys};
use nexus_kernel::{Command, Error, Ino, MetaRead, Name, Outcome, Result, Table, machine};
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::proposal::queue::{ProposalQueue, unclear};
use super::state::replica::Replica;
use super::write_behind::Sink;
use journal::{Journal, Kept};
use speculative::SpeculativeState;
use table::{ends_delegation, is_draftable};

pub use table::{
    AccessSet, DelegationScope, DelegationTable, Holder, SINCE, holder_key, is_condition, is_reserved, recall_key,
};

/// Changes, bytes of them, and bytes of content that wait to be proposed at the most; who comes then waits for room.
const MOST_COMMANDS: usize = 1024;
const MOST_BYTES: usize = 512 << 10;
const MOST_CONTENT: u64 = 16 << 20;
/// Changes of this node from which on it asks for what they are about.
const ENOUGH: u32 = 16;
/// Inodes of which it is counted how often they were changed.
const MOST_COUNTED: usize = 4096;

/// Who answers the changes of this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Mode {
    /// All members together.
    #[default]
    All,
    /// That is about to change; they wait.
    Turning,
    /// This member, of what it has to itself.
    Alone,
}

/// Has changes answered: by this member, or by all.
pub struct Delegate {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

struct Shared {
    desk: Arc<ProposalQueue>,
    replica: Arc<Replica>,
    /// Whether this node may have zones to itself.
    allowed: Arc<AtomicBool>,
    draft: SpeculativeState,
    state: Mutex<State>,
    /// The state has changed.
    moved: Condvar,
    /// For the thread: there is something to do.
    bell: Arc<LockSignal>,
    /// Where answered commands are kept.
    folder: Option<PathBuf>,
    /// Inode numbers that are this member's to give.
    inos: Arc<Mutex<Range<u64>>>,
    /// Whether the mode is [`Mode::Alone`], readable without the lock.
    is_alone: AtomicBool,
    /// What an earlier process has answered is not done yet.
    is_restoring: AtomicBool,
}

#[derive(Default)]
struct State {
    mode: Mode,
    /// Changes that are on their way to all members.
    agreeing: usize,
    /// What this member has to itself.
    cover: DelegationScope,
    /// How many changes all had to answer since it was last asked for more, and how many of each inode.
    made: u32,
    recent: HashMap<Ino, u32>,
    /// More is to be asked for: whoever comes waits, or the thread might never get its turn.
    wants: bool,
    /// Answered and not proposed yet.
    queue: Vec<Command>,
    /// Bytes of that, and of the content that it brings.
    bytes: usize,
    content: u64,
    /// Who waits until the others have it.
    waiting: usize,
    /// How many were answered, and of how many it is known what became of them.
    drafted: u64,
    settled: u64,
    /// Why nothing can be proposed now.
    stuck: Option<Error>,
    /// The zone is to be given back.
    leaves: bool,
    /// The round of changes that are answered now; none before the zone was this member's for the first time.
    round: u64,
    journal: Option<Journal>,
    times: worker::Times,
    stopping: bool,
    stopped: bool,
}

impl State {
    fn is_full(&self) -> bool {
        self.queue.len() >= MOST_COMMANDS || self.bytes >= MOST_BYTES || self.content >= MOST_CONTENT
    }
}

/// The inode that a command makes.
fn created(command: &Command) -> Option<Ino> {
    match command {
        Command::Create { ino, .. } | Command::CreateUnnamed { ino, .. } => Some(*ino),
        _ => None,
    }
}

/// What to do with commands.
enum Step {
    /// All members answer them.
    Agree,
    /// The same, once they have all that this one has answered.
    AgreeBehind,
    /// This member answers them.
    Speculate,
    /// All members answer them, and nothing else changes meanwhile.
    AgreeAlone,
    /// It has to be found out whether this member may answer.
    Renew,
    /// Something has to change first.
    Wait,
    /// They fail.
    Fail(Error),
}

impl Delegate {
    /// Of a zone that this node has to itself at times, where `allowed` says so. What it has answered is kept in
    /// `folder`, if there is one; what an earlier process has left there is done first.
    pub fn start(
        desk: Arc<ProposalQueue>,
        replica: Arc<Replica>,
        allowed: Arc<AtomicBool>,
        folder: Option<PathBuf>,
        inos: Arc<Mutex<Range<u64>>>,
    ) -> Result<Delegate> {
        let left = folder.as_deref().map(Journal::left_in).transpose()?.unwrap_or_default();
        let shared = Shared {
            desk,
            bell: replica.held.changed.clone(),
            replica,
            allowed,
            draft: SpeculativeState::default(),
            state: Mutex::default(),
            moved: Condvar::new(),
            folder,
            inos,
            is_alone: AtomicBool::new(false),
            is_restoring: AtomicBool::new(!left.is_empty()),
        };
        let delegate = Delegate { shared: Arc::new(shared), thread: Mutex::new(None) };
        if !left.is_empty() {
            delegate.shared.turn(&mut delegate.shared.state.lock(), Mode::Turning);
            delegate.wake(left);
            if delegate.thread.lock().is_none() {
                return Err(Error::Unavailable(
                    "nobody can do what this node had answered: it has too many threads".into(),
                ));
            }
        }
        Ok(delegate)
    }

    /// Waits until what an earlier process had answered is done, or will never be.
    pub fn await_restored(&self, until: Instant) -> Result<()> {
        if !self.shared.is_restoring.load(Ordering::Acquire) {
            return Ok(());
        }
        let mut state = self.shared.state.lock();
        while self.shared.is_restoring.load(Ordering::Acquire) {
            if self.shared.moved.wait_until(&mut state, until).timed_out() {
                return Err(unclear("earlier changes are not taken yet"));
            }
        }
        Ok(())
    }

    /// Whether it is certain that nobody else has changed anything of interest that this member does not know.
    pub fn knows(&self, interest: Interest<'_>) -> bool {
        let shared = &self.shared;
        if !shared.is_alone.load(Ordering::Acquire) {
            return false;
        }
        let has = match (interest, &shared.state.lock().cover) {
            (Interest::Anything, cover) => cover.everything,
            (Interest::Name(ino, _) | Interest::Inode(ino), cover) => cover.has(ino),
        };
        has && shared.is_alone.load(Ordering::Acquire) && shared.desk.proposer().vantage().is_holder()
    }

    /// Has a command answered.
    pub fn propose(&self, command: &Command) -> Result<Outcome> {
        if !is_reserved(command) {
            if !command.passes_pause() {
                // It goes by what was read, which others may not have yet.
                self.flush()?;
            }
            return self.shared.desk.agree(command);
        }
        let answers = self.answer(&[command], || vec![self.shared.desk.agree(command)]);
        answers.into_iter().next().unwrap_or_else(|| Err(unclear("there was no answer")))
    }

    /// Has commands answered one after the other; by `agree`, where it is not this member that does.
    fn answer(&self, commands: &[&Command], agree: impl FnOnce() -> Vec<Result<Outcome>>) -> Vec<Result<Outcome>> {
        let shared = &self.shared;
        let until = Instant::now() + shared.desk.patience();
        let fail = |error: Error| commands.iter().map(|_| Err(error.clone())).collect();
        let (mut state, mut behind) = (shared.state.lock(), None);
        loop {
            match shared.step(&mut state, commands) {
                step @ (Step::Agree | Step::AgreeBehind) => {
                    if matches!(step, Step::AgreeBehind) && state.settled < *behind.get_or_insert(state.drafted) {
                        match shared.settle(state, until) {
                            Ok(settled) => state = settled,
                            Err(error) => return fail(error),
                        }
                        // Whatever was the case may not be any more.
                        continue;
                    }
                    state.agreeing += 1;
                    let is_due = shared.count(&mut state, commands);
                    drop(state);
                    if is_due {
                        self.wake(Vec::new());
                    }
                    let answers = agree();
                    shared.state.lock().agreeing -= 1;
                    shared.moved.notify_all();
                    return answers;
                }
                Step::Speculate => {
                    let drafted = commands.iter().map(|command| shared.draft(&mut state, command));
                    // One that is about more than it names is alone: see `propose_all`.
                    match drafted.collect::<Option<Vec<_>>>() {
                        Some(answers) => return answers,
                        // Its numbers for new files are used up.
                        None if state.times.may_ask()
                            && commands.iter().any(|command| shared.is_new(&state, command)) =>
                        {
                            state.wants = true;
                            shared.bell.ring();
                        }
                        None => {
                            shared.count(&mut state, commands);
                            return shared.agree_alone(state, until, agree).unwrap_or_else(fail);
                        }
                    }
                }
                Step::AgreeAlone => {
                    shared.count(&mut state, commands);
                    return shared.agree_alone(state, until, agree).unwrap_or_else(fail);
                }
                Step::Renew => {
                    if MutexGuard::unlocked(&mut state, || shared.renew(until)).is_err() {
                        return fail(unclear("no member leads it"));
                    }
                }
                Step::Wait => {
                    if shared.moved.wait_until(&mut state, until).timed_out() {
                        return fail(unclear("earlier changes are not taken yet"));
                    }
                }
                Step::Fail(error) => return fail(error),
            }
        }
    }

    /// Has the thread look what is to be done; begins it with the first call, and with what is `left` to do.
    fn wake(&self, left: Vec<Kept>) {
        let mut thread = self.thread.lock();
        if thread.is_none() && !self.shared.state.lock().stopping {
            let shared = self.shared.clone();
            let spawned = std::thread::Builder::new().name("nexus-delegate".into()).spawn(move || shared.run(&left));
            *thread = spawned.map_err(|error| tracing::warn!("no zone can be this node's alone: {error}")).ok();
        }
        self.shared.bell.ring();
    }

    /// Waits until the others have all that was answered until now.
    pub fn flush(&self) -> Result<()> {
        if self.shared.draft.is_clean() {
            return Ok(());
        }
        let state = self.shared.state.lock();
        self.shared.settle(state, Instant::now() + self.shared.desk.patience()).map(drop)
    }

    /// Gives the zone back, if that goes in time, and answers nothing by itself any more.
    pub fn stop(&self, at_most: Duration) {
        let until = Instant::now() + at_most;
        let mut thread = self.thread.lock();
        let mut state = self.shared.state.lock();
        state.stopping = true;
        self.shared.bell.ring();
        let Some(thread) = thread.take() else { return };
        while !state.stopped {
            if self.shared.moved.wait_until(&mut state, until).timed_out() {
                // It ends with what it waits for.
                return;
            }
        }
        drop(state);
        if thread.join().is_err() {
            tracing::error!("the thread that has a zone for this node has panicked");
        }
    }

    /// Runs `read` on the zone's state as this node's programs see it.
    pub fn read(&self, read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()> {
        self.shared.read(read)
    }

    /// An inode as this node's programs see it.
    pub fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        match self.shared.draft.get(Table::Inode, &keys::ino(ino)) {
            Some(change) => change.map(|bytes: Bytes| model::decode("inode", &bytes)).transpose(),
            None => self.shared.replica.state().inode(ino),
        }
    }

    /// An entry of a directory, with its position, as this node's programs see it.
    pub fn lookup(&self, parent: Ino, name: Name<'_>) -> Result<Option<(u64, Dentry)>> {
        if self.shared.draft.is_clean() {
            return self.shared.replica.state().lookup(parent, name);
        }
        let mut found = None;
        self.read(&mut |state| {
            found = match (state.zone_info()?, state.inode(parent)?) {
                (Some(info), Some(inode)) => {
                    machine::find_dentry_in(state, info.hash_seed, (parent, &inode), name.as_bytes())?
                }
                _ => None,
            };
            Ok(())
        })?;
        Ok(found)
    }
}

impl Drop for Delegate {
    fn drop(&mut self) {
        self.shared.state.lock().stopping = true;
        self.shared.bell.ring();
    }
}

impl Sink for Delegate {
    fn propose_all(&self, commands: &[Command]) -> Vec<Result<Outcome>> {
        let is_own = |command: &Command| {
            let state = self.shared.state.lock();
            state.mode == Mode::Alone && command.inodes().iter().all(|ino| state.cover.has(*ino))
        };
        // Those that all have to answer share an entry.
        let own: Vec<bool> = commands.iter().map(is_own).collect();
        let others = commands.iter().zip(&own).filter(|(_, own)| !**own).map(|(command, _)| command);
        let others: Vec<Command> = others.cloned().collect();
        let all: Vec<&Command> = others.iter().collect();
        let agreed =
            if all.is_empty() { Vec::new() } else { self.answer(&all, || self.shared.desk.propose_all(&others)) };
        let mut agreed = agreed.into_iter();
        let answers = commands.iter().zip(own).map(|(command, own)| match own {
            true => self.propose(command),
            false => agreed.next().unwrap_or_else(|| Err(unclear("there was no answer"))),
        });
        answers.collect()
    }

    fn propose_in_order(&self, first: &Command, then: &Command) -> [Result<Outcome>; 2] {
        let answers = self.answer(&[first, then], || self.shared.desk.propose_in_order(first, then).into());
        answers.try_into().unwrap_or_else(|_| [(); 2].map(|()| Err(unclear("there was no answer"))))
    }

    fn version(&self) -> u8 {
        self.shared.desk.version()
    }

    fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        Delegate::inode(self, ino)
    }

    fn lost(&self, ino: Ino) {
        self.shared.desk.lost(ino);
    }
}

impl Shared {
    fn step(&self, state: &mut State, commands: &[&Command]) -> Step {
        match state.mode {
            Mode::All => return Step::Agree,
            Mode::Turning => return Step::Wait,
            Mode::Alone if state.leaves || state.wants => return Step::Wait,
            Mode::Alone => {}
        }
        if commands.iter().any(|command| !is_draftable(command) && ends_delegation(command)) {
            state.leaves = true;
            self.bell.ring();
            return Step::Wait;
        }
        let named = commands.iter().flat_map(|command| command.inodes());
        let (is_any, is_all) = named.fold((false, true), |(any, all), ino| {
            let has = state.cover.has(ino);
            (any || has, all && has)
        });
        if !is_any {
            return Step::AgreeBehind;
        }
        if !is_all || !commands.iter().all(|command| is_draftable(command)) {
            return Step::AgreeAlone;
        }
        match &state.stuck {
            Some(error) => Step::Fail(error.clone()),
            None if state.is_full() => Step::Wait,
            None if self.desk.proposer().vantage().is_holder() => Step::Speculate,
            None => Step::Renew,
        }
    }

    /// Whether a command makes a file of a number that others may know.
    fn is_new(&self, state: &State, command: &Command) -> bool {
        created(command).is_some_and(|ino| !state.cover.has(ino))
    }

    /// Notes what all members have to answer; whether it would be worth to have that.
    fn count(&self, state: &mut State, commands: &[&Command]) -> bool {
        if !self.allowed.load(Ordering::Relaxed) {
            return false;
        }
        if state.recent.len() >= MOST_COUNTED {
            state.recent.clear();
        }
        for command in commands.iter().filter(|command| is_draftable(command)) {
            state.made = state.made.saturating_add(1);
            command.inodes().into_iter().for_each(|ino| *state.recent.entry(ino).or_default() += 1);
        }
        state.wants = state.made >= ENOUGH && state.times.may_ask();
        state.wants
    }

    fn read(&self, read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()> {
        self.draft.read(|read| self.replica.state().read(read), read)
    }

    /// Answers a command by what this member knows; `None` if that is about more than it has to itself.
    fn draft(&self, state: &mut State, command: &Command) -> Option<Result<Outcome>> {
        let mut applied = Err(unclear("there was no answer"));
        let read = self.read(&mut |below| {
            applied = machine::apply(below, command);
            Ok(())
        });
        match read.and(applied) {
            // Whether a directory is empty, others may know better.
            Err(Error::NotEmpty) if !state.cover.everything => None,
            Err(error) => Some(Err(error)),
            Ok(applied) if applied.inodes.iter().any(|(ino, _)| !state.cover.has(*ino)) => None,
            Ok(applied) => Some(self.note(state, command, applied)),
        }
    }

    fn note(&self, state: &mut State, command: &Command, applied: Applied) -> Result<Outcome> {
        let encoded = command.encode()?;
        if let Some(journal) = &mut state.journal {
            journal.add(&encoded)?;
        }
        let outcome = applied.outcome.clone();
        self.draft.take(applied);
        let is_first = state.queue.is_empty();
        state.queue.push(command.clone());
        state.bytes += encoded.len();
        state.content += command.pieces().map(|piece| piece.len).sum::<u64>();
        state.drafted += 1;
        state.times.used(is_first);
        if is_first || state.is_full() {
            self.bell.ring();
        }
        Ok(outcome)
    }

    /// Waits until it is known what became of all that was answered until now.
    fn settle<'a>(&self, mut state: MutexGuard<'a, State>, until: Instant) -> Result<MutexGuard<'a, State>> {
        let (wanted, mut in_time) = (state.drafted, true);
        state.waiting += 1;
        self.bell.ring();
        while state.settled < wanted && in_time {
            in_time = !self.moved.wait_until(&mut state, until).timed_out();
        }
        state.waiting -= 1;
        if state.settled < wanted {
            return Err(state.stuck.clone().unwrap_or_else(|| unclear("the others do not have it yet")));
        }
        Ok(state)
    }

    /// Has all members answer while nothing else changes here, and this one has the zone still.
    fn agree_alone<T>(&self, mut state: MutexGuard<'_, State>, until: Instant, agree: impl FnOnce() -> T) -> Result<T> {
        self.turn(&mut state, Mode::Turning);
        let settled = self.settle(state, until).map(drop);
        let answers = settled.map(|()| agree());
        self.turn(&mut self.state.lock(), Mode::Alone);
        // The thread may have something to do that had to wait for this.
        self.bell.ring();
        answers
    }

    fn turn(&self, state: &mut State, mode: Mode) {
        state.mode = mode;
        self.is_alone.store(mode == Mode::Alone, Ordering::Release);
        self.moved.notify_all();
    }
}
