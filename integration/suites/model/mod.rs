//! The model test: several users make random system calls on the target and on a host directory, the oracle. Results
//! and resulting trees must be equal. A failing sequence is shrunk and printed.

mod actor;
mod compare;
mod generate;
mod holes;
mod op;
mod shrink;
mod side;

use std::fs;
use std::time::{Duration, Instant};

use actor::Actors;
use compare::{Difference, Pair};
use nexus_harness::case::Tally;
use nexus_harness::failure::{Check, Stop};
use nexus_harness::lab::{Lab, Target};
use nexus_harness::scratch::Scratch;
use nexus_harness::tree;
use op::{Call, Node, Op, User};

/// Calls in one sequence.
const LENGTH: usize = 600;
/// The default duration in seconds.
const CI_SECONDS: u64 = 60;
/// The duration of a soak test in seconds.
const SOAK_SECONDS: u64 = 3600;
/// The time limit for shrinking one failure, in seconds.
const SHRINK_SECONDS: u64 = 120;
/// The run stops after this many failures.
const MAX_FAILURES: usize = 3;

/// One in this many seeds runs on a `root_only` mount, with all calls made as root.
const ROOT_ONLY_EVERY: u64 = 5;

/// Runs sequences until the time is up. A non-empty `filter` lists the seeds to run instead.
pub fn run(lab: &Lab, filter: &[String]) -> Tally {
    let mut tally = Tally::default();
    let ci_seconds = if lab.zone { CI_SECONDS / 2 } else { CI_SECONDS };
    let end = Instant::now() + Duration::from_secs(lab.seconds.unwrap_or(lab.scale(ci_seconds, SOAK_SECONDS)));
    let wanted: Vec<u64> = filter.iter().filter_map(|word| word.parse().ok()).collect();
    let seeds: Box<dyn Iterator<Item = u64>> =
        if wanted.is_empty() { Box::new(lab.seed..) } else { Box::new(wanted.into_iter()) };
    let mut fixtures = [None, None];
    for (round, seed) in seeds.enumerate() {
        if round > 0 && filter.is_empty() && Instant::now() > end {
            break;
        }
        let for_root = lab.is_plain() && seed % ROOT_ONLY_EVERY == ROOT_ONLY_EVERY - 1;
        let [usual, root_only] = &mut fixtures;
        let fixture = if for_root { root_only } else { usual };
        let result = one_seed(lab, fixture, seed, for_root);
        match &result {
            Ok(()) if round % 20 == 0 => {
                let succeeded = fixture.as_ref().map_or(0, |fixture| fixture.succeeded);
                println!("ok      seeds from {seed}, {LENGTH} calls each ({succeeded} of this seed's succeeded)");
            }
            Ok(()) => {}
            Err(Stop::Failed(reason)) => {
                println!("FAILED  seed {seed}: {reason}");
                *fixture = None;
            }
            Err(Stop::Skipped(reason)) => println!("skipped {reason}"),
        }
        tally.count(&result);
        if tally.failed == MAX_FAILURES || tally.skipped > 0 {
            break;
        }
    }
    for fixture in fixtures.into_iter().flatten() {
        if let Err(stop) = fixture.target.finish() {
            println!("FAILED  final check: {stop:?}");
            tally.failed += 1;
        }
    }
    tally
}

/// The target, oracle and threads, reused between sequences.
struct Fixture {
    target: Target,
    oracle: Scratch,
    actors: Actors,
    /// Whether the target is a branch.
    is_branch: bool,
    runs: usize,
    /// The number of calls that succeeded in the last run.
    succeeded: usize,
}

impl Fixture {
    fn new(lab: &Lab, for_root: bool) -> Check<Fixture> {
        let target = lab.target_with("model", for_root.then_some("root_only"))?;
        Ok(Fixture {
            target,
            oracle: Scratch::new(&lab.scratch, "oracle")?,
            actors: Actors::new()?,
            is_branch: lab.branch,
            runs: 0,
            succeeded: 0,
        })
    }

