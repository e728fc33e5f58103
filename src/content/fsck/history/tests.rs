//! The checker finds each kind of damage to snapshots and branches, and none in healthy ones.

use std::cell::Cell;

use bytes::Bytes;
use nexus_kernel::command::{HistoryOp, NewKind, QuotaOp, StagingId};
use nexus_kernel::model::history_keys::{
    self, BRANCH, CHANGE, HEAD, NAME, OVERLAY, PIN, PIN_REF, QUOTA, SAVED, SCHEDULE, SNAPSHOT, SNAPSHOT_HOME,
    SNAPSHOT_NAME,
};
use nexus_kernel::model::{
    self, Amount, Branch, BranchParent, BranchRole, Extent, HistoryHead, Hold, Inode, Pin, Quota, Snapshot,
    SnapshotPoint, keys,
};
use nexus_kernel::ports::disk::Disk;
use nexus_kernel::ports::metastore::{Key, MetaRead, Visitor};
use nexus_kernel::query::history::{self, read};
use nexus_kernel::{BlobId, BranchId, Command, Ino, Result, Table};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::Severity;
use crate::fsck::check::tests::{Volume, make, volume};
use crate::fsck::holders::scan_prefix;
use crate::tests::rig::Rig;

const WORK: BranchId = BranchId(7);

/// A volume whose directory `dir` has a snapshot, a branch, a snapshot of that, and a branch of that.
pub(crate) struct History {
    pub volume: Volume,
    pub point: SnapshotPoint,
    pub branch: Rig,
    pub nested: Rig,
    /// A file that only the snapshot and the branches have.
    pub deleted: Ino,
    /// A file that the branch has created.
    pub added: Ino,
}

fn unlink(rig: &Rig, parent: Ino, name: &str) {
    rig.zone
        .propose(&Command::Unlink { parent, name: name.as_bytes().into(), keep: false, now: rig.zone.now() })
        .unwrap();
}

pub(crate) fn history() -> History {
    let volume = volume();
    let rig = &volume.rig;
    let deleted = make(rig, volume.dir, "deleted", NewKind::Regular);
    rig.write(deleted, 0, &[4; 3000]).unwrap();
    let point = rig.snapshot(volume.dir, "before");
    unlink(rig, volume.dir, "deleted");
    rig.zone.propose(&Command::Reap { inos: vec![deleted], budget: 100 }).unwrap();
    rig.write(volume.file, 100, &[5; 200]).unwrap();
    // Outside the snapshot's directory.
    rig.write(volume.other, 0, &[6; 10]).unwrap();
    let branch = rig.branch(WORK.0, "work", point);
    for (rig, dir) in [(rig, volume.dir), (&branch, Quota::WHOLE_BRANCH)] {
        let set = QuotaOp::Set { dir, bytes: None, inodes: Some(1000), base: Amount::default() };
        assert_eq!(rig.zone.propose(&set.into()).unwrap().count, 0);
    }
    let added = make(&branch, volume.sub, "added", NewKind::Regular);
    branch.write(added, 0, &[7; 2000]).unwrap();
    branch.write(volume.file, 0, &[8; 50]).unwrap();
    let inner = branch.snapshot(volume.dir, "inner");
    branch.write(added, 500, &[9; 100]).unwrap();
    let nested = rig.branch_of((&branch, BranchParent::Branch(WORK), 2), 8, "nested", inner);
    nested.write(added, 1000, &[10; 100]).unwrap();
    unlink(&nested, volume.sub, "again");
    History { volume, point, branch, nested, deleted, added }
}

impl History {
    pub(crate) fn set(&self, key: impl AsRef<[u8]>, value: Option<Bytes>) {
        self.volume.set(Table::Sys, Key::from(key.as_ref()), value);
    }

    /// The records of the `sys` table that start with `prefix`.
    pub(crate) fn records(&self, prefix: &[u8]) -> Vec<(Key, Bytes)> {
        let mut found = Vec::new();
        let mut add = |key: &[u8], value: &[u8]| {
            found.push((Key::from(key), Bytes::copy_from_slice(value)));
            Ok(())
        };
        self.volume.rig.zone.read(&mut |state| scan_prefix(state, prefix, &mut add)).unwrap();
        found
    }

