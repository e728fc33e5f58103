//! [`PinFollower`]: fetches new content below the pinned paths of one zone, and knows whether some is missing.

use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_kernel::Result;
use nexus_zone::cluster::node::JoinedZone;
use nexus_zone::cluster::replication::SharedContent;
use parking_lot::Mutex;

use super::pass::{Pass, Shortfall, Task};
use super::{Pins, load};
use crate::volume::engine::Engine;

/// After this time, a tick begins no further step.
const TICK_BUDGET: Duration = Duration::from_millis(15);
/// The same while a check has been requested.
const HURRIED_TICK_BUDGET: Duration = Duration::from_secs(1);
/// The pause after a pass that has failed to fetch something.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// How often an offline member checks again, if its cache may lose content or it may have deleted what is missing.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);

/// What the follower has found out.
#[derive(Clone, Default)]
pub(in crate::volume::zones) struct PinProgress {
    /// Why content is missing, if the last pass has found that some is.
    pub shortfall: Option<Shortfall>,
    /// The number of checks that were requested.
    requested: u64,
    /// How many of them came before the beginning of the last finished pass.
    answered: u64,
}

impl PinProgress {
    /// Counts the progress as behind until a pass that begins after this call has ended.
    pub(crate) fn request_check(&mut self) {
        self.requested += 1;
    }

    /// Whether a requested check has not ended, so that content may be missing without a known shortfall.
    pub(crate) fn is_behind(&self) -> bool {
        self.answered < self.requested
    }

    /// Whether pinned content is missing, or may be.
    pub(crate) fn is_incomplete(&self) -> bool {
        self.shortfall.is_some() || self.is_behind()
    }
}

/// What decides the result of a pass.
#[derive(Default, PartialEq)]
struct Scope {
    task: Task,
    /// The zone's applied entries, if they can change the pinned content.
    applied: Option<u64>,
    pins: Pins,
    /// Offline, a pass sees the branch, which lacks the other members' new files.
    is_offline: bool,
}

pub(in crate::volume::zones::offline) struct PinFollower {
    engine: Arc<Engine>,
    shared: Arc<SharedContent>,
    joined: Arc<JoinedZone>,
    pass: Option<Pass>,
    /// As of the beginning of the last pass.
    scope: Scope,
    /// The checks that were requested before the last pass began.
    requested: u64,
    /// When to repeat the last pass although its scope has not changed.
    retry_at: Option<Instant>,
}

impl PinFollower {
    pub(crate) fn new(engine: Arc<Engine>, shared: Arc<SharedContent>, joined: Arc<JoinedZone>) -> PinFollower {
        PinFollower { engine, shared, joined, pass: None, scope: Scope::default(), requested: 0, retry_at: None }
    }

    /// Whether a pass is in progress, or is to be repeated.
    pub(crate) fn has_work(&self) -> bool {
        self.pass.is_some() || self.retry_at.is_some()
    }

    /// Does a bounded amount of work, and none while the result of the last pass holds. Each pass ends by updating
    /// `progress`.
    pub(crate) fn tick(&mut self, progress: &Mutex<PinProgress>) {
        let before = progress.lock().clone();
        let mut pass = match self.resume_or_begin(&before) {
            Ok(Some(pass)) => pass,
            Ok(None) => return progress.lock().answered = self.requested,
            Err(error) => return self.finish(Some(error.into()), progress),
        };
        let until = Instant::now() + if before.is_behind() { HURRIED_TICK_BUDGET } else { TICK_BUDGET };
        while pass.step(&self.engine, &self.shared, &self.joined) {
            if Instant::now() >= until {
                return self.pass = Some(pass);
            }
        }
        self.finish(pass.shortfall, progress);
    }

    /// Returns the pass in progress, unless one of its pins has been removed. It would then fetch content that nobody
    /// wants, which could evict the content of the other pins.
    fn resume_or_begin(&mut self, progress: &PinProgress) -> Result<Option<Pass>> {
        if let Some(pass) = self.pass.take() {
            if self.scope.pins.is_subset(&load(&self.engine, &self.joined)?.0) {
                return Ok(Some(pass));
            }
            // The abandoned pass has no result that could still hold.
            self.retry_at = Some(Instant::now());
        }
        self.begin(progress)
    }

    /// Begins a pass, unless the result of the last one still holds.
    fn begin(&mut self, progress: &PinProgress) -> Result<Option<Pass>> {
        self.requested = progress.requested;
        let zone = self.joined.zone();
        let is_offline = zone.switch().is_offline();
        let follows_log = !is_offline || self.joined.store_writer().is_some() && zone.switch().follows_log_offline();
        let task = if follows_log && !self.engine.fs.is_read_only() { Task::Fetch } else { Task::Check };
        // The scope shows neither changes to the branch, nor evictions, nor that a shortfall has ended.
        let may_differ = is_offline || self.engine.content.has_remote_store() || progress.shortfall.is_some();
        let is_due = match self.retry_at {
            _ if progress.is_behind() => may_differ,
            Some(at) if Instant::now() < at && is_offline == self.scope.is_offline => return Ok(None),
            retry => retry.is_some(),
        };
        let applied = follows_log.then(|| zone.replica().applied());
        let scope = Scope { task, applied, pins: load(&self.engine, &self.joined)?.0, is_offline };
        if !is_due && scope == self.scope {
            return Ok(None);
        }
        self.scope = scope;
        Pass::new(&*self.joined.served(), &self.scope.pins, task).map(Some)
    }

    fn finish(&mut self, mut shortfall: Option<Shortfall>, progress: &Mutex<PinProgress>) {
        if matches!(shortfall, Some(Shortfall::Offline)) && self.engine.fs.is_read_only() {
            shortfall = Some(Shortfall::ReadOnly);
        }
        let may_evict = self.engine.content.has_remote_store() && !self.scope.pins.is_empty();
        let delay = match (&shortfall, self.scope.task) {
            (Some(Shortfall::Failed(_)), _) | (Some(Shortfall::Offline), Task::Fetch) => Some(RETRY_DELAY),
            (_, Task::Check) if self.scope.is_offline && (shortfall.is_some() || may_evict) => Some(RECHECK_INTERVAL),
            _ => None,
        };
        self.retry_at = delay.map(|delay| Instant::now() + delay);
        let mut progress = progress.lock();
        if let (None, Some(why)) = (&progress.shortfall, &shortfall) {
            tracing::warn!("zone {}: some pinned content is not on this node: {why}", self.joined.name());
        }
        progress.shortfall = shortfall;
        progress.answered = self.requested;
    }
}
