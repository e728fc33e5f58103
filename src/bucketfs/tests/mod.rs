//! An attached bucket in memory, through the operations that a mount would ask for.

use std::time::{Duration, Instant};

use nexus::cloud::{Bucket, ObjectsRead, TransferMemory};
use nexus_fuse_transport::SetAttr;
use nexus_kernel::Error;

use super::attached::{Attached, View};
use super::files::Staged;
use super::listing::Listing;
use super::tree::ROOT;

fn attached(folder: &std::path::Path) -> Attached {
    let view = View {
        refresh: Duration::ZERO,
        read_only: false,
        volume: Default::default(),
        uid: 0,
        gid: 0,
        folder: folder.to_owned(),
    };
    Attached::new(Bucket::in_memory().unwrap(), view, ObjectsRead::new(TransferMemory::new(32 << 20).share()).unwrap())
}

fn write(fs: &Attached, parent: u64, name: &str, content: &[u8]) -> u64 {
    let (id, handle) = fs.create(parent, name.as_bytes(), true).unwrap();
    fs.write(id, 0, content).unwrap();
    fs.commit(id).unwrap();
    fs.release(id, handle);
    id
}

fn named(fs: &Attached, name: &str) -> u64 {
    fs.lookup(ROOT, name.as_bytes()).unwrap().unwrap().0
}

fn read(fs: &Attached, id: u64) -> Result<Vec<u8>, Error> {
    let handle = fs.open(id, false)?;
    let mut out = vec![0; 1 << 20];
    let read = fs.read(id, handle, 0, &mut out);
    fs.release(id, handle);
    out.truncate(read?);
    Ok(out)
}

#[test]
fn files_are_written_read_renamed_and_deleted() {
    let folder = tempfile::tempdir().unwrap();
    let fs = attached(folder.path());
    let dir = fs.mkdir(ROOT, b"d").unwrap();
    let id = write(&fs, dir, "f", b"content");
    assert_eq!(read(&fs, id).unwrap(), b"content");
    assert_eq!(fs.getattr(id).unwrap().size, 7);
    assert_eq!(fs.rmdir(ROOT, b"d"), Err(Error::NotEmpty));
    assert_eq!(fs.create_new(dir, b"f"), Err(Error::Exists));
    fs.setattr(id, &SetAttr { size: Some(3), ..SetAttr::default() }).unwrap();
    assert_eq!(read(&fs, id).unwrap(), b"con");
    write(&fs, dir, "g", b"g");
    assert_eq!(fs.rename(dir, b"f", dir, b"g", 1), Err(Error::Exists));
    fs.rename(dir, b"f", dir, b"g", 0).unwrap();
    assert!(fs.lookup(dir, b"f").unwrap().is_none());
    fs.rename(ROOT, b"d", ROOT, b"e", 0).unwrap();
    assert!(fs.lookup(ROOT, b"d").unwrap().is_none());
    let (dir, _) = fs.lookup(ROOT, b"e").unwrap().unwrap();
    let (id, _) = fs.lookup(dir, b"g").unwrap().unwrap();
    assert_eq!(read(&fs, id).unwrap(), b"con");
    fs.unlink(dir, b"g").unwrap();
    fs.rmdir(ROOT, b"e").unwrap();
    assert!(fs.lookup(ROOT, b"e").unwrap().is_none());
}

/// Somebody else stores so many bytes as the object `f`.
fn change(fs: &Attached, folder: &std::path::Path, byte: u8, len: u64) {
    let other = folder.join("other");
    std::fs::write(&other, vec![byte; len as usize]).unwrap();
    fs.line.bucket.put("f", &std::fs::File::open(&other).unwrap(), len, &|| true).unwrap();
}

#[test]
fn what_others_store_during_a_rename_is_not_deleted() {
    let folder = tempfile::tempdir().unwrap();
    let fs = attached(folder.path());
    let dir = fs.mkdir(ROOT, b"d").unwrap();
    write(&fs, dir, "f", b"old");
    let store = |key: &'static str, path: std::path::PathBuf| {
        std::fs::write(&path, "newer").unwrap();
        move |bucket: &Bucket| {
            bucket.put(key, &std::fs::File::open(path).unwrap(), 5, &|| true).unwrap();
        }
    };
    *fs.meanwhile.lock() = Some(Box::new(store("d/f", folder.path().join("other"))));
    fs.rename(dir, b"f", dir, b"g", 0).unwrap();
    let read_at = |dir, name| read(&fs, fs.lookup(dir, name).unwrap().unwrap().0).unwrap();
    assert_eq!(read_at(dir, b"g"), b"newer");
    assert!(fs.lookup(dir, b"f").unwrap().is_none());
    for (key, from, to) in [("d/g", "d", "e"), ("e/h", "e", "k")] {
        *fs.meanwhile.lock() = Some(Box::new(store(key, folder.path().join("other"))));
        fs.rename(ROOT, from.as_bytes(), ROOT, to.as_bytes(), 0).unwrap();
    }
    let (dir, _) = fs.lookup(ROOT, b"k").unwrap().unwrap();
    assert_eq!((read_at(dir, b"g"), read_at(dir, b"h")), (b"newer".to_vec(), b"newer".to_vec()));
    assert!(fs.lookup(ROOT, b"e").unwrap().is_none());
}

