//! [`StepLog`]: the file in which a run's steps and undos are appended, as lines of JSON.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::File;
use std::io::{self, Write};
use std::ops::RangeInclusive;
use std::path::PathBuf;

use nexus_control::{ChangeCounts, GitCounts, RunPart, RunStatus, StepCause, UndoRecord};
use nexus_errors::{CodedResult, Context as _, error};
use nexus_hostfs::Span;
use nexus_kernel::util::state_file;
use serde::{Deserialize, Serialize};

use super::activity::{PathPrograms, Summary, Work};
use crate::runs::ledger::{Ledger, write_json};

const FILE: &str = "steps";

/// A moment of a run that its record can return to.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Mark {
    /// Its number in a tracked directory's journal, and among the held changes.
    pub point: u32,
    /// The step that follows. Of several marks with one step, the first has its start and the last its label.
    pub step: u32,
    pub time: Option<i64>,
    pub cause: StepCause,
    pub label: String,
    pub checkpoint: Option<u32>,
    /// All events of later changes follow this one.
    pub after_event: u64,
    /// No event of an earlier change follows this one.
    pub last_event: u64,
    pub snapshots: Vec<String>,
}

/// The marks around a part of a run.
#[derive(Clone, Copy)]
pub(crate) struct Extent<'a> {
    pub from: &'a Mark,
    /// `None` for the end of the run.
    pub to: Option<&'a Mark>,
    pub is_step: bool,
}

