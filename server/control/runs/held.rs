//! The arguments and results of the requests about held changes.

use serde::{Deserialize, Serialize};

use crate::RawPath;

/// Whose held changes are meant.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HeldBy {
    /// The runs in the project around a directory, as far as their changes are pending.
    Project(RawPath),
    /// The runs on a branch, likewise.
    Branch(String),
    /// One run, also if its changes were undone, discarded or replaced.
    Run(u64),
}

/// What the owner decides about held changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Decision {
    /// Apply them where the real files are as the run found them.
    Accept,
    /// Apply them also where those have changed.
    Force,
    /// Drop them.
    Discard,
}

/// What has become of one held change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HeldOutcome {
    /// The run that made it.
    pub run: u64,
    /// Its absolute path.
    pub path: RawPath,
    /// The key, if it is a setting of git.
    pub key: Option<String>,
    /// `added`, `deleted` or `modified`.
    pub status: String,
    /// Why it stays held, if it does.
    pub obstacle: Option<String>,
}

/// What the client of a run in a branch or snapshot asks for. Such a run has a number only for its held changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HoldStep {
    /// Gives it a number, for the [`Confinement`](crate::Confinement) of its session.
    Start,
    /// Tells which changes of earlier runs it does not see, and what its rules do not cover.
    Notices(u64),
    /// Applies its safe changes, and tells what stays held.
    End(u64),
}

/// The answer to a [`HoldStep`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HoldReport {
    /// The run's number.
    pub number: u64,
    /// Sentences for its user.
    pub notices: Vec<String>,
    /// The secrets that it has looked for, from its project.
    pub withheld: Vec<RawPath>,
}
