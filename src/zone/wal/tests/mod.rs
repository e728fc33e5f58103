//! Tests of the WAL on a simulated disk: kills, power cuts, corruption and full disks.

mod journaled_data;
mod power;
mod segments;
mod torn;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use fastrand::Rng;
use nexus_drivers::disk::{RealDisk, SimDisk};
use nexus_kernel::model::BlobSlice;
use nexus_kernel::ports::content::{ContentSync, NoContent};
use nexus_kernel::ports::disk::Disk;
use nexus_kernel::{Command, Error, Ino, Lsn, Result, StoreId, Timestamp, ZoneIndex};

use super::format::{HEADER_BYTES, NO_ZONE, RecordHeader, SegmentHeader};
use super::{Preallocate, SpaceClass, Truncation, Wal, WalConfig};
use crate::testing::{FileContent, GatedContent, bytes_of, wipe};

const ZONE: ZoneIndex = ZoneIndex(3);
const SEGMENT: u64 = HEADER_BYTES + 1024;

fn dir() -> &'static Path {
    Path::new("/data/log")
}

fn config() -> WalConfig {
    WalConfig {
        segment_bytes: SEGMENT,
        max_spares: 3,
        image_bytes: 2000,
        unsettled_bytes: 5000,
        preallocate: Preallocate::Inline,
    }
}

fn open(disk: &SimDisk) -> Result<Arc<Wal>> {
    Wal::open(Arc::new(disk.clone()), dir(), Arc::new(NoContent), config())
}

fn open_damaged(disk: &SimDisk, checkpoint: u64) -> (Arc<Wal>, Option<Truncation>) {
    Wal::open_damaged(Arc::new(disk.clone()), dir(), Arc::new(NoContent), config(), Lsn(checkpoint)).unwrap()
}

fn command(number: u64) -> Command {
    Command::SetSys { key: format!("key {number}"), value: Some(vec![number as u8 | 1; 5]) }
}

fn append(log: &Wal, number: u64) -> Result<Lsn> {
    log.append(ZONE, SpaceClass::Normal, &command(number).encode().unwrap())
}

fn append_all(log: &Wal, numbers: impl IntoIterator<Item = u64>) {
    for number in numbers {
        append(log, number).unwrap();
    }
}

fn replay(log: &Wal, zone: ZoneIndex, after: u64) -> Result<Vec<(u64, Command)>> {
    let mut found = Vec::new();
    log.replay(zone, Lsn(after), &mut |lsn, command| {
        found.push((lsn.0, command));
        Ok(())
    })?;
    Ok(found)
}

fn expected(lsns: impl IntoIterator<Item = u64>) -> Vec<(u64, Command)> {
    lsns.into_iter().map(|lsn| (lsn, command(lsn))).collect()
}

/// Path, offset and header of every record, in order.
fn records(disk: &SimDisk) -> Vec<(PathBuf, u64, RecordHeader)> {
    let mut found = Vec::new();
    for (path, len) in disk.files().into_iter().filter(|(path, _)| path.extension().is_some_and(|e| e == "log")) {
        let mut bytes = vec![0; len as usize];
        disk.open(&path).unwrap().read_at(&mut bytes, 0).unwrap();
        let super::format::ParsedHeader::Good(header) = SegmentHeader::parse(&bytes) else { continue };
        let mut records = super::segment::Records::new(&bytes, &header, Lsn(u64::MAX));
        loop {
            let offset = records.offset();
            let Some((record, _)) = records.next() else { break };
            found.push((path.clone(), offset, record));
        }
    }
    found
}

fn assert_refused(disk: &SimDisk, what: &str) {
    let before = bytes_of(disk);
    match open(disk) {
        Err(Error::Corrupt(text)) => assert!(text.contains("/data/log") && text.contains("backup"), "{what}: {text}"),
        Err(other) => panic!("{what}: {other:?}"),
        Ok(log) => panic!("{what}: opened, with {} records", log.last()),
    }
    assert!(bytes_of(disk) == before, "{what}: a refused log was changed");
}

