//! Tests of Raft logs on a simulated disk: kills, power cuts and long runs.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use fastrand::Rng;
use nexus_drivers::disk::SimDisk;
use nexus_kernel::Command;
use nexus_kernel::ports::content::NoContent;

use super::*;
use crate::cluster::raft::log::entry::{MemberId, Payload};
use crate::{Preallocate, Wal, WalConfig};

const GROUPS: [ZoneIndex; 2] = [ZoneIndex(1), ZoneIndex(2)];
const LOCAL: ZoneIndex = ZoneIndex(0);

fn open(disk: &SimDisk) -> (Arc<Wal>, Vec<GroupLog>) {
    let config =
        WalConfig { segment_bytes: 16 << 10, max_spares: 3, preallocate: Preallocate::Inline, ..WalConfig::default() };
    let log = Wal::open(Arc::new(disk.clone()), Path::new("/log"), Arc::new(NoContent), config).unwrap();
    let flusher = Flusher::start(log.clone()).unwrap();
    (log, GROUPS.iter().map(|zone| GroupLog::open(flusher.clone(), *zone).unwrap()).collect())
}

fn command(number: u64) -> Vec<u8> {
    Command::SetSys { key: format!("{number}"), value: Some(vec![7; 100]) }.encode().unwrap()
}

/// The expected state of a group's log.
#[derive(Clone, Default, PartialEq, Debug)]
struct Model {
    entries: BTreeMap<u64, Entry>,
    purged: Option<Position>,
    vote: Option<Vote>,
    term: u64,
}

impl Model {
    fn last(&self) -> Option<Position> {
        self.entries.last_key_value().map(|(_, entry)| entry.position).or(self.purged)
    }
}

/// Performs a random operation on a group. Returns whether it is known to be durable on return.
fn step(random: &mut Rng, group: &GroupLog, model: &mut Model, wait: bool, between: &mut Vec<Model>) -> bool {
    let (sender, receiver) = std::sync::mpsc::channel();
    let flushed: Flushed = Box::new(move |done| drop(sender.send(done)));
    match random.u64(..12) {
        0 => {
            model.term += 1;
            let vote = Vote { term: model.term, candidate: MemberId(random.u64(..3)), committed: random.u64(..2) == 0 };
            group.save_vote(vote, flushed).unwrap();
            model.vote = Some(vote);
        }
        1 if !model.entries.is_empty() => {
            let (first, last) = (*model.entries.keys().next().unwrap(), *model.entries.keys().last().unwrap());
            let keep = first + random.u64(..last - first + 1);
            let stored = model.entries.get(&keep).map(|entry| entry.position);
            group.truncate_after(stored).unwrap();
            model.entries.retain(|index, _| *index <= keep);
            return false;
        }
        2 if model.entries.len() > 3 => {
            let upto = model.entries.values().nth(random.usize(..3)).unwrap().position;
            group.purge(upto).unwrap();
            model.entries.retain(|index, _| *index > upto.index);
            model.purged = Some(upto);
            return false;
        }
        _ => {
            let mut entries = Vec::new();
            for _ in 0..1 + random.u64(..4) {
                let index = model.last().map_or(0, |last| last.index + 1);
                let payload = Payload::Proposals(Bytes::from(vec![random.u8(..); random.usize(..300)]));
                let entry = Entry { position: Position { term: model.term.max(1), index }, payload };
                model.entries.insert(index, entry.clone());
                entries.push(entry);
                between.push(Model { term: 0, ..model.clone() });
            }
            group.append(entries, flushed).unwrap();
        }
    }
    if wait {
        receiver.recv().unwrap().unwrap();
    }
    wait
}

fn found(group: &GroupLog) -> Model {
    let state = group.state();
    let start = state.purged.map_or(0, |purged| purged.index + 1);
    let entries = group.entries(start..u64::MAX);
    assert_eq!(entries.last().map(|entry| entry.position).or(state.purged), state.last);
    Model {
        entries: entries.into_iter().map(|entry| (entry.position.index, entry)).collect(),
        purged: state.purged,
        vote: state.vote,
        term: 0,
    }
}

