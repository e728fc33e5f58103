//! [`RaftZone`]: the kernel's [`Zone`] trait, implemented on a Raft group.
//!
//! A change passes through up to three stages: the write-behind buffer (file writes only), the write delegation, and
//! the proposal queue. Reads on this node see the applied state overlaid with the first two.
//!
//! This is always the shared state. Programs see it through a [`ServedZone`](super::ServedZone), which can go offline.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use nexus_kernel::model::{Dentry, Inode, Usage, ZoneInfo};
use nexus_kernel::ports::clock::SteadyTime;
use nexus_kernel::ports::content::ContentSync;
use nexus_kernel::ports::lock_sessions::LockSessions;
use nexus_kernel::ports::owners::Owners;
use nexus_kernel::ports::write_behind::WriteBehind;
use nexus_kernel::ports::zone::ZoneStats;
use nexus_kernel::{
    BlobId, Clock, Command, Error, Ino, Lsn, MetaRead, Name, Outcome, ReadSet, Result, Timestamp, Zone,
};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::consensus::{Consensus, Role};
use super::copies::{Copies, Span};
use super::delegation::{CommitOnClose, Delegate};
use super::failover::FastFailover;
use super::messages::{Links, Refusal};
use super::offline::{Route, Switch, nested_zones_error, offline_error};
use super::outage_gate::OutageGate;
use super::pause::is_detached;
use super::proposal::proposer::Proposer;
use super::proposal::queue::{ProposalQueue, no_quorum, outcome_unknown};
use super::read::barrier::{Lag, Passage, ReadBarrier};
use super::read::outage::Outage;
use super::saves::{Unfinished, is_pinned};
use super::settings::local_owner::LocalOwner;
use super::settings::{NameMap, Settings};
use super::state::checkpointer::Checkpointer;
use super::state::replica::Replica;
use super::state::settings::{ZoneIds, ZoneMode};
use super::timeout::QuorumTimeout;
use super::write_behind::{DELAY, SHUTDOWN_TIMEOUT, WriteBehindBuffer};

/// How many inode numbers a member reserves at a time.
pub(super) const INO_BLOCK: u64 = 4096;

/// Settings of a replicated zone.
#[derive(Clone, Debug)]
pub struct RaftZoneConfig {
    /// The quorum timeout: how long a change waits for a quorum before it fails.
    pub quorum_timeout: Arc<QuorumTimeout>,
    /// The timeout of a strict read barrier. Other reads use the local replica after it, if no quorum can be reached.
    pub read_timeout: Duration,
    /// How long after the last change an idle zone is checkpointed.
    pub checkpoint_idle: Duration,
    /// Whether this node may take write delegations whatever the zone's mode. All zones of a node may share the flag,
    /// and it can be changed at any time.
    pub may_be_alone: Arc<AtomicBool>,
    /// Whether the changes to an open file commit when it is closed. It overrides `may_be_alone`, and is shared likewise.
    pub commits_on_close: Arc<AtomicBool>,
}

impl Default for RaftZoneConfig {
    fn default() -> Self {
        RaftZoneConfig {
            quorum_timeout: Arc::default(),
            read_timeout: Duration::from_secs(3),
            checkpoint_idle: Duration::from_secs(10),
            may_be_alone: Arc::default(),
            commits_on_close: Arc::default(),
        }
    }
}

/// The components that a replicated zone is built from.
pub struct RaftParts {
    /// The zone's state machine on this node.
    pub replica: Arc<Replica>,
    /// The zone's Raft group.
    pub group: Arc<dyn Consensus>,
    /// The transport to the other members.
    pub links: Arc<dyn Links>,
    /// The store of the zone's file content.
    pub content: Arc<dyn ContentSync>,
    /// Replicates that content to other members.
    pub copies: Arc<dyn Copies>,
    /// The source of timestamps for commands.
    pub clock: Arc<dyn Clock>,
    /// The runtime for the zone's tasks.
    pub runtime: Handle,
    /// The directory of the intent journal. Without one, changes acknowledged under a write delegation do not survive
    /// the process until they commit.
    pub folder: Option<PathBuf>,
}

