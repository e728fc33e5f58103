//! Hands the command of an attempt to a remote worker. Everything else, from the mark to the merge, stays on this node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_kernel::util::text::printable;
use parking_lot::{Condvar, Mutex};

use super::attempt::Attempt;
use super::queue::POLL_INTERVAL;
use super::{Scheduler, store};
use crate::api::jobs::{Assignment, JobResponse};
use crate::api::{Connection, Exit, HostUser, Launch};
use crate::error::{Error, Result, invalid};
use crate::event_bus::Topic;
use crate::namespaces::View;
use crate::tasks::{Stream, Task, Watcher, bundles};
use crate::util::random;

const MAX_WAIT: Duration = Duration::from_secs(5);
const STEP: Duration = Duration::from_millis(100);
const MAX_NAME_BYTES: usize = 128;
/// There are no more kinds of resource limits.
const MAX_LIMITS: usize = 4;

/// The worker of one attempt.
pub(crate) struct RemoteWorker {
    /// Comparing hashes tells nothing about the ticket through its timing.
    ticket_hash: String,
    lease: Duration,
    state: Mutex<State>,
    changed: Condvar,
}

struct State {
    heard: Instant,
    /// Set while the command may run.
    command: Option<(Task, Launch)>,
    /// Each closes a view.
    views: Vec<Box<dyn FnOnce() + Send>>,
    output: Vec<u8>,
    limits_hit: Vec<String>,
    exit: Option<Exit>,
}

impl RemoteWorker {
    pub(super) fn is_overdue(&self) -> bool {
        let state = self.state.lock();
        state.exit.is_none() && state.heard.elapsed() > self.lease
    }

    /// Offers a command to the worker, and waits for it to end. Its views are closed afterwards.
    pub(super) fn run(&self, task: &Task, launch: Launch, watcher: &mut dyn Watcher) -> Exit {
        // The worker enforces the timeout. This is for one that does not.
        let (started, allowed) =
            (Instant::now(), Duration::from_millis(launch.timeout_ms).saturating_add(2 * self.lease));
        self.state.lock().command = Some((task.clone(), launch));
        self.changed.notify_all();
        let exit = loop {
            let mut state = self.state.lock();
            self.changed.wait_while_for(&mut state, |state| state.exit.is_none(), STEP);
            let (output, exit) = (std::mem::take(&mut state.output), state.exit.clone());
            state.limits_hit.drain(..).for_each(|limit| watcher.limit_hit(&limit));
            drop(state);
            watcher.output(Stream::Output, &output);
            match exit {
                Some(exit) => break exit,
                None if !watcher.may_continue() => break Exit::Stopped,
                None if started.elapsed() > allowed => break Exit::TimedOut,
                None => {}
            }
        };
        let mut state = self.state.lock();
        state.command = None;
        state.exit.get_or_insert(Exit::Stopped);
        let views = std::mem::take(&mut state.views);
        drop(state);
        views.into_iter().for_each(|close| close());
        exit
    }
}

impl Scheduler {
    /// Waits a while for a job, and starts an attempt for a worker.
    pub(super) fn take(&self, name: &str, wait: Duration) -> Result<Option<Assignment>> {
        if name.is_empty() || name.len() > MAX_NAME_BYTES || printable(name).to_string() != name {
            return Err(invalid!("a worker's name has 1 to {MAX_NAME_BYTES} bytes, and no control characters"));
        }
        let deadline = Instant::now() + wait.min(MAX_WAIT);
        while self.is_running() {
            let (seen, settings) = (self.parts.bus.count(Topic::Jobs), self.settings()?);
            if let Some(job) = self.claim(&settings, Some(name))? {
                let ticket = format!("{}{:016x}{:016x}", Assignment::TICKET_PREFIX, random()?, random()?);
                let state = State {
                    heard: Instant::now(),
                    command: None,
                    views: Vec::new(),
                    output: Vec::new(),
                    limits_hit: Vec::new(),
                    exit: None,
                };
                let worker = RemoteWorker {
                    ticket_hash: bundles::sha256(ticket.as_bytes()),
                    lease: Duration::from_secs(settings.lease_sec),
                    state: Mutex::new(state),
                    changed: Condvar::new(),
                };
                let assignment =
                    Assignment { job: job.id, attempt: job.attempt(), ticket, lease_sec: settings.lease_sec };
                return self.spawn(job, Some(worker)).map(|()| Some(assignment));
            }
            match deadline.checked_duration_since(Instant::now()) {
                Some(left) => self.parts.bus.wait(Topic::Jobs, seen, left.min(POLL_INTERVAL)),
                None => break,
            }
        }
        Ok(None)
    }

