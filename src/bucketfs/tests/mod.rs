//! Tests on an in-memory bucket.

mod file_system;
mod properties;

use std::time::{Duration, Instant};

use nexus_drivers::object_store::{Bucket, ObjectPrefetcher, Properties, TransferMemory};
use nexus_kernel::Error;
use nexus_kernel::command::RenameMode;
use nexus_kernel::vfs::{Position, SetAttr};

use crate::inodes::ROOT;
use crate::listing::Listing;
use crate::staging::Staged;
use crate::state::{BucketConfig, State};

fn bucket_state(staging_dir: &std::path::Path) -> State {
    let config = BucketConfig {
        refresh: Duration::ZERO,
        read_only: false,
        keep_mtime: false,
        volume: Default::default(),
        uid: 0,
        gid: 0,
        staging_dir: staging_dir.to_owned(),
    };
    State::new(
        Bucket::in_memory().unwrap(),
        config,
        ObjectPrefetcher::new(TransferMemory::new(32 << 20).share()).unwrap(),
    )
}

/// Opens a file as `O_CREAT | O_TRUNC` does.
fn open_truncated(fs: &State, parent: u64, name: &[u8]) -> (u64, u64) {
    let Some((id, _)) = fs.lookup(parent, name).unwrap() else { return fs.create(parent, name).unwrap() };
    let handle = fs.open(id, true).unwrap();
    fs.truncate(id, 0).unwrap();
    (id, handle)
}

fn write(fs: &State, parent: u64, name: &str, content: &[u8]) -> u64 {
    let (id, handle) = open_truncated(fs, parent, name.as_bytes());
    fs.write(id, Position::At(0), content).unwrap();
    fs.commit(id).unwrap();
    fs.release(id, handle);
    id
}

fn named(fs: &State, name: &str) -> u64 {
    fs.lookup(ROOT, name.as_bytes()).unwrap().unwrap().0
}

fn read(fs: &State, id: u64) -> Result<Vec<u8>, Error> {
    let handle = fs.open(id, false)?;
    let mut out = vec![0; 1 << 20];
    let read = fs.read(id, handle, 0, &mut out);
    fs.release(id, handle);
    out.truncate(read?);
    Ok(out)
}

#[test]
fn files_are_written_read_renamed_and_deleted() {
    let staging_dir = tempfile::tempdir().unwrap();
    let fs = bucket_state(staging_dir.path());
    let dir = fs.mkdir(ROOT, b"d").unwrap();
    let id = write(&fs, dir, "f", b"content");
    assert_eq!(read(&fs, id).unwrap(), b"content");
    assert_eq!(fs.getattr(id).unwrap().inode.size, 7);
    assert_eq!(fs.rmdir(ROOT, b"d"), Err(Error::NotEmpty));
    assert_eq!(fs.create_new(dir, b"f"), Err(Error::Exists));
    fs.setattr(id, &SetAttr { size: Some(3), ..SetAttr::default() }).unwrap();
    assert_eq!(read(&fs, id).unwrap(), b"con");
    write(&fs, dir, "g", b"g");
    assert_eq!(fs.rename(dir, b"f", dir, b"g", RenameMode::NoReplace), Err(Error::Exists));
    fs.rename(dir, b"f", dir, b"g", RenameMode::Replace).unwrap();
    assert!(fs.lookup(dir, b"f").unwrap().is_none());
    fs.rename(ROOT, b"d", ROOT, b"e", RenameMode::Replace).unwrap();
    assert!(fs.lookup(ROOT, b"d").unwrap().is_none());
    let (dir, _) = fs.lookup(ROOT, b"e").unwrap().unwrap();
    let (id, _) = fs.lookup(dir, b"g").unwrap().unwrap();
    assert_eq!(read(&fs, id).unwrap(), b"con");
    fs.unlink(dir, b"g").unwrap();
    fs.rmdir(ROOT, b"e").unwrap();
    assert!(fs.lookup(ROOT, b"e").unwrap().is_none());
}

