//! The conformance suite, in place and on a branch. The suite `run` has the tests that need a mount.

mod long_runs;

use std::path::Path;
use std::sync::Arc;

use nexus_kernel::vfs::{OpenFlags, Position};
use nexus_kernel::{Error, FileId, FileSystem, RequestContext, conformance};
use nexus_services::UndoAction;

use crate::*;

const CTX: &RequestContext = &RequestContext::ROOT;

struct Limit(u64);

impl Budget for Limit {
    fn take(&self, bytes: u64) -> bool {
        bytes <= self.0
    }

    fn give_back(&self, _: u64) {}
}

struct Fixture {
    temp: tempfile::TempDir,
    tree: Tree,
}

impl Fixture {
    fn new(on_branch: bool) -> Fixture {
        let temp = tempfile::tempdir().unwrap();
        let top = temp.path().canonicalize().unwrap();
        std::fs::create_dir(top.join("project")).unwrap();
        let branch = on_branch
            .then(|| Branch::open(&top.join("project"), &top.join("branch"), Arc::new(Limit(u64::MAX))).unwrap());
        Fixture { tree: Tree::open(&top.join("project"), branch).unwrap(), temp }
    }

    fn path(&self, name: &str) -> std::path::PathBuf {
        self.temp.path().join("project").join(name)
    }

    fn recorder(&self, name: &str, limit: u64) -> Arc<Recorder> {
        Recorder::open(self.tree.clone(), &self.temp.path().join(name), Arc::new(Limit(limit))).unwrap()
    }

    fn undo(&self, run: &Recorder) -> UndoOutcome {
        let new_recorder = || Ok((self.recorder("undo", u64::MAX), self.temp.path().join("undo")));
        undo(
            run,
            &UndoRequest { paths: &[], since: 0, dry_run: false, is_open: &|_| false, new_recorder: &new_recorder },
        )
        .unwrap()
    }
}

fn append(fs: &HostFs, name: &str, data: &[u8]) -> Result<usize, Error> {
    let file = fs.lookup(CTX, FileId::ROOT, name.as_bytes())?.node;
    let handle = fs.open(CTX, file, OpenFlags::WRITE)?.handle;
    let written = fs.write(CTX, file, handle, Position::End, data);
    fs.release(CTX, file, handle).and(written)
}

#[test]
fn it_conforms_in_place_and_on_a_branch_and_undo_leaves_nothing() {
    for on_branch in [false, true] {
        let fixture = Fixture::new(on_branch);
        let run = fixture.recorder("run", u64::MAX);
        conformance::file_system::run(&*HostFs::new(run.clone()).unwrap(), FileId::ROOT);
        assert_eq!(fixture.path("case-0").exists(), !on_branch);
        let undone = fixture.undo(&run);
        assert!(undone.kept.is_empty() && undone.failures.is_empty(), "{:?} {:?}", undone.kept, undone.failures);
        assert!(fixture.tree.list(b"").unwrap().is_empty());
    }
}

#[test]
fn a_change_fails_if_the_old_version_cannot_be_saved() {
    let fixture = Fixture::new(false);
    std::fs::write(fixture.path("file"), "precious").unwrap();
    let run = fixture.recorder("run", 0);
    let fs = HostFs::new(run.clone()).unwrap();
    assert_eq!(append(&fs, "file", b"x"), Err(Error::QuotaExceeded));
    assert_eq!(fs.unlink(CTX, FileId::ROOT, b"file"), Err(Error::QuotaExceeded));
    assert_eq!(std::fs::read(fixture.path("file")).unwrap(), b"precious");
    assert_eq!(run.refused_changes(), 2);
}

/// Stalls the saving of a large file between two waits of another thread.
struct Gate(std::sync::Barrier);

impl Budget for Gate {
    fn take(&self, bytes: u64) -> bool {
        if bytes > record::LARGE_BYTES {
            self.0.wait();
            self.0.wait();
        }
        true
    }

    fn give_back(&self, _: u64) {}
}

#[test]
fn other_writes_go_on_while_a_large_file_is_saved() {
    let fixture = Fixture::new(false);
    let content = vec![7; 2 * record::LARGE_BYTES as usize];
    std::fs::write(fixture.path("large"), &content).unwrap();
    std::fs::write(fixture.path("small"), "old").unwrap();
    let gate = Arc::new(Gate(std::sync::Barrier::new(2)));
    let run = Recorder::open(fixture.tree.clone(), &fixture.temp.path().join("run"), gate.clone()).unwrap();
    let fs = HostFs::new(run.clone()).unwrap();
    let (sender, written) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        scope.spawn(|| append(&fs, "large", b"x").unwrap());
        gate.0.wait();
        scope.spawn(|| sender.send(append(&fs, "small", b"x")));
        let meanwhile = written.recv_timeout(std::time::Duration::from_secs(30));
        gate.0.wait();
        assert_eq!(meanwhile, Ok(Ok(1)));
    });
    fixture.undo(&run);
    assert!(std::fs::read(fixture.path("large")).unwrap() == content);
}