    /// Calls `work` for the worker of a ticket, if its attempt is still wanted.
    fn with_worker<T>(&self, ticket: &str, work: impl FnOnce(&RemoteWorker) -> Option<T>) -> Option<T> {
        let hash = bundles::sha256(ticket.as_bytes());
        let is_its = |attempt: &&Arc<Attempt>| attempt.worker.as_ref().is_some_and(|worker| worker.ticket_hash == hash);
        let attempt = self.attempts.lock().iter().find(is_its).cloned();
        work(attempt.filter(|attempt| self.may_continue(attempt))?.worker.as_ref()?)
    }

    pub(super) fn prepared(&self, ticket: &str) -> JobResponse {
        let launch = self.with_worker(ticket, |worker| {
            let mut state = worker.state.lock();
            state.heard = Instant::now();
            worker.changed.wait_while_for(&mut state, |state| state.command.is_none(), STEP);
            state.exit.is_none().then(|| state.command.as_ref().map(|(_, launch)| Box::new(launch.clone())))
        });
        launch.map_or(JobResponse::MayContinue(false), JobResponse::Prepared)
    }

    /// Returns whether the worker is to go on.
    pub(super) fn report(&self, ticket: &str, output: &[u8], exit: Option<Exit>) -> bool {
        let report = |worker: &RemoteWorker| {
            let mut state = worker.state.lock();
            state.exit.is_none().then(|| {
                state.output.extend_from_slice(output);
                let excess = state.output.len().saturating_sub(2 * store::MAX_OUTPUT_BYTES as usize);
                state.output.drain(..excess);
                (state.heard, state.exit) = (Instant::now(), exit);
                worker.changed.notify_all();
            })
        };
        self.with_worker(ticket, report).is_some()
    }

    /// Records what a worker's command has done under its network rules and limits. Returns whether it may go on.
    pub(super) fn report_use(&self, ticket: &str, connections: &[Connection], limits_hit: &[String]) -> bool {
        let report = |worker: &RemoteWorker| {
            let mut state = worker.state.lock();
            state.limits_hit.extend(limits_hit.iter().take(MAX_LIMITS).map(|limit| printable(limit).to_string()));
            state.command.as_ref().map(|(task, _)| task.identity.name.clone())
        };
        let Some(principal) = self.with_worker(ticket, report) else { return false };
        connections.iter().for_each(|one| self.parts.log.note_action(&principal, one.op(), one.to_string()));
        true
    }

    /// Returns the principal and the Unix user of a ticket's command, while that may run.
    pub(crate) fn ticket_holder(&self, ticket: &str) -> Result<(String, HostUser)> {
        let describe = |(task, launch): &(Task, Launch)| (task.identity.name.clone(), launch.user);
        self.with_worker(ticket, |worker| worker.state.lock().command.as_ref().map(describe)).ok_or_else(ended)
    }

    /// Opens the view of a ticket's command. It closes when the command ends.
    pub(crate) fn open_view(&self, ticket: &str) -> Result<View> {
        let open = |worker: &RemoteWorker| {
            let task = worker.state.lock().command.as_ref()?.0.clone();
            let (view, mut state) = (self.parts.tasks.open(&task), worker.state.lock());
            let Ok(opened) = &view else { return Some(view) };
            if state.command.is_none() {
                opened.closer()();
                return None;
            }
            state.views.push(Box::new(opened.closer()));
            Some(view)
        };
        self.with_worker(ticket, open).unwrap_or_else(|| Err(ended()))
    }
}

fn ended() -> Error {
    Error::Denied("the job's attempt has ended".into())
}
