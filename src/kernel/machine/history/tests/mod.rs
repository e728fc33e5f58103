//! Tests of snapshots at the level of records, against whole copies of the state.

mod patches;
mod pins;
mod quotas;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;

use crate::command::{Command, HISTORY_VERSION, HistoryOp, NewKind, NewSnapshot};
use crate::conformance::zone::commands::Commands;
use crate::error::{Error, Result};
use crate::fs::testing::{TestClock, TestContent, TestMetastore};
use crate::ids::{Ino, SnapshotId};
use crate::machine::required_version;
use crate::model::history_keys::{self, CHANGE, PIN, SAVED};
use crate::model::{self, Dentry, Extent, FileKind, Inode, Name, SnapshotKind, keys};
use crate::ports::direct_zone::DirectZone;
use crate::ports::metastore::{MetaRead, Table};
use crate::ports::zone::Zone;
use crate::query::history::{SnapshotView, changed_inodes, read, snapshot_named, visit_saved_values};
use crate::query::names::names_of;

type Pairs = Vec<(Vec<u8>, Vec<u8>)>;
/// The records of each inode below a directory, and its names there.
type Tree = BTreeMap<Ino, (BTreeMap<Table, Pairs>, BTreeSet<(Ino, Bytes)>)>;

fn new_zone() -> DirectZone {
    let format = Command::Format { id: [7; 16], hash_seed: 7, mode: 0o755, uid: 0, gid: 0, now: Default::default() };
    DirectZone::open_or_format_as(Arc::<TestMetastore>::default(), TestContent::new(), TestClock::new(), &format)
        .unwrap()
}

fn run(zone: &dyn Zone, op: HistoryOp) -> Result<u64> {
    zone.propose(&op.into()).map(|outcome| outcome.count)
}

fn new_snapshot(dir: Ino, name: &str) -> NewSnapshot {
    let (kind, created) = (SnapshotKind::Manual, Default::default());
    NewSnapshot { dir, name: name.into(), kind, path: Vec::new(), created, expires: None, hold: None }
}

fn take(zone: &dyn Zone, dir: Ino, name: &str) -> Result<SnapshotId> {
    run(zone, HistoryOp::CreateSnapshot(new_snapshot(dir, name)))?;
    Ok(read(zone, |state| snapshot_named(state, name.as_bytes()))?.unwrap().point.id)
}

fn create(zone: &dyn Zone, parent: Ino, name: &str, kind: NewKind) -> Ino {
    let (ino, name) = (zone.allocate_ino().unwrap(), name.as_bytes().into());
    let command = Command::Create { parent, name, ino, kind, mode: 0o755, umask: 0, uid: 0, gid: 0, now: zone.now() };
    zone.propose(&command).unwrap();
    ino
}

fn find(zone: &dyn Zone, parent: Ino, name: &str) -> Option<Ino> {
    zone.lookup(parent, Name::new(name.as_bytes()).unwrap()).unwrap().map(|(_, entry)| entry.ino)
}

fn prune(zone: &dyn Zone) {
    visit_saved_values(zone, (None, SnapshotId(0)), &mut |values| {
        let keys =
            values.iter().filter(|value| value.needed_by.is_empty()).map(|value| value.key.to_vec().into()).collect();
        run(zone, HistoryOp::Prune { keys }).map(|_| ControlFlow::Continue(()))
    })
    .unwrap();
}

fn pairs(state: &dyn MetaRead, table: Table, start: &[u8], end: &[u8]) -> Pairs {
    let collect = |found: &mut Pairs, key: &[u8], value: &[u8]| {
        found.push((key.to_vec(), value.to_vec()));
        ControlFlow::Continue(())
    };
    let (mut forward, mut backward) = (Vec::new(), Vec::new());
    state.scan(table, start, end, &mut |key, value| collect(&mut forward, key, value)).unwrap();
    state.scan_back(table, start, end, &mut |key, value| collect(&mut backward, key, value)).unwrap();
    backward.reverse();
    assert_eq!(forward, backward, "{table:?}");
    forward
}

fn count(zone: &dyn Zone, prefix: u8) -> usize {
    let (start, end) = history_keys::range(prefix, &[]);
    read(zone, |state| Ok(pairs(state, Table::Sys, &start, &end).len())).unwrap()
}

/// Copies a tree, without the marks that a snapshot adds. Also checks that gets and partial scans agree with it.
fn copy_tree(state: &dyn MetaRead, top: Ino) -> Tree {
    let (mut tree, mut pending) = (Tree::new(), vec![top]);
    while let Some(ino) = pending.pop() {
        let (start, end) = keys::prefix(ino.0);
        for table in [Table::Inode, Table::Dentry, Table::Extent, Table::Symlink, Table::Xattr] {
            let mut found = pairs(state, table, &start, &end);
            if let Some((middle, _)) = found.get(found.len() / 2) {
                let after = [middle, &[0][..]].concat();
                assert_eq!([pairs(state, table, &start, &after), pairs(state, table, &after, &end)].concat(), found);
            }
            for (key, value) in &mut found {
                assert_eq!(state.get(table, key).unwrap().unwrap(), *value);
                match table {
                    Table::Extent => {
                        *value = model::encode(&model::decode::<Extent>("", value).unwrap().as_own()).unwrap().into()
                    }
                    Table::Inode if ino == top => {
                        *value =
                            model::encode(&Inode { parent: top, ..model::decode("", value).unwrap() }).unwrap().into();
                    }
                    Table::Dentry => {
                        let entry: Dentry = model::decode("", value).unwrap();
                        pending.push(entry.ino);
                        tree.entry(entry.ino).or_default().1.insert((ino, entry.name));
                    }
                    _ => {}
                }
            }
            tree.entry(ino).or_default().0.insert(table, found);
        }
    }
    tree
}

