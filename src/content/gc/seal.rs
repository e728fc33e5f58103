//! The sealing step of a GC pass.
//!
//! Segments for remote stores are uploaded in parallel. Those that close during the step join it, so a large sequential
//! write keeps the network busy.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use nexus_kernel::model::{Blob, BlobState};
use nexus_kernel::util::failpoint::reach;
use nexus_kernel::{BlobId, Command, Error, Result, Zone};
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::{GcState, Progress, Reclaimer, Urgency};
use crate::upload::concurrency::MAX_CONCURRENCY;

/// How long the step keeps starting new work.
const ROUND_TIME: Duration = Duration::from_secs(5);
/// How often an idle worker polls for newly closed segments while others upload.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The result of sealing one segment.
enum Outcome {
    /// It is in its store.
    Sealed { len: u64, is_remote: bool },
    /// It did not need sealing.
    Skipped,
    /// It could not be read or stored. Other segments may still succeed.
    Failed(Error),
}

/// The work queue shared by the sealing threads.
struct Round<'a> {
    queue: VecDeque<BlobId>,
    /// Every segment that has been queued.
    seen: BTreeSet<BlobId>,
    /// The number of seals in flight.
    busy: usize,
    /// Whether any seal has started.
    begun: bool,
    /// Whether to start no more.
    over: bool,
    until: Instant,
    /// Whether the step ends early when a space pass is requested.
    yields: bool,
    budget: u64,
    state: &'a mut GcState,
    progress: &'a mut Progress,
}

/// A round and its condition variable.
struct Shared<'a> {
    round: Mutex<Round<'a>>,
    /// Notified when a seal finishes.
    ended: Condvar,
}

impl Reclaimer {
    /// Seals settled segments until the budget or the time runs out, and finishes those in flight. Only local seals
    /// count against the budget.
    pub(super) fn seal_settled(
        &self,
        urgency: Urgency,
        budget: &mut u64,
        state: &mut GcState,
        progress: &mut Progress,
    ) -> Result<()> {
        let mut settled = self.store.segments.settled();
        // The preceding pass has just tried the remote stores, and an unreachable one takes long to fail.
        settled.retain(|(id, _)| urgency != Urgency::LastResort || !self.store.stores.is_remote(*id));
        let remote: Vec<_> = settled.iter().filter(|(id, _)| self.store.stores.is_remote(*id)).collect();
        // A large segment suggests that more will follow.
        let is_stream = remote.iter().any(|(id, bytes)| *bytes > self.store.stores.segment_bytes(id.store()) / 2);
        let extra_threads = if remote.len() > 1 || is_stream { MAX_CONCURRENCY - 1 } else { 0 };
        let round = Round {
            seen: settled.iter().map(|(id, _)| *id).collect(),
            queue: settled.into_iter().map(|(id, _)| id).collect(),
            busy: 0,
            begun: false,
            over: false,
            until: Instant::now() + ROUND_TIME,
            yields: urgency == Urgency::Routine,
            budget: *budget,
            state,
            progress,
        };
        let shared = Shared { round: Mutex::new(round), ended: Condvar::new() };
        let ended = thread::scope(|scope| {
            // If no thread can be spawned, segments are sealed one at a time.
            let name = |number| thread::Builder::new().name(format!("nexus-seal-{number}"));
            let others: Vec<_> = (0..extra_threads)
                .filter_map(|i| name(i).spawn_scoped(scope, || self.seal_round(&shared)).ok())
                .collect();
            let ended = self.seal_round(&shared);
            let panicked = |_| Err(Error::Io("a sealing thread panicked".into()));
            others.into_iter().map(|other| other.join().unwrap_or_else(panicked)).fold(ended, Result::and)
        });
        *budget = shared.round.into_inner().budget;
        ended
    }

    fn seal_round(&self, shared: &Shared<'_>) -> Result<()> {
        let mut round = shared.round.lock();
        loop {
            let Some(id) = self.next_to_seal(shared, &mut round) else { return Ok(()) };
            round.busy += 1;
            let outcome = MutexGuard::unlocked(&mut round, || self.seal_one(id));
            round.busy -= 1;
            shared.ended.notify_all();
            let failed = match outcome {
                Ok(Outcome::Skipped) => Ok(()),
                Ok(Outcome::Sealed { len, is_remote }) => {
                    round.progress.sealed += 1;
                    if is_remote {
                        round.progress.sent += 1;
                    } else {
                        round.budget = round.budget.saturating_sub(len);
                    }
                    Ok(())
                }
                Ok(Outcome::Failed(error)) => round.state.skip_store(id.store(), error),
                Err(error) => Err(error),
            };
            if failed.is_err() {
                round.over = true;
                return failed;
            }
        }
    }

