//! Power cuts during uploads of data that was never synced to the local disk, with the metadata on that disk.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use nexus_drivers::disk::SimDisk;
use nexus_drivers::object_store::MemoryStore;
use nexus_kernel::conformance::object_store::Memory;
use nexus_kernel::ports::content::ContentSync;
use nexus_kernel::ports::object_store::{BlobInfo, BlobSource, BoxFuture, Listed};
use nexus_kernel::{BlobId, Error, Ino, ObjectStore, Result, block_on};
use parking_lot::Mutex;

use crate::tests::random::{RandomBytes, Rng, seeds};
use crate::tests::rig::{Metadata, Model, Rig, memory, small};

/// The points of an upload at which power is cut, in addition to every sync.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Moment {
    /// The store has the object, but has not responded.
    Arrived,
    /// The store has received data, but has no object yet.
    InFlight,
}

type Cut = (Moment, Vec<(BlobId, Bytes)>, SimDisk);

/// A store whose objects can be captured at any point.
#[derive(Default)]
struct RemoteStore {
    blobs: MemoryStore,
    /// Whether it is unreachable.
    unreachable: AtomicBool,
    /// The disk to cut, the seed for the next cut, and the cuts so far.
    cuts: Mutex<Option<(SimDisk, u64, Vec<Cut>)>>,
}

impl RemoteStore {
    fn objects(&self) -> Vec<(BlobId, Bytes)> {
        let listed = block_on(self.blobs.list(BlobId::BEFORE_CONTENT, usize::MAX)).unwrap();
        let whole = |line: &Listed| block_on(self.blobs.get(line.id, 0..line.len.unwrap())).unwrap();
        listed.iter().map(|line| (line.id, whole(line))).collect()
    }

    fn with(objects: &[(BlobId, Bytes)]) -> Arc<RemoteStore> {
        let remote = RemoteStore::default();
        for (id, bytes) in objects {
            block_on(remote.blobs.put(*id, &mut Memory::new(bytes.to_vec()))).unwrap();
        }
        Arc::new(remote)
    }

    fn check_reachable(&self) -> Result<()> {
        if self.unreachable.load(Ordering::SeqCst) { Err(Error::Unavailable("away".into())) } else { Ok(()) }
    }

    fn cut(&self, moment: Moment) {
        if let Some((disk, seed, cuts)) = &mut *self.cuts.lock() {
            *seed += 1;
            // Capture the disk first: a concurrent upload may delete its segment, and its object must then be in the
            // captured store.
            let image = disk.power_cut(*seed);
            cuts.push((moment, self.objects(), image));
        }
    }
}

impl ObjectStore for RemoteStore {
    fn put<'a>(&'a self, id: BlobId, source: &'a mut dyn BlobSource) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.check_reachable()?;
            let mut all = Vec::new();
            loop {
                let piece = source.next(7_000)?;
                if piece.is_empty() {
                    break;
                }
                all.extend_from_slice(&piece);
            }
            self.cut(Moment::InFlight);
            self.blobs.put(id, &mut Memory::new(all)).await?;
            self.cut(Moment::Arrived);
            Ok(())
        })
    }

    fn get<'a>(&'a self, id: BlobId, range: Range<u64>) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(async move {
            self.check_reachable()?;
            self.blobs.get(id, range).await
        })
    }

    fn head<'a>(&'a self, id: BlobId) -> BoxFuture<'a, Result<BlobInfo>> {
        Box::pin(async move {
            self.check_reachable()?;
            self.blobs.head(id).await
        })
    }

    fn delete<'a>(&'a self, id: BlobId) -> BoxFuture<'a, Result<()>> {
        self.blobs.delete(id)
    }

    fn list<'a>(&'a self, after: BlobId, limit: usize) -> BoxFuture<'a, Result<Vec<Listed>>> {
        Box::pin(async move {
            self.check_reachable()?;
            self.blobs.list(after, limit).await
        })
    }

    fn is_local(&self) -> bool {
        false
    }
}

fn open(disk: SimDisk, remote: &Arc<RemoteStore>) -> Result<Rig> {
    Rig::over(disk, Metadata::Logged, remote.clone(), small())
}

/// Runs GC, and returns the disk and store as a power cut at each point would leave them.
fn cuts_of(rig: &Rig, remote: &Arc<RemoteStore>, seed: u64) -> Vec<Cut> {
    let cuts = Arc::new(Mutex::new(Vec::new()));
    let (sink, store) = (cuts.clone(), remote.clone());
    rig.disk.on_sync(move |disk, point| {
        let image = disk.power_cut(seed ^ point.number);
        sink.lock().push((Moment::InFlight, store.objects(), image));
    });
    *remote.cuts.lock() = Some((rig.disk.clone(), seed << 20, Vec::new()));
    rig.collect().unwrap();
    rig.disk.clear_hook();
    let (_, _, mut all) = remote.cuts.lock().take().unwrap();
    all.append(&mut cuts.lock());
    all
}

