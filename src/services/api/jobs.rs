//! The requests about jobs, and their replies. Times are in milliseconds since 1970.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::context::ManifestSource;
use super::{Blob, CommandSpec, Exit, Launch, Level, RawPath, RightsSpec, SkillRef};

/// A request about jobs. Below admin, it reaches only the caller's own.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
#[allow(missing_docs, reason = "the fields are the arguments of the commands")]
pub enum JobRequest {
    /// Returns [`JobResponse::Submitted`]. If the caller has a job with that `key`, it returns that one.
    Submit { spec: Box<JobSpec>, key: Option<String> },
    /// Returns [`JobResponse::Jobs`], newest first.
    List { state: Option<JobState>, before: Option<u64>, limit: u64 },
    /// Returns [`JobResponse::Job`], after waiting up to `wait_ms` for it to end.
    Show { id: u64, wait_ms: u64 },
    /// Returns [`JobResponse::Output`] of an attempt, by default the latest.
    Output { id: u64, attempt: Option<u64>, offset: u64 },
    /// Cancels a queued job, or has a running one stopped. Returns [`JobResponse::Job`].
    Cancel { id: u64 },
    /// Queues a dead or cancelled job again. Returns [`JobResponse::Job`].
    Retry { id: u64 },
    /// Submits a copy of a job. Returns [`JobResponse::Submitted`].
    Rerun { id: u64, same_context: bool },
    /// Changes what is given, and returns [`JobResponse::Settings`].
    Configure { change: SettingsChange },

    /// Waits up to `wait_ms` for a job that `worker` is to run, and returns [`JobResponse::Taken`].
    Take { worker: String, wait_ms: u64 },
    /// Waits a moment for the attempt to be prepared, and returns [`JobResponse::Prepared`].
    Prepare { ticket: String },
    /// Renews the attempt's lease and adds to its output. With `exit`, which must follow the last write, it ends the
    /// attempt. Returns [`JobResponse::MayContinue`].
    Report { ticket: String, output: Blob, exit: Option<Exit> },
    /// Records the command's connections, and the resource limits that it has hit. Returns
    /// [`JobResponse::MayContinue`].
    ReportUse { ticket: String, connections: Vec<super::Connection>, limits_hit: Vec<String> },
}

impl JobRequest {
    /// The lowest level that may send it.
    pub(super) fn level(&self) -> Level {
        use JobRequest::*;
        match self {
            Configure { change } if *change != SettingsChange::default() => Level::Admin,
            // A worker sees the files of everybody's jobs.
            Take { .. } | Prepare { .. } | Report { .. } | ReportUse { .. } => Level::Admin,
            Submit { .. } | List { .. } | Show { .. } | Output { .. } | Configure { .. } => Level::Operator,
            Cancel { .. } | Retry { .. } | Rerun { .. } => Level::Operator,
        }
    }

    /// Describes it for the audit log, without secrets or content, and says whether it changes anything.
    pub(crate) fn describe(&self) -> (String, bool) {
        use JobRequest::*;
        match self {
            Submit { spec, .. } => (format!("job submit {}", spec.describe()), true),
            Cancel { id } => (format!("job cancel {id}"), true),
            Retry { id } => (format!("job retry {id}"), true),
            Rerun { id, .. } => (format!("job rerun {id}"), true),
            Configure { change } => {
                let text = serde_json::to_string(change).unwrap_or_default();
                (format!("job config {text}"), *change != SettingsChange::default())
            }
            List { .. } | Show { .. } | Output { .. } => ("job show".to_owned(), false),
            Take { .. } | Prepare { .. } | Report { .. } | ReportUse { .. } => ("worker".to_owned(), false),
        }
    }
}

/// The reply to a [`JobRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs, reason = "each request names its reply")]
pub enum JobResponse {
    Submitted {
        id: u64,
        is_new: bool,
    },
    Jobs(Vec<JobInfo>),
    Job(Box<JobInfo>),
    /// `offset` is beyond the one asked for if earlier output has been dropped. Once `is_complete`, no more follows.
    Output {
        attempt: u64,
        offset: u64,
        bytes: Blob,
        is_complete: bool,
    },
    Settings(Settings),
    Taken(Option<Assignment>),
    /// `None` while the attempt is still being prepared. An attempt that has ended gives `MayContinue(false)` instead.
    Prepared(Option<Box<Launch>>),
    MayContinue(bool),
}

/// What a job runs, and how.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JobSpec {
    /// The command.
    pub command: CommandSpec,
    /// Its rights.
    pub rights: RightsSpec,
    /// The manifest of its context.
    pub context: Option<ManifestSource>,
    /// Its place among its owner's jobs.
    pub priority: Priority,
    /// How long one attempt may run.
    pub timeout_sec: u64,
    /// How often it is tried again after a failure.
    pub retries: u64,
    /// The delay before the first retry. Each further one doubles it.
    pub backoff_sec: u64,
}

impl JobSpec {
    pub(crate) fn describe(&self) -> String {
        let argv = serde_json::to_string(&self.command.argv).unwrap_or_default();
        self.rights.agent.as_ref().map_or_else(|| argv.clone(), |agent| format!("agent={agent:?} {argv}"))
    }
}