#[test]
fn appended_records_survive_a_kill() {
    let disk = SimDisk::new();
    let log = open(&disk).unwrap();
    assert!(disk.files().is_empty(), "opening makes no file");
    let other = ZoneIndex(9);
    for number in 1..=100 {
        let zone = if number % 3 == 0 { other } else { ZONE };
        assert_eq!(log.append(zone, SpaceClass::Normal, &command(number).encode().unwrap()).unwrap(), Lsn(number));
    }
    assert!(log.stats().segments > 3, "the run is too short to fill segments");
    let log = open(&disk.fork()).unwrap();
    assert_eq!(log.last(), Lsn(100));
    assert_eq!(replay(&log, other, 0).unwrap(), expected((1..=33).map(|i| i * 3)));
    assert_eq!(replay(&log, ZONE, 50).unwrap(), expected((51..=100).filter(|i| i % 3 != 0)));
    append(&log, 101).unwrap();
    assert_eq!(replay(&log, ZONE, 99).unwrap(), expected([100, 101]));
    assert!(replay(&log, ZONE, 101).unwrap().is_empty());
}

#[test]
fn a_torn_tail_is_cut_at_every_byte() {
    let disk = SimDisk::new();
    let log = open(&disk).unwrap();
    append_all(&log, 1..=8);
    let (path, offset, last) = records(&disk).pop().unwrap();
    let used_bytes = 32 + u64::from(last.len);
    for cut in 0..used_bytes {
        let torn = disk.fork();
        wipe(&torn, &path, offset + cut, used_bytes - cut);
        let log = open(&torn).unwrap();
        assert_eq!(log.last(), Lsn(7), "cut at {cut}");
        // The WAL continues after the truncation, and truncated records never reappear.
        append(&log, 8).unwrap();
        append(&log, 9).unwrap();
        let log = open(&torn.fork()).unwrap();
        assert_eq!(replay(&log, ZONE, 0).unwrap(), expected(1..=9), "cut at {cut}");
    }
}

#[test]
fn torn_record_truncates_all_later_records() {
    let disk = SimDisk::new();
    let log = open(&disk).unwrap();
    append_all(&log, 1..=40);
    for (path, offset, record) in records(&disk) {
        let torn = disk.fork();
        wipe(&torn, &path, offset, record.stored_bytes());
        let log = open(&torn).unwrap();
        assert_eq!(log.last().0, record.lsn.0 - 1);
        append_all(&log, record.lsn.0..record.lsn.0 + 60);
        let log = open(&torn.fork()).unwrap();
        assert_eq!(replay(&log, ZONE, 0).unwrap(), expected(1..record.lsn.0 + 60));
    }
}

#[test]
fn damage_below_the_watermark_is_corruption_and_above_it_a_torn_tail() {
    let disk = SimDisk::new();
    let log = open(&disk).unwrap();
    append_all(&log, 1..=30);
    log.sync().unwrap();
    append_all(&log, 31..=50);
    let all = records(&disk);
    assert_eq!(all.len(), 50);
    let mut random = Rng::with_seed(1);
    for (path, offset, record) in &all {
        let used_bytes = 32 + u64::from(record.len);
        for _ in 0..6 {
            let (byte, bit) = (random.u64(..used_bytes), random.u64(..8));
            let what = format!("record {}, byte {byte}, bit {bit}", record.lsn);
            let bad = disk.fork();
            bad.damage(path, offset + byte, 1 << bit).unwrap();
            if record.lsn.0 <= 30 {
                assert_refused(&bad, &what);
            } else {
                assert_eq!(open(&bad).unwrap().last().0, record.lsn.0 - 1, "{what}");
            }
        }
    }
}

#[test]
fn damaged_headers_are_distinguished_from_torn_ones() {
    let disk = SimDisk::new();
    let log = open(&disk).unwrap();
    append_all(&log, 1..=30);
    log.sync().unwrap();
    append_all(&log, 31..=60);
    let mut firsts: Vec<(PathBuf, u64)> = records(&disk).into_iter().map(|(path, _, r)| (path, r.lsn.0)).collect();
    firsts.dedup_by(|later, earlier| later.0 == earlier.0);
    assert!(firsts.iter().any(|(_, first)| *first > 31), "no segment is above the watermark");
    for (path, first) in firsts {
        for byte in [0, 9, 20, 30, 45, 50, 61] {
            let bad = disk.fork();
            bad.damage(&path, byte, 4).unwrap();
            if first <= 30 {
                assert_refused(&bad, &format!("header of {}, byte {byte}", path.display()));
            } else {
                assert_eq!(open(&bad).unwrap().last().0, first - 1);
            }
        }
    }
}

