//! Compares patches in batches with the same patches as one command, and tests what waits for a locked tree.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use fastrand::Rng;

use super::*;
use crate::command::{NewKind, NewSnapshot, PatchInode, PatchName, Piece, QuotaOp};
use crate::fs::testing::{TestClock, TestContent, TestMetastore};
use crate::ids::{BlobId, Ino, SnapshotId};
use crate::model::history_keys::{CHANGE, SAVED};
use crate::model::{Amount, Extent, FileKind, Inode, Protection, SnapshotKind};
use crate::ports::clock::Timestamp;
use crate::ports::direct_zone::DirectZone;
use crate::ports::metastore::Table;
use crate::query::history::read;

const NOW: Timestamp = Timestamp { sec: 77, nsec: 0 };

fn new_zone() -> DirectZone {
    let format = Command::Format { id: [7; 16], hash_seed: 7, mode: 0o755, uid: 0, gid: 0, now: Default::default() };
    let metastore = Arc::<TestMetastore>::default();
    let zone = DirectZone::open_or_format_as(metastore, TestContent::new(), TestClock::new(), &format).unwrap();
    zone.propose(&HistoryOp::CreateSnapshot(snapshot(Ino::ROOT, "first")).into()).unwrap();
    zone.propose(&HistoryOp::IndexNames { budget: 9 }.into()).unwrap();
    zone
}

fn snapshot(dir: Ino, name: &str) -> NewSnapshot {
    NewSnapshot {
        dir,
        name: name.into(),
        kind: SnapshotKind::Manual,
        path: Vec::new(),
        created: NOW,
        expires: None,
        hold: None,
    }
}

fn records(zone: &dyn Zone) -> BTreeMap<(Table, Vec<u8>), Vec<u8>> {
    let mut found = BTreeMap::new();
    for table in Table::ALL {
        let mut note = |key: &[u8], value: &[u8]| {
            found.insert((table, key.to_vec()), value.to_vec());
            ControlFlow::Continue(())
        };
        read(zone, |state| state.scan(table, &[], &[0xff; 9], &mut note)).unwrap();
    }
    found
}

/// The inode at each name of each directory. Even numbers are directories.
type Tree = BTreeMap<(Ino, Bytes), Ino>;

fn is_dir(ino: Ino) -> bool {
    ino == Ino::ROOT || ino.0.is_multiple_of(2)
}

/// Returns a tree that has some entries of `old`, at their places or at others, and some new ones.
fn random_tree(random: &mut Rng, old: &Tree, first_new: u64) -> Tree {
    let mut pending: Vec<_> = old.iter().map(|(slot, ino)| (Some(slot.clone()), *ino)).collect();
    pending.extend((first_new..first_new + 12).map(|ino| (None, Ino(ino))));
    pending.extend([(None, Ino(first_new + 1)), (None, Ino(11))].into_iter().filter(|_| random.bool()));
    random.shuffle(&mut pending);
    let mut tree = Tree::new();
    let mut dirs = vec![Ino::ROOT];
    for (old_slot, ino) in pending {
        let anywhere = (dirs[random.usize(..dirs.len())], Bytes::from(random.u8(..4).to_string()));
        let slot = old_slot.filter(|(parent, _)| dirs.contains(parent) && random.u8(..4) > 0).unwrap_or(anywhere);
        if !tree.contains_key(&slot) && random.u8(..6) > 0 {
            tree.insert(slot, ino);
            dirs.extend(is_dir(ino).then_some(ino));
        }
    }
    tree
}

fn patch_between(random: &mut Rng, template: Inode, old: &Tree, new: &Tree) -> Patch {
    let only_in = |one: &Tree, other: &Tree| -> Vec<_> {
        let differing = one.iter().filter(|(slot, ino)| other.get(slot) != Some(ino));
        differing.map(|((parent, name), ino)| PatchName { parent: *parent, name: name.clone(), ino: *ino }).collect()
    };
    let mut inodes = BTreeMap::new();
    for &ino in new.values() {
        let is_new = !old.values().any(|other| *other == ino);
        let len = random.u64(1..1000);
        let kind = if is_dir(ino) { FileKind::Directory } else { FileKind::Regular };
        let mut attributes = Inode { kind, size: len, mtime: Timestamp { sec: len as i64, nsec: 0 }, ..template };
        attributes.set_protection(Protection { immutable: random.u8(..40) == 0, append_only: false });
        let content = vec![(0, Piece::Extent(Extent { len, blob: BlobId::NONE, blob_offset: 0 }))];
        let content = (!is_dir(ino)).then_some(content);
        let xattrs = random.bool().then(|| vec![(Bytes::from("user.a"), Bytes::from(len.to_string()))]);
        if is_new || random.bool() {
            inodes.insert(ino, PatchInode { ino, is_new, attributes, target: None, xattrs, content });
        }
    }
    let inodes = inodes.into_values().collect();
    Patch { unlink: only_in(old, new), link: only_in(new, old), inodes, now: NOW, ..Patch::default() }
}

