//! Gives stored events their structured fields.
//!
//! The detail of a `symlink` is the link's target if a system call has made it, and otherwise names a merge, restore or
//! undo. Anybody can give a link such a name as its target, so it counts as a cause only with evidence: another kind of
//! change with the same time and cause, or a link that points elsewhere.

use std::collections::HashSet;

use nexus_kernel::model::keys;
use nexus_kernel::query::history::read;
use nexus_kernel::{Ino, Table};

use super::chain::Stored;
use crate::api::{Cause, EventFacts};
use crate::tree::Tree;
use crate::util::hex;

/// Pairs each event of a page with its facts.
pub(super) fn with_facts(rows: Vec<Stored>, tree: &Tree) -> impl Iterator<Item = (Stored, EventFacts)> + use<> {
    let facts = decode(&rows, &|row| link_target(row, tree));
    rows.into_iter().zip(facts)
}

fn decode(rows: &[Stored], link_target: &dyn Fn(&Stored) -> Option<String>) -> Vec<EventFacts> {
    fn key(row: &Stored) -> (&str, i64, &str) {
        (&row.zone, row.time_ns, &row.detail)
    }
    let mut all: Vec<_> = rows.iter().map(|row| EventFacts::decode(&row.op, &row.detail)).collect();
    let caused = rows.iter().zip(&all).filter(|(_, facts)| facts.cause.is_some());
    let caused: HashSet<_> = caused.map(|(row, _)| key(row)).collect();
    for (row, facts) in rows.iter().zip(&mut all).filter(|(row, _)| row.op == "symlink") {
        let points_elsewhere = || link_target(row).is_some_and(|target| target != row.detail);
        facts.cause = Cause::decode(&row.detail).filter(|_| caused.contains(&key(row)) || points_elsewhere());
    }
    all
}

/// Returns the target of an event's live link as its detail would have it. A link's target never changes.
fn link_target(row: &Stored, tree: &Tree) -> Option<String> {
    let mut zones = tree.fs().router().zones().into_iter();
    let (_, zone) = zones.find(|(_, zone)| row.branch.is_empty() && hex(zone.info().id) == row.zone)?;
    let target = read(&*zone, |state| state.get(Table::Symlink, &keys::ino(Ino(row.ino)))).ok()??;
    Some(String::from_utf8_lossy(&target).replace('\0', "\u{fffd}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_symbolic_link_cannot_pass_for_a_merge_or_an_undo() {
        for text in ["merge", "merge job 7", "merge branch idea for agent:a", "undo agent:a run 1"] {
            let row = |op: &str, time_ns| Stored { op: op.into(), time_ns, detail: text.into(), ..Stored::default() };
            let has_cause = |other_time_ns, target: Option<&str>| {
                let rows = [row("symlink", 1), row("create", other_time_ns)];
                decode(&rows, &|_| target.map(str::to_owned))[0].cause.is_some()
            };
            assert!(!has_cause(2, Some(text)), "a link to {text}");
            assert!(!has_cause(2, None), "a deleted link to {text}");
            assert!(has_cause(2, Some("elsewhere")), "the only change of {text}");
            assert!(has_cause(1, None), "one of the changes of {text}");
        }
    }
}
