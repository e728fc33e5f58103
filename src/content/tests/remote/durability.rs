//! Uploaded data stays durable in its remote store. Compaction, merging and migration may be interrupted at any point,
//! and all local segments lost, without losing any of it.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use nexus_drivers::disk::SimDisk;
use nexus_drivers::object_store::MemoryStore;
use nexus_kernel::conformance::object_store::Memory;
use nexus_kernel::ports::content::{SecurityDomain, WriteHint};
use nexus_kernel::ports::disk::Disk;
use nexus_kernel::ports::object_store::{ARCHIVED, BlobInfo, BlobSource, BoxFuture, Listed};
use nexus_kernel::{BlobId, Clock, Command, ContentStore, Error, Ino, ObjectStore, Result, StoreId, block_on};
use parking_lot::Mutex;

use crate::StoreShape;
use crate::tests::random::{RandomBytes, Rng};
use crate::tests::rig::{Metadata, Model, ROOT, Rig, eager, small};
use crate::{ContentConfig, ReclaimConfig, Reclaimer};

/// The state of the disk and the store at one point in time.
struct Moment {
    what: String,
    disk: SimDisk,
    blobs: Vec<(BlobId, Bytes)>,
}

/// A bucket that captures the state before and after each change to it.
struct Bucket {
    blobs: MemoryStore,
    disk: SimDisk,
    moments: Mutex<Vec<Moment>>,
    watching: Mutex<bool>,
    /// Whether puts fail.
    refuses: Mutex<bool>,
    puts: Mutex<usize>,
    /// An object whose reads fail, and their error.
    unreadable: Mutex<Option<(BlobId, Error)>>,
    /// A hook that runs before the next put.
    meanwhile: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

impl Bucket {
    fn new(disk: &SimDisk) -> Arc<Bucket> {
        Arc::new(Bucket {
            blobs: MemoryStore::new(),
            disk: disk.clone(),
            moments: Mutex::default(),
            watching: Mutex::default(),
            refuses: Mutex::default(),
            puts: Mutex::default(),
            unreadable: Mutex::default(),
            meanwhile: Mutex::default(),
        })
    }

    fn all(&self) -> Vec<(BlobId, Bytes)> {
        let lines = block_on(self.blobs.list(BlobId::NONE, 10_000)).unwrap();
        lines.iter().map(|line| (line.id, block_on(self.blobs.get(line.id, 0..line.len.unwrap())).unwrap())).collect()
    }

    fn note(&self, what: String) {
        if *self.watching.lock() {
            self.moments.lock().push(Moment { what, disk: self.disk.fork(), blobs: self.all() });
        }
    }
}

impl ObjectStore for Bucket {
    fn put<'a>(&'a self, id: BlobId, source: &'a mut dyn BlobSource) -> BoxFuture<'a, Result<()>> {
        self.note(format!("before {id} is put"));
        *self.puts.lock() += 1;
        if *self.refuses.lock() {
            return Box::pin(std::future::ready(Err(Error::Unavailable("puts are rejected".into()))));
        }
        let meanwhile = self.meanwhile.lock().take();
        meanwhile.into_iter().for_each(|meanwhile| meanwhile());
        let put = block_on(self.blobs.put(id, source));
        self.note(format!("after {id} was put"));
        Box::pin(std::future::ready(put))
    }

    fn get<'a>(&'a self, id: BlobId, range: Range<u64>) -> BoxFuture<'a, Result<Bytes>> {
        match self.unreadable.lock().clone() {
            Some((unreadable, error)) if unreadable == id => Box::pin(std::future::ready(Err(error))),
            _ => self.blobs.get(id, range),
        }
    }

    fn head<'a>(&'a self, id: BlobId) -> BoxFuture<'a, Result<BlobInfo>> {
        self.blobs.head(id)
    }

    fn delete<'a>(&'a self, id: BlobId) -> BoxFuture<'a, Result<()>> {
        self.note(format!("before {id} is deleted"));
        let deleted = block_on(self.blobs.delete(id));
        self.note(format!("after {id} was deleted"));
        Box::pin(std::future::ready(deleted))
    }

    fn list<'a>(&'a self, after: BlobId, limit: usize) -> BoxFuture<'a, Result<Vec<Listed>>> {
        self.blobs.list(after, limit)
    }

    fn is_local(&self) -> bool {
        false
    }
}

