//! Undoing a run whose zone keeps versions, where the agent and the owner have changed the same files.

use nexus_history::RunDetails;
use nexus_kernel::query::history::read;
use nexus_kernel::query::journal::journal_entries;
use nexus_services::{LoggedChange, Party};

use super::undo::{Run, listed};
use super::*;

fn start<'a>(fixture: &'a Fixture, script: &str) -> Run<'a> {
    let run = Run::start(fixture, fixture.dir("top", script));
    fixture.snapshots().keep_versions(&run.snapshot).unwrap();
    run
}

pub fn undo(fixture: &Fixture, run: &Run<'_>, dry_run: bool, meanwhile: &dyn Fn()) -> UndoReport {
    undo_by(SnapshotManager::undo_run, fixture, run, dry_run, meanwhile)
}

type UndoFn = fn(&SnapshotManager, &UndoRequest<'_>, RunDetails<'_>) -> nexus::Result<UndoReport>;

fn undo_by(undo: UndoFn, fixture: &Fixture, run: &Run<'_>, dry_run: bool, meanwhile: &dyn Fn()) -> UndoReport {
    let zone = run.owner.fs.router().zone(run.owner.id.zone()).unwrap();
    let read_log = |visit: &mut dyn FnMut(LoggedChange)| {
        meanwhile();
        for (number, entry) in
            read(&*zone, |state| journal_entries(state, run.first_entry..u64::MAX, usize::MAX)).unwrap()
        {
            visit(LoggedChange {
                number,
                party: if entry.author.is_some() { Party::Run } else { Party::Others },
                entry,
            });
        }
        Ok(())
    };
    let request =
        UndoRequest { snapshot: &run.snapshot, reason: "undo".into(), dry_run, touched: &|| Ok(run.touched()) };
    undo(fixture.snapshots(), &request, RunDetails { read_log: Some(&read_log), ..RunDetails::default() }).unwrap()
}

fn versions(fixture: &Fixture) -> Vec<SnapshotInfo> {
    let mut snapshots = fixture.snapshots().list(false).unwrap();
    snapshots.retain(|snapshot| snapshot.kind == SnapshotKind::Versions);
    snapshots
}

/// Checks cases of four parts: the directory, the scripts for [`Run::play`], the result, and the kept paths.
fn check(cases: &[[&str; 4]]) {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        for [base, scripts, expected, kept] in cases {
            kind.expect(
                &format!("{base} | {scripts}"),
                &result_of(&fixture, base, scripts),
                &format!("{expected} [{kept}]"),
            );
        }
        fixture.assert_consistent();
        if let Site::Volume(fixture) = fixture {
            assert!(
                fixture.snapshots().list(false).unwrap().iter().all(|snapshot| snapshot.kind != SnapshotKind::Internal)
            );
        }
    });
}

/// Returns the directory after a run and its undo, followed by the kept paths in brackets.
pub fn result_of(fixture: &Site, base: &str, scripts: &str) -> String {
    let run = fixture.start_run(fixture.dir("top", base));
    run.play(scripts);
    let before = run.owner.describe(true);
    let predicted = run.undo(true);
    assert_eq!(run.owner.describe(true), before, "{scripts}");
    let report = run.undo(false);
    assert_eq!(predicted, report, "{scripts}");
    let result = run.owner.show();
    assert_eq!(run.undo(false).restored, "", "{scripts}");
    fixture.root().run("rm top");
    format!("{result} [{}]", report.kept)
}

#[test]
fn a_file_that_the_owner_has_moved_back_keeps_its_content() {
    everywhere(|kind| {
        // A tracked directory knows files by their paths, so there the owner has deleted `b`.
        let expected = if kind.has("Renames") { "a=1 [b]" } else { "a=1 b=2 []" };
        assert_eq!(result_of(&Site::new(kind), "a=1; b=2", "mv a b | mv b a"), expected);
    });
}

#[test]
fn an_undo_keeps_the_owners_lines_and_versions() {
    check(&[
        ["a=1,2,3,", "a=A,2,3, | a=A,2,O,", "a=1,2,O,", ""],
        ["a=1,2,3,", "save a=A,2,3, | save a=A,2,O, | rm a", "a=1,2,O,", ""],
        ["a=1", "| a=O | a=A", "a=O", ""],
        ["a=1", "| a=O | save a=OA; mv a b", "a=O", ""],
        ["a=1", "| chmod 600 a | rm a", "a=1", ""],
        ["d/a=1; d/b=2", "| d/b=O; d/e/n=O | rm d", "d/a=1 d/b=O d/e/n=O", ""],
        ["a=1", "mv a b | b=O", "a=O", ""],
        ["a=1", "a=A | mv a b", "b=1", ""],
        ["d/a=1", "| mv d e | rm e", "e/a=1", ""],
        ["d/a=1", "mv d new/d; mv new pkg", "d/a=1", ""],
        ["a=1", "| n=O | mv n a", "a=1 n=O", ""],
    ]);
}

