//! The arguments and results of the requests that show and revert parts of a run.

use nexus_services::api::UndoLine;
use serde::{Deserialize, Serialize};

use super::{ChangeCounts, StepCause};
use crate::format::count;
use crate::{ChangedPath, PathArgument, RawPath};

/// A part of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunPart {
    /// All after a checkpoint. The start of the run is 0.
    Since(u32),
    /// One step, from 1.
    Step(u32),
}

/// The steps of a run, or one of them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Timeline {
    /// The run.
    pub run: u64,
    /// Oldest first.
    pub steps: Vec<StepStatus>,
    /// If one step was asked for, its first changes.
    pub files: Vec<StepFile>,
    /// The run has an undo that `redo` would take back.
    pub can_redo: bool,
    /// The steps that may have work of earlier prompts. If one step was asked for, only that and the next are examined.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub overlapping: Vec<u32>,
    /// What else the user should know.
    pub notes: Vec<String>,
}

/// One step of a run.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StepStatus {
    /// Its number, from 1.
    pub step: u32,
    /// When it began, in seconds since 1970. Release 0.2.0 has not recorded that for checkpoints.
    pub time: Option<i64>,
    /// What began it.
    pub cause: StepCause,
    /// Untrusted text, which may be empty.
    pub label: String,
    /// The checkpoint that began it.
    pub checkpoint: Option<u32>,
    /// The size of its diff, unless that cannot be read.
    pub changes: Option<ChangeCounts>,
    /// The part of the ignored changes that is git's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub git: Option<GitCounts>,
    /// The programs that made its changes, in the order of their first. A program chooses its own name.
    pub programs: Vec<String>,
    /// An undo has taken all of it back.
    pub undone: bool,
}

impl StepStatus {
    /// What began it, in words.
    pub fn origin(&self) -> String {
        match self.cause {
            StepCause::Start => "start".to_owned(),
            StepCause::Checkpoint => format!("checkpoint {}", self.checkpoint.unwrap_or(0)),
            StepCause::Prompt => "prompt".to_owned(),
            StepCause::Pause => "after a pause".to_owned(),
        }
    }

    /// The size of its diff, in words.
    pub fn size(&self) -> String {
        let Some(ChangeCounts { files, lines, ignored }) = self.changes else { return "unknown".to_owned() };
        let mut text = count(files, "file");
        if let Some((added, deleted)) = lines
            && files > 0
        {
            text += &format!(" +{added} -{deleted}");
        }
        for part in self.git.unwrap_or_default().describe(ignored) {
            text += &format!(", {part}");
        }
        text
    }
}

/// What a run or a step has done to git repositories.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct GitCounts {
    /// How many of [`ChangeCounts::ignored`] are git's.
    pub paths: u64,
    /// The commits that it has made on branches, according to their reflogs.
    pub commits: u64,
}

impl GitCounts {
    /// Names the changes that a diff leaves out, of which there are `ignored` in all.
    pub fn describe(self, ignored: u64) -> Vec<String> {
        let mut parts = Vec::new();
        if self.commits > 0 {
            parts.push(count(self.commits, "commit"));
        } else if self.paths > 0 {
            parts.push("changes in .git".to_owned());
        }
        if ignored > self.paths {
            parts.push(count(ignored - self.paths, "ignored path"));
        }
        parts
    }
}

/// One change of a step.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StepFile {
    /// As in the step's diff.
    #[serde(flatten)]
    pub change: ChangedPath,
    /// The path that an undo takes.
    pub absolute_path: RawPath,
    /// The programs that made it.
    pub programs: Vec<String>,
}

/// Both versions of a changed file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FileSides {
    /// As in a diff.
    pub change: ChangedPath,
    /// The sizes of the old and the new text, which follow as the parts of a patch. `None` if the file is not text.
    pub sizes_bytes: Option<[u64; 2]>,
}

/// What a revert takes back.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RevertScope {
    /// The changes of this part of the run.
    pub part: RunPart,
    /// Without any, all.
    pub paths: Vec<PathArgument>,
    /// The chosen paths of `undo -p`. If there are any, a revert that would change more fails.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub chosen: Vec<RawPath>,
    /// The files among those of which only some hunks go.
    pub picks: Vec<PickedHunks>,
    /// Where a change conflicts, take what the run found.
    pub force: bool,
}

/// A file or directory that a revert would change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Choice {
    /// It is absolute.
    pub path: RawPath,
    /// What the run has done to it, such as `added`.
    pub status: String,
    /// If it goes back as a whole, a summary of what that does.
    pub effects: Vec<UndoLine>,
    /// The run's edits, in the format of a patch. Without any, it can be taken back only as a whole.
    pub hunks: Vec<String>,
    /// Stands for the texts that the hunks were made from.
    pub digest: u64,
}

/// Some hunks of a [`Choice`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PickedHunks {
    /// As in the choice.
    pub path: RawPath,
    /// As in the choice.
    pub digest: u64,
    /// Their positions, from 0.
    pub hunks: Vec<usize>,
}

/// What the daemon tells the supervisor that waits for a pause.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PauseStatus {
    /// No pause can be complete any sooner.
    pub next_ms: u64,
    /// The daemon has the sandbox's /proc. It loses that in a restart.
    pub has_processes: bool,
}
