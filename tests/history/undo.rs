//! Undoing an agent's changes while keeping the owner's.

use std::cell::Cell;
use std::time::Duration;

use nexus_kernel::model::Author;
use nexus_kernel::query::history::read;
use nexus_kernel::query::journal::{journal_entries, journal_state};

use super::*;

/// A directory that an agent and the owner change after a snapshot.
pub struct Run<'a> {
    fixture: &'a Fixture,
    pub owner: Dir,
    pub agent: Dir,
    pub snapshot: Selector,
    pub first_entry: u64,
}

impl<'a> Run<'a> {
    pub fn start(fixture: &'a Fixture, owner: Dir) -> Run<'a> {
        fixture.snapshots().start_journal(owner.id.zone(), 1 << 20).unwrap();
        let zone = owner.fs.router().zone(owner.id.zone()).unwrap();
        let first_entry = read(&*zone, journal_state).unwrap().next;
        let snapshot = fixture.snapshots().create_expiring(owner.id, "run-", Duration::from_secs(3600)).unwrap();
        let fs = owner.fs.new_mount_as(Author { principal: "agent:a".into(), generation: 1 });
        let agent = Dir { fs: Arc::new(fs), id: owner.id, _branch: None };
        Run { fixture, owner, agent, snapshot: snapshot.name.as_str().into(), first_entry }
    }

    /// Runs scripts that are separated by `|`, in turn as the agent and as the owner. One that starts with `/` runs in
    /// the volume's root.
    pub fn play(&self, scripts: &str) {
        for (script, who) in scripts.split('|').zip([&self.agent, &self.owner].into_iter().cycle()) {
            match script.trim().strip_prefix('/') {
                Some(script) => Dir { fs: who.fs.clone(), id: FileId::ROOT, _branch: None }.run(script),
                None => who.run(script),
            }
        }
    }

    pub fn touched(&self) -> (Touched, Touched) {
        let zone = self.owner.fs.router().zone(self.owner.id.zone()).unwrap();
        let entries = read(&*zone, |state| journal_entries(state, self.first_entry..u64::MAX, usize::MAX)).unwrap();
        let (mut agent, mut others) = (Touched::default(), Touched::default());
        for (_, entry) in entries {
            if entry.author.is_some() {
                agent.add(&entry);
                others.follow(&entry);
            } else {
                others.add(&entry);
            }
        }
        (agent, others)
    }

    fn undo_with(&self, dry_run: bool, touched: &dyn Fn() -> (Touched, Touched)) -> UndoReport {
        let touched = &|| Ok(touched());
        self.fixture
            .snapshots()
            .undo(&UndoRequest { snapshot: &self.snapshot, reason: "undo".into(), dry_run, touched })
            .unwrap()
    }

    pub fn undo(&self, dry_run: bool) -> UndoReport {
        self.undo_with(dry_run, &|| self.touched())
    }
}

pub fn listed(paths: &[PathBuf]) -> String {
    paths.iter().map(|path| path.to_str().unwrap().strip_prefix("/top/").unwrap_or(".")).collect::<Vec<_>>().join(" ")
}

/// Checks cases of four parts: the directory, the scripts for [`Run::play`], the result, and the kept paths. Those are
/// the results of a zone that keeps no versions. With versions, all kinds of directory must agree.
fn check(cases: &[[&str; 4]]) {
    check_without_versions(cases);
    let volume = Site::new(Kind::Volume);
    let expected: Vec<_> =
        cases.iter().map(|[base, scripts, ..]| three_way::result_of(&volume, base, scripts)).collect();
    everywhere(|kind| {
        let fixture = Site::new(kind);
        for ([base, scripts, ..], expected) in cases.iter().zip(&expected) {
            kind.expect(&format!("{base} | {scripts}"), &three_way::result_of(&fixture, base, scripts), expected);
        }
    });
}

fn check_without_versions(cases: &[[&str; 4]]) {
    let fixture = Fixture::new();
    for [base, scripts, expected, kept] in cases {
        fixture.root().run("out/x=outside; out/d/y=outside");
        let run = Run::start(&fixture, fixture.dir("top", base));
        run.play(scripts);
        let (before, predicted) = (run.owner.describe(true), run.undo(true));
        assert_eq!(run.owner.describe(true), before, "{scripts}");
        let report = run.undo(false);
        assert_eq!((&*run.owner.show(), &*listed(&report.kept)), (*expected, *kept), "{scripts}");
        assert_eq!(predicted, UndoReport { undo: None, successors: Vec::new(), ..report }, "{scripts}");
        let again = run.undo(false);
        assert_eq!((again.restored, &*run.owner.show()), (vec![], *expected), "{scripts}");
        fixture.root().run("rm top; rm out");
    }
    assert_eq!(fixture.volume.check(false).unwrap().findings.len(), 0);
}

const TREE: &str = "a=1; ln a d/link; d/e/b=2; symlink a l; .gitignore=*.o; x.o=3; .git/HEAD=4; setx user.k v a; t/u=5";

#[test]
fn an_undo_restores_every_attribute_and_can_be_undone() {
    let fixture = Fixture::new();
    let dir = fixture.dir("top", TREE);
    let (original, run) = (dir.describe(false), Run::start(&fixture, dir));
    run.play("a=new; rmx user.k a; rm d/link; mv d/e f; rm l; l/n=5; rm x.o; rm .git; chown 7 d; t/tmp=6; rm t/tmp");
    let changed = run.owner.describe(true);
    let report = run.undo(false);
    assert_eq!((run.owner.describe(false), report.kept), (original, vec![]));
    assert_eq!(listed(&report.restored), ".git .git/HEAD a d d/e d/link l l/n x.o");
    assert_eq!(run.undo(false), UndoReport::default());
    fixture.restore(&report.undo.unwrap(), None);
    assert_eq!(run.owner.describe(true), changed);
}

#[test]
fn an_undo_keeps_files_that_others_touched() {
    check(&[
        ["a=1; b=2", "a=A | b=O; n=O", "a=1 b=O n=O", ""],
        ["a=1; b=2", "a=A; b=A | a=O", "a=O b=2", "a"],
        ["a=1", "| a=O | a=A", "a=A", "a"],
        ["a=1", "a=A | save a=O", "a=O", "a"],
        ["a=1", "a=A | mv a a~; a=O; rm a~", "a=O", "a"],
        ["a=1", "| a=O | save a=OA", "a=OA", "a"],
        ["a=1", "| a=O | save a=OA; mv a b", "b=OA", "a b"],
        ["", "| d/n=O | mv d e; save e/n=OA", "e/n=OA", "e e/n"],
        ["d/a=1", "| d/n=O | mv d e; save e/n=OA", "d/a=1 d/n=OA", "d/n"],
        ["a=1", "| chmod 600 a | rm a", "", "a"],
        ["a=1", "a=A | rm a", "", "a"],
        ["a=1", "a=A | mv a b", "b=A", "b"],
        ["a=1; c=3", "mv a b; mv c a | b=O", "b=O c=3", "b"],
    ]);
}

#[test]
fn an_undo_follows_directories() {
    check(&[
        ["", "d/e/a=A; d/f/b=A | d/e/n=O", "d/e/n=O", "d d/e"],
        ["d/a=1; d/b=2", "mv d e; e/b=A | e/a=O; e/n=O", "d/a=O d/b=2 d/n=O", ""],
        ["d/a=1", "mv d old; d/a=A | old/a=O", "d/a=O", "d/a"],
        ["d/a=1; d/b=2; d/s/c=3", "rm d/a; d/b=A; rm d/s; d/n=A | mv d e", "e/a=1 e/b=2 e/s/c=3", ""],
        ["d/a=1; d/b=2", "rm d/a | mv d e; mkdir d", "d/ e/a=1 e/b=2", ""],
        ["d/a=1; d/b=2", "rm d/a | rm d", "", "d/a"],
        ["d/a=1; d/b=2", "mv d/a a | rm d", "a=1", "a"],
        ["d/a=1; d/b=2", "| rm d/b | rm d", "d/a=1", ""],
        ["d/a=1", "rm d; mkdir d | d/n=O", "d/a=1 d/n=O", ""],
        ["d/a=1; d/b=2", "mv d e; e/a=A | mv e f", "f/a=1 f/b=2", "f"],
        ["a/b/x=1", "mv a/b b | mv a b/a", "b/a/ b/x=1", "b"],
    ]);
}

#[test]
fn an_undo_leaves_a_name_to_whoever_took_it() {
    check(&[
        ["a=1", "rm a | a=O", "a=O", "a"],
        ["a=1", "mv a b | a=O", "a=O b=1", "a b"],
        ["a=1; b=2", "rm a | mv b a", "a=2", "a"],
        ["d/a=1", "mv d e; e/a=A | d=O", "d=O e/a=1", "d e"],
        ["d/a=1", "rm d | d=O", "d=O", "d d/a"],
        ["d/a=1", "rm d | d/n=O", "d/a=1 d/n=O", ""],
        ["a=1", "rm a; a/x=A | a/n=O", "a/n=O", "a"],
        ["a=1; d/b=2", "rm a; symlink d a; rm d; d=A | n=O", "a=1 d/b=2 n=O", ""],
    ]);
}

#[test]
fn an_undo_treats_hard_links_as_one_file() {
    // Difference: Hard links
    check_without_versions(&[
        ["a=1; ln a b", "a=A | b=O", "a=O b=O", "a b"],
        ["a=1; ln a b", "save a=A | b=O", "a=A b=O", "a b"],
        ["a=1", "ln a b | b=O", "a=O b=O", "a b"],
        ["a=1", "a=A | ln a b", "a=A b=A", "a b"],
        ["a=1; ln a b", "rm b; a=A | b=O", "a=1 b=O", "b"],
    ]);
}

#[test]
fn an_undo_loses_nothing_that_crossed_the_edge_of_the_directory() {
    check_without_versions(&[
        ["a=1; d/e/b=2", "/mv top/a out/a; mv top/d out/moved", "a=1 d/e/b=2", ""],
        ["d/a=1; d/b=2", "/mv top/d out/moved | /out/moved/a=O", "d/b=2", "d/a"],
        ["d/a=1; d/b=2", "d/a=A | /mv top/d out/moved", "", "d/a"],
        ["a=1", "/mv out/x top/a; mv out/d top/d; top/d/n=A", "a=outside d/y=outside", "a d"],
        ["", "/ln out/x top/x; out/n=A; mv out/n top/n", "", ""],
        ["", "| /mv out/d top/d | d/n=A", "d/y=outside", ""],
        ["a=1; b=2", "rm a; b=A | /mv top renamed; renamed/b=O; mv renamed top", "a=1 b=O", "b"],
    ]);
}

#[test]
fn an_undo_recreates_the_top_directory_only_if_the_agent_removed_it() {
    let fixture = Fixture::new();
    let dir = fixture.dir("top", TREE);
    dir.run("chmod 750 .");
    let (original, run) = (dir.describe(true), Run::start(&fixture, dir));
    run.play("/rm top");
    assert!(run.undo(true).restored.contains(&"/top/d/e/b".into()));
    assert_eq!(fixture.root().show(), "");
    assert_eq!(listed(&run.undo(false).kept), "");
    assert_eq!(fixture.root().at("top").describe(true), original);

    let run = Run::start(&fixture, fixture.root().at("top"));
    run.play("rm t/u | /rm top");
    assert_eq!(run.undo(false), UndoReport { kept: vec!["/top/t/u".into()], ..UndoReport::default() });
    assert_eq!(fixture.root().show(), "");
}

#[test]
fn an_undo_does_not_set_back_the_time_of_a_directory_that_others_changed() {
    let fixture = Fixture::new();
    let run = Run::start(&fixture, fixture.dir("top", "d/a=1; e/b=2; touch 7 d; touch 7 e"));
    run.play("rm d/a; rm e/b | d/n=O");
    run.undo(false);
    assert_eq!(["d", "e"].map(|dir| run.owner.stat(dir).inode.mtime.sec == 7), [false, true]);
}

#[test]
fn an_undo_keeps_what_changes_while_it_runs() {
    let changes = [
        "a=O",
        "save a=O",
        "chmod 600 n",
        "rm n",
        "gone=O",
        "new/o=O",
        "chmod 700 new",
        "chmod 700 d",
        "touch 9 d",
        "rm d",
    ];
    let fixture = Fixture::new();
    for change in changes {
        // The reference is the same change before the undo.
        let results = [false, true].map(|is_concurrent| {
            let run = Run::start(&fixture, fixture.dir("top", "a=1; gone=2; d/x=3"));
            run.play("a=A; n=A; rm gone; new/f=A; rm d/x");
            let pending = Cell::new(Some(change));
            let make_change = || pending.take().into_iter().for_each(|change| run.owner.run(change));
            if !is_concurrent {
                make_change();
            }
            let report = run.undo_with(false, &|| {
                let touched = run.touched();
                make_change();
                touched
            });
            let result = (run.owner.describe(false), report.restored, report.kept);
            fixture.root().run("rm top");
            result
        });
        assert_eq!(results[0], results[1], "{change}");
    }
}

#[test]
fn an_undo_changes_nothing_if_the_touched_files_are_unknown() {
    let fixture = Fixture::new();
    let run = Run::start(&fixture, fixture.dir("top", "a=1"));
    run.play("a=A");
    let touched = &|| Err("the log has a gap".to_owned());
    let request = UndoRequest { snapshot: &run.snapshot, reason: "undo".into(), dry_run: false, touched };
    let error = fixture.snapshots().undo(&request).unwrap_err().to_string();
    assert!(error.contains("cannot undo") && error.contains("the log has a gap"), "{error}");
    assert_eq!(run.owner.show(), "a=A");
}

#[test]
fn an_undo_works_in_a_branch() {
    let fixture = Fixture::new();
    let (dir, branch) = fixture.fork("a=1; d/b=2", "", "");
    let run = Run::start(&fixture, branch);
    run.play("rm a; d/b=A | d/b=O");
    let report = run.undo(false);
    assert_eq!((report.restored, report.kept), (vec!["/a".into()], vec!["/d/b".into()]));
    assert_eq!((run.owner.show(), dir.show()), ("a=1 d/b=O".into(), "a=1 d/b=2".into()));
}

#[test]
fn snapshots_for_undo_get_unique_names_and_expire() {
    let fixture = Fixture::new();
    let take = |prefix, secs| fixture.snapshots().create_expiring(FileId::ROOT, prefix, Duration::from_secs(secs));
    let (lasting, expired) = (take("run-a-", 3600).unwrap(), take("run-a-", 0).unwrap());
    assert!(lasting.name.starts_with("run-a-2") && lasting.name != expired.name);
    assert_eq!((lasting.kind, lasting.expires.unwrap().sec - lasting.created.sec), (SnapshotKind::Run, 3600));
    assert!(take("a/b", 1).unwrap_err().to_string().contains("slash"));
    nexus_history::maintenance::collect(&fixture.snapshots().catalog).unwrap();
    assert_eq!(fixture.snapshots().list(false).unwrap(), [lasting]);
}

#[test]
fn an_undo_removes_nothing_that_the_git_commands_of_others_may_depend_on() {
    everywhere(|kind| {
        let fixture = Site::new(kind);
        for (base, scripts, left) in [
            (
                ".git/HEAD=1",
                ".git/objects/ab/c=A; .git/ORIG=A | .git/index=O",
                ".git/HEAD=1 .git/index=O .git/objects/ab/c=A",
            ),
            (".git/HEAD=1", ".git/objects/ab/c=A | a=O", ".git/HEAD=1 a=O"),
            ("", ".git/HEAD=A | .git/index=O", ".git/HEAD=A .git/index=O"),
        ] {
            let run = fixture.start_run(fixture.dir("top", base));
            run.play(scripts);
            run.undo(false);
            kind.expect(&format!("{base} | {scripts}"), &run.owner.show(), left);
            fixture.root().run("rm top");
        }
    });
}
