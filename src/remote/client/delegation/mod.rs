//! [`Delegation`]: lets a client that is alone in a branch answer calls by itself. It does no I/O.
//!
//! ```text
//! mod        getting and losing the delegation; reservations; failures
//! tree       the cached files and directories
//! predict    the effect of each change on the tree
//! contents   the content that the client has written or prefetched
//! prefetch   fetching small files in batches
//! calls      the calls of a file system, which wait until they can be answered locally
//! ```
//!
//! The server runs such a client's requests one at a time, in order. A *predicted* change is applied to the tree, reported
//! as done, and sent with the time and inode number that the program was told. Any other change waits for its reply,
//! which then updates the tree, and no change is predicted meanwhile. So the tree always shows what the branch will have
//! once all requests have run.
//!
//! For example, `echo a > new; mv new sub/` sends these requests:
//!
//! 1. `reserve`, which waits. It marks the branch as being changed, and returns inode numbers.
//! 2. `create`, `write` and `release`, which are predicted.
//! 3. `rename`, which waits, because rights may differ between two directories.
//! 4. `finish`, after a second without changes. It removes the mark.
//!
//! If a predicted change fails, both sides refuse all later changes. The branch thus never has a change without those
//! before it, such as the rename of a file whose content was lost.

mod calls;
mod contents;
mod predict;
mod prefetch;
mod tree;

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_kernel::fs::Attr;
use nexus_kernel::{Error, FileId, Result, Timestamp};

use super::endpoint::TOO_OLD;
use super::state::{Audience, Pending, State};
use super::writes::{BATCH_DELAY, MAX_IN_FLIGHT_BYTES, cost};
use crate::wire::{self, Operation, pb};
pub(crate) use calls::ListedDirectory;
use contents::Contents;
use prefetch::Prefetching;
use tree::{PrefetchStage, Tree, is_in_branch};

/// How long Linux may cache what the tree has. A recall takes that long.
const LINUX_TTL: Duration = Duration::from_secs(1);
/// Linux counts in ticks, and from when it gets the reply.
const TTL_MARGIN: Duration = Duration::from_millis(50);
/// The pause after a refusal.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A reservation is finished after this long without a change.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// How many inode numbers a first reservation has. Each further one in a row has twice as many.
const FIRST_RESERVED: u32 = 64;

/// The state of a client's delegation.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct DelegationStatus {
    /// Whether the client has it now.
    pub is_held: bool,
    /// Why the server has last refused it.
    pub refusal: Option<String>,
    /// Why changes were lost after they had been reported as done. The client then refuses all further ones.
    pub lost: Option<String>,
    /// How many requests calls have waited for.
    pub round_trips: u64,
    /// How many files the client has the attributes of.
    pub known_files: u64,
    /// Whether the server has yet to confirm changes that were reported as done.
    pub has_unconfirmed: bool,
}

/// What the server has said when it gave the delegation.
struct Terms {
    ruled_names: Vec<Bytes>,
    max_handles: usize,
}

struct Reservation {
    inos: VecDeque<u64>,
    bytes: u64,
    entries: u64,
    /// The server's clock at `received`, which makes it a little slow.
    clock: Timestamp,
    received: Instant,
    last_used: Instant,
    /// Whether nothing has been taken from it.
    is_fresh: bool,
}

impl Reservation {
    /// Takes away the room that a change which was not predicted may have used.
    fn charge(&mut self, change: &Operation, reply: &pb::Reply) {
        let bytes = match change {
            Operation::Write(write) => write.data.len() as u64,
            Operation::Fallocate(fallocate) => fallocate.range.map_or(0, |range| range.length),
            Operation::Copy(_) => reply.number,
            _ => 0,
        };
        let creates = matches!(change, Operation::Create(_) | Operation::Mknod(_));
        // An empty one is not worth renewing at each change.
        self.is_fresh &= bytes.min(self.bytes) == 0;
        self.bytes = self.bytes.saturating_sub(bytes);
        self.entries = self.entries.saturating_sub(creates.into());
    }
}

#[derive(Default)]
enum Phase {
    #[default]
    Idle,
    Changing(Reservation),
    /// `finish` is sent once all predicted requests have been answered.
    Draining,
}

