//! Merges without conflicts.

use super::*;

#[test]
fn independent_changes_merge() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        let cases = [
            ["a=1; b=2; c=3", "a=o; n=o", "b=t; rm c; m=t", "a=o b=t m=t n=o"],
            ["a=1,2,3,", "save a=o,2,3,", "save a=1,2,t,", "a=o,2,t,"],
            ["a=1,2,3,", "a=o,2,3,", "mv a b; b=1,2,t,", "b=o,2,t,"],
            ["a=1", "mv a d/b", "save a=t", "d/b=t"],
            ["d/a=1", "d/a=o; d/n=o", "mv d e; e/m=t", "e/a=o e/m=t e/n=o"],
            ["d/a=1; d/b=2", "mv d e", "d/a=t; rm d/b; d/s/m=t", "e/a=t e/s/m=t"],
            ["a=text", "a=o", "rm a; b=text", "b=o"],
            // Git and editors write a renamed file anew.
            ["a=1,2,3,", "rm a; d/b=1,2,3,", "a=1,2,t,", "d/b=1,2,t,"],
            ["a=1,2,3,4,5,", "rm a; b=o,o,3,4,5,", "a=1,2,3,4,t,", "b=o,o,3,4,t,"],
            ["a=1,2,3,4,", "rm a; b=o,2,3,4,", "rm a; b=1,2,3,t,", "b=o,2,3,t,"],
            ["d/a=1,2,; d/b=1,2,", "rm d; e/a=1,2,; e/b=1,2,", "d/b=1,t,", "e/a=1,2, e/b=1,t,"],
            // Paths count before inodes.
            ["a=1", "a=o", "mv a a~; a=1", "a=o a~=1"],
            ["d/a=1", "d/a=o", "mv d old; d/a=1", "d/a=o old/a=1"],
            ["a/x=1; b/y=2", "", "swap a b", "a/y=2 b/x=1"],
            ["a/b/x=1", "a/b/x=o", "mv a/b b; mv a b/a", "b/a/ b/x=o"],
            ["a=1; d/x=2", "", "rm a; a/n=t; rm d; d=t", "a/n=t d=t"],
            ["a=1; symlink x l", "", "rm a; symlink y a; rm l; symlink z l; mkfifo p", "a->y l->z p|"],
            // Identical changes.
            [
                "a=1; b=2; c=3; d/x=4",
                "a=5; rm b; mv c e; mv d f; n/m=6",
                "a=5; rm b; mv c e; mv d f; n/m=6",
                "a=5 e=3 f/x=4 n/m=6",
            ],
            ["d/a=1; d/b=2", "rm d/a", "rm d", ""],
            ["a=1", "touch 5 a", "rm a", ""],
        ];
        for (number, [base, ours, theirs, result]) in cases.into_iter().enumerate() {
            let name = format!("case{number}");
            let dir = fixture.dir(&name, base);
            let branch = fixture.branch(&dir, &name);
            branch.run(theirs);
            dir.run(ours);
            let report = fixture.try_merge(&name, &MergeOptions::default()).unwrap();
            let actual =
                report.conflicts.first().map_or(dir.show(), |first| format!("conflict at {}", first.path.display()));
            kind.expect(&format!("{base} | {ours} | {theirs}"), &actual, result);
        }
    });
}

#[test]
#[ignore = "needs root"]
fn attributes_merge_one_by_one() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        let base = "a=1; setx user.gone 1 a; mkdir d";
        let (ours, theirs) = (
            "chmod 600 a; setx user.o 1 a; chown 7 d",
            "a=t; chown 9 a; rmx user.gone a; setx user.t 2 a; chmod 700 d",
        );
        let (dir, _branch) = fixture.fork(base, ours, theirs);
        fixture.merge(default());
        assert_eq!(dir.describe(false), fixture.dir("expected", &format!("{base}; {ours}; {theirs}")).describe(false));
    });
}

#[test]
fn hard_links_are_kept() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        let base = "a=1; ln a a2; b=2; ln b b2; c=3; e=4";
        let (ours, theirs) = match kind.has("Hard links") {
            true => ("c=o", "n=5; ln n d/n2"),
            false => ("c=o", "a=t; save b2=t; ln c c2; n=5; ln n d/n2; rm e; ln a e"),
        };
        let (dir, _branch) = fixture.fork(base, ours, theirs);
        fixture.merge(default());
        assert_eq!(dir.describe(false), fixture.dir("expected", &format!("{base}; {theirs}; {ours}")).describe(false));
    });
}

