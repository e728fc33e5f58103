//! Which files keep their inodes and their times in a merge, restore or undo.

use super::*;

/// A file's first version, its change, and whether the operation that repeats or reverts that change keeps the inode.
const CASES: [(&str, &str, bool); 9] = [
    ("f=old", "f=new", true),
    ("f=old", "save f=new", false),
    ("f=old", "save f=old; chmod 600 f", true),
    ("f=old; chmod 755 f", "f=new", false),
    ("f=old; chmod 755 f", "chmod 700 f", true),
    ("f=\x7fELFold", "f=\x7fELFnew", false),
    ("f=#!/bin/sh,old", "f=#!/bin/sh,new", false),
    ("f=old; ln f f.sh", "f=new", false),
    ("f=old; chmod 755 f; setx user.k v f; ln f d/link", "f=new; mv d/link moved; ln f another", false),
];

#[test]
fn a_file_is_replaced_if_the_source_replaced_it_or_it_may_be_running() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        for (number, (before, change, keeps_inode)) in CASES.into_iter().enumerate() {
            if before.contains("ln ") && kind.has("Hard links") {
                continue;
            }
            let name = format!("merge{number}");
            let dir = fixture.dir(&name, before);
            let original = dir.describe(false);
            let branch = fixture.branch(&dir, &name);
            branch.run(change);
            let held = dir.stat("f").node;
            fixture.try_merge(&name, &MergeOptions::default()).unwrap();
            assert_eq!(
                (dir.describe(false), dir.stat("f").node == held),
                (branch.describe(false), keeps_inode),
                "{name}"
            );

            let run = fixture.start_run(fixture.dir(&format!("undo{number}"), before));
            run.play(change);
            let held = run.owner.stat("f").node;
            run.undo(false);
            assert_eq!(
                (run.owner.describe(false), run.owner.stat("f").node == held),
                (original, keeps_inode),
                "undo{number}"
            );
        }
        fixture.assert_consistent();
    });
}

#[test]
fn a_restore_replaces_the_same_files() {
    let fixture = Fixture::new();
    for (number, (before, change, keeps_inode)) in CASES.into_iter().enumerate() {
        let name = format!("restore{number}");
        let dir = fixture.dir(&name, before);
        let original = dir.describe(false);
        fixture.snapshot(&dir, &name);
        dir.run(change);
        let held = dir.stat("f").node;
        fixture.restore(&name, None);
        assert_eq!(fixture.restore(&name, None).undo, None, "{name}");
        assert_eq!((dir.describe(false), dir.stat("f").node == held), (original, keeps_inode), "{name}");
    }
    generated::assert_consistent(&fixture);
}

#[test]
fn merged_text_goes_where_the_branch_wrote_its_edit() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        let (dir, _branch) = fixture.fork("a=1,2,3; b=1,2,3", "a=o,2,3; b=o,2,3; chmod 600 b", "a=1,2,t; save b=1,2,t");
        let held = ["a", "b"].map(|path| dir.stat(path).node);
        fixture.merge(default());
        assert_eq!((dir.show(), dir.stat("b").inode.mode), ("a=o,2,t b=o,2,t".into(), 0o600));
        assert_eq!([dir.stat("a").node == held[0], dir.stat("b").node == held[1]], [true, false]);
    });
}

#[test]
fn a_merge_gives_changed_and_added_files_the_current_time_in_their_order() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        let theirs = "a=t; touch 30 a; n=t; touch 20 n; mv r s";
        let (dir, _branch) = fixture.fork("a=1; r=2; touch 10 r", "built=o", theirs);
        fixture.merge(default());
        let [built, added, changed, renamed] = ["built", "n", "a", "s"].map(|path| dir.stat(path).inode.mtime);
        assert!(built <= added && added < changed && renamed.sec == 10);
    });
}

#[test]
fn an_undo_gives_the_current_time_to_each_path_whose_content_changes() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        let paths = ["edited", "saved", "moved", "d/changed", "d/same", "deleted"];
        let base = paths.map(|path| format!("{path}=old-{path}; touch 7 {path}")).join(";");
        let run = fixture.start_run(fixture.dir("top", &base));
        run.agent
            .run("edited=A; save saved=A; mv moved aside; moved=A; mv d e; d/changed=A; d/same=old-d/same; rm deleted");
        let is_old = || paths.map(|path| run.owner.stat(path).inode.mtime.sec == 7);
        for _ in 0..2 {
            run.undo(false);
            assert_eq!(is_old(), [false, false, false, false, !kind.has("Times"), true]);
        }
    });
}