#[test]
fn first_header_of_an_epoch_is_never_treated_as_torn() {
    let disk = SimDisk::new();
    append_all(&open(&disk).unwrap(), 1..=3);
    append_all(&open(&disk.clone()).unwrap(), 4..=6);
    let (path, _, _) = records(&disk).pop().unwrap();
    disk.damage(&path, 30, 1).unwrap();
    assert_refused(&disk, "header of the last segment");
}

#[test]
fn after_a_mark_or_a_clean_end_nothing_may_be_missing() {
    for clean in [false, true] {
        let disk = SimDisk::new();
        let log = open(&disk).unwrap();
        append_all(&log, 1..=10);
        log.mark().unwrap();
        assert_eq!(log.last(), Lsn(10), "nothing durable, nothing to mark");
        if clean {
            log.close().unwrap();
            assert!(matches!(append(&log, 11), Err(Error::Unavailable(_))));
        } else {
            log.sync().unwrap();
            log.mark().unwrap();
            log.mark().unwrap();
        }
        let all = records(&disk);
        assert_eq!((all.len(), all[10].2.zone), (11, NO_ZONE), "one mark");
        for (path, offset, record) in &all[..10] {
            let bad = disk.fork();
            bad.damage(path, offset + 9, 1).unwrap();
            assert_refused(&bad, &format!("record {}", record.lsn));
        }
        let log = open(&disk).unwrap();
        assert_eq!(replay(&log, ZONE, 0).unwrap(), expected(1..=10));
        append(&log, 12).unwrap();
        assert_eq!(replay(&open(&disk.fork()).unwrap(), ZONE, 10).unwrap(), [(12, command(12))]);
    }
}

#[test]
fn repair_truncates_a_damaged_wal_and_appends_resume() {
    let disk = SimDisk::new();
    let log = open(&disk).unwrap();
    append_all(&log, 1..=40);
    log.close().unwrap();
    assert_eq!(open_damaged(&disk, 40).1, None);
    for (path, offset, record) in &records(&disk)[..40] {
        // The metastore includes either all records or half of them.
        for checkpoint in [40, 20] {
            let bad = disk.fork();
            bad.damage(path, offset + 9, 1).unwrap();
            let before = bytes_of(&bad);
            let (log, cut) = open_damaged(&bad, checkpoint);
            assert!(bytes_of(&bad) == before, "opening modified the WAL");
            let left = checkpoint.max(record.lsn.0 - 1);
            assert_eq!((log.last().0, cut.unwrap().changes), (left, Some(40 - left)), "record {}", record.lsn);
            append(&log, left + 1).unwrap();
            let log = open(&bad.fork()).unwrap();
            assert_eq!(
                replay(&log, ZONE, checkpoint).unwrap(),
                expected(checkpoint + 1..=left + 1),
                "record {}",
                record.lsn
            );
        }
    }
    let bad = disk.fork();
    for (path, _) in disk.files() {
        bad.remove(&path).unwrap();
    }
    let (log, cut) = open_damaged(&bad, 40);
    assert_eq!((log.last(), cut.unwrap().changes), (Lsn(40), None));
}

