//! The background work on snapshots and branches: schedules, expiry, the name index, and freeing what nothing needs.
//!
//! Every step infers its work from the stored state and can be repeated, so it may be interrupted anywhere, and all
//! members of a zone may run it. The work that is the same for all of them is normally left to the leader.

mod pruning;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::{Duration, Instant};

use nexus_kernel::command::HistoryOp;
use nexus_kernel::fs::flush_if_behind;
use nexus_kernel::model::{BranchParent, BranchRole, HistoryHead, Hold, Snapshot, SnapshotKind};
use nexus_kernel::ports::subtree_locks::Access;
use nexus_kernel::query::history::{self, read};
use nexus_kernel::router::View;
use nexus_kernel::util::worker::Stop;
use nexus_kernel::{Error as KernelError, Ino, Lsn, Result as KernelResult, Timestamp};

pub use self::pruning::Pruner;
use super::catalog::{Catalog, Timeline};
use super::schedules::{self, Times};
use super::{renewals, retention, space};
use crate::error::Result;
use crate::zone_quotas;

const TICK: Duration = Duration::from_secs(1);
/// With many zones, the tick is this long for each.
const TICK_PER_ZONE: Duration = Duration::from_millis(15);
/// How long a zone or branch is left alone after an error. Waiting for a quorum would delay the others.
const ERROR_BACKOFF: Duration = Duration::from_secs(30);
/// Measuring automatic snapshots for their size limit is followed by a pause this many times as long.
const SIZE_PAUSE_FACTOR: u32 = 10;
/// How often holds, staged commands and quotas are checked for leftovers of a crash.
const LEFTOVER_INTERVAL: Duration = Duration::from_secs(60);
/// After this long, a staged command is taken to be abandoned.
const STAGING_TIMEOUT_SECS: u64 = 3600;
/// How often a follower looks for work that the leader has left, as one that is mounted read-only does.
const FOLLOWER_INTERVAL: Duration = Duration::from_secs(60);
/// How long an automatic snapshot must be overdue for a follower to take it.
const FOLLOWER_DELAY_SECS: u64 = 30;
/// A snapshot's expiry cannot express lifetimes much beyond this.
const LONGEST_LIFETIME_SECS: u64 = 1 << 62;
/// The number of records of a removed branch that one command deletes.
const SWEEP_STEP_RECORDS: u32 = 1024;
/// With less free space than this, a removal does not leave the freeing to the background.
const LOW_SPACE_BYTES: u64 = 1 << 30;

/// Tells a long step whether to continue.
type GoOn<'a> = &'a mut dyn FnMut() -> bool;

/// What the thread remembers about a zone or branch, to keep an idle tick cheap.
#[derive(Default)]
struct Progress {
    /// The head when the following three were computed.
    head: Option<HistoryHead>,
    /// The directories that have snapshots, each with its path at the newest.
    homes: HashMap<Ino, Vec<u8>>,
    /// When the newest automatic snapshot of each directory was taken, for each lifetime in seconds.
    latest: BTreeMap<(Ino, u64), Timestamp>,
    next_expiry: Option<Timestamp>,
    pruner: Pruner,
    /// The log position when the size limits were last checked.
    measured: Option<Lsn>,
    measure_after: Option<Instant>,
    leftovers_after: Option<Instant>,
    follower_after: Option<Instant>,
    retry_after: Option<Instant>,
}

impl Progress {
    /// Whether a directory has a snapshot that is recent enough for a schedule, and lasts long enough.
    fn has_recent(&self, dir: Ino, times: Times, now: Timestamp, delay_secs: u64) -> bool {
        let mut lasting = self.latest.range((dir, times.keep_secs.min(LONGEST_LIFETIME_SECS))..=(dir, u64::MAX));
        // A clock that has been set back must not stop the schedule.
        lasting.any(|(_, taken)| now.sec.abs_diff(taken.sec) < times.every_secs.saturating_add(delay_secs))
    }
}

