//! Decides whether the state after a crash is one that the durability guarantees allow.
//!
//! Each worker's directory must match some prefix of its actions (invariant I3). That prefix must include every
//! acknowledged action after SIGKILL (I1), and everything up to the last acknowledged fsync after power loss (I2).
//! Together the prefixes must form a prefix of the global order: an action that started after another was acknowledged
//! cannot survive without it.

use crate::crash::shadow::{Action, Shadow};
use crate::crash::worker::Step;
use nexus_harness::failure::{Check, Stop};
use nexus_harness::tree::{self, Tree};

/// What an acknowledgement guarantees.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Guarantee {
    /// The action survives.
    EveryAction,
    /// The actions before an fsync survive.
    EverySync,
}

/// Bounds on how many of a worker's actions survived. They can differ because some actions change nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Survived {
    /// At least this many survived.
    pub least: usize,
    /// At most this many survived.
    pub most: usize,
}

/// Finds the prefix of `steps` that turns `base` into `found`. Returns its bounds and the resulting model.
pub fn verify(base: &Shadow, steps: &[Step], found: &Tree, guarantee: Guarantee) -> Check<(Survived, Shadow)> {
    let guaranteed = steps.iter().rposition(|step| {
        step.acked.is_some() && (guarantee == Guarantee::EveryAction || matches!(step.action, Action::Sync { .. }))
    });
    let guaranteed = guaranteed.map_or(0, |index| index + 1);
    let mut shadow = base.clone();
    let mut survived: Option<(Survived, Shadow)> = None;
    let mut closest: Option<(usize, Vec<String>)> = None;
    let mut look = |count: usize, shadow: &Shadow| {
        let differences = tree::differences(found, &shadow.tree(), |_, _| true);
        if differences.is_empty() {
            let least = survived.as_ref().map_or(count, |(survived, _)| survived.least);
            survived = Some((Survived { least, most: count }, shadow.clone()));
        } else if closest.as_ref().is_none_or(|(_, lines)| differences.len() < lines.len()) {
            closest = Some((count, differences));
        }
    };
    if guaranteed == 0 {
        look(0, &shadow);
    }
    for (index, step) in steps.iter().enumerate() {
        if index >= guaranteed {
            for part in parts(&step.action) {
                shadow.apply(&part);
                look(index, &shadow);
            }
        }
        shadow.apply(&step.action);
        if index + 1 >= guaranteed {
            look(index + 1, &shadow);
        }
    }
    survived.ok_or_else(|| {
        let (count, lines) = closest.unwrap_or_default();
        let last: Vec<String> = steps.iter().take(count).rev().take(4).map(|step| brief(&step.action)).collect();
        Stop::Failed(format!(
            "{} actions, {guaranteed} guaranteed: the directory matches no prefix of them; closest is {count} \
             (last of them, backwards: {}), found against expected: {}",
            steps.len(),
            last.join(", "),
            lines.join("; ")
        ))
    })
}

/// The partial forms of an action that Linux may split into several requests: for a write, each prefix that ends at a
/// page boundary, shortest first.
fn parts(action: &Action) -> Vec<Action> {
    const PAGE: usize = 4096;
    let Action::Write { name, offset, bytes } = action else { return Vec::new() };
    let first = PAGE - offset % PAGE;
    let head = |len: usize| bytes.get(..len).map(<[u8]>::to_vec);
    let heads = (first..bytes.len()).step_by(PAGE).filter_map(head);
    heads.map(|bytes| Action::Write { name: name.clone(), offset: *offset, bytes }).collect()
}

