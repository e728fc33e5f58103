//! Sorts the steps of a unit into the turns in which the recorder has written them (see `recorder/turns.rs`).

use std::collections::BTreeMap;

use nexus_kernel::util::cold::ColdSort;

use crate::changes::file::File;
use crate::changes::overlay::State;
use crate::changes::steps::{Changes, Step};

/// The steps of a time in which nobody but the run has changed a unit, by path.
#[derive(Default)]
pub(crate) struct Turn<'a>(pub BTreeMap<&'a [u8], &'a Step>);

impl Turn<'_> {
    /// What the run found, without the files whose content is not known.
    pub(super) fn found(&self) -> State {
        self.0.iter().map(|(path, step)| (path.to_vec(), step.target.clone().filter(File::is_complete))).collect()
    }

    /// What the run left, without the files whose content is not known.
    pub(super) fn left(&self) -> State {
        self.0.iter().map(|(path, step)| (path.to_vec(), step.base.clone().filter(File::is_complete))).collect()
    }

    pub(super) fn sequence(&self) -> u64 {
        self.0.values().map(|step| step.sequence).min().unwrap_or(0)
    }
}

/// Returns the turns of some paths, oldest first. A turn ends where a path recurs, and the move of a directory, whose steps
/// share their number, is one of its own.
pub(super) fn split<'a>(changes: &'a Changes, paths: &'a [Vec<u8>]) -> Vec<Turn<'a>> {
    let mut steps: Vec<_> =
        paths.iter().flat_map(|path| changes.of(path).iter().map(move |step| (&**path, step))).collect();
    steps.cold_sort_by_key(|(_, step)| step.sequence);
    let mut turns: Vec<Turn<'_>> = Vec::new();
    let mut follows_move = false;
    for together in steps.chunk_by(|(_, one), (_, next)| one.sequence == next.sequence) {
        match (turns.last_mut(), together) {
            (Some(turn), [(path, step)]) if !follows_move && !turn.0.contains_key(path) => {
                turn.0.insert(path, step);
            }
            _ => turns.push(Turn(together.iter().copied().collect())),
        }
        follows_move = together.len() > 1;
    }
    turns
}