/// Replaces the object `f` with `len` bytes, as another client would.
fn replace_remotely(fs: &State, staging_dir: &std::path::Path, byte: u8, len: u64) {
    let other = staging_dir.join("other");
    std::fs::write(&other, vec![byte; len as usize]).unwrap();
    fs.client.bucket.put("f", &std::fs::File::open(&other).unwrap(), len, &Properties::default(), &|| true).unwrap();
}

#[test]
fn a_rename_keeps_objects_written_concurrently() {
    let staging_dir = tempfile::tempdir().unwrap();
    let fs = bucket_state(staging_dir.path());
    let dir = fs.mkdir(ROOT, b"d").unwrap();
    write(&fs, dir, "f", b"old");
    let store = |key: &'static str, path: std::path::PathBuf| {
        std::fs::write(&path, "newer").unwrap();
        move |bucket: &Bucket| {
            bucket.put(key, &std::fs::File::open(path).unwrap(), 5, &Properties::default(), &|| true).unwrap();
        }
    };
    *fs.after_copy_hook.lock() = Some(Box::new(store("d/f", staging_dir.path().join("other"))));
    fs.rename(dir, b"f", dir, b"g", RenameMode::Replace).unwrap();
    let read_at = |dir, name| read(&fs, fs.lookup(dir, name).unwrap().unwrap().0).unwrap();
    assert_eq!(read_at(dir, b"g"), b"newer");
    assert!(fs.lookup(dir, b"f").unwrap().is_none());
    for (key, from, to) in [("d/g", "d", "e"), ("e/h", "e", "k")] {
        *fs.after_copy_hook.lock() = Some(Box::new(store(key, staging_dir.path().join("other"))));
        fs.rename(ROOT, from.as_bytes(), ROOT, to.as_bytes(), RenameMode::Replace).unwrap();
    }
    let (dir, _) = fs.lookup(ROOT, b"k").unwrap().unwrap();
    assert_eq!((read_at(dir, b"g"), read_at(dir, b"h")), (b"newer".to_vec(), b"newer".to_vec()));
    assert!(fs.lookup(ROOT, b"e").unwrap().is_none());
}

#[test]
fn a_changed_object_never_gives_mixed_bytes() {
    let staging_dir = tempfile::tempdir().unwrap();
    let mut fs = bucket_state(staging_dir.path());
    fs.config.refresh = Duration::from_secs(1000);
    let id = write(&fs, ROOT, "f", &vec![1; 400_000]);
    let handle = fs.open(id, false).unwrap();
    let mut out = vec![0; 1000];
    assert_eq!(fs.read(id, handle, 0, &mut out), Ok(1000));
    replace_remotely(&fs, staging_dir.path(), 2, 400_000);
    assert_eq!(fs.read(id, handle, 300_000, &mut out), Err(Error::Stale));
    fs.release(id, handle);
    assert_eq!(read(&fs, id).unwrap(), vec![2; 400_000]);
}

/// The earlier reader would otherwise be served from prefetched data.
#[test]
fn prefetched_data_of_an_old_version_is_not_served() {
    let staging_dir = tempfile::tempdir().unwrap();
    let fs = bucket_state(staging_dir.path());
    let id = write(&fs, ROOT, "f", &vec![1; 400_000]);
    let older = fs.open(id, false).unwrap();
    let mut out = vec![0; 1000];
    assert_eq!(fs.read(id, older, 0, &mut out), Ok(1000));
    replace_remotely(&fs, staging_dir.path(), 2, 400_000);
    assert_eq!(fs.open(id, false), Err(Error::Stale), "Linux resolves the name again");
    assert_eq!(read(&fs, named(&fs, "f")).unwrap(), vec![2; 400_000]);
    assert_eq!(fs.read(id, older, 300_000, &mut out), Err(Error::Stale));
}