/// Defines an enum whose JSON form is also what it is displayed as and parsed from.
macro_rules! keywords {
    ($(#[$doc:meta])* $name:ident { $($(#[$about:meta])* $variant:ident = $word:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
        pub enum $name { $($(#[$about])* #[serde(rename = $word)] $variant,)* }

        impl fmt::Display for $name {
            fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
                out.write_str(match self { $($name::$variant => $word,)* })
            }
        }

        impl std::str::FromStr for $name {
            type Err = String;

            fn from_str(text: &str) -> Result<$name, String> {
                match text.trim().to_ascii_lowercase().as_str() {
                    $($word => Ok($name::$variant),)*
                    _ => Err(format!("expected one of {}", [$($word),*].join(", "))),
                }
            }
        }
    };
}
pub(super) use keywords;

keywords! {
    /// How soon a job runs.
    Priority {
        /// After all others.
        Lowest = "lowest",
        /// After normal jobs.
        Low = "low",
        /// The default.
        Normal = "normal",
        /// Before normal jobs.
        High = "high",
        /// Before all others.
        Highest = "highest",
    }
}

keywords! {
    /// Where a job stands.
    JobState {
        /// It waits for a worker, or for its next retry.
        Queued = "queued",
        /// A worker holds its lease.
        Running = "running",
        /// Its changes have been merged.
        Succeeded = "succeeded",
        /// It has used up its retries, and has changed no file.
        Dead = "dead",
        /// It was cancelled, and has changed no file.
        Cancelled = "cancelled",
    }
}

impl JobState {
    /// Whether nothing more happens to the job by itself.
    pub fn has_ended(self) -> bool {
        !matches!(self, JobState::Queued | JobState::Running)
    }
}

keywords! {
    /// How an attempt has ended.
    Outcome {
        /// The command succeeded, and its branch was merged.
        Merged = "merged",
        /// The command succeeded, and had no right to change anything.
        Finished = "finished",
        /// The command failed or could not start, or the merge was refused.
        Failed = "failed",
        /// The command was killed at its timeout.
        TimedOut = "timed_out",
        /// The command succeeded, but others had changed the same files.
        Conflict = "conflict",
        /// Its worker was not heard from in time.
        LeaseLost = "lease_lost",
        /// Its worker exited, or could not reach the zone or the record store.
        Interrupted = "interrupted",
        /// The job was cancelled.
        Cancelled = "cancelled",
    }
}

/// A job.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct JobInfo {
    /// Its number.
    pub id: u64,
    /// Where it stands.
    pub state: JobState,
    /// Who submitted it, or added its trigger.
    pub owner: String,
    /// Whose rights it has.
    pub runs_as: String,
    /// The program and its arguments.
    pub command: Vec<RawPath>,
    /// The SHA-256 of its pinned script.
    pub script: Option<String>,
    /// Its priority.
    pub priority: Priority,
    /// Its idempotency key.
    pub key: Option<String>,
    /// The trigger that submitted it.
    pub trigger: Option<String>,
    /// What the trigger has passed to it, such as `event.path`.
    pub variables: BTreeMap<String, RawPath>,
    /// The job that it is a copy of.
    pub rerun_of: Option<u64>,
    /// When it was submitted.
    pub submitted_ms: i64,
    /// While it is queued, the time from which it can run.
    pub ready_ms: Option<i64>,
    /// Whether it is running, and will be stopped.
    pub is_cancelling: bool,
    /// Its attempts, oldest first. A list of jobs has only the latest of each.
    pub attempts: Vec<AttemptInfo>,
}

/// One attempt of a job.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AttemptInfo {
    /// Its number, from 1.
    pub number: u64,
    /// The id of the volume whose daemon has its branch.
    pub node: String,
    /// The remote worker that runs it.
    pub worker: Option<String>,
    /// When it was taken from the queue.
    pub started_ms: i64,
    /// When it ended.
    pub ended_ms: Option<i64>,
    /// How it ended.
    pub outcome: Option<Outcome>,
    /// Further facts about that, such as the exit status.
    pub detail: String,
    /// What it was given, once that is known.
    pub inputs: Option<Inputs>,
}

/// What an attempt is given besides its view.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Inputs {
    /// The digest of its resolved context.
    pub context: Option<String>,
    /// Its skills.
    pub skills: Vec<SkillRef>,
}

/// An attempt that a remote worker is to run.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Assignment {
    /// The job's number.
    pub job: u64,
    /// The attempt's number.
    pub attempt: u64,
    /// A secret that names the attempt, and opens its view on this server only.
    pub ticket: String,
    /// How long the server waits to hear from the worker.
    pub lease_sec: u64,
}

impl Assignment {
    /// What every ticket starts with.
    pub const TICKET_PREFIX: &str = "nxj_";
}

/// The settings of the scheduler.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Settings {
    /// How many jobs may run at once, on all nodes and workers.
    pub concurrency: u64,
    /// How many of them this node's daemon runs itself.
    pub slots: u64,
    /// How long a silent worker keeps its job.
    pub lease_sec: u64,
    /// How many jobs may be queued.
    pub max_queued: u64,
    /// How long a job is kept after it has ended, with its output and context.
    pub retention_sec: u64,
}

/// The [`Settings`] to change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[allow(missing_docs, reason = "the fields are those of the settings")]
pub struct SettingsChange {
    pub concurrency: Option<u64>,
    pub slots: Option<u64>,
    pub lease_sec: Option<u64>,
    pub max_queued: Option<u64>,
    pub retention_sec: Option<u64>,
}
