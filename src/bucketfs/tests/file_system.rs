//! Tests of [`BucketFs`] through the [`FileSystem`] trait.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Barrier;
use std::time::{Duration, Instant};

use nexus_drivers::object_store::{Bucket, ObjectPrefetcher, TransferMemory};
use nexus_kernel::command::NewKind;
use nexus_kernel::vfs::{CachePolicy, FileSystem, Groups, OpenFlags, Position, RequestContext};
use nexus_kernel::{Error, FileId, conformance};

use crate::{BucketConfig, BucketFs};

const CTX: &RequestContext = &RequestContext::ROOT;
const ROOT: FileId = FileId::ROOT;
const HOUR: Duration = Duration::from_secs(3600);

fn start(staging_dir: &Path, refresh: Duration) -> BucketFs {
    let prefetcher = ObjectPrefetcher::new(TransferMemory::new(32 << 20).share()).unwrap();
    let config = BucketConfig { refresh, ..BucketConfig::new(staging_dir) };
    BucketFs::start(Bucket::in_memory().unwrap(), config, prefetcher).unwrap()
}

fn object_sizes(fs: &BucketFs) -> Vec<u64> {
    fs.state.client.bucket.page("", false, None, 9).unwrap().objects.iter().map(|object| object.size).collect()
}

#[test]
fn it_conforms_with_and_without_caching() {
    for refresh in [Duration::ZERO, HOUR] {
        let staging = tempfile::tempdir().unwrap();
        conformance::file_system::run(&start(staging.path(), refresh), ROOT);
    }
}

#[test]
fn only_one_of_several_concurrent_creates_succeeds() {
    let staging = tempfile::tempdir().unwrap();
    let (fs, barrier) = (start(staging.path(), Duration::ZERO), Barrier::new(4));
    for name in (0..30).map(|number| format!("f{number}")) {
        let create = || {
            barrier.wait();
            fs.create(CTX, ROOT, name.as_bytes(), 0o644, OpenFlags::WRITE).err()
        };
        let errors = std::thread::scope(|scope| [(); 4].map(|()| scope.spawn(create)).map(|task| task.join().unwrap()));
        assert_eq!(Vec::from_iter(errors.into_iter().flatten()), vec![Error::Exists; 3]);
    }
}

#[test]
fn an_exclusive_create_claims_the_name_unless_a_directory_has_it() {
    let staging = tempfile::tempdir().unwrap();
    let fs = start(staging.path(), Duration::ZERO);
    let exclusive = OpenFlags { exclusive: true, ..OpenFlags::WRITE };
    fs.mknod(CTX, ROOT, b"dir", NewKind::Directory, 0o755).unwrap();
    assert_eq!(fs.create(CTX, ROOT, b"dir", 0o644, exclusive).err(), Some(Error::Exists));
    fs.create(CTX, ROOT, b"plain", 0o644, OpenFlags::WRITE).unwrap();
    assert!(object_sizes(&fs).is_empty());
    fs.create(CTX, ROOT, b"lock", 0o644, exclusive).unwrap();
    assert_eq!(object_sizes(&fs), [0]);
}

#[test]
fn a_flush_from_an_unknown_process_of_a_mount_leaves_the_upload_to_the_release() {
    let staging = tempfile::tempdir().unwrap();
    let fs = start(staging.path(), Duration::ZERO);
    let mut ctx = RequestContext::ROOT;
    ctx.groups = Groups::OfProcess;
    let (file, opened) = fs.create(&ctx, ROOT, b"f", 0o644, OpenFlags::WRITE).unwrap();
    fs.write(&ctx, file.node, opened.handle, Position::End, b"data").unwrap();
    fs.flush(&ctx, file.node, opened.handle, 0).unwrap();
    assert!(object_sizes(&fs).is_empty());
    fs.release(&ctx, file.node, opened.handle).unwrap();
    assert_eq!(object_sizes(&fs), [4]);
}

#[test]
fn a_failed_flush_is_reported_and_resumed_after_a_restart() {
    let staging = tempfile::tempdir().unwrap();
    let prefetcher = ObjectPrefetcher::new(TransferMemory::new(32 << 20).share()).unwrap();
    let fs = BucketFs::without_retries(Bucket::in_memory().unwrap(), BucketConfig::new(staging.path()), prefetcher);
    let (file, opened) = fs.create(CTX, ROOT, b"f", 0o644, OpenFlags::WRITE).unwrap();
    assert_eq!(opened.version, None);
    fs.write(CTX, file.node, opened.handle, Position::End, b"data").unwrap();
    *fs.state.client.failed.lock() = Some(Instant::now() + HOUR);
    for _ in 0..2 {
        assert!(matches!(fs.flush(CTX, file.node, opened.handle, 0), Err(Error::Unavailable(_))));
    }
    fs.release(CTX, file.node, opened.handle).unwrap();
    assert_eq!(fs.waiting_files(), 1);
    drop(fs);

    let (fs, deadline) = (start(staging.path(), Duration::ZERO), Instant::now() + Duration::from_secs(60));
    while fs.waiting_files() > 0 && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(5));
    }
    assert_eq!(object_sizes(&fs), [4]);
}

#[test]
fn dots_and_accepted_entries_each_take_one_reference() {
    let staging = tempfile::tempdir().unwrap();
    let fs = start(staging.path(), HOUR);
    let dir = fs.mknod(CTX, ROOT, b"dir", NewKind::Directory, 0o755).unwrap().node;
    let sub = fs.mknod(CTX, dir, b"sub", NewKind::Directory, 0o755).unwrap().node;
    fs.mknod(CTX, sub, b"file", NewKind::Regular, 0o644).unwrap();
    fs.lookup(CTX, dir, b".").unwrap();
    fs.lookup(CTX, sub, b"..").unwrap();
    let handle = fs.opendir(CTX, ROOT).unwrap();
    for flow in [ControlFlow::Break(()), ControlFlow::Continue(())] {
        fs.readdir(CTX, ROOT, handle, 2, true, &mut |entry| {
            assert_eq!(entry.attr.map(|attr| attr.node), Some(dir));
            flow
        })
        .unwrap();
    }
    let policy = fs.cache().policy(dir);
    assert!(matches!(policy, CachePolicy::Expires { ttl, negative_ttl: HOUR } if ttl > HOUR / 2), "{policy:?}");
    fs.forget(dir, 3);
    assert!(fs.cache().peek(dir).is_some());
    fs.forget(dir, 1);
    assert_eq!(fs.getattr(CTX, dir, None), Err(Error::Stale));
}
