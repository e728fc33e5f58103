//! Repositories and databases are merged and restored whole.

use std::path::Path;

use super::*;

const BARE: &str = "r/HEAD=h; r/objects/o=1; r/refs/main=1";

fn merge(fixture: &Site, filter: PathFilter, prefer: Option<Side>) -> std::result::Result<Merged, String> {
    fixture.try_merge("b", &MergeOptions { filter, prefer, ..MergeOptions::default() })
}

/// Checks that two changes conflict at `unit` alone, and that each side can win with all its files.
fn conflicts_whole(kind: Kind, base: &str, ours: &str, theirs: &str, unit: &str) {
    let mut conflicts = Vec::new();
    let mut expected = Vec::new();
    let actual = [(Side::Ours, ours), (Side::Theirs, theirs)].map(|(side, script)| {
        let fixture = Site::new(kind);
        let (dir, _branch) = fixture.fork(base, ours, theirs);
        expected.push(fixture.dir("expected", &format!("{base}; {script}")).show());
        let before = dir.show();
        conflicts = merge(&fixture, all(), None).unwrap().conflicts.into_iter().map(|conflict| conflict.path).collect();
        assert_eq!(dir.show(), before, "{theirs}");
        assert_eq!(merge(&fixture, all(), Some(side)).unwrap().conflicts, []);
        assert_eq!(fixture.merge(all()).changes, [], "a second merge");
        dir.show()
    });
    kind.expect(
        &format!("{base} | {ours} | {theirs}"),
        &format!("{conflicts:?} {actual:?}"),
        &format!("[{unit:?}] {expected:?}"),
    );
}

#[test]
fn a_database_conflicts_with_its_journals() {
    everywhere(|kind| {
        conflicts_whole(kind, "a.db=1", "a.db=2", "a.db-wal=3", "a.db");
        conflicts_whole(kind, "a.db=1", "a.db-journal=2", "a.db=3", "a.db");
        conflicts_whole(kind, "a.db=1; a.db-wal=2", "a.db-wal=3", "a.db=4; rm a.db-wal", "a.db");
        conflicts_whole(kind, "a.db=1", "a.db-wal=2", "rm a.db", "a.db");
        conflicts_whole(kind, "", "d/a.db=1", "d/a.db=1; d/a.db-wal=2", "d/a.db");
    });
}

#[test]
fn a_renamed_database_conflicts_with_a_journal_at_either_name() {
    everywhere(|kind| {
        conflicts_whole(kind, "a.db=1; d/f=2", "mv a.db d/a.db", "a.db-wal=3", "a.db");
        conflicts_whole(kind, "a.db=1", "a.db-wal=2", "mv a.db b.db", "b.db");
        conflicts_whole(kind, "a.db=1", "mv a.db b.db; b.db-wal=2", "a.db=3", "a.db");
    });
}

#[test]
fn every_kind_of_repository_conflicts_as_a_whole() {
    everywhere(|kind| {
        conflicts_whole(kind, BARE, "r/objects/p=2; r/refs/a=2", "r/objects/q/x=3; r/refs/b=3", "r");
        conflicts_whole(kind, BARE, "rm r", "r/refs/b=3", "r");
        conflicts_whole(kind, BARE, "r/refs/a=2", "rm r", "r");
        for name in [".git", ".hg", ".jj", ".svn"] {
            conflicts_whole(
                kind,
                &format!("{name}/f=1,2,3,"),
                &format!("{name}/f=4,2,3,"),
                &format!("{name}/f=1,2,5,"),
                name,
            );
            conflicts_whole(kind, "", &format!("{name}/d/f=1"), &format!("{name}/d/g=2"), name);
        }
    });
}

#[test]
fn a_branch_of_a_bare_repository_is_one_unit() {
    everywhere(|kind| {
        conflicts_whole(kind, "HEAD=h; objects/o=1; refs/main=1", "refs/a=2", "refs/b=3", ".");
    });
}

#[test]
fn a_cache_is_no_change() {
    everywhere(|kind| {
        let merged = |base, ours, theirs| {
            let fixture = Site::new(kind);
            let (dir, _branch) = fixture.fork(base, ours, theirs);
            assert_eq!(fixture.merge(all()).resolved, []);
            dir.show()
        };
        assert_eq!(merged("a.db=1", "a.db-shm=2; a.db-wal=", "a.db-wal=3; a.db-shm=4"), "a.db=1 a.db-shm=4 a.db-wal=3");
        assert_eq!(merged("a.db=1", "a.db=2", "a.db-shm=3; a.db-wal="), "a.db=2");
        assert_eq!(merged(".hg/f=1", ".hg/cache/tags=2", ".hg/f=3"), ".hg/f=3");
        assert_eq!(merged(BARE, "r/FETCH_HEAD=2", "mv r s; s/refs/main=3"), "s/HEAD=h s/objects/o=1 s/refs/main=3");
    });
}

#[test]
fn ignore_rules_and_named_paths_do_not_split_a_unit() {
    everywhere(|kind| {
        let merged = |ignored: &str, filter| {
            let fixture = Site::new(kind);
            let base = format!(".gitignore={ignored}; a.db=1; .hg/f.i=1");
            let (dir, _branch) = fixture.fork(&base, "", "a.db=2; a.db-wal=3; .hg/f.i=4; .hg/f.d=5");
            fixture.merge(filter);
            dir.run("rm .gitignore");
            dir.show()
        };
        assert_eq!(merged("*-wal,*.d", default()), ".hg/f.d=5 .hg/f.i=4 a.db=2 a.db-wal=3");
        assert_eq!(merged("*.db,.hg", default()), ".hg/f.i=1 a.db=1");
        assert_eq!(merged("*.db*", only(&["a.db"])), ".hg/f.i=1 a.db=2 a.db-wal=3");
    });
}