#[test]
fn cached_pages_are_valid_only_for_the_same_version() {
    let staging_dir = tempfile::tempdir().unwrap();
    let fs = bucket_state(staging_dir.path());
    let id = write(&fs, ROOT, "f", b"first");
    let cached = std::cell::Cell::new(None);
    let keeps = |reads: bool| {
        let handle = fs.open(id, false).unwrap();
        let version = fs.version(id, handle);
        let keeps = version.is_some() && version == cached.get();
        if reads {
            fs.read(id, handle, 0, &mut [0; 10]).unwrap();
            cached.set(version);
        }
        fs.release(id, handle);
        keeps
    };
    assert_eq!([keeps(false), keeps(true), keeps(false), keeps(true)], [false, false, true, true]);
    replace_remotely(&fs, staging_dir.path(), 2, 5);
    assert_eq!([keeps(true), keeps(true)], [false, true]);
    let handle = fs.open(id, true).unwrap();
    fs.write(id, Position::At(0), b"x").unwrap();
    *fs.client.failed.lock() = Some(Instant::now());
    assert!(fs.commit(id).is_err());
    fs.release(id, handle);
    *fs.client.failed.lock() = None;
    fs.retry_kept().unwrap();
    assert_eq!([keeps(true), keeps(true)], [false, true], "after a retried upload");
}

/// A file that is open for writing keeps its inode.
#[test]
fn a_writable_handle_is_stale_once_a_new_version_is_seen() {
    let staging_dir = tempfile::tempdir().unwrap();
    let fs = bucket_state(staging_dir.path());
    let id = write(&fs, ROOT, "f", &vec![1; 400_000]);
    let handle = fs.open(id, true).unwrap();
    let mut out = vec![0; 1000];
    assert_eq!(fs.read(id, handle, 0, &mut out), Ok(1000));
    replace_remotely(&fs, staging_dir.path(), 2, 500_000);
    for offset in [300_000, 400_000, 450_000] {
        assert_eq!(fs.getattr(id).unwrap().inode.size, 500_000);
        assert_eq!(fs.read(id, handle, offset, &mut out), Err(Error::Stale), "at {offset}");
    }
    fs.release(id, handle);
    assert_eq!(read(&fs, id).unwrap(), vec![2; 500_000]);
}

#[test]
fn a_late_release_keeps_the_changes_of_another_handle() {
    let staging_dir = tempfile::tempdir().unwrap();
    let fs = bucket_state(staging_dir.path());
    let id = write(&fs, ROOT, "f", b"first");
    let (earlier, handle) = (fs.open(id, true).unwrap(), fs.open(id, true).unwrap());
    fs.write(id, Position::At(0), b"other").unwrap();
    fs.release(id, earlier);
    fs.commit(id).unwrap();
    fs.release(id, handle);
    assert_eq!(read(&fs, id).unwrap(), b"other");
}

#[test]
fn a_write_after_a_failed_fetch_is_uploaded() {
    let staging_dir = tempfile::tempdir().unwrap();
    let fs = bucket_state(staging_dir.path());
    let id = write(&fs, ROOT, "f", b"first");
    let handle = fs.open(id, true).unwrap();
    *fs.client.failed.lock() = Some(Instant::now());
    assert!(fs.write(id, Position::At(0), b"x").is_err());
    *fs.client.failed.lock() = None;
    assert_eq!(fs.write(id, Position::At(0), b"o"), Ok(1));
    fs.commit(id).unwrap();
    fs.release(id, handle);
    assert_eq!(read(&fs, id).unwrap(), b"oirst");
}

#[test]
fn a_failed_truncation_has_no_later_effect() {
    let staging_dir = tempfile::tempdir().unwrap();
    let fs = bucket_state(staging_dir.path());
    let id = write(&fs, ROOT, "f", b"content");
    *fs.client.failed.lock() = Some(Instant::now());
    let truncated = fs.setattr(id, &SetAttr { size: Some(0), ..SetAttr::default() });
    assert!(matches!(truncated, Err(Error::Unavailable(_))), "{truncated:?}");
    *fs.client.failed.lock() = None;
    assert_eq!(read(&fs, id).unwrap(), b"content");
}

