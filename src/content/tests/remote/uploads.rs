//! Uploads to a remote store that is slow or unreachable.

use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use nexus_drivers::disk::SimDisk;
use nexus_drivers::object_store::MemoryStore;
use nexus_kernel::conformance::object_store::Memory;
use nexus_kernel::model::BlobState;
use nexus_kernel::ports::disk::Disk;
use nexus_kernel::ports::object_store::{BlobInfo, BlobSource, BoxFuture, Listed};
use nexus_kernel::{BlobId, ContentStore, Error, Ino, ObjectStore, Result};
use parking_lot::{Condvar, Mutex};

use crate::tests::random::{RandomBytes, Rng};
use crate::tests::rig::{ROOT, Rig, memory, small};

/// How long an upload waits for a concurrent one, so that the test ends if none comes.
const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Default)]
pub(crate) struct RemoteStore {
    blobs: MemoryStore,
    uploads: Mutex<Uploads>,
    begun: Condvar,
    before_put: OnceLock<Box<dyn Fn(BlobId) + Send + Sync>>,
}

#[derive(Default)]
struct Uploads {
    unreachable: bool,
    /// A put succeeds, but its response is lost.
    loses_response: bool,
    tries: usize,
    in_flight: usize,
    max: usize,
    heads: usize,
    /// HEAD requests fail.
    fails_head: bool,
}

impl RemoteStore {
    /// A store whose uploads do not wait for concurrent ones.
    pub(crate) fn without_waits() -> RemoteStore {
        let store = RemoteStore::default();
        store.uploads.lock().max = 2;
        store
    }

    /// Makes all further uploads fail.
    pub(crate) fn disconnect(&self) {
        self.uploads.lock().unreachable = true;
    }
}

impl ObjectStore for RemoteStore {
    fn put<'a>(&'a self, id: BlobId, source: &'a mut dyn BlobSource) -> BoxFuture<'a, Result<()>> {
        if let Some(before_put) = self.before_put.get() {
            before_put(id);
        }
        let mut uploads = self.uploads.lock();
        uploads.tries += 1;
        if uploads.unreachable {
            return Box::pin(std::future::ready(Err(Error::Unavailable("away".into()))));
        }
        uploads.in_flight += 1;
        uploads.max = uploads.max.max(uploads.in_flight);
        self.begun.notify_all();
        self.begun.wait_while_for(&mut uploads, |uploads| uploads.max < 2, TIMEOUT);
        drop(uploads);
        let put = nexus_kernel::block_on(self.blobs.put(id, source));
        let mut uploads = self.uploads.lock();
        uploads.in_flight -= 1;
        let loses_response = put.is_ok() && uploads.loses_response;
        Box::pin(std::future::ready(if loses_response { Err(Error::Unavailable("no answer".into())) } else { put }))
    }

    fn get<'a>(&'a self, id: BlobId, range: Range<u64>) -> BoxFuture<'a, Result<Bytes>> {
        self.blobs.get(id, range)
    }

    fn head<'a>(&'a self, id: BlobId) -> BoxFuture<'a, Result<BlobInfo>> {
        let mut uploads = self.uploads.lock();
        uploads.heads += 1;
        if uploads.fails_head {
            return Box::pin(std::future::ready(Err(Error::Unavailable("silent".into()))));
        }
        self.blobs.head(id)
    }

    fn delete<'a>(&'a self, id: BlobId) -> BoxFuture<'a, Result<()>> {
        self.blobs.delete(id)
    }

    fn list<'a>(&'a self, after: BlobId, limit: usize) -> BoxFuture<'a, Result<Vec<Listed>>> {
        if self.uploads.lock().unreachable {
            return Box::pin(std::future::ready(Err(Error::Unavailable("away".into()))));
        }
        self.blobs.list(after, limit)
    }

    fn is_local(&self) -> bool {
        false
    }
}

/// A volume with several segments to seal, and its files with their content.
fn volume(remote: &Arc<RemoteStore>) -> (Rig, Vec<(Ino, Vec<u8>)>) {
    let rig = Rig::over(SimDisk::new(), memory(), remote.clone(), small()).unwrap();
    let write = |seed| {
        let (ino, data) = (rig.create().unwrap(), Rng::with_seed(seed).bytes(30_000));
        rig.write(ino, 0, &data).unwrap();
        (ino, data)
    };
    let files = (0..12).map(write).collect();
    (rig, files)
}

#[test]
fn segments_are_uploaded_in_parallel() {
    let remote = Arc::new(RemoteStore::default());
    let (rig, files) = volume(&remote);
    rig.clock.advance_ms(1_000_000);
    let pass = rig.reclaimer.run_once().unwrap();
    let uploads = remote.uploads.lock();
    assert!((2..=8).contains(&uploads.max) && uploads.in_flight == 0, "{} at once", uploads.max);
    assert!(pass.sealed >= 4 && pass.sent == pass.sealed && uploads.tries as u64 == pass.sealed, "{pass:?}");
    drop(uploads);
    for (ino, data) in files {
        assert_eq!(rig.read(ino).unwrap(), data);
    }
    rig.assert_consistent("sent");
}

