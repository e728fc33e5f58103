//! Which files keep their inodes and their times in a merge, restore or undo.

use super::undo::Run;
use super::*;

/// The ways to take the file `f` from what `before` makes of it to what `after` does.
#[derive(Clone, Copy, Debug)]
enum Operation {
    Merge,
    Restore,
    Undo,
}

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
    let fixture = Fixture::new();
    for operation in [Operation::Merge, Operation::Restore, Operation::Undo] {
        for (number, (before, change, keeps_inode)) in CASES.into_iter().enumerate() {
            let name = format!("{operation:?}{number}");
            let dir = fixture.dir(&name, before);
            let original = dir.describe(false);
            let (held, expected) = match operation {
                Operation::Merge => {
                    let branch = fixture.branch(&dir, &name);
                    branch.run(change);
                    let held = dir.stat("f").node;
                    fixture.snapshots().merge(&name, &MergeOptions::default()).unwrap();
                    (held, branch.describe(false))
                }
                Operation::Restore => {
                    fixture.snapshot(&dir, &name);
                    dir.run(change);
                    let held = dir.stat("f").node;
                    fixture.restore(&name, None);
                    assert_eq!(fixture.restore(&name, None).undo, None, "{name}");
                    (held, original)
                }
                Operation::Undo => {
                    let run = Run::start(&fixture, dir.at(""));
                    run.agent.run(change);
                    let held = dir.stat("f").node;
                    run.undo(false);
                    (held, original)
                }
            };
            assert_eq!(dir.describe(false), expected, "{name}");
            assert_eq!(dir.stat("f").node == held, keeps_inode, "{name}");
        }
    }
    generated::assert_consistent(&fixture);
}

#[test]
fn merged_text_goes_where_the_branch_wrote_its_edit() {
    let fixture = Fixture::new();
    let (dir, _branch) = fixture.fork("a=1,2,3; b=1,2,3", "a=o,2,3; b=o,2,3; chmod 600 b", "a=1,2,t; save b=1,2,t");
    let held = ["a", "b"].map(|path| dir.stat(path).node);
    fixture.merge(default());
    assert_eq!((dir.show(), dir.stat("b").inode.mode), ("a=o,2,t b=o,2,t".into(), 0o600));
    assert_eq!([dir.stat("a").node == held[0], dir.stat("b").node == held[1]], [true, false]);
}

#[test]
fn a_merge_gives_changed_and_added_files_the_current_time_in_their_order() {
    let fixture = Fixture::new();
    let theirs = "a=t; touch 30 a; n=t; touch 20 n; mv r s";
    let (dir, _branch) = fixture.fork("a=1; r=2; touch 10 r", "built=o", theirs);
    fixture.merge(default());
    let [built, added, changed, renamed] = ["built", "n", "a", "s"].map(|path| dir.stat(path).inode.mtime);
    assert!(built <= added && added < changed && renamed.sec == 10);
}

#[test]
fn an_undo_gives_the_current_time_to_each_path_whose_content_changes() {
    let fixture = Fixture::new();
    let paths = ["edited", "saved", "moved", "d/changed", "d/same", "deleted"];
    let base = paths.map(|path| format!("{path}=old-{path}; touch 7 {path}")).join(";");
    let run = Run::start(&fixture, fixture.dir("top", &base));
    run.agent
        .run("edited=A; save saved=A; mv moved aside; moved=A; mv d e; d/changed=A; d/same=old-d/same; rm deleted");
    let is_old = || paths.map(|path| run.owner.stat(path).inode.mtime.sec == 7);
    for _ in 0..2 {
        run.undo(false);
        assert_eq!(is_old(), [false, false, false, false, true, true]);
    }
}
