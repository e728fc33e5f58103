//! Tests of snapshots, branches and patches in a replicated zone.

use nexus_kernel::command::{COMMAND_VERSION, HistoryOp, NewSnapshot, Patch, PatchName, Relocation};
use nexus_kernel::fs::SnapshotZone;
use nexus_kernel::model::{
    self, Branch, BranchParent, BranchRole, Extent, MountTarget, SnapshotKind, SnapshotPoint, keys,
};
use nexus_kernel::query::history::{read, snapshot_named};
use nexus_kernel::{BranchId, Name, Table, machine};

use super::delegation::{acquire, three};
use super::*;
use crate::{BranchCache, BranchZone};

fn snapshot(zone: &RaftZone, dir: Ino, name: &str) -> Result<SnapshotPoint> {
    let (kind, created) = (SnapshotKind::Manual, zone.now());
    let new = NewSnapshot { dir, name: name.into(), kind, path: Vec::new(), created, expires: None, hold: None };
    zone.propose(&HistoryOp::CreateSnapshot(new).into())?;
    Ok(read(zone, |state| snapshot_named(state, name.as_bytes()))?.unwrap().point)
}

fn piece(blob: u64) -> BlobSlice {
    BlobSlice { len: 5, blob: BlobId(blob), blob_offset: 0, crc: 1 }
}

fn write(zone: &RaftZone, ino: Ino, blob: u64) {
    let (pieces, store) = ([piece(blob)].into_iter().collect(), StoreId(0));
    zone.propose(&Command::Write { ino, offset: 0, pieces, store, kill_privileges: false, now: zone.now() }).unwrap();
}

fn removal(parent: Ino, name: &'static str, ino: Ino) -> Command {
    HistoryOp::Patch(Patch { unlink: vec![PatchName { parent, name: name.into(), ino }], ..Patch::default() }).into()
}

#[test]
fn a_snapshot_includes_delegated_changes_and_buffered_writes() {
    let cluster = Cluster::new();
    let [a, b, c] = three(&cluster).map(Arc::new);
    let ino = create(&c, "buffered").unwrap();
    acquire(&b, "b");
    create(&b, "last").unwrap();
    let (pieces, store, pin) = ([piece(1)].into_iter().collect(), StoreId(0), Box::new(()));
    let buffered = FileWrite { ino, handle: 1, offset: 0, pieces, store, kill_privileges: false, now: c.now(), pin };
    c.write_behind().unwrap().write(buffered).unwrap();
    let taken = SnapshotZone::open(c.clone(), snapshot(&c, Ino::ROOT, "first").unwrap()).unwrap();
    assert!(taken.lookup(Ino::ROOT, Name::new(b"last").unwrap()).unwrap().is_some());
    assert_eq!(taken.inode(ino).unwrap().unwrap().size, 5);
    await_convergence(&[&a, &b, &c]);
    [a, b, c].iter().for_each(|zone| zone.close().unwrap());
}

/// The holder's speculative overwrite pins the old bytes where they were before another member moved them.
#[test]
fn a_snapshot_follows_a_relocation_that_overtakes_a_speculative_write() {
    let cluster = Cluster::new();
    let [a, b, c] = three(&cluster).map(Arc::new);
    let files: Vec<_> = (1..=20).map(|blob| (create(&b, &format!("file {blob}")).unwrap(), blob)).collect();
    files.iter().for_each(|(ino, blob)| write(&b, *ino, *blob));
    let taken = SnapshotZone::open(b.clone(), snapshot(&b, Ino::ROOT, "first").unwrap()).unwrap();
    for (ino, blob) in files {
        acquire(&b, &format!("round {blob}"));
        write(&b, ino, 100 + blob);
        let moves = vec![Relocation { ino, offset: 0, from_offset: 0, to: piece(200 + blob) }];
        a.propose(&Command::Relocate { from: BlobId(blob), store: StoreId(0), moves }).unwrap();
        // A read barrier would not do: the holder skips it.
        let is_moved = || b.replica().state().fetch(Table::Blob, &keys::blob(BlobId(200 + blob))).unwrap().is_some();
        wait_until("the relocation is applied", Duration::from_secs(20), || Ok(is_moved())).unwrap();
        let located = read(&taken, |state| state.locate(machine::extents(state, ino, 0, 5, 1)?[0].1)).unwrap();
        assert_eq!(located[..], [Extent { len: 5, blob: BlobId(200 + blob), blob_offset: 0 }]);
    }
    await_convergence(&[&a, &b, &c]);
    [a, b, c].iter().for_each(|zone| zone.close().unwrap());
}