#[test]
fn a_pass_skips_a_segment_that_fsync_has_uploaded_meanwhile() {
    let remote = Arc::new(RemoteStore::default());
    remote.uploads.lock().max = 2;
    let (rig, _) = volume(&remote);
    // The last segment must wait for its turn.
    while rig.store.segments.settled().len() <= crate::upload::concurrency::MAX_CONCURRENCY {
        rig.write(rig.create().unwrap(), 0, &[7; 30_000]).unwrap();
    }
    let (last, _) = rig.store.segments.settled().pop().unwrap();
    let store = Arc::downgrade(&rig.store);
    let upload_last = move |id: BlobId| {
        if id != last {
            assert!(matches!(store.upgrade().unwrap().sealer.seal(last), Ok(_) | Err(Error::NotFound)));
        }
    };
    assert!(remote.before_put.set(Box::new(upload_last)).is_ok());
    rig.reclaimer.run_once().unwrap();
    assert_eq!(rig.blobs()[&last].state, BlobState::Sealed);
    rig.assert_consistent("sealed by both");
}

#[test]
fn remote_files_are_defragmented_within_the_rate_limit() {
    const BLOCK: usize = 1000;
    let remote = Arc::new(RemoteStore::default());
    remote.uploads.lock().max = 2;
    let rig = Rig::over(SimDisk::new(), memory(), remote.clone(), small()).unwrap();
    let (ino, data) = (rig.create().unwrap(), Rng::with_seed(3).bytes(200 * BLOCK));
    for (at, block) in data.chunks(BLOCK).enumerate().rev() {
        rig.write(ino, (at * BLOCK) as u64, block).unwrap();
    }
    rig.collect().unwrap();
    let whole = 0..data.len() as u64;
    rig.store.note_fragmented(ino, whole.clone());
    remote.uploads.lock().unreachable = true;
    rig.clock.advance_ms(100_000);
    assert!(matches!(rig.reclaimer.run_once(), Err(Error::Unavailable(_))), "the error is reported");
    assert_eq!(rig.read(ino).unwrap(), data);
    remote.uploads.lock().unreachable = false;
    rig.collect().unwrap();
    assert_eq!(rig.extents(ino).unwrap().len(), 200, "until it is read again");
    rig.store.note_fragmented(ino, whole);
    let done = rig.collect().unwrap();
    assert_eq!(done.copied_bytes, data.len() as u64);
    assert!(rig.extents(ino).unwrap().len() <= 8, "{:?}", rig.extents(ino));
    assert_eq!(rig.read(ino).unwrap(), data);
    rig.assert_consistent("defragmented");
}

/// One listing covers many objects. Only an object missing from it needs a HEAD request.
#[test]
fn fsck_sends_no_head_request_for_a_listed_object() {
    let remote = Arc::new(RemoteStore::default());
    let (rig, _) = volume(&remote);
    rig.collect().unwrap();
    let blobs: Vec<BlobId> = rig.blobs().into_keys().collect();
    assert!(blobs.len() >= 4);
    remote.uploads.lock().heads = 0;
    let findings = rig.findings(false);
    assert_eq!((findings.len(), remote.uploads.lock().heads), (0, 0), "{findings:?}");
    nexus_kernel::block_on(remote.blobs.delete(blobs[1])).unwrap();
    let (cut, bytes) = (blobs[2], b"short");
    nexus_kernel::block_on(remote.blobs.delete(cut)).unwrap();
    nexus_kernel::block_on(
        remote.blobs.put(cut, &mut nexus_kernel::conformance::object_store::Memory::new(&bytes[..])),
    )
    .unwrap();
    let findings = rig.findings(false);
    assert_eq!((findings.len(), remote.uploads.lock().heads), (2, 1), "{findings:?}");
}

#[test]
fn an_unreachable_store_fails_the_pass_and_loses_nothing() {
    let remote = Arc::new(RemoteStore::default());
    let (rig, files) = volume(&remote);
    remote.uploads.lock().unreachable = true;
    rig.clock.advance_ms(1_000_000);
    assert!(matches!(rig.reclaimer.run_once(), Err(Error::Unavailable(_))));
    // Each upload thread may have started one.
    assert!((1..=8).contains(&remote.uploads.lock().tries));
    remote.uploads.lock().unreachable = false;
    assert!(rig.collect().unwrap().sealed >= 4);
    for (ino, data) in files {
        assert_eq!(rig.read(ino).unwrap(), data);
    }
    rig.assert_consistent("sent later");
}

