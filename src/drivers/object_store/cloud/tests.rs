//! Tests of [`CloudStore`] over the client library's in-memory store and over directories.

use std::sync::atomic::AtomicU64;

use nexus_kernel::block_on;
use nexus_kernel::conformance::object_store::{Memory, run};
use object_store::memory::InMemory;

use super::*;

fn claimed(objects: &Arc<InMemory>, dir: &std::path::Path, volume: &str) -> Result<CloudStore> {
    static WORDS: AtomicU64 = AtomicU64::new(0);
    let mut store = CloudStore::over(objects.clone(), "memory".into(), "some/prefix".into())?;
    let word = format!("w{}", WORDS.fetch_add(1, Ordering::Relaxed));
    store.claim(Claimant { volume: volume.into(), word, file: dir.join("store") })?;
    Ok(store)
}

#[test]
fn conforms() {
    let dir = tempfile::tempdir().unwrap();
    run(&claimed(&Arc::default(), dir.path(), "v").unwrap(), dir.path());
}

fn at(url: &str, dir: &std::path::Path, volume: &str, word: &str) -> Result<CloudStore> {
    let mut store = CloudStore::open(&url.parse().unwrap(), &CloudOptions::default())?;
    store.claim(Claimant { volume: volume.into(), word: word.into(), file: dir.join("claim") })?;
    Ok(store)
}

#[test]
fn directory_and_memory_stores_conform() {
    let scratch = tempfile::tempdir().unwrap();
    for url in [format!("file://{}/a directory", scratch.path().display()), "memory://".to_owned()] {
        std::fs::create_dir_all(scratch.path().join("a directory")).unwrap();
        let claims = tempfile::tempdir().unwrap();
        let store = at(&url, claims.path(), "v", "w").unwrap();
        run(&store, scratch.path());
        // The claim can be released only once the store is empty.
        let id = BlobId::new(1, 99);
        block_on(store.put(id, &mut Memory::new("content"))).unwrap();
        assert_eq!(block_on(store.release()), Err(Error::Conflict), "{url}");
        for blob in block_on(store.list(BlobId::NONE, 1000)).unwrap() {
            block_on(store.delete(blob.id)).unwrap();
        }
        assert_eq!(block_on(store.release()), Ok(()));
        assert_eq!(store.owner(), Ok(None));
        assert!(block_on(store.put(id, &mut Memory::new("x"))).is_err(), "{url}: stored without a claim");
    }
    assert_eq!(std::fs::read_dir(scratch.path().join("a directory")).unwrap().count(), 0);
}

#[test]
fn a_directory_has_one_volume_and_one_daemon() {
    let (dir, one, two) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let url = format!("file://{}", dir.path().display());
    let old = at(&url, one.path(), "v", "first").unwrap();
    let id = BlobId::new(1, 1);
    block_on(old.put(id, &mut Memory::new("content"))).unwrap();
    assert!(matches!(at(&url, two.path(), "other", "x"), Err(Error::Corrupt(text)) if text.contains("another volume")));
    std::fs::copy(one.path().join("claim"), two.path().join("claim")).unwrap();
    std::fs::write(dir.path().join("blobs/0000000000000001#1"), "half").unwrap();
    let copy = at(&url, two.path(), "v", "second").unwrap();
    assert!(!dir.path().join("blobs/0000000000000001#1").exists(), "a partial upload was not removed");
    assert!(matches!(block_on(old.delete(id)), Err(Error::Unavailable(text)) if text.contains("taken over")));
    assert!(block_on(old.put(BlobId::new(1, 2), &mut Memory::new("more"))).is_err());
    // The disk is unmounted, leaving an empty directory. Nothing counts as deleted and nothing is stored.
    std::fs::rename(dir.path().join("NEXUS"), dir.path().join("elsewhere")).unwrap();
    std::fs::rename(dir.path().join("blobs"), dir.path().join("elsewhere.blobs")).unwrap();
    assert!(matches!(block_on(copy.get(id, 0..1)), Err(Error::Unavailable(_))));
    assert!(matches!(block_on(copy.put(BlobId::new(1, 3), &mut Memory::new("x"))), Err(Error::Unavailable(_))));
    std::fs::rename(dir.path().join("elsewhere"), dir.path().join("NEXUS")).unwrap();
    std::fs::rename(dir.path().join("elsewhere.blobs"), dir.path().join("blobs")).unwrap();
    assert_eq!(block_on(copy.get(id, 0..7)).unwrap(), "content");
}

#[test]
fn a_directory_whose_disk_is_missing_is_not_claimed_again() {
    let (dir, claims) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (disk, away) = (dir.path().join("disk"), dir.path().join("away"));
    std::fs::create_dir(&disk).unwrap();
    let url = format!("file://{}", disk.display());
    drop(at(&url, claims.path(), "v", "first").unwrap());
    std::fs::rename(&disk, &away).unwrap();
    std::fs::create_dir(&disk).unwrap();
    assert!(
        matches!(at(&url, claims.path(), "v", "second"), Err(Error::Corrupt(text)) if text.contains("not mounted"))
    );
    assert!(!disk.join("NEXUS").exists());
    std::fs::remove_dir_all(&disk).unwrap();
    std::fs::rename(&away, &disk).unwrap();
    drop(at(&url, claims.path(), "v", "third").unwrap());
}