/// Predicted writes that continue one another.
struct Batch {
    request: pb::Request,
    offset: u64,
    data: Vec<u8>,
    since: Instant,
}

#[derive(Default)]
pub(crate) struct Delegation {
    /// Identifies the client across sessions. It is empty if no delegation is wanted.
    pub client: Bytes,
    terms: Option<Terms>,
    tree: Tree,
    /// A change that is not predicted removes its file from here.
    contents: Contents,
    prefetching: Prefetching,
    /// Grows when the tree is dropped, so that the replies to earlier requests are not added to the next.
    pub epoch: u64,
    /// The `delegate` or `reserve` that is in flight.
    asking: Option<Pending>,
    retry_at: Option<Instant>,
    refusal: Option<String>,
    /// Until when Linux may use what the tree had.
    cached_until: Option<Instant>,
    /// When to answer a recall.
    return_at: Option<Instant>,

    phase: Phase,
    /// The size of the last reservation since `finish`.
    reserved: u32,
    /// The latest time that any change is known to have.
    latest: Timestamp,
    batch: Option<Batch>,
    /// What the predicted requests in flight count for.
    in_flight_bytes: usize,
    /// The number of other changes in flight.
    unpredicted: usize,
    /// Whether a change has been predicted since the server last answered `finish`.
    has_unconfirmed: bool,
    pub last_finish: Option<Pending>,
    pub failure: Option<Error>,
}

impl Delegation {
    pub(super) fn new(client: Bytes) -> Delegation {
        // Linux may have answers of the daemon before a restart.
        Delegation { client, cached_until: Some(Instant::now() + LINUX_TTL), ..Delegation::default() }
    }

    pub(super) fn is_wanted(&self) -> bool {
        !self.client.is_empty()
    }

    /// Whether the server's replies describe files as they were before changes that have been reported as done.
    pub(super) fn is_ahead(&self) -> bool {
        self.in_flight_bytes > 0 || self.batch.is_some()
    }

    /// Whether the server knows that it has all changes.
    pub(super) fn is_finished(&self) -> bool {
        matches!(self.phase, Phase::Idle) && self.asking.is_none()
    }

    /// Whether the server has confirmed every change that was reported as done.
    pub(super) fn is_confirmed(&self) -> bool {
        !self.has_unconfirmed && self.batch.is_none()
    }

    /// Whether the server has not been told yet that it has all predicted changes.
    pub(super) fn has_reservation(&self) -> bool {
        !matches!(self.phase, Phase::Idle)
    }

    /// Has `finish` sent again, because the server does not know that it has all changes.
    pub(super) fn finish_again(&mut self) {
        if matches!(self.phase, Phase::Idle) {
            self.phase = Phase::Draining;
        }
    }

    pub(super) fn check(&self) -> Result<()> {
        self.failure.clone().map_or(Ok(()), Err)
    }

    fn is_congested(&self) -> bool {
        self.in_flight_bytes >= MAX_IN_FLIGHT_BYTES
    }

    fn drop_tree(&mut self) {
        self.tree = Tree::default();
        self.contents = Contents::default();
        self.prefetching = Prefetching::default();
        self.epoch += 1;
    }

    /// Whether a rule may treat a name differently from the others in its directory.
    fn is_ruled(&self, name: &[u8]) -> bool {
        self.terms.as_ref().is_none_or(|terms| wire::is_ruled(&terms.ruled_names, name))
    }
}

impl State {
    /// Whether calls about a file are answered from the tree.
    pub(super) fn is_delegated(&self, file: FileId) -> bool {
        self.delegation.terms.is_some() && is_in_branch(file) && self.cache.has_lease()
    }

    /// A file's attributes, if the tree has them.
    pub(super) fn delegated_attr(&self, file: FileId) -> Option<Attr> {
        let node = self.delegation.tree.nodes.get(&file)?;
        self.is_delegated(file).then_some(node.attr)
    }

