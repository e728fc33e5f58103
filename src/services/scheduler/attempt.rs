//! Runs one attempt of a job: marks it in the zone, prepares its inputs, runs its command on a branch, and merges that.

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use nexus_kernel::model::{Attempt as Mark, AttemptState};
use nexus_kernel::util::text::printable;
use nexus_kernel::{Error as KernelError, FileId};

use super::job::Job;
use super::remote::RemoteWorker;
use super::{Scheduler, store};
use crate::api::jobs::{Inputs, Outcome};
use crate::api::{Bundle, Exit, Launch, RawPath};
use crate::context::Variables;
use crate::error::{Error, Result};
use crate::event_bus::Topic;
use crate::principal::Principal;
use crate::tasks::{Stream, Task, Watcher, bundles};

/// How long output waits before it is stored.
const OUTPUT_INTERVAL: Duration = Duration::from_millis(250);
/// The directory in [`Launch::FILES`] that has the context.
const CONTEXT_DIR: &str = "context";

/// An attempt whose lease this node holds.
pub(crate) struct Attempt {
    /// The job as it was when the attempt started.
    pub job: Job,
    /// Why it has to end early.
    pub stop: OnceLock<Outcome>,
    pub worker: Option<RemoteWorker>,
}

/// How an attempt has ended, with the details.
struct End(Outcome, String);

impl From<Error> for End {
    fn from(error: Error) -> End {
        let is_transient =
            matches!(&error, Error::Volume(cause) if cause.is_indeterminate()) || matches!(error, Error::Store(_));
        End(if is_transient { Outcome::Interrupted } else { Outcome::Failed }, error.to_string())
    }
}

fn interrupted(error: impl ToString) -> End {
    End(Outcome::Interrupted, error.to_string())
}

impl Scheduler {
    /// Runs a job that has been claimed, on a thread of its own.
    pub(super) fn spawn(&self, job: Job, worker: Option<RemoteWorker>) -> Result<()> {
        let (this, attempt) =
            (self.this.upgrade().ok_or(KernelError::Stale)?, Arc::new(Attempt { job, stop: OnceLock::new(), worker }));
        // The lock keeps the thread from looking for its entry before that is there.
        let (mut attempts, own) = (self.attempts.lock(), attempt.clone());
        let run = move || {
            if let Err(error) = this.run(&own) {
                tracing::warn!("job {} returns to the queue when its lease expires: {error}", own.job.id);
            }
            this.attempts.lock().retain(|other| !Arc::ptr_eq(other, &own));
            this.parts.bus.wake(Topic::Jobs);
        };
        let spawned = std::thread::Builder::new().name("job".into()).spawn(run);
        spawned.map_err(|error| KernelError::from_io("start a job's thread", &error))?;
        attempts.push(attempt);
        Ok(())
    }

    pub(super) fn await_attempts(&self) {
        loop {
            let seen = self.parts.bus.count(Topic::Jobs);
            if self.attempts.lock().is_empty() {
                return;
            }
            self.parts.bus.wait(Topic::Jobs, seen, Duration::from_secs(1));
        }
    }

    /// Whether an attempt is still wanted.
    pub(super) fn may_continue(&self, attempt: &Attempt) -> bool {
        if !self.is_running() {
            let _ = attempt.stop.set(Outcome::Interrupted);
        } else if attempt.worker.as_ref().is_some_and(RemoteWorker::is_overdue) {
            let _ = attempt.stop.set(Outcome::LeaseLost);
        }
        attempt.stop.get().is_none()
    }

    fn run(&self, attempt: &Attempt) -> Result<()> {
        let mut merge_zone = None;
        let (Ok(End(mut outcome, mut detail)) | Err(End(mut outcome, mut detail))) =
            self.try_run(attempt, &mut merge_zone);
        // A merge that has returned an error may have been committed, or may still be.
        if let Some(zone) = merge_zone.filter(|_| outcome != Outcome::Merged)
            && self.revoke(&attempt.job, &zone)?
        {
            (outcome, detail) = (Outcome::Merged, String::new());
        }
        let has_succeeded = matches!(outcome, Outcome::Merged | Outcome::Finished);
        self.conclude(&attempt.job, |job| match attempt.stop.get() {
            Some(stop) if !has_succeeded => Some((*stop, String::new())),
            _ if !has_succeeded && job.due_ms < self.parts.clock().now_ms() => {
                Some((Outcome::LeaseLost, String::new()))
            }
            _ => Some((outcome, detail.clone())),
        })
    }