#[test]
fn a_forced_undo_reports_a_file_whose_directory_is_now_a_file() {
    let fixture = Fixture::new();
    let run = start(&fixture, "a=1; d/f=1");
    run.play("a=A; d/f=A | a=O; rm d; d=O");
    let report = undo_by(SnapshotManager::force_undo_run, &fixture, &run, false, &|| ());
    assert_eq!(run.owner.show(), "a=1 d=O");
    assert_eq!(listed(&report.kept), "d/f");
}

#[test]
fn an_undo_leaves_and_reports_what_conflicts() {
    check(&[
        ["a=1; b=2", "a=A; b=A | a=O", "a=O b=2", "a"],
        ["", "d/n=A; d/m=A | d/n=O", "d/n=O", "d d/n"],
        ["a=1", "a=A | rm a", "", "a"],
        ["a=1", "a=A | a=O | a=B", "a=O", "a"],
    ]);
}

#[test]
fn an_undo_never_mixes_the_files_of_a_unit() {
    check(&[
        ["x=1", "x=A | x-wal=O", "x=A x-wal=O", "x"],
        ["x=1", "x-wal=A | x=O", "x=O x-wal=A", "x-wal"],
        ["x=1", "x=A | x-shm=O; rm x-shm", "x=1", ""],
        ["x=1", "| x-wal=O | rm x; rm x-wal", "x=1 x-wal=O", ""],
        [".hg/a=1; .hg/b=2", ".hg/a=A | .hg/b=O", ".hg/a=A .hg/b=O", ".hg/a"],
        [".hg/a=1; .hg/b=2", "| .hg/b=O | rm .hg", ".hg/a=1 .hg/b=O", ""],
    ]);
}

#[test]
fn a_change_during_an_undo_is_kept() {
    let fixture = Fixture::new();
    let run = start(&fixture, "a=1,2,3,4,5,; b=1");
    run.play("a=A,2,3,4,5,; b=A | a=A,2,3,4,O,");
    let once = std::sync::Once::new();
    let report = undo(&fixture, &run, false, &|| once.call_once(|| run.owner.run("a=A,2,O,4,O,; b=O")));
    assert_eq!((&*run.owner.show(), &*listed(&report.kept)), ("a=1,2,O,4,O, b=O", "b"));
}

#[test]
fn one_snapshot_keeps_all_versions_and_only_while_the_run_can_be_undone() {
    let fixture = Fixture::new();
    let run = start(&fixture, "a=1; b=2");
    run.play("a=A; a=B | b=O; b=P; n=O; m=O | /outside=A | /outside=O");
    assert_eq!(versions(&fixture).len(), 0);
    run.play("rm b; rm n; rm m");
    let [kept] = &versions(&fixture)[..] else { panic!() };
    assert_eq!(run.owner.at(&format!(".snapshots/{}", kept.name)).show(), "a=B b=P m=O n=O");
    fixture.snapshots().remove(&run.snapshot, false).unwrap();
    run.play("a=C | a=O | a=D");
    assert_eq!(versions(&fixture).len(), 1);
}

#[test]
fn a_file_that_is_written_in_turn_causes_few_snapshots_but_its_last_version_is_kept() {
    let fixture = Fixture::new();
    let run = start(&fixture, "log=0");
    (0..50).for_each(|turn| run.play(&format!("log=A{turn} | log=O{turn}")));
    assert_eq!(versions(&fixture).len(), 64);
    run.play("rm log");
    undo(&fixture, &run, false, &|| ());
    assert_eq!(run.owner.show(), "log=O49");
}

#[test]
fn an_undo_says_so_if_the_snapshot_of_a_version_has_been_removed() {
    let fixture = Fixture::new();
    let run = start(&fixture, "");
    run.play("| n=O | rm n");
    fixture.snapshots().remove(&versions(&fixture)[0].name.as_str().into(), false).unwrap();
    assert!(undo(&fixture, &run, false, &|| ()).notes[0].text.contains("cannot be brought back"));
}

#[test]
fn the_last_version_of_a_file_that_is_written_in_turn_comes_back() {
    let turns: String = (0..70).map(|turn| format!("log=A{turn} | log=O{turn} | ")).collect();
    check(&[["log=0", &(turns + "rm log"), "log=O69", "log"]]);
}
