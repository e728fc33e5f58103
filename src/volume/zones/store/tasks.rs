//! Decides when a zone's store is uploaded to, backed up and collected, in the background and on request.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use nexus_kernel::{BlobId, Error, ReadSet, Result, Zone};
use nexus_zone::cluster::store::records::{DAMAGED, Generation, RETIRED};
use nexus_zone::or_tiny;

use super::backup::{checks, full_store};
use super::own_content::OwnContent;
use super::zone_store::ZoneStore;
use super::{access, backup, collect, migration, status, upload, verify};
use crate::volume::backup::chains::Depth;
use crate::volume::backup::remote::full_store::Expiry;

/// The time between two passes of the collector, and between two attempts to repair known damage.
const COLLECT_INTERVAL: Duration = Duration::from_secs(10);
const REPAIR_INTERVAL: Duration = Duration::from_secs(60);
/// The least time between two attempts to free a full store.
const FREE_INTERVAL: Duration = Duration::from_secs(2);
/// The time until the maintainer first compares the zone with a listing of its store, and between two such sweeps.
const FIRST_SWEEP_DELAY: Duration = Duration::from_secs(600);
const SWEEP_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// After a job, its next run waits for at least this multiple of its duration.
const REST_FACTOR: u32 = 10;
/// How long objects are copied to a new store before the other jobs get a turn.
const MIGRATION_TIME: Duration = Duration::from_secs(30);
/// How long `flush` waits without any progress.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The most passes and attempts of one `gc`, which must end although the zone is being written.
const MAX_PASSES: usize = 100;

/// Whether a task has to run again although the zone does not change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outlook {
    Idle,
    Busy,
}

/// What has gone wrong in the background, for `status`.
#[derive(Clone, Default)]
pub(crate) struct Failures {
    pub upload: Option<Error>,
    pub backup: Option<Error>,
    pub maintenance: Option<Error>,
    pub is_deletion_refused: bool,
    /// Since when content has waited without any of it being uploaded.
    pub stalled_since: Option<Instant>,
    /// Since when changes have waited for a backup.
    pub unsaved_since: Option<Instant>,
    pending: BTreeMap<BlobId, u64>,
    newest_backup: Option<u64>,
}

/// Limits how often a job runs.
#[derive(Default)]
struct Pace(Option<Instant>);

impl Pace {
    /// Runs the job unless it is too early.
    fn run<T>(&mut self, interval: Duration, job: impl FnOnce() -> Result<T>) -> Result<Option<T>> {
        let began = Instant::now();
        if self.0.is_some_and(|next| began < next) {
            return Ok(None);
        }
        let result = job();
        // A job that has failed has mostly waited for a timeout.
        let rest =
            if result.is_ok() { interval.max(began.elapsed() * REST_FACTOR) } else { interval.min(REPAIR_INTERVAL) };
        self.0 = Some(Instant::now() + or_tiny(rest, Duration::from_secs(1)));
        result.map(Some)
    }
}

/// What the maintainer remembers between its runs.
#[derive(Default)]
pub(crate) struct Maintenance {
    collector: collect::Collector,
    /// The applied index at the last pass of the collector, if that left nothing to do.
    collected_at: Option<u64>,
    chain: Option<backup::Chain>,
    collection: Pace,
    deletion_refused_at: Option<Instant>,
    backups: Pace,
    repairs: Pace,
    next_sweep: Option<Instant>,
    own_content: OwnContent,
    freeing: Pace,
    has_checked_chains: bool,
    ballast_in: Option<Generation>,
}

/// Checks the store if that is due, and uploads what is.
pub(super) fn upload(store: &ZoneStore) -> Outlook {
    if store.members.obstacle().is_some() {
        return Outlook::Busy;
    }
    let run = || {
        loop {
            access::check_if_due(store)?;
            let is_pending = watch_progress(store)?;
            if !is_pending || !access::is_usable(store)? || !upload::round(store)? {
                return Ok(if is_pending { Outlook::Busy } else { Outlook::Idle });
            }
            store.failures.lock().upload = None;
        }
    };
    let result = run();
    note(store, "upload to", &result, |failures| &mut failures.upload);
    result.unwrap_or(Outlook::Busy)
}