#[test]
fn large_blobs_use_multipart_upload() {
    let dir = tempfile::tempdir().unwrap();
    let store = claimed(&Arc::default(), dir.path(), "v").unwrap();
    let bytes: Vec<u8> = (0..20_000_001_u32).map(|i| (i / 7) as u8).collect();
    let id = BlobId::new(3, 9);
    let before = store.stats().unwrap();
    assert!(matches!(block_on(store.put(id, &mut Memory::failing(bytes.clone(), 15_000_000))), Err(Error::Io(_))));
    assert_eq!(block_on(store.head(id)), Err(Error::NotFound));
    block_on(store.put(id, &mut Memory::new(bytes.clone()))).unwrap();
    assert_eq!(block_on(store.get(id, 0..20_000_001)).unwrap(), bytes);
    assert_eq!(block_on(store.put(id, &mut Memory::new(bytes.clone()))), Err(Error::Exists));
    let after = store.stats().unwrap();
    assert!(after.bytes_up - before.bytes_up >= 20_000_001 && after.puts - before.puts >= 5, "{after:?}");
}

#[test]
fn a_prefix_has_one_volume_and_one_daemon() {
    let (objects, one, two) = (Arc::default(), tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let old = claimed(&objects, one.path(), "v").unwrap();
    let id = BlobId::new(1, 1);
    block_on(old.put(id, &mut Memory::new("content"))).unwrap();
    assert!(
        matches!(claimed(&objects, two.path(), "other"), Err(Error::Corrupt(text)) if text.contains("another volume"))
    );
    // A copy of the data directory is opened while the first daemon is still running.
    std::fs::copy(one.path().join("store"), two.path().join("store")).unwrap();
    let copy = claimed(&objects, two.path(), "v").unwrap();
    assert!(matches!(block_on(old.delete(id)), Err(Error::Unavailable(text)) if text.contains("taken over")));
    assert!(block_on(old.put(BlobId::new(1, 2), &mut Memory::new("more"))).is_err());
    assert!(old.stats().unwrap().is_taken_over && !copy.stats().unwrap().is_taken_over);
    block_on(copy.put(BlobId::new(1, 3), &mut Memory::new("more"))).unwrap();
    // The original data directory can no longer be opened.
    assert!(matches!(claimed(&objects, one.path(), "v"), Err(Error::Corrupt(text)) if text.contains("copy")));
    assert_eq!(block_on(copy.get(id, 0..7)).unwrap(), "content");
}

/// A store that was unreachable when it was opened is claimed by the first write, and several writes may race.
#[test]
fn concurrent_writes_claim_once() {
    for round in 0..20 {
        let (objects, dir) = (Arc::new(InMemory::new()), tempfile::tempdir().unwrap());
        let mut store = CloudStore::over(objects, "memory".into(), "some/prefix".into()).unwrap();
        let claimant = Claimant { volume: "v".into(), word: "w".into(), file: dir.path().join("store") };
        store.fence = Some(Fence::new(claimant, None));
        let put = |n| block_on(store.put(BlobId::new(1, n), &mut Memory::new("content")));
        let puts: Vec<_> = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..8).map(|n| scope.spawn(move || put(n))).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        assert_eq!(puts, vec![Ok(()); 8], "round {round}");
        assert_eq!(store.stats().unwrap().puts, 9);
    }
}

#[test]
fn an_emptied_bucket_is_unavailable_rather_than_empty() {
    let (objects, dir) = (Arc::new(InMemory::new()), tempfile::tempdir().unwrap());
    let store = claimed(&objects, dir.path(), "v").unwrap();
    let id = BlobId::new(1, 1);
    assert_eq!(block_on(store.head(id)), Err(Error::NotFound));
    block_on(objects.delete(&Key::from("some/prefix/NEXUS"))).unwrap();
    assert!(matches!(block_on(store.head(id)), Err(Error::Unavailable(_))));
    assert!(matches!(block_on(store.get(id, 0..1)), Err(Error::Unavailable(_))));
}

#[test]
fn a_probe_tries_everything_and_leaves_nothing() {
    use futures_util::StreamExt;
    let objects = Arc::new(InMemory::new());
    let store = CloudStore::over(objects.clone(), "memory".into(), "some/prefix".into()).unwrap();
    let steps = store.probe("word");
    let what: Vec<_> = steps.iter().map(|step| (step.what, step.outcome.is_ok())).collect();
    let all = [
        "list",
        "store",
        "store only what is not there",
        "replace only what is unchanged",
        "read a range",
        "store in parts",
        "read a large object",
        "find what was stored",
    ];
    let expected: Vec<_> = all.into_iter().chain(["delete"]).map(|what| (what, true)).collect();
    assert_eq!(what, expected, "{steps:?}");
    use object_store::ObjectStore as _;
    assert!(block_on(objects.list(None).next()).is_none(), "something is left");
}

