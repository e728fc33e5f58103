//! [`Lines`]: the lines that several members add to the same files, and which of them may have been lost.
//!
//! Every line is unique, and nobody deletes one on purpose. An acknowledged line must therefore be somewhere in the end,
//! unless a save has overwritten it as it could have on one shared disk.
//!
//! For example, Bob reads the notes at second 1, Alice saves a line from 2 to 3, and Bob saves at 4. If both were
//! connected, Bob's editor has simply won a race. If Alice was offline, her line has reached Bob *late*, and must be kept.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Attempt;
use super::timeline::Timeline;
use crate::cluster::Topology;

/// How long after a save its truncation may be durable while its writes are not.
const UNSYNCED_TIME: Duration = Duration::from_secs(60);

pub(crate) struct Addition {
    pub path: String,
    pub line: String,
    pub attempt: Attempt,
    /// `None` for an append or a row, which overwrite nothing.
    pub rewrite: Option<Rewrite>,
}

/// A save of a whole file.
pub(crate) struct Rewrite {
    /// When the editor began to read the file.
    pub read: Duration,
    /// All that it saves.
    pub lines: BTreeSet<String>,
    pub truncates: bool,
    /// Whether its member was offline for all of the save.
    pub saved_offline: bool,
    /// Whether its member was offline from the read until the end of the save.
    pub edited_offline: bool,
}

#[derive(Default)]
pub(crate) struct Lines(pub Vec<Addition>);

impl Lines {
    /// The lines that must be in the file, in a conflict copy, or among the rejected changes.
    pub(crate) fn required<'a>(&'a self, timeline: &'a Timeline) -> impl Iterator<Item = &'a Addition> {
        self.0.iter().filter(|added| added.attempt.is_acknowledged(timeline) && !self.may_be_lost(added, timeline))
    }

    /// Whether a member has saved the file of a line without it, after it was added.
    pub(crate) fn is_overwritten_by(&self, member: usize, added: &Addition, timeline: &Timeline) -> bool {
        let mut saves = self.0.iter().filter(|other| other.path == added.path).filter_map(SaveOf::new);
        saves.any(|save| {
            save.attempt.member == member
                && save.attempt.last_moment(timeline) >= added.attempt.began
                && !save.rewrite.lines.contains(&added.line)
        })
    }

    fn may_be_lost(&self, added: &Addition, timeline: &Timeline) -> bool {
        let saves: Vec<SaveOf<'_>> =
            self.0.iter().filter(|other| other.path == added.path).filter_map(SaveOf::new).collect();
        for save in &saves {
            if save.attempt.last_moment(timeline) < added.attempt.began {
                continue;
            }
            if save.may_have_emptied_file(timeline) {
                return true;
            }
            let has_line = |other: &SaveOf<'_>| other.rewrite.lines.contains(&added.line);
            if !has_line(save) && saves.iter().any(|other| has_line(other) && save.races_with(other, timeline)) {
                return true;
            }
        }
        false
    }
}

struct SaveOf<'a> {
    attempt: &'a Attempt,
    rewrite: &'a Rewrite,
}

impl SaveOf<'_> {
    fn new(addition: &Addition) -> Option<SaveOf<'_>> {
        Some(SaveOf { attempt: &addition.attempt, rewrite: addition.rewrite.as_ref()? })
    }

    /// Whether `other` was saved between this editor's read and the end of its save, while their members were connected.
    fn races_with(&self, other: &SaveOf<'_>, timeline: &Timeline) -> bool {
        let overlaps = other.attempt.last_moment(timeline) >= self.rewrite.read
            && other.attempt.began <= self.attempt.last_moment(timeline);
        let is_late = other.rewrite.saved_offline || self.rewrite.edited_offline;
        overlaps && !is_late
    }

    /// A zone keeps the old text of a failed save (I29), unless the power fails. A lone volume is like any disk.
    fn may_have_emptied_file(&self, timeline: &Timeline) -> bool {
        if !self.rewrite.truncates || self.attempt.is_acknowledged(timeline) {
            return false;
        }
        let durable = self.attempt.last_moment(timeline).saturating_add(UNSYNCED_TIME);
        let power_loss = timeline.first_power_loss(self.attempt.member, self.attempt.began);
        power_loss.is_some_and(|lost| lost <= durable)
            || timeline.topology == Topology::Lone && !self.attempt.has_succeeded
    }
}

/// The lines of a file. A file of rejected writes has holes.
pub(crate) fn lines_of(bytes: &[u8]) -> impl Iterator<Item = String> {
    let lines = bytes.split(|byte| matches!(byte, b'\n' | 0)).filter(|line| !line.is_empty());
    lines.map(|line| String::from_utf8_lossy(line).into_owned())
}
