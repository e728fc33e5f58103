//! What keeps a long run cheap: shared copies, the work ahead of its end, and lasting caches.

use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use nexus_kernel::vfs::Invalidation;
use parking_lot::Mutex;

use super::*;
use crate::ahead::{BUILD_OUTPUT_QUIET, QUIET, Worker};
use crate::disk::Root;

const SIZE: usize = 256 << 10;

/// All of these have the same size, start and end.
fn content(middle: u8) -> Vec<u8> {
    let mut bytes = vec![b'x'; SIZE];
    bytes[SIZE / 2] = middle;
    bytes
}

fn overwrite(fs: &HostFs, name: &str, data: &[u8]) {
    let _ = fs.mknod(CTX, FileId::ROOT, name.as_bytes(), nexus_kernel::command::NewKind::Regular, 0o644);
    let file = fs.lookup(CTX, FileId::ROOT, name.as_bytes()).unwrap().node;
    let handle = fs.open(CTX, file, OpenFlags::WRITE).unwrap().handle;
    fs.write(CTX, file, handle, Position::At(0), data).unwrap();
    fs.release(CTX, file, handle).unwrap();
}

fn copies(run: &Recorder) -> usize {
    run.saved_bytes() as usize / SIZE
}

#[test]
fn equal_copies_take_space_once_and_an_undo_on_a_full_disk_moves_them_back() {
    let fixture = Fixture::new(false);
    std::fs::write(fixture.path("file"), content(1)).unwrap();
    let run = fixture.recorder("run", u64::MAX);
    let fs = HostFs::unwatched(run.clone()).unwrap();
    for middle in [1, 2, 1, 2, 2, 1] {
        overwrite(&fs, "file", &content(middle));
        run.checkpoint().unwrap();
    }
    fs.unlink(CTX, FileId::ROOT, b"file").unwrap();
    run.sync().unwrap();
    assert_eq!(copies(&run), 2);
    assert_eq!(run.has_left_more_than(2 * SIZE as u64), Ok(false));

    let run = fixture.recorder("run", u64::MAX);
    assert_eq!(copies(&run), 2);
    let first_entry = run.position() + 1;
    let new_recorder = || {
        let own = fixture.recorder("undo", u64::MAX);
        own.store.simulates_full_disk.store(true, std::sync::atomic::Ordering::Relaxed);
        Ok((own, fixture.temp.path().join("undo")))
    };
    let request =
        UndoRequest { paths: &[], since: 0, dry_run: false, is_open: &|_| false, new_recorder: &new_recorder };
    undo(&run, &request).unwrap();
    assert!(std::fs::read(fixture.path("file")).unwrap() == content(1));
    assert_eq!(fixture.path("file").metadata().unwrap().nlink(), 1);
    assert_eq!(copies(&run), 1);

    let new_recorder = || Ok((fixture.recorder("redo", u64::MAX), fixture.temp.path().join("redo")));
    let request =
        UndoRequest { paths: &[], since: 0, dry_run: false, is_open: &|_| false, new_recorder: &new_recorder };
    redo(&run, &fixture.recorder("undo", u64::MAX), first_entry..=run.position(), &request).unwrap();
    assert_eq!(copies(&run), 2);
    assert!(saved_versions(&run, b"file").unwrap().iter().all(SavedVersion::is_saved));
}

#[test]
fn an_undo_leaves_shared_copies_as_they_are() {
    let fixture = Fixture::new(false);
    std::fs::write(fixture.path("file"), content(1)).unwrap();
    let run = fixture.recorder("run", u64::MAX);
    let fs = HostFs::unwatched(run.clone()).unwrap();
    for middle in [2, 1, 2] {
        overwrite(&fs, "file", &content(middle));
        run.checkpoint().unwrap();
    }
    fs.unlink(CTX, FileId::ROOT, b"file").unwrap();
    let saved = run.store.root.list(b"").unwrap();
    fixture.undo(&run);
    assert!(std::fs::read(fixture.path("file")).unwrap() == content(1));
    for blob in saved {
        assert_eq!(run.store.root.status(&blob.name).unwrap().map(|now| now.stamp()), Some(blob.status.stamp()));
    }
}

