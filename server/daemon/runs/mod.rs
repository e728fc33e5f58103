//! Numbers a volume's runs, and executes the requests about them.
//!
//! A run in the volume is shown and undone through its snapshots (`in_volume`). Only a user's private volume has runs in
//! tracked directories (`tracked`), and branches of those (`branches`). The requests reach both kinds through `history`.

mod branches;
mod commits;
mod context;
mod diffs;
mod grants;
mod held;
mod history;
mod in_volume;
mod ledger;
mod losses;
mod plain_builds;
mod requests;
mod selection;
mod steps;
mod timeline;
mod tracked;
mod undo;
mod versions;
mod volume_diff;
mod volume_losses;
mod workspaces;

use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use nexus::state::{Condition, ConditionKind};
use nexus_control::{PortGrant, PortOutcome, PrivateFolder, RunState, RunStatus};
use nexus_errors::{CodedResult, error};
use nexus_held::HeldStore;
pub use nexus_held::shell_word;
pub use nexus_history::rules::ignore::is_plain_build_name;
pub use nexus_hostfs::ChangeClock;
use nexus_hostfs::{Counted, HostFs, LineCounts, Recorder, WorkAhead};
use nexus_kernel::{Clock, SystemClock, Timestamp};
use nexus_services::{Caller, MountMap, Services, View};
use parking_lot::{Condvar, Mutex};

pub(crate) use self::held::forget_earlier_branch;
use self::ledger::Ledger;
pub use self::ledger::{release_reserve_if_full, saved_space};
pub(crate) use self::requests::{answer, answer_for_tracked};
use self::steps::activity::Activity;
use self::steps::log::StepLog;
pub(crate) use self::workspaces::{SessionFiles, WorkspaceClient};
use crate::Served;

/// After this much time in build directories, the summary suggests `--plain-builds`.
const NOTICEABLE_BUILD_TIME: Duration = Duration::from_secs(2);

/// The runs of a volume on this node.
pub struct Runs {
    ledger: Arc<Ledger>,
    private: Option<PrivateFolder>,
    /// The runs that this daemon has started, until they have ended.
    active: Mutex<HashMap<u64, Active>>,
    /// Signalled when a run has applied further network rules.
    applied: Condvar,
    branches: branches::Branches,
    held: Arc<HeldStore>,
    sessions: workspaces::Sessions,
    /// Held while a run starts, since that chooses its agent's name.
    starting: Mutex<()>,
    /// Held while a run ends, so that a second caller waits for the first.
    ending: Mutex<()>,
    /// That of the run that has ended last.
    counted_ahead: Mutex<Option<CountedAhead>>,
    /// Whether what a crash has left has been completed.
    is_recovered: Mutex<bool>,
    requests: AtomicUsize,
    last_request: Mutex<Instant>,
    is_closed: Mutex<bool>,
}

struct Active {
    agent: String,
    generation: u64,
    keep_sec: u64,
    tracked: Option<TrackedRun>,
    activity: Arc<Activity>,
    /// [`Ledger::spare_disk_bytes`] at its start.
    first_spare_bytes: u64,
    /// The hosts that an admin has allowed since, or `None` without network rules.
    allowed: Option<Vec<String>>,
    /// How many of them are in effect.
    applied: usize,
    /// The ports for whose outcome an admin waits.
    ports: HashMap<PortGrant, Option<PortOutcome>>,
}

#[derive(Clone)]
struct TrackedRun {
    recorder: Arc<Recorder>,
    fs: Arc<HostFs>,
    ahead: Arc<WorkAhead>,
}

/// What was counted while a run went on, for its summary.
struct CountedAhead {
    number: u64,
    lines: LineCounts,
}

/// Who has sent a request, and to which volume.
pub(crate) struct Context<'a> {
    pub served: &'a Served,
    pub runs: &'a Runs,
    pub caller: &'a Caller,
    pub mounts: &'a MountMap,
}