    /// Reads what the client has written or prefetched, if it has kept that.
    pub(super) fn read_kept(&mut self, file: FileId, offset: u64, out: &mut [u8]) -> Option<usize> {
        self.delegation.note_read(file);
        // The kept content lacks the buffered writes of a dirty file.
        if !self.is_delegated(file) || self.writes.is_dirty(file) {
            return None;
        }
        let content = self.delegation.contents.get(file)?;
        let rest = content.get(usize::try_from(offset).ok()?..).unwrap_or_default();
        let length = rest.len().min(out.len());
        out.get_mut(..length)?.copy_from_slice(rest.get(..length)?);
        Some(length)
    }

    pub(super) fn delegation_status(&self, round_trips: u64) -> Option<DelegationStatus> {
        let Delegation { refusal, failure, .. } = &self.delegation;
        self.delegation.is_wanted().then(|| DelegationStatus {
            is_held: self.is_delegated(FileId::ROOT),
            refusal: refusal.clone(),
            lost: failure.as_ref().map(ToString::to_string),
            round_trips,
            has_unconfirmed: !self.delegation.is_confirmed(),
            known_files: self.delegation.tree.nodes.len() as u64,
        })
    }

    /// How long Linux may cache a file, and whether also the absence of names in it.
    pub(super) fn delegated_ttl(&mut self, file: FileId) -> Option<(Duration, bool)> {
        self.delegated_attr(file)?;
        self.delegation.cached_until = Some(Instant::now() + LINUX_TTL);
        Some((LINUX_TTL, self.delegation.tree.listings.contains_key(&file)))
    }

    fn submit_own(&mut self, operation: Operation) -> Pending {
        let request = pb::Request { file: FileId::ROOT.0, operation: Some(operation), ..Default::default() };
        self.submit(request, Audience::Nobody)
    }

    /// Returns the request for a delegation that the caller should wait for, if there is one.
    fn ask_for_delegation(&mut self) -> Option<Pending> {
        let Delegation { terms, retry_at, failure, asking, .. } = &self.delegation;
        let is_due = retry_at.is_none_or(|at| at <= Instant::now());
        if terms.is_some() || !is_due || failure.is_some() || self.outage.is_some() || !self.delegation.is_wanted() {
            return None;
        }
        // Concurrent calls share one request.
        if asking.is_none() {
            self.delegation.asking = Some(self.submit_own(Operation::Delegate(pb::Empty {})));
        }
        self.delegation.asking.clone()
    }

    fn ask_for_reservation(&mut self) -> Pending {
        if let Some(asking) = &self.delegation.asking {
            return asking.clone();
        }
        let count = (self.delegation.reserved * 2).clamp(FIRST_RESERVED, wire::MAX_RESERVED);
        self.delegation.reserved = count;
        let pending = self.submit_own(Operation::Reserve(count));
        self.delegation.asking.insert(pending).clone()
    }

    /// Counts a request that is being submitted.
    pub(super) fn count_for_delegation(&mut self, request: &pb::Request) {
        let is_change = request.operation.as_ref().is_some_and(wire::is_change);
        match request.prediction {
            Some(_) => {
                self.delegation.in_flight_bytes += cost(request);
                self.delegation.has_unconfirmed |= is_change;
            }
            None if is_change => {
                self.delegation.unpredicted += 1;
                self.delegation.contents.remove(FileId(request.file));
                self.delegation.tree.advance(FileId(request.file), PrefetchStage::InFlight, PrefetchStage::Done);
            }
            None => {}
        }
    }

    /// Updates the tree for the reply to a request that was not predicted.
    pub(super) fn follow_in_tree(&mut self, request: &pb::Request, reply: &pb::Reply, grants: &[pb::Grant]) {
        let delegation = &mut self.delegation;
        // A predicted change was applied to the tree when it was made.
        if delegation.terms.is_none() || request.prediction.is_some() {
            return;
        }
        if request.operation.as_ref().is_some_and(wire::is_change) {
            let changed = grants.iter().filter_map(|grant| wire::attr_from_wire(grant.attr.as_ref()).ok());
            delegation.latest = changed.map(|attr| attr.inode.ctime).fold(delegation.latest, Timestamp::max);
            let is_unknown = reply.error.as_ref().is_some_and(|error| wire::error_from_wire(error).is_indeterminate());
            if is_unknown || !delegation.tree.follow(request, reply, grants) {
                delegation.drop_tree();
            }
        }
    }