#[test]
fn missing_and_truncated_files_are_detected() {
    let disk = SimDisk::new();
    let log = open(&disk).unwrap();
    append_all(&log, 1..=60);
    log.sync().unwrap();
    append(&log, 61).unwrap();
    let mut paths: Vec<PathBuf> = records(&disk).into_iter().map(|(path, ..)| path).collect();
    paths.dedup();
    for path in &paths[1..paths.len() - 1] {
        let bad = disk.fork();
        bad.remove(path).unwrap();
        assert_refused(&bad, "a missing file");
    }
    let bad = disk.fork();
    bad.remove(&paths[0]).unwrap();
    assert!(matches!(replay(&open(&bad).unwrap(), ZONE, 0), Err(Error::Corrupt(text)) if text.contains("missing")));
    let bad = disk.fork();
    bad.remove(paths.last().unwrap()).unwrap();
    assert!(matches!(replay(&open(&bad).unwrap(), ZONE, 60), Err(Error::Corrupt(text)) if text.contains("missing")));
    let bad = disk.fork();
    bad.open(&paths[1]).unwrap().set_len(SEGMENT - 100).unwrap();
    assert_refused(&bad, "a cut file");
    for name in ["0000000000000001.log", "stranger", "00000000000000ff.log"] {
        let strange = disk.fork();
        let _ = strange.create(&dir().join(name));
        assert_eq!(replay(&open(&strange).unwrap(), ZONE, 0).unwrap(), expected(1..=61), "{name}");
    }
}

#[test]
fn another_format_version_is_refused() {
    let disk = SimDisk::new();
    append_all(&open(&disk).unwrap(), 1..=3);
    let (path, ..) = records(&disk).pop().unwrap();
    let file = disk.open(&path).unwrap();
    let mut header = [0; 64];
    file.read_at(&mut header, 0).unwrap();
    header[11] = 9;
    let crc = crc32c::crc32c(&header[..60]).to_be_bytes();
    header[60..].copy_from_slice(&crc);
    file.write_at(&header, 0).unwrap();
    let before = bytes_of(&disk);
    assert!(matches!(open(&disk), Err(Error::UnknownVersion(text)) if text.contains("format 9")));
    assert!(bytes_of(&disk) == before);
}

#[test]
fn checkpointed_segments_are_recycled_without_reviving_records() {
    let disk = SimDisk::new();
    let log = open(&disk).unwrap();
    let mut next = 1;
    for round in 0..40 {
        append_all(&log, next..next + 17);
        next += 17;
        log.sync().unwrap();
        log.checkpointed(ZONE, Lsn(next - 5)).unwrap();
        let files = disk.files();
        assert!(files.len() <= 6, "round {round}: {files:?}");
        for cut in 0..4 {
            assert_eq!(disk.power_cut(cut).files(), files, "a segment could come back under its old name");
        }
        let log = open(&disk.fork()).unwrap();
        assert_eq!(replay(&log, ZONE, next - 5).unwrap(), expected(next - 4..next), "round {round}");
    }
    let first = records(&disk).first().unwrap().2.lsn.0;
    assert!(first > 300, "no segment was recycled");
    assert!(matches!(replay(&log, ZONE, first - 2), Err(Error::Corrupt(text)) if text.contains("missing")));
}

#[test]
fn unopened_zone_pins_the_wal() {
    let disk = SimDisk::new();
    let log = open(&disk).unwrap();
    log.append(ZoneIndex(1), SpaceClass::Normal, &command(1).encode().unwrap()).unwrap();
    drop(log);
    let log = open(&disk.clone()).unwrap();
    append_all(&log, 2..=60);
    log.sync().unwrap();
    log.checkpointed(ZONE, Lsn(60)).unwrap();
    assert_eq!(replay(&log, ZoneIndex(1), 0).unwrap(), expected([1]));
    log.forget(ZoneIndex(1)).unwrap();
    log.checkpointed(ZONE, Lsn(60)).unwrap();
    assert!(replay(&log, ZoneIndex(1), 0).is_err());
}

#[test]
fn full_disk_admits_only_commands_that_free_space() {
    let disk = SimDisk::new();
    let log = open(&disk).unwrap();
    append(&log, 1).unwrap();
    disk.set_capacity(Some(disk.used_bytes()));
    let mut lsn = 1;
    let refused = loop {
        match append(&log, lsn + 1) {
            Ok(appended) => lsn = appended.0,
            Err(error) => break error,
        }
    };
    assert_eq!(refused, Error::NoSpace);
    assert!(lsn > 20, "the ready segment was not used: {lsn}");
    log.sync().unwrap();
    for _ in 0..15 {
        assert_eq!(append(&log, lsn + 1), Err(Error::NoSpace));
        lsn += 1;
        let appended = log.append(ZONE, SpaceClass::Reserved, &command(lsn).encode().unwrap());
        assert_eq!(appended, Ok(Lsn(lsn)), "a command that frees space");
    }
    assert_eq!(replay(&open(&disk.fork()).unwrap(), ZONE, 0).unwrap(), expected(1..=lsn));
    let mut more = 0;
    while log.append(ZONE, SpaceClass::Reserved, &command(lsn + 1).encode().unwrap()).is_ok() {
        lsn += 1;
        more += 1;
        assert!(more < 100, "the reserve never ends");
    }
    // A checkpoint recycles segments, so it also ends the shortage.
    let full = open(&disk.fork()).unwrap();
    drop(full);
    log.sync().unwrap();
    log.checkpointed(ZONE, Lsn(lsn)).unwrap();
    lsn = append(&log, lsn + 1).unwrap().0;
    disk.set_capacity(None);
    append_all(&log, lsn + 1..lsn + 200);
    assert_eq!(log.last(), Lsn(lsn + 199));
}

