//! The requests about triggers, and their replies.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::jobs::{JobSpec, keywords};
use super::{Level, RawPath};

/// A request about triggers. Below admin, it reaches only the caller's own.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
#[allow(missing_docs, reason = "the fields are the arguments of the commands")]
pub enum TriggerRequest {
    /// Returns [`TriggerResponse::Trigger`].
    Add { name: String, when: When, spec: Box<JobSpec> },
    /// Like `Add`, with options.
    AddWith { name: String, when: When, spec: Box<JobSpec>, options: TriggerOptions },
    /// Returns [`TriggerResponse::Triggers`], sorted by name.
    List,
    /// Returns [`TriggerResponse::Done`]. The jobs that it has submitted stay.
    Remove { name: String },
}

impl TriggerRequest {
    /// The lowest level that may send it.
    pub(super) fn level(&self) -> Level {
        Level::Operator
    }

    /// Describes it for the audit log, without secrets or content, and says whether it changes anything.
    pub(crate) fn describe(&self) -> (String, bool) {
        match self {
            TriggerRequest::Add { name, when, spec } => {
                (format!("trigger add {name:?} {when} {}", spec.describe()), true)
            }
            TriggerRequest::AddWith { name, when, spec, options } => {
                let options = serde_json::to_string(options).unwrap_or_default();
                (format!("trigger add {name:?} {when} {options} {}", spec.describe()), true)
            }
            TriggerRequest::List => ("trigger ls".to_owned(), false),
            TriggerRequest::Remove { name } => (format!("trigger rm {name:?}"), true),
        }
    }
}

/// Which files a trigger passes over, and how its jobs share the queue.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TriggerOptions {
    /// Globs. One with a slash starts at the directory before the pattern's first wildcard, and any other matches a name.
    pub exclude: Vec<String>,
    /// For how long a closed file must keep its name and content.
    pub settle_sec: u64,
    /// How often a job may end in a conflict without using up a retry.
    pub conflict_retries: u64,
    /// How many of its jobs may run at a time.
    pub concurrency: Option<std::num::NonZeroU64>,
}

/// The reply to a [`TriggerRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs, reason = "each request names its reply")]
pub enum TriggerResponse {
    Done,
    Trigger(Box<TriggerInfo>),
    Triggers(Vec<TriggerInfo>),
}

/// When a trigger fires.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum When {
    /// When files change.
    Files {
        /// The events.
        on: Vec<FileEvent>,
        /// An absolute glob. It also matches everything below a directory that it matches.
        path: String,
    },
    /// On a schedule.
    Cron(CronSpec),
}

impl fmt::Display for When {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            When::Files { on, path } => {
                write!(out, "{} {path}", on.iter().map(ToString::to_string).collect::<Vec<_>>().join(","))
            }
            When::Cron(CronSpec { cron, timezone, .. }) => write!(out, "cron '{cron}' {timezone}"),
        }
    }
}

/// A schedule.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CronSpec {
    /// The cron expression.
    pub cron: String,
    /// The IANA name of its time zone.
    pub timezone: String,
    /// What happens to the runs that are more than a minute late.
    pub missed: Missed,
}

keywords! {
    /// What has happened to a file.
    FileEvent {
        /// Its last writer has closed it, or it has arrived by a rename, link or merge.
        Closed = "closed",
        /// Its name was created.
        Created = "created",
        /// Its name was removed.
        Deleted = "deleted",
        /// It has got its name by a rename.
        Renamed = "renamed",
    }
}

keywords! {
    /// What happens to the runs of a schedule that no node could submit in time.
    Missed {
        /// One job stands for all of them.
        RunOnce = "run-once",
        /// They are left out.
        Skip = "skip",
    }
}

/// A trigger.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TriggerInfo {
    /// Its name.
    pub name: String,
    /// When it fires.
    pub when: When,
    /// Who added it.
    pub owner: String,
    /// Whose rights its jobs have.
    pub runs_as: String,
    /// The program and its arguments.
    pub command: Vec<RawPath>,
    /// The SHA-256 of its pinned script.
    pub script: Option<String>,
    /// How many events of the audit log it has yet to look at.
    pub backlog: u64,
    /// What it has done.
    pub status: TriggerStatus,
}

/// What a trigger has done, on all nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TriggerStatus {
    /// The number of jobs that it has submitted.
    pub fired: u64,
    /// The gaps of the audit log that it has passed. Each stands for any number of changes.
    pub gaps: u64,
    /// The events that retention removed before it had looked at them.
    pub expired: u64,
    /// The changes that it has left out because too many triggers had led to them.
    pub too_deep: u64,
    /// The next time of its schedule, in seconds since 1970.
    pub next_sec: Option<i64>,
    /// Why it is waiting.
    pub error: Option<String>,
}
