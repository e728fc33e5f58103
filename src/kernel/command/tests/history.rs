//! Golden encodings of the commands and records of version 12.

use bytes::Bytes;

use super::{NOW, assert_golden, hex, name, records};
use crate::command::{
    BranchWrite, Command, HistoryOp, JournalOp, NewSnapshot, Patch, PatchInode, PatchName, Piece, StagingId,
};
use crate::ids::{BlobId, BranchId, Ino, SnapshotId, StoreId};
use crate::model::{
    self, BlobSlice, Branch, BranchParent, BranchRole, Extent, HistoryHead, Hold, NameIndex, Pin, Schedule, Snapshot,
    SnapshotKind, SnapshotPoint, Usage, history_keys,
};
use crate::ports::metastore::Table;

const HOLD: Hold = Hold { host: [5; 16], branch: BranchId(6) };
const POINT: SnapshotPoint =
    SnapshotPoint { id: SnapshotId(1), top: Ino(2), usage: Usage { inodes: 3, allocated: 4, next_ino: Ino(5) } };

fn commands_v12() -> Vec<Command> {
    let (id, text, staging) = (SnapshotId(1), Bytes::from_static(b"text"), StagingId { started_secs: 7, nonce: 8 });
    let (path, kind) = (b"a/b".to_vec(), SnapshotKind::BeforeRestore);
    let new = NewSnapshot {
        dir: Ino(2),
        name: "s".into(),
        kind,
        path: path.clone(),
        created: NOW,
        expires: Some(NOW),
        hold: Some(HOLD),
    };
    let branch = |role, parent| {
        let mount_point = Some(b"/m".to_vec());
        HistoryOp::PutBranch(Branch {
            id: BranchId(6),
            name: "b".into(),
            role,
            parent,
            base: POINT,
            depth: 2,
            created: NOW,
            mount_point,
        })
    };
    let pieces = vec![BlobSlice { len: 1, blob: BlobId(2), blob_offset: 3, crc: 4 }];
    let extent = Extent { len: 1, blob: BlobId(2), blob_offset: 3 }.as_inherited();
    let inode = PatchInode {
        ino: Ino(3),
        is_new: true,
        attributes: model::decode("inode", &records()[0].1).unwrap(),
        target: Some(text.clone()),
        xattrs: Some(vec![(text.clone(), Bytes::new())]),
        content: Some(vec![(0, Piece::Extent(extent)), (9, Piece::Staged { offset: 1, len: 2 })]),
    };
    let entry = |ino| vec![PatchName { parent: Ino(2), name: text.clone(), ino: Ino(ino) }];
    let records = vec![(1, name("k"), Some(text.clone())), (9, name("l"), None)];
    let attempt = model::Attempt { job: 7, number: 2, state: model::AttemptState::Running };
    let ops = [
        HistoryOp::CreateSnapshot(new.clone()),
        HistoryOp::RemoveSnapshot { id, force: true },
        HistoryOp::SetHold { id, hold: HOLD, held: true },
        HistoryOp::Rehome { from: Ino(2), to: Ino(3) },
        HistoryOp::SetSchedule { dir: Ino(2), schedule: Some(Schedule { every_secs: 3, keep_secs: 4, path }) },
        HistoryOp::IndexNames { budget: 300 },
        HistoryOp::Prune { keys: vec![text.clone()] },
        branch(BranchRole::Working, BranchParent::Host),
        branch(BranchRole::MergeBase(BranchId(1)), BranchParent::Zone([9; 16])),
        branch(BranchRole::Removed, BranchParent::Branch(BranchId(1))),
        HistoryOp::WriteBranch(BranchWrite {
            id: BranchId(6),
            records,
            pieces: pieces.clone(),
            store: StoreId(1),
            next_ino: Ino(7),
            frees_space: true,
        }),
        HistoryOp::SweepBranch { id: BranchId(6), budget: 300 },
        HistoryOp::Patch(Patch {
            snapshot: Some(new),
            source: Some(id),
            staging: Some(Ino(4)),
            expect: vec![(Ino(5), NOW)],
            unlink: entry(5),
            inodes: vec![inode],
            link: entry(3),
            now: NOW,
            reason: "r".into(),
            completes: Some(attempt),
        }),
        HistoryOp::Stage { id: staging, number: 1, bytes: text.clone() },
        HistoryOp::RunStaged { id: staging, pieces },
        HistoryOp::DiscardStaged { id: staging },
        HistoryOp::SetAttempt(model::Attempt { state: model::AttemptState::Revoked, ..attempt }),
        HistoryOp::ForgetJobs { jobs: vec![7] },
    ];
    let author = model::Author { principal: "agent:a".into(), generation: 2 };
    let note = model::JournalEntry {
        time: NOW,
        author: Some(author.clone()),
        op: "open".into(),
        ino: Ino(3),
        replaced: Some(Ino(4)),
        path: b"/a".to_vec(),
        target: Some(b"/b".to_vec()),
        detail: "d".into(),
        zone: Some([9; 16]),
    };
    let journal = [
        JournalOp::Start { capacity: 300 },
        JournalOp::Stop,
        JournalOp::Written { ino: Ino(3), author: author.clone(), continues: true, now: NOW },
        JournalOp::Note(note),
        JournalOp::Copied { end: 5, keep: 6 },
    ];
    let authored = Command::Authored { command: Box::new(Command::DropBlob { blob: BlobId(1) }), author: Some(author) };
    ops.map(Command::from).into_iter().chain(journal.map(Command::from)).chain([authored]).collect()
}