/// Synced files, and one unsynced file that may lose only its tail.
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
            assert!(written.starts_with(&left), "{context}: the data differs from what was written");
        }
        rig.assert_consistent(context);
    }
}

#[test]
fn a_power_cut_during_an_upload_loses_no_synced_data() {
    let (mut cuts, mut again) = (0, 0);
    for seed in seeds(3) {
        let mut random = Rng::with_seed(seed);
        let mut remote = Arc::<RemoteStore>::default();
        let mut rig = open(SimDisk::new(), &remote).unwrap();
        let mut model = Model::default();
        for round in 0..3 {
            for _ in 0..40 {
                model.step(&rig, &mut random).unwrap();
            }
            rig.zone.sync().unwrap();
            rig.clock.advance_ms(10_000);
            let (ino, mut written) = (rig.create().unwrap(), Vec::new());
            for piece in 0..random.u64(..20) {
                let data = random.bytes(8_000);
                rig.write(ino, piece * 8_000, &data).unwrap();
                written.extend_from_slice(&data);
            }
            let expected = Expected { model, unsynced: (ino, written) };
            for (at, (moment, objects, disk)) in cuts_of(&rig, &remote, seed * 100 + round).into_iter().enumerate() {
                let context = format!("seed {seed}, round {round}, cut {at} ({moment:?})");
                let remote = RemoteStore::with(&objects);
                // If the store is unreachable at startup, the object is uploaded again although it exists.
                remote.unreachable.store(moment == Moment::Arrived && at % 2 == 0, Ordering::SeqCst);
                let cut = open(disk, &remote).unwrap_or_else(|error| panic!("{context}: {error}"));
                remote.unreachable.store(false, Ordering::SeqCst);
                expected.check(&cut, &format!("{context}, found"));
                let more = cuts_of(&cut, &remote, seed + at as u64);
                expected.check(&cut, &format!("{context}, sent"));
                (cuts, again) = (cuts + 1, again + usize::from(!more.is_empty()));
                for (moment, objects, disk) in more.into_iter().skip(at % 7).step_by(7) {
                    let context = format!("{context}, and again ({moment:?})");
                    let twice =
                        open(disk, &RemoteStore::with(&objects)).unwrap_or_else(|error| panic!("{context}: {error}"));
                    expected.check(&twice, &format!("{context}, found"));
                    twice.collect().unwrap();
                    expected.check(&twice, &format!("{context}, sent"));
                }
            }
            rig.zone.sync().unwrap();
            model = expected.model;
            model.files.insert(ino, expected.unsynced.1);
            let image = rig.disk.power_cut(seed * 31 + round);
            remote = RemoteStore::with(&remote.objects());
            rig = open(image, &remote).unwrap();
            model.assert_same(&rig, &format!("seed {seed}, round {round}, cut after it"));
        }
    }
    let count = seeds(3).count();
    assert!(cuts > 33 * count && again > 16 * count, "{cuts} cuts, {again} of them with something left to send");
}

/// Writes a file large enough to fill several segments.
fn stream(rig: &Rig, random: &mut Rng) -> (Ino, Vec<u8>) {
    let (ino, data) = (rig.create().unwrap(), random.bytes(800_000));
    for (at, piece) in data.chunks(65_536).enumerate() {
        rig.write(ino, at as u64 * 65_536, piece).unwrap();
    }
    (ino, data)
}

#[test]
fn a_large_file_is_uploaded_unsynced_and_is_transient_unless_a_caller_syncs() {
    for awaited in [false, true] {
        let rig = Rig::over(SimDisk::new(), memory(), Arc::<RemoteStore>::default(), small()).unwrap();
        rig.clock.advance_ms(10_000);
        // A sync with nothing to write does not count as a waiting caller.
        rig.store.sync().unwrap();
        if awaited {
            rig.write(rig.create().unwrap(), 0, b"little").unwrap();
            rig.store.sync().unwrap();
        }
        let (ino, data) = stream(&rig, &mut Rng::with_seed(7));
        assert_eq!(rig.store.is_uploading(), !awaited);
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
fn corrupt_data_is_not_uploaded() {
    let remote = Arc::<RemoteStore>::default();
    // The data must stay unsynced, and closing a segment's file would sync it.
    let config = crate::ContentConfig { closed_files: 64, ..small() };
    let rig = Rig::over(SimDisk::new(), memory(), remote.clone(), config).unwrap();
    let (ino, _) = stream(&rig, &mut Rng::with_seed(8));
    let extent = rig.extents(ino).unwrap()[2].1;
    let name = format!("{:016x}.seg", extent.blob.0);
    let (path, _) = rig.disk.files().into_iter().find(|(path, _)| path.ends_with(&name)).unwrap();
    rig.disk.damage(&path, extent.blob_offset + 70_000, 1).unwrap();
    assert!(rig.collect().is_err());
    assert!(remote.objects().iter().all(|(id, _)| *id != extent.blob));
    assert!(matches!(rig.write(ino, 0, b"more"), Err(Error::Unavailable(_))), "the store must be poisoned");
}