/// The first upload blocks until a second starts, which needs a segment that fills up during the pass.
#[test]
fn a_segment_closed_during_a_pass_is_uploaded_by_that_pass() {
    let remote = Arc::new(RemoteStore::default());
    let config = crate::ContentConfig { stream_segment_bytes: 64 << 10, ..small() };
    let rig = Rig::over(SimDisk::new(), memory(), remote.clone(), config).unwrap();
    let (ino, data) = (rig.create().unwrap(), Rng::with_seed(1).bytes(256 << 10));
    let begun = |count| {
        let mut uploads = remote.uploads.lock();
        remote.begun.wait_while_for(&mut uploads, |uploads| uploads.tries < count, TIMEOUT);
        uploads.tries >= count
    };
    rig.write(ino, 0, &data[..100 << 10]).unwrap();
    assert_eq!(rig.store.segments.settled().len(), 1, "one is full");
    std::thread::scope(|scope| {
        let pass = scope.spawn(|| rig.reclaimer.run_once().unwrap());
        assert!(begun(1));
        rig.write(ino, 100 << 10, &data[100 << 10..]).unwrap();
        assert!(begun(2), "it was not sent");
        assert!(pass.join().unwrap().sent >= 2);
    });
    assert_eq!(rig.read(ino).unwrap(), data);
    rig.assert_consistent("sent while it was written");
}

#[test]
fn on_demand_uploads_run_in_parallel() {
    let remote = Arc::new(RemoteStore::default());
    let (rig, files) = volume(&remote);
    let blobs: Vec<_> = crate::metadata::member_blobs(&*rig.zone).unwrap().into_keys().collect();
    nexus_kernel::ContentStore::upload(&*rig.store, &blobs).unwrap();
    assert!((2..=8).contains(&remote.uploads.lock().max));
    assert_eq!(rig.store.unsealed_bytes(u64::MAX), 0);
    for (ino, data) in files {
        assert_eq!(rig.read(ino).unwrap(), data);
    }
    rig.collect().unwrap();
    rig.assert_consistent("uploaded");
}

/// After a restore from backup, only the store knows the lengths of its objects.
#[test]
fn a_failed_head_request_does_not_fail_the_pass() {
    let remote = Arc::new(RemoteStore::default());
    remote.uploads.lock().max = 2;
    let rig = Rig::over(SimDisk::new(), memory(), remote.clone(), small()).unwrap();
    let ino = rig.create().unwrap();
    rig.write(ino, 0, &[1; 5000]).unwrap();
    let blob = rig.extents(ino).unwrap()[0].1.blob;
    nexus_kernel::ContentStore::upload(&*rig.store, &[blob]).unwrap();
    rig.disk.remove(&Path::new(ROOT).join(format!("sums/{:016x}.sum", blob.0))).unwrap();
    for (fails_head, state) in [(true, BlobState::Open), (false, BlobState::Sealed)] {
        remote.uploads.lock().fails_head = fails_head;
        rig.reclaimer.run_once().unwrap();
        assert_eq!(rig.blobs()[&blob].state, state);
    }
}

/// Data is uploaded one second after the last write. A slow, steady writer causes a short burst of objects and then one
/// every ten seconds, and no data waits longer than 30 seconds.
#[test]
fn writes_are_uploaded_soon_and_in_few_objects() {
    let remote = Arc::new(RemoteStore::default());
    remote.uploads.lock().max = 2;
    let rig = Rig::over(SimDisk::new(), memory(), remote.clone(), small()).unwrap();
    let sent = || remote.uploads.lock().tries;
    let pass = |ms| {
        rig.clock.advance_ms(ms);
        rig.reclaimer.run_once().unwrap();
    };
    // Files created in quick succession share one object.
    for _ in 0..10 {
        let ino = rig.create().unwrap();
        rig.write(ino, 0, b"small").unwrap();
        pass(500);
        assert_eq!(sent(), 0, "writes are still arriving");
    }
    assert!(rig.reclaimer.until_due(10_000) <= 500);
    pass(500);
    assert_eq!((sent(), rig.store.unsealed_bytes(u64::MAX)), (1, 0));
    assert_eq!(rig.reclaimer.until_due(10_000), 10_000, "nothing waits");
    // Append a line every two seconds for ten minutes.
    let log = rig.create().unwrap();
    for line in 0..300 {
        rig.write(log, line * 4, b"line").unwrap();
        pass(2_000);
    }
    // The count includes the objects that small ones were merged into.
    assert!((50..=80).contains(&sent()), "{} objects", sent());
    // With a write every half second, the segment is never idle.
    let before = sent();
    for line in 300..540 {
        rig.write(log, line * 4, b"line").unwrap();
        pass(500);
    }
    assert!((3..=6).contains(&(sent() - before)), "{} objects in two minutes", sent() - before);
    pass(1_000_000);
    assert_eq!(rig.store.unsealed_bytes(u64::MAX), 0);
    assert_eq!(rig.read(log).unwrap(), b"line".repeat(540));
    rig.assert_consistent("sent soon");
}