/// A replicated zone.
pub struct RaftZone {
    shared: Arc<Shared>,
    pub(crate) proposals: Arc<ProposalQueue>,
    delegate: Arc<Delegate>,
    pub(super) route: Arc<Route>,
    pub(super) behind: Arc<WriteBehindBuffer>,
    pub(super) on_close: CommitOnClose,
    pub(crate) unfinished: Unfinished,
    names: Arc<NameMap>,
    local_owner: LocalOwner,
    pub(crate) gate: Arc<OutageGate>,
    /// The user and group that run this node.
    user: (u32, u32),
    clock: Arc<dyn Clock>,
    time: SteadyTime,
    outage: Outage,
    lag: Lag,
    /// Inode numbers that this member has reserved and not yet used.
    inos: Arc<Mutex<Range<u64>>>,
    config: RaftZoneConfig,
    locks: OnceLock<Arc<dyn LockSessions>>,
    checkpointer: Checkpointer,
}

struct Shared {
    replica: Arc<Replica>,
    group: Arc<dyn Consensus>,
    closed: AtomicBool,
}

impl RaftZone {
    /// Assembles a zone and starts its tasks.
    pub fn new(parts: RaftParts, config: RaftZoneConfig) -> Result<RaftZone> {
        let RaftParts { replica, group, links, content, copies, clock, runtime, folder } = parts;
        let local_owner = LocalOwner::load(folder.as_deref())?;
        let proposer = Proposer::start(replica.clone(), group.clone(), links, runtime);
        let shared = Arc::new(Shared { replica, group, closed: AtomicBool::new(false) });
        let proposals = Arc::new(ProposalQueue::new(
            shared.replica.clone(),
            proposer,
            content,
            copies,
            config.quorum_timeout.clone(),
        ));
        let unfinished = Unfinished::new(folder.as_ref().map(|folder| folder.join("saves")));
        shared.replica.marks.wake.get_or_init(|| unfinished.wake.clone());
        let inos = Arc::new(Mutex::new(0..0));
        let (replica, allowed) = (shared.replica.clone(), config.may_be_alone.clone());
        let delegate = Arc::new(Delegate::start(
            proposals.clone(),
            replica,
            allowed,
            config.commits_on_close.clone(),
            folder,
            inos.clone(),
        )?);
        let route = Arc::new(Route::new(delegate.clone()));
        let behind = Arc::new(WriteBehindBuffer::new(route.clone(), DELAY).keeping_in(unfinished.undecided.clone()));
        let checkpointer = Checkpointer::start(&shared.replica, config.checkpoint_idle, proposals.proposer().runtime());
        let outage = Outage::default();
        let gate = Arc::new(OutageGate {
            timeout: config.quorum_timeout.clone(),
            replica: shared.replica.clone(),
            group: shared.group.clone(),
            proposals: proposals.clone(),
            outage: outage.clone(),
        });
        Ok(RaftZone {
            names: Arc::new(NameMap::new(shared.replica.clone(), proposals.clone())),
            user: (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw()),
            on_close: CommitOnClose { buffer: behind.clone(), delegate: delegate.clone(), gate: gate.clone() },
            local_owner,
            gate,
            unfinished,
            shared,
            proposals,
            delegate,
            route,
            behind,
            clock,
            time: SteadyTime::default(),
            outage,
            lag: Lag::default(),
            inos,
            config,
            locks: OnceLock::new(),
            checkpointer,
        })
    }

    /// Sets the lock sessions that own this zone's file locks. Only the first call has an effect.
    pub(crate) fn set_lock_sessions(&self, sessions: Arc<dyn LockSessions>) {
        let _ = self.locks.set(sessions);
    }

