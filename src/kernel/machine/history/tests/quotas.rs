//! Tests that quotas stay exact, and refuse exactly the growth beyond their limits.

use super::patches::name;
use super::*;
use crate::command::{Patch, QuotaOp, RangeOp, RenameMode};
use crate::machine;
use crate::model::Amount;
use crate::model::history_keys::QUOTA;
use crate::query::quota::{self, all_quotas};

fn set(zone: &dyn Zone, dir: Ino, bytes: Option<u64>, inodes: Option<u64>) -> Result<()> {
    while run(zone, HistoryOp::Quota(QuotaOp::Set { dir, bytes, inodes, base: Amount::default() }))? > 0 {
        run(zone, HistoryOp::IndexNames { budget: 100 })?;
    }
    Ok(())
}

/// Checks all totals against a walk of their trees, and returns the bytes and inodes of each.
#[track_caller]
fn totals(zone: &dyn Zone) -> Vec<(u64, u64)> {
    let all = read(zone, all_quotas).unwrap();
    for (dir, stored) in &all {
        assert_eq!(Ok(Some(stored.total)), read(zone, |state| quota::count(state, *dir, stored, usize::MAX)), "{dir}");
    }
    all.iter().map(|(_, stored)| (stored.total.bytes, stored.total.inodes)).collect()
}

fn allocation(ino: Ino, len: u64) -> Command {
    Command::Range { ino, op: RangeOp::Allocate, offset: 0, len, kill_privileges: false, now: Default::default() }
}

fn grow(zone: &dyn Zone, ino: Ino, len: u64) -> Result<()> {
    zone.propose(&allocation(ino, len)).map(drop)
}

fn rename(zone: &dyn Zone, parent: Ino, name: &str, new_parent: Ino) -> Result<()> {
    let (name, new_name, mode, now) = (name.as_bytes().into(), name.as_bytes().into(), RenameMode::Replace, zone.now());
    zone.propose(&Command::Rename { parent, name, new_parent, new_name, mode, whiteout: None, keep: false, now })
        .map(drop)
}

#[test]
fn totals_stay_exact_under_random_commands() {
    let (mut refused, mut counting) = (0, 0);
    for seed in 0..12 {
        let (zone, mut commands, mut rng) = (new_zone(), Commands::new(seed), fastrand::Rng::with_seed(seed));
        let mut dirs = vec![Ino::ROOT];
        for _ in 0..1200 {
            let command = commands.next(&zone);
            match zone.propose(&command) {
                Ok(outcome) => {
                    commands.applied(&command, &outcome);
                    dirs.extend(outcome.inode.filter(|(_, inode)| inode.is_dir()).map(|(ino, _)| ino));
                }
                Err(error) => refused += usize::from(error == Error::QuotaExceeded),
            }
            let dir = dirs[rng.usize(..dirs.len())];
            match rng.u32(..40) {
                0 | 1 => drop(set(&zone, dir, Some(rng.u64(..2 << 20)), Some(rng.u64(..200)))),
                2 => drop(run(&zone, HistoryOp::Quota(QuotaOp::Remove { dir }))),
                3..20 => counting += run(&zone, HistoryOp::Quota(QuotaOp::Count { dir, budget: 9 })).unwrap(),
                _ => {}
            }
            totals(&zone);
        }
        for (dir, _) in read(&zone, all_quotas).unwrap() {
            run(&zone, HistoryOp::Quota(QuotaOp::Remove { dir })).unwrap();
        }
        assert_eq!(count(&zone, QUOTA), 0);
    }
    assert!(refused > 20 && counting > 20, "{refused} refusals, {counting} steps of counting");
}

#[test]
fn an_unlinked_file_counts_only_with_its_growth() {
    let zone = new_zone();
    let ino = create(&zone, Ino::ROOT, "log", NewKind::Regular);
    set(&zone, Ino::ROOT, Some(100), None).unwrap();
    grow(&zone, ino, 100).unwrap();
    zone.propose(&Command::Unlink { parent: Ino::ROOT, name: b"log"[..].into(), keep: true, now: zone.now() }).unwrap();
    assert_eq!(totals(&zone), [(0, 0)]);
    assert_eq!((grow(&zone, ino, 200), grow(&zone, ino, 201)), (Ok(()), Err(Error::QuotaExceeded)));
    run(&zone, HistoryOp::Quota(QuotaOp::Exempt { ino })).unwrap();
    assert_eq!((grow(&zone, ino, 900), totals(&zone)), (Ok(()), vec![(0, 0)]));
}

#[test]
fn a_large_tree_crosses_a_quota_in_a_patch_but_not_in_a_rename() {
    let (zone, root) = (new_zone(), Ino::ROOT);
    let [limited, other, tree] = ["limited", "other", "tree"].map(|name| create(&zone, root, name, NewKind::Directory));
    (0..20).for_each(|n| grow(&zone, create(&zone, tree, &n.to_string(), NewKind::Regular), 10).unwrap());
    set(&zone, limited, Some(199), None).unwrap();
    assert_eq!(rename(&zone, root, "tree", limited), Err(Error::CrossZone));
    rename(&zone, root, "tree", other).unwrap();
    let (unlink, link) = (vec![name(other, "tree", tree)], vec![name(limited, "tree", tree)]);
    let patch = Patch { unlink, link, ..Patch::default() };
    assert_eq!(run(&zone, HistoryOp::Patch(patch.clone())), Err(Error::QuotaExceeded));
    // Offline work must not be lost.
    run(&zone, HistoryOp::PatchWithRecords { patch, records: Vec::new() }).unwrap();
    assert_eq!(totals(&zone), [(200, 21)]);
    assert_eq!((rename(&zone, tree, "0", limited), rename(&zone, tree, "1", root)), (Ok(()), Ok(())));
    assert_eq!(totals(&zone), [(190, 20)]);
}

#[test]
fn a_patch_can_turn_nested_quotas_inside_out() {
    let (zone, root) = (new_zone(), Ino::ROOT);
    let outer = create(&zone, root, "outer", NewKind::Directory);
    let inner = create(&zone, outer, "inner", NewKind::Directory);
    for (dir, len) in [(outer, 1), (inner, 10)] {
        grow(&zone, create(&zone, dir, "file", NewKind::Regular), len).unwrap();
        set(&zone, dir, Some(100), None).unwrap();
    }
    assert_eq!(totals(&zone), [(11, 3), (10, 1)]);
    let unlink = vec![name(root, "outer", outer), name(outer, "inner", inner)];
    let link = vec![name(root, "inner", inner), name(inner, "outer", outer)];
    run(&zone, HistoryOp::Patch(Patch { unlink, link, ..Patch::default() })).unwrap();
    assert_eq!(totals(&zone), [(1, 1), (11, 3)]);
}

#[test]
fn an_acknowledged_command_is_not_refused() {
    let zone = new_zone();
    let command = allocation(create(&zone, Ino::ROOT, "file", NewKind::Regular), 11);
    set(&zone, Ino::ROOT, Some(10), None).unwrap();
    assert_eq!(zone.propose(&command), Err(Error::QuotaExceeded));
    let applied = read(&zone, |state| machine::apply_acknowledged(state, &command)).unwrap();
    assert!(applied.writes.iter().any(|(_, key, _)| *key == model::Quota::key(Ino::ROOT)));
}