#[test]
fn version_12_commands_match_their_golden_bytes() {
    assert_golden(12, include_str!("fixtures/commands-v12.hex"), &commands_v12());
}

#[test]
fn quota_commands_and_records_match_their_golden_bytes() {
    use crate::command::QuotaOp;
    use crate::model::{Amount, OrphanCharge, Quota, encode};

    let (dir, amount) = (Ino(2), |bytes| Amount { bytes, inodes: bytes + 1 });
    let ops = [
        QuotaOp::Set { dir, bytes: Some(3), inodes: None, base: amount(4) },
        QuotaOp::Remove { dir },
        QuotaOp::Count { dir, budget: 3 },
        QuotaOp::Exempt { ino: dir },
    ];
    assert_golden(14, "0e211100020103000405\n0e21110102\n0e2111020203\n0e21110302", &ops.map(Command::from));
    let quota = Quota { limit: amount(2), total: amount(4), base: amount(6), cursor: Some(Ino(8)) };
    assert_eq!(*encode(&quota).unwrap(), [1, 2, 3, 4, 5, 6, 7, 1, 8]);
    assert_eq!(*encode(&OrphanCharge { quotas: [dir][..].into(), base_bytes: 3 }).unwrap(), [1, 1, 2, 3]);
}

#[test]
fn the_command_that_keeps_versions_matches_its_golden_bytes() {
    assert_golden(15, "0f230507", &[JournalOp::KeepVersions { run: SnapshotId(7) }.into()]);
}

#[test]
fn a_schedule_with_a_retention_matches_its_golden_bytes() {
    let schedule = Schedule { every_secs: 3, keep_secs: 4, path: b"a".to_vec() };
    let retention = model::Retention { max_bytes: Some(5), keep_at_least: 6 };
    assert_eq!(Schedule::decode(&[1, 3, 4, 1, b'a', 1, 5, 6]), Ok((schedule.clone(), retention)));
    assert_eq!(Schedule::decode(&[1, 3, 4, 1, b'a']), Ok((schedule.clone(), model::Retention::default())));
    let op = HistoryOp::SetScheduleWithRetention { dir: Ino(2), schedule, retention };
    assert_golden(15, "0f21120203040161010506", &[op.into()]);
}

#[test]
fn only_an_author_around_a_fence_decodes() {
    let session = postcard::from_bytes(&[1, 1]).unwrap();
    let fenced = |command| Command::Fenced { session, command: Box::new(command) };
    let authored = |command| Command::Authored { command: Box::new(command), author: None };
    let plain = || Command::DropBlob { blob: BlobId(1) };
    let decodes = |command: Command| Command::decode(&command.encode().unwrap()).is_ok();
    assert!(decodes(authored(fenced(plain()))));
    assert!(!decodes(authored(authored(plain()))));
    assert!(!decodes(fenced(authored(plain()))));
    assert!(!decodes(authored(fenced(authored(plain())))));
    assert!(!decodes(authored(fenced(fenced(plain())))));
}

#[test]
fn version_12_records_match_their_golden_bytes() {
    let names = NameIndex::Building(Ino(4), 5);
    let head = HistoryHead {
        epoch: SnapshotId(1),
        first_new_ino: Ino(2),
        snapshots: 3,
        names,
        is_branch: true,
        has_journal: true,
    };
    let (kind, path) = (SnapshotKind::Internal, b"a/b".to_vec());
    let snapshot = Snapshot {
        point: POINT,
        name: "s".into(),
        kind,
        home: Ino(6),
        path,
        created: NOW,
        expires: None,
        holds: vec![HOLD],
    };
    let records = [
        ("head", hex(&model::encode(&head).unwrap())),
        ("snapshot", hex(&model::encode(&snapshot).unwrap())),
        ("pin", hex(&model::encode(&Pin { len: 1, count: 2, blob: BlobId(3), blob_offset: 4 }).unwrap())),
        ("saved-key", hex(&history_keys::saved(Table::Xattr, b"key", SnapshotId(1)))),
        ("change-key", hex(&history_keys::change(Table::Inode, b"key", SnapshotId(1)).unwrap())),
        ("overlay-key", hex(&history_keys::overlay(BranchId(1), Table::Extent, b"key"))),
        ("pin-key", hex(&history_keys::pin(BlobId(1), 2))),
        ("wrapped", hex(&history_keys::wrap(Some(b"value")))),
    ];
    let written: String = records.iter().map(|(what, bytes)| format!("{what} {bytes}\n")).collect();
    assert_eq!(include_str!("fixtures/records-v12.hex"), written, "current encoding:\n{written}\n");
}