#[test]
fn without_a_claim_nothing_is_changed() {
    let store = CloudStore::over(Arc::new(InMemory::new()), "memory".into(), String::new()).unwrap();
    assert_eq!(block_on(store.put(BlobId::new(1, 1), &mut Memory::new("x"))), Err(Error::ReadOnly));
    assert_eq!(block_on(store.delete(BlobId::new(1, 1))), Err(Error::ReadOnly));
}

/// A demand read overtakes all prefetches that were queued earlier.
#[test]
fn demand_overtakes_prefetch() {
    const LEN: u64 = 512 << 10;
    let (objects, dir) = (Arc::new(InMemory::new()), tempfile::tempdir().unwrap());
    let id = BlobId::new(1, 1);
    block_on(claimed(&objects, dir.path(), "v").unwrap().put(id, &mut Memory::new(vec![7; LEN as usize]))).unwrap();
    let limits = StoreLimits { max_requests: Some(2), download: Some(2 << 20), upload: None };
    let limiter = Limiter::new(limits);
    let limited = Arc::new(Limited::new(objects, limiter.clone()));
    let store = CloudStore::over(limited, "memory".into(), "some/prefix".into()).unwrap();
    let (store, done) = (&store, &parking_lot::Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(move || {
                block_on(store.get_low_priority(id, 0..LEN)).unwrap();
                done.lock().push("ahead");
            });
        }
        while limiter.waiting() < 4 {
            std::thread::yield_now();
        }
        block_on(store.get(id, 0..LEN)).unwrap();
        done.lock().push("demand");
    });
    assert_eq!(*done.lock(), ["demand", "ahead", "ahead", "ahead", "ahead"]);
}

#[test]
fn on_a_slow_link_content_uploads_overlap_the_claim_check_but_depend_on_it() {
    use object_store::throttle::{ThrottleConfig, ThrottledStore};
    /// Content, or a backup.
    struct Source(Memory, bool);
    impl BlobSource for Source {
        fn len(&self) -> u64 {
            self.0.len()
        }
        fn next(&mut self, max: usize) -> Result<Bytes> {
            self.0.next(max)
        }
        fn is_content(&self) -> bool {
            self.1
        }
    }
    // Its id is like any other, as in an encrypted store.
    let backup = BlobId::new(1, 2);
    let (objects, one, two) = (Arc::new(InMemory::new()), tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let slow = ThrottleConfig { wait_get_per_call: std::time::Duration::from_millis(20), ..ThrottleConfig::default() };
    let far = Arc::new(ThrottledStore::new(objects.clone() as Arc<dyn object_store::ObjectStore>, slow));
    let mut old = CloudStore::over(far, "memory".into(), "some/prefix".into()).unwrap();
    old.claim(Claimant { volume: "v".into(), word: "old".into(), file: one.path().join("store") }).unwrap();
    let (mark, put) =
        (old.remote.key("NEXUS"), |id| block_on(old.put(id, &mut Source(Memory::new("bytes"), id != backup))));
    let read_mark = || block_on(block_on(objects.get(&mark)).unwrap().bytes()).unwrap();
    let olds = read_mark();
    std::fs::copy(one.path().join("store"), two.path().join("store")).unwrap();
    let copy = claimed(&objects, two.path(), "v").unwrap();
    let copys = read_mark();
    // A takeover right after a passed check, followed by a content upload or by a backup.
    for (n, first, arrives) in [(10, BlobId::new(1, 1), true), (20, backup, false)] {
        block_on(objects.put(&mark, olds.clone().into())).unwrap();
        put(BlobId::new(1, n)).unwrap();
        block_on(objects.put(&mark, copys.clone().into())).unwrap();
        for (id, arrives) in [(first, arrives), (BlobId::new(1, n + 1), false)] {
            assert!(matches!(put(id), Err(Error::Unavailable(text)) if text.contains("taken over")));
            assert_eq!(block_on(copy.head(id)).is_ok(), arrives, "{id:?}");
        }
    }
}

#[test]
fn a_full_segment_is_one_request_when_it_is_encrypted_and_takes_little_memory_when_it_is_mapped() {
    /// Records how much memory is reserved when it is read.
    struct Mapped(Memory, Arc<StoreMemory>, u64);
    impl BlobSource for Mapped {
        fn len(&self) -> u64 {
            self.0.len()
        }
        fn next(&mut self, max: usize) -> Result<Bytes> {
            self.2 = self.1.held();
            self.0.next(max)
        }
        fn map(&mut self) -> bool {
            true
        }
    }
    let dir = tempfile::tempdir().unwrap();
    let store = claimed(&Arc::default(), dir.path(), "v").unwrap();
    let mut source = Mapped(Memory::new(vec![7; (8 << 20) + 4096]), store.memory.clone(), 0);
    let before = store.stats().unwrap().puts;
    block_on(store.put(BlobId::new(1, 1), &mut source)).unwrap();
    assert_eq!((store.stats().unwrap().puts - before, source.2), (1, 1 << 20));
}
