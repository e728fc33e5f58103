//! Deterministic simulation testing of replicated zones.
//!
//! Several members run in one thread, with simulated time, randomness, network and disks. openraft, the Raft logs on
//! the WAL, the replicas and Raft snapshots are the real code.
//!
//! Safety: under any faults, no member votes twice in a term, each term has at most one leader, members that have
//! applied the same entries have the same state, and the history is linearizable, with each acknowledged command
//! applied exactly once. Liveness: once the faults end, all members make progress and converge.
//!
//! Set `NEXUS_SIM_SEED` and `NEXUS_SIM_COUNT` to run other seeds than CI does.

mod client;
mod content;
mod host;
mod net;
mod snapshots;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use nexus_kernel::Command;

use crate::cluster::raft::engine::tests::seeded;
use crate::cluster::raft::{GroupConfig, Member, MemberId, Role, version_key};
use client::{Common, REGISTER, Read, Swap, SwapResult, number};
use host::{Host, Running};
use net::Net;

/// How long faults are injected.
const FAULT_PERIOD: Duration = Duration::from_millis(2500);
/// How soon after the faults end all members must make progress.
const LIVENESS: Duration = Duration::from_secs(20);

struct World {
    net: Arc<Net>,
    hosts: Vec<Host>,
    common: Arc<Common>,
    config: GroupConfig,
    random: Rng,
    clients: u64,
    /// State digests, by the number of applied entries.
    digests: BTreeMap<u64, u128>,
    /// Leaders by term.
    leaders: BTreeMap<u64, MemberId>,
    trace: Vec<String>,
    /// The number of reads served under a lease.
    leased: usize,
    /// Whether to print events as they happen. Set when a single seed runs.
    is_verbose: bool,
}

fn member(id: MemberId, witness: bool) -> Member {
    Member { name: format!("m{id}"), witness, ..Member::default() }
}

impl World {
    fn new(seed: u64, has_witness: bool) -> World {
        let mut random = Rng::with_seed(seed);
        let count = if random.u64(..4) == 0 { 5 } else { 3 };
        World {
            net: Arc::new(Net::new(seed)),
            hosts: (1..=count).map(|id| Host::new(MemberId(id), has_witness && id == count)).collect(),
            common: Arc::new(Common::new()),
            config: GroupConfig {
                heartbeat: Duration::from_millis(50),
                election: Duration::from_millis(200),
                snapshot_entries: 30 + random.u64(..100),
                keep_entries: random.u64(..30),
                message_entries: 1 + random.u64(..20),
                ..GroupConfig::default()
            },
            random,
            clients: 0,
            digests: BTreeMap::new(),
            leaders: BTreeMap::new(),
            trace: Vec::new(),
            leased: 0,
            is_verbose: setting("NEXUS_SIM_COUNT", 0) == 1,
        }
    }

    fn note(&mut self, what: String) {
        if self.is_verbose {
            println!("{} {what}", self.common.now());
        }
        self.trace.push(format!("{} {what}", self.common.now()));
    }

    fn running(&self) -> impl Iterator<Item = &Arc<Running>> {
        self.hosts.iter().filter_map(|host| host.running.as_ref())
    }

    async fn start(&mut self, place: usize) {
        let seed = self.random.u64(..);
        self.hosts[place].start(&self.net, seed, &self.config).await;
        if self.hosts[place].is_witness {
            return;
        }
        for _ in 0..2 {
            self.clients += 1;
            let running = self.hosts[place].running.clone().unwrap();
            let (client, seed) = (self.clients, self.random.u64(..));
            tokio::spawn(client::run(client, running, self.common.clone(), seed, FAULT_PERIOD));
        }
    }