    /// Sets `merge_zone` before it tries to merge.
    fn try_run(&self, attempt: &Attempt, merge_zone: &mut Option<[u8; 16]>) -> Result<End, End> {
        let (job, tasks, host) = (&attempt.job, &self.parts.tasks, &self.parts.host);
        let (definition, rights) = (job.definition(), &job.definition().rights);
        let mut task = tasks.surveyed_task(rights)?;
        let fence = self.parts.namespaces.task_viewpoint(&task)?.fence();
        let home = tasks.writable_dir(rights, &task)?;
        let zone = home.map(|home| self.parts.tree.key(home)).transpose()?.map(|key| key.zone);
        let mark = Mark { job: job.mark, number: job.attempt(), state: AttemptState::Running };
        match home.map(FileId::zone).map_or(Ok(()), |zone| host.set_attempt(zone, mark)) {
            Err(KernelError::Exists) => return Ok(End(Outcome::Merged, "by an earlier attempt".into())),
            marked => marked.map_err(interrupted)?,
        }

        let script = definition.program.load_script(&mut self.parts.db.read()?)?;
        let mut launch =
            tasks.launch(&definition.program, script, rights, Duration::from_secs(definition.timeout_sec))?;
        launch.joins_output = true;
        // The rules of its view, which are added below, have no secrets.
        let mut with_secrets = rights.scope.containment.clone();
        with_secrets.retain(|one| one.secrets.is_some());
        launch.contain(&with_secrets);
        let (inputs, context) = self.gather(attempt, &task)?;
        self.confirm(job, zone, &inputs, context.as_ref())?;
        add_inputs(&mut launch, job, &job.submitted.local_variables(&self.parts.tree)?, context);
        let branch = home
            .map(|home| tasks.branch(home, None, Some((task.clone(), launch.user))))
            .transpose()
            .map_err(interrupted)?;
        (task.is_read_only, task.branch) = (branch.is_none(), branch.as_ref().map(|branch| branch.name.clone()));
        task.skills = Some(inputs.skills);

        let mut output = Output {
            scheduler: self,
            attempt,
            pending: Vec::new(),
            limits_hit: String::new(),
            end: 0,
            stored: Instant::now(),
        };
        let exit = match &attempt.worker {
            Some(worker) => {
                launch.contain(&self.parts.namespaces.task_viewpoint(&task)?.containment());
                worker.run(&task, launch, &mut output)
            }
            None if !tasks.has_runner() => Exit::Stopped,
            None => tasks.try_run(&task, &launch, &mut output)?,
        };
        output.store();
        let of_rules = self.parts.namespaces.task_viewpoint(&task).map(|rights| rights.containment());
        let timeout_sec =
            of_rules.iter().flatten().filter_map(|one| one.timeout_sec).fold(definition.timeout_sec, u64::min);
        match exit {
            _ if !self.may_continue(attempt) => return Err(interrupted("")),
            Exit::Status(0) => {}
            Exit::TimedOut => {
                return Err(End(Outcome::TimedOut, format!("after {} s{}", timeout_sec, output.limits_hit)));
            }
            Exit::Status(_) | Exit::Failed(_) if attempt.worker.is_some() || tasks.has_runner() => {
                return Err(End(Outcome::Failed, format!("the command {exit}{}", output.limits_hit)));
            }
            _ => return Err(interrupted("its worker exited")),
        }
        let Some(branch) = &branch else { return Ok(End(Outcome::Finished, String::new())) };

        // The work of an agent that has been suspended or removed meanwhile must not land.
        if self.parts.namespaces.task_viewpoint(&task)?.fence() != fence {
            return Err(End(Outcome::Failed, format!("{} has been suspended meanwhile", task.identity.name)));
        }
        if store::get(&mut self.parts.db.read()?, job.id)?.is_some_and(|job| job.is_cancelling) {
            return Err(End(Outcome::Cancelled, String::new()));
        }
        *merge_zone = zone;
        let principal = (task.identity.principal()? != Principal::Owner).then_some(&*task.identity.name);
        let merged = host.merge_job(&branch.name, principal, (job.id, mark), &|| self.may_continue(attempt));
        // A merge is refused while its hooks cannot be looked up, which is no failure of the job.
        let merged = merged.map_err(|error| self.parts.revision.current().err().unwrap_or(error))?;
        let conflicts: Vec<_> = merged.conflicts.iter().take(10).map(|path| printable(path).to_string()).collect();
        Ok(match merged.changes {
            _ if !conflicts.is_empty() => End(Outcome::Conflict, format!("in {}", conflicts.join(", "))),
            1 => End(Outcome::Merged, "1 change".into()),
            changes => End(Outcome::Merged, format!("{changes} changes")),
        })
    }

