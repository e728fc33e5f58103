//! Tests of copying other members' content, and of keeping backups, on a store in memory.

use std::ops::Range;

use nexus_drivers::object_store::MemoryStore;
use nexus_kernel::model::encode;
use nexus_kernel::{SystemClock, Timestamp};

use super::copier::{Copier, Failures};
use super::copy_format::{CopyWriter, Quality, ReleasedHeader, encode_released};
use super::copy_reader::CopyReader;
use super::*;
use crate::volume::backup::repository::FIRST_COPY;

const BLOB: BlobId = BlobId(7 << 40);
/// The extents of three files.
const FILES: [Range<u64>; 3] = [0..100, 100..200_000, 200_000..200_100];

struct Store {
    dir: tempfile::TempDir,
    repository: BackupRepository,
}

impl Store {
    fn new() -> Store {
        let dir = tempfile::tempdir().unwrap();
        let repository = BackupRepository::new(Arc::new(MemoryStore::new()), true, dir.path()).unwrap();
        Store { dir, repository }
    }

    fn copies(&self) -> Copies {
        Copies::load(&Layout::of(self.dir.path())).unwrap()
    }

    fn reader(&self) -> CopyReader {
        CopyReader::open(&self.repository, &self.repository.copies().unwrap().into_iter().collect()).unwrap()
    }

    fn read(&self, range: &Range<u64>) -> Result<Vec<u8>> {
        let mut bytes = vec![0xee; (range.end - range.start) as usize];
        self.reader().read(BLOB, range.start, &mut bytes).map(|()| bytes)
    }

    /// Copies the files from `source`, and then deletes what that has replaced, as a regular backup does.
    fn back_up(&self, source: &CopyReader, failures: &mut Failures) {
        let extents = BTreeMap::from([(BLOB, FILES.to_vec())]);
        let until = Instant::now() + Duration::from_secs(600);
        let mut copies = self.copies();
        let repository = &self.repository;
        let mut copier = Copier { repository, content: source, copies: &mut copies, failures, quality: Quality::Good };
        assert!(copier.copy_new(&extents, until).unwrap());
        copier.improve(&extents, until).unwrap();
        let replaced = copies.replaced(BLOB, &FILES.to_vec()).into_iter().collect();
        copies.retain(repository, &Needed { blobs: [BLOB].into(), replaced, ..Needed::default() }).unwrap();
        copies.delete(repository, &Vec::from_iter(copies.unused.clone())).unwrap();
    }
}

fn content(range: &Range<u64>) -> Vec<u8> {
    range.clone().map(|at| (at % 251) as u8 + 1).collect()
}

/// A member from which only these ranges can be read.
fn member_with(ranges: &[Range<u64>]) -> (Store, CopyReader) {
    let store = Store::new();
    let mut copy = CopyWriter::new(BLOB, Quality::Good);
    for range in ranges {
        copy.add(range.start, &content(range));
    }
    store.copies().put(&store.repository, &copy).unwrap();
    let reader = store.reader();
    (store, reader)
}

#[test]
fn unreadable_content_fails_only_its_own_copy_and_is_tried_again() {
    let store = Store::new();
    let mut failures = Failures::default();
    let [first, second, third] = FILES;
    store.back_up(&member_with(&[first.clone(), third.clone()]).1, &mut failures);
    assert!(failures.error_of(BLOB).is_some());
    assert_eq!(store.read(&first), Ok(content(&first)));
    assert_eq!(store.read(&third), Ok(content(&third)));
    assert!(store.read(&second).is_err());
    assert_eq!(store.reader().missing(BLOB, &(0..third.end)), [(second.start, second.end)]);

    store.back_up(&member_with(&FILES).1, &mut failures);
    assert_eq!(store.read(&(0..third.end)), Ok(content(&(0..third.end))));
}

#[test]
fn a_released_copy_stays_until_all_of_it_is_made_again() {
    let store = Store::new();
    let [first, second, third] = FILES;
    let data = [content(&first), vec![0; (third.end - second.start) as usize]].concat();
    let header = ReleasedHeader { blob: BLOB, ranges: vec![(0, third.end)], hash: xxhash_rust::xxh3::xxh3_64(&data) };
    let mut file = temporary_file(&store.dir.path().join("scratch")).unwrap();
    file.write_all(&encode_released(&header, &data)).unwrap();
    store.repository.put(FIRST_COPY, file).unwrap();
    let index = encode(&BTreeMap::from([(FIRST_COPY, header)])).unwrap();
    std::fs::write(store.dir.path().join("backup.copies"), index).unwrap();
    assert_eq!(FILES.map(|file| store.reader().is_doubtful(BLOB, &file)), [false, true, true]);

    let mut failures = Failures::default();
    store.back_up(&member_with(&[second.clone(), third.clone()]).1, &mut failures);
    assert!(store.repository.copies().unwrap().contains(&FIRST_COPY));
    assert_eq!(store.read(&(0..third.end)), Ok(content(&(0..third.end))));
    assert_eq!(FILES.map(|file| store.reader().is_doubtful(BLOB, &file)), [false; 3]);

    store.back_up(&member_with(&FILES).1, &mut failures);
    let objects = store.repository.copies().unwrap();
    assert!(!objects.contains(&FIRST_COPY));
    assert_eq!(store.read(&(0..third.end)), Ok(content(&(0..third.end))));
    store.back_up(&member_with(&FILES).1, &mut failures);
    assert_eq!(store.repository.copies().unwrap(), objects, "it was copied more than once");
}

#[test]
fn the_backup_of_a_destroyed_zone_expires_after_the_stated_time() {
    let store = Store::new();
    let (_source, content) = member_with(&FILES);
    let backups = ZoneBackups::new(Layout::of(store.dir.path()), 1, Arc::new(content), Arc::new(SystemClock));
    backups.connect(&store.repository, &Arc::default());
    let destroyed_at = |id: u8, name: &str, ago: Duration| {
        let time = Timestamp { sec: SystemClock.now().sec - ago.as_secs() as i64, nsec: 0 };
        Record::new(ZoneId([id; 16]), name, KeptReason::Destroyed, time)
    };
    let hour = Duration::from_secs(3600);
    let records = [destroyed_at(1, "old", KEEP_TIME + hour), destroyed_at(2, "recent", KEEP_TIME - hour)];
    backups.kept.change(|all| all.extend(records)).unwrap();
    let before = backups.position();
    backups.expire(&BTreeMap::new()).unwrap();
    assert_eq!(Vec::from_iter(backups.kept_backups().unwrap().into_iter().map(|kept| kept.name)), ["recent"]);
    assert_ne!(backups.position(), before, "an expiry must wake the backups of an idle volume");
}
