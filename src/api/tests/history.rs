//! Tests of snapshots and branches through paths.

use std::io::ErrorKind;

use rustix::io::Errno;

use super::{errno, kind, names, volume};
use crate::snapshots::{ChangeStatus, Changes, MergeOptions, PathFilter, Side};

fn listed(found: &Changes) -> Vec<(ChangeStatus, &str)> {
    found.changes.iter().map(|change| (change.status, change.path.to_str().unwrap())).collect()
}

#[test]
fn a_snapshot_is_read_compared_restored_and_removed() {
    let (_dir, fs) = volume();
    fs.create_dir("d").and(fs.write("d/f", "old")).and(fs.create_snapshot("d", "s")).unwrap();
    fs.write("d/f", "new").and(fs.write("d/g", "")).unwrap();
    let snapshot = fs.open_snapshot("s").unwrap();
    assert_eq!((snapshot.read("f").unwrap(), names(&snapshot, "..")), (b"old".to_vec(), vec!["f".to_owned()]));
    assert_eq!(errno(snapshot.write("f", "")), Errno::ROFS);
    let diff = fs.diff("s", &PathFilter::default()).unwrap();
    assert_eq!(listed(&diff), [(ChangeStatus::Modified, "f"), (ChangeStatus::Added, "g")]);

    let undo = fs.restore_snapshot("s").unwrap().undo.unwrap();
    assert_eq!((fs.read("d/f").unwrap(), fs.exists("d/g").unwrap()), (b"old".to_vec(), false));
    fs.remove_dir_all("d").unwrap();
    assert_eq!(fs.open_snapshot(&undo).unwrap().read("f").unwrap(), b"new");
    fs.remove_snapshot("s").unwrap();
    assert_eq!(fs.snapshots().unwrap().into_iter().map(|one| one.name).collect::<Vec<_>>(), [undo]);
    assert_eq!(errno(snapshot.read("f")), Errno::STALE);
}

#[test]
fn a_branch_is_changed_and_merged_unless_it_conflicts() {
    let (_dir, fs) = volume();
    fs.create_dir("d").and(fs.write("d/f", "base")).and(fs.create_branch("d", "b")).unwrap();
    let branch = fs.open_branch("b").unwrap();
    branch.write("f", "theirs").and(branch.write("g", "")).and(fs.write("d/f", "ours")).unwrap();
    assert_eq!((fs.branches().unwrap().len(), fs.snapshots().unwrap().len()), (1, 0));

    assert_eq!(fs.merge("b", &MergeOptions::default()).unwrap().conflicts.len(), 1);
    assert_eq!(names(&fs, "d"), ["f"]);
    let merged = fs.merge("b", &MergeOptions { prefer: Some(Side::Theirs), ..MergeOptions::default() }).unwrap();
    assert_eq!(listed(&merged), [(ChangeStatus::Modified, "f"), (ChangeStatus::Added, "g")]);
    assert_eq!(fs.read("d/f").unwrap(), b"theirs");

    assert_eq!(kind(fs.remove_branch("b")), ErrorKind::ResourceBusy);
    branch.close().and(fs.remove_branch("b")).and(fs.write("still open", "")).unwrap();
}

#[test]
fn refusals_have_the_kind_of_their_cause() {
    let (_dir, fs) = volume();
    fs.write("f", "").and(fs.create_snapshot("/", "s")).unwrap();
    assert_eq!(kind(fs.create_snapshot("/", "s")), ErrorKind::AlreadyExists);
    assert_eq!(kind(fs.create_branch("/", "s")), ErrorKind::AlreadyExists);
    assert_eq!(kind(fs.create_snapshot("/", "a/b")), ErrorKind::InvalidInput);
    assert_eq!(kind(fs.create_snapshot("f", "t")), ErrorKind::NotADirectory);
    assert_eq!(kind(fs.open_snapshot("t")), ErrorKind::NotFound);
    assert_eq!(kind(fs.open_branch("t")), ErrorKind::NotFound);
    assert_eq!(kind(fs.diff("t", &PathFilter::default())), ErrorKind::NotFound);
}
