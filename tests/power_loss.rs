//! Crash-consistency tests of the whole storage stack, on one simulated disk that records writes and syncs.
//!
//! Power is cut at every sync point of a long random run, and a node is started on the resulting image: synced changes
//! must survive, and the rest must be a prefix of the history (invariants I2 and I3). Killing the node between
//! operations must lose nothing that was acknowledged (I1).
//!
//! `NEXUS_TEST_SEED` selects one seed, and `NEXUS_TEST_OPERATIONS` the length of the run.
//! `NEXUS_TEST_FULL` adds a seed, and makes the runs longer.
#![allow(unreachable_pub, reason = "a program has no API")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "test helpers fail by panicking"
)]

mod common;

use std::collections::BTreeMap;
use std::sync::Arc;

use common::Random;
use common::model::{Id, Model, difference, fingerprint, tree_of};
use common::node::{Node, StepClock};
use common::operation::Operation;
use nexus_drivers::disk::SimDisk;
use nexus_kernel::FileId;
use parking_lot::Mutex;

/// Operations between two restarts.
const ROUND: u64 = 150;

/// One in this many power cuts is followed by further cuts during recovery.
const DOUBLE_CUT_ONE_IN: u64 = 16;
/// The maximum number of sync points at which such a recovery is cut.
const MAX_RECOVERY_CUTS: usize = 4;

/// The history of the run so far, shared with the disk's sync hook.
#[derive(Default)]
struct Progress {
    /// The state after each operation. The last operation may still be in progress.
    states: Vec<Model>,
    fingerprints: Vec<u64>,
    /// Operations that returned.
    done: usize,
    /// Operations that an fsync has made durable.
    synced: usize,
    images: u64,
    failure: Option<String>,
}

impl Progress {
    fn push(&mut self, state: Model) {
        self.fingerprints.push(fingerprint(&state.tree()));
        self.states.push(state);
    }

    /// Starts a node on `image`. Returns the index of the recovered state, which must be at least `from`.
    fn recover(&self, image: &SimDisk, from: usize) -> Result<(Node, BTreeMap<String, FileId>, usize), String> {
        let failed = |what: &str, error: nexus_kernel::Error| format!("{what}: {error}");
        let node = Node::open(image, Arc::default()).map_err(|e| failed("the node does not start", e))?;
        node.fs.reap_now().map_err(|e| failed("orphans can't be freed", e))?;
        let (tree, nodes) = tree_of(&node.fs).map_err(|e| failed("the tree can't be read", e))?;
        let found = fingerprint(&tree);
        let Some(at) = (from..self.fingerprints.len()).rev().find(|at| self.fingerprints[*at] == found) else {
            let differences =
                (from..self.fingerprints.len()).map(|at| (at, difference(&self.states[at].tree(), &tree)));
            let (at, nearest) = differences.min_by_key(|(_, text)| text.len()).unwrap();
            let earlier = (0..from).rev().find(|at| self.fingerprints[*at] == found);
            return Err(format!(
                "the recovered tree is not the state after any of the operations {from} to {}{}; the nearest is the one after {at}:\n{nearest}",
                self.fingerprints.len() - 1,
                earlier.map_or(String::new(), |at| format!(", but the one after {at}, so something synced is lost")),
            ));
        };
        let damage = node.damage().map_err(|e| failed("the check failed", e))?;
        if !damage.is_empty() {
            return Err(format!("after operation {at} the check finds:\n{}", damage.join("\n")));
        }
        Ok((node, nodes, at))
    }
}

impl Progress {
    /// Recovers from `image` while cutting power again during recovery, and checks that the state is the same.
    fn recover_twice(&mut self, image: &SimDisk, from: usize) -> Result<(), String> {
        let cuts = Arc::new(Mutex::new(Vec::new()));
        let sink = cuts.clone();
        image.on_sync(move |disk, point| {
            let mut cuts = sink.lock();
            if cuts.len() < MAX_RECOVERY_CUTS {
                cuts.push((point.clone(), disk.power_cut(point.number)));
            }
        });
        let first = self.recover(image, from);
        image.clear_hook();
        let at = first?.2;
        for (point, again) in cuts.lock().drain(..) {
            self.images += 1;
            match self.recover(&again, from) {
                Ok((_, _, found)) if self.fingerprints[found] == self.fingerprints[at] => {}
                Ok((_, _, found)) => {
                    return Err(format!("the state after {at}, cut again at {point:?}, after {found}"));
                }
                Err(text) => return Err(format!("cut again at {point:?}: {text}")),
            }
        }
        Ok(())
    }
}

/// A run on one disk, which tests a power-cut image at each sync.
struct Run {
    seed: u64,
    random: Random,
    clock: Arc<StepClock>,
    progress: Arc<Mutex<Progress>>,
}

impl Run {
    fn new(seed: u64) -> Run {
        let progress = Arc::new(Mutex::new(Progress::default()));
        progress.lock().push(Model::new());
        Run { seed, random: Random::new(seed), clock: Arc::default(), progress }
    }