#[test]
fn failed_sync_rejects_all_further_writes() {
    let disk = SimDisk::new();
    let log = open(&disk).unwrap();
    append_all(&log, 1..=3);
    log.sync().unwrap();
    append(&log, 4).unwrap();
    disk.fail_after(0, Error::Io("the medium is gone".into()));
    assert_eq!(log.sync(), Err(Error::Io("the medium is gone".into())));
    disk.heal();
    for _ in 0..2 {
        assert!(matches!(append(&log, 5), Err(Error::Unavailable(text)) if text.contains("medium is gone")));
        assert!(matches!(log.sync(), Err(Error::Unavailable(_))));
    }
    assert!(log.close().is_err());
    assert_eq!(replay(&open(&disk).unwrap(), ZONE, 0).unwrap(), expected(1..=4));
}

#[test]
fn concurrent_syncs_are_combined() {
    const CALLERS: u64 = 8;
    let disk = SimDisk::new();
    let content = Arc::new(GatedContent::default());
    let log = Wal::open(Arc::new(disk.clone()), dir(), content.clone(), config()).unwrap();
    append(&log, 1).unwrap();
    content.gate().shut();
    std::thread::scope(|scope| {
        let first = scope.spawn(|| log.sync_to(Lsn(1)));
        content.gate().await_visitor();
        let others: Vec<_> = (0..CALLERS).map(|i| scope.spawn(move || i)).map(|t| t.join().unwrap()).collect();
        let appended: Vec<Lsn> = others.iter().map(|i| append(&log, 2 + i).unwrap()).collect();
        let log = &log;
        let waiting: Vec<_> = appended.into_iter().map(|lsn| scope.spawn(move || log.sync_to(lsn))).collect();
        content.gate().open();
        assert_eq!(first.join().unwrap(), Ok(()));
        for caller in waiting {
            assert_eq!(caller.join().unwrap(), Ok(()));
        }
    });
    assert_eq!(log.durable(), Lsn(1 + CALLERS));
    assert_eq!(log.stats().syncs, 2, "one for the first, one for all the others");
}

#[test]
fn missing_content_truncates_the_wal() {
    struct Missing(u64);
    impl ContentSync for Missing {
        fn sync(&self) -> Result<()> {
            Ok(())
        }
        fn verify(&self, piece: &BlobSlice) -> Result<bool> {
            Ok(piece.blob_offset != self.0)
        }
    }
    let disk = SimDisk::new();
    let log = open(&disk).unwrap();
    let content = FileContent::open(&disk);
    let write = |data: &[u8]| Command::Write {
        ino: Ino(2),
        offset: 0,
        pieces: [content.write(data)].into_iter().collect(),
        store: StoreId(0),
        kill_privileges: false,
        now: Timestamp::default(),
    };
    for number in 0..30u8 {
        log.append(ZONE, SpaceClass::Normal, &write(&[number; 10]).encode().unwrap()).unwrap();
        if number == 9 {
            log.sync().unwrap();
        }
    }
    for missing in 0..30 {
        let copy = disk.fork();
        let log = Wal::open(Arc::new(copy.clone()), dir(), Arc::new(Missing(missing * 10)), config()).unwrap();
        // Records known to be durable are not verified.
        let expected = if missing < 10 { 30 } else { missing };
        assert_eq!(log.last(), Lsn(expected), "missing {missing}");
        let next = log.append(ZONE, SpaceClass::Normal, &command(1).encode().unwrap()).unwrap();
        assert_eq!(next, Lsn(expected + 1));
        let log = Wal::open(Arc::new(copy.fork()), dir(), Arc::new(Missing(u64::MAX)), config()).unwrap();
        assert_eq!(log.last(), next);
        assert_eq!(replay(&log, ZONE, expected).unwrap(), [(next.0, command(1))], "truncated records have reappeared");
    }
}

