//! Finds the steps that may have the work of other prompts too. A step is a span of time, so such work cannot be told apart.

use std::ops::RangeInclusive;

use nexus_kernel::util::text::printable;

use super::log::StepLog;

/// Says why a step may have work that began before it.
pub(crate) fn note(log: &StepLog, step: u32) -> Option<String> {
    let programs = &log.summaries.get(&step)?.earlier_programs;
    let previous = log.conversations.range(..step).next_back().map(|(_, id)| id);
    let reason = if !programs.is_empty() {
        format!("a process from before its prompt changed files in it ({})", printable(&programs.join(", ")))
    } else if log.resumed.contains(&step) {
        "an earlier prompt's background task ended during it".to_owned()
    } else if previous.zip(log.conversations.get(&step)).is_some_and(|(previous, own)| previous != own) {
        "the prompt before it was in another conversation, which may have gone on working".to_owned()
    } else {
        return None;
    };
    Some(format!("step {step} may overlap with earlier steps, and undo cannot tell their work apart: {reason}"))
}

/// The notes for an undo of some steps: the first may have other work, and the one after the last may have theirs.
pub(crate) fn notes_around(log: &StepLog, steps: RangeInclusive<u32>) -> Vec<String> {
    [*steps.start(), steps.end().saturating_add(1)].into_iter().filter_map(|step| note(log, step)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overlap_concerns_the_steps_on_both_sides() {
        let mut log = StepLog::default();
        for (step, id) in (1..).zip(["a", "a", "b", "b"]) {
            log.conversations.insert(step, id.to_owned());
            log.summaries.entry(step).or_default();
        }
        assert_eq!([1, 2, 3, 4].map(|step| notes_around(&log, step..=step).len()), [0, 1, 1, 0]);
        assert!(notes_around(&log, 2..=4).is_empty());
        log.resumed.insert(4);
        assert!(note(&log, 4).unwrap().contains("background task"));
    }
}
