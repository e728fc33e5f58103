//! Restoring a directory, or a part of it, from a snapshot.

use super::*;

const TREE: &str =
    "a=1; ln a d/link; d/e/b=2; symlink a l; .gitignore=*.o; x.o=3; .git/HEAD=4; setx user.k v a; touch 7 d";

#[test]
fn a_restore_brings_everything_back_and_can_be_undone() {
    let fixture = Fixture::new();
    let dir = fixture.dir("top", TREE);
    let original = dir.describe(true);
    fixture.snapshot(&dir, "s");
    dir.run("a=changed; rmx user.k a; rm d/link; mv d/e f; rm l; l/n=5; rm x.o; rm .git; chmod 700 d; y.o=6");
    fixture.root().run("outside=1");
    let (changed, moved) = (dir.describe(true), dir.stat("f/b").node);

    let undo = fixture.restore("s", None).undo.unwrap();
    assert_eq!(dir.describe(true), original);
    assert_eq!((dir.stat("d/e/b").node, fixture.root().read("outside")), (moved, b"1".to_vec()));
    assert_eq!(fixture.restore("s", None), RestoreReport { undo: None, changed: 0 });

    fixture.restore(&undo, None);
    assert_eq!(dir.describe(true), changed);
}

#[test]
fn restoring_a_path_spares_all_others() {
    let fixture = Fixture::new();
    let dir = fixture.dir("top", "a=1; d/e/b=2; d/c=3; k/x=4");
    fixture.snapshot(&dir, "s");
    dir.run("mv a b; rm d; k/x=5; k/y=6; n=7");
    assert_eq!(fixture.restore("s", Some("a")).changed, 1);
    fixture.restore("s", Some("d/e/b"));
    assert_eq!(dir.show(), "a=1 b=1 d/e/b=2 k/x=5 k/y=6 n=7");
    assert_ne!(dir.stat("a").node, dir.stat("b").node);
    fixture.restore("s", Some("k"));
    fixture.restore("s", Some("n"));
    assert_eq!(dir.show(), "a=1 b=1 d/e/b=2 k/x=4");
}

#[test]
fn a_path_that_cannot_be_restored_is_refused() {
    let fixture = Fixture::new();
    let dir = fixture.dir("top", "d/a=1");
    fixture.snapshot(&dir, "s");
    dir.run("rm d; d=file");
    let error = |path: &str| fixture.snapshots().restore(&"s".into(), Some(path.as_ref())).unwrap_err().to_string();
    assert!(error("d/a").contains("\"d\" is no longer a directory"), "{}", error("d/a"));
    assert!(error("missing").contains("no such file or directory"));
    assert_eq!((dir.show(), fixture.snapshots().list(false).unwrap().len()), ("d=file".into(), 1));
}

#[test]
fn a_removed_top_directory_is_created_again() {
    let fixture = Fixture::new();
    let dir = fixture.dir("home/top", TREE);
    dir.run("chmod 750 .");
    let (original, old_file) = (dir.describe(true), dir.stat("a").node);
    fixture.snapshot(&dir, "s");
    fixture.root().run("rm home");
    assert!(fixture.diff("s", default()).changes.iter().any(|change| change.status == ChangeStatus::Deleted));
    assert!(fixture.snapshots().restore(&"s".into(), Some("missing".as_ref())).is_err());
    assert_eq!(fixture.root().show(), "");

    fixture.restore("s", None);
    let dir = fixture.root().at("home/top");
    assert_eq!(dir.describe(true), original);
    assert_ne!(dir.stat("a").node, old_file);
    assert_eq!(fixture.diff("s", all()).changes, []);
}

#[test]
fn what_was_moved_out_of_the_directory_stays_there() {
    let fixture = Fixture::new();
    let dir = fixture.dir("top", "a=1; d/b=2");
    fixture.snapshot(&dir, "s");
    fixture.root().run("mv top/a a; mv top/d d; a=3; in/c=4; mv in top/in");
    fixture.restore("s", None);
    assert_eq!(fixture.root().show(), "a=3 d/b=2 top/a=1 top/d/b=2");
}

#[test]
fn a_snapshot_of_a_branch_is_restored_in_the_branch() {
    let fixture = Fixture::new();
    let (dir, branch) = fixture.fork("a=1; b=2", "", "a=t; n=t");
    fixture.snapshot(&branch, "s");
    branch.run("rm a; rm b; n=u");
    fixture.restore("s", None);
    assert_eq!((branch.show(), dir.show()), ("a=t b=2 n=t".into(), "a=1 b=2".into()));
    assert_eq!(statuses(&fixture.merge(default()).changes), "M:a A:n");
}

#[test]
fn an_immutable_file_stops_a_restore() {
    let fixture = Fixture::new();
    let dir = fixture.dir("top", "a=1; b=2");
    fixture.snapshot(&dir, "s");
    dir.run("a=3; b=4");
    let protection = nexus_kernel::model::Protection { immutable: true, append_only: false };
    dir.fs.set_protection(dir.stat("b").node, protection).unwrap();
    let error = fixture.snapshots().restore(&"s".into(), None).unwrap_err().to_string();
    assert!(error.contains("immutable or append-only"), "{error}");
    assert_eq!((dir.show(), fixture.snapshots().list(false).unwrap().len()), ("a=3 b=4".into(), 1));
}