/// Returns whether any content waits for upload.
fn watch_progress(store: &ZoneStore) -> Result<bool> {
    let pending = store.pending()?;
    let newest_backup = backup::newest(store)?;
    let is_saved = backup::is_current(store)?;
    let mut seen = store.failures.lock();
    if seen.pending.is_empty() || seen.pending.iter().any(|(id, bytes)| pending.get(id) < Some(bytes)) {
        seen.stalled_since = (!pending.is_empty()).then(Instant::now);
    }
    if is_saved || seen.newest_backup != newest_backup {
        seen.backup = None;
        seen.unsaved_since = None;
    }
    if !is_saved {
        seen.unsaved_since.get_or_insert_with(Instant::now);
    }
    seen.newest_backup = newest_backup;
    seen.pending = pending;
    Ok(!seen.pending.is_empty())
}

/// Keeps the error of a task, and logs it if it is new. A lost quorum has a condition of its own.
fn note<T>(store: &ZoneStore, action: &str, result: &Result<T>, slot: fn(&mut Failures) -> &mut Option<Error>) {
    let error = match result {
        Ok(_) | Err(Error::NoQuorum(_) | Error::Remote | Error::Paused) => None,
        Err(_) if store.members.obstacle().is_some() || store.zone().is_paused() == Ok(true) => None,
        Err(error) => Some(error),
    };
    let earlier = std::mem::replace(slot(&mut store.failures.lock()), error.cloned());
    if let (None, Some(error)) = (earlier, error) {
        tracing::warn!("cannot {action} the store of zone {}, and will try again: {error}", store.joined.name());
    }
}

/// Repairs damaged objects and, on the maintainer, does all other work that is due.
pub(super) fn maintain(store: &ZoneStore) -> Outlook {
    let result = store.maintenance.lock().run(store);
    note(store, "maintain", &result, |failures| &mut failures.maintenance);
    result.unwrap_or(Outlook::Busy)
}

impl Maintenance {
    fn run(&mut self, store: &ZoneStore) -> Result<Outlook> {
        if let Err(error) = self.own_content.follow_uploads(store) {
            tracing::debug!("zone {}: cannot cache what this member has written: {error}", store.joined.name());
        }
        if store.members.obstacle().is_some() {
            return Ok(Outlook::Busy);
        }
        // Any member that has met the full store frees it, since it cannot be the maintainer without being able to write.
        if access::observed(store)?.is_full {
            self.freeing.run(FREE_INTERVAL, || full_store::free(store, Expiry::Oldest))?;
        }
        if !access::is_usable(store)? {
            store.suspects.lock().clear();
            return Ok(Outlook::Idle);
        }
        verify::repair_suspects(store)?;
        if !store.is_maintainer()? {
            return Ok(if backup::is_current(store)? { Outlook::Idle } else { Outlook::Busy });
        }
        // Objects in a store that is gone can still be retired, which lets the move end.
        let is_moved = migration::advance(store, Instant::now() + MIGRATION_TIME);
        if is_moved == Ok(true) {
            if !self.has_checked_chains {
                checks::check_chains(store, Depth::Listing)?;
                self.has_checked_chains = true;
            }
            self.back_up(store)?;
            self.keep_ballast(store)?;
            migration::finish(store)?;
        }
        self.collect(store)?;
        is_moved?;
        self.repairs.run(REPAIR_INTERVAL, || {
            DAMAGED.for_each(store.zone(), |id, _| store.suspects.lock().extend([BlobId(id)]))?;
            verify::repair_suspects(store)?;
            checks::note_live_damage(store)
        })?;
        if Instant::now() >= *self.next_sweep.get_or_insert_with(|| Instant::now() + FIRST_SWEEP_DELAY) {
            self.next_sweep = None;
            match collect::sweep(store, &verify::list(store)?.objects) {
                Err(error) if is_refused_deletion(store, &error) => {}
                swept => swept?,
            }
            checks::check_chains(store, Depth::NewestChain)?;
            self.ballast_in = None;
            self.next_sweep = Some(Instant::now() + SWEEP_INTERVAL);
        }
        let is_done = self.collected_at == Some(store.zone().replica().applied()) && backup::is_current(store)?;
        Ok(if is_done { Outlook::Idle } else { Outlook::Busy })
    }