#[test]
fn power_cut_leaves_a_state_from_since_the_last_sync() {
    for seed in 0..6 {
        println!("seed {seed}");
        let mut random = Rng::with_seed(seed);
        let disk = SimDisk::new();
        let (log, groups) = open(&disk);
        let mut models = [Model::default(), Model::default()];
        // Every state of each group since its last known durable one.
        let mut since: [Vec<Model>; 2] = [vec![Model::default()], vec![Model::default()]];
        for number in 0..250 {
            if random.u64(..3) == 0 {
                log.append(LOCAL, SpaceClass::Normal, &command(number)).unwrap();
            }
            let which = random.usize(..2);
            let wait = random.u64(..4) == 0;
            let durable = step(&mut random, &groups[which], &mut models[which], wait, &mut since[which]);
            let now = |model: &Model| Model { term: 0, ..model.clone() };
            since[which].push(now(&models[which]));
            if durable {
                // The groups share a WAL, so the other group's earlier records are durable too.
                for (states, model) in since.iter_mut().zip(&models) {
                    *states = vec![now(model)];
                }
            }
            if random.u64(..20) == 0 {
                groups[which].release_wal().unwrap();
            }
            if random.u64(..8) == 0 {
                let left = if random.u64(..3) == 0 { disk.fork() } else { disk.power_cut(random.u64(..)) };
                let (_log, again) = open(&left);
                for (which, group) in again.iter().enumerate() {
                    let found = found(group);
                    let last = found.last();
                    assert!(since[which].contains(&found), "seed {seed}, step {number}, group {which}: {last:?}");
                }
            }
        }
    }
}

#[test]
fn idle_group_does_not_pin_the_wal() {
    let disk = SimDisk::new();
    let (log, groups) = open(&disk);
    let (mut random, mut model) = (Rng::with_seed(5), Model::default());
    for _ in 0..20 {
        step(&mut random, &groups[0], &mut model, true, &mut Vec::new());
    }
    let before = found(&groups[0]);
    for number in 0..5000 {
        let lsn = log.append(LOCAL, SpaceClass::Normal, &command(number)).unwrap();
        if number % 100 == 0 {
            log.sync().unwrap();
            log.checkpointed(LOCAL, lsn).unwrap();
            groups[0].release_wal().unwrap();
        }
    }
    let segments = log.stats().segments;
    assert!(segments < 12, "{segments} segments are kept for an idle group");
    assert_eq!(found(&groups[0]), before);
    let (_log, again) = open(&disk.fork());
    assert_eq!(found(&again[0]), before);
}

#[test]
fn entry_that_leaves_a_gap_is_rejected() {
    let (_log, groups) = open(&SimDisk::new());
    let entry = |index| Entry { position: Position { term: 1, index }, payload: Payload::Blank };
    groups[0].append(vec![entry(0), entry(1)], Box::new(|_| ())).unwrap();
    assert!(groups[0].append(vec![entry(3)], Box::new(|_| ())).is_err());
    assert_eq!(groups[0].entries(1..9), [entry(1)]);
    assert!(groups[0].entries(2..9).is_empty());
}

/// A kill or a full disk can interrupt a rewrite at any record, after which the group continues.
#[test]
fn interrupted_rewrite_has_no_effect() {
    let disk = SimDisk::new();
    let (_log, groups) = open(&disk);
    let group = &groups[0];
    let entry = |index| Entry { position: Position { term: 1, index }, payload: Payload::Blank };
    let vote = |term| Vote { term, candidate: MemberId(1), committed: true };
    group.append((0..8).map(entry).collect(), Box::new(|_| ())).unwrap();
    group.purge(entry(2).position).unwrap();
    group.save_vote(vote(1), Box::new(|_| ())).unwrap();
    // The last case writes everything but the end record.
    for written in [0, 1, 2, 4, 99] {
        let state = group.state();
        let head = Record::Rewrite { records: 99, purged: state.purged };
        let stored = group.entries(0..u64::MAX).into_iter().map(Record::Entry);
        let records = [head].into_iter().chain(state.vote.map(Record::Vote)).chain(stored);
        for record in records.take(1 + written) {
            group.write(&record, SpaceClass::Normal).unwrap();
        }
        // Changes acknowledged after the interruption must survive a restart.
        let next = state.last.unwrap().index + 1;
        group.truncate_after(Some(entry(next - 2).position)).unwrap();
        group.append([next - 1, next].map(entry).to_vec(), Box::new(|_| ())).unwrap();
        group.save_vote(vote(2 + written as u64), Box::new(|_| ())).unwrap();
        let (_log, again) = open(&disk.fork());
        assert_eq!(found(&again[0]), found(group), "after {written} records");
    }
}

#[test]
fn wal_may_begin_in_the_middle_of_a_rewrite() {
    let disk = SimDisk::new();
    let (log, groups) = open(&disk);
    log.append(LOCAL, SpaceClass::Normal, &command(0)).unwrap();
    let payload = Payload::Proposals(Bytes::from(vec![7; 3000]));
    let entry = |index| Entry { position: Position { term: 1, index }, payload: payload.clone() };
    groups[0].append((0..30).map(entry).collect(), Box::new(|_| ())).unwrap();
    let before = log.last().0;
    groups[0].release_wal().unwrap();
    // Another zone pins the second half of that rewrite, while the group rewrites again and needs none of it.
    log.checkpointed(LOCAL, Lsn(before + (log.last().0 - before) / 2)).unwrap();
    groups[0].release_wal().unwrap();
    let (_log, again) = open(&disk.fork());
    assert_eq!(found(&again[0]), found(&groups[0]));
}
