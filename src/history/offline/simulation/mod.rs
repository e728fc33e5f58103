//! A seeded simulation of members that work offline. Only the network and the disks are replaced.
//!
//! `NEXUS_TEST_SEED` selects one seed, and `NEXUS_TEST_FULL` runs 50 times as many.

mod network;
mod rules;
mod tree;
mod workload;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};

use network::Fault;
use workload::Workload;
use world::World;

const SEEDS: u64 = 1000;
/// The number of tests that share the seeds.
const SHARES: u64 = 4;
const MAX_STEPS: usize = 48;

fn step(world: &mut World, load: &mut Workload, members: usize, may_expire: bool) {
    let who = load.rng.usize(..members);
    match (world.is_offline(who), load.rng.u8(..24)) {
        (_, 0) => world.collect_garbage(),
        (_, 1) => world.crash(who),
        (_, 2) => world.deliver(who),
        (_, 3) if may_expire => world.expire(),
        (false, 4..6) => world.renew(who, load.rng.bool()),
        (false, 6..11) => world.leave(who, &[], 0),
        (false, 11..15) => {
            let scripts = load.next(world.view(who));
            world.leave(who, &scripts.iter().map(String::as_str).collect::<Vec<_>>(), load.rng.usize(..=scripts.len()));
        }
        (true, 4..8) => {
            let rival = load.rng.usize(..members);
            if !world.is_offline(rival) {
                let script = load.next(world.view(rival)).join("; ");
                world.race(who, rival, &script);
            }
            let fault = load.rng.choice([Fault::Lost, Fault::Applied, Fault::Late]).zip(Some(load.rng.usize(..5)));
            world.merge(who, fault.filter(|_| load.rng.bool()));
        }
        _ if world.is_expired(who) => {}
        _ => {
            let script = load.next(world.view(who)).join("; ");
            world.run(who, &script);
        }
    }
}

/// Returns the steps of a run, as an error if a check has failed.
fn simulate(seed: u64) -> Result<Vec<String>, Vec<String>> {
    let mut load = Workload::new(seed);
    let skews: Vec<_> = (0..load.rng.usize(2..=5)).map(|_| load.rng.i64(-200_000..200_000)).collect();
    let mut world = World::new(&skews);
    let result = catch_unwind(AssertUnwindSafe(|| {
        for _ in 0..load.rng.usize(2..10) {
            let script = load.next(world.view(0)).join("; ");
            world.run(0, &script);
        }
        let may_expire = load.rng.u8(..5) == 0;
        (0..load.rng.usize(8..MAX_STEPS)).for_each(|_| step(&mut world, &mut load, skews.len(), may_expire));
        world.finish();
    }));
    let Err(panic) = result else { return Ok(world.trace) };
    world.trace.extend(panic.downcast_ref::<String>().cloned());
    Err(world.trace)
}

fn run_share(share: u64) {
    let seeds = match std::env::var("NEXUS_TEST_SEED").map(|seed| seed.parse::<u64>().unwrap()) {
        Ok(seed) => seed..seed + 1,
        Err(_) => 0..if std::env::var_os("NEXUS_TEST_FULL").is_some() { SEEDS * 50 } else { SEEDS },
    };
    let failure = |seed| simulate(seed).err().map(|trace| (trace.len(), seed, trace.join("\n")));
    let failures: Vec<_> = seeds.filter(|seed| seed % SHARES == share).filter_map(failure).collect();
    if let Some((_, seed, trace)) = failures.iter().min() {
        let seeds: Vec<_> = failures.iter().map(|failure| failure.1).collect();
        panic!("seeds {seeds:?} fail. The shortest is NEXUS_TEST_SEED={seed}:\n{trace}");
    }
}

#[test]
fn random_runs_lose_nothing_1() {
    run_share(0);
}

#[test]
fn random_runs_lose_nothing_2() {
    run_share(1);
}

#[test]
fn random_runs_lose_nothing_3() {
    run_share(2);
}

#[test]
fn random_runs_lose_nothing_4() {
    run_share(3);
}

#[test]
fn the_same_seed_gives_the_same_files() {
    (0..50).for_each(|seed| assert_eq!(simulate(seed), simulate(seed), "seed {seed}"));
}
