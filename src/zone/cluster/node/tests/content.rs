//! Tests of reading content across members and zones.

use nexus_kernel::model::BlobSlice;
use nexus_kernel::ports::content::{ContentSync, SecurityDomain, Staged, WriteHint};
use nexus_kernel::ports::disk::DiskSpace;
use nexus_kernel::{BlobId, ContentStore, StoreId};

use super::*;
use crate::cluster::integrity::{damage, free_dead_replicas, released_replicas};
use crate::cluster::replication::{Part, Ranges, SharedContent};

const WRITER_SHORT_OF_SPACE: u32 = 99;

/// A store that holds all blobs of one writer, filled with one byte. If the flag is set, they fail their checksums.
struct FilledStore(u32, u8, bool);

impl ContentSync for FilledStore {
    fn sync(&self) -> Result<()> {
        Ok(())
    }

    fn verify(&self, _piece: &BlobSlice) -> Result<bool> {
        Ok(true)
    }
}

impl ContentStore for FilledStore {
    fn write(&self, hint: WriteHint, _data: &[u8]) -> Result<Staged> {
        let store = Some(hint.store).filter(|store| self.has_store(*store)).ok_or(Error::NoStore)?;
        Ok(Staged { pieces: Default::default(), store, pin: Box::new(()) })
    }

    fn read(&self, blob: BlobId, _offset: u64, buf: &mut [u8]) -> Result<()> {
        if blob.origin().0 != self.0 {
            return Err(Error::NotFound);
        }
        buf.fill(self.1);
        Ok(())
    }