fn request_counts(fs: &State) -> (u64, u64) {
    let traffic = fs.client.bucket.traffic();
    (traffic.lists, traffic.gets)
}

/// Lists the root and returns the number of entries.
fn list(fs: &State) -> usize {
    let mut listing = Listing::new(String::new(), Vec::new());
    let (mut position, mut rows) = (0, 0);
    while let Some((_, next)) = listing.at(position, |token| fs.client.page("", "", token)).unwrap() {
        (position, rows) = (next, rows + 1);
    }
    rows
}

#[test]
fn listed_files_read_in_order_are_prefetched() {
    let staging_dir = tempfile::tempdir().unwrap();
    let mut fs = bucket_state(staging_dir.path());
    for number in 10..60_u8 {
        write(&fs, ROOT, &format!("f{number}"), &vec![number; 5000]);
    }
    fs.config.refresh = Duration::from_secs(1000);
    assert_eq!(list(&fs), 50);
    let (lists, gets) = request_counts(&fs);
    for number in 10..40_u8 {
        let name = format!("f{number}");
        let (id, _) = fs.lookup(ROOT, name.as_bytes()).unwrap().unwrap();
        assert_eq!(read(&fs, id).unwrap(), vec![number; 5000]);
        if number == 20 {
            // The following files have been requested, or are about to be.
            while request_counts(&fs).1 < gets + 20 {
                std::thread::yield_now();
            }
        }
    }
    assert_eq!(request_counts(&fs).0, lists, "the listing covers every lookup");
    let (_, after) = request_counts(&fs);
    assert!(after <= gets + 50, "{} requests for 30 files of 50", after - gets);
}

#[test]
fn a_listing_that_has_expired_is_fetched_again_as_a_page() {
    let staging_dir = tempfile::tempdir().unwrap();
    let mut fs = bucket_state(staging_dir.path());
    (10..60).for_each(|number| drop(fs.client.bucket.create(&format!("f{number}")).unwrap()));
    fs.config.refresh = Duration::from_secs(1000);
    assert_eq!(list(&fs), 50);
    // Evicts the entries, as a larger directory would.
    let filler = nexus_drivers::object_store::Page {
        prefixes: (0..=100_000).map(|n| format!("x/{n}")).collect(),
        ..Default::default()
    };
    fs.client.cache.lock().note("x", &filler, Instant::now());
    fs.client.cache.lock().note("x", &Default::default(), Instant::now());
    let (lists, _) = request_counts(&fs);
    (10..60).for_each(|number| assert!(fs.lookup(ROOT, format!("f{number}").as_bytes()).unwrap().is_some()));
    assert_eq!(request_counts(&fs).0 - lists, 2, "one request for the first name, and one for its page");
}

/// `--refresh 0`.
#[test]
fn no_object_is_fetched_twice_without_caching() {
    let staging_dir = tempfile::tempdir().unwrap();
    let fs = bucket_state(staging_dir.path());
    for number in 10..60_u8 {
        write(&fs, ROOT, &format!("f{number}"), &vec![number; 5000]);
    }
    assert_eq!(list(&fs), 50);
    let (_, gets) = request_counts(&fs);
    for number in 10..60_u8 {
        let (id, _) = fs.lookup(ROOT, format!("f{number}").as_bytes()).unwrap().unwrap();
        assert_eq!(read(&fs, id).unwrap(), vec![number; 5000]);
    }
    assert_eq!(request_counts(&fs).1 - gets, 50);
}