/// Checks that the workers' prefixes are consistent with the global order.
pub fn verify_order(workers: &[(Vec<Step>, Survived)]) -> Check {
    let newest =
        workers.iter().flat_map(|(steps, survived)| steps.iter().take(survived.least)).max_by_key(|step| step.started);
    let Some(newest) = newest else { return Ok(()) };
    for (index, (steps, survived)) in workers.iter().enumerate() {
        let lost = steps.iter().skip(survived.most).find(|step| step.acked.is_some_and(|acked| acked < newest.started));
        if let Some(lost) = lost {
            return Err(Stop::Failed(format!(
                "no prefix: {} of worker {index} was acknowledged before {} began, but only the latter survived",
                brief(&lost.action),
                brief(&newest.action)
            )));
        }
    }
    Ok(())
}

fn brief(action: &Action) -> String {
    match action {
        Action::Write { name, offset, bytes } => format!("Write {{ {name:?}, {offset}, {} bytes }}", bytes.len()),
        Action::SetXattr { name, value } => format!("SetXattr {{ {name:?}, {} bytes }}", value.len()),
        other => format!("{other:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn steps(acked: usize) -> Vec<Step> {
        let names = ["a", "b", "c"];
        let actions = names.iter().map(|name| Action::Create { name: (*name).to_owned() });
        let with_sync = actions.take(2).chain([Action::Sync { name: "a".into() }, Action::Create { name: "c".into() }]);
        with_sync
            .enumerate()
            .map(|(index, action)| {
                let started = 2 * index as u64;
                Step { action, started, acked: (index < acked).then_some(started + 1) }
            })
            .collect()
    }

    fn after(count: usize) -> Tree {
        let mut shadow = Shadow::new();
        for step in steps(4).iter().take(count) {
            shadow.apply(&step.action);
        }
        shadow.tree()
    }

    #[test]
    fn a_lost_acknowledged_action_is_found() {
        assert!(verify(&Shadow::new(), &steps(4), &after(3), Guarantee::EveryAction).is_err());
        assert!(verify(&Shadow::new(), &steps(4), &after(4), Guarantee::EveryAction).is_ok());
    }

    #[test]
    fn an_action_in_flight_may_or_may_not_survive() {
        for count in [3, 4] {
            let (survived, _) = verify(&Shadow::new(), &steps(3), &after(count), Guarantee::EveryAction).unwrap();
            assert_eq!(survived.most, count);
        }
    }

    #[test]
    fn a_write_in_flight_may_survive_up_to_a_page_boundary() {
        let base = {
            let mut shadow = Shadow::new();
            shadow.apply(&Action::Create { name: "a".into() });
            shadow
        };
        let write = |len: usize| Action::Write { name: "a".into(), offset: 100, bytes: vec![7; len] };
        let step = Step { action: write(10_000), started: 0, acked: None };
        for (len, fine) in [(0, true), (3996, true), (8092, true), (10_000, true), (5000, false)] {
            let mut shadow = base.clone();
            shadow.apply(&write(len));
            let found = if len == 0 { base.tree() } else { shadow.tree() };
            let steps = std::slice::from_ref(&step);
            assert_eq!(verify(&base, steps, &found, Guarantee::EveryAction).is_ok(), fine, "{len}");
        }
    }

    #[test]
    fn power_loss_may_lose_only_unsynced_actions() {
        let base = Shadow::new();
        assert!(verify(&base, &steps(4), &after(3), Guarantee::EverySync).is_ok());
        assert!(verify(&base, &steps(4), &after(1), Guarantee::EverySync).is_err());
    }

    #[test]
    fn a_state_with_a_gap_is_rejected() {
        let mut gap = Shadow::new();
        gap.apply(&Action::Create { name: "b".into() });
        assert!(verify(&Shadow::new(), &steps(0), &gap.tree(), Guarantee::EveryAction).is_err());
    }

    #[test]
    fn workers_must_agree_on_the_order() {
        let lost = (steps(4), Survived { least: 0, most: 0 });
        let kept = (steps(4), Survived { least: 4, most: 4 });
        assert!(verify_order(&[lost, kept.clone()]).is_err());
        assert!(verify_order(&[kept.clone(), kept]).is_ok());
    }
}