#[test]
fn a_file_that_is_linked_from_outside_is_replaced_and_not_overwritten() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        let (dir, _branch) = fixture.fork("a=1", "", "save a=t");
        fixture.root().run("ln top/a store");
        fixture.merge(default());
        assert_eq!((dir.show(), fixture.root().read("store")), ("a=t".into(), b"1".to_vec()));
    });
}

#[test]
fn sparse_files_stay_sparse() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        let (dir, branch) = fixture.fork("", "", "");
        branch.write_at("a", 1 << 40, b"far", false).unwrap();
        fixture.merge(default());
        branch.write_at("a", 1 << 30, b"near", false).unwrap();
        assert_eq!(statuses(&fixture.merge(default()).changes), "M:a");
        let Attr { node, inode } = dir.stat("a");
        assert!(inode.size == (1 << 40) + 3 && inode.allocated <= if kind == Kind::Volume { 7 } else { 1 << 20 });
        assert_eq!(dir.read_file(node, (1 << 30) - 1, 6), b"\0near\0");
        assert_eq!(dir.read_file(node, 1 << 40, 6), b"far");
    });
}

#[test]
fn a_dry_run_reports_the_same_and_writes_nothing() {
    let fixture = Fixture::new();
    let (dir, _branch) = fixture.fork("a=1,2,3; b=2; c=3", "a=o,2,3; c=4", "a=1,2,t; mv b d/b; c=4");
    let zone = fixture.volume.fs().router().zone(FileId::ROOT.zone()).unwrap();
    fixture.diff("b", default());
    fixture.volume.fs().set_read_only(true).unwrap();
    let last = zone.stats().unwrap().last;
    let planned = fixture.snapshots().merge("b", &MergeOptions { dry_run: true, ..Default::default() }).unwrap();
    assert_eq!(statuses(&fixture.diff("b", default()).changes), "M:a M:c A:d R:b>d/b");
    assert_eq!(zone.stats().unwrap().last, last);
    let refused = fixture.snapshots().merge("b", &MergeOptions::default());
    assert!(matches!(refused, Err(nexus::Error::ReadOnly(_))), "{refused:?}");
    fixture.volume.fs().set_read_only(false).unwrap();
    assert_eq!(statuses(&planned.changes), "M:a A:d R:b>d/b");
    assert_eq!(MergeReport { undo: None, ..fixture.merge(default()) }, planned);
    assert_eq!(dir.show(), "a=o,2,t c=4 d/b=2");
}

#[test]
fn git_and_ignored_files_are_left_out_unless_asked_for() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        let base = ".gitignore=/target,*.o,!keep.o; .git/HEAD=1; same.o=1; d/.gitignore=local";
        let theirs = ".git/HEAD=2; target/x/y.o=t; d/a.o=t; d/keep.o=t; d/local=t; local=t";
        let (dir, branch) = fixture.fork(base, "", theirs);
        branch.read("same.o");
        let report = fixture.merge(default());
        assert_eq!(statuses(&report.changes), "A:d/keep.o A:local");
        assert_eq!(report.left_out, [".git", "d/a.o", "d/local", "target"].map(PathBuf::from));
        assert_eq!(statuses(&fixture.merge(only(&["d", "target"])).changes), "A:target A:target/x A:target/x/y.o");
        assert_eq!(statuses(&fixture.merge(all()).changes), "M:.git/HEAD A:d/a.o A:d/local");
        assert_eq!(dir.describe(false), branch.describe(false));
    });
}

#[test]
fn a_deleted_directory_stays_for_the_ignored_files_in_it() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        let (dir, _branch) = fixture.fork(".gitignore=*.o; d/e/a=1; d/e/a.o=2", "", "rm d");
        assert_eq!(statuses(&fixture.merge(default()).changes), "D:d/e/a");
        assert_eq!(dir.show(), ".gitignore=*.o d/e/a.o=2");
        assert_eq!(fixture.diff("b", default()).changes, []);
    });
}

#[test]
fn a_file_that_a_renamed_directory_takes_under_an_ignore_rule_is_not_deleted() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        let (dir, _branch) = fixture.fork(".gitignore=/e/a; d/a=1", "", "mv d e; e/a=t");
        assert_eq!(fixture.merge(default()).left_out, [PathBuf::from("e/a")]);
        assert_eq!(dir.show(), ".gitignore=/e/a e/a=1");
    });
}

