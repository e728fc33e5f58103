//! What goes to a store that is far away need not come to this disk. Power cuts while it is on its way, with metadata
//! on the same disk.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use nexus_drivers::disk::SimDisk;
use nexus_drivers::object_store::MemoryStore;
use nexus_kernel::conformance::object_store::Memory;
use nexus_kernel::content::ContentSync;
use nexus_kernel::object_store::{BlobInfo, BlobSource, BoxFuture, Listed};
use nexus_kernel::{BlobId, Error, Ino, ObjectStore, Result, block_on};
use parking_lot::Mutex;

use super::rig::{Metadata, Model, Rig, memory, small};
use crate::testing::Random;

/// The power is cut at each of these, and at each sync.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Moment {
    /// The store has all bytes, and nobody was told.
    Arrived,
    /// It was given some, and has nothing.
    UnderWay,
}

type Cut = (Moment, Vec<(BlobId, Bytes)>, SimDisk);

/// A store whose objects can be copied as they are.
#[derive(Default)]
struct Far {
    blobs: MemoryStore,
    /// It does not answer.
    away: AtomicBool,
    /// With the disk to cut, and the seed to do it by.
    cuts: Mutex<Option<(SimDisk, u64, Vec<Cut>)>>,
}

impl Far {
    fn objects(&self) -> Vec<(BlobId, Bytes)> {
        let listed = block_on(self.blobs.list(BlobId::BEFORE_CONTENT, usize::MAX)).unwrap();
        let whole = |line: &Listed| block_on(self.blobs.get(line.id, 0..line.len.unwrap())).unwrap();
        listed.iter().map(|line| (line.id, whole(line))).collect()
    }

    fn with(objects: &[(BlobId, Bytes)]) -> Arc<Far> {
        let far = Far::default();
        for (id, bytes) in objects {
            block_on(far.blobs.put(*id, &mut Memory::new(bytes.to_vec()))).unwrap();
        }
        Arc::new(far)
    }

    fn answers(&self) -> Result<()> {
        if self.away.load(Ordering::SeqCst) { Err(Error::Unavailable("away".into())) } else { Ok(()) }
    }

    fn cut(&self, moment: Moment) {
        if let Some((disk, seed, cuts)) = &mut *self.cuts.lock() {
            *seed += 1;
            // First: others may be sending, and what they have given up here must be there.
            let image = disk.power_cut(*seed);
            cuts.push((moment, self.objects(), image));
        }
    }
}

impl ObjectStore for Far {
    fn put<'a>(&'a self, id: BlobId, source: &'a mut dyn BlobSource) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.answers()?;
            let mut all = Vec::new();
            loop {
                let piece = source.next(7_000)?;
                if piece.is_empty() {
                    break;
                }
                all.extend_from_slice(&piece);
            }
            self.cut(Moment::UnderWay);
            self.blobs.put(id, &mut Memory::new(all)).await?;
            self.cut(Moment::Arrived);
            Ok(())
        })
    }

    fn get<'a>(&'a self, id: BlobId, range: Range<u64>) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(async move {
            self.answers()?;
            self.blobs.get(id, range).await
        })
    }

    fn head<'a>(&'a self, id: BlobId) -> BoxFuture<'a, Result<BlobInfo>> {
        Box::pin(async move {
            self.answers()?;
            self.blobs.head(id).await
        })
    }

    fn delete<'a>(&'a self, id: BlobId) -> BoxFuture<'a, Result<()>> {
        self.blobs.delete(id)
    }

    fn list<'a>(&'a self, after: BlobId, limit: usize) -> BoxFuture<'a, Result<Vec<Listed>>> {
        Box::pin(async move {
            self.answers()?;
            self.blobs.list(after, limit).await
        })
    }

    fn is_local(&self) -> bool {
        false
    }
}

fn open(disk: SimDisk, far: &Arc<Far>) -> Result<Rig> {
    Rig::over(disk, Metadata::Logged, far.clone(), small())
}

/// Runs a pass; the disk and the store as a power cut leaves them at any moment of it.
fn cuts_of(rig: &Rig, far: &Arc<Far>, seed: u64) -> Vec<Cut> {
    let cuts = Arc::new(Mutex::new(Vec::new()));
    let (sink, store) = (cuts.clone(), far.clone());
    rig.disk.on_sync(move |disk, point| {
        let image = disk.power_cut(seed ^ point.number);
        sink.lock().push((Moment::UnderWay, store.objects(), image));
    });
    *far.cuts.lock() = Some((rig.disk.clone(), seed << 20, Vec::new()));
    rig.collect().unwrap();
    rig.disk.clear_hook();
    let (_, _, mut all) = far.cuts.lock().take().unwrap();
    all.append(&mut cuts.lock());
    all
}

/// Files that were synced, and one that was not, of which only what lies at its end may be lost.
struct Expected {
    model: Model,
    unsynced: (Ino, Vec<u8>),
}

impl Expected {
    fn check(&self, rig: &Rig, context: &str) {
        self.model.assert_same(rig, context);
        let (ino, written) = &self.unsynced;
        if rig.zone.inode(*ino).unwrap().is_some() {
            let left = rig.read(*ino).unwrap_or_else(|error| panic!("{context}: {error}"));
            assert!(written.starts_with(&left), "{context}: other bytes than were written");
        }
        rig.assert_sound(context);
    }
}