/// Counts a request in progress.
pub(crate) struct Busy<'a>(&'a Runs);

impl Drop for Busy<'_> {
    fn drop(&mut self) {
        *self.0.last_request.lock() = Instant::now();
        self.0.requests.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Another user's new agent may have the name of a removed one, so the sender of the run counts too.
fn is_own(services: &Services, caller: &Caller, run: &RunStatus) -> bool {
    caller.is_admin()
        || services.lineage(caller).is_ok_and(|own| run.lineage.ends_with(&own))
            && services.acts_for(caller, &format!("agent:{}", run.agent)).unwrap_or(false)
            // A run of a workspace has no start until its first change.
            && (run.started == 0
                || services.user_since_ns(caller).is_ok_and(|since_ns| run.started >= since_ns.div_euclid(1_000_000_000)))
}

fn now_sec() -> i64 {
    SystemClock.now().sec
}

fn nanoseconds(time: Timestamp) -> i64 {
    time.sec.saturating_mul(1_000_000_000) + i64::from(time.nsec)
}

fn now_ns() -> i64 {
    nanoseconds(SystemClock.now())
}

impl Runs {
    /// For the volume in a data directory. Nothing is read yet.
    pub fn new(data: &Path) -> Arc<Runs> {
        Arc::new(Runs {
            ledger: Ledger::new(data),
            private: PrivateFolder::around(data),
            active: Mutex::default(),
            applied: Condvar::new(),
            branches: branches::Branches::new(data),
            held: HeldStore::new(data),
            sessions: Arc::default(),
            starting: Mutex::default(),
            ending: Mutex::default(),
            counted_ahead: Mutex::default(),
            is_recovered: Mutex::default(),
            requests: AtomicUsize::new(0),
            last_request: Mutex::new(Instant::now()),
            is_closed: Mutex::default(),
        })
    }

    /// Whether the volume is a user's private one.
    pub fn is_private(&self) -> bool {
        self.private.is_some()
    }

    /// A warning for each run that cannot be read. It is no error, since a power cut can blank a record that is new.
    pub(crate) fn conditions(&self) -> Vec<Condition> {
        let mut errors = match self.ledger.unreadable() {
            Ok(runs) => runs.iter().map(ledger::Unreadable::error).collect(),
            Err(error) => vec![error],
        };
        errors.extend(self.ledger.check_limit().err());
        errors.iter().map(|error| Condition::new(ConditionKind::DiskError, error.to_string()).warning()).collect()
    }

    pub(crate) fn mark_busy(&self) -> Busy<'_> {
        self.requests.fetch_add(1, Ordering::SeqCst);
        Busy(self)
    }

    /// Refuses all further requests about runs, if for `idle` there has been neither a run nor a request.
    pub fn close_if_idle(&self, idle: Duration) -> bool {
        let mut is_closed = self.is_closed.lock();
        let is_in_use = self.requests.load(Ordering::SeqCst) > 0 || !self.active.lock().is_empty();
        *is_closed |= !is_in_use && self.last_request.lock().elapsed() >= idle;
        *is_closed
    }

    /// The files of a run's tracked directory, if it has one.
    pub fn files_of(&self, agent: &str, generation: u64) -> Option<Arc<HostFs>> {
        let active = self.active.lock();
        let run = active.values().find(|run| run.agent == agent && run.generation == generation)?;
        Some(run.tracked.as_ref()?.fs.clone())
    }

    /// Has Linux write back what the runs in a tracked directory have stored through shared mappings. Written back after a
    /// checkpoint, undo or merge, such a page would be missing from it or overwrite its result.
    fn write_back(&self, dir: &Path) -> CodedResult<()> {
        let open: Vec<_> =
            self.active.lock().iter().filter_map(|(number, run)| Some((*number, run.tracked.clone()?))).collect();
        for (number, TrackedRun { fs, .. }) in open {
            if self
                .ledger
                .get(number)
                .is_ok_and(|run| run.directory.0.starts_with(dir) || dir.starts_with(&run.directory.0))
            {
                fs.write_back()?;
            }
        }
        Ok(())
    }

    /// Goes on with a run of the previous daemon, whose view this one has taken over.
    pub fn adopt(&self, agent: &str, generation: u64) {
        if let Some(run) = self.ledger.all().into_iter().rfind(|run| run.agent == agent && run.generation == generation)
        {
            let keep_sec = run.expires.saturating_sub(run.started).unsigned_abs();
            let work = StepLog::read(&self.ledger, &run).and_then(|log| log.last_work());
            let work = work.inspect_err(|error| tracing::warn!("{error}")).unwrap_or_default();
            let active = Active {
                agent: run.agent,
                generation,
                keep_sec,
                tracked: None,
                activity: Arc::new(Activity::adopted(work)),
                first_spare_bytes: self.ledger.spare_disk_bytes(),
                allowed: Some(Vec::new()),
                applied: 0,
                ports: HashMap::new(),
            };
            self.active.lock().insert(run.number, active);
        }
    }

    /// Returns a run, if it is of one of the caller's agents. For an admin, all are.
    pub(crate) fn own(&self, services: &Services, caller: &Caller, number: u64) -> CodedResult<RunStatus> {
        let run = self.ledger.get(number)?;
        if is_own(services, caller, &run) { Ok(run) } else { Err(ledger::no_such_run(number)) }
    }

    /// Goes on with a run whose client has outlived the previous daemon. One that is active stays as it is.
    pub(crate) fn resume(&self, number: u64) -> CodedResult<()> {
        let RunStatus { agent, generation, .. } = self.ledger.get(number)?;
        if self.active.lock().contains_key(&number) {
            return Ok(());
        }
        self.adopt(&agent, generation);
        self.ledger.change(number, false, |run| run.state = RunState::Running)
    }

    /// The number of an active run.
    fn number_of(&self, agent: &str, generation: u64) -> Option<u64> {
        let is_it = |run: &Active| run.agent == agent && run.generation == generation;
        self.active.lock().iter().find(|(_, run)| is_it(run)).map(|(number, _)| *number)
    }

    /// What an active run has done in its current step.
    fn activity(&self, number: u64) -> CodedResult<Arc<Activity>> {
        let activity = self.active.lock().get(&number).map(|run| run.activity.clone());
        activity.ok_or_else(|| error!(InvalidState, "run {number} has ended"))
    }

    /// Has the timeline of a run follow the changes in its view.
    pub fn observe(&self, view: &View, agent: &str, generation: u64) {
        if let Some(Ok(activity)) = self.number_of(agent, generation).map(|number| self.activity(number)) {
            view.observe(activity);
        }
    }

    /// Records a run's current step for the next daemon, and returns the descriptor of its sandbox's /proc.
    pub fn hand_over(&self, agent: &str, generation: u64) -> Option<OwnedFd> {
        let number = self.number_of(agent, generation)?;
        self.end_last_step(number).unwrap_or_else(|error| tracing::warn!("{error}"));
        self.activity(number).ok()?.processes()
    }

    /// Takes the result of [`Runs::hand_over`]. Without it, the run's supervisor sends the descriptor again.
    pub fn adopt_processes(&self, agent: &str, generation: u64, processes: Option<OwnedFd>) {
        if let Some(Ok(activity)) = self.number_of(agent, generation).map(|number| self.activity(number)) {
            let _ = activity.set_processes(processes);
        }
    }

    fn end_last_step(&self, number: u64) -> CodedResult<()> {
        StepLog::read(&self.ledger, &self.ledger.get(number)?)?.end_step(self.activity(number)?.take())
    }

    /// Ends the run whose view has closed.
    pub fn view_closed(&self, agent: &str, generation: u64) {
        let _busy = self.mark_busy();
        self.finish_overlay(agent, generation);
        if let Some(Err(error)) = self.number_of(agent, generation).map(|number| self.end(number)) {
            tracing::error!("cannot end a run of agent {agent}: {error}");
        }
    }

    /// Ends all runs, because the daemon is exiting.
    pub fn end_all(&self) {
        let runs: Vec<_> = self.active.lock().values().map(|run| (run.agent.clone(), run.generation)).collect();
        runs.iter().for_each(|(agent, generation)| self.view_closed(agent, *generation));
    }

    fn end(&self, number: u64) -> CodedResult<()> {
        let _ending = self.ending.lock();
        let Some(tracked) = self.active.lock().get(&number).map(|run| run.tracked.clone()) else { return Ok(()) };
        let mut build_sec = None;
        let mut plain_notice = None;
        if let Some(tracked) = &tracked {
            let Counted { lines, build_time } = tracked.ahead.stop();
            build_sec = (build_time >= NOTICEABLE_BUILD_TIME).then_some(build_time.as_secs());
            plain_notice = plain_builds::runnable_notice(&tracked.fs);
            *self.counted_ahead.lock() = Some(CountedAhead { number, lines });
            self.ledger.halve_reserve_if_full();
        }
        let recorder = tracked.map(|tracked| tracked.recorder);
        let synced = recorder.as_ref().map_or(Ok(()), |recorder| recorder.sync());
        let has_changes = recorder.as_ref().is_some_and(|recorder| !recorder.is_empty());
        let keep_sec = self.active.lock().get(&number).map_or(0, |run| run.keep_sec);
        let notices = recorder.as_ref().map(|recorder| recorder.notices()).unwrap_or_default();
        let saved = self.ledger.change(number, has_changes, |run| {
            run.notices.extend(notices);
            run.notices.extend(plain_notice.clone());
            run.plain_notes.extend(plain_notice);
            run.build_sec = build_sec;
            let now = SystemClock.now();
            run.state = RunState::Finished;
            run.ended_ns = Some(nanoseconds(now));
            run.expires = now.sec.saturating_add_unsigned(keep_sec);
            if let Some(recorder) = &recorder {
                run.saved_bytes = recorder.saved_bytes();
            }
        });
        let refused = recorder.map_or(0, |recorder| recorder.refused_changes());
        let saved = saved.and_then(|()| {
            if refused > 0 { self.ledger.change(number, false, |run| run.refused = refused) } else { Ok(()) }
        });
        self.end_last_step(number).unwrap_or_else(|error| tracing::warn!("{error}"));
        self.active.lock().remove(&number);
        synced
            .map_err(|error| nexus_errors::CodedError::from(error).context("cannot make the run's changes durable"))
            .and(saved)
    }

    /// Completes, once, what a crash has left: runs that did not end, and undos and merges that were being applied.
    fn recover(&self) {
        let mut is_recovered = self.is_recovered.lock();
        if std::mem::replace(&mut *is_recovered, true) {
            return;
        }
        let is_orphan = |number: u64| !self.active.lock().contains_key(&number);
        for run in self.ledger.all().iter().filter(|run| run.state == RunState::Running && is_orphan(run.number)) {
            let saved_bytes = run.tracked.then(|| tracked::recover(self, run)).transpose().unwrap_or_else(|error| {
                tracing::error!("cannot recover run {}: {error}", run.number);
                None
            });
            let notice = self.held_notice_after_crash(run);
            let interrupted = self.ledger.change(run.number, true, |run| {
                run.notices.extend(notice);
                run.state =
                    if run.kind == nexus_control::RunKind::Run { RunState::Interrupted } else { RunState::Finished };
                run.saved_bytes = saved_bytes.unwrap_or(run.saved_bytes);
                run.expires = run.expires.max(now_sec() + tracked::OWN_KEEP_SEC);
            });
            interrupted.unwrap_or_else(|error| tracing::error!("{error}"));
        }
        self.ledger.recount();
        self.ledger.remove_expired();
    }
}