#[test]
fn local_changes_show_at_once_and_remote_ones_after_revalidation() {
    let staging_dir = tempfile::tempdir().unwrap();
    let mut fs = bucket_state(staging_dir.path());
    write(&fs, ROOT, "f", b"first");
    write(&fs, ROOT, "g", b"g");
    fs.config.refresh = Duration::from_secs(1000);
    assert_eq!(list(&fs), 2);
    let size = |fs: &State, name: &[u8]| fs.lookup(ROOT, name).unwrap().map(|(_, attr)| attr.inode.size);
    replace_remotely(&fs, staging_dir.path(), 2, 7);
    assert_eq!(size(&fs, b"f"), Some(5), "the attributes are cached");
    let (id, _) = fs.lookup(ROOT, b"f").unwrap().unwrap();
    assert_eq!(read(&fs, id), Err(Error::Stale), "the new content is not read as the old version");
    assert_eq!(read(&fs, id).unwrap(), [2; 7]);
    fs.unlink(ROOT, b"g").unwrap();
    assert_eq!(size(&fs, b"g"), None);
    fs.rename(ROOT, b"f", ROOT, b"h", RenameMode::Replace).unwrap();
    assert_eq!((size(&fs, b"f"), size(&fs, b"h")), (None, Some(7)));
    write(&fs, ROOT, "h", b"longer than before");
    assert_eq!(size(&fs, b"h"), Some(18));
}

#[test]
fn an_open_reader_does_not_hide_remote_changes() {
    let staging_dir = tempfile::tempdir().unwrap();
    let fs = bucket_state(staging_dir.path());
    let id = write(&fs, ROOT, "f", b"first");
    let reader = fs.open(id, false).unwrap();
    write(&fs, ROOT, "f", b"second");
    assert_eq!(fs.getattr(id).unwrap().inode.size, 6);
    assert_eq!(fs.read(id, reader, 0, &mut [0; 9]), Ok(6), "a reader sees local writes");
    replace_remotely(&fs, staging_dir.path(), 2, 6);
    assert_eq!(read(&fs, named(&fs, "f")).unwrap(), [2; 6]);
}

/// Replaces the file `f` while the bucket is unreachable.
fn write_offline(fs: &State, content: &[u8]) {
    let (id, handle) = open_truncated(fs, ROOT, b"f");
    fs.write(id, Position::At(0), content).unwrap();
    *fs.client.failed.lock() = Some(Instant::now() + Duration::from_secs(1000));
    fs.release(id, handle);
    fs.inodes.lock().forget(id, u64::MAX);
    *fs.client.failed.lock() = None;
    assert_eq!(Staged::count_kept(&fs.config.staging_dir), 1);
}

/// Drains the retry queue and returns the content of all objects, in key order.
fn final_objects(fs: &State) -> Vec<Vec<u8>> {
    fs.retry_kept().unwrap();
    assert_eq!(Staged::count_kept(&fs.config.staging_dir), 0);
    let objects = fs.client.bucket.page("", false, None, 9).unwrap().objects;
    objects.iter().map(|object| fs.client.bucket.read(&object.key, None, 0..object.size).unwrap().into()).collect()
}

#[test]
fn a_retried_upload_replaces_only_its_base_version() {
    let staging_dir = tempfile::tempdir().unwrap();
    let fs = bucket_state(staging_dir.path());
    write(&fs, ROOT, "f", b"first");
    write_offline(&fs, b"late");
    assert_eq!(final_objects(&fs), [b"late"]);
    write_offline(&fs, b"aab");
    replace_remotely(&fs, staging_dir.path(), b'a', 2);
    assert_eq!(final_objects(&fs), [b"aab"], "an earlier attempt had succeeded");
    write_offline(&fs, b"own");
    replace_remotely(&fs, staging_dir.path(), b'x', 3);
    assert_eq!(final_objects(&fs), [b"xxx", b"own"]);
}

#[test]
fn a_kept_file_that_is_deleted_or_replaced_is_not_uploaded() {
    let staging_dir = tempfile::tempdir().unwrap();
    let fs = bucket_state(staging_dir.path());
    write(&fs, ROOT, "g", b"other");
    write_offline(&fs, b"late");
    fs.unlink(ROOT, b"f").unwrap();
    write_offline(&fs, b"later");
    fs.rename(ROOT, b"g", ROOT, b"f", RenameMode::Replace).unwrap();
    assert_eq!(std::fs::read_dir(staging_dir.path()).unwrap().count(), 0);
    assert_eq!(final_objects(&fs), [b"other"]);
}