fn volume() -> (Rig, Arc<Bucket>) {
    let disk = SimDisk::new();
    let bucket = Bucket::new(&disk);
    (Rig::over(disk, Metadata::Logged, bucket.clone(), small()).unwrap(), bucket)
}

/// Does what an fsync that waits for the upload does.
fn sync(rig: &Rig, ino: Ino) {
    rig.zone.sync().unwrap();
    let blobs: Vec<_> = rig.extents(ino).unwrap().iter().map(|(_, extent)| extent.blob).collect();
    rig.store.upload(&blobs).unwrap();
    assert!(blobs.iter().all(|blob| !rig.store.is_pending_upload(*blob)));
}

/// Restarts from each captured state with all local segments deleted, and asserts that the model's files survive.
fn assert_kept(moments: Vec<Moment>, model: &Model) {
    assert!(!moments.is_empty());
    for Moment { what, disk, blobs } in moments {
        let store = Bucket::new(&disk);
        for (id, bytes) in blobs {
            block_on(store.blobs.put(id, &mut Memory::new(bytes.to_vec()))).unwrap();
        }
        for (path, _) in disk.files() {
            if path.extension().is_some_and(|extension| extension == "seg") {
                disk.remove(&path).unwrap();
            }
        }
        let rig =
            Rig::over(disk, Metadata::Logged, store.clone(), small()).unwrap_or_else(|error| panic!("{what}: {error}"));
        model.assert_same(&rig, &what);
        rig.assert_consistent(&what);
        rig.collect().unwrap();
        model.assert_same(&rig, &what);
        let stored: Vec<_> = store.all().into_iter().map(|(id, _)| id).collect();
        assert_eq!(stored, rig.blobs().into_keys().collect::<Vec<_>>(), "{what}: what is in the bucket");
    }
}

fn write_and_sync(rig: &Rig, model: &mut Model, seed: u64, bytes: usize) -> Ino {
    let (ino, data) = (rig.create().unwrap(), Rng::with_seed(seed).bytes(bytes));
    rig.write(ino, 0, &data).unwrap();
    model.write(ino, 0, &data);
    sync(rig, ino);
    ino
}

fn remote_shape() -> StoreShape {
    StoreShape {
        segment_bytes: 64 << 10,
        stream_segment_bytes: 64 << 10,
        idle_seal_ms: 0,
        idle_seal_bytes: 1,
        fsync_uploads: true,
        volatile: false,
    }
}

#[test]
fn uploaded_data_stays_in_the_store_during_compaction() {
    let (rig, bucket) = volume();
    let mut model = Model::default();
    // Each blob holds one file that stays and three that are deleted.
    for round in 0..6 {
        let inos: Vec<_> = (0..4).map(|_| rig.create().unwrap()).collect();
        for (n, ino) in inos.iter().enumerate() {
            let data = Rng::with_seed(round * 10 + n as u64).bytes(9_000);
            rig.write(*ino, 0, &data).unwrap();
            if n == 0 {
                model.write(*ino, 0, &data);
            }
        }
        sync(&rig, inos[0]);
        inos[1..].iter().for_each(|ino| rig.unlink(*ino).unwrap());
    }
    rig.zone.sync().unwrap();
    *bucket.watching.lock() = true;
    let done = rig.collect().unwrap();
    assert!(done.copied_bytes >= 6 * 9_000 && done.deleted >= 6, "{done:?}");
    assert_eq!(bucket.all().len(), 1, "what is left fits into one");
    model.assert_same(&rig, "at last");
    assert_kept(std::mem::take(&mut bucket.moments.lock()), &model);
}