impl Extent<'_> {
    pub(crate) fn span(&self) -> Span {
        Span { since: self.from.point, until: self.is_step.then(|| self.to.map_or(u32::MAX, |to| to.point)) }
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Undo {
    pub record: UndoRecord,
    pub time_ns: i64,
    /// The run was still going on.
    pub was_running: bool,
    pub is_revert: bool,
    /// The steps that it has taken back completely.
    pub steps: Option<RangeInclusive<u32>>,
    /// In a tracked directory, the numbers by which it can be undone.
    pub own_numbers: Vec<u64>,
    /// Release 0.3.0 has recorded none.
    pub trace: Option<UndoTrace>,
    /// A redo has taken all of it back.
    #[serde(skip)]
    pub is_redone: bool,
}

/// Where the changes of an undo are recorded, so that a redo or a rewind can take them back.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct UndoTrace {
    /// When it began, in nanoseconds since 1970.
    pub id: i64,
    /// The earliest step that it can have touched.
    pub first_step: u32,
    /// Its entries in the journal of a tracked directory, or its events in a volume.
    pub positions: Option<RangeInclusive<u64>>,
    /// In a volume, the state before it.
    pub snapshots: Vec<String>,
    /// In a volume, the services' records that it has changed, as they were before.
    pub records: Vec<String>,
    /// The checkpoints that it can have made unusable.
    pub checkpoints: Vec<usize>,
    /// The id of the undo that it has taken back completely.
    pub redoes: Option<i64>,
    /// The git branch on which it has left the project. It is empty for a detached `HEAD`.
    pub git_branch: Option<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Entry {
    Mark(Mark),
    Work {
        step: u32,
        summary: Summary,
    },
    /// Saves comparing a step that has ended again.
    Counted {
        step: u32,
        counts: ChangeCounts,
        git: Option<GitCounts>,
    },
    Undo(Box<Undo>),
    /// A conversation of the agent knows of the undos up to this time.
    Told {
        conversation: String,
        until_ns: i64,
    },
    /// Says why a pause has begun no step.
    MissedPause(String),
    /// The conversation whose prompt has begun a step.
    Conversation {
        step: u32,
        id: String,
    },
    /// During a step, the agent has gone back to the work of an earlier one.
    Resumed {
        step: u32,
    },
}

#[derive(Default)]
pub(crate) struct StepLog {
    number: u64,
    home: PathBuf,
    start: Mark,
    /// Those after the start, oldest first.
    marks: Vec<Mark>,
    pub summaries: HashMap<u32, Summary>,
    pub counts: HashMap<u32, ChangeCounts>,
    pub git_counts: HashMap<u32, GitCounts>,
    pub undos: Vec<Undo>,
    pub told_ns: HashMap<String, i64>,
    pub missed_pause: Option<String>,
    pub conversations: BTreeMap<u32, String>,
    pub resumed: BTreeSet<u32>,
}

/// The mark of a run's start, or of a checkpoint of release 0.2.0, which only the run's status has.
fn mark_in_status(run: &RunStatus, checkpoint: u32) -> Mark {
    let point = run.points.get(checkpoint as usize).cloned().unwrap_or_default();
    let mark = Mark {
        point: checkpoint,
        step: checkpoint + 1,
        after_event: point.after_event,
        last_event: point.after_event,
        snapshots: point.snapshots,
        ..Mark::default()
    };
    if checkpoint == 0 {
        return Mark { time: Some(run.started), ..mark };
    }
    Mark { cause: StepCause::Checkpoint, checkpoint: Some(checkpoint), ..mark }
}

/// Whether a crash or a full disk explains an error: those cut JSON short, or leave zeros in it.
fn is_torn(json: &[u8], error: &serde_json::Error) -> bool {
    error.is_eof() || json.contains(&0)
}

/// Skips torn lines, whose requests have failed.
fn parse_entries(bytes: &[u8]) -> serde_json::Result<Vec<Entry>> {
    let mut entries = Vec::new();
    for line in bytes.split(|byte| *byte == b'\n') {
        match serde_json::from_slice(line) {
            Err(error) if is_torn(line, &error) => {}
            entry => entries.push(entry?),
        }
    }
    Ok(entries)
}

impl StepLog {
    pub(in crate::runs) fn read(ledger: &Ledger, run: &RunStatus) -> CodedResult<StepLog> {
        let mut log = StepLog {
            number: run.number,
            home: ledger.home(run.number),
            start: mark_in_status(run, 0),
            ..StepLog::default()
        };
        let entries = state_file::read(&log.home.join(FILE), parse_entries);
        for entry in
            entries.with_context(|| format!("cannot load the steps of run {}", run.number))?.unwrap_or_default()
        {
            match entry {
                Entry::Mark(mark) => log.marks.push(mark),
                Entry::Work { step, summary } => drop(log.summaries.insert(step, summary)),
                Entry::Counted { step, counts, git } => {
                    log.counts.insert(step, counts);
                    log.git_counts.extend(git.map(|git| (step, git)));
                }
                Entry::Told { conversation, until_ns } => drop(log.told_ns.insert(conversation, until_ns)),
                Entry::Undo(undo) => log.add_undo(*undo),
                Entry::Conversation { step, id } => drop(log.conversations.insert(step, id)),
                Entry::Resumed { step } => drop(log.resumed.insert(step)),
                Entry::MissedPause(why) => log.missed_pause = Some(why),
            }
        }
        let first_logged = log.marks.iter().find_map(|mark| mark.checkpoint).unwrap_or(run.points.len() as u32);
        log.marks.splice(..0, (1..first_logged).map(|checkpoint| mark_in_status(run, checkpoint)));
        Ok(log)
    }

    fn add_undo(&mut self, undo: Undo) {
        if let Some(id) = undo.trace.as_ref().and_then(|trace| trace.redoes) {
            for earlier in &mut self.undos {
                earlier.is_redone |= earlier.trace.as_ref().is_some_and(|trace| trace.id == id);
            }
            // Steps may have been counted without what was undone.
            self.counts.clear();
        }
        self.undos.push(undo);
    }

    /// Adds an entry to the file. This copy of the log does not get it.
    pub(crate) fn append(&self, entry: &Entry) -> CodedResult<File> {
        let append = || -> io::Result<File> {
            let mut file = File::options().append(true).create(true).open(self.home.join(FILE))?;
            // The line break comes first, so that it ends a torn line.
            file.write_all(&[&b"\n"[..], &serde_json::to_vec(entry)?].concat())?;
            Ok(file)
        };
        append().with_context(|| format!("cannot record the steps of run {}", self.number))
    }

    /// Appends a mark durably.
    pub(super) fn add_mark(&self, mark: Mark) -> CodedResult<()> {
        self.append(&Entry::Mark(mark))?.sync_data()?;
        if self.marks.is_empty() {
            File::open(&self.home)?.sync_all()?;
        }
        Ok(())
    }

    /// Records what has happened in the last step.
    pub(crate) fn end_step(&self, work: Work) -> CodedResult<()> {
        let Some(summary) = work.summary else { return Ok(()) };
        let step = self.last().step;
        write_json(&self.programs_file(step), &work.paths, false)?;
        self.append(&Entry::Work { step, summary }).map(drop)
    }

    /// What [`StepLog::end_step`] has recorded of the last step.
    pub(crate) fn last_work(&self) -> CodedResult<Work> {
        let step = self.last().step;
        Ok(Work { summary: self.summaries.get(&step).cloned(), paths: self.programs(step)? })
    }

    fn programs_file(&self, step: u32) -> PathBuf {
        self.home.join(format!("programs-{step}.json"))
    }

    /// The programs of a step that has ended. A crash may have lost them.
    pub(crate) fn programs(&self, step: u32) -> CodedResult<Vec<PathPrograms>> {
        let parse = |json: &[u8]| match serde_json::from_slice(json) {
            Err(error) if is_torn(json, &error) => Ok(Vec::new()),
            parsed => parsed,
        };
        Ok(state_file::read(&self.programs_file(step), parse)?.unwrap_or_default())
    }

    fn all(&self) -> impl DoubleEndedIterator<Item = &Mark> {
        std::iter::once(&self.start).chain(&self.marks)
    }

    pub(crate) fn last(&self) -> &Mark {
        self.marks.last().unwrap_or(&self.start)
    }

    /// The mark that has the label of a step.
    pub(crate) fn head(&self, step: u32) -> &Mark {
        self.all().rfind(|mark| mark.step == step).unwrap_or(&self.start)
    }

    pub(super) fn has_labels(&self) -> bool {
        self.marks.iter().any(|mark| mark.cause == StepCause::Prompt || !mark.label.is_empty())
    }

    /// The step that follows a point.
    pub(crate) fn step_at(&self, point: u32) -> u32 {
        self.all().rfind(|mark| mark.point <= point).map_or(1, |mark| mark.step)
    }

    /// The last point before an event of the log.
    pub(crate) fn point_of_event(&self, event: u64) -> u32 {
        self.all().rfind(|mark| mark.last_event < event).map_or(0, |mark| mark.point)
    }

    /// The point of the prompt before the last, or else that of the start.
    pub(crate) fn point_of_previous_prompt(&self) -> u32 {
        self.marks.iter().filter(|mark| mark.cause == StepCause::Prompt).nth_back(1).map_or(0, |mark| mark.point)
    }

    /// The last checkpoint at or before a point.
    pub(crate) fn checkpoint_at(&self, point: u32) -> u32 {
        self.all().rev().filter(|mark| mark.point <= point).find_map(|mark| mark.checkpoint).unwrap_or(0)
    }

    pub(crate) fn extent(&self, part: RunPart) -> CodedResult<Extent<'_>> {
        let number = self.number;
        match part {
            RunPart::Since(0) => Ok(Extent { from: &self.start, to: None, is_step: false }),
            RunPart::Since(checkpoint) => {
                let from = self.all().rfind(|mark| mark.checkpoint == Some(checkpoint));
                let from = from.ok_or_else(|| error!(NotFound, "run {number} has no checkpoint {checkpoint}"))?;
                Ok(Extent { from, to: None, is_step: false })
            }
            RunPart::Step(step) => {
                let Some(from) = self.all().find(|mark| mark.step == step) else {
                    return Err(error!(NotFound, "run {number} has no step {step}")
                        .hint(format!("`nexus-fuse timeline --run {number}` lists them")));
                };
                Ok(Extent { from, to: self.all().find(|mark| mark.step > step), is_step: true })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_follow_released_checkpoints_and_torn_lines() {
        let data = tempfile::tempdir().unwrap();
        let ledger = Ledger::new(data.path());
        let mut run = ledger.add(RunStatus::default(), false).unwrap();
        run.points = vec![Default::default(); 2];
        let log = StepLog::read(&ledger, &run).unwrap();
        assert_eq!(log.extent(RunPart::Step(1)).unwrap().span(), Span { since: 0, until: Some(1) });

        std::fs::write(log.home.join(FILE), "\n{\"mark\":{\"po").unwrap();
        log.add_mark(Mark { point: 2, step: 3, ..Mark::default() }).unwrap();
        log.add_mark(Mark { point: 3, step: 3, checkpoint: Some(2), ..Mark::default() }).unwrap();
        run.points.push(Default::default());
        let log = StepLog::read(&ledger, &run).unwrap();
        let span = |part| log.extent(part).unwrap().span();
        assert_eq!(span(RunPart::Since(1)), Span::since(1));
        assert_eq!(span(RunPart::Since(2)), Span::since(3));
        assert_eq!(span(RunPart::Step(3)), Span { since: 2, until: Some(u32::MAX) });
        assert_eq!([0, 1, 2, 3].map(|point| log.checkpoint_at(point)), [0, 1, 1, 2]);
    }
}
