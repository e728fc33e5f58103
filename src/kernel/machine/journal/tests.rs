//! Tests of the change journal, through the file system.

use std::sync::Arc;

use crate::command::{Command, HistoryOp, JournalOp, NewKind, NewSnapshot, RenameMode};
use crate::error::{Error, Result};
use crate::fs::testing::{TestClock, TestContent, TestMetastore};
use crate::fs::{FsOptions, NexusFs};
use crate::ids::{FileId, Ino};
use crate::model::history_keys::{self, JOURNAL};
use crate::model::{Author, JournalState, SnapshotKind};
use crate::ports::direct_zone::DirectZone;
use crate::ports::zone::Zone;
use crate::query::history::{collect, read};
use crate::query::journal::{journal_entries, journal_state};
use crate::vfs::{FileSystem, OpenFlags, Position, RequestContext, SetAttr};

const CTX: &RequestContext = &RequestContext::ROOT;

struct Fixture {
    zone: Arc<DirectZone>,
    owner: NexusFs,
    agent: NexusFs,
}

impl Fixture {
    fn new(capacity: u64) -> Fixture {
        let format =
            Command::Format { id: [7; 16], hash_seed: 7, mode: 0o755, uid: 0, gid: 0, now: Default::default() };
        let (store, content) = (Arc::<TestMetastore>::default(), TestContent::new());
        let zone = Arc::new(DirectZone::open_or_format_as(store, content.clone(), TestClock::new(), &format).unwrap());
        let owner = NexusFs::with_zone(zone.clone(), content, FsOptions::default()).unwrap();
        mkdir(&owner, FileId::ROOT, "old").unwrap();
        assert_eq!(zone.propose(&JournalOp::Start { capacity }.into()).unwrap().count, 1);
        zone.propose(&HistoryOp::IndexNames { budget: 100 }.into()).unwrap();
        assert_eq!(zone.propose(&JournalOp::Start { capacity }.into()).unwrap().count, 0);
        Fixture { zone, agent: owner.new_mount_as(Author { principal: "a".into(), generation: 1 }), owner }
    }

    fn run(&self, op: JournalOp) {
        self.zone.propose(&op.into()).unwrap();
    }

    fn state(&self) -> JournalState {
        read(&*self.zone, journal_state).unwrap()
    }

    /// The entries, each as its number, author, operation and paths.
    fn lines(&self) -> Vec<String> {
        let entries = read(&*self.zone, |state| journal_entries(state, 0..u64::MAX, usize::MAX)).unwrap();
        let line = |(number, entry): (u64, crate::model::JournalEntry)| {
            let paths = [entry.path].into_iter().chain(entry.target).collect::<Vec<_>>().join(&b'>');
            let author = entry.author.map_or("-".into(), |author| author.principal);
            format!("{number} {author} {} {}", entry.op, String::from_utf8_lossy(&paths))
        };
        entries.into_iter().map(line).collect()
    }
}

fn mkdir(fs: &dyn FileSystem, dir: FileId, name: &str) -> Result<FileId> {
    fs.mknod(CTX, dir, name.as_bytes(), NewKind::Directory, 0o755).map(|attr| attr.node)
}

fn write_twice(fs: &dyn FileSystem, file: FileId) {
    let handle = fs.open(CTX, file, OpenFlags::WRITE).unwrap().handle;
    for at in [Position::At(0), Position::End] {
        fs.write(CTX, file, handle, at, b"x").unwrap();
    }
    fs.release(CTX, file, handle).unwrap();
}

#[test]
fn each_change_has_one_entry_with_its_author_and_path() {
    let fixture = Fixture::new(100);
    let (owner, agent): (&dyn FileSystem, &dyn FileSystem) = (&fixture.owner, &fixture.agent);
    let old = owner.lookup(CTX, FileId::ROOT, b"old").unwrap().node;
    let file = agent.mknod(CTX, old, b"f", NewKind::Regular, 0o644).unwrap().node;
    write_twice(agent, file);
    write_twice(agent, file);
    let layout = fixture.state().layout;
    owner.rename(CTX, (old, b"f"), (old, b"g"), RenameMode::Replace, false).unwrap();
    assert_eq!(fixture.state().layout, layout);
    owner.rename(CTX, (FileId::ROOT, b"old"), (FileId::ROOT, b"new"), RenameMode::Replace, false).unwrap();
    assert_ne!(fixture.state().layout, layout);
    assert_eq!(agent.unlink(CTX, old, b"f"), Err(Error::NotFound));
    agent.unlink(CTX, old, b"g").unwrap();
    let expected = [
        "0 a create /old/f",
        "1 a write /old/f",
        "2 a write /old/f",
        "3 - rename /old/f>/old/g",
        "4 - rename /old>/new",
        "5 a unlink /new/g",
    ];
    assert_eq!(fixture.lines(), expected);
}

