//! Taking over the content of a node that leaves a zone.

use nexus_kernel::Error;

use crate::ContentConfig;
use crate::tests::random::{RandomBytes, Rng};
use crate::tests::rig::{Rig, small};

#[test]
fn adoption_copies_everything_except_unreadable_blobs() {
    let first = Rig::new();
    let (gone, stays) = (first.config.writer, 0xdef);
    let mut random = Rng::with_seed(9);
    let mut files = Vec::new();
    for _ in 0..6 {
        let (ino, data) = (first.create().unwrap(), random.bytes(50_000));
        first.write(ino, 0, &data).unwrap();
        files.push((ino, data));
    }
    first.collect().unwrap();
    let rig = Rig::open(first.disk.fork(), first.metadata.clone(), ContentConfig { writer: stays, ..small() }).unwrap();
    // Damage a blob other than the last.
    let damaged = rig.extents(files[1].0).unwrap()[0].1;
    let name = format!("{:016x}", damaged.blob.0);
    let (path, _) = rig.disk.files().into_iter().find(|(path, _)| path.ends_with(&name)).unwrap();
    rig.disk.damage(&path, damaged.blob_offset + 5, 1).unwrap();
    assert!(matches!(rig.reclaimer.adopt(&rig.zone, gone), Err(Error::Corrupt(_) | Error::Io(_))));
    for (ino, data) in &files {
        let extents = rig.extents(*ino).unwrap();
        let is_left = extents.iter().any(|(_, extent)| extent.blob.origin().0 == gone);
        assert_eq!(is_left, extents.iter().any(|(_, extent)| extent.blob == damaged.blob), "{extents:?}");
        if !is_left {
            assert_eq!(&rig.read(*ino).unwrap(), data);
        }
    }
    let taken = files.iter().filter(|(ino, _)| rig.extents(*ino).unwrap()[0].1.blob.origin().0 == stays).count();
    assert!((1..6).contains(&taken), "{taken}");
}
