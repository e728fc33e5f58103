//! The repair keeps snapshots and branches, and corrects their damage.

use nexus_kernel::command::NewKind;
use nexus_kernel::model::history_keys::{self, BRANCH, SNAPSHOT};
use nexus_kernel::model::{BranchRole, keys};
use nexus_kernel::query::history::{all_branches, all_snapshots, read};
use nexus_kernel::{BlobId, Ino, Name, Table};

use crate::fsck::check::tests::{DAMAGES, make, volume};
use crate::fsck::history::tests::{DERIVED_DAMAGES, GARBAGE, History, TREE_DAMAGES, history};
use crate::fsck::repair::tests::{plan, repair};

fn working_branches(history: &History) -> usize {
    let branches = read(&*history.volume.rig.zone, all_branches).unwrap();
    branches.iter().filter(|branch| branch.role == BranchRole::Working).count()
}

#[test]
fn healthy_snapshots_and_branches_need_no_repair() {
    let history = history();
    for step in [|_: &History| {}, |h: &History| h.volume.rig.prune(), |h: &History| assert!(h.compact().is_some())] {
        step(&history);
        let plan = plan(&history.volume);
        assert!(plan.writes.is_empty() && plan.repairs.is_empty() && plan.lossy.is_empty(), "{plan:?}");
    }
}

#[test]
fn derived_records_are_rebuilt_without_losing_anything() {
    let expected = history().contents();
    for (what, damage) in DERIVED_DAMAGES {
        let history = history();
        damage(&history);
        let plan = repair(&history.volume, what);
        assert!(!plan.repairs.is_empty() && plan.lossy.is_empty(), "{what}: {plan:?}");
        history.volume.rig.prune();
        history.volume.rig.collect().unwrap();
        assert!(history.contents() == expected, "{what}");
    }
}

#[test]
fn damaged_files_cost_no_branch_and_leak_no_space() {
    for (what, damage) in TREE_DAMAGES {
        let history = history();
        damage(&history);
        let plan = repair(&history.volume, what);
        assert_eq!(working_branches(&history), 2, "{what}: {:#?}", plan.repairs);
        let rig = &history.volume.rig;
        [8, 7].into_iter().for_each(|id| rig.remove_branch(id));
        rig.remove_snapshot(history.point);
        assert_eq!(history.records(&[history_keys::PIN]), [], "{what}");
        rig.assert_consistent(what);
    }
}

#[test]
fn damage_that_a_snapshot_shares_with_the_live_files_is_repaired_in_both() {
    for (what, damage) in DAMAGES.iter().filter(|(what, _)| *what != "id record is missing") {
        let volume = volume();
        let gone = make(&volume.rig, Ino::ROOT, "gone", NewKind::Regular);
        volume.rig.write(gone, 0, &[9; 300]).unwrap();
        let point = volume.rig.snapshot(Ino::ROOT, "all");
        volume.rig.truncate(gone, 0).unwrap();
        damage(&volume);
        let plan = repair(&volume, what);
        assert_eq!(read(&*volume.rig.zone, all_snapshots).unwrap().len(), 1, "{what}: {:#?}", plan.repairs);
        let snapshot = volume.rig.at(point);
        assert_eq!(snapshot.read(gone).unwrap(), [9; 300], "{what}");
        assert_eq!(snapshot.zone.lookup(Ino::ROOT, Name::new(b"lost+found").unwrap()), Ok(None), "{what}");
    }
}

#[test]
fn lost_content_of_a_snapshot_is_reported_and_never_reads_as_zeros() {
    let lose_record = |h: &History| h.set(h.saved(Table::Extent, &keys::extent(h.deleted, 0)), None);
    for (damage, is_listed) in [(History::lose_content as fn(&History), true), (lose_record, false)] {
        let history = history();
        damage(&history);
        let plan = repair(&history.volume, "content is lost");
        assert!(plan.lossy.contains(&"files in snapshot \"before\"".to_owned()) || !is_listed, "{plan:?}");
        let snapshot = history.volume.rig.at(history.point);
        let extent = snapshot.extents(history.deleted).unwrap()[0].1;
        let located = read(&*snapshot.zone, |state| state.locate(extent)).unwrap();
        assert_eq!((located[0].blob, located[0].len), (BlobId::LOST, 3000));
    }
}

#[test]
fn a_branch_keeps_its_files_without_its_record_or_that_of_its_base() {
    let expected = history().contents();
    for kind in [BRANCH, SNAPSHOT] {
        let history = history();
        history.set_first(&[kind], GARBAGE);
        repair(&history.volume, "a record is unreadable");
        history.volume.rig.prune();
        history.volume.rig.collect().unwrap();
        assert!(history.contents() == expected);
    }
}

#[test]
fn a_snapshot_without_its_top_directory_is_dropped_with_its_branches() {
    let history = history();
    history.set(history.saved(Table::Inode, &keys::ino(history.volume.dir)), Some(history_keys::wrap(None)));
    let repairs = repair(&history.volume, "the top is lost").repairs.join("\n");
    for expected in [
        "snapshot \"before\": its top directory is missing; dropped",
        "dropped branch \"work\"",
        "dropped branch \"nested\"",
    ] {
        assert!(repairs.contains(expected), "{expected:?} is not in {repairs}");
    }
    assert_eq!(working_branches(&history), 0);
}