    /// From now on, tests `cuts` images at every `every`th sync of `disk`.
    fn watch(&self, disk: &SimDisk, every: u64, cuts: u64) {
        let (progress, seed) = (self.progress.clone(), self.seed);
        disk.on_sync(move |disk, point| {
            let mut progress = progress.lock();
            if progress.failure.is_some() || !point.number.is_multiple_of(every) {
                return;
            }
            for cut in 0..cuts {
                let cut_seed = seed ^ (point.number * 16 + cut);
                progress.images += 1;
                let (left, synced) = (disk.power_cut(cut_seed), progress.synced);
                let tried = match cut_seed % DOUBLE_CUT_ONE_IN {
                    0 => progress.recover_twice(&left, synced),
                    _ => progress.recover(&left, synced).map(drop),
                };
                if let Err(text) = tried {
                    progress.failure = Some(format!("power cut with seed {cut_seed} at {point:?}: {text}"));
                    return;
                }
            }
        });
    }

    fn check(&self, what: &dyn std::fmt::Debug) {
        if let Some(failure) = self.progress.lock().failure.take() {
            panic!("NEXUS_TEST_SEED={}, at {what:?}: {failure}", self.seed);
        }
    }

    fn operate(&mut self, node: &Node, nodes: &mut BTreeMap<Id, FileId>) {
        let state = self.progress.lock().states.last().unwrap().clone();
        let operation = Operation::random(&mut self.random, &state);
        let mut after = state.clone();
        operation.apply(&mut after);
        self.progress.lock().push(after);
        let done = operation.run(&node.fs, nodes, state.next);
        self.check(&operation);
        if let Err(error) = done {
            panic!("NEXUS_TEST_SEED={}: {operation:?} failed: {error}", self.seed);
        }
        let mut progress = self.progress.lock();
        progress.done = progress.fingerprints.len() - 1;
        if matches!(operation, Operation::Fsync { .. }) {
            progress.synced = progress.done;
        }
    }

    /// Randomly runs the daemon's background work: checkpoints, GC and freeing unlinked inodes.
    fn housekeeping(&mut self, node: &Node, nodes: &BTreeMap<Id, FileId>) {
        match self.random.below(40) {
            0 => node.zone.checkpoint().unwrap(),
            1 | 2 => {
                self.clock.advance_ms(1000);
                node.reclaimer.run_once().unwrap();
            }
            3..=5 => {
                let live = self.progress.lock().states.last().unwrap().inodes.clone();
                let gone: Vec<FileId> =
                    nodes.iter().filter(|(id, _)| !live.contains_key(id)).map(|(_, n)| *n).collect();
                node.fs.forget(&gone);
                node.fs.reap_now().unwrap();
            }
            _ => {}
        }
        self.check(&"housekeeping");
    }

    /// A kill between two operations loses nothing that was acknowledged.
    fn kill(&self, disk: &SimDisk) {
        let progress = self.progress.lock();
        if let Err(text) = progress.recover(&disk.fork(), progress.done) {
            panic!("NEXUS_TEST_SEED={}: killed after operation {}: {text}", self.seed, progress.done);
        }
    }

    /// Cuts power, and continues the run on the resulting image.
    fn restart(&mut self, disk: &SimDisk) -> SimDisk {
        let cut_seed = self.random.next();
        let left = disk.power_cut(cut_seed);
        let mut progress = self.progress.lock();
        let at = match progress.recover(&left.fork(), progress.synced) {
            Ok((_, _, at)) => at,
            Err(text) => panic!("NEXUS_TEST_SEED={}: power cut with seed {cut_seed}: {text}", self.seed),
        };
        let state = progress.states[at].clone();
        let images = progress.images;
        *progress = Progress { images, ..Progress::default() };
        progress.push(state);
        left
    }

    /// Maps the model's inodes to the node's file ids, by path.
    fn nodes(&self, node: &Node) -> BTreeMap<Id, FileId> {
        let by_path = tree_of(&node.fs).unwrap().1;
        let state = self.progress.lock().states.last().unwrap().clone();
        state.paths().into_iter().map(|(path, id)| (id, by_path[&path])).collect()
    }
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")))
}

fn run(seed: u64, operations: u64, every: u64, cuts: u64) {
    let mut run = Run::new(seed);
    let mut disk = SimDisk::new();
    drop(Node::open(&disk, run.clock.clone()).unwrap());
    let (mut done, mut kills, mut restarts) = (0, 0, 0);
    while done < operations {
        run.watch(&disk, every, cuts);
        let node = Node::open(&disk, run.clock.clone()).unwrap();
        run.check(&"start");
        let mut nodes = run.nodes(&node);
        for _ in 0..ROUND.min(operations - done) {
            run.operate(&node, &mut nodes);
            run.housekeeping(&node, &nodes);
            done += 1;
            if run.random.below(10) == 0 {
                run.kill(&disk);
                kills += 1;
            }
        }
        disk.clear_hook();
        let left = run.restart(&disk);
        drop(node);
        disk = left;
        restarts += 1;
    }
    let images = run.progress.lock().images;
    println!("seed {seed}: {operations} operations, {images} power cuts tried, {kills} kills, {restarts} restarts");
    assert!(images > operations / 10, "only {images} images were tried");
}

#[test]
fn synced_changes_survive_any_power_cut_and_the_rest_is_a_prefix() {
    match number("NEXUS_TEST_SEED") {
        Some(seed) => run(seed, number("NEXUS_TEST_OPERATIONS").unwrap_or(1500), 1, 2),
        None => {
            let is_full = std::env::var_os("NEXUS_TEST_FULL").is_some();
            for seed in 1..=if is_full { 2 } else { 1 } {
                run(seed, number("NEXUS_TEST_OPERATIONS").unwrap_or(if is_full { 500 } else { 200 }), 1, 2);
            }
        }
    }
}