    /// Returns an attempt's inputs, and the files of its context.
    fn gather(&self, attempt: &Attempt, task: &Task) -> Result<(Inputs, Option<Bundle>)> {
        let (submitted, load) =
            (&attempt.job.submitted, |digest: &String| bundles::load(&mut self.parts.db.read()?, digest));
        if let Some(inputs) = &submitted.inputs {
            return Ok((inputs.clone(), inputs.context.as_ref().map(load).transpose()?));
        }
        let resolve = |digest| {
            let rights = &submitted.definition.rights;
            self.contexts.resolve(&load(digest)?, rights, task, &submitted.local_variables(&self.parts.tree)?, &|| {
                self.may_continue(attempt)
            })
        };
        let context = submitted.definition.manifest.as_ref().map(resolve).transpose()?;
        let digest = context.as_ref().map(Bundle::digest).transpose()?;
        Ok((Inputs { context: digest, skills: self.skills.approved(task)? }, context))
    }

    /// Records an attempt's inputs and the zone of its mark, unless it has lost its lease. From now on, a node that
    /// takes the job away has to revoke the mark first.
    fn confirm(&self, job: &Job, zone: Option<[u8; 16]>, inputs: &Inputs, context: Option<&Bundle>) -> Result<(), End> {
        let holder = store::holder(job.id);
        let is_ours = self.parts.db.transact(|sql| {
            let Some(mut job) = store::get(sql, job.id)?.filter(|current| current.is_running(job.attempt())) else {
                return Ok(false);
            };
            context.map(|context| bundles::store(sql, &holder, context)).transpose()?;
            inputs.skills.iter().try_for_each(|skill| bundles::hold_existing(sql, &holder, &skill.digest))?;
            job.marked = zone.map(|zone| (zone, job.attempt())).or(job.marked);
            job.attempts.last_mut().into_iter().for_each(|attempt| attempt.inputs = Some(inputs.clone()));
            store::put(sql, &job).map(|()| true)
        })?;
        is_ours.then_some(()).ok_or(End(Outcome::LeaseLost, String::new()))
    }
}

/// Gives a command its context, and its job's variables: `event.path` becomes `NEXUS_EVENT_PATH`.
fn add_inputs(launch: &mut Launch, job: &Job, variables: &Variables, context: Option<Bundle>) {
    let numbers =
        [("job", job.id), ("attempt", job.attempt())].map(|(name, number)| (name, RawPath(number.to_string().into())));
    let context_dir = context.is_some().then(|| (CONTEXT_DIR, RawPath(Path::new(Launch::FILES).join(CONTEXT_DIR))));
    let given = variables.iter().map(|(name, value)| (name.as_str(), value.clone()));
    let variables = given.chain(numbers).chain(context_dir);
    launch
        .env
        .extend(variables.map(|(name, value)| (format!("NEXUS_{}", name.to_uppercase().replace('.', "_")), value)));
    launch.files.add_all(CONTEXT_DIR, context.unwrap_or_default());
}

/// Stores the output of an attempt as it comes.
struct Output<'a> {
    scheduler: &'a Scheduler,
    attempt: &'a Attempt,
    pending: Vec<u8>,
    /// The end of a sentence about the command.
    limits_hit: String,
    /// The offset after `pending`.
    end: u64,
    stored: Instant,
}

impl Output<'_> {
    fn store(&mut self) {
        let (db, job) = (&self.scheduler.parts.db, &self.attempt.job);
        if !self.pending.is_empty() {
            self.trim();
            match db.transact(|sql| store::add_output(sql, job.id, job.attempt(), self.end, &self.pending)) {
                Ok(()) => self.pending.clear(),
                Err(error) => tracing::debug!("cannot store the output of job {}: {error}", job.id),
            }
        }
        self.stored = Instant::now();
    }

    fn trim(&mut self) {
        self.pending.drain(..self.pending.len().saturating_sub(store::MAX_OUTPUT_BYTES as usize));
    }
}

impl Watcher for Output<'_> {
    fn output(&mut self, _: Stream, bytes: &[u8]) {
        self.pending.extend_from_slice(bytes);
        self.end += bytes.len() as u64;
        if self.pending.len() as u64 > 2 * store::MAX_OUTPUT_BYTES {
            self.trim();
        }
    }

    fn limit_hit(&mut self, limit: &str) {
        self.limits_hit += &format!(", and hit {limit}");
    }

    fn may_continue(&mut self) -> bool {
        if self.stored.elapsed() >= OUTPUT_INTERVAL {
            self.store();
        }
        self.scheduler.may_continue(self.attempt)
    }
}