#[test]
fn the_owners_writes_share_an_entry_but_not_across_a_snapshot() {
    let fixture = Fixture::new(100);
    let file = FileSystem::mknod(&fixture.owner, CTX, FileId::ROOT, b"f", NewKind::Regular, 0o644).unwrap().node;
    let now = fixture.zone.now();
    let write = Command::Range {
        ino: file.ino(),
        op: crate::command::RangeOp::ZeroRange,
        offset: 0,
        len: 1,
        kill_privileges: false,
        now,
    };
    let (name, kind) = ("s".into(), SnapshotKind::Manual);
    let snapshot =
        NewSnapshot { dir: Ino::ROOT, name, kind, path: Vec::new(), created: now, expires: None, hold: None };
    for command in [&write, &write, &HistoryOp::CreateSnapshot(snapshot).into(), &write, &write] {
        fixture.zone.propose(command).unwrap();
    }
    assert_eq!(fixture.lines(), ["0 - create /f", "1 - write /f", "2 - write /f"]);

    fixture.run(JournalOp::Copied { end: 3, keep: 1 });
    assert_eq!(fixture.lines(), ["2 - write /f"]);
    fixture.run(JournalOp::Copied { end: 3, keep: 0 });
    let keys = read(&*fixture.zone, |state| collect(state, history_keys::range(JOURNAL, &[]), 9, |_, _| Ok(())));
    assert_eq!(keys.unwrap().len(), 1, "only the state remains");
}

#[test]
fn a_handle_that_goes_on_after_a_snapshot_is_recorded_again() {
    let fixture = Fixture::new(100);
    let fs: &dyn FileSystem = &fixture.agent;
    let (attr, opened) = fs.create(CTX, FileId::ROOT, b"f", 0o644, OpenFlags::WRITE).unwrap();
    let write = || fs.write(CTX, attr.node, opened.handle, Position::End, b"x").unwrap();
    let (name, kind, created) = ("s".into(), SnapshotKind::Manual, fixture.zone.now());
    let snapshot = NewSnapshot { dir: Ino::ROOT, name, kind, path: Vec::new(), created, expires: None, hold: None };
    write();
    fixture.zone.propose(&HistoryOp::CreateSnapshot(snapshot).into()).unwrap();
    write();
    write();
    assert_eq!(fixture.lines(), ["0 a create /f", "1 a write /f", "2 a continue /f"]);
}

#[test]
fn a_full_journal_stops_authors_and_leaves_a_gap_for_the_owner() {
    let fixture = Fixture::new(1);
    mkdir(&fixture.agent, FileId::ROOT, "a").unwrap();
    assert_eq!(mkdir(&fixture.agent, FileId::ROOT, "b"), Err(Error::QuotaExceeded));
    for name in ["b", "c", "d"] {
        mkdir(&fixture.owner, FileId::ROOT, name).unwrap();
    }
    fixture.run(JournalOp::Copied { end: fixture.state().next, keep: 9 });
    mkdir(&fixture.agent, FileId::ROOT, "e").unwrap();
    assert_eq!(fixture.lines(), ["0 a mkdir /a", "1 - mkdir /b", "3 a mkdir /e"]);
}

#[test]
fn a_truncation_in_steps_has_one_entry_and_cuts_nothing_without_it() {
    let fixture = Fixture::new(5);
    let (owner, agent): (&dyn FileSystem, &dyn FileSystem) = (&fixture.owner, &fixture.agent);
    fixture.run(JournalOp::Stop);
    let file = owner.mknod(CTX, FileId::ROOT, b"f", NewKind::Regular, 0o644).unwrap().node;
    let pieces = || {
        [crate::model::BlobSlice { blob: crate::ids::BlobId(9), blob_offset: 0, len: 1, crc: 0 }].into_iter().collect()
    };
    let writes = (0..4100).map(|number| crate::command::FileRange { offset: 2 * number, pieces: pieces() }).collect();
    let (store, now) = (crate::ids::StoreId(0), fixture.zone.now());
    fixture.zone.propose(&Command::WriteMany { ino: file.ino(), writes, store, kill_privileges: false, now }).unwrap();
    let truncate = || agent.setattr(CTX, file, None, &SetAttr { size: Some(0), ..SetAttr::default() }).map(drop);

    fixture.run(JournalOp::Start { capacity: 1 });
    assert_eq!(truncate(), Err(Error::QuotaExceeded));
    assert_eq!(owner.getattr(CTX, file, None).unwrap().size(), 8199);
    fixture.run(JournalOp::Start { capacity: 5 });
    truncate().unwrap();
    assert_eq!(fixture.lines(), ["1 a truncate /f"]);
}

#[test]
fn the_time_while_a_journal_was_stopped_is_a_gap() {
    let fixture = Fixture::new(100);
    fixture.run(JournalOp::Stop);
    mkdir(&fixture.owner, FileId::ROOT, "a").unwrap();
    fixture.run(JournalOp::Start { capacity: 100 });
    mkdir(&fixture.owner, FileId::ROOT, "b").unwrap();
    assert_eq!(fixture.lines(), ["1 - mkdir /b"]);
}
