//! [`Job`]: the stored record of a job, and the rules by which its state changes. Every time is an argument.

use serde::{Deserialize, Serialize};

use crate::api::jobs::{AttemptInfo, Inputs, JobInfo, JobState, Outcome, Priority};
use crate::context::Variables;
use crate::error::Result;
use crate::tasks::{Confinement, Program};
use crate::tree::Tree;

/// How often a job may lose its worker. These attempts use up no retry, but the job may be what kills its workers.
const MAX_INTERRUPTIONS: u64 = 20;
const MAX_BACKOFF_MS: u64 = 3600 * 1000;
/// Older attempts are dropped from the record.
const KEPT_ATTEMPTS: usize = 128;

/// What a job runs, and how. A trigger has one for all its jobs.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Definition {
    pub program: Program,
    pub rights: Confinement,
    /// The digest of the pinned manifest.
    pub manifest: Option<String>,
    pub priority: Priority,
    pub timeout_sec: u64,
    pub retries: u64,
    pub backoff_sec: u64,
    /// How many conflicts use up no retry.
    #[serde(default)]
    pub conflict_retries: u64,
    /// How many jobs of its trigger may run at a time.
    #[serde(default)]
    pub concurrency: Option<std::num::NonZeroU64>,
}

/// The trigger that has submitted a job.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Origin {
    /// That trigger, after those whose jobs led to it.
    pub triggers: Vec<String>,
}

/// A job to submit. The bundles that it names must be stored.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct NewJob {
    pub definition: Definition,
    pub variables: Variables,
    pub key: Option<String>,
    pub origin: Option<Origin>,
    pub rerun_of: Option<u64>,
    /// What every attempt is given, instead of what it would resolve.
    pub inputs: Option<Inputs>,
}

impl NewJob {
    pub(crate) fn of(definition: Definition) -> NewJob {
        NewJob { definition, variables: Variables::new(), key: None, origin: None, rerun_of: None, inputs: None }
    }

    /// Its variables on this node, where its zone may have another path.
    pub(super) fn local_variables(&self, tree: &Tree) -> Result<Variables> {
        let mut variables = self.variables.clone();
        if let Some(path) = variables.get_mut("event.path") {
            *path = self.definition.rights.import_path(&path.0, tree)?;
        }
        Ok(variables)
    }