    pub(crate) fn set_first(&self, prefix: &[u8], value: Option<&'static [u8]>) {
        self.set(&self.records(prefix)[0].0, value.map(Bytes::from_static));
    }

    fn change_first<T: Serialize + DeserializeOwned>(&self, prefix: &[u8], change: impl FnOnce(&mut T)) {
        let (key, value) = self.records(prefix).remove(0);
        let mut value = model::decode("record", &value).unwrap();
        change(&mut value);
        self.set(key, Some(model::encode(&value).unwrap()));
    }

    pub(crate) fn saved(&self, table: Table, key: &[u8]) -> Key {
        history_keys::saved(table, key, self.point.id)
    }

    fn change_added(&self, change: impl FnOnce(&mut Inode)) {
        let mut inode = self.branch.zone.inode(self.added).unwrap().unwrap();
        change(&mut inode);
        let record = history_keys::wrap(Some(&model::encode(&inode).unwrap()));
        self.set(history_keys::overlay(WORK, Table::Inode, &keys::ino(self.added)), Some(record));
    }

    /// Moves the content to another blob, and returns that.
    pub(crate) fn compact(&self) -> BlobId {
        let rig = &self.volume.rig;
        let filler = rig.create().unwrap();
        rig.write(filler, 0, &[0; 30_000]).unwrap();
        rig.unlink(filler).unwrap();
        rig.clock.advance_ms(1_000_000);
        while rig.reclaimer.collect_all().unwrap().more {}
        rig.collect().unwrap();
        let pin: Pin = model::decode("pin", &self.records(&[PIN])[0].1).unwrap();
        assert_ne!(pin.blob, self.volume.blob, "nothing was compacted");
        pin.blob
    }

    /// Empties the files of all blobs.
    pub(crate) fn lose_content(&self) {
        let rig = &self.volume.rig;
        rig.collect().unwrap();
        let blobs = rig.content_files().into_iter().filter(|path| path.extension().is_none());
        blobs.for_each(|path| rig.disk.open_in_place(&path).unwrap().set_len(0).unwrap());
    }

    /// The content of some files in the snapshot and in both branches.
    pub(crate) fn contents(&self) -> Vec<Vec<u8>> {
        let snapshot = self.volume.rig.at(self.point);
        let files = [
            (&snapshot, self.deleted),
            (&snapshot, self.volume.file),
            (&self.branch, self.deleted),
            (&self.branch, self.volume.file),
            (&self.branch, self.added),
            (&self.nested, self.added),
        ];
        files.iter().map(|(rig, ino)| rig.read(*ino).unwrap()).collect()
    }

    fn damage(&self, deep: bool) -> Vec<String> {
        let findings = self.volume.rig.findings(deep).into_iter();
        findings.filter(|finding| finding.severity == Severity::Damage).map(|finding| finding.text).collect()
    }
}

pub(crate) const GARBAGE: Option<&[u8]> = Some(&[1, 1, 200]);