#[test]
fn a_raft_snapshot_carries_the_history() {
    let cluster = Cluster::new();
    let a = cluster.found(1);
    let value = Some(model::encode(&COMMAND_VERSION).unwrap().to_vec());
    a.propose(&Command::SetSys { key: version_key(MemberId(1)), value }).unwrap();
    let ino = create(&a, "file").unwrap();
    write(&a, ino, 1);
    let point = snapshot(&a, Ino::ROOT, "first").unwrap();
    a.propose(&removal(Ino::ROOT, "file", ino)).unwrap();
    a.propose(&Command::Reap { inos: vec![ino], budget: 10 }).unwrap();
    for n in 0..400 {
        create(&a, &format!("later {n}")).unwrap();
    }
    let late = Arc::new(cluster.join(&a, 2));
    assert!(a.group().status().purged.is_some(), "the log was purged");
    await_convergence(&[&a, &late]);
    assert_eq!(late.inode(ino), Ok(None));
    assert_eq!(SnapshotZone::open(late.clone(), point).unwrap().inode(ino).unwrap().unwrap().size, 5);
    [&a, &*late].iter().for_each(|zone| zone.close().unwrap());
}

#[test]
fn a_branch_uses_no_inode_number_that_was_reserved_before_its_snapshot() {
    let cluster = Cluster::new();
    let [a, b, c] = three(&cluster).map(Arc::new);
    create(&b, "reserves a block").unwrap();
    let base = snapshot(&b, Ino::ROOT, "base").unwrap();
    let (id, role, parent) = (BranchId(1), BranchRole::Working, BranchParent::Zone(b.info().id));
    let record = Branch { id, name: "try".into(), role, parent, base, depth: 1, created: b.now(), mount_point: None };
    let branch =
        BranchZone::open(&record, a.clone(), (b.clone(), parent), Arc::new(BranchCache::new(1 << 20))).unwrap();
    assert!(branch.allocate_ino().unwrap() >= base.usage.next_ino);
    [a, b, c].iter().for_each(|zone| zone.close().unwrap());
}

#[test]
fn the_old_copy_of_a_shared_directory_takes_no_snapshot_or_patch() {
    let cluster = Cluster::new();
    let [a, b, c] = three(&cluster);
    let shared = create_in(&a, Ino::ROOT, "shared", NewKind::Directory).unwrap();
    let below = create_in(&a, shared, "below", NewKind::Directory).unwrap();
    let (inside, outside) = (create_in(&a, below, "file", NewKind::Regular).unwrap(), create(&a, "file").unwrap());
    let target =
        model::encode(&MountTarget { zone: [7; 16], name: "z".into(), addresses: Vec::new() }).unwrap().to_vec();
    let name = SmallBytes::from(b"shared");
    a.propose(&Command::MountZone { parent: Ino::ROOT, name, replace: true, target, now: a.now() }).unwrap();
    assert_eq!(snapshot(&b, below, "late"), Err(Error::Remote));
    assert_eq!(b.propose(&removal(below, "file", inside)), Err(Error::Conflict));
    b.propose(&removal(Ino::ROOT, "file", outside)).unwrap();
    await_convergence(&[&a, &b, &c]);
    [a, b, c].iter().for_each(|zone| zone.close().unwrap());
}