    /// The next segment to seal, or `None` when this worker should stop.
    fn next_to_seal(&self, shared: &Shared<'_>, round: &mut MutexGuard<'_, Round<'_>>) -> Option<BlobId> {
        loop {
            let signal = &self.store.signal;
            let must_yield = round.yields && round.begun && signal.is_space_requested();
            let is_late = Instant::now() >= round.until || must_yield || signal.is_stopped();
            if !round.over && !round.queue.is_empty() && (is_late || round.budget == 0) {
                round.progress.more = true;
                round.over = true;
            }
            if round.over {
                return None;
            }
            while let Some(at) =
                round.queue.iter().position(|id| round.busy < self.store.stores.upload_concurrency(id.store()))
                && let Some(id) = round.queue.remove(at)
            {
                if !round.state.is_unreachable(id.store()) {
                    round.begun = true;
                    return Some(id);
                }
            }
            if round.busy == 0 {
                return None;
            }
            if !round.queue.is_empty() {
                // The concurrency limit is reached. Wait for a seal to finish, as scanning all segments is expensive.
                let _ = shared.ended.wait_for(round, ROUND_TIME);
                continue;
            }
            let _ = shared.ended.wait_for(round, POLL_INTERVAL);
            let closed = self
                .store
                .segments
                .settled()
                .into_iter()
                .map(|(id, _)| id)
                .filter(|id| self.store.stores.is_remote(*id));
            for id in closed {
                if round.seen.insert(id) {
                    round.queue.push_back(id);
                }
            }
        }
    }

    /// Whether a settled segment with these records has no data that a zone or a backup may need.
    pub(super) fn is_dead(&self, id: BlobId, records: &[(Arc<dyn Zone>, Blob)]) -> bool {
        let is_open = records.iter().any(|(_, blob)| blob.state == BlobState::Open);
        // Without live bytes it must still be uploaded if the backup in progress may refer to it, or if it is a leftover:
        // after a crash, a zone that is behind can show one as dead although writes to it have committed.
        let needs_upload = is_open
            && self.store.stores.is_remote(id)
            && (self.store.backup_pins().may_need(id) || self.store.deletions.is_open_leftover(id));
        !needs_upload && records.iter().all(|(_, blob)| blob.live == 0)
    }

    fn seal_one(&self, id: BlobId) -> Result<Outcome> {
        if self.store.deletions.is_condemned(id) {
            return Ok(Outcome::Skipped);
        }
        // The segment settled before the records are read, so they reflect all of its writes.
        let records = self.records(id)?;
        if records.is_empty() {
            // A zone that is still catching up, or is closed, may have a record that cannot be seen here.
            if !self.store.deletions.has_leftovers() && !self.zones.holds(id) {
                self.store.deletions.condemn([id]);
            }
            return Ok(Outcome::Skipped);
        }
        let (len, outcome) = if self.is_dead(id, &records) {
            // Only its records are sealed, so that `drop_dead` takes it. Its bytes never reach the store.
            (records.iter().map(|(_, blob)| blob.len).max().unwrap_or(0), Outcome::Skipped)
        } else {
            match self.store.sealer.seal(id) {
                Ok(len) => (len, Outcome::Sealed { len, is_remote: self.store.stores.is_remote(id) }),
                // An fsync has uploaded it since it was listed. `finish_seals` records that.
                Err(Error::NotFound) if !self.store.segments.contains(id) => return Ok(Outcome::Skipped),
                Err(error) => {
                    // While the store takes no uploads, deleting files must still free this disk.
                    self.store.backup_pins().release_store(id.store());
                    return Ok(Outcome::Failed(error));
                }
            }
        };
        for (zone, blob) in records {
            if blob.state == BlobState::Open {
                // If the zone is unavailable, a later pass finds the blob sealed and proposes this again.
                self.propose(&*zone, &Command::SealBlob { blob: id, len: len.max(blob.len) }).transpose()?;
                reach("seal.told");
            }
        }
        Ok(outcome)
    }
}
