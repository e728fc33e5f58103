//! Searches for the fewest faults with which a seed still fails.

use std::io;

use super::process;
use crate::plan::Plan;
use crate::run::{Check, Job};

/// Leaves out one fault after another, for as long as the same check fails. The other faults keep their times, but the
/// schedule changes, so a fault may stay only because it leads to the right race.
pub(super) fn fewest_faults(job: &Job, check: Check) -> io::Result<Job> {
    let mut smallest = job.clone();
    loop {
        let mut kept: Vec<usize> = Plan::of(&smallest).events.iter().map(|event| event.number).collect();
        let count_before = kept.len();
        for number in kept.clone().into_iter().rev() {
            let others: Vec<usize> = kept.iter().copied().filter(|other| *other != number).collect();
            // No fault has the number 0, and the command line cannot give an empty list.
            let only_faults = Some(if others.is_empty() { vec![0] } else { others.clone() });
            let candidate = Job { only_faults, ..job.clone() };
            if process::run(&candidate, false)?.verdict.violation.is_some_and(|violation| violation.check == check) {
                smallest = candidate;
                kept = others;
            }
        }
        if kept.len() == count_before {
            return Ok(smallest);
        }
    }
}