/// Makes a patch stale in one of the ways in which a concurrent change would.
fn damage(random: &mut Rng, patch: &mut Patch) {
    let other_dir = Ino(10 + 2 * random.u64(..6));
    match random.u8(..10) {
        0 if !patch.unlink.is_empty() => drop(patch.unlink.swap_remove(random.usize(..patch.unlink.len()))),
        1 if !patch.link.is_empty() => drop(patch.link.swap_remove(random.usize(..patch.link.len()))),
        2 if !patch.link.is_empty() => random.choice(&mut patch.link).unwrap().parent = other_dir,
        3 => patch.expect.push((other_dir, if random.bool() { NOW } else { Timestamp::default() })),
        4 => patch.snapshot = Some(snapshot(other_dir, "before")),
        5 => patch.snapshot = Some(snapshot(Ino::ROOT, "before")),
        _ => {}
    }
}

#[test]
fn batches_have_the_effect_of_one_command_and_fail_whenever_it_would() {
    let mut outcomes = BTreeMap::<String, u32>::new();
    for seed in 0..1500 {
        let mut random = Rng::with_seed(seed);
        let [whole, batched] = [new_zone(), new_zone()];
        let template = whole.inode(Ino::ROOT).unwrap().unwrap();
        let old = random_tree(&mut random, &Tree::new(), 10);
        let new = random_tree(&mut random, &old, 30);
        let setup = patch_between(&mut random, template, &Tree::new(), &old);
        let dir = Ino(10 + 2 * random.u64(..6));
        let limit = QuotaOp::Set { dir, bytes: Some(random.u64(..3000)), inodes: None, base: Amount::default() };
        let has_quota = random.bool();
        for zone in [&whole, &batched] {
            zone.propose(&HistoryOp::Patch(setup.clone()).into()).unwrap();
            if has_quota && zone.propose(&HistoryOp::Quota(limit).into()).is_ok() {
                while zone.propose(&HistoryOp::Quota(QuotaOp::Count { dir, budget: 99 }).into()).unwrap().count > 0 {}
            }
        }
        let mut patch = patch_between(&mut random, template, &old, &new);
        damage(&mut random, &mut patch);

        let expected = whole.propose(&HistoryOp::Patch(patch.clone()).into());
        let found = apply(&batched, &SubtreeLocks::default(), &patch, random.usize(1..12));
        assert_eq!(found.is_ok(), expected.is_ok(), "seed {seed}: {found:?}, not {expected:?}");
        assert!(!found.is_err_and(|failure| failure.has_committed), "seed {seed}");
        let [expected_records, found_records] = [&whole, &batched].map(|zone| {
            let mut records = records(zone);
            // A value that one batch changes and another changes back has been saved.
            records.retain(|(table, key), _| *table != Table::Sys || !matches!(key[..], [SAVED | CHANGE, ..]));
            records
        });
        assert_eq!(found_records, expected_records, "seed {seed}");
        *outcomes.entry(format!("{:?}", expected.map(drop))).or_default() += 1;
    }
    for outcome in ["Ok(())", "Err(Conflict)", "Err(NotPermitted)", "Err(QuotaExceeded)"] {
        assert!(outcomes.get(outcome) > Some(&5), "{outcomes:?}");
    }
}

fn create(zone: &dyn Zone, parent: Ino, name: &str, kind: NewKind) -> Ino {
    let ino = zone.allocate_ino().unwrap();
    let name = name.as_bytes().into();
    zone.propose(&Command::Create { parent, name, ino, kind, mode: 0o755, umask: 0, uid: 0, gid: 0, now: NOW })
        .unwrap();
    ino
}

#[test]
fn a_locked_tree_delays_only_the_commands_that_concern_it() {
    let zone = new_zone();
    let above = create(&zone, Ino::ROOT, "above", NewKind::Directory);
    let [top, beside] = ["top", "beside"].map(|name| create(&zone, above, name, NewKind::Directory));
    let [inside, outside] = [top, beside].map(|dir| create(&zone, dir, "file", NewKind::Regular));
    let locks = SubtreeLocks::default();
    let guard = locks.lock(&zone, top, Some(SnapshotId(1))).unwrap();
    let delays = |command: &Command| {
        let ask = || read(&zone, |state| locks.delays(state, command));
        std::thread::scope(|scope| scope.spawn(ask).join().unwrap())
    };
    let change = |ino| Command::SetAttr { ino, change: Default::default(), now: NOW };
    let remove =
        |parent, name: &str| Command::RemoveDir { parent, name: name.as_bytes().into(), keep: false, now: NOW };
    let take = |dir| Command::from(HistoryOp::CreateSnapshot(snapshot(dir, "new")));
    for command in [change(inside), change(top), remove(above, "top"), take(top), take(above)] {
        assert_eq!(delays(&command), Ok(true), "{command:?}");
        assert_eq!(read(&zone, |state| locks.delays(state, &command)), Ok(false), "the owner never waits");
    }
    for command in [change(outside), change(above), remove(above, "beside"), take(beside)] {
        assert_eq!(delays(&command), Ok(false), "{command:?}");
    }
    assert_eq!(delays(&HistoryOp::RemoveSnapshot { id: SnapshotId(1), force: true }.into()), Err(Error::Busy));
    drop(guard);
    assert_eq!(delays(&change(inside)), Ok(false));
}