#[test]
fn a_changed_object_never_gives_mixed_bytes() {
    let folder = tempfile::tempdir().unwrap();
    let mut fs = attached(folder.path());
    fs.view.refresh = Duration::from_secs(1000);
    let id = write(&fs, ROOT, "f", &vec![1; 400_000]);
    let handle = fs.open(id, false).unwrap();
    let mut out = vec![0; 1000];
    assert_eq!(fs.read(id, handle, 0, &mut out), Ok(1000));
    change(&fs, folder.path(), 2, 400_000);
    assert_eq!(fs.read(id, handle, 300_000, &mut out), Err(Error::Stale));
    fs.release(id, handle);
    assert_eq!(read(&fs, id).unwrap(), vec![2; 400_000]);
}

/// Who has the file open since before reads from memory what was fetched ahead.
#[test]
fn what_was_fetched_of_an_older_state_is_not_read_beside_a_newer_one() {
    let folder = tempfile::tempdir().unwrap();
    let fs = attached(folder.path());
    let id = write(&fs, ROOT, "f", &vec![1; 400_000]);
    let older = fs.open(id, false).unwrap();
    let mut out = vec![0; 1000];
    assert_eq!(fs.read(id, older, 0, &mut out), Ok(1000));
    change(&fs, folder.path(), 2, 400_000);
    assert_eq!(fs.open(id, false), Err(Error::Stale), "the kernel looks the name up anew");
    assert_eq!(read(&fs, named(&fs, "f")).unwrap(), vec![2; 400_000]);
    assert_eq!(fs.read(id, older, 300_000, &mut out), Err(Error::Stale));
}

#[test]
fn pages_are_kept_of_the_state_that_is_opened_alone() {
    let folder = tempfile::tempdir().unwrap();
    let fs = attached(folder.path());
    let id = write(&fs, ROOT, "f", b"first");
    let keeps = |reads: bool| {
        let handle = fs.open(id, false).unwrap();
        let keeps = fs.has_pages(id, handle);
        if reads {
            fs.read(id, handle, 0, &mut [0; 10]).unwrap();
        }
        fs.release(id, handle);
        keeps
    };
    assert_eq!([keeps(false), keeps(true), keeps(false), keeps(true)], [false, false, true, true]);
    change(&fs, folder.path(), 2, 5);
    assert_eq!([keeps(true), keeps(true)], [false, true]);
    let handle = fs.open(id, true).unwrap();
    fs.write(id, 0, b"x").unwrap();
    *fs.line.failed.lock() = Some(Instant::now());
    assert!(fs.commit(id).is_err());
    fs.release(id, handle);
    *fs.line.failed.lock() = None;
    fs.store_kept().unwrap();
    assert_eq!([keeps(true), keeps(true)], [false, true], "what was stored late");
}

/// A file that is open for writing stays the same node.
#[test]
fn nor_does_it_once_its_new_state_was_looked_at() {
    let folder = tempfile::tempdir().unwrap();
    let fs = attached(folder.path());
    let id = write(&fs, ROOT, "f", &vec![1; 400_000]);
    let handle = fs.open(id, true).unwrap();
    let mut out = vec![0; 1000];
    assert_eq!(fs.read(id, handle, 0, &mut out), Ok(1000));
    change(&fs, folder.path(), 2, 500_000);
    for offset in [300_000, 400_000, 450_000] {
        assert_eq!(fs.getattr(id).unwrap().size, 500_000);
        assert_eq!(fs.read(id, handle, offset, &mut out), Err(Error::Stale), "at {offset}");
    }
    fs.release(id, handle);
    assert_eq!(read(&fs, id).unwrap(), vec![2; 500_000]);
}