/// Runs until it is stopped.
pub(super) fn run(catalog: &Catalog, stop: &Stop, remove_expired_branches: &dyn Fn()) {
    let mut progress = HashMap::<BranchParent, Progress>::new();
    let started = catalog.host().zone.now();
    while stop.sleep(TICK.max(TICK_PER_ZONE * catalog.engine.fs.router().zones().len() as u32)) {
        if catalog.engine.fs.is_read_only() {
            continue;
        }
        remove_expired_branches();
        let go_on = &mut || !stop.is_due() && !catalog.engine.fs.is_read_only();
        let timelines = sweep_removed(catalog, go_on).and_then(|()| catalog.timelines()).unwrap_or_else(|error| {
            tracing::warn!("{error}");
            stop.sleep(ERROR_BACKOFF);
            Vec::new()
        });
        catalog.measurements.retain(|of| timelines.iter().any(|timeline| timeline.id == of));
        let mut previous = std::mem::take(&mut progress);
        for timeline in timelines {
            let progress = progress.entry(timeline.id).or_insert(previous.remove(&timeline.id).unwrap_or_default());
            if is_due(progress.retry_after)
                && go_on()
                && let Err(error) = tick(catalog, &timeline, progress, started, go_on)
            {
                tracing::warn!("{error}");
                *progress = Progress { retry_after: Some(Instant::now() + ERROR_BACKOFF), ..Progress::default() };
            }
        }
    }
}

/// Releases all content that no snapshot or branch needs, before returning. A replicated zone that fails is skipped.
pub fn collect(catalog: &Catalog) -> Result<()> {
    if catalog.engine.fs.is_read_only() {
        return Ok(());
    }
    sweep_removed(catalog, &mut || true)?;
    catalog.measurements.retain(|_| false);
    for timeline in catalog.timelines()? {
        let collected = read(&*timeline.zone, history::head).and_then(|head| match head {
            None => Ok(()),
            Some(_) => {
                remove_leftovers(catalog, &timeline, 0)?;
                expire(catalog, &timeline)?;
                pruning::prune_all(catalog, &timeline, &mut || true).map(drop)
            }
        });
        match collected {
            Err(error) if timeline.origin != BranchParent::Host => {
                tracing::warn!("cannot free a zone's history: {error}")
            }
            collected => collected.map_err(|error| catalog.error("free the history of snapshots", error))?,
        }
    }
    Ok(())
}

/// Releases content at once if the disk is nearly full, so that the write that follows a removal finds the space.
pub(super) fn collect_if_space_is_low(catalog: &Catalog) {
    let space = catalog.engine.content.space();
    if space.is_ok_and(|space| space.available < LOW_SPACE_BYTES.min(space.total / 4))
        && let Err(error) = collect(catalog)
    {
        tracing::warn!("{error}");
    }
}

fn is_due(time: Option<Instant>) -> bool {
    time.is_none_or(|time| time <= Instant::now())
}

fn tick(
    catalog: &Catalog,
    timeline: &Timeline,
    progress: &mut Progress,
    started: Timestamp,
    go_on: GoOn<'_>,
) -> Result<()> {
    let failed = |error| catalog.error("maintain snapshots", error);
    let Some(head) = read(&*timeline.zone, history::head).map_err(failed)? else { return Ok(()) };
    if progress.head != Some(head) {
        summarize(timeline, progress).map_err(failed)?;
        detach_removed(catalog, timeline).map_err(failed)?;
        progress.head = Some(head);
    }
    space::recent::refresh_if_due(catalog, timeline, head, go_on).map_err(failed)?;
    // A proposal would wait for the end of the pause, and fails while this node is offline.
    let is_offline = catalog.engine.fs.router().zone(timeline.index).is_ok_and(|zone| zone.is_offline());
    if is_offline || timeline.zone.is_paused().map_err(failed)? {
        return Ok(());
    }
    if is_due(progress.leftovers_after) {
        zone_quotas::finish_counts(&*timeline.zone, go_on).map_err(failed)?;
        let staged_before = if timeline.zone.is_replicated() { 0 } else { started.sec.unsigned_abs() };
        if remove_leftovers(catalog, timeline, staged_before).map_err(failed)? {
            progress.leftovers_after = Some(Instant::now() + LEFTOVER_INTERVAL);
        }
    }
    let is_leader = timeline.zone.is_leader();
    if !is_leader {
        let next = Instant::now() + FOLLOWER_INTERVAL;
        if !is_due(Some(*progress.follower_after.get_or_insert(next))) {
            return Ok(());
        }
        progress.follower_after = Some(next);
    }
    for (dir, path) in &progress.homes {
        if let Some(successor) = timeline.find_home(*dir, path).map_err(failed)?.filter(|home| home != dir) {
            schedules::rehome(catalog, timeline, *dir, successor).map_err(failed)?;
            progress.head = None;
        }
    }
    // Before the schedules, because it makes room at the limit.
    if progress.next_expiry.is_some_and(|expiry| expiry <= timeline.zone.now()) {
        expire(catalog, timeline).map_err(failed)?;
    }
    enforce_size_limits(catalog, timeline, progress, go_on).map_err(failed)?;
    // A full disk stops new snapshots, but must not stop the steps that free space.
    let taken = take_scheduled(catalog, timeline, progress, if is_leader { 0 } else { FOLLOWER_DELAY_SECS });
    progress.pruner.prune_if_due(catalog, timeline, head, go_on).map_err(failed).and(taken)
}