#[test]
fn a_power_cut_while_content_is_sent_loses_nothing_that_was_synced() {
    let (mut cuts, mut again) = (0, 0);
    for seed in 0..3 {
        let mut random = Random::new(seed);
        let mut far = Arc::<Far>::default();
        let mut rig = open(SimDisk::new(), &far).unwrap();
        let mut model = Model::default();
        for round in 0..3 {
            for _ in 0..40 {
                model.step(&rig, &mut random).unwrap();
            }
            rig.zone.sync().unwrap();
            rig.clock.advance_ms(10_000);
            let (ino, mut written) = (rig.create().unwrap(), Vec::new());
            for piece in 0..random.below(20) {
                let data = random.bytes(8_000);
                rig.write(ino, piece * 8_000, &data).unwrap();
                written.extend_from_slice(&data);
            }
            let expected = Expected { model, unsynced: (ino, written) };
            for (at, (moment, objects, disk)) in cuts_of(&rig, &far, seed * 100 + round).into_iter().enumerate() {
                let context = format!("seed {seed}, round {round}, cut {at} ({moment:?})");
                let far = Far::with(&objects);
                // It then has what it is sent once more.
                far.away.store(moment == Moment::Arrived && at % 2 == 0, Ordering::SeqCst);
                let cut = open(disk, &far).unwrap_or_else(|error| panic!("{context}: {error}"));
                far.away.store(false, Ordering::SeqCst);
                expected.check(&cut, &format!("{context}, found"));
                let more = cuts_of(&cut, &far, seed + at as u64);
                expected.check(&cut, &format!("{context}, sent"));
                (cuts, again) = (cuts + 1, again + usize::from(!more.is_empty()));
                for (moment, objects, disk) in more.into_iter().skip(at % 7).step_by(7) {
                    let context = format!("{context}, and again ({moment:?})");
                    let twice = open(disk, &Far::with(&objects)).unwrap_or_else(|error| panic!("{context}: {error}"));
                    expected.check(&twice, &format!("{context}, found"));
                    twice.collect().unwrap();
                    expected.check(&twice, &format!("{context}, sent"));
                }
            }
            rig.zone.sync().unwrap();
            model = expected.model;
            model.files.insert(ino, expected.unsynced.1);
            let image = rig.disk.power_cut(seed * 31 + round);
            far = Far::with(&far.objects());
            rig = open(image, &far).unwrap();
            model.assert_same(&rig, &format!("seed {seed}, round {round}, cut after it"));
        }
    }
    assert!(cuts > 100 && again > 50, "{cuts} cuts, {again} of them with something left to send");
}

/// A large file, of which several segments are full.
fn stream(rig: &Rig, random: &mut Random) -> (Ino, Vec<u8>) {
    let (ino, data) = (rig.create().unwrap(), random.bytes(800_000));
    for (at, piece) in data.chunks(65_536).enumerate() {
        rig.write(ino, at as u64 * 65_536, piece).unwrap();
    }
    (ino, data)
}

#[test]
fn a_large_file_is_sent_without_a_sync_and_puts_others_off_unless_somebody_waits() {
    for awaited in [false, true] {
        let rig = Rig::over(SimDisk::new(), memory(), Arc::<Far>::default(), small()).unwrap();
        rig.clock.advance_ms(10_000);
        // Of one that has nothing to do nobody would notice that it takes long.
        rig.store.sync().unwrap();
        if awaited {
            rig.write(rig.create().unwrap(), 0, b"little").unwrap();
            rig.store.sync().unwrap();
        }
        let (ino, data) = stream(&rig, &mut Random::new(7));
        assert_eq!(rig.store.is_leaving(), !awaited);
        let synced = Arc::new(Mutex::new(0));
        let count = synced.clone();
        rig.disk
            .on_sync(move |_, point| *count.lock() += usize::from(point.path.extension().is_some_and(|e| e == "seg")));
        rig.collect().unwrap();
        rig.disk.clear_hook();
        assert_eq!(*synced.lock(), 0);
        assert_eq!(rig.read(ino).unwrap(), data);
    }
}

#[test]
fn bytes_that_are_not_what_was_written_are_not_sent() {
    let far = Arc::<Far>::default();
    let rig = Rig::over(SimDisk::new(), memory(), far.clone(), small()).unwrap();
    let (ino, _) = stream(&rig, &mut Random::new(8));
    let extent = rig.extents(ino).unwrap()[2].1;
    let name = format!("{:016x}.seg", extent.blob.0);
    let (path, _) = rig.disk.files().into_iter().find(|(path, _)| path.ends_with(&name)).unwrap();
    rig.disk.damage(&path, extent.blob_offset + 70_000, 1).unwrap();
    assert!(rig.collect().is_err());
    assert!(far.objects().iter().all(|(id, _)| *id != extent.blob));
    assert!(matches!(rig.write(ino, 0, b"more"), Err(Error::Unavailable(_))), "this disk is not to be trusted");
}