    fn read_verified(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()> {
        self.read(blob, offset, buf)?;
        if self.2 { Err(Error::Corrupt("damaged".into())) } else { Ok(()) }
    }

    fn closed(&self, _ino: Ino) {}

    fn note_fragmented(&self, _ino: Ino, _range: std::ops::Range<u64>) {}

    fn check_space(&self, _len: u64) -> Result<()> {
        Ok(())
    }

    fn space(&self) -> Result<DiskSpace> {
        let available = if self.0 == WRITER_SHORT_OF_SPACE { 1 } else { 100 };
        Ok(DiskSpace { total: 100, available, ..DiskSpace::default() })
    }
}

/// Creates a file that refers to 100 bytes of a blob, without replicating them.
fn refer(joined: &JoinedZone, blob: BlobId) {
    joined.set_replicas(1).unwrap();
    let zone = &**joined.zone();
    create(zone, "file").unwrap();
    let (_, dentry) = zone.lookup(Ino::ROOT, Name::new(b"file").unwrap()).unwrap().unwrap();
    let piece = BlobSlice { len: 100, blob, blob_offset: 0, crc: 0 };
    let (ino, store, now) = (dentry.ino, StoreId(0), zone.now());
    let pieces = [piece].into_iter().collect();
    zone.propose(&Command::Write { ino, offset: 0, pieces, store, kill_privileges: false, now }).unwrap();
}

#[test]
fn content_damaged_at_its_writer_is_read_from_a_copy() {
    let content = |writer| -> Arc<dyn ContentStore> { Arc::new(FilledStore(writer, 7, writer == 1)) };
    let machines = [1, 2, 3].map(|writer| Machine { content: content(writer), ..Machine::new(writer) });
    let nodes: Vec<_> = machines.iter().map(Machine::started).collect();
    let blob = BlobId::new(1, 9);
    let a = nodes[0].create_zone("project", ROOT).unwrap();
    refer(&a, blob);
    let [b, _] = [1, 2].map(|n: usize| nodes[n].join(&nodes[0].invite(&a, Duration::from_secs(60)).unwrap()).unwrap());
    let part = Part { blob, offset: 0, bytes: vec![9; 100].into() };
    nodes[1].replica_store.put(b.index(), &[part], &[blob]).unwrap();
    for (node, writer) in [(0, 1), (2, 3)] {
        let shared = SharedContent::new(content(writer), writer);
        shared.connect(&nodes[node]);
        let mut bytes = [0; 100];
        shared.read_verified(blob, 0, &mut bytes).unwrap();
        assert_eq!(bytes, [9; 100]);
    }
    nodes.iter().for_each(|node| node.close().unwrap());
}

/// Starts `N` members of one zone, each with its own content. The first one creates the zone.
fn members<const N: usize>() -> ([Machine; N], [Arc<ZoneNode>; N], [Arc<JoinedZone>; N]) {
    let machine = |writer| Machine { content: Arc::new(FilledStore(writer, 7, false)), ..Machine::new(writer) };
    let machines = std::array::from_fn(|n| machine(n as u32 + 1));
    let nodes = machines.each_ref().map(Machine::started);
    let first = nodes[0].create_zone("project", ROOT).unwrap();
    let join = |n: usize| nodes[n].join(&nodes[0].invite(&first, Duration::from_secs(60)).unwrap()).unwrap();
    let joined = std::array::from_fn(|n| if n == 0 { first.clone() } else { join(n) });
    (machines, nodes, joined)
}

#[test]
fn partial_copies_are_combined() {
    let (machines, nodes, joined) = members::<4>();
    let blob = BlobId::new(4, 9);
    refer(&joined[3], blob);
    nodes[3].close().unwrap();
    for (n, (offset, len)) in [(0, 30), (30, 30), (50, 50)].into_iter().enumerate() {
        assert!(has(&**joined[n].zone(), "file"));
        let part = Part { blob, offset, bytes: (offset as u8..).take(len).collect() };
        nodes[n].replica_store.put(joined[n].index(), &[part], &[blob]).unwrap();
    }
    let shared = SharedContent::new(machines[0].content.clone(), 1);
    shared.connect(&nodes[0]);
    let mut bytes = [0; 100];
    shared.read(blob, 0, &mut bytes).unwrap();
    assert_eq!(bytes, std::array::from_fn(|at| at as u8));
    nodes[..3].iter().for_each(|node| node.close().unwrap());
}

#[test]
fn a_member_with_the_last_copy_cannot_leave() {
    let (_machines, nodes, joined) = members::<4>();
    let blob = BlobId::new(4, 9);
    refer(&joined[3], blob);
    nodes[3].close().unwrap();
    assert!(has(&**joined[1].zone(), "file"));
    nodes[1]
        .replica_store
        .put(joined[1].index(), &[Part { blob, offset: 0, bytes: vec![7; 100].into() }], &[blob])
        .unwrap();
    let refused = nodes[1].leave(&joined[1], LastCopies::Keep).unwrap_err().to_string();
    assert!(refused.contains("last copy of data written by node 4"), "{refused}");
    nodes[..3].iter().for_each(|node| node.close().unwrap());
}

#[test]
fn a_member_keeps_its_content_if_it_was_let_go_without_an_adoption() {
    // These nodes adopt nothing.
    let (_machines, nodes, joined) = members::<3>();
    refer(&joined[2], BlobId::new(3, 9));
    let refused = nodes[2].leave(&joined[2], LastCopies::Keep).unwrap_err().to_string();
    assert!(refused.contains("was removed, and may have the last copy"), "{refused}");
    assert_eq!(nodes[2].zones().len(), 1);
    nodes.iter().for_each(|node| node.close().unwrap());
}

#[test]
fn the_content_of_a_short_lived_member_is_reported_until_it_is_adopted() {
    let (_machines, nodes, joined) = members::<3>();
    joined[0].set_replicas(1).unwrap();
    let machine = Machine { content: Arc::new(FilledStore(4, 7, false)), ..Machine::new(4) };
    let (visitor, invite) = (machine.started(), nodes[0].invite(&joined[0], Duration::from_secs(60)).unwrap());
    // The repair passes that follow the start would find the content by chance.
    std::thread::sleep(Duration::from_secs(5));
    let visit = visitor.join(&invite).unwrap();
    refer(&visit, BlobId::new(4, 9));
    nodes[0].remove_member(&joined[0], visit.member()).unwrap();
    for member in &joined {
        wait_until("the content is reported", TIMEOUT, || Ok(member.report().unwrap().lacking_bytes == 100)).unwrap();
    }
    nodes.iter().chain([&visitor]).for_each(|node| node.close().unwrap());
}

#[test]
fn a_forged_extent_does_not_expose_ungranted_blobs() {
    let (machines, nodes, joined) = members::<2>();
    let blob = BlobId::new(1, 9);
    refer(&joined[1], blob);
    assert!(has(&**joined[0].zone(), "file"));
    let shared = SharedContent::new(machines[1].content.clone(), 2);
    shared.connect(&nodes[1]);
    assert!(shared.read(blob, 0, &mut [0; 100]).is_err());
    assert!(!joined[0].zone().is_granted(blob, 0, 100), "GC must not copy it either");
    nodes.iter().for_each(|node| node.close().unwrap());
}

#[test]
fn ungranted_bytes_next_to_granted_ones_are_never_read_as_zeros() {
    let (machines, nodes, joined) = members::<2>();
    let blob = BlobId::new(1, 9);
    refer(&joined[1], blob);
    assert!(has(&**joined[0].zone(), "file"));
    joined[0].grants().add(&[(blob, Ranges::of(0..40))].into()).unwrap();
    let shared = SharedContent::new(machines[1].content.clone(), 2);
    shared.connect(&nodes[1]);
    let mut granted = [0; 40];
    shared.read(blob, 0, &mut granted).unwrap();
    assert_eq!(granted, [7; 40]);
    assert!(shared.read(blob, 30, &mut [0; 20]).is_err(), "the cached chunk has a gap there");
    // A release does not know of gaps, and asks for whole chunks.
    let members = joined[1].zone().group().status().membership.members;
    let client = joined[1].links().client(joined[0].member(), &members[&joined[0].member()]).unwrap();
    let range = crate::cluster::rpc::BlobRange { blob, offset: 0, len: 100, at_hand: false };
    assert!(joined[1].block_on(client.fetch_range(range, false, TIMEOUT)).is_err());
    let padded = joined[1].block_on(client.fetch_range(range, true, TIMEOUT)).unwrap();
    assert_eq!((&padded.bytes[39..41], padded.gaps), (&[7, 0][..], Ranges::of(40..100)));
    nodes.iter().for_each(|node| node.close().unwrap());
}

#[test]
fn zeros_that_a_release_put_in_a_replica_are_not_served_and_are_replaced() {
    let (machines, nodes, joined) = members::<2>();
    let blob = BlobId::new(1, 9);
    refer(&joined[0], blob);
    assert!(has(&**joined[1].zone(), "file"));
    let (replicas, index) = (&nodes[1].replica_store, joined[1].index());
    replicas.put(index, &[Part { blob, offset: 0, bytes: vec![0; 100].into() }], &[blob]).unwrap();
    let marker = nodes[1].zone_dirs.of(index).join(zone_dirs::REPLICAS_CHECKED);
    std::fs::remove_file(&marker).unwrap();
    released_replicas::distrust_zeros(&joined[1]);
    let shared = SharedContent::new(machines[1].content.clone(), 2);
    shared.connect(&nodes[1]);
    let mut bytes = [0; 100];
    shared.read(blob, 0, &mut bytes).unwrap();
    assert_eq!(bytes, [7; 100]);
    wait_until("the replicas are checked", TIMEOUT, || Ok(marker.exists())).unwrap();
    assert!(replicas.read_for(index, blob, 0, &mut bytes).unwrap());
    assert_eq!(bytes, [7; 100]);
    nodes.iter().for_each(|node| node.close().unwrap());
}

#[test]
fn zeros_that_no_writer_can_confirm_are_kept_and_served_only_once_accepted() {
    // Writer 1 does not serve the range, and writer 5 is no member.
    for writer in [1, 5] {
        let (_machines, nodes, joined) = members::<2>();
        let blob = BlobId::new(writer, 9);
        refer(&joined[1], blob);
        let (replicas, index) = (&nodes[1].replica_store, joined[1].index());
        replicas.put(index, &[Part { blob, offset: 0, bytes: vec![0; 100].into() }], &[blob]).unwrap();
        std::fs::remove_file(nodes[1].zone_dirs.of(index).join(zone_dirs::REPLICAS_CHECKED)).unwrap();
        wait_until("the zeros are reported", TIMEOUT, || Ok(damage(&joined[1]).unconfirmed_bytes == 100)).unwrap();
        // A pin may fetch the same zeros again.
        replicas.put(index, &[Part { blob, offset: 0, bytes: vec![0; 100].into() }], &[blob]).unwrap();
        assert!(!replicas.read_for(index, blob, 0, &mut [1; 100]).unwrap());
        let refused = nodes[1].leave(&joined[1], LastCopies::Keep).unwrap_err().to_string();
        assert!(refused.contains("has not confirmed"), "{refused}");
        released_replicas::accept_unconfirmed(&joined[1]);
        assert!(replicas.read_for(index, blob, 0, &mut [1; 100]).unwrap());
        nodes.iter().for_each(|node| node.close().unwrap());
    }
}

#[test]
fn a_file_placed_in_a_store_of_another_member_can_be_written() {
    let content = SharedContent::new(Arc::new(FilledStore(1, 7, false)), 1);
    let hint = |audience| WriteHint { ino: Ino(2), offset: 0, size: 0, store: StoreId(3), audience };
    assert_eq!(content.write(hint(SecurityDomain::Zone([1; 16])), b"x").map(|staged| staged.store), Ok(StoreId(0)));
    assert_eq!(content.write(hint(SecurityDomain::Private), b"x").map(|staged| staged.store), Err(Error::NoStore));
}

#[test]
fn a_blob_dropped_by_one_zone_is_fetched_through_another() {
    let machines =
        [1, 2, 3].map(|writer| Machine { content: Arc::new(FilledStore(writer, 7, false)), ..Machine::new(writer) });
    let nodes: Vec<_> = machines.iter().map(Machine::started).collect();
    let blob = BlobId::new(1, 9);
    let mut zones = Vec::new();
    for name in ["outer", "inner"] {
        let a = nodes[0].create_zone(name, ROOT).unwrap();
        refer(&a, blob);
        let others =
            [1, 2].map(|n: usize| nodes[n].join(&nodes[0].invite(&a, Duration::from_secs(60)).unwrap()).unwrap());
        zones.push((a, others));
    }
    // One member does not learn that the outer zone has dropped the blob.
    let (a, others) = &zones[0];
    nodes[1].handle.block_on(others[0].zone().group().shut_down());
    let name = SmallBytes::from(b"file");
    a.zone().propose(&Command::Unlink { parent: Ino::ROOT, name, keep: false, now: a.zone().now() }).unwrap();
    a.zone().propose(&Command::SealBlob { blob, len: 100 }).unwrap();
    a.zone().propose(&Command::DropBlob { blob }).unwrap();
    let shared = SharedContent::new(machines[1].content.clone(), 2);
    shared.connect(&nodes[1]);
    let mut bytes = [0; 100];
    shared.read(blob, 0, &mut bytes).unwrap();
    assert_eq!(bytes, [7; 100]);
    nodes.iter().for_each(|node| node.close().unwrap());
}

#[test]
fn a_member_that_has_dropped_a_copy_in_flight_asks_for_a_census() {
    let (_machines, [first], [writer]) = members::<1>();
    let content = Arc::new(FilledStore(WRITER_SHORT_OF_SPACE, 7, false));
    let machine = Machine { content, ..Machine::new(WRITER_SHORT_OF_SPACE) };
    let second = machine.started();
    let small = second.join(&first.invite(&writer, Duration::from_secs(60)).unwrap()).unwrap();
    let blob = BlobId::new(1, 9);
    let part = Part { blob, offset: 0, bytes: vec![7; 256 << 10].into() };
    second.replica_store.put(small.index(), &[part], &[blob]).unwrap();
    create(&**writer.zone(), "other").unwrap();
    wait_until("the copy is dropped", TIMEOUT, || {
        Ok(second.replica_store.ranges(small.index(), blob).unwrap().is_empty())
    })
    .unwrap();

    let before = small.integrity.inventory_version(&small);
    refer(&writer, blob);
    wait_until("a census is due", TIMEOUT, || Ok(small.integrity.inventory_version(&small) != before)).unwrap();
    first.close().unwrap();
    second.close().unwrap();
}

#[test]
fn the_copy_of_a_blob_that_lived_between_two_passes_is_freed() {
    let (_machines, nodes, [writer, holder]) = members::<2>();
    let dropped = BlobId::new(1, 9);
    let in_flight = BlobId::new(1, 10);
    let replicas = holder.replica_store();
    for blob in [dropped, in_flight] {
        replicas.put(holder.index(), &[Part { blob, offset: 0, bytes: vec![7; 100].into() }], &[blob]).unwrap();
    }
    refer(&writer, dropped);
    let zone = holder.zone();
    let name = SmallBytes::from(b"file");
    zone.propose(&Command::Unlink { parent: Ino::ROOT, name, keep: false, now: zone.now() }).unwrap();
    zone.propose(&Command::SealBlob { blob: dropped, len: 100 }).unwrap();
    zone.propose(&Command::DropBlob { blob: dropped }).unwrap();

    free_dead_replicas(&holder).unwrap();
    assert!(!replicas.knows(dropped));
    assert!(replicas.knows(in_flight));
    nodes.iter().for_each(|node| node.close().unwrap());
}