    /// The digests of the bundles that it needs.
    pub(super) fn bundles(&self) -> impl Iterator<Item = &String> {
        let script = self.definition.program.script.iter().map(|script| &script.bundle);
        let skills = self.inputs.iter().flat_map(|inputs| &inputs.skills).map(|skill| &skill.digest);
        script
            .chain(&self.definition.manifest)
            .chain(self.inputs.iter().flat_map(|inputs| &inputs.context))
            .chain(skills)
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Job {
    pub id: u64,
    pub state: JobState,
    /// When a queued job can run, when a running one's lease expires, or when it ended.
    pub due_ms: i64,
    pub submitted: NewJob,
    pub submitted_ms: i64,
    /// The random number of its marks in zones. `id` is unique only in one record store.
    pub mark: u64,
    /// The zone that has the mark of the latest attempt that got as far as its command.
    pub marked: Option<([u8; 16], u64)>,
    /// The random number of the process that holds the lease.
    pub holder: u64,
    pub attempts: Vec<AttemptInfo>,
    pub failures: u64,
    pub interruptions: u64,
    #[serde(default)]
    pub conflicts: u64,
    pub is_cancelling: bool,
}

impl Job {
    pub(super) fn new(id: u64, mark: u64, submitted: NewJob, now_ms: i64) -> Job {
        Job {
            id,
            state: JobState::Queued,
            due_ms: now_ms,
            submitted,
            submitted_ms: now_ms,
            mark,
            marked: None,
            holder: 0,
            attempts: Vec::new(),
            failures: 0,
            interruptions: 0,
            conflicts: 0,
            is_cancelling: false,
        }
    }

    pub(super) fn definition(&self) -> &Definition {
        &self.submitted.definition
    }

    /// The trigger that has submitted it.
    pub(super) fn trigger(&self) -> Option<&String> {
        self.submitted.origin.as_ref()?.triggers.last()
    }

    /// The number of the latest attempt, or 0.
    pub(super) fn attempt(&self) -> u64 {
        self.attempts.last().map_or(0, |attempt| attempt.number)
    }

    pub(super) fn is_running(&self, attempt: u64) -> bool {
        self.state == JobState::Running && self.attempt() == attempt
    }

    /// The zone in which the latest attempt may merge.
    pub(super) fn merge_zone(&self) -> Option<[u8; 16]> {
        self.marked.filter(|(_, attempt)| *attempt == self.attempt()).map(|(zone, _)| zone)
    }

    pub(super) fn renew(&mut self, lease_sec: u64, now_ms: i64) {
        self.due_ms = now_ms.saturating_add_unsigned(lease_sec.saturating_mul(1000));
    }

    pub(super) fn start(&mut self, node: String, worker: Option<String>, lease_sec: u64, now_ms: i64) {
        let (number, detail) = (self.attempt() + 1, String::new());
        self.attempts.push(AttemptInfo {
            number,
            node,
            worker,
            started_ms: now_ms,
            ended_ms: None,
            outcome: None,
            detail,
            inputs: None,
        });
        self.attempts.drain(..self.attempts.len().saturating_sub(KEPT_ATTEMPTS));
        self.state = JobState::Running;
        self.renew(lease_sec, now_ms);
    }

    /// Ends the latest attempt, which must no longer be able to merge.
    pub(super) fn conclude(&mut self, outcome: Outcome, detail: &str, now_ms: i64) {
        if let Some(attempt) = self.attempts.last_mut() {
            (attempt.ended_ms, attempt.outcome, attempt.detail) = (Some(now_ms), Some(outcome), detail.to_owned());
        }
        let retry_after =
            |delay_ms: Option<u64>| delay_ms.map_or((JobState::Dead, 0), |delay| (JobState::Queued, delay));
        let (state, delay_ms) = match outcome {
            Outcome::Merged | Outcome::Finished => (JobState::Succeeded, 0),
            _ if self.is_cancelling => (JobState::Cancelled, 0),
            Outcome::LeaseLost | Outcome::Interrupted | Outcome::Cancelled => {
                self.interruptions += 1;
                retry_after((self.interruptions <= MAX_INTERRUPTIONS).then(|| (self.interruptions - 1) * 1000))
            }
            // Another job has got through, so the queue as a whole advances.
            Outcome::Conflict if self.conflicts < self.definition().conflict_retries => {
                self.conflicts += 1;
                (JobState::Queued, 0)
            }
            Outcome::Failed | Outcome::TimedOut | Outcome::Conflict => {
                self.failures += 1;
                retry_after((self.failures <= self.definition().retries).then(|| self.backoff_ms()))
            }
        };
        (self.state, self.due_ms, self.is_cancelling) = (state, now_ms.saturating_add_unsigned(delay_ms), false);
        if state == JobState::Dead
            && outcome == Outcome::Conflict
            && self.trigger().is_some()
            && let Some(attempt) = self.attempts.last_mut()
        {
            attempt.detail +=
                "; if the trigger's jobs change the same files, add it with --concurrency 1 or --retry-conflicts";
        }
    }

    /// Up to a tenth is added, so that jobs that failed together do not all come back together.
    fn backoff_ms(&self) -> u64 {
        let first = self.definition().backoff_sec.saturating_mul(1000);
        let delay = first.saturating_mul(1 << (self.failures - 1).min(32)).min(MAX_BACKOFF_MS.max(first));
        delay.saturating_add(delay / 1000 * (self.mark % 100))
    }

    /// Queues the job again, with all its retries.
    pub(super) fn revive(&mut self, now_ms: i64) {
        (self.state, self.due_ms, self.failures, self.interruptions) = (JobState::Queued, now_ms, 0, 0);
        self.conflicts = 0;
    }

    pub(super) fn into_info(self) -> JobInfo {
        let NewJob { definition, variables, key, origin, rerun_of, .. } = self.submitted;
        JobInfo {
            id: self.id,
            state: self.state,
            owner: definition.rights.added_by.name,
            runs_as: definition.rights.runs_as.name,
            command: definition.program.argv,
            script: definition.program.script.map(|script| script.sha256),
            priority: definition.priority,
            key,
            trigger: origin.and_then(|mut origin| origin.triggers.pop()),
            variables,
            rerun_of,
            submitted_ms: self.submitted_ms,
            ready_ms: (self.state == JobState::Queued).then_some(self.due_ms),
            is_cancelling: self.is_cancelling,
            attempts: self.attempts,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::RawPath;
    use crate::tasks::Identity;

    fn job(retries: u64) -> Job {
        let (owner, root) = (Identity { name: "owner".into(), id: 0 }, RawPath::default);
        let rights = Confinement {
            added_by: owner.clone(),
            runs_as: owner,
            scope: Default::default(),
            derived: Vec::new(),
            dir: root(),
            zone: [0; 16],
            zone_path: root(),
            mount_point: root(),
            subdir: root(),
        };
        let program = Program { argv: Vec::new(), script: None, env: Default::default() };
        let definition = Definition {
            program,
            rights,
            manifest: None,
            priority: Priority::Normal,
            timeout_sec: 1,
            retries,
            backoff_sec: 1000,
            conflict_retries: 0,
            concurrency: None,
        };
        Job::new(1, 0, NewJob::of(definition), 0)
    }

    /// Returns the job's state and delay after one more attempt.
    fn attempt(job: &mut Job, outcome: Outcome) -> (JobState, i64) {
        let now = job.due_ms;
        job.start(String::new(), None, 30, now);
        assert_eq!(job.due_ms, now + 30_000);
        job.conclude(outcome, "", now);
        (job.state, (job.due_ms - now) / 1000)
    }

    #[test]
    fn the_backoff_doubles_up_to_an_hour_and_then_the_job_is_dead() {
        let mut job = job(3);
        let steps = [Outcome::Failed, Outcome::TimedOut, Outcome::Conflict, Outcome::Failed]
            .map(|outcome| attempt(&mut job, outcome));
        assert_eq!(
            steps,
            [(JobState::Queued, 1000), (JobState::Queued, 2000), (JobState::Queued, 3600), (JobState::Dead, 0)]
        );
        job.revive(0);
        assert_eq!((attempt(&mut job, Outcome::Failed), job.attempt()), ((JobState::Queued, 1000), 5));
    }

    #[test]
    fn lost_leases_use_up_no_retry_but_have_a_limit() {
        let mut job = job(0);
        (0..MAX_INTERRUPTIONS as i64)
            .for_each(|lost| assert_eq!(attempt(&mut job, Outcome::LeaseLost), (JobState::Queued, lost)));
        assert_eq!(attempt(&mut job, Outcome::LeaseLost).0, JobState::Dead);
    }

    #[test]
    fn a_cancellation_ends_a_job_unless_it_has_merged() {
        for (outcome, state) in [(Outcome::LeaseLost, JobState::Cancelled), (Outcome::Merged, JobState::Succeeded)] {
            assert_eq!(attempt(&mut Job { is_cancelling: true, ..job(5) }, outcome).0, state);
        }
    }
}