#[test]
fn a_partial_merge_leaves_the_rest_for_later() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        let (dir, branch) = fixture.fork("a=1; d/b=2; d/c=3", "", "mv a n/m/a; n/x=t; d/b=t; d/c=t; x.log=t");
        fixture.merge(only(&["./d/b", "n/m/"]));
        assert_eq!(dir.show(), "a=1 d/b=t d/c=3 n/m/a=1");
        assert_eq!(statuses(&fixture.diff("b", default()).changes), "D:a M:d/c A:n/x A:x.log");
        fixture.merge(PathFilter { exclude: vec!["*.log".into(), "/d".into()], ..default() });
        assert_eq!(dir.show(), "d/b=t d/c=3 n/m/a=1 n/x=t");
        fixture.merge(default());
        assert_eq!(dir.show(), branch.show());
    });
}

#[test]
fn a_repeated_merge_takes_only_what_is_new() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        let (dir, branch) = fixture.fork("a=1,2,3; b=1", "", "a=t,2,3; rm b; n=t; m=t");
        fixture.merge(default());
        dir.run("a=o,2,3; b=o; rm n; mv m k");
        branch.run("a=t,2,T; m=T");
        assert_eq!(
            statuses(&fixture.merge(default()).changes),
            if kind.has("Renames") { "M:a M:k" } else { "M:a M:m" }
        );
        assert_eq!(dir.show(), "a=o,2,T b=o k=T");
        branch.run("a=t,2,3");
        fixture.merge(default());
        assert_eq!(dir.show(), "a=o,2,3 b=o k=T");
        if let Site::Volume(fixture) = &fixture {
            assert_eq!(fixture.snapshots().branches().unwrap().len(), 1);
        }
    });
}

#[test]
fn a_branch_of_a_branch_merges_into_that_branch() {
    let fixture = Fixture::new();
    let (dir, branch) = fixture.fork("a=1,2,3,4,5", "a=o,2,3,4,5", "a=1,2,b,4,5; n=b");
    let inner = fixture.branch(&branch, "inner");
    inner.run("a=1,2,b,4,i; mv n d/n; m=i");
    branch.run("a=1,2,B,4,5");
    assert_eq!(fixture.snapshots().merge("inner", &MergeOptions::default()).unwrap().conflicts, []);
    assert_eq!((branch.show(), dir.show()), ("a=1,2,B,4,i d/n=b m=i".into(), "a=o,2,3,4,5".into()));
    drop(inner);
    fixture.snapshots().remove_branch("inner").unwrap();
    fixture.merge(default());
    drop(branch);
    fixture.snapshots().remove_branch("b").unwrap();
    assert_eq!(dir.show(), "a=o,2,B,4,i d/n=b m=i");
}

#[test]
fn bad_requests_are_refused_and_change_nothing() {
    let fixture = Fixture::new();
    let (dir, _branch) = fixture.fork("a=1", "", "a=t");
    let error = |name, filter| {
        fixture.snapshots().merge(name, &MergeOptions { filter, ..Default::default() }).unwrap_err().to_string()
    };
    assert!(error("unknown", default()).contains("unknown"));
    assert_eq!(error("b", only(&["a", "x\n"])), "path \"x\\n\": no such file or directory on either side");
    assert!(error("b", only(&["../a"])).contains("expected a path relative to the top directory"));
    assert!(error("b", PathFilter { exclude: vec![String::new()], ..default() }).contains("the pattern is empty"));
    assert_eq!(dir.show(), "a=1");
    fixture.root().run("rm top");
    assert!(error("b", default()).contains("deleted"), "{}", error("b", default()));
}

#[test]
fn attached_buckets_are_left_out_and_never_displaced() {
    struct Covered(FileId);
    impl FrontEnd for Covered {
        fn covered(&self, zone: nexus_kernel::ZoneIndex) -> Vec<FileId> {
            if zone == self.0.zone() { vec![self.0] } else { Vec::new() }
        }
    }
    let fixture = Fixture::new();
    let (dir, branch) = fixture.fork("mkdir d/bucket", "", "d/bucket/x=t; d/y=t");
    fixture.snapshots().set_front_end(Arc::new(Covered(dir.stat("d/bucket").node)));
    assert_eq!(fixture.merge(all()).left_out, [PathBuf::from("d/bucket")]);
    for script in ["mv d e", "rm e"] {
        branch.run(script);
        let error = fixture.snapshots().merge("b", &MergeOptions::default()).unwrap_err().to_string();
        assert!(error.contains("\"d/bucket\""), "{error}");
    }
    assert_eq!(dir.show(), "d/bucket/ d/y=t");
}