#[test]
fn a_late_release_takes_nothing_from_who_has_opened_the_file_meanwhile() {
    let folder = tempfile::tempdir().unwrap();
    let fs = attached(folder.path());
    let id = write(&fs, ROOT, "f", b"first");
    let (earlier, handle) = (fs.open(id, true).unwrap(), fs.open(id, true).unwrap());
    fs.write(id, 0, b"other").unwrap();
    fs.release(id, earlier);
    fs.commit(id).unwrap();
    fs.release(id, handle);
    assert_eq!(read(&fs, id).unwrap(), b"other");
}

#[test]
fn what_is_written_behind_a_fetch_that_failed_is_stored() {
    let folder = tempfile::tempdir().unwrap();
    let fs = attached(folder.path());
    let id = write(&fs, ROOT, "f", b"first");
    let handle = fs.open(id, true).unwrap();
    *fs.line.failed.lock() = Some(Instant::now());
    assert!(fs.write(id, 0, b"x").is_err());
    *fs.line.failed.lock() = None;
    assert_eq!(fs.write(id, 0, b"o"), Ok(1));
    fs.commit(id).unwrap();
    fs.release(id, handle);
    assert_eq!(read(&fs, id).unwrap(), b"oirst");
}

#[test]
fn a_truncation_that_failed_is_none_later() {
    let folder = tempfile::tempdir().unwrap();
    let fs = attached(folder.path());
    let id = write(&fs, ROOT, "f", b"content");
    *fs.line.failed.lock() = Some(Instant::now());
    let cut = fs.setattr(id, &SetAttr { size: Some(0), ..SetAttr::default() });
    assert!(matches!(cut, Err(Error::Unavailable(_))), "{cut:?}");
    *fs.line.failed.lock() = None;
    assert_eq!(read(&fs, id).unwrap(), b"content");
}

fn asked(fs: &Attached) -> (u64, u64) {
    let traffic = fs.line.bucket.traffic();
    (traffic.lists, traffic.gets)
}

/// Lists a directory as the kernel does.
fn list(fs: &Attached) -> usize {
    let mut listing = Listing::new(String::new(), Vec::new());
    let (mut position, mut rows) = (0, 0);
    while let Some((_, next)) = listing.at(position, |token| fs.line.page("", "", token)).unwrap() {
        (position, rows) = (next, rows + 1);
    }
    rows
}

#[test]
fn who_reads_what_was_listed_waits_for_little() {
    let folder = tempfile::tempdir().unwrap();
    let mut fs = attached(folder.path());
    for number in 10..60_u8 {
        write(&fs, ROOT, &format!("f{number}"), &vec![number; 5000]);
    }
    fs.view.refresh = Duration::from_secs(1000);
    assert_eq!(list(&fs), 50);
    let (lists, gets) = asked(&fs);
    for number in 10..40_u8 {
        let name = format!("f{number}");
        let (id, _) = fs.lookup(ROOT, name.as_bytes()).unwrap().unwrap();
        assert_eq!(read(&fs, id).unwrap(), vec![number; 5000]);
        if number == 20 {
            // Those that follow have been asked for, or are about to be.
            while asked(&fs).1 < gets + 20 {
                std::thread::yield_now();
            }
        }
    }
    assert_eq!(asked(&fs).0, lists, "all was listed");
    let (_, after) = asked(&fs);
    assert!(after <= gets + 50, "{} requests for 30 files of 50", after - gets);
}

#[test]
fn a_listing_that_has_expired_is_fetched_again_as_a_page() {
    let folder = tempfile::tempdir().unwrap();
    let mut fs = attached(folder.path());
    (10..60).for_each(|number| drop(fs.line.bucket.create(&format!("f{number}")).unwrap()));
    fs.view.refresh = Duration::from_secs(1000);
    assert_eq!(list(&fs), 50);
    // Evicts the entries, as a larger directory would.
    let filler =
        nexus::cloud::Page { prefixes: (0..=100_000).map(|n| format!("x/{n}")).collect(), ..Default::default() };
    fs.line.known.lock().note("x", &filler, Instant::now());
    fs.line.known.lock().note("x", &Default::default(), Instant::now());
    let (lists, _) = asked(&fs);
    (10..60).for_each(|number| assert!(fs.lookup(ROOT, format!("f{number}").as_bytes()).unwrap().is_some()));
    assert_eq!(asked(&fs).0 - lists, 2, "one request for the first name, and one for its page");
}

/// `--refresh 0`.
#[test]
fn who_believes_nothing_for_long_pays_for_nothing_twice() {
    let folder = tempfile::tempdir().unwrap();
    let fs = attached(folder.path());
    for number in 10..60_u8 {
        write(&fs, ROOT, &format!("f{number}"), &vec![number; 5000]);
    }
    assert_eq!(list(&fs), 50);
    let (_, gets) = asked(&fs);
    for number in 10..60_u8 {
        let (id, _) = fs.lookup(ROOT, format!("f{number}").as_bytes()).unwrap().unwrap();
        assert_eq!(read(&fs, id).unwrap(), vec![number; 5000]);
    }
    assert_eq!(asked(&fs).1 - gets, 50);
}