#[test]
fn many_small_syncs_leave_few_objects() {
    let (rig, bucket) = volume();
    let mut model = Model::default();
    for seed in 0..50 {
        write_and_sync(&rig, &mut model, seed, 300);
        if seed % 5 == 4 {
            rig.clock.advance_ms(1_000_000);
            rig.reclaimer.run_once().unwrap();
        }
        assert!(bucket.all().len() <= 2 * eager().merge_blobs, "{} objects after {seed}", bucket.all().len());
    }
    rig.collect().unwrap();
    assert!(bucket.all().len() < eager().merge_blobs + 4, "{} objects", bucket.all().len());
    assert!(*bucket.puts.lock() <= 50 + 50 / eager().merge_blobs + 1, "{} puts", bucket.puts.lock());
    assert_eq!(rig.collect().unwrap().copied_bytes, 0, "merging never ends");
    model.assert_same(&rig, "merged");
    rig.assert_consistent("merged");
}

#[test]
fn a_merge_can_be_interrupted_at_any_point() {
    let (rig, bucket) = volume();
    let mut model = Model::default();
    for seed in 0..16 {
        write_and_sync(&rig, &mut model, seed, 300);
    }
    rig.clock.advance_ms(1_000_000);
    rig.reclaimer.seal_once().unwrap();
    rig.zone.sync().unwrap();
    *bucket.watching.lock() = true;
    let done = rig.collect().unwrap();
    assert_eq!((done.copied_bytes, done.deleted), (16 * 300, 16), "{done:?}");
    assert_kept(std::mem::take(&mut bucket.moments.lock()), &model);
}

#[test]
fn migration_uploads_to_the_target_before_deleting_the_source() {
    let (rig, bucket) = volume();
    let second = Bucket::new(&rig.disk);
    let target = StoreId(1);
    rig.store.mount_store(target, second.clone(), remote_shape()).unwrap();
    let mut model = Model::default();
    let inos: Vec<_> = (0..4).map(|seed| write_and_sync(&rig, &mut model, seed, 50_000)).collect();
    let moved = rig.reclaimer.migrate(&rig.zone, &inos, target, 1 << 30).unwrap();
    assert_eq!((moved.bytes, moved.more), (200_000, false));
    assert!(inos.iter().all(|ino| rig.extents(*ino).unwrap().iter().all(|(_, e)| e.blob.store() == target)));
    let stored: usize = second.all().iter().map(|(_, bytes)| bytes.len()).sum();
    assert_eq!(stored, 200_000, "all of it is in the second store, nothing on this disk");
    rig.collect().unwrap();
    assert!(bucket.all().is_empty());
    model.assert_same(&rig, "moved");
}

#[test]
fn migration_moves_the_other_files_and_fails_if_a_blob_is_missing_or_archived() {
    for cause in [Error::NotFound, Error::Unavailable(ARCHIVED.to_owned())] {
        let (rig, bucket) = volume();
        let target = StoreId(1);
        rig.store.mount_store(target, Bucket::new(&rig.disk), remote_shape()).unwrap();
        let mut model = Model::default();
        let inos: Vec<_> = (0..4).map(|seed| write_and_sync(&rig, &mut model, seed, 9_000)).collect();
        let blob_of = |ino: &Ino| rig.extents(*ino).unwrap()[0].1.blob;
        let unreadable = blob_of(&inos[0]);
        *bucket.unreadable.lock() = Some((unreadable, cause));
        // Each step moves one file.
        let mut steps = (0..10).map(|_| rig.reclaimer.migrate(&rig.zone, &inos, target, 9_000));
        let last = steps.find(|step| !step.as_ref().is_ok_and(|migrated| migrated.more)).unwrap();
        let error = last.unwrap_err().to_string();
        assert!(error.contains(&format!("{:016x}", unreadable.0)), "{error}");
        assert!(inos[1..].iter().all(|ino| blob_of(ino).store() == target));
    }
}