pub(crate) type Damage = (&'static str, fn(&History));

/// Damage to records that follow from the others, each with its expected message.
pub(crate) const DERIVED_DAMAGES: &[Damage] = &[
    ("1 references too many", |h| h.change_first(&[PIN], |pin: &mut Pin| pin.count += 1)),
    ("references too few", |h| h.set_first(&[PIN], None)),
    ("a pin is unreadable", |h| h.set_first(&[PIN], GARBAGE)),
    ("1 references too many", |h| {
        let pin = Pin { len: 5, count: 1, blob: h.volume.blob, blob_offset: 15_050 };
        h.set(history_keys::pin(pin.blob, pin.blob_offset), Some(model::encode(&pin).unwrap()));
    }),
    ("has no back reference to it", |h| h.set_first(&history_keys::key(PIN_REF, &[h.compact().0]), None)),
    ("has a back reference to pins", |h| h.set(history_keys::key(PIN_REF, &[5, 6]), Some(Bytes::new()))),
    ("counts 2 snapshots", |h| h.change_first(&[HEAD], |head: &mut HistoryHead| head.snapshots = 2)),
    ("newer than the history head", |h| h.set([HEAD], None)),
    ("history head", |h| h.set_first(&[HEAD], GARBAGE)),
    ("branch \"work\": the history head is missing", |h| h.set(history_keys::overlay(WORK, Table::Sys, &[HEAD]), None)),
    ("snapshot \"before\": cannot be found by its name", |h| h.set_first(&[SNAPSHOT_NAME], None)),
    ("snapshot \"before\": is missing from .snapshots", |h| h.set_first(&[SNAPSHOT_HOME], None)),
    ("lists a snapshot that does not exist", |h| h.set(history_keys::snapshot_name(b"x"), Some(Bytes::new()))),
    ("branch \"work\": snapshot \"inner\": cannot be found", |h| {
        h.set_first(&history_keys::overlay(WORK, Table::Sys, &[SNAPSHOT_NAME]), None);
    }),
    ("branch \"work\": has no hold", |h| h.change_first(&[SNAPSHOT], |found: &mut Snapshot| found.holds.clear())),
    ("is missing from the changes", |h| h.set_first(&[CHANGE], None)),
    ("that was not saved", |h| {
        h.set(history_keys::change(Table::Inode, &keys::ino(Ino(900)), h.point.id).unwrap(), Some(Bytes::new()));
    }),
    ("the name index lacks \"again\"", |h| {
        h.set_first(&history_keys::key(NAME, &[h.volume.file.0, h.volume.sub.0]), None)
    }),
    ("the name index has a name", |h| h.set(history_keys::key(NAME, &[3, 4, 5]), Some("x".into()))),
    ("schedule", |h| h.set(history_keys::key(SCHEDULE, &[1]), GARBAGE.map(Bytes::from_static))),
    ("has files, but no record", |h| h.set(history_keys::key(OVERLAY, &[99, 1]), Some(Bytes::new()))),
    ("is unreadable or stale", |h| h.set([QUOTA, 1], Some(Bytes::new()))),
    ("is unreadable or stale", |h| h.set(Quota::key(h.volume.dir), GARBAGE.map(Bytes::from_static))),
    ("the list of quotas is wrong", |h| h.set([QUOTA], None)),
    ("counts 1 bytes in", |h| h.change_first(&Quota::key(h.volume.dir), |quota: &mut Quota| quota.total.bytes = 1)),
    ("branch \"work\": the quota counts 0 bytes", |h| {
        let quota = Quota { limit: Amount::UNLIMITED, total: Amount::default(), base: Amount::default(), cursor: None };
        let record = history_keys::wrap(Some(&model::encode(&quota).unwrap()));
        h.set(history_keys::overlay(WORK, Table::Sys, &Quota::key(Quota::WHOLE_BRANCH)), Some(record));
    }),
    ("its depth is wrong", |h| h.change_first(&[BRANCH], |branch: &mut Branch| branch.depth = 5)),
];

/// Damage to what the snapshots and branches show.
pub(crate) const TREE_DAMAGES: &[Damage] = &[
    ("snapshot \"before\": \"deleted\" in directory", |h| h.set(h.saved(Table::Inode, &keys::ino(h.deleted)), None)),
    ("snapshot \"before\": directory 2: counts 2 entries", |h| h.set_first(&[SAVED, Table::Dentry as u8], None)),
    ("snapshot \"before\": inode", |h| h.set(h.saved(Table::Extent, &keys::extent(h.deleted, 0)), None)),
    ("snapshot \"before\"", |h| h.set_first(&h.saved(Table::Extent, &keys::extent(h.deleted, 0)), GARBAGE)),
    ("the record of a snapshot is unreadable", |h| h.set_first(&[SNAPSHOT], GARBAGE)),
    ("branch \"work\": the snapshot that it started from does not exist", |h| h.set_first(&[SNAPSHOT], None)),
    ("the record of a branch is unreadable", |h| h.set_first(&[BRANCH], GARBAGE)),
    ("branch \"nested\": the branch that it was made from does not exist", |h| h.set_first(&[BRANCH], None)),
    ("has 1 names instead of 2", |h| h.change_added(|inode| inode.nlink = 2)),
    ("its extents have 2000", |h| h.change_added(|inode| inode.allocated = 1)),
    ("branch \"work\": \"added\" in directory", |h| {
        h.set(history_keys::overlay(WORK, Table::Inode, &keys::ino(h.added)), None)
    }),
    ("branch \"work\"", |h| h.set_first(&history_keys::overlay(WORK, Table::Extent, &keys::ino(h.added)), GARBAGE)),
    ("blob 0000000000000309 has no record", |h| {
        let extent = Extent { len: 500, blob: BlobId(0x309), blob_offset: 0 }.as_inherited();
        let record = history_keys::wrap(Some(&model::encode(&extent).unwrap()));
        h.set(history_keys::overlay(WORK, Table::Extent, &keys::extent(h.added, 0)), Some(record));
    }),
    ("affects branch \"nested\", branch \"work\", snapshot \"before\"", History::lose_content),
];

#[test]
fn healthy_snapshots_and_branches_have_no_findings() {
    let history = history();
    let rig = &history.volume.rig;
    assert_eq!(rig.findings(true), []);
    rig.prune();
    history.branch.prune();
    assert_eq!(rig.findings(true), []);
    history.compact();
    assert_eq!(rig.findings(true), []);
}

#[test]
fn what_maintenance_has_yet_to_remove_is_not_damage() {
    let history = history();
    let rig = &history.volume.rig;
    let hold = Hold { host: rig.zone.info().id, branch: BranchId(99) };
    rig.propose(HistoryOp::SetHold { id: history.point.id, hold, held: true });
    rig.propose(HistoryOp::Stage { id: StagingId { started_secs: 1, nonce: 2 }, number: 0, bytes: "part".into() });
    for branch in read(&*rig.zone, history::all_branches).unwrap().into_iter().rev() {
        rig.propose(HistoryOp::PutBranch(Branch { role: BranchRole::Removed, ..branch.clone() }));
        rig.propose(HistoryOp::SweepBranch { id: branch.id, budget: 3 });
        assert_eq!(rig.findings(true), []);
    }
    rig.propose(HistoryOp::RemoveSnapshot { id: history.point.id, force: true });
    assert_eq!(rig.findings(true), []);
}

#[test]
fn every_damage_to_snapshots_and_branches_is_found() {
    for (number, (expected, damage)) in DERIVED_DAMAGES.iter().chain(TREE_DAMAGES).enumerate() {
        let history = history();
        damage(&history);
        let found = history.damage(false);
        assert!(found.iter().any(|text| text.contains(expected)), "damage {number}: {expected:?} is not in {found:#?}");
    }
}

#[test]
fn a_deep_check_names_the_snapshot_whose_content_is_corrupt() {
    let rig = Rig::new();
    let file = rig.create().unwrap();
    rig.write(file, 0, &[1; 10_000]).unwrap();
    rig.snapshot(Ino::ROOT, "only");
    rig.unlink(file).unwrap();
    rig.collect().unwrap();
    let blob = rig.content_files().into_iter().find(|path| path.extension().is_none()).unwrap();
    rig.disk.open_in_place(&blob).unwrap().write_at(&[2], 5000).unwrap();
    assert_eq!(rig.findings(false), []);
    let findings = rig.findings(true);
    assert!(findings.iter().any(|finding| finding.text.ends_with("affects snapshot \"only\"")), "{findings:?}");
}

#[test]
fn the_check_does_not_list_a_directory_once_per_snapshot() {
    let count = if std::env::var_os("NEXUS_TEST_FULL").is_some() { 10_000 } else { 100 };
    let rig = Rig::new();
    for number in 0..count {
        rig.create().unwrap();
        rig.snapshot(Ino::ROOT, &number.to_string());
    }
    let mut reads = 0;
    let mut counted = |live: &dyn MetaRead| {
        let state = Counted(live, Cell::new(0));
        super::inspect(&state, &mut |problem| panic!("{}", problem.text))?;
        reads = state.1.get();
        Ok(())
    };
    rig.zone.read(&mut counted).unwrap();
    assert!(reads < 80 * count, "{reads} records were read");
}

/// A state that counts the records that are read.
struct Counted<'a>(&'a dyn MetaRead, Cell<u64>);

impl MetaRead for Counted<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        self.1.set(self.1.get() + 1);
        self.0.get(table, key)
    }

    fn scan(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.0.scan(table, start, end, &mut |key, value| {
            self.1.set(self.1.get() + 1);
            visit(key, value)
        })
    }

    fn scan_back(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.0.scan_back(table, start, end, visit)
    }
}