    /// Runs `ops` in fresh directories, closes all files, and calls `then` with the target and both directories.
    fn run(
        &mut self,
        ops: &[Op],
        then: impl FnOnce(&mut Target, &std::path::Path, &std::path::Path) -> Check<Option<String>>,
    ) -> Check<Option<Difference>> {
        self.runs += 1;
        let name = format!("run{}", self.runs);
        let (ours, oracle) = (self.target.root().join(&name), self.oracle.path().join(&name));
        let elsewhere: Vec<_> = self.target.elsewhere().iter().map(|root| root.join(&name)).collect();
        // A branch inherits the files that the first half of the calls leave.
        let (inherited, own) = ops.split_at(if self.is_branch { ops.len() / 2 } else { 0 });
        let mut difference = None;
        if self.is_branch {
            difference =
                self.target.inherit(|base| Pair::new(&base.join(&name), &[], &oracle)?.run(&self.actors, inherited))?;
        }
        let pair = Pair::new(&ours, &elsewhere, &oracle)?;
        if difference.is_none() {
            let found = pair.run(&self.actors, own)?;
            difference = found.map(|found| Difference { after: inherited.len() + found.after, ..found });
        }
        self.succeeded = pair.succeeded();
        drop(pair);
        if difference.is_none() {
            difference = then(&mut self.target, &ours, &oracle)?.map(|what| Difference { after: ops.len(), what });
        }
        let merged = self.target.merge(|parent| {
            // A merge ignores a change of times alone.
            let (merged, expected) = (tree::read(&parent.join(&name))?, tree::read(&oracle)?);
            fs::remove_dir_all(parent.join(&name))?;
            Ok(tree::differences(&merged, &expected, |_, _| true))
        })?;
        if let Some(lines) = merged.filter(|lines| difference.is_none() && !lines.is_empty()) {
            difference = Some(Difference { after: ops.len(), what: format!("after a merge: {}", lines.join("; ")) });
        }
        fs::remove_dir_all(&oracle)?;
        fs::remove_dir_all(&ours)?;
        Ok(difference)
    }
}

/// Restarts the daemon before the last comparison, for some seeds. Returns whether it did.
fn restart(seed: u64, target: &mut Target) -> Check<bool> {
    match seed % 8 {
        2 => target.remount().map(|()| true),
        6 => target.kill_and_remount().map(|()| true),
        _ => Ok(false),
    }
}

fn one_seed(lab: &Lab, fixture: &mut Option<Fixture>, seed: u64, for_root: bool) -> Check {
    let current = match fixture {
        Some(fixture) => fixture,
        None => fixture.insert(Fixture::new(lab, for_root)?),
    };
    let mut ops = generate::sequence(seed, LENGTH);
    if for_root {
        ops.iter_mut().for_each(|op| op.user = User::Root);
    }
    if lab.zone_spread || lab.further_mount {
        // Linux cannot tell that a file on two mounts is the same one, and each mount has its own FIFOs.
        ops.retain(|op| !matches!(op.call, Call::CopyRange { .. } | Call::MakeNode { node: Node::Fifo, .. }));
    }
    let difference = attempt(current, seed, &ops)?;
    let Some(difference) = difference else {
        return Ok(());
    };
    let failing = ops.get(..difference.after).unwrap_or(&ops);
    let first = difference.what.clone();
    let mut last = difference;
    let short = shrink::shrink(failing, Duration::from_secs(SHRINK_SECONDS), |ops| {
        match attempt(current, seed, ops) {
            Ok(Some(difference)) => {
                last = difference;
                Ok(true)
            }
            Ok(None) => Ok(false),
            Err(stop) => {
                // The sequence may have killed the daemon.
                *current = Fixture::new(lab, for_root)?;
                last = Difference { after: ops.len(), what: format!("{stop:?}") };
                Ok(true)
            }
        }
    })?;
    if short.len() == failing.len() {
        last.what = format!("{first}\n        (no shorter sequence fails; the last calls were)");
    }
    let lines: Vec<String> = short
        .iter()
        .skip(short.len().saturating_sub(40))
        .map(|op| format!("\n          {:?} umask {:03o} {:?}", op.user, op.umask, op.call))
        .collect();
    Err(Stop::Failed(format!("{}\n        at the end of{}", last.what, lines.concat())))
}

fn attempt(fixture: &mut Fixture, seed: u64, ops: &[Op]) -> Check<Option<Difference>> {
    fixture.run(ops, |target, ours, oracle| {
        if restart(seed, target)? {
            return Ok(compare::compare_trees(ours, oracle)?.map(|what| format!("after a restart: {what}")));
        }
        Ok(None)
    })
}