    /// Follows a request that has ended. `epoch` is from when it was submitted.
    pub(super) fn complete_for_delegation(&mut self, request: &pb::Request, epoch: u64, result: &Result<pb::Reply>) {
        let delegation = &mut self.delegation;
        let is_current = epoch == delegation.epoch;
        let is_change = request.operation.as_ref().is_some_and(wire::is_change);
        match (&request.operation, result) {
            _ if request.prediction.is_some() => {
                delegation.in_flight_bytes -= cost(request);
                if let Err(error) = result {
                    if matches!(request.operation, Some(Operation::Open(_) | Operation::Create(_))) {
                        self.handles.lose(request.handle, error);
                    }
                    // The branch loses nothing with a change to a deleted file that ended with the server's process.
                    if is_change && !self.handles.is_gone(request.handle) {
                        self.lose_changes(error.clone());
                    }
                }
                self.finish_if_drained();
            }
            (Some(change), _) if is_change => {
                delegation.unpredicted -= 1;
                if let (Phase::Changing(reservation), Ok(reply)) = (&mut delegation.phase, result) {
                    reservation.charge(change, reply);
                }
            }
            (Some(Operation::Delegate(_)), _) => {
                delegation.asking = None;
                // It was recalled, or the connection has broken, before the reply came.
                if is_current {
                    self.accept_terms(result);
                }
            }
            (Some(Operation::Reserve(_)), _) => {
                delegation.asking = None;
                self.accept_reservation(result);
            }
            // The next change needs a new reservation, which is answered after this.
            (Some(Operation::Finish(_)), Ok(_)) => delegation.has_unconfirmed = false,
            (Some(Operation::Prefetch(wanted)), _) if is_current => {
                delegation.accept_prefetched(wanted, result.as_ref().map_or(&[], |reply| &reply.prefetched));
            }
            (Some(Operation::Describe(describe)), Ok(reply)) if is_current && delegation.terms.is_some() => {
                if delegation.tree.is_full() {
                    delegation.drop_tree();
                } else {
                    delegation.tree.add(describe, reply);
                }
            }
            _ => {}
        }
    }

    fn accept_terms(&mut self, result: &Result<pb::Reply>) {
        let delegation = &mut self.delegation;
        let refusal = match result.as_ref().map(|reply| reply.delegation.clone().unwrap_or_default()) {
            // Its session start looks like that of a supported release, but it would break the predictions of copies.
            Ok(terms) if terms.handles > 0 && !terms.completes_copies => format!("the server {TOO_OLD}"),
            Ok(terms) if terms.refusal.is_empty() && terms.handles > 0 => {
                delegation.terms = Some(Terms { ruled_names: terms.ruled_names, max_handles: terms.handles as usize });
                delegation.refusal = None;
                delegation.return_at = None;
                return;
            }
            Ok(terms) => nexus_kernel::util::text::printable(&terms.refusal).to_string(),
            Err(error) => error.to_string(),
        };
        if delegation.refusal.as_ref() != Some(&refusal) {
            tracing::debug!("there is no delegation, so calls wait for the server: {refusal}");
        }
        delegation.refusal = Some(refusal);
        delegation.retry_at = Some(Instant::now() + RETRY_INTERVAL);
    }

    fn accept_reservation(&mut self, result: &Result<pb::Reply>) {
        let reply = result.as_ref().ok();
        let clock = reply.and_then(|reply| wire::time_from_wire(reply.delegation.as_ref()?.now).ok());
        // Without one, changes wait for the server until the next attempt, and report their own errors.
        let pb::Reservation { inos, bytes, entries } =
            reply.and_then(|reply| reply.reservation.clone()).filter(|_| clock.is_some()).unwrap_or_default();
        let now = Instant::now();
        let reservation = Reservation {
            inos: inos.into_iter().filter(|ino| is_in_branch(FileId(*ino))).collect(),
            bytes,
            entries,
            clock: clock.unwrap_or_default(),
            received: now,
            last_used: now,
            is_fresh: true,
        };
        self.delegation.phase = Phase::Changing(reservation);
        // The delegation has ended while the request was in flight, so only `finish` is left to send.
        if self.delegation.terms.is_none() {
            self.finish_changes();
        }
    }

