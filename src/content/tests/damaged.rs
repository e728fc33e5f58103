//! What an earlier run wrote, and the disk has lost with its power.

use std::path::Path;
use std::sync::Arc;

use nexus_drivers::object_store::LocalDiskStore;
use nexus_kernel::content::ContentSync;
use nexus_kernel::model::Piece;
use nexus_kernel::{ContentStore, Error};

use super::rig::{ROOT, Rig};
use crate::testing::Random;
use crate::{Held, SegmentStore, ZoneSet};

/// The store as the next run finds it, while nothing is decided of what was left over.
fn next(rig: &Rig) -> Arc<SegmentStore> {
    let disk = Arc::new(rig.disk.clone());
    let blobs = Arc::new(LocalDiskStore::open(disk.clone(), &Path::new(ROOT).join("blobs")).unwrap());
    let store = SegmentStore::open(disk, blobs, rig.clock.clone(), Path::new(ROOT), rig.config.clone()).unwrap();
    let zones = ZoneSet::new(vec![rig.zone.clone()]);
    zones.hold("another", Held::Everything);
    store.attach_held(&zones).unwrap();
    store
}

#[test]
fn it_is_neither_read_nor_sealed_until_it_is_back() {
    let rig = Rig::new();
    let (first, second) = (rig.create().unwrap(), rig.create().unwrap());
    let data = Random::new(3).bytes(9000);
    rig.write(first, 0, &data).unwrap();
    rig.write(second, 0, &data).unwrap();
    let piece = |ino| {
        let extent = rig.extents(ino).unwrap()[0].1;
        let (len, crc) = (extent.len, crc32c::crc32c(&data[..extent.len as usize]));
        Piece { len, blob: extent.blob, blob_offset: extent.blob_offset, crc }
    };
    let (lost, whole) = (piece(first), piece(second));
    let (path, _) =
        rig.disk.files().into_iter().find(|(path, _)| path.ends_with(format!("{:016x}.seg", lost.blob.0))).unwrap();
    rig.disk.damage(&path, lost.blob_offset + 5000, 1).unwrap();
    let mut buf = vec![0; lost.len as usize];
    for run in 0..3 {
        let store = next(&rig);
        if run == 0 {
            // Until somebody looks, it is what the disk has.
            store.read(lost.blob, lost.blob_offset, &mut buf).unwrap();
            assert_ne!(buf, data[..buf.len()]);
            store.doubt(&lost).unwrap();
            store.doubt(&whole).unwrap();
        }
        assert_eq!(store.damaged(), [lost], "run {run}");
        assert!(matches!(store.read(lost.blob, lost.blob_offset + 8000, &mut buf[..1]), Err(Error::Corrupt(_))));
        store.read(whole.blob, whole.blob_offset, &mut buf).unwrap();
        assert_eq!(buf, data[..buf.len()]);
        assert!(matches!(store.seal(lost.blob), Err(Error::Unavailable(_))));
        assert!(store.settled().iter().all(|(blob, _)| *blob != lost.blob));
    }
    let store = next(&rig);
    assert!(matches!(store.mend(&lost, Some(&vec![1; buf.len()])), Err(Error::Corrupt(_))));
    store.mend(&lost, Some(&buf)).unwrap();
    for store in [store, next(&rig)] {
        assert!(store.damaged().is_empty());
        buf.fill(0);
        store.read(lost.blob, lost.blob_offset, &mut buf).unwrap();
        assert_eq!(buf, data[..buf.len()]);
    }
    let store = next(&rig);
    store.seal(lost.blob).unwrap();
}