#[test]
fn a_part_of_a_unit_is_refused() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        let base = format!("{BARE}; a.db=1");
        let (dir, _branch) = fixture.fork(&base, "", "a.db=2; a.db-wal=3; r/objects/p=4; r/refs/main=4; r/config=5");
        let before = dir.show();
        let without = |pattern: &str| PathFilter { exclude: vec![pattern.to_owned()], ..default() };
        for filter in [only(&["a.db-wal"]), only(&["r/refs"]), without("*-wal"), without("objects")] {
            let error = merge(&fixture, filter, Some(Side::Theirs)).unwrap_err();
            assert!(error.contains("cannot take a part of"), "{error}");
            assert_eq!(dir.show(), before);
        }
        assert_eq!(statuses(&fixture.merge(only(&["r/config"])).changes), "A:r/config");
    });
}

#[test]
fn files_that_only_look_like_a_database_merge_separately() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        let (dir, _branch) = fixture.fork("sync=1; sync-journal=2", "sync=3", "sync-journal=4");
        fixture.merge(default());
        assert_eq!(dir.show(), "sync=3 sync-journal=4");
    });
}

#[test]
fn a_restore_of_one_path_takes_its_database_and_no_part_of_a_repository() {
    let fixture = Fixture::new();
    let dir = fixture.dir("top", &format!("{BARE}; a.db=1; b.db=2; b.db-wal=3"));
    fixture.snapshot(&dir, "s");
    dir.run("a.db-wal=4; rm b.db; b.db-wal=5; rm r/objects/o; r/refs/main=6");
    fixture.restore("s", Some("a.db"));
    fixture.restore("s", Some("b.db"));
    let error = fixture.snapshots().restore(&"s".into(), Some(Path::new("r/refs/main"))).unwrap_err();
    assert!(error.to_string().contains("cannot take a part of the repository"), "{error}");
    assert_eq!(dir.show(), "a.db=1 b.db=2 b.db-wal=3 r/HEAD=h r/objects/ r/refs/main=6");
}

#[test]
fn a_database_with_an_open_handle_is_not_changed() {
    let fixture = Fixture::new();
    let (dir, _branch) = fixture.fork("a.db=1", "", "a.db-wal=2");
    let open = dir.fs.keep_open(dir.stat("a.db").node);
    let error = fixture.snapshots().merge("b", &MergeOptions::default()).unwrap_err();
    assert_eq!(std::io::Error::from(error).kind(), std::io::ErrorKind::ResourceBusy);
    drop(open);
    fixture.merge(default());
    assert_eq!(dir.show(), "a.db=1 a.db-wal=2");
}

#[test]
fn a_rename_leaves_nothing_of_ours_in_their_version_of_a_unit() {
    everywhere(|kind| {
        for (ours, theirs, side) in [("r/x=3", "mv r/x r/y", Side::Theirs), ("a.db=3", "mv r/x a.db-wal", Side::Ours)] {
            let fixture = Site::new(kind);
            let (dir, branch) = fixture.fork(&format!("{BARE}; a.db=0; r/x=2"), ours, theirs);
            let expected = branch.at("r").show();
            assert_eq!(merge(&fixture, default(), Some(side)).unwrap().conflicts, []);
            assert_eq!(dir.at("r").show(), expected, "{theirs}");
        }
    });
}

#[test]
fn random_changes_never_mix_two_versions_of_a_unit() {
    everywhere(|kind| {
        const PATHS: [&str; 8] =
            ["a.db", "a.db-wal", "a.db-journal", "r/x", "r/x/y", "r/refs/a", "r/refs/b", "r/objects/o"];
        for seed in few_seeds(8) {
            let mut random = fastrand::Rng::with_seed(seed);
            let fixture = Site::new(kind);
            let (dir, branch) = fixture.fork(&format!("{BARE}; a.db=0; r/x/y=0"), "", "");
            for side in [&branch, &dir] {
                for _ in 0..random.usize(..5) {
                    let path = random.choice(PATHS).unwrap();
                    let command = match random.u8(..4) {
                        0 if path != "a.db" => format!("rm {path}"),
                        1 if path.starts_with("r/") => format!("mv {path} r/moved"),
                        _ => format!("{path}={}", random.u8(1..4)),
                    };
                    // A path may be missing, or of the other type.
                    let _ = side.try_run(&command);
                }
            }
            let units = |side: &AnyDir| {
                let shown = side.show();
                let (database, repository) = shown.split_once(" r/HEAD").unwrap();
                [database.to_owned(), repository.to_owned()]
            };
            let ours = units(&dir);
            let theirs = units(&branch);
            let side = random.choice([Side::Ours, Side::Theirs]);
            assert_eq!(merge(&fixture, default(), side).unwrap().conflicts, [], "seed {seed}");
            for (index, merged) in units(&dir).iter().enumerate() {
                assert!(
                    [&ours[index], &theirs[index]].contains(&merged),
                    "seed {seed}: {merged} of {ours:?} and {theirs:?}"
                );
            }
        }
    });
}