    /// Sends all predicted changes, and then tells the server that it has them.
    pub(super) fn finish_changes(&mut self) {
        if matches!(self.delegation.phase, Phase::Changing(_)) {
            self.delegation.phase = Phase::Draining;
            self.send_predicted_batch();
        }
        self.finish_if_drained();
    }

    fn finish_if_drained(&mut self) {
        let delegation = &mut self.delegation;
        if matches!(delegation.phase, Phase::Draining) && !delegation.is_ahead() && delegation.asking.is_none() {
            delegation.phase = Phase::Idle;
            delegation.reserved = 0;
            let lost = delegation.failure.as_ref().map(ToString::to_string).unwrap_or_default();
            self.delegation.last_finish = Some(self.submit_own(Operation::Finish(lost)));
        }
    }

    /// Follows what a message of the server says about the delegation.
    pub(super) fn obey(&mut self, message: &pb::ServerMessage) {
        if message.recall {
            self.end_delegation();
            // Linux still answers from what the tree had, so the delegation is returned only once that has expired.
            let cached_until = self.delegation.cached_until.map_or_else(Instant::now, |until| until + TTL_MARGIN);
            self.delegation.return_at.get_or_insert(cached_until);
        }
        // The server repeats it if it crosses a request for a reservation.
        if message.flush && self.delegation.asking.is_none() {
            self.delegation.finish_again();
            self.finish_changes();
        }
    }

    /// Stops answering calls from the tree.
    pub(super) fn end_delegation(&mut self) {
        if self.delegation.is_wanted() {
            self.delegation.terms = None;
            self.delegation.drop_tree();
            self.handles.all_changed();
            self.finish_changes();
        }
    }

    /// Records that a change which was reported as done has not been made, or may not have been.
    pub(super) fn lose_changes(&mut self, error: Error) {
        if self.delegation.failure.is_some() {
            return;
        }
        tracing::error!("changes are lost after their calls returned, so further ones are refused: {error}");
        // Its own code would mislead in the later calls that report it, unless it is about space.
        let error = match error {
            Error::NoSpace | Error::QuotaExceeded | Error::Io(_) | Error::Unavailable(_) => error,
            error => Error::Io(format!("the server has refused an earlier change: {error}")),
        };
        self.lost_change.get_or_insert_with(|| error.clone());
        self.delegation.failure = Some(error);
        // The unsent writes come after the lost change, so they must not reach the branch.
        self.delegation.batch = None;
        self.delegation.phase = Phase::Draining;
        self.end_delegation();
    }

    /// Does what has become due. Returns when to call it again.
    pub(super) fn run_delegation_timers(&mut self) -> Option<Instant> {
        let now = Instant::now();
        let batch_at = |state: &State| state.delegation.batch.as_ref().map(|batch| batch.since + BATCH_DELAY);
        let idle_at = |state: &State| match &state.delegation.phase {
            Phase::Changing(reservation) if state.delegation.asking.is_none() => {
                Some(reservation.last_used + IDLE_TIMEOUT)
            }
            _ => None,
        };
        if batch_at(self).is_some_and(|at| at <= now) {
            self.send_predicted_batch();
        }
        if idle_at(self).is_some_and(|at| at <= now) {
            self.finish_changes();
        }
        self.finish_if_drained();
        // The server would take it for the return of the delegation that it is about to give.
        let return_at = |state: &State| state.delegation.return_at.filter(|_| state.delegation.asking.is_none());
        if return_at(self).is_some_and(|at| at <= now) {
            self.delegation.return_at = None;
            self.submit_own(Operation::Undelegate(pb::Empty {}));
        }
        [batch_at(self), idle_at(self), return_at(self)].into_iter().flatten().min()
    }

    pub(super) fn send_predicted_batch(&mut self) {
        if let Some(Batch { request, offset, data, .. }) = self.delegation.batch.take() {
            let write = pb::Write { offset: Some(offset), data: data.into() };
            self.submit(pb::Request { operation: Some(Operation::Write(write)), ..request }, Audience::Nobody);
        }
    }
}