#[test]
fn equal_files_come_back_as_separate_files() {
    let fixture = Fixture::new(false);
    let run = fixture.recorder("run", u64::MAX);
    let fs = HostFs::unwatched(run.clone()).unwrap();
    for name in ["one", "two"] {
        std::fs::write(fixture.path(name), content(1)).unwrap();
        append(&fs, name, b"more").unwrap();
        fs.unlink(CTX, FileId::ROOT, name.as_bytes()).unwrap();
    }
    assert_eq!(copies(&run), 1);
    fixture.undo(&run);
    for name in ["one", "two"] {
        assert!(std::fs::read(fixture.path(name)).unwrap() == content(1));
        assert_eq!(fixture.path(name).metadata().unwrap().nlink(), 1);
    }
}

#[test]
fn a_linked_original_is_never_shared() {
    let fixture = Fixture::new(false);
    let outside = fixture.temp.path().join("outside");
    std::fs::write(&outside, content(1)).unwrap();
    std::fs::hard_link(&outside, fixture.path("linked")).unwrap();
    std::fs::write(fixture.path("equal"), content(1)).unwrap();
    let run = fixture.recorder("run", u64::MAX);
    let fs = HostFs::unwatched(run.clone()).unwrap();
    fs.unlink(CTX, FileId::ROOT, b"linked").unwrap();
    overwrite(&fs, "equal", &content(2));
    std::fs::write(&outside, content(3)).unwrap();
    fixture.undo(&run);
    assert!(std::fs::read(fixture.path("equal")).unwrap() == content(1));
}

