//! Each kind of conflict: how it is reported, and what `--ours` and `--theirs` make of it.

use super::*;

/// The scripts for base, ours and theirs; the conflicts; and the trees that preferring ours and theirs give.
type Case<'a> = ([&'a str; 3], &'a str, [&'a str; 2]);

fn check(conflict: ConflictKind, cases: &[Case<'_>]) {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        for (number, ([base, ours, theirs], path, results)) in cases.iter().enumerate() {
            let case = format!("{base} | {ours} | {theirs}");
            let mut conflicts = String::new();
            let actual = [Side::Ours, Side::Theirs].map(|side| {
                let name = format!("{side:?}{number}");
                let dir = fixture.dir(&name, base);
                // A change that does not conflict is merged only if all others are.
                fixture.branch(&dir, &name).run(&format!("{theirs}; z=new"));
                dir.run(ours);
                let merge = |prefer| fixture.try_merge(&name, &MergeOptions { prefer, ..Default::default() }).unwrap();

                let before = dir.describe(true);
                let found = merge(None).conflicts;
                assert!(found.is_empty() || dir.describe(true) == before, "{case}");
                conflicts = found.iter().map(|one| format!("{} ({}) ", one.path.display(), one.kind)).collect();

                let report = merge(Some(side));
                assert_eq!(report.conflicts, [], "{case}: {side:?}");
                assert!(found.iter().all(|conflict| report.resolved.contains(conflict)), "{case}: {side:?} {report:?}");
                assert_eq!(merge(None), Merged::default(), "{case}: {side:?}");
                dir.show().strip_suffix("z=new").unwrap().trim().to_owned()
            });
            kind.expect(&case, &format!("{conflicts}{actual:?}"), &format!("{path} ({conflict}) {results:?}"));
        }
    });
}

#[test]
fn both_changed() {
    check(
        ConflictKind::BothChanged,
        &[
            (["a=1,2,3,4,", "a=o,2,3,4,", "a=t,2,3,T,"], "a", ["a=o,2,3,4,", "a=t,2,3,T,"]),
            (["a=1,\0,3,", "a=o,\0,3,", "a=1,\0,t,"], "a", ["a=o,\0,3,", "a=1,\0,t,"]),
            (["", "d/a=o; d/b=o", "d/a=t; d/c=t"], "d/a", ["d/a=o d/b=o d/c=t", "d/a=t d/b=o d/c=t"]),
            (["a=1", "chmod 600 a", "chmod 755 a; a=t"], "a", ["a=1", "a=t"]),
            (["a=1", "setx user.k o a", "setx user.k t a; a=t"], "a", ["a=1", "a=t"]),
            (["symlink x a", "rm a; symlink o a", "rm a; symlink t a"], "a", ["a->o", "a->t"]),
            (["a=1", "a=o", "rm a; symlink t a"], "a", ["a=o", "a->t"]),
            // A file that loses its new name keeps its old one.
            (["a=1", "b=o", "mv a b"], "b", ["a=1 b=o", "b=1"]),
            (["a=1", "mv a b", "b=t"], "b", ["b=1", "a=1 b=t"]),
            (["d/a=1", "e/b=o", "mv d e"], "e", ["d/a=1 e/b=o", "e/a=1"]),
        ],
    );
}

#[test]
fn changed_against_deleted() {
    check(
        ConflictKind::ChangedAndDeleted,
        &[
            (["a=1", "a=o", "rm a"], "a", ["a=o", ""]),
            (["a=1", "rm a", "a=t"], "a", ["", "a=t"]),
            (["a=1", "mv a b", "rm a"], "a", ["b=1", ""]),
            (["a=1", "rm a; b=1", "rm a"], "a", ["b=1", ""]),
            // Either copy could be the renamed file.
            (["a=1", "rm a; b=1; c=1", "a=t"], "a", ["b=1 c=1", "a=t b=1 c=1"]),
            (["a=1", "rm a", "mv a b"], "b", ["", "b=1"]),
            (["d/e/a=1; d/b=2", "d/e/a=o", "rm d"], "d/e/a", ["d/e/a=o", ""]),
            (["d/a=1", "d/n/b=o", "rm d"], "d/n", ["d/n/b=o", ""]),
            (["d/e/a=1", "rm d", "d/e/n/b=t"], "d/e/n", ["", "d/e/n/b=t"]),
            (["d/a=1; x=2", "rm d", "mv x d/x"], "d/x", ["x=2", "d/x=2"]),
            (["d/a=1; x=2", "mv x d/x", "rm d; x=t"], "d/x", ["d/x=t", "x=t"]),
            (["d/s/a=1", "rm d", "mv d e"], "e", ["", "e/s/a=1"]),
        ],
    );
}

#[test]
fn two_renames() {
    check(
        ConflictKind::TwoRenames,
        &[
            (["a=1", "mv a o", "mv a t; t=2"], "a", ["o=2", "t=2"]),
            (["d/a=1", "mv d o; o/b=2", "mv d t; t/c=3"], "d", ["o/a=1 o/b=2 o/c=3", "t/a=1 t/b=2 t/c=3"]),
        ],
    );
}

#[test]
fn rename_cycle() {
    check(
        ConflictKind::RenameCycle,
        &[
            (["a/x=1; b/y=2", "mv a b/a", "mv b a/b"], "a/b", ["b/a/x=1 b/y=2", "a/b/y=2 a/x=1"]),
            (
                ["a/x=1; b/y=2", "mv a b/n/a", "mv b a/m/b"],
                "a/m/b",
                ["b/n/a/m/ b/n/a/x=1 b/y=2", "a/m/b/n/ a/m/b/y=2 a/x=1"],
            ),
        ],
    );
}

#[test]
fn file_against_directory() {
    check(
        ConflictKind::FileAndDirectory,
        &[
            (["", "a=o", "a/b=t"], "a", ["a=o", "a/b=t"]),
            (["", "a/b=o", "a=t"], "a", ["a/b=o", "a=t"]),
            (["a=1", "a=o", "rm a; a/b=t"], "a", ["a=o", "a/b=t"]),
            (["a=1", "rm a; a/b=o", "a=t"], "a", ["a/b=o", "a=t"]),
            (["x=1", "a=o", "mv x a/x"], "a", ["a=o x=1", "a/x=1"]),
            ([".gitignore=*.o; a/b=1", "a/b.o=o", "rm a; a=t"], "a", [".gitignore=*.o a/b.o=o", ".gitignore=*.o a=t"]),
        ],
    );
}

#[test]
fn preferring_theirs_never_deletes_a_repository_or_excluded_files() {
    everywhere(|kind| {
        for (ours, exclude) in [("a/.git/HEAD=1", "none"), ("a/keep=1", "keep")] {
            let fixture = Site::new(kind);
            let (dir, _branch) = fixture.fork("", ours, "a=t");
            let filter = PathFilter { exclude: vec![exclude.into()], ..default() };
            let options = MergeOptions { filter, prefer: Some(Side::Theirs), ..Default::default() };
            let report = fixture.try_merge("b", &options).unwrap();
            assert_eq!(report.conflicts, [Conflict { path: "a".into(), kind: ConflictKind::FileAndDirectory }]);
            assert_eq!(dir.show(), ours);
        }
    });
}