/// GC can move data during a migration, for example by defragmenting it.
#[test]
fn migration_follows_data_that_moves_concurrently() {
    let (rig, _) = volume();
    let (second, third) = (Bucket::new(&rig.disk), Bucket::new(&rig.disk));
    for (id, bucket) in [(1, &second), (2, &third)] {
        rig.store.mount_store(StoreId(id), bucket.clone(), remote_shape()).unwrap();
    }
    let mut model = Model::default();
    let ino = write_and_sync(&rig, &mut model, 1, 50_000);
    let (reclaimer, zone) = (rig.reclaimer.clone(), rig.zone.clone());
    let other = move || assert_eq!(reclaimer.migrate(&zone, &[ino], StoreId(2), 1 << 30).unwrap().bytes, 50_000);
    *second.meanwhile.lock() = Some(Box::new(other));
    let moved = rig.reclaimer.migrate(&rig.zone, &[ino], StoreId(1), 1 << 30).unwrap();
    assert_eq!((moved.bytes, moved.more), (50_000, false));
    assert!(rig.extents(ino).unwrap().iter().all(|(_, extent)| extent.blob.store() == StoreId(1)));
    rig.collect().unwrap();
    assert!(third.all().is_empty());
    model.assert_same(&rig, "moved");
}

/// Each attempt pays to read the data that it copies, so it is not repeated on every pass.
#[test]
fn compaction_backs_off_from_a_store_that_rejects_puts() {
    let (rig, bucket) = volume();
    let mut model = Model::default();
    let inos: Vec<_> = (0..3).map(|_| rig.create().unwrap()).collect();
    for ino in &inos {
        rig.write(*ino, 0, &Rng::with_seed(ino.0).bytes(9_000)).unwrap();
    }
    model.write(inos[0], 0, &Rng::with_seed(inos[0].0).bytes(9_000));
    sync(&rig, inos[0]);
    rig.reclaimer.seal_once().unwrap();
    inos[1..].iter().for_each(|ino| rig.unlink(*ino).unwrap());
    *bucket.refuses.lock() = true;
    let tries = || *bucket.puts.lock();
    let before = tries();
    assert!(matches!(rig.reclaimer.run_once(), Err(Error::Unavailable(_))));
    assert_eq!(tries(), before + 1);
    for _ in 0..10 {
        rig.clock.advance_ms(1_000);
        rig.reclaimer.run_once().unwrap();
    }
    assert_eq!(tries(), before + 1, "it was tried again too soon");
    let segments = || {
        rig.disk
            .files()
            .iter()
            .filter(|(path, _)| {
                path.starts_with(Path::new(ROOT).join("segments")) && path.extension().is_some_and(|e| e == "seg")
            })
            .count()
    };
    assert_eq!(segments(), 0, "unused copies must be deleted");
    model.assert_same(&rig, "refused");
    *bucket.refuses.lock() = false;
    rig.collect().unwrap();
    assert_eq!(bucket.all().len(), 1);
    model.assert_same(&rig, "taken");
}

/// An unreachable store delays neither uploads to nor deletions from another store.
#[test]
fn an_unreachable_store_does_not_block_other_stores() {
    let (rig, bucket) = volume();
    let second = Bucket::new(&rig.disk);
    rig.store.mount_store(StoreId(1), second.clone(), remote_shape()).unwrap();
    let mut model = Model::default();
    let stays = write_and_sync(&rig, &mut model, 1, 9_000);
    rig.reclaimer.migrate(&rig.zone, &[stays], StoreId(1), 1 << 20).unwrap();
    let waits = rig.create().unwrap();
    rig.write(waits, 0, &Rng::with_seed(2).bytes(9_000)).unwrap();
    let data = Rng::with_seed(3).bytes(9_000);
    let ino = rig.create().unwrap();
    let staged = rig
        .store
        .write(WriteHint { ino, offset: 0, size: 0, store: StoreId(1), audience: SecurityDomain::Private }, &data)
        .unwrap();
    let (pieces, store, now) = (staged.pieces.clone(), staged.store, rig.clock.now());
    rig.zone.propose(&Command::Write { ino, offset: 0, pieces, store, kill_privileges: false, now }).unwrap();
    drop(staged);
    *bucket.refuses.lock() = true;
    rig.clock.advance_ms(1_000_000);
    assert!(matches!(rig.reclaimer.run_once(), Err(Error::Unavailable(_))));
    assert!(
        !rig.store.is_pending_upload(rig.extents(ino).unwrap()[0].1.blob),
        "nothing was uploaded to the other store"
    );
    assert!(rig.store.is_pending_upload(rig.extents(waits).unwrap()[0].1.blob));
}