fn summarize(timeline: &Timeline, progress: &mut Progress) -> KernelResult<()> {
    let snapshots = read(&*timeline.zone, history::all_snapshots)?;
    let automatic = snapshots.iter().filter(|snapshot| snapshot.kind == SnapshotKind::Automatic);
    let lifetime =
        |snapshot: &Snapshot| snapshot.expires.map_or(u64::MAX, |end| end.sec.abs_diff(snapshot.created.sec));
    progress.latest = automatic.map(|snapshot| ((snapshot.home, lifetime(snapshot)), snapshot.created)).collect();
    progress.next_expiry = snapshots.iter().filter_map(|snapshot| snapshot.expires).min();
    progress.homes = snapshots.into_iter().map(|snapshot| (snapshot.home, snapshot.path)).collect();
    Ok(())
}

/// Frees the indexes of snapshots that have been removed.
fn detach_removed(catalog: &Catalog, timeline: &Timeline) -> KernelResult<()> {
    let router = catalog.engine.fs.router();
    for (index, view) in router.views() {
        if let View::Snapshot(of, id) = view
            && of == timeline.index
            && read(&*timeline.zone, |state| history::snapshot(state, id))?.is_none()
        {
            router.detach_view(index);
        }
    }
    Ok(())
}

fn take_scheduled(catalog: &Catalog, timeline: &Timeline, progress: &mut Progress, delay_secs: u64) -> Result<()> {
    let failed = |error| catalog.error("take an automatic snapshot", error);
    for (dir, schedule) in read(&*timeline.zone, history::schedules).map_err(failed)? {
        let all = schedules::all_of(&*timeline.zone, dir, &schedule).map_err(failed)?;
        let due_lifetime = |progress: &Progress| {
            let due = all.iter().filter(|times| !progress.has_recent(dir, **times, timeline.zone.now(), delay_secs));
            due.map(|times| times.keep_secs).max()
        };
        if due_lifetime(progress).is_none() {
            continue;
        }
        let Some(home) = timeline.find_home(dir, &schedule.path).map_err(failed)? else { continue };
        // Waiting for a large patch would hold up all other schedules.
        if let Some(locks) = timeline.zone.subtree_locks()
            && locks.is_locked(&*timeline.zone, Access::Tree(home)).map_err(failed)?
        {
            continue;
        }
        // Another member may just have taken it.
        timeline.catch_up();
        summarize(timeline, progress).map_err(failed)?;
        if home != dir {
            schedules::rehome(catalog, timeline, dir, home).map_err(failed)?;
        } else if let Some(keep_secs) = due_lifetime(progress) {
            match catalog.take_automatic(timeline, dir, keep_secs) {
                Err(_) if summarize(timeline, progress).is_ok() && due_lifetime(progress).is_none() => {}
                taken => drop(taken?),
            }
        }
    }
    Ok(())
}

fn expire(catalog: &Catalog, timeline: &Timeline) -> KernelResult<()> {
    for id in retention::expired(timeline)? {
        propose_if_needed(catalog, timeline, HistoryOp::RemoveSnapshot { id, force: false })?;
    }
    Ok(())
}