/// The paths of a directory and of its entries, once their next changes would show in their ctimes.
fn settled_paths(root: &Root) -> Vec<Vec<u8>> {
    let mut paths = vec![Vec::new()];
    paths.extend(root.list(b"").unwrap().iter().map(|entry| entry.name.to_vec()));
    for path in &paths {
        while !ChangeClock::now().has_passed(root.status(path).unwrap().unwrap().inode.ctime) {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
    paths
}

#[test]
fn quiet_files_are_kept_counted_and_synced_ahead_until_they_change_again() {
    for on_branch in [false, true] {
        let fixture = Fixture::new(on_branch);
        let root = fixture.tree.writable();
        let run = fixture.recorder("run", u64::MAX);
        let mut worker = Worker::new(run.clone());
        let fs = HostFs::unwatched(run.clone()).unwrap();
        overwrite(&fs, "stays", b"a\nb\n");
        overwrite(&fs, "changes", b"a\nb\n");
        let paths = settled_paths(root);
        let start = Instant::now();
        worker.round(start);
        assert!(!worker.syncer.is_synced(root, b"stays"));

        worker.round(start + QUIET);
        assert!(paths.iter().all(|path| worker.syncer.is_synced(root, path)));
        let blobs = settled_paths(&run.store.root).split_off(1);
        assert_eq!(blobs.len(), 2);
        worker.round(start + QUIET);
        assert!(blobs.iter().all(|name| worker.syncer.is_synced(&run.store.root, name)));

        overwrite(&fs, "changes", b"abc\n");
        worker.round(start + QUIET);
        assert!(!worker.syncer.is_synced(root, b"changes"));
        settled_paths(root);
        run.sync().unwrap();
        assert!(worker.syncer.is_synced(root, b"changes"));
        let mut diff = Diff::of_run(&run, 0, &Filter::default()).unwrap();
        assert_eq!(worker.counts.apply(&mut diff), 1);
        assert_eq!(Vec::from_iter(diff.changes.iter().map(Change::line_counts)), [Some((1, 0)), Some((2, 0))]);
    }
}

#[test]
fn build_output_is_synced_later_unless_the_run_pauses() {
    for (elapsed, is_busy, is_synced) in [(QUIET, true, false), (QUIET, false, true), (BUILD_OUTPUT_QUIET, true, true)]
    {
        let fixture = Fixture::new(false);
        std::fs::write(fixture.path(".gitignore"), "/target\n").unwrap();
        std::fs::create_dir(fixture.path("target")).unwrap();
        let run = fixture.recorder("run", u64::MAX);
        let mut worker = Worker::new(run.clone());
        let fs = HostFs::unwatched(run).unwrap();
        let target = fs.lookup(CTX, FileId::ROOT, b"target").unwrap().node;
        fs.mknod(CTX, target, b"out", nexus_kernel::command::NewKind::Regular, 0o644).unwrap();
        overwrite(&fs, "source", b"first");
        settled_paths(fixture.tree.writable());
        let start = Instant::now();
        worker.round(start);
        if is_busy {
            overwrite(&fs, "source", b"second");
        }
        worker.round(start + elapsed);
        assert_eq!(worker.syncer.is_synced(fixture.tree.writable(), b"target/out"), is_synced, "{elapsed:?} {is_busy}");
    }
}

#[test]
fn a_sync_covers_the_blobs_that_an_earlier_daemon_has_left_unsynced() {
    for on_branch in [false, true] {
        let mut fixture = Fixture::new(on_branch);
        std::fs::write(fixture.path("file"), "old").unwrap();
        overwrite(&HostFs::unwatched(fixture.recorder("run", u64::MAX)).unwrap(), "file", b"new");
        if on_branch {
            let top = fixture.temp.path().canonicalize().unwrap();
            let branch = Branch::open(&top.join("project"), &top.join("branch"), Arc::new(Limit(u64::MAX))).unwrap();
            fixture.tree = Tree::open(&top.join("project"), Some(branch)).unwrap();
        }
        let run = fixture.recorder("run", u64::MAX);
        let worker = Worker::new(run.clone());
        let store = fixture.tree.branch.as_ref().map_or(&run.store, |branch| &branch.store);
        let blobs = settled_paths(&store.root).split_off(1);
        assert!(!blobs.is_empty());
        run.sync().unwrap();
        assert!(blobs.iter().all(|name| worker.syncer.is_synced(&store.root, name)));
    }
}

#[test]
fn a_step_reads_only_its_own_paths() {
    let fixture = Fixture::new(false);
    let run = fixture.recorder("run", u64::MAX);
    let fs = HostFs::unwatched(run.clone()).unwrap();
    for (since, name) in (0..).zip(["a", "b", "a"]) {
        overwrite(&fs, name, b"text");
        let recording = run.lock();
        let paths = recording.record().paths_in(Span { since, until: Some(since + 1) });
        assert_eq!(Vec::from_iter(paths.iter().map(|(path, _)| path.as_slice())), [name.as_bytes()]);
        drop(recording);
        run.checkpoint().unwrap();
    }
}

#[test]
fn a_recheck_reports_only_what_the_watch_has_missed() {
    let fixture = Fixture::new(false);
    std::fs::write(fixture.path("same"), "old").unwrap();
    std::fs::write(fixture.path("linked"), "old").unwrap();
    let fs = HostFs::unwatched(fixture.recorder("run", u64::MAX)).unwrap();
    let [same, linked] = ["same", "linked"].map(|name| fs.lookup(CTX, FileId::ROOT, name.as_bytes()).unwrap().node);
    let reported = Arc::new(Mutex::new(Vec::new()));
    let sink = reported.clone();
    fs.set_listener(move |change| {
        if let Invalidation::Attributes(file) = change {
            sink.lock().push(*file);
        }
    });
    std::fs::hard_link(fixture.path("linked"), fixture.temp.path().join("outside")).unwrap();
    crate::fs::recheck::pass(&Arc::downgrade(&fs));
    assert!(reported.lock().contains(&linked));
    assert!(!reported.lock().contains(&same));
}
