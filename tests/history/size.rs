//! Tests of large merges and restores: batches, what goes on meanwhile, the limit and cancellation.

use std::sync::mpsc;
use std::thread;

use nexus_kernel::util::progress::Operation;
use nexus_kernel::{FileSystem, RequestContext, ZoneIndex};

use super::*;

/// Enough files for several batches.
const FILES: u32 = 700;

/// Repeats a script, with a number in place of each `#`.
fn many(script: &str) -> String {
    (0..FILES).map(|number| script.replace('#', &number.to_string()) + ";").collect()
}

/// Runs a function each time a patch has been planned, just before it is applied.
struct BeforePatch<F>(F);

impl<F: Fn() + Send + Sync> FrontEnd for BeforePatch<F> {
    fn apply(&self, _: ZoneIndex, commit: &mut dyn FnMut() -> Result<()>) -> Result<()> {
        self.0();
        commit()
    }
}

#[test]
fn a_large_merge_and_its_restore_are_exact_in_a_zone_and_in_a_branch() {
    for is_nested in [false, true] {
        let fixture = Fixture::new();
        let top = fixture.dir("top", &many("gone/#=old#; kept/#=old#; moved/#=moved#"));
        let dir = if is_nested { fixture.branch(&top, "parent") } else { top };
        fixture.snapshot(&dir, "s");
        let before = dir.describe(true);
        let branch = fixture.branch(&dir, "b");
        branch.run(&many("kept/#=new#; mv moved/# new/deep/#; new/n#=added#"));
        branch.run("rm gone; rm moved; gone=file; ln kept/1 new/link; chmod 700 kept");
        fixture.merge(default());
        assert_eq!(dir.describe(false), branch.describe(false));
        assert_eq!(fixture.diff("b", all()).changes, [], "the merge base has followed");
        let merged = dir.describe(true);

        let undo = fixture.restore("s", None).undo.unwrap();
        assert_eq!(dir.describe(true), before);
        assert_eq!(dir.at(&format!(".snapshots/{undo}")).describe(true), merged);
        fixture.volume.reclaim().unwrap();
        assert_eq!(fixture.volume.check(false).unwrap().findings, [""; 0]);
    }
}

#[test]
fn a_large_merge_overwrites_no_concurrent_change() {
    let fixture = Fixture::new();
    let (dir, _branch) = fixture.fork("last=1", "", &(many("#=new") + "last=theirs"));
    let writer = dir.at("");
    fixture.snapshots().set_front_end(Arc::new(BeforePatch(move || writer.run("last=ours"))));
    let conflicts = fixture.snapshots().merge("b", &MergeOptions::default()).unwrap().conflicts;
    assert_eq!(conflicts, [Conflict { path: "last".into(), kind: ConflictKind::BothChanged }]);
    assert_eq!(dir.show(), "last=ours");
}

#[test]
fn snapshots_branches_and_merges_elsewhere_go_on_during_a_merge() {
    let fixture = Fixture::new();
    let (dir, _branch) = fixture.fork("", "", "a=1");
    let other = fixture.dir("other", "");
    let (arrived, has_arrived) = mpsc::channel();
    let (resume, may_resume) = mpsc::channel::<()>();
    let pause = parking_lot::Mutex::new(Some((arrived, may_resume)));
    fixture.snapshots().set_front_end(Arc::new(BeforePatch(move || {
        let first = pause.lock().take();
        if let Some((arrived, may_resume)) = first {
            arrived.send(()).unwrap();
            let _ = may_resume.recv();
        }
    })));
    thread::scope(|scope| {
        scope.spawn(|| fixture.merge(default()));
        has_arrived.recv().unwrap();
        fixture.snapshot(&other, "s");
        fixture.branch(&other, "c").run("x=1");
        fixture.snapshots().merge("c", &MergeOptions::default()).unwrap();
        // It must not take the paused merge's snapshot for a leftover.
        fixture.volume.reclaim().unwrap();
        drop(resume);
    });
    assert_eq!((dir.show(), other.show()), ("a=1".into(), "x=1".into()));
}

#[test]
fn only_calls_inside_a_locked_directory_wait_and_status_says_so() {
    let fixture = Fixture::new();
    let (dir, other) = (fixture.dir("top", "a=1"), fixture.dir("other", ""));
    fixture.snapshot(&dir, "s");
    fixture.diff("s", all());
    let zone = &*dir.fs.router().zone(ZoneIndex(0)).unwrap();
    let guard = zone.subtree_locks().unwrap().lock(zone, dir.id.ino(), None).unwrap();
    let fs: &dyn FileSystem = &*dir.fs;
    thread::scope(|scope| {
        let inside = [
            scope.spawn(|| dir.run("mkfifo b")),
            scope.spawn(|| fs.lookup(&RequestContext::ROOT, dir.id, b"late").map(drop).unwrap()),
            scope.spawn(|| fixture.snapshot(&fixture.root(), "whole")),
        ];
        let outside = || {
            other.run("x=1; mv x y");
            fs.getattr(&RequestContext::ROOT, dir.id, None).unwrap();
            fixture.snapshot(&other, "elsewhere");
        };
        scope.spawn(outside).join().unwrap();
        let is_reported = || fixture.volume.state().conditions.iter().any(|found| found.message.contains("in /top of"));
        while !is_reported() {
            thread::sleep(std::time::Duration::from_millis(50));
        }
        assert!(inside.iter().all(|call| !call.is_finished()));
        dir.run("late=3");
        drop(guard);
    });
    assert_eq!(dir.show(), "a=1 b| late=3");
    assert_eq!(fixture.root().read(".snapshots/whole/top/late"), b"3");
    assert_eq!(fixture.volume.state().conditions, []);
}

#[test]
fn a_cancelled_merge_changes_nothing() {
    for script in ["a=1".to_owned(), many("#=new")] {
        let fixture = Fixture::new();
        let (dir, branch) = fixture.fork("", "", &script);
        let operation = Arc::<Operation>::default();
        let cancelled = operation.clone();
        fixture.snapshots().set_front_end(Arc::new(BeforePatch(move || cancelled.cancel())));
        let error = operation.run(|| fixture.snapshots().merge("b", &MergeOptions::default())).unwrap_err();
        assert!(error.to_string().ends_with("it was interrupted, and has changed nothing"), "{error}");
        assert_eq!(dir.show(), "");
        fixture.merge(default());
        assert_eq!(dir.show(), branch.show());
    }
}

#[test]
fn more_changes_than_the_memory_limit_allows_are_refused_but_can_be_merged_in_parts() {
    let data = tempfile::tempdir().unwrap();
    let config = nexus::Config { memory: 2 << 20, ..volume_config(data.path()) };
    let fixture = Fixture { volume: open_volume(&config), _data: data };
    let (dir, branch) = fixture.fork("", "", &many("mkfifo a/#; mkfifo b/#; mkfifo c/#"));
    let error = fixture.snapshots().merge("b", &MergeOptions::default()).unwrap_err().to_string();
    assert!(error.contains("more than 2048 changes") && error.contains("--memory"), "{error}");
    assert_eq!(dir.show(), "");
    fixture.merge(only(&["a"]));
    fixture.merge(default());
    assert_eq!(dir.show(), branch.show());
}