    /// The settings that all members follow.
    pub fn settings(&self) -> Settings<'_> {
        Settings {
            replica: self.replica(),
            proposals: &self.proposals,
            delegate: &self.delegate,
            names: &self.names,
            local_owner: &self.local_owner,
        }
    }

    /// Takes this member offline, and back online.
    pub fn switch(&self) -> Switch<'_> {
        Switch { replica: self.replica(), group: self.group(), proposals: &self.proposals, route: &self.route }
    }

    /// Releases the write delegation of an earlier process, once that process's changes are committed.
    pub(crate) fn release_inherited_delegation(&self) -> Result<()> {
        self.delegate.await_restored(Instant::now() + self.config.read_timeout)?;
        self.delegate.release_inherited()
    }

    /// Keeps the acknowledged changes that are still in the intent journal. For a member that can never commit them,
    /// after [`RaftZone::stop_waiting`].
    pub(crate) fn reject_uncommitted(&self) -> Result<()> {
        self.delegate.reject_journal()
    }

    /// The zone's Raft group.
    pub fn group(&self) -> &Arc<dyn Consensus> {
        &self.shared.group
    }

    /// The zone's fast failover logic.
    pub(crate) fn failover(&self) -> &FastFailover {
        self.proposals.proposer().failover()
    }

    /// Whether a file whose changes were rejected is still open. Only this process knows that its handle must fail.
    pub fn has_rejected_writers(&self) -> bool {
        self.on_close.has_rejected_writers()
    }

    /// The zone's state machine on this node.
    pub fn replica(&self) -> &Arc<Replica> {
        &self.shared.replica
    }

    /// Returns one past the last applied index, and the `crate::digest::digest` of the state at that point.
    pub fn digest(&self) -> Result<(u64, u128)> {
        loop {
            let before = self.replica().applied();
            let mut digest = 0;
            self.replica().state().read(&mut |state| {
                digest = crate::digest::digest(state)?;
                Ok(())
            })?;
            if self.replica().applied() == before {
                return Ok((before, digest));
            }
        }
    }

    /// Prepares for shutdown: briefly tries to commit buffered changes, then rejects new ones and fails those still
    /// waiting.
    pub(crate) fn stop_waiting(&self) {
        self.behind.flush_within(SHUTDOWN_TIMEOUT);
        self.delegate.stop(SHUTDOWN_TIMEOUT);
        self.proposals.close();
        self.replica().pending.fail_all(&Error::Unavailable("this node is shutting down".into()));
    }

    /// The bytes of the writes that this node has acknowledged and not yet committed.
    pub fn buffered_bytes(&self) -> u64 {
        self.behind.bytes()
    }

    /// About how much content this member can replicate in a second.
    pub fn batch_bytes(&self) -> u64 {
        self.proposals.copies().batch_bytes()
    }

    /// Whether [`RaftZone::stop_waiting`] or [`RaftZone::close`] has been called.
    pub(crate) fn is_closing(&self) -> bool {
        self.proposals.is_closed()
    }

    /// Shuts the zone down cleanly on this node. The other members carry on.
    pub(crate) fn close(&self) -> Result<()> {
        if self.shared.closed.swap(true, Ordering::AcqRel) {
            return Ok(());
        }
        self.behind.flush_within(SHUTDOWN_TIMEOUT);
        self.delegate.stop(SHUTDOWN_TIMEOUT);
        self.proposals.close();
        self.proposals.proposer().stop();
        self.replica().pending.fail_all(&Error::Unavailable("the zone is closed".into()));
        self.behind.stop();
        self.replica().room.close();
        self.proposals.proposer().runtime().block_on(self.shared.group.shut_down());
        self.replica().close();
        self.checkpointer.stop();
        if let Err(error) = self.store_late_marks() {
            tracing::warn!("after the next mount, saves over the latest late text keep no copy: {error}");
        }
        self.replica().pending.fail_all(&Error::Unavailable("the zone is closed".into()));
        self.replica().checkpoint()
    }
}

impl Drop for RaftZone {
    fn drop(&mut self) {
        self.proposals.close();
        self.proposals.proposer().stop();
        self.replica().pending.fail_all(&Error::Unavailable("the zone is closed".into()));
        self.replica().room.close();
        self.replica().close();
        self.checkpointer.stop();
    }
}

impl RaftZone {
    fn barrier(&self) -> ReadBarrier<'_> {
        ReadBarrier {
            replica: self.replica(),
            group: &**self.group(),
            proposals: &self.proposals,
            delegate: &self.delegate,
            outage: &self.outage,
            lag: &self.lag,
            timeout: self.config.read_timeout,
        }
    }

    /// Whether changes fail without waiting while the quorum is out of reach.
    pub fn fails_in_outage(&self) -> bool {
        self.config.quorum_timeout.fails_in_outage()
    }

    /// Runs the close-to-open barrier.
    pub(super) fn try_barrier(&self, interest: ReadSet<'_>) -> Result<Passage> {
        if self.replica().disconnection.is_set() || self.barrier().is_in_outage() {
            return Ok(Passage::Skipped);
        }
        if self.delegate.knows(interest) {
            return Ok(Passage::NotNeeded);
        }
        self.barrier().close_to_open(interest)
    }

    /// Whether reads have waited for entries that this member has still not applied.
    pub fn is_behind(&self) -> bool {
        self.barrier().is_behind()
    }

    /// Waits until every change acknowledged under a write delegation is committed.
    pub(crate) fn flush(&self) -> Result<()> {
        self.delegate.flush()
    }
}