/// Flushing files uploads their existing data. It does not wait for later writes or upload other files' segments.
#[test]
fn a_flush_uploads_only_the_given_files() {
    let remote = Arc::new(RemoteStore::default());
    // Let uploads proceed without waiting for a second one.
    remote.uploads.lock().max = 2;
    let rig = Rig::over(SimDisk::new(), memory(), remote, small()).unwrap();
    let zone = rig.zone.as_ref();
    let (wanted, other) = (rig.create().unwrap(), rig.create().unwrap());
    rig.write(wanted, 0, &Rng::with_seed(1).bytes(50_000)).unwrap();
    rig.write(other, 0, &Rng::with_seed(2).bytes(200_000)).unwrap();
    let mark = rig.store.newest_segment();
    assert_eq!(rig.store.flush_files(zone, &[wanted], mark, false).unwrap(), 50_000);
    rig.store.flush_files(zone, &[wanted], mark, true).unwrap();
    // Write more than fits in the segments up to `mark`.
    rig.write(wanted, 50_000, &Rng::with_seed(3).bytes(200_000)).unwrap();
    let mut steps = 0;
    while rig.store.flush_files(zone, &[wanted], mark, true).unwrap() > 0 {
        steps += 1;
        assert!(steps < 100, "it does not end");
    }
    assert!(rig.store.flush_files(zone, &[wanted], u64::MAX, false).unwrap() > 0, "later writes were flushed too");
    assert!(rig.store.flush_files(zone, &[other], u64::MAX, false).unwrap() > 0, "others were sent, too");
    assert_eq!(rig.store.flush_files(zone, &[wanted, other], 0, true).unwrap(), 0);
}

/// The daemon exits before it learns that an upload succeeded, and the store is unreachable at the next start. New
/// writes must not go to the segment that is already stored.
#[test]
fn a_segment_that_may_be_stored_takes_no_more_writes() {
    for (loses_response, unreachable) in [(true, true), (true, false), (false, true)] {
        let remote = Arc::new(RemoteStore::default());
        *remote.uploads.lock() = Uploads { loses_response, unreachable: !loses_response, max: 2, ..Uploads::default() };
        let disk = SimDisk::new();
        let metadata = memory();
        let old = Rng::with_seed(1).bytes(30_000);
        let new = Rng::with_seed(2).bytes(20_000);
        let rig = Rig::over(disk.clone(), metadata.clone(), remote.clone(), small()).unwrap();
        let ino = rig.create().unwrap();
        rig.write(ino, 0, &old).unwrap();
        rig.clock.advance_ms(1_000_000);
        assert!(
            matches!(rig.reclaimer.run_once(), Err(Error::Unavailable(_))),
            "mute {loses_response} away {unreachable}"
        );
        drop(rig);
        remote.uploads.lock().unreachable = unreachable;
        let rig = Rig::over(disk, metadata, remote.clone(), small()).unwrap();
        rig.write(ino, 30_000, &new).unwrap();
        *remote.uploads.lock() = Uploads { max: 2, ..Uploads::default() };
        rig.clock.advance_ms(1_000_000);
        rig.collect().unwrap();
        assert_eq!(
            rig.store.flush_files(&*rig.zone, &[ino], u64::MAX, false).unwrap(),
            0,
            "mute {loses_response} away {unreachable}"
        );
        assert_eq!(rig.read(ino).unwrap(), [old, new].concat(), "mute {loses_response} away {unreachable}");
        rig.assert_consistent("sent by the next");
    }
}

/// A daemon that was fenced off had an upload in flight, with a blob id that this one also allocates.
#[test]
fn a_foreign_object_with_the_same_id_is_replaced() {
    for others_len in [20_000, 5] {
        let remote = Arc::new(RemoteStore::default());
        remote.uploads.lock().max = 2;
        let rig = Rig::over(SimDisk::new(), memory(), remote.clone(), small()).unwrap();
        let (ino, data) = (rig.create().unwrap(), Rng::with_seed(43).bytes(20_000));
        rig.write(ino, 0, &data).unwrap();
        let blob = rig.extents(ino).unwrap()[0].1.blob;
        nexus_kernel::block_on(remote.blobs.put(blob, &mut Memory::new(vec![1; others_len]))).unwrap();
        rig.collect().unwrap();
        assert_eq!(rig.store.segments.phase_of(blob), crate::segment::table::BlobPhase::NotASegment);
        assert!(rig.read(ino).unwrap() == data);
        rig.assert_consistent("replaced");
    }
}
