//! Properties of merge and restore on random changes to a few names, where collisions of every kind are common.

use super::*;

/// Runs `count` random commands, and returns those that succeeded.
pub fn scramble(dir: &Dir, rng: &mut fastrand::Rng, count: usize) -> String {
    scramble_in(Kind::Volume, dir, rng, count)
}

pub fn scramble_in(
    kind: Kind,
    dir: &Dir<impl nexus_kernel::FileSystem + ?Sized>,
    rng: &mut fastrand::Rng,
    count: usize,
) -> String {
    let mut script = String::new();
    for _ in 0..count {
        let mut existing: Vec<String> = dir.walk().into_keys().collect();
        let name = |rng: &mut fastrand::Rng| rng.char('a'..='d');
        existing.push(name(rng).into());
        let old = rng.choice(&existing).unwrap();
        let new = match rng.bool() {
            true => format!("{}/{}", rng.choice(&existing).unwrap(), name(rng)),
            false => name(rng).into(),
        };
        let text = format!("{},x,{},", rng.u8(..3), rng.u8(..3));
        let command = match rng.u8(..18) {
            0..3 => format!("{new}={text}"),
            3..5 => format!("{old}={text}"),
            5 => format!("save {old}={text}"),
            6..9 => format!("mkdir {new}"),
            9..12 => format!("mv {old} {new}"),
            12 => format!("swap {old} {new}"),
            13 => format!("rm {old}"),
            14 if !kind.has("Hard links") => format!("ln {old} {new}"),
            15 => format!("symlink {} {new}", name(rng)),
            16 if dir.find(old).is_ok_and(|attr| attr.inode.kind != FileKind::Symlink) => format!("chmod 755 {old}"),
            _ => format!("setx user.k {} {old}", name(rng)),
        };
        let outcome = if dir.try_run(&command).is_ok() { "" } else { " (failed)" };
        script += &format!("{command}{outcome}; ");
    }
    script
}

#[test]
fn merging_into_an_unchanged_directory_makes_it_equal_to_the_branch() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        for seed in few_seeds(8) {
            let (mut rng, name) = (fastrand::Rng::with_seed(seed), format!("seed{seed}"));
            let dir = fixture.dir(&name, "");
            let mut history = scramble_in(kind, &dir, &mut rng, 25);
            let branch = fixture.branch(&dir, &name);
            for _ in 0..3 {
                history += &format!("\n{}", scramble_in(kind, &branch, &mut rng, 8));
                let report = fixture.try_merge(&name, &MergeOptions::default()).unwrap();
                assert_eq!(report.conflicts, [], "{name}: {history}");
                assert_eq!(dir.describe(false), branch.describe(false), "{name}: {history}");
                assert_eq!(fixture.diff(&name, default()).changes, [], "{name}: {history}");
            }
        }
        fixture.assert_consistent();
    });
}

#[test]
fn a_preferred_side_resolves_every_conflict() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        for seed in few_seeds(12) {
            let (mut rng, name) = (fastrand::Rng::with_seed(seed), format!("seed{seed}"));
            let dir = fixture.dir(&name, "");
            let mut history = scramble_in(kind, &dir, &mut rng, 25);
            let branch = fixture.branch(&dir, &name);
            for _ in 0..3 {
                let prefer = rng.choice([Side::Ours, Side::Theirs]);
                let (ours, theirs) = (scramble_in(kind, &dir, &mut rng, 8), scramble_in(kind, &branch, &mut rng, 8));
                history += &format!("\nours: {ours}\ntheirs: {theirs}\n{prefer:?}");
                let report = fixture.try_merge(&name, &MergeOptions { prefer, ..Default::default() });
                assert_eq!(report.map(|report| report.conflicts), Ok(vec![]), "{name}: {history}");
                let merged = dir.describe(true);
                let again = fixture.try_merge(&name, &MergeOptions { prefer, ..Default::default() });
                assert_eq!((again.unwrap(), dir.describe(true)), (Merged::default(), merged), "{name}: {history}");
                assert_eq!(fixture.diff(&name, default()).changes, [], "{name}: {history}");
            }
        }
        fixture.assert_consistent();
    });
}

#[test]
fn theirs_wins_where_our_rename_would_unite_two_of_their_directories() {
    let fixture = Site::new(Kind::Volume);
    let (dir, _branch) = fixture.fork("a/old=0,", "mv a b", "a/x=1,; b/x=2,");
    let report = fixture.try_merge("b", &MergeOptions { prefer: Some(Side::Theirs), ..Default::default() });
    assert_eq!(report.unwrap().conflicts, []);
    assert_eq!(dir.show(), "a/old=0, a/x=1, b/x=2,");
}

#[test]
fn theirs_wins_where_we_have_moved_an_edited_file_below_their_new_one() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        let (dir, _branch) = fixture.fork("d/f=0,", "mv d e", "d/f=1,; e=2,");
        let report = fixture.try_merge("b", &MergeOptions { prefer: Some(Side::Theirs), ..Default::default() });
        assert_eq!(report.unwrap().conflicts, []);
        assert_eq!(dir.show(), "d/f=1, e=2,");
    });
}

#[test]
fn a_file_that_both_sides_have_moved_aside_keeps_its_content() {
    everywhere(|kind| {
        for (ours, theirs) in [("mv d/log d/old", "mv d/log d/old; d/log=new,"), ("mv d e", "mv d e; d/log=new,")] {
            let fixture = Site::new(kind);
            let (dir, branch) = fixture.fork("d/log=first,", ours, theirs);
            let before = dir.show();
            let report = fixture.try_merge("b", &MergeOptions::default()).unwrap();
            assert_eq!(dir.show(), if report.conflicts.is_empty() { branch.show() } else { before }, "{theirs}");
        }
    });
}

#[test]
fn a_restore_makes_the_directory_equal_to_the_snapshot() {
    let fixture = Fixture::new();
    for seed in seeds(30) {
        let mut rng = fastrand::Rng::with_seed(seed);
        let dir = fixture.dir(&format!("seed{seed}"), "");
        let (mut history, mut saved) = (scramble(&dir, &mut rng, 25), Vec::new());
        for round in 0..4 {
            saved.push((format!("seed{seed}-{round}"), dir.describe(true)));
            fixture.snapshot(&dir, &saved[round].0);
            let (name, expected) = rng.choice(&saved).unwrap();
            history += &format!("\nsnapshot {round}; {} restore {name}", scramble(&dir, &mut rng, 8));
            fixture.restore(name, None);
            assert_eq!(&dir.describe(true), expected, "{history}");
            assert_eq!(fixture.restore(name, None).undo, None, "{history}");
            history += &format!("\n{}", scramble(&dir, &mut rng, 4));
        }
    }
    assert_consistent(&fixture);
}

pub fn assert_consistent(fixture: &Fixture) {
    let report = fixture.volume.check(false).unwrap();
    assert!(report.findings.is_empty(), "{report:?}");
}