impl RaftZone {
    /// Calls `propose` if this member's disk has room for `command`.
    pub(super) fn propose_with_room(
        &self,
        command: &Command,
        propose: &dyn Fn() -> Result<Outcome>,
    ) -> Result<Outcome> {
        if self.replica().has_speculated_too_far(command) {
            self.delegate.flush()?;
        }
        match self.replica().admit(command) {
            Err(Error::NoSpace) => crate::replica::delete_without_history(self, command, propose),
            admitted => admitted.and_then(|()| propose()),
        }
    }

    /// Proposes a command through `next`, in order with the buffered writes.
    pub(super) fn propose_after_writes(
        &self,
        command: &Command,
        next: impl FnOnce() -> Result<Outcome>,
    ) -> Result<Outcome> {
        if matches!(command, Command::MountZone { .. } | Command::MountFilled { .. })
            && self.replica().settings().mode == ZoneMode::Eventual
        {
            return Err(nested_zones_error());
        }
        // A file's buffered writes precede any other change to it. If they fail, the error goes to their writers.
        if matches!(command, Command::History(op) if op.reads_files()) {
            let _ = self.behind.flush_all();
        }
        let together = match command {
            Command::SetAttr { ino, change, .. } if change.size.is_none() => self.behind.settle_with(*ino, command),
            _ => None,
        };
        let mut outcome = match together {
            Some(result) => result?,
            None => {
                if !command.is_maintenance() {
                    command.inodes().into_iter().for_each(|ino| drop(self.behind.settle(ino)));
                }
                next()?
            }
        };
        if let Some((ino, inode)) = outcome.inode {
            outcome.inode = self.behind.inode(ino, || Ok(Some(inode)))?.map(|inode| (ino, inode));
        }
        Ok(outcome)
    }
}

impl Zone for RaftZone {
    fn propose(&self, command: &Command) -> Result<Outcome> {
        if let Command::DropBlob { blob } = command
            && (self.replica().dropped_blobs.is_suspended() || is_pinned(self, *blob)?)
        {
            // The collector takes this for a blob that is still in use.
            return Err(Error::Conflict);
        }
        let next = || self.delegate.propose(command);
        // Offline, the buffered writes belong to the local branch.
        let propose = || if self.route.is_offline() { next() } else { self.propose_after_writes(command, next) };
        self.propose_with_room(command, &propose)
    }

