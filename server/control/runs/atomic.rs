//! [`AtomicUndo`]: an undo that is planned first, and applied only if the plan leaves nothing out.

use nexus_errors::CodedResult;
use nexus_services::api::UndoLine;

use super::RunSelector;
use crate::calls::Undone;

/// The result of `undo --atomic`, `rewind` or `redo`.
pub struct AtomicUndo {
    /// Unless the undo was refused, the paths that it has kept have changed after the plan was made.
    pub undone: Undone,
    /// The plan had to keep some paths, so nothing was changed.
    pub is_refused: bool,
}

impl AtomicUndo {
    /// `send` makes the request, as a dry run if its second argument says so. A daemon of any release can answer those.
    pub fn perform(
        runs: RunSelector,
        dry_run: bool,
        send: &dyn Fn(RunSelector, bool) -> CodedResult<Undone>,
    ) -> CodedResult<AtomicUndo> {
        let mut plan = send(runs.clone(), true)?;
        let is_refused = plan.info.kept_count > 0;
        if is_refused {
            plan.info.restored_count = 0;
            plan.info.restored.clear();
            plan.info.summary.retain(|line| ["kept", UndoLine::NOT_SAVED, UndoLine::OFFLINE].contains(&&*line.action));
            // They describe the result of the plan.
            plan.info.notes.clear();
        }
        if is_refused || dry_run {
            return Ok(AtomicUndo { undone: plan, is_refused });
        }
        // Another run may have begun meanwhile.
        let planned = if let [only] = plan.runs[..] { RunSelector::Number(only) } else { runs };
        Ok(AtomicUndo { undone: send(planned, false)?, is_refused })
    }
}

#[cfg(test)]
mod tests {
    use nexus_services::api::UndoInfo;

    use super::*;

    fn reply(kept_count: u64) -> Undone {
        Undone { runs: vec![7], info: Box::new(UndoInfo { restored_count: 2, kept_count, ..UndoInfo::default() }) }
    }

    #[test]
    fn a_conflict_in_the_plan_changes_nothing() {
        let send = |_, dry_run: bool| {
            assert!(dry_run);
            Ok(reply(1))
        };
        let result = AtomicUndo::perform(RunSelector::Number(7), false, &send).unwrap();
        assert!(result.is_refused && result.undone.info.restored_count == 0);
    }

    #[test]
    fn the_planned_run_is_undone_and_a_later_conflict_is_reported() {
        let send = |runs: RunSelector, dry_run: bool| {
            assert!(dry_run || runs == RunSelector::Number(7));
            Ok(reply(u64::from(!dry_run)))
        };
        let result = AtomicUndo::perform(RunSelector::LastOf("agent".into()), false, &send).unwrap();
        assert!(!result.is_refused && result.undone.info.kept_count == 1);
    }
}