#[test]
fn a_directory_that_becomes_a_link_leads_nowhere() {
    let fixture = Fixture::new(false);
    let outside = fixture.temp.path().join("outside");
    std::fs::create_dir(fixture.path("dir")).unwrap();
    std::fs::write(fixture.path("dir/file"), "inside").unwrap();
    let fs = HostFs::new(fixture.recorder("run", u64::MAX)).unwrap();
    let dir = fs.lookup(CTX, FileId::ROOT, b"dir").unwrap().node;
    let file = fs.lookup(CTX, dir, b"file").unwrap().node;
    let handle = fs.open(CTX, file, OpenFlags::WRITE).unwrap().handle;
    std::fs::rename(fixture.path("dir"), &outside).unwrap();
    std::os::unix::fs::symlink(&outside, fixture.path("dir")).unwrap();

    assert!(fs.open(CTX, file, OpenFlags::READ).is_err());
    assert!(fs.lookup(CTX, dir, b"file").is_err());
    assert!(fs.create(CTX, dir, b"new", 0o644, OpenFlags::WRITE).is_err());
    assert!(fs.unlink(CTX, dir, b"file").is_err());
    assert_eq!(fs.write(CTX, file, handle, Position::End, b"x"), Err(Error::Stale));
    assert_eq!(std::fs::read(outside.join("file")).unwrap(), b"inside");
    assert_eq!(outside.read_dir().unwrap().count(), 1);
}

/// Gives a journal the boot id of another boot, as if the machine had gone down since.
fn reboot(home: &Path) {
    let mut journal = record::Journal::open(home).unwrap();
    journal.append(record::Entry::Boot("an earlier boot".into())).unwrap();
}

#[test]
fn after_a_power_cut_undo_is_exact_up_to_the_checkpoint_and_names_the_rest() {
    let fixture = Fixture::new(false);
    for name in ["early", "late"] {
        std::fs::write(fixture.path(name), "old\n").unwrap();
    }
    let run = fixture.recorder("run", u64::MAX);
    let fs = HostFs::new(run.clone()).unwrap();
    append(&fs, "early", b"new\n").unwrap();
    run.checkpoint().unwrap();
    append(&fs, "late", b"new\n").unwrap();
    let lost = run.lock().record().last(b"late").unwrap().found.as_ref().unwrap().stored().unwrap().blob;
    std::fs::write(fixture.temp.path().join(format!("run/blobs/{}", lost.0)), "").unwrap();
    drop((fs, run));
    reboot(&fixture.temp.path().join("run"));

    let undone = fixture.undo(&fixture.recorder("run", u64::MAX));
    assert_eq!(undone.changes.iter().map(|change| change.action.clone()).collect::<Vec<_>>(), [UndoAction::Reverted]);
    assert_eq!(std::fs::read(fixture.path("early")).unwrap(), b"old\n");
    assert_eq!(std::fs::read(fixture.path("late")).unwrap(), b"old\nnew\n", "a truncated copy is not restored");
    assert_eq!(undone.kept, [Path::new("late")]);
    assert!(undone.notes.iter().any(|note| note.path == Path::new("late") && note.text.contains("went down")));
}

#[test]
fn a_torn_entry_is_dropped_and_a_later_edit_of_an_open_file_is_kept() {
    let fixture = Fixture::new(false);
    std::fs::write(fixture.path("file"), "old\n").unwrap();
    let fs = HostFs::new(fixture.recorder("run", u64::MAX)).unwrap();
    let file = fs.lookup(CTX, FileId::ROOT, b"file").unwrap().node;
    let handle = fs.open(CTX, file, OpenFlags::WRITE).unwrap().handle;
    fs.write(CTX, file, handle, Position::End, b"agent\n").unwrap();
    drop(fs);
    let journal = std::fs::File::options().append(true).open(fixture.temp.path().join("run/journal")).unwrap();
    std::io::Write::write_all(&mut &journal, b"\x40\0\0\0torn").unwrap();
    journal.set_modified(std::time::SystemTime::now() - std::time::Duration::from_secs(5)).unwrap();
    std::fs::write(fixture.path("file"), "the owner's\n").unwrap();

    assert_eq!(fixture.undo(&fixture.recorder("run", u64::MAX)).kept, [Path::new("file")]);
    assert_eq!(std::fs::read(fixture.path("file")).unwrap(), b"the owner's\n");
}