/// A front end that runs a script between the planning and the commit of each patch, while it has any.
struct Interloper {
    dir: Dir,
    scripts: parking_lot::Mutex<Vec<String>>,
}

impl FrontEnd for Interloper {
    fn apply(&self, _: nexus_kernel::ZoneIndex, commit: &mut dyn FnMut() -> Result<()>) -> Result<()> {
        self.dir.run(&self.scripts.lock().pop().unwrap_or_default());
        commit()
    }
}

fn interfere(fixture: &Fixture, dir: &Dir, scripts: Vec<String>) {
    fixture.snapshots().set_front_end(Arc::new(Interloper { dir: dir.at(""), scripts: scripts.into() }));
}

#[test]
fn a_change_during_a_merge_is_never_overwritten() {
    let fixture = Fixture::new();
    let (dir, branch) = fixture.fork("a=1,2,3; b=1", "", "a=1,2,t; n=t");
    interfere(&fixture, &dir, vec!["a=o,2,3".into()]);
    fixture.merge(default());
    assert_eq!(dir.show(), "a=o,2,t b=1 n=t");

    branch.run("rm b");
    interfere(&fixture, &dir, vec!["b=o".into()]);
    let conflicts = fixture.snapshots().merge("b", &MergeOptions::default()).unwrap().conflicts;
    assert_eq!(conflicts, [Conflict { path: "b".into(), kind: ConflictKind::ChangedAndDeleted }]);

    interfere(&fixture, &dir, vec!["b=busy".into(); 100]);
    let error = fixture.snapshots().merge("b", &MergeOptions { prefer: Some(Side::Theirs), ..Default::default() });
    assert!(error.unwrap_err().to_string().contains("the files keep changing"));
    assert_eq!(dir.show(), "a=o,2,t b=busy n=t");
}

#[test]
fn a_write_during_a_restore_is_saved_in_its_undo_snapshot() {
    let fixture = Fixture::new();
    let dir = fixture.dir("top", "a=1");
    fixture.snapshot(&dir, "s");
    dir.run("a=2");
    interfere(&fixture, &dir, vec!["a=busy".into(); 100]);
    let undo = fixture.restore("s", None).undo.unwrap();
    assert_eq!((dir.show(), dir.at(&format!(".snapshots/{undo}")).show()), ("a=1".into(), "a=busy".into()));
}

#[test]
fn a_restore_spares_files_that_leave_the_directory_while_it_is_planned() {
    let fixture = Fixture::new();
    let (dir, keep) = (fixture.dir("top", "a=1; d/b=1"), fixture.dir("keep", ""));
    for (name, change, moved) in [("s", "a=2", "a"), ("t", "d/new=2", "d")] {
        fixture.snapshot(&dir, name);
        dir.run(change);
        interfere(&fixture, &fixture.root(), vec![format!("mv top/{moved} keep/{moved}")]);
        fixture.restore(name, None);
        assert_eq!(dir.show(), "a=1 d/b=1");
    }
    assert_eq!(keep.show(), "a=2 d/b=1 d/new=2");
}

#[test]
#[ignore = "needs root"]
fn setuid_never_combines_with_the_other_sides_content_or_owner() {
    everywhere(|kind| {
        for (ours, theirs) in
            [("chown 7 a", "a=t; chmod 4755 a"), ("chmod 4755 a", "a=t"), ("setx security.capability x a", "a=t")]
        {
            if ours.contains("security.") && kind != Kind::Volume {
                // No command can set it in a tracked directory.
                continue;
            }
            let fixture = Site::new(kind);
            let _sides = fixture.fork("a=1", ours, theirs);
            let conflicts = fixture.try_merge("b", &MergeOptions::default()).unwrap().conflicts;
            assert_eq!(
                conflicts,
                [Conflict { path: "a".into(), kind: ConflictKind::BothChanged }],
                "{ours} | {theirs}"
            );
        }
    });
}

#[test]
fn directories_that_a_restore_creates_above_its_own_are_private() {
    let fixture = Fixture::new();
    fixture.snapshot(&fixture.dir("home", "project/a=1").at("project"), "s");
    fixture.root().run("rm home");
    fixture.restore("s", None);
    assert_eq!(["home", "home/project"].map(|path| fixture.root().stat(path).inode.mode), [0o700, 0o755]);
}