#[test]
fn remote_compaction_is_rate_limited() {
    let (rig, bucket) = volume();
    let mut model = Model::default();
    for seed in 0..40 {
        write_and_sync(&rig, &mut model, seed, 3_000);
    }
    let config = ReclaimConfig { far_copy_bytes_per_s: 3_000, pass_bytes: 6_000, ..eager() };
    let slow =
        Reclaimer::new(rig.store.clone(), crate::ZoneSet::new(vec![rig.zone.clone()]), rig.clock.clone(), config);
    let mut copied = slow.run_once().unwrap().copied_bytes;
    assert_eq!(copied, 6_000, "the initial burst");
    for _ in 0..10 {
        rig.clock.advance_ms(1_000);
        copied += slow.run_once().unwrap().copied_bytes;
    }
    assert!((30_000..=39_000).contains(&copied), "{copied} bytes in ten seconds");
    assert!(bucket.all().len() < 40);
    model.assert_same(&rig, "half way");
}

/// A copy of a data directory has a segment that the original later extended and uploaded.
#[test]
fn a_copied_data_directory_reads_objects_uploaded_after_the_copy() {
    let (rig, bucket) = volume();
    let (ino, data) = (rig.create().unwrap(), Rng::with_seed(43).bytes(20_000));
    rig.write(ino, 0, &data).unwrap();
    let copy = rig.disk.fork();
    rig.write(rig.create().unwrap(), 0, &data[..9_000]).unwrap();
    rig.collect().unwrap();
    drop(rig);

    let files = copy.files();
    let looks = ContentConfig { look_only: true, ..small() };
    let looked = Rig::over(copy.clone(), Metadata::LoggedReadOnly, bucket.clone(), looks).unwrap();
    assert_eq!(looked.read(ino).unwrap(), data);
    drop(looked);
    assert_eq!(copy.files(), files, "a read-only open must change nothing");

    let goes_on = Rig::over(copy, Metadata::Logged, bucket, small()).unwrap();
    assert_eq!(goes_on.read(ino).unwrap(), data);
    let late = goes_on.create().unwrap();
    goes_on.write(late, 0, &data[..5_000]).unwrap();
    goes_on.collect().unwrap();
    assert_eq!(goes_on.read(ino).unwrap(), data);
    assert_eq!(goes_on.read(late).unwrap(), data[..5_000]);
    goes_on.assert_consistent("going on");
}

#[test]
fn small_objects_that_only_snapshots_hold_are_merged() {
    let (rig, bucket) = volume();
    let mut model = Model::default();
    let files: Vec<_> = (0..40).map(|seed| write_and_sync(&rig, &mut model, seed, 100)).collect();
    let point = rig.snapshot(Ino::ROOT, "s");
    files.into_iter().for_each(|ino| rig.unlink(ino).unwrap());
    assert_eq!(bucket.all().len(), 40);
    rig.collect().unwrap();
    assert!(bucket.all().len() < 16, "{}", bucket.all().len());
    model.assert_same(&rig.at(point), "merged");
    rig.remove_snapshot(point);
    rig.collect().unwrap();
    assert_eq!(bucket.all(), []);
}