    fn read(&self, read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()> {
        self.delegate.read(read)
    }

    fn read_buffered(&self, read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()> {
        self.behind.read(|read| self.delegate.read(read), read)
    }

    fn read_committed(&self, read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()> {
        self.replica().state().read(read)
    }

    fn read_fixed(&self, read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()> {
        // A replica that cannot flush can still be read.
        let _ = self.replica().checkpoint();
        self.replica().state().read_fixed(read)
    }

    fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        self.behind.inode(ino, || self.delegate.inode(ino))
    }

    fn lookup(&self, parent: Ino, name: Name<'_>) -> Result<Option<(u64, Dentry)>> {
        self.delegate.lookup(parent, name)
    }

    fn sync(&self) -> Result<()> {
        // Anything committed is already durable on a quorum, and its content was synced first.
        if !self.route.is_offline() {
            self.behind.flush_all()?;
        }
        self.delegate.flush()
    }

    fn sync_file(&self, ino: Ino) -> Result<()> {
        self.behind.settle(ino)?;
        self.delegate.flush()
    }

    fn owners(&self) -> Result<Option<Owners>> {
        Ok(self.local_owner.apply(match self.replica().settings().ids {
            ZoneIds::Numeric => None,
            ZoneIds::Own => Some(Owners::Sole { uid: self.user.0, gid: self.user.1 }),
            ZoneIds::Names => Some(Owners::Mapped(self.names.clone())),
        }))
    }

    fn write_behind(&self) -> Option<&dyn WriteBehind> {
        Some(&self.on_close)
    }

    fn gc_barrier(&self) -> Result<()> {
        Ok(())
    }

    fn try_read_barrier(&self, interest: ReadSet<'_>) -> Result<bool> {
        Ok(self.try_barrier(interest)? != Passage::NotNeeded)
    }

    fn is_renaming(&self, name: Option<(Ino, &[u8])>) -> bool {
        if self.group().tail().renames(self.replica().applied(), name) {
            return true;
        }
        // A distant voter that is denied its lease cannot tell from its log, and so runs the barrier.
        let me = self.replica().me();
        self.proposals.proposer().lease().is_denied()
            && self.group().status().membership.voters.iter().any(|voters| voters.contains(&me))
    }

    fn is_paused(&self) -> Result<bool> {
        Ok(self.replica().paused()?.is_some())
    }

    fn await_resumption(&self, ino: Ino) -> Result<()> {
        self.proposals.await_resumption()?;
        // Check in this order: an inode that has moved to the new zone is soon unlinked here.
        let has_gone =
            is_detached(&self.replica().state(), &[ino])? || self.inode(ino)?.is_none_or(|inode| inode.nlink == 0);
        if has_gone { Err(Error::Stale) } else { Ok(()) }
    }

    fn read_barrier(&self, interest: ReadSet<'_>) -> Result<()> {
        if self.delegate.knows(interest) {
            return Ok(());
        }
        self.barrier().strict(interest)
    }

    fn confirm_quorum(&self) -> Result<()> {
        if self.route.is_offline() {
            return Err(offline_error());
        }
        let confirmed = self.proposals.proposer().read_index(Instant::now() + self.config.read_timeout);
        confirmed.map(drop).map_err(|_| no_quorum())
    }

    fn is_leader(&self) -> bool {
        self.group().status().role == Role::Leader
    }

    fn is_replicated(&self) -> bool {
        true
    }

    fn keep_until_decided(&self, pin: Box<dyn Send>) {
        self.unfinished.undecided.keep(pin);
    }

    fn is_granted(&self, blob: BlobId, offset: u64, len: u64) -> bool {
        self.proposals.copies().is_disclosed(&Span { blob, offset, len })
    }

    fn locks(&self) -> Option<&dyn LockSessions> {
        self.locks.get().map(|sessions| &**sessions)
    }

    fn checkpoint(&self) -> Result<()> {
        self.replica().checkpoint()
    }

    fn release_space(&self) -> Result<()> {
        self.replica().make_room()
    }

    fn allocate_ino(&self) -> Result<Ino> {
        let mut inos = self.inos.lock();
        if inos.is_empty() {
            let is_first_block = inos.end == 0;
            let skipped = if is_first_block { crate::numbering::numbers_to_skip(self)? } else { 0 };
            let first = self.proposals.propose(&Command::ReserveInos { count: skipped + INO_BLOCK })?.count;
            if first == 0 {
                return Err(outcome_unknown("the result was lost"));
            }
            *inos = first + skipped..first + skipped + INO_BLOCK;
        }
        let ino = inos.start;
        inos.start += 1;
        if ino > Ino::MAX.0 { Err(Error::NoSpace) } else { Ok(Ino(ino)) }
    }

    fn now(&self) -> Timestamp {
        self.time.next(self.clock.now())
    }

    fn info(&self) -> ZoneInfo {
        self.replica().state().info()
    }

    fn usage(&self) -> Result<Usage> {
        Ok(self.replica().state().view.read_recursive().usage())
    }

    fn stats(&self) -> Result<ZoneStats> {
        let (state, status) = (self.replica().state(), self.group().status());
        let pending_bytes = {
            let view = state.view.read_recursive();
            view.active.bytes() + view.frozen.as_ref().map_or(0, |frozen| frozen.bytes())
        };
        let applied = self.replica().applied();
        Ok(ZoneStats {
            last: Lsn(status.last.map_or(0, |index| index + 1).max(applied)),
            durable: Lsn(applied),
            checkpoint: Lsn(self.replica().flushed_state().applied.map_or(0, |at| at.index + 1)),
            pending_bytes,
            log_bytes: 0,
            metastore_bytes: state.metastore.stats()?.stored_bytes,
        })
    }
}

/// The leader that a refusal points to, if any.
pub(super) fn next_leader(refusal: &Refusal) -> Option<super::log::entry::MemberId> {
    match refusal {
        Refusal::NotLeader(leader) => *leader,
        Refusal::Unclear(_) => None,
    }
}