fn check_snapshot(zone: &dyn Zone, (id, top, expected): &(SnapshotId, Ino, Tree), is_indexed: bool) {
    let changed = changed_inodes(zone, *id, None).unwrap();
    zone.read(&mut |live| {
        let view = SnapshotView::open(live, *id)?;
        assert!(copy_tree(&view, *top) == *expected, "snapshot {id} has changed");
        for (ino, (_, names)) in expected.iter().filter(|(ino, _)| is_indexed && *ino != top) {
            let indexed = names_of(&view, *ino)?.into_iter().map(|name| (name.parent, name.name));
            assert_eq!(indexed.filter(|(parent, _)| expected.contains_key(parent)).collect::<BTreeSet<_>>(), *names);
            assert!(
                changed.contains(ino) || live.inode(*ino)? == view.inode(*ino)?,
                "inode {ino} is not listed as changed"
            );
        }
        Ok(())
    })
    .unwrap();
}

#[test]
fn snapshots_never_change_and_leave_nothing_behind() {
    let mut pruned = 0;
    for seed in 0..3 {
        let (zone, mut commands) = (new_zone(), Commands::new(seed));
        let (mut snapshots, mut is_indexed) = (Vec::<(SnapshotId, Ino, Tree)>::new(), false);
        for step in 0..900 {
            let command = commands.next(&zone);
            match zone.propose(&command) {
                Ok(outcome) => commands.applied(&command, &outcome),
                Err(error) => assert!(!matches!(error, Error::Corrupt(_)), "seed {seed}: {command:?}: {error}"),
            }
            match commands.below(100) {
                _ if step < 200 => {}
                0..3 => {
                    let tree = read(&zone, |state| Ok(copy_tree(state, Ino::ROOT))).unwrap();
                    let is_dir = |ino: &Ino| zone.inode(*ino).unwrap().unwrap().kind == FileKind::Directory;
                    let dirs: Vec<_> = tree.into_keys().filter(is_dir).collect();
                    let top = dirs[commands.below(dirs.len().min(4) as u64) as usize];
                    let tree = read(&zone, |state| Ok(copy_tree(state, top))).unwrap();
                    snapshots.push((take(&zone, top, &format!("s{step}")).unwrap(), top, tree));
                }
                3..5 if !snapshots.is_empty() => {
                    let removed = snapshots.remove(commands.below(snapshots.len() as u64) as usize);
                    check_snapshot(&zone, &removed, is_indexed);
                    run(&zone, HistoryOp::RemoveSnapshot { id: removed.0, force: false }).unwrap();
                }
                5..10 if !snapshots.is_empty() => is_indexed = run(&zone, HistoryOp::IndexNames { budget: 3 }) == Ok(0),
                10 => {
                    let before = count(&zone, SAVED);
                    prune(&zone);
                    pruned += before - count(&zone, SAVED);
                }
                _ => {}
            }
        }
        assert!(is_indexed, "seed {seed}");
        while let Some((id, ..)) = snapshots.last().cloned() {
            prune(&zone);
            snapshots.iter().for_each(|snapshot| check_snapshot(&zone, snapshot, true));
            run(&zone, HistoryOp::RemoveSnapshot { id, force: false }).unwrap();
            snapshots.pop();
        }
        prune(&zone);
        assert_eq!([SAVED, CHANGE, PIN].map(|prefix| count(&zone, prefix)), [0; 3], "seed {seed}");
    }
    assert!(pruned > 100, "only {pruned} values were pruned while there were snapshots");
}

#[test]
fn changes_outside_the_directory_are_pruned_and_new_files_save_nothing() {
    let zone = new_zone();
    let [inside, outside] = ["in", "out"].map(|name| create(&zone, Ino::ROOT, name, NewKind::Directory));
    take(&zone, inside, "s").unwrap();
    run(&zone, HistoryOp::IndexNames { budget: 100 }).unwrap();
    create(&zone, outside, "f", NewKind::Regular);
    prune(&zone);
    assert_eq!(count(&zone, SAVED), 0);

    let new = create(&zone, inside, "new", NewKind::Directory);
    create(&zone, new, "f", NewKind::Regular);
    assert_eq!(count(&zone, SAVED), 2, "the old directory's inode and its new entry");
}

#[test]
fn the_first_snapshot_closes_the_zone_to_older_builds() {
    let zone = new_zone();
    let file = create(&zone, Ino::ROOT, "f", NewKind::Regular);
    assert_eq!(take(&zone, file, "s"), Err(Error::NotDirectory));
    assert_eq!(take(&zone, Ino::ROOT, "a/b"), Err(Error::Invalid));
    assert!(read(&zone, required_version).unwrap() < HISTORY_VERSION);
    take(&zone, Ino::ROOT, "s").unwrap();
    assert_eq!(take(&zone, Ino::ROOT, "s"), Err(Error::Exists));
    assert_eq!(read(&zone, required_version), Ok(HISTORY_VERSION));
    assert_eq!(zone.propose(&Command::SetSys { key: "\u{1}".into(), value: None }), Err(Error::Invalid));
}