    fn back_up(&mut self, store: &ZoneStore) -> Result<()> {
        let is_wanted = backup::is_wanted(store)? || backup::newest(store)?.is_none() && backup::is_due(store)?;
        if is_wanted && store.failures.lock().backup.is_none() {
            self.backups = Pace::default();
        } else if !is_wanted && !backup::is_due(store)? {
            return Ok(());
        }
        let made = self
            .backups
            .run(COLLECT_INTERVAL, || upload::with_heartbeat(store, || backup::make(store, &mut self.chain)));
        if made != Ok(None) {
            note(store, "back up to", &made, |failures| &mut failures.backup);
        }
        Ok(())
    }

    /// Gives a store with backups its ballast, unless it is known to have it.
    fn keep_ballast(&mut self, store: &ZoneStore) -> Result<()> {
        let generation = store.setting()?.current.generation;
        if self.ballast_in != Some(generation)
            && backup::newest(store)?.is_some()
            && let Some(bucket) = access::connection(store, generation)?
        {
            // After a failure, the daily sweep tries again.
            self.ballast_in = Some(generation);
            if let Err(error) = bucket.client.keep_ballast() {
                tracing::debug!("zone {}: {error}", store.joined.name());
            }
        }
        Ok(())
    }

    fn collect(&mut self, store: &ZoneStore) -> Result<()> {
        let applied = store.zone().replica().applied();
        if self.collected_at == Some(applied) {
            return Ok(());
        }
        let has_more = self.collection.run(COLLECT_INTERVAL, || {
            let may_have_more = delete(store, &mut self.deletion_refused_at)?;
            Ok(self.collector.pass(store, collect::Urgency::Routine)? || may_have_more)
        })?;
        self.collected_at = (has_more == Some(false)).then_some(applied);
        Ok(())
    }
}

/// Deletes a batch of what has expired, unless the store has just refused that. Returns whether more may be left.
fn delete(store: &ZoneStore, refused_at: &mut Option<Instant>) -> Result<bool> {
    if refused_at.is_some_and(|at| at.elapsed() < or_tiny(REPAIR_INTERVAL, Duration::from_secs(1))) {
        return Ok(true);
    }
    match collect::delete_expired(store) {
        Err(error) if is_refused_deletion(store, &error) => {
            if refused_at.replace(Instant::now()).is_none() {
                tracing::warn!("garbage stays in the store of zone {} for now: {error}", store.joined.name());
            }
            store.failures.lock().is_deletion_refused = true;
            Ok(true)
        }
        deleted => {
            *refused_at = None;
            store.failures.lock().is_deletion_refused = false;
            Ok(deleted?.is_some())
        }
    }
}

/// Whether an error only means that garbage stays, so that all other work can go on.
fn is_refused_deletion(store: &ZoneStore, error: &Error) -> bool {
    matches!(error, Error::Io(_)) && access::observed(store).is_ok_and(|observed| observed.refused_deletion.is_some())
}

/// Collects all garbage that no kept backup needs, if this node has access. Returns the bytes freed in the store.
pub(super) fn collect_now(store: &ZoneStore) -> Result<u64> {
    store.resources.evict_all(|id| {
        store.ids.contains(&id) && store.read(|state| RETIRED.get(state, id.0)).is_ok_and(|retired| retired.is_some())
    })?;
    let generation = store.setting()?.current.generation;
    if store.members.obstacle().is_some() || access::connection(store, generation)?.is_none() {
        return Ok(0);
    }
    store.zone().read_barrier(ReadSet::Anything)?;
    store.uploads.backoff.end_pause();
    let mut freed = 0;
    let mut may_retry = true;
    loop {
        let error = match collect_with_room(store, generation) {
            Ok(bytes) => return Ok(freed + bytes),
            Err(error) => error,
        };
        let _no_maintenance = store.maintenance.lock();
        let bytes = full_store::free(store, Expiry::All)?;
        // The maintenance may have freed it first.
        let has_room = || access::check(store).and_then(|()| status::check_reachable(store)).is_ok();
        if bytes == 0 && !(may_retry && has_room()) {
            // The store may stay full although no content waits for room, and no garbage for a backup.
            let is_done =
                access::observed(store)?.is_full && store.pending()?.is_empty() && !collect::retire_dead(store)?;
            return if is_done { Ok(freed) } else { Err(error) };
        }
        may_retry = bytes > 0;
        freed += bytes;
    }
}

