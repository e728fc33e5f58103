//! Segment data lost in a power failure.

use std::path::Path;
use std::sync::Arc;

use nexus_drivers::object_store::LocalDiskStore;
use nexus_kernel::model::BlobSlice;
use nexus_kernel::ports::content::ContentSync;
use nexus_kernel::{ContentStore, Error};

use crate::tests::random::{RandomBytes, Rng};
use crate::tests::rig::{ROOT, Rig};
use crate::{Held, SegmentStore, ZoneSet};

/// Reopens the store with a hold, so that its leftovers stay unresolved.
fn next(rig: &Rig) -> Arc<SegmentStore> {
    let disk = Arc::new(rig.disk.clone());
    let blobs = Arc::new(LocalDiskStore::open(disk.clone(), &Path::new(ROOT).join("blobs")).unwrap());
    let store = SegmentStore::open(disk, blobs, rig.clock.clone(), Path::new(ROOT), rig.config.clone()).unwrap();
    let zones = ZoneSet::new(vec![rig.zone.clone()]);
    zones.hold("another", Held::Everything);
    store.recover_zone_set(&zones).unwrap();
    store
}

#[test]
fn a_damaged_range_is_neither_read_nor_sealed_until_restored() {
    let rig = Rig::new();
    let (first, second) = (rig.create().unwrap(), rig.create().unwrap());
    let data = Rng::with_seed(3).bytes(9000);
    rig.write(first, 0, &data).unwrap();
    rig.write(second, 0, &data).unwrap();
    let piece = |ino| {
        let extent = rig.extents(ino).unwrap()[0].1;
        let (len, crc) = (extent.len, crc32c::crc32c(&data[..extent.len as usize]));
        BlobSlice { len, blob: extent.blob, blob_offset: extent.blob_offset, crc }
    };
    let (lost, whole) = (piece(first), piece(second));
    let (path, _) =
        rig.disk.files().into_iter().find(|(path, _)| path.ends_with(format!("{:016x}.seg", lost.blob.0))).unwrap();
    rig.disk.damage(&path, lost.blob_offset + 5000, 1).unwrap();
    let mut buf = vec![0; lost.len as usize];
    for run in 0..3 {
        let store = next(&rig);
        if run == 0 {
            // Before verification, a read returns whatever is on disk.
            store.read(lost.blob, lost.blob_offset, &mut buf).unwrap();
            assert_ne!(buf, data[..buf.len()]);
            store.verify_recovered(&lost).unwrap();
            store.verify_recovered(&whole).unwrap();
        }
        assert_eq!(store.damaged(), [lost], "run {run}");
        assert!(matches!(store.read(lost.blob, lost.blob_offset + 8000, &mut buf[..1]), Err(Error::Corrupt(_))));
        store.read(whole.blob, whole.blob_offset, &mut buf).unwrap();
        assert_eq!(buf, data[..buf.len()]);
        assert!(matches!(store.sealer.seal(lost.blob), Err(Error::Unavailable(_))));
        assert!(store.segments.settled().iter().all(|(blob, _)| *blob != lost.blob));
    }
    let store = next(&rig);
    assert!(matches!(store.restore_damaged(&lost, Some(&vec![1; buf.len()])), Err(Error::Corrupt(_))));
    store.restore_damaged(&lost, Some(&buf)).unwrap();
    for store in [store, next(&rig)] {
        assert!(store.damaged().is_empty());
        buf.fill(0);
        store.read(lost.blob, lost.blob_offset, &mut buf).unwrap();
        assert_eq!(buf, data[..buf.len()]);
    }
    let store = next(&rig);
    store.sealer.seal(lost.blob).unwrap();
}