    /// Creates a formatted zone with all hosts as members, and starts the clients.
    async fn found(&mut self) {
        for place in 0..self.hosts.len() {
            let seed = self.random.u64(..);
            self.hosts[place].start(&self.net, seed, &self.config).await;
        }
        let first = self.hosts[0].running.clone().unwrap();
        first.group.found(member(MemberId(1), false)).await.unwrap();
        let now = nexus_kernel::Timestamp { sec: 1, nsec: 0 };
        let format = Command::Format { id: [5; 16], hash_seed: 9, mode: 0o755, uid: 0, gid: 0, now };
        client::propose(&first, &format, false).await.unwrap().unwrap();
        for id in 2..=self.hosts.len() as u64 {
            let (mut tries, witness) = (0, self.hosts[id as usize - 1].is_witness);
            while let Err(error) = first.group.add(MemberId(id), member(MemberId(id), witness)).await {
                tries += 1;
                assert!(tries < 50, "{error}");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        for id in (1..=self.hosts.len() as u64).map(MemberId) {
            let value = nexus_kernel::model::encode(&nexus_kernel::command::COMMAND_VERSION).unwrap().to_vec();
            let command = Command::SetSys { key: version_key(id), value: Some(value) };
            client::propose(&first, &command, false).await.unwrap().unwrap();
        }
        self.common = Arc::new(Common::new());
        for place in (0..self.hosts.len()).filter(|place| !self.hosts[*place].is_witness) {
            for _ in 0..2 {
                self.clients += 1;
                let running = self.hosts[place].running.clone().unwrap();
                let (client, seed) = (self.clients, self.random.u64(..));
                tokio::spawn(client::run(client, running, self.common.clone(), seed, FAULT_PERIOD));
            }
        }
    }

    /// Injects or heals a random fault.
    async fn inject_fault(&mut self) {
        let count = self.hosts.len() as u64;
        let place = self.random.u64(..count) as usize;
        let other = (place + 1 + self.random.u64(..count - 1) as usize) % self.hosts.len();
        let (one, two) = (self.hosts[place].id, self.hosts[other].id);
        let ids: Vec<MemberId> = self.hosts.iter().map(|host| host.id).collect();
        match self.random.u64(..10) {
            0 | 1 => {
                self.note(format!("{one} is partitioned"));
                ids.iter().for_each(|id| self.net.cut(one, *id));
                ids.iter().for_each(|id| self.net.cut(*id, one));
            }
            2 => {
                self.note(format!("{one} cannot reach {two}"));
                self.net.cut(one, two);
            }
            3 => {
                self.note(format!("{one} cannot reach any member"));
                ids.iter().for_each(|id| self.net.cut(one, *id));
            }
            4 | 5 => {
                self.note("the network is healed".into());
                self.net.heal();
            }
            6 | 7 => {
                let power = (self.random.u64(..2) == 0).then(|| self.random.u64(..));
                self.note(format!("{one} is killed, power: {power:?}"));
                self.hosts[place].stop(&self.net, power);
            }
            _ => {
                for place in 0..self.hosts.len() {
                    if self.hosts[place].running.is_none() {
                        self.note(format!("{} restarts", self.hosts[place].id));
                        self.start(place).await;
                    }
                }
            }
        }
    }

    /// Prints each member's state, for debugging.
    fn print_states(&self) {
        for running in self.running() {
            println!(
                "member {}, {} applied, {:?}",
                running.replica.me(),
                running.replica.applied(),
                running.replica.flushed_state()
            );
            let print = &mut |state: &dyn nexus_kernel::MetaRead| {
                for table in nexus_kernel::Table::ALL {
                    state.scan(table, &[], &[0xff; 600], &mut |key, value| {
                        println!("  {table:?} {} {value:02x?}", String::from_utf8_lossy(key));
                        std::ops::ControlFlow::Continue(())
                    })?;
                }
                Ok(())
            };
            running.replica.state().read(print).unwrap();
        }
    }

    /// Checks the safety invariants.
    fn check(&mut self) {
        let mut seen = Vec::new();
        for running in self.hosts.iter().filter_map(|host| host.running.as_ref()) {
            let applied = running.replica.applied();
            let mut digest = 0;
            running
                .replica
                .state()
                .read(&mut |state| {
                    digest = crate::digest::digest(state)?;
                    Ok(())
                })
                .unwrap();
            let status = running.group.status();
            if status.role == Role::Leader {
                let before = *self.leaders.entry(status.term).or_insert(running.replica.me());
                assert_eq!(before, running.replica.me(), "term {} has two leaders", status.term);
            }
            if applied > 0 && !running.replica.is_witness() {
                let before = *self.digests.entry(applied).or_insert(digest);
                if before != digest {
                    self.print_states();
                }
                assert_eq!(before, digest, "{} entries have two outcomes, one at {}", applied, running.replica.me());
            }
            seen.push((running.replica.me().0, applied, status.term, digest as u64));
        }
        self.note(format!("{seen:x?}"));
        assert!(self.net.violations.lock().is_empty(), "{:?}", self.net.violations.lock());
    }

    /// Heals all faults and waits for the members to converge.
    async fn heal_and_converge(&mut self) {
        self.net.heal();
        for place in 0..self.hosts.len() {
            if self.hosts[place].running.is_none() {
                self.start(place).await;
            }
        }
        let since = self.common.now();
        // One more change through each member forces it to catch up.
        for running in self.running().cloned().collect::<Vec<_>>() {
            let key = format!("healed/{}", running.replica.me());
            let command = Command::SetSys { key, value: Some(vec![1]) };
            let done = tokio::time::timeout(LIVENESS, client::propose(&running, &command, false)).await;
            let late = done.as_ref().map_or(true, |result| *result != Some(Ok(())));
            assert!(!late, "{} makes no progress: {done:?}, {:?}", running.replica.me(), running.group.status());
        }
        loop {
            let applied: BTreeSet<u64> = self.running().map(|running| running.replica.applied()).collect();
            if applied.len() == 1 {
                break;
            }
            let waited = Duration::from_micros(self.common.now() - since);
            assert!(waited < LIVENESS, "after {waited:?} members are at {applied:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        self.check();
    }

    /// Checks the clients' history against the final state.
    fn check_history(&mut self) {
        let last = self.running().next().map(|running| number(running, REGISTER)).unwrap();
        let record = std::mem::take(&mut *self.common.record.lock());
        let chain = check_swaps(&record.swaps, last).unwrap();
        check_reads(&chain, &record.reads).unwrap();
        self.leased = record.reads.iter().filter(|read| read.leased).count();
        for (client, (acknowledged, proposed)) in &record.counters {
            let found = number(self.running().next().unwrap(), &format!("counter/{client}"));
            assert!(
                (*acknowledged..=*proposed).contains(&found),
                "the counter of client {client} is {found}, but {acknowledged} was acknowledged and {proposed} proposed"
            );
        }
        for swap in &record.swaps {
            self.trace.push(format!("{swap:?}"));
        }
    }
}

/// Follows the register's values back from the last one. The chain must contain every acknowledged swap and no rejected
/// one, in an order consistent with real time.
fn check_swaps(swaps: &[Swap], last: u64) -> Result<Vec<&Swap>, String> {
    let by_value: BTreeMap<u64, &Swap> = swaps.iter().map(|swap| (swap.value, swap)).collect();
    let mut chain = Vec::new();
    let mut value = last;
    while value != 0 {
        let Some(swap) = by_value.get(&value) else { return Err(format!("{value} was never written")) };
        if swap.result == SwapResult::Refused {
            return Err(format!("{swap:?} was rejected but took effect"));
        }
        chain.push(*swap);
        if chain.len() > swaps.len() {
            return Err("a swap took effect twice".into());
        }
        value = swap.expect;
    }
    chain.reverse();
    let done = swaps.iter().filter(|swap| swap.result == SwapResult::Done).count();
    let deliver = chain.iter().filter(|swap| swap.result == SwapResult::Done).count();
    if done != deliver {
        let lost = swaps
            .iter()
            .find(|swap| swap.result == SwapResult::Done && !chain.iter().any(|one| one.value == swap.value));
        return Err(format!("{lost:?} was acknowledged, and is lost"));
    }
    let mut latest_start = 0;
    for swap in &chain {
        // The end time of a swap with an unknown outcome is meaningless.
        if swap.result == SwapResult::Done && swap.end < latest_start {
            return Err(format!("{swap:?} ended before one of its predecessors began"));
        }
        latest_start = latest_start.max(swap.start);
    }
    Ok(chain)
}

/// Checks that reads are linearizable: none returns a value that was replaced before it began, that was written after
/// it ended, or that is older than an earlier read's.
fn check_reads(chain: &[&Swap], reads: &[Read]) -> Result<(), String> {
    let places: BTreeMap<u64, usize> = chain.iter().enumerate().map(|(at, swap)| (swap.value, at + 1)).collect();
    let mut placed = Vec::new();
    for read in reads {
        let place = if read.value == 0 { Some(0) } else { places.get(&read.value).copied() };
        placed.push((place.ok_or_else(|| format!("{read:?} returned a value that was never written"))?, read));
    }
    // Sort the operations by end time. A read must be at least as new as all that ended before it began.
    let done = chain.iter().zip(1..).filter(|(swap, _)| swap.result == SwapResult::Done);
    let mut result: Vec<(u64, usize, &dyn Debug)> = done.map(|(swap, at)| (swap.end, at, swap as &dyn Debug)).collect();
    result.extend(placed.iter().map(|(place, read)| (read.end, *place, *read as &dyn Debug)));
    result.sort_by_key(|(end, ..)| *end);
    placed.sort_by_key(|(_, read)| read.start);
    let (mut result, mut newest): (_, (u64, usize, &dyn Debug)) =
        (result.into_iter().peekable(), (0, 0, &"nothing" as &dyn Debug));
    for (place, read) in placed {
        while let Some(next) = result.next_if(|(end, ..)| *end < read.start) {
            newest = if next.1 > newest.1 { next } else { newest };
        }
        if place < newest.1 {
            return Err(format!("{read:?} misses {:?}", newest.2));
        }
        let (before, _) = chain.split_at(place);
        if let Some(early) = before.iter().rev().find(|swap| swap.start > read.end) {
            return Err(format!("{read:?} saw the future write {early:?}"));
        }
    }
    Ok(())
}

/// Runs one seed. Returns its trace and the number of reads served under a lease.
fn simulate(seed: u64, has_witness: bool) -> (Vec<String>, usize) {
    seeded::seed(seed);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let trace = runtime.block_on(async {
        let mut world = World::new(seed, has_witness);
        world.found().await;
        while world.common.began.elapsed() < FAULT_PERIOD {
            let pause = 20 + world.random.u64(..250);
            tokio::time::sleep(Duration::from_millis(pause)).await;
            world.check();
            world.inject_fault().await;
        }
        world.heal_and_converge().await;
        world.check_history();
        (world.trace, world.leased)
    });
    drop(runtime);
    trace
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

fn run_seeds(count: u64, has_witness: bool) {
    let count = if std::env::var_os("NEXUS_TEST_FULL").is_some() { count } else { count / 25 };
    let (first, count) = (setting("NEXUS_SIM_SEED", 1), setting("NEXUS_SIM_COUNT", count));
    let (began, mut events, mut leased) = (std::time::Instant::now(), 0, 0);
    let failed: Vec<u64> = (first..first + count)
        .filter(|seed| {
            let ended = std::panic::catch_unwind(|| simulate(*seed, has_witness));
            events += ended.as_ref().map_or(0, |(trace, _)| trace.len());
            leased += ended.as_ref().map_or(0, |(_, leased)| *leased);
            ended.inspect_err(|_| println!("seed {seed} failed: NEXUS_SIM_SEED={seed} NEXUS_SIM_COUNT=1")).is_err()
        })
        .collect();
    println!("{count} seeds from {first}: {events} events, {leased} lease reads in {:.1?}", began.elapsed());
    assert!(leased > 0);
    assert!(failed.is_empty(), "seeds that failed: {failed:?}");
}

#[test]
fn many_seeds() {
    run_seeds(2000, false);
}

/// The last member is a witness.
#[test]
fn many_seeds_with_a_witness() {
    run_seeds(500, true);
}

/// After a power cut, a leader may lack entries of its own term that others have, so it must not resume that term.
#[test]
fn leader_needs_a_new_election_after_a_power_cut() {
    seeded::seed(1);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let mut world = World::new(1, false);
        world.found().await;
        let before = world.running().next().unwrap().group.status();
        assert_eq!((before.role, before.leader), (Role::Leader, Some(MemberId(1))));
        world.hosts[0].stop(&world.net, Some(7));
        world.start(0).await;
        let after = world.running().next().unwrap().group.status();
        assert!(after.role != Role::Leader, "{after:?}");
        tokio::time::sleep(Duration::from_secs(5)).await;
        world.check();
        let status: Vec<_> = world.running().map(|running| running.group.status()).collect();
        assert!(status.iter().any(|status| status.role == Role::Leader && status.term > before.term), "{status:?}");
    });
}

/// If the leader's process exits, or hands over first, the others do not wait for the election timeout. If it is only
/// partitioned, they do.
#[test]
fn exited_leader_is_replaced_at_once() {
    const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
    seeded::seed(1);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        for ends in [true, false] {
            let mut world = World::new(1, false);
            world.config.election = ELECTION_TIMEOUT;
            // A lost vote request would have to wait for the election timeout.
            Arc::get_mut(&mut world.net).unwrap().loss = u64::MAX;
            world.found().await;
            let (first, second) = (world.hosts[0].running.clone().unwrap(), world.hosts[1].running.clone().unwrap());
            let began = world.common.now();
            match ends {
                true => world.hosts[0].stop(&world.net, None),
                false => (2..=3).for_each(|id| {
                    world.net.cut(MemberId(1), MemberId(id));
                    world.net.cut(MemberId(id), MemberId(1));
                }),
            }
            let change = Command::SetSys { key: "after".into(), value: Some(vec![1]) };
            client::propose(&second, &change, false).await.unwrap().unwrap();
            let took = Duration::from_micros(world.common.now() - began);
            assert_eq!(took < ELECTION_TIMEOUT / 2, ends, "{took:?}");
            if ends {
                let leads = |running: &&Arc<Running>| running.group.status().role == Role::Leader;
                let (leader, before) = (world.running().find(leads).unwrap().clone(), world.common.now());
                assert!(leader.failover.hand_over(ELECTION_TIMEOUT).await);
                assert_ne!(leader.group.status().leader, Some(leader.replica.me()));
                let took = Duration::from_micros(world.common.now() - before);
                assert!(took < ELECTION_TIMEOUT / 2, "{took:?}");
            }
            drop(first);
            world.check();
        }
    });
}

#[test]
fn the_same_seed_runs_the_same_way() {
    for seed in [3, 8, 21] {
        let ((once, _), (again, _)) = (simulate(seed, seed == 8), simulate(seed, seed == 8));
        let differs = once.iter().zip(&again).position(|(a, b)| a != b);
        assert_eq!(differs.map(|at| (&once[at], &again[at])), None, "seed {seed}");
        assert_eq!(once.len(), again.len());
        assert_ne!(once, simulate(seed + 100, false).0);
    }
}

#[test]
fn history_checker_detects_violations() {
    let swap = |value, expect, start, end, result| Swap { expect, value, start, end, result };
    let right =
        [swap(1, 0, 0, 5, SwapResult::Done), swap(2, 1, 6, 8, SwapResult::Unknown), swap(3, 2, 7, 9, SwapResult::Done)];
    let chain = check_swaps(&right, 3).unwrap();
    let read = |value, start, end| Read { value, start, end, leased: true };
    assert_eq!(check_reads(&chain, &[read(0, 0, 9), read(1, 3, 8), read(2, 6, 9), read(3, 8, 20)]), Ok(()));
    assert!(check_reads(&chain, &[read(0, 6, 9)]).is_err(), "stale read");
    assert!(check_reads(&chain, &[read(2, 3, 5)]).is_err(), "read of a future write");
    assert!(check_reads(&chain, &[read(3, 7, 8), read(1, 8, 9)]).is_ok(), "concurrent reads");
    assert!(check_reads(&chain, &[read(2, 6, 7), read(1, 8, 9)]).is_err(), "back in time");
    assert!(check_reads(&chain, &[read(7, 6, 7)]).is_err(), "never written");
    assert!(check_swaps(&right, 1).is_err(), "lost");
    assert!(check_swaps(&right, 4).is_err(), "never written");
    let twice = [swap(1, 0, 0, 5, SwapResult::Done), swap(2, 0, 6, 8, SwapResult::Done)];
    assert!(check_swaps(&twice, 2).is_err(), "two swaps of the same value");
    assert!(check_swaps(&[swap(1, 0, 0, 5, SwapResult::Refused)], 1).is_err());
    let late = [swap(1, 0, 10, 12, SwapResult::Done), swap(2, 1, 0, 5, SwapResult::Done)];
    assert!(check_swaps(&late, 2).is_err(), "violates real-time order");
}