#[test]
fn what_is_changed_here_is_known_at_once_and_elsewhere_in_time() {
    let folder = tempfile::tempdir().unwrap();
    let mut fs = attached(folder.path());
    write(&fs, ROOT, "f", b"first");
    write(&fs, ROOT, "g", b"g");
    fs.view.refresh = Duration::from_secs(1000);
    assert_eq!(list(&fs), 2);
    let size = |fs: &Attached, name: &[u8]| fs.lookup(ROOT, name).unwrap().map(|(_, attr)| attr.size);
    change(&fs, folder.path(), 2, 7);
    assert_eq!(size(&fs, b"f"), Some(5), "it is believed for a while");
    let (id, _) = fs.lookup(ROOT, b"f").unwrap().unwrap();
    assert_eq!(read(&fs, id), Err(Error::Stale), "but never read as what it was");
    assert_eq!(read(&fs, id).unwrap(), [2; 7]);
    fs.unlink(ROOT, b"g").unwrap();
    assert_eq!(size(&fs, b"g"), None);
    fs.rename(ROOT, b"f", ROOT, b"h", 0).unwrap();
    assert_eq!((size(&fs, b"f"), size(&fs, b"h")), (None, Some(7)));
    write(&fs, ROOT, "h", b"longer than before");
    assert_eq!(size(&fs, b"h"), Some(18));
}

#[test]
fn a_reader_that_stays_hides_no_change_made_elsewhere() {
    let folder = tempfile::tempdir().unwrap();
    let fs = attached(folder.path());
    let id = write(&fs, ROOT, "f", b"first");
    let reader = fs.open(id, false).unwrap();
    write(&fs, ROOT, "f", b"second");
    assert_eq!(fs.getattr(id).unwrap().size, 6);
    assert_eq!(fs.read(id, reader, 0, &mut [0; 9]), Ok(6), "what is written here is followed");
    change(&fs, folder.path(), 2, 6);
    assert_eq!(read(&fs, named(&fs, "f")).unwrap(), [2; 6]);
}

/// Replaces the file `f` while the bucket is away.
fn write_unheard(fs: &Attached, content: &[u8]) {
    let (id, handle) = fs.create(ROOT, b"f", true).unwrap();
    fs.write(id, 0, content).unwrap();
    *fs.line.failed.lock() = Some(Instant::now() + Duration::from_secs(1000));
    fs.release(id, handle);
    fs.tree.lock().forget(id, u64::MAX);
    *fs.line.failed.lock() = None;
    assert_eq!(Staged::count_in(&fs.view.folder), 1);
}

/// What the objects have, in the order of their keys, once nothing is kept any more.
fn in_the_end(fs: &Attached) -> Vec<Vec<u8>> {
    fs.store_kept().unwrap();
    assert_eq!(Staged::count_in(&fs.view.folder), 0);
    let objects = fs.line.bucket.page("", false, None, 9).unwrap().objects;
    objects.iter().map(|object| fs.line.bucket.read(&object.key, None, 0..object.size).unwrap().into()).collect()
}

#[test]
fn what_comes_late_replaces_only_what_it_was_meant_to() {
    let folder = tempfile::tempdir().unwrap();
    let fs = attached(folder.path());
    write(&fs, ROOT, "f", b"first");
    write_unheard(&fs, b"late");
    assert_eq!(in_the_end(&fs), [b"late"]);
    write_unheard(&fs, b"aab");
    change(&fs, folder.path(), b'a', 2);
    assert_eq!(in_the_end(&fs), [b"aab"], "an earlier try had arrived");
    write_unheard(&fs, b"own");
    change(&fs, folder.path(), b'x', 3);
    assert_eq!(in_the_end(&fs), [b"xxx", b"own"]);
}

#[test]
fn what_is_deleted_or_replaced_while_it_waits_does_not_come_back() {
    let folder = tempfile::tempdir().unwrap();
    let fs = attached(folder.path());
    write(&fs, ROOT, "g", b"other");
    write_unheard(&fs, b"late");
    fs.unlink(ROOT, b"f").unwrap();
    write_unheard(&fs, b"later");
    fs.rename(ROOT, b"g", ROOT, b"f", 0).unwrap();
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0);
    assert_eq!(in_the_end(&fs), [b"other"]);
}