#[test]
fn an_edit_follows_a_file_that_was_renamed_and_saved_anew() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        let theirs = "mv a b; save b=t,2,3,4,5,; rm c; d=1,2,x,y,z,";
        let (dir, _branch) = fixture.fork("a=1,2,3,4,5,; c=1,2,7,8,9,", "a=1,2,3,4,o,", theirs);
        assert_eq!(statuses(&fixture.merge(default()).changes), "R:a>b D:c A:d");
        assert_eq!(dir.show(), "b=t,2,3,4,o, d=1,2,x,y,z,");
    });
}

#[test]
fn a_merge_that_was_undone_can_be_done_again() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        let (dir, _branch) = fixture.fork("a=1,2,3", "", "a=t,2,3; n=t");
        fixture.merge(default());
        dir.run("a=1,2,3; rm n");
        let again = || fixture.try_merge("b", &MergeOptions { again: true, ..Default::default() }).unwrap();
        dir.run("n=o");
        assert_eq!(again().conflicts.len(), 1);
        assert_eq!(fixture.merge(default()).changes, [], "a conflict forgets nothing");
        dir.run("rm n");
        assert_eq!(statuses(&again().changes), "M:a A:n");
        assert_eq!((dir.show(), fixture.diff("b", default()).changes), ("a=t,2,3 n=t".into(), Vec::new()));
    });
}

#[test]
fn a_directory_that_is_created_again_shows_the_old_snapshots() {
    let fixture = Fixture::new();
    fixture.snapshot(&fixture.dir("top", "a=1"), "s");
    fixture.root().run("rm top");
    let (dir, began) = (fixture.dir("top", ""), std::time::Instant::now());
    while dir.find(".snapshots").is_err() {
        assert!(began.elapsed().as_secs() < 60, "the background thread has not noticed the directory");
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
    assert_eq!(dir.read(".snapshots/s/a"), b"1");
}

#[test]
fn the_branch_of_a_replaced_attempt_cannot_merge() {
    use nexus_kernel::command::HistoryOp;
    use nexus_kernel::model::{Attempt, AttemptState};
    let fixture = Fixture::new();
    let (dir, _branch) = fixture.fork("a=1", "", "a=t");
    let attempt = |number| Attempt { job: 7, number, state: AttemptState::Running };
    let start = |number| fixture.snapshots().change_marks(dir.id.zone(), HistoryOp::SetAttempt(attempt(number)));
    let merge = |number| {
        let origin = nexus::snapshots::MergeOrigin { job: Some((1, attempt(number))), ..Default::default() };
        fixture.snapshots().merge_for("b", &MergeOptions::default(), &origin)
    };
    start(1).and_then(|()| start(2)).unwrap();
    assert!(merge(1).unwrap_err().to_string().contains("replaced"));
    assert_eq!(dir.show(), "a=1");
    merge(2).unwrap();
    assert_eq!((dir.show(), start(3)), ("a=t".to_owned(), Err(nexus_kernel::Error::Exists)));
}

#[test]
fn a_file_that_a_renamed_directory_takes_out_of_an_ignore_rule_loses_no_edit() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        let (dir, _branch) = fixture.fork(".gitignore=/d/a; d/a=1; d/b=2", "d/a=o", "mv d e");
        let merged = fixture.try_merge("b", &MergeOptions::default()).unwrap();
        assert!(!merged.conflicts.is_empty() || dir.show() == ".gitignore=/d/a e/a=o e/b=2", "{}", dir.show());
    });
}

#[test]
fn a_change_of_a_deleted_file_goes_neither_to_its_twin_nor_to_its_old_path() {
    everywhere(|kind| {
        // Ours before theirs, theirs, and ours after.
        for [early, theirs, late] in [["", "x/a=t", "rm x/a; save y/a=1"], ["rm x/a", "save x/a=t", ""]] {
            let fixture = Site::new(kind);
            let (dir, branch) = fixture.fork("x/a=1; y/a=1", early, "");
            branch.run(theirs);
            dir.run(late);
            let conflicts = fixture.try_merge("b", &MergeOptions::default()).unwrap().conflicts;
            assert_eq!(conflicts, [Conflict { path: "x/a".into(), kind: ConflictKind::ChangedAndDeleted }]);
        }
    });
}
