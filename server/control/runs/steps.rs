//! The arguments and results of the requests about a run's steps.

use serde::{Deserialize, Serialize};

use crate::RawPath;

/// What has begun a step.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StepCause {
    /// The start of the run.
    #[default]
    Start,
    /// `nexus-fuse checkpoint`. Only such a step has the number of a checkpoint.
    Checkpoint,
    /// A prompt to the run's agent. From the first one on, pauses begin no steps.
    Prompt,
    /// A pause in the run's changes.
    Pause,
}

/// A step that has just begun.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AddedStep {
    /// Its number in the timeline, from 1.
    pub step: u32,
    /// For [`StepCause::Checkpoint`], the number that `--since` and `--to` take.
    pub checkpoint: Option<u32>,
}

/// What the owner and the agent of a run are told at a prompt.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StepNews {
    /// Sentences for the owner.
    pub notices: Vec<String>,
    /// The files whose changes have begun to be held.
    pub held: Vec<RawPath>,
    /// The files in which the work of others has been destroyed.
    pub destroyed: Vec<RawPath>,
}

/// An undo that has changed files of a run.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct UndoRecord {
    /// In seconds since 1970.
    pub time: i64,
    /// The step, if it was the undo of one.
    pub step: Option<u32>,
    /// The label of that step. It is untrusted text.
    pub label: String,
    /// The first of the absolute paths that it has changed.
    pub paths: Vec<RawPath>,
    /// The number of all those paths.
    pub path_count: u64,
    /// It has taken back all later steps too.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_rewind: bool,
    /// It has taken back an earlier undo.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_redo: bool,
}