#[test]
fn settled_records_are_not_verified() {
    struct Nothing;
    impl ContentSync for Nothing {
        fn sync(&self) -> Result<()> {
            Ok(())
        }
        fn verify(&self, _piece: &BlobSlice) -> Result<bool> {
            Ok(false)
        }
    }
    let disk = SimDisk::new();
    let log = open(&disk).unwrap();
    let piece = BlobSlice { len: 1, blob: nexus_kernel::BlobId(1), blob_offset: 0, crc: 0 };
    let write = Command::Write {
        ino: Ino(2),
        offset: 0,
        pieces: [piece].into_iter().collect(),
        store: StoreId(0),
        kill_privileges: false,
        now: Timestamp::default(),
    };
    let found = |disk: &SimDisk| Wal::open(Arc::new(disk.clone()), dir(), Arc::new(Nothing), config()).unwrap().last();
    for round in 0..5 {
        let lsn = log.append(ZONE, SpaceClass::Normal, &write.encode().unwrap()).unwrap();
        log.sync().unwrap();
        assert!(found(&disk.fork()) < lsn, "no record says that the sync happened");
        log.settle_to(lsn).unwrap();
        for cut in 0..10 {
            assert!(found(&disk.power_cut(cut)) >= lsn, "round {round}");
        }
        let last = log.last();
        log.settle_to(lsn).unwrap();
        assert_eq!(log.last(), last, "there is a record already");
    }
}

#[test]
fn works_on_a_real_disk_with_a_thread() {
    let temp_dir = tempfile::tempdir().unwrap();
    let config = WalConfig { segment_bytes: 64 << 10, preallocate: Preallocate::Background, ..WalConfig::default() };
    let open = || Wal::open(Arc::new(RealDisk::new()), temp_dir.path(), Arc::new(NoContent), config.clone()).unwrap();
    let log = open();
    std::thread::scope(|scope| {
        for thread in 0..4u16 {
            let log = &log;
            scope.spawn(move || {
                for number in 0..2000 {
                    let lsn =
                        log.append(ZoneIndex(thread), SpaceClass::Normal, &command(number).encode().unwrap()).unwrap();
                    if number % 500 == 0 {
                        log.sync_to(lsn).unwrap();
                        assert!(log.durable() >= lsn);
                    }
                }
            });
        }
    });
    drop(log);
    let log = open();
    assert_eq!(log.last(), Lsn(8000));
    for thread in 0..4 {
        let found: Vec<Command> =
            replay(&log, ZoneIndex(thread), 0).unwrap().into_iter().map(|(_, command)| command).collect();
        assert_eq!(found, (0..2000).map(command).collect::<Vec<_>>());
    }
    log.close().unwrap();
    assert_eq!(open().last(), Lsn(8000), "a WAL that was only read is unchanged");
    let log = open();
    log.activate().unwrap();
    log.close().unwrap();
    assert_eq!(open().last(), Lsn(8001));
}

#[test]
fn oversized_records_and_invalid_arguments_are_rejected() {
    let disk = SimDisk::new();
    let log = open(&disk).unwrap();
    let fits = vec![1; SEGMENT as usize - 4096 - 32];
    log.append(ZONE, SpaceClass::Normal, &fits).unwrap();
    assert_eq!(log.append(ZONE, SpaceClass::Normal, &[&fits[..], &[1]].concat()), Err(Error::TooLong));
    assert_eq!(log.append(NO_ZONE, SpaceClass::Normal, b"x"), Err(Error::Invalid));
    let small = WalConfig { segment_bytes: 4096, ..config() };
    assert!(Wal::open(Arc::new(disk), dir(), Arc::new(NoContent), small).is_err());
}