/// The collection itself, which uploads before it deletes.
fn collect_with_room(store: &ZoneStore, generation: Generation) -> Result<u64> {
    access::check(store)?;
    if let Some(problem) = store.access.problem(generation) {
        return Err(problem.to_error());
    }
    let mut maintenance = store.maintenance.lock();
    collect::sweep(store, &verify::list(store)?.objects)?;
    for _ in 0..MAX_PASSES {
        let _no_uploads = store.uploads.exclusive.lock();
        if !maintenance.collector.pass(store, collect::Urgency::Now)? {
            break;
        }
        verify::repair_suspects(store)?;
    }
    for _ in 0..MAX_PASSES {
        let is_needless = backup::is_current(store)? && !backup::is_due(store)?;
        if is_needless || !migration::remaining(store)?.is_empty() || backup::make(store, &mut maintenance.chain)? {
            break;
        }
    }
    let mut freed = 0;
    while let Some(bytes) = collect::delete_expired(store)? {
        freed += bytes;
    }
    Ok(freed)
}

/// Waits until the store has a backup with all that the zone has now.
pub(super) fn flush(store: &ZoneStore) -> Result<()> {
    await_backup(store, Depth::Unread)?;
    checks::require_restorable(store)?;
    if verify::has_lost_content(store)? {
        return Err(Error::Unavailable(
            "it has all new content, but has lost some earlier: see `nexus-fuse zone lost`".into(),
        ));
    }
    Ok(())
}

/// Backs up what the store lacks, before this machine shuts down.
pub(super) fn finish_backups(store: &ZoneStore) -> Result<()> {
    if backup::is_current(store)? {
        return Ok(());
    }
    let name = store.joined.name();
    await_backup(store, Depth::Listing)
        .inspect_err(|error| tracing::warn!("zone {name}: its store lacks the latest changes: {error}"))
}

fn await_backup(store: &ZoneStore, depth: Depth) -> Result<()> {
    if let Some(obstacle) = store.members.obstacle() {
        return Err(Error::Unavailable(obstacle.into()));
    }
    store.zone().sync()?;
    store.zone().read_barrier(ReadSet::Anything)?;
    store.uploads.backoff.end_pause();
    access::check(store)?;
    if access::is_usable(store)? && migration::remaining(store)?.is_empty() {
        checks::check_chains(store, depth)?;
        checks::note_live_damage(store)?;
    }
    let at_start = store.pending()?;
    if at_start.is_empty() && backup::is_current(store)? && !backup::is_wanted(store)? {
        return status::check_reachable(store);
    }
    let mut requested = None;
    let mut may_retry = true;
    let mut progress = upload::Progress::start();
    loop {
        if let Err(error) = status::check_reachable(store) {
            let freed_bytes = {
                let _no_maintenance = store.maintenance.lock();
                full_store::free(store, Expiry::Oldest)?
            };
            // The maintenance may have freed it first.
            access::check(store)?;
            if freed_bytes == 0 && (status::check_reachable(store).is_err() || !may_retry) {
                return Err(error);
            }
            may_retry = freed_bytes > 0;
        }
        let left = store.pending()?.into_iter().filter(|(id, _)| at_start.contains_key(id));
        let bytes = left.map(|(_, bytes)| bytes).sum::<u64>();
        let all_bytes = bytes + migration::remaining(store)?.values().sum::<u64>();
        match (requested, backup::newest(store)?) {
            (Some(after), Some(newest)) if newest > after => return status::check_complete(store, newest),
            // The backup uploads the rest.
            (None, _) if bytes <= upload::object_bytes() => requested = Some(backup::request(store)?),
            _ => {}
        }
        store.uploads.hurry();
        if progress.stalled_for(store, all_bytes)? >= FLUSH_TIMEOUT || store.members.obstacle().is_some() {
            return Err(Error::Unavailable(
                "uploads or the backup make no progress: see `nexus-fuse status` on each member".into(),
            ));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