/// Removes the oldest automatic snapshots of the directories whose snapshots hold too much.
fn enforce_size_limits(
    catalog: &Catalog,
    timeline: &Timeline,
    progress: &mut Progress,
    go_on: GoOn<'_>,
) -> KernelResult<()> {
    let mut limited = read(&*timeline.zone, retention::by_directory)?;
    limited.retain(|_, retention| retention.max_bytes.is_some());
    if limited.is_empty() || !is_due(progress.measure_after) {
        return Ok(());
    }
    let position = timeline.zone.stats()?.last;
    if progress.measured == Some(position) || !catalog.build_index(timeline, &mut || false)? {
        return Ok(());
    }
    let mut spent = Duration::ZERO;
    for (dir, limits) in limited {
        let began = Instant::now();
        let excess = retention::over_size(timeline, dir, limits, go_on)?;
        spent += began.elapsed();
        for id in excess {
            propose_if_needed(catalog, timeline, HistoryOp::RemoveSnapshot { id, force: false })?;
        }
    }
    progress.measured = Some(position);
    progress.measure_after = Some(Instant::now() + spent * SIZE_PAUSE_FACTOR);
    Ok(())
}

/// Proposes a command on a snapshot that somebody else may have removed or taken a hold on.
fn propose_if_needed(catalog: &Catalog, timeline: &Timeline, op: HistoryOp) -> KernelResult<()> {
    match catalog.propose(timeline, op) {
        Ok(_) | Err(KernelError::NotFound | KernelError::Busy) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Removes what interrupted changes have left: holds without a branch, internal snapshots without a hold, and commands
/// that were staged long ago or before `staged_before_secs`. Returns `false` if a change is in progress.
fn remove_leftovers(catalog: &Catalog, timeline: &Timeline, staged_before_secs: u64) -> KernelResult<bool> {
    let Some(exclusive) = catalog.changing.try_lock() else { return Ok(false) };
    if catalog.in_review.lock().contains(&timeline.id) {
        return Ok(false);
    }
    let records = read(&*catalog.engine.root, history::all_branches)?;
    let mut working: HashSet<_> =
        records.iter().filter(|record| record.role == BranchRole::Working).map(|record| record.id).collect();
    let snapshots = read(&*timeline.zone, history::all_snapshots)?;
    // A hidden branch is in use from before its snapshot is taken.
    working.extend(catalog.users.lock().keys());
    // Checked last: an operation claims before it takes a snapshot, and removes that before it ends.
    if !catalog.claims.is_empty() {
        return Ok(false);
    }
    drop(exclusive);
    // A branch would see the records of its base.
    if timeline.branch.is_none() {
        renewals::remove_stale(&*timeline.zone)?;
    }
    let is_stale = |hold: &&Hold| hold.host == catalog.host_id() && !working.contains(&hold.branch);
    for Snapshot { point, kind, holds, .. } in snapshots {
        for hold in holds.iter().filter(is_stale) {
            // The branch's removal has to be durable first.
            catalog.engine.root.sync()?;
            propose_if_needed(catalog, timeline, HistoryOp::SetHold { id: point.id, hold: *hold, held: false })?;
        }
        if kind == SnapshotKind::Internal && holds.is_empty() {
            propose_if_needed(catalog, timeline, HistoryOp::RemoveSnapshot { id: point.id, force: false })?;
        }
    }
    let before = timeline.zone.now().sec.unsigned_abs().saturating_sub(STAGING_TIMEOUT_SECS).max(staged_before_secs);
    for id in read(&*timeline.zone, history::staged_commands)?.into_iter().filter(|id| id.started_secs < before) {
        catalog.propose(timeline, HistoryOp::DiscardStaged { id })?;
    }
    Ok(true)
}

/// Deletes the records of removed branches and of their merge bases.
fn sweep_removed(catalog: &Catalog, go_on: GoOn<'_>) -> Result<()> {
    let records = catalog.records()?;
    let failed = |error| catalog.error("delete a removed branch", error);
    let is_working = |id| {
        records.iter().any(|record| record.id == id && record.role == BranchRole::Working)
            || catalog.users.lock().contains_key(&id)
    };
    for record in &records {
        match record.role {
            BranchRole::MergeBase(of) if !is_working(of) => match catalog.mark_removed(record) {
                Ok(()) | Err(KernelError::Stale) => {}
                Err(error) => return Err(failed(error)),
            },
            BranchRole::Removed => catalog.close(record.id),
            BranchRole::Working | BranchRole::MergeBase(_) | BranchRole::Offline => continue,
        }
        let step = || HistoryOp::SweepBranch { id: record.id, budget: SWEEP_STEP_RECORDS };
        while go_on() && catalog.propose(&catalog.host(), step()).map_err(failed)?.count > 0 {
            flush_if_behind(&*catalog.engine.root);
        }
    }
    Ok(())
}
