//! Tests of data journaling: small writes are synced through the WAL alone, are restored from it after a power cut, and
//! are durable in place before the WAL releases them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use fastrand::Rng;
use nexus_drivers::disk::SimDisk;
use nexus_kernel::model::BlobSlice;
use nexus_kernel::ports::content::ContentSync;
use nexus_kernel::ports::disk::Disk;
use nexus_kernel::{Command, Error, Ino, Lsn, StoreId, Timestamp, ZoneIndex};
use parking_lot::Mutex;

use crate::testing::{FileContent, bytes_of, wipe};
use crate::wal::format::{HEADER_BYTES, RecordHeader, RecordKind, SegmentHeader};
use crate::wal::segment::Records;
use crate::wal::{Preallocate, SpaceClass, Wal, WalConfig};

const ZONE: ZoneIndex = ZoneIndex(3);
const IMAGE_BYTES: u64 = 2000;
const UNSETTLED_BYTES: u64 = 5000;

fn dir() -> &'static Path {
    Path::new("/data/log")
}

fn config() -> WalConfig {
    WalConfig {
        segment_bytes: HEADER_BYTES + 1024,
        max_spares: 3,
        image_bytes: IMAGE_BYTES,
        unsettled_bytes: UNSETTLED_BYTES,
        preallocate: Preallocate::Inline,
    }
}

/// A WAL and its content store, on one disk.
struct Fixture {
    disk: SimDisk,
    content: Arc<FileContent>,
    log: Arc<Wal>,
    /// The paths synced since the last check.
    synced: Arc<Mutex<Vec<PathBuf>>>,
}

impl Fixture {
    fn open(disk: &SimDisk) -> Fixture {
        let content = FileContent::open(disk);
        let log = Wal::open(Arc::new(disk.clone()), dir(), content.clone(), config()).unwrap();
        log.activate().unwrap();
        let synced = Arc::<Mutex<Vec<PathBuf>>>::default();
        let sink = synced.clone();
        disk.on_sync(move |_, point| sink.lock().push(point.path.clone()));
        Fixture { disk: disk.clone(), content, log, synced }
    }

    fn write(&self, data: &[u8]) -> (Lsn, BlobSlice) {
        let piece = self.content.write(data);
        (self.log.append(ZONE, SpaceClass::Normal, &command(piece).encode().unwrap()).unwrap(), piece)
    }

    /// How many content files and WAL files were synced since the last call.
    fn synced(&self) -> (usize, usize) {
        let synced = std::mem::take(&mut *self.synced.lock());
        let is_log = |path: &&PathBuf| path.starts_with(dir());
        (synced.iter().filter(|path| !is_log(path)).count(), synced.iter().filter(is_log).count())
    }
}

fn command(piece: BlobSlice) -> Command {
    Command::Write {
        ino: Ino(2),
        offset: 0,
        pieces: [piece].into_iter().collect(),
        store: StoreId(0),
        kill_privileges: false,
        now: Timestamp::default(),
    }
}

/// Path, offset and header of every image, in order.
fn images(disk: &SimDisk) -> Vec<(PathBuf, u64, RecordHeader)> {
    let mut found = Vec::new();
    for (path, bytes) in bytes_of(disk) {
        let crate::wal::format::ParsedHeader::Good(header) = SegmentHeader::parse(&bytes) else { continue };
        if path.extension().is_none_or(|extension| extension != "log") {
            continue;
        }
        let mut records = Records::new(&bytes, &header, Lsn(u64::MAX));
        loop {
            let offset = records.offset();
            match records.next() {
                Some((record, _)) if record.kind == RecordKind::Image => found.push((path.clone(), offset, record)),
                Some(_) => {}
                None => break,
            }
        }
    }
    found
}

fn data(random: &mut Rng, len: u64) -> Vec<u8> {
    (0..len).map(|_| random.u8(..) | 1).collect()
}

#[test]
fn small_sync_touches_only_the_wal_and_empty_sync_is_free() {
    let fixture = Fixture::open(&SimDisk::new());
    let mut random = Rng::with_seed(1);
    fixture.write(&data(&mut random, 100));
    fixture.write(&data(&mut random, 200));
    fixture.log.sync().unwrap();
    assert_eq!(fixture.synced(), (0, 1));
    let last = fixture.log.last();
    assert_eq!(images(&fixture.disk).len(), 2);
    fixture.log.sync().unwrap();
    assert_eq!((fixture.synced(), fixture.log.last()), ((0, 0), last), "nothing is new");
    fixture.log.append(ZONE, SpaceClass::Normal, b"no content").unwrap();
    fixture.log.sync().unwrap();
    assert_eq!((fixture.synced(), fixture.log.last()), ((0, 1), Lsn(last.0 + 1)), "no range is journaled twice");
    // Too large to be journaled.
    fixture.write(&data(&mut random, IMAGE_BYTES + 1));
    fixture.log.sync().unwrap();
    assert_eq!(fixture.synced(), (1, 1));
    assert_eq!(images(&fixture.disk).len(), 2);
}

#[test]
fn content_is_restored_from_images() {
    let fixture = Fixture::open(&SimDisk::new());
    let mut random = Rng::with_seed(2);
    let (mut pieces, mut synced) = (Vec::new(), 0);
    for round in 0..60 {
        let len = 1 + random.u64(..700);
        let data = data(&mut random, len);
        pieces.push(fixture.write(&data).1);
        if round % 3 == 2 {
            fixture.log.sync().unwrap();
            synced = pieces.len();
        }
        for cut in 0..4 {
            let left = fixture.disk.power_cut(round * 10 + cut);
            let found = Fixture::open(&left);
            // After recovery the content is durable without the WAL, even across another power cut.
            let found = [found.content, FileContent::open(&left.power_cut(cut))];
            for (piece, content) in pieces[..synced].iter().flat_map(|piece| found.iter().map(move |c| (piece, c))) {
                assert!(content.verify(piece).unwrap(), "round {round}, cut {cut}: {piece:?}");
            }
        }
    }
    assert!(fixture.content.given.load(std::sync::atomic::Ordering::Relaxed) > 10_000, "too little data was journaled");
}

/// Checkpointed records leave the WAL, so their content must be durable in place before its images are released.
#[test]
fn images_are_released_only_after_content_is_durable() {
    let fixture = Fixture::open(&SimDisk::new());
    let mut random = Rng::with_seed(3);
    let mut pieces = Vec::new();
    for round in 0..40 {
        for _ in 0..1 + random.u64(..3) {
            let len = 1 + random.u64(..500);
            let data = data(&mut random, len);
            pieces.push(fixture.write(&data).1);
        }
        fixture.log.sync().unwrap();
        let before = images(&fixture.disk).len();
        let (cuts, expected, log) = (Arc::new(Mutex::new(Vec::new())), pieces.clone(), fixture.log.last());
        let sink = cuts.clone();
        fixture.disk.on_sync(move |disk, point| {
            sink.lock().extend((0..3).map(|cut| (point.clone(), disk.power_cut(point.number * 10 + cut))));
        });
        fixture.log.checkpointed(ZONE, log).unwrap();
        fixture.disk.clear_hook();
        cuts.lock().extend((0..3).map(|cut| {
            let after = nexus_drivers::disk::SyncPoint { number: 0, path: PathBuf::new(), folder: false };
            (after, fixture.disk.power_cut(round * 10 + cut))
        }));
        for (point, left) in cuts.lock().drain(..) {
            let found = Fixture::open(&left);
            for piece in &expected {
                assert!(found.content.verify(piece).unwrap(), "round {round}, cut at {point:?}: {piece:?}");
            }
        }
        assert!(before < 100, "round {round}: images are never released");
    }
    assert!(fixture.log.stats().segments <= 2, "{:?}", fixture.log.stats());
}

#[test]
fn many_images_are_settled_by_a_sync() {
    let fixture = Fixture::open(&SimDisk::new());
    let mut random = Rng::with_seed(4);
    let (mut content, mut log) = (0, 0);
    for _ in 0..100 {
        fixture.write(&data(&mut random, 500));
        fixture.log.sync().unwrap();
        let synced = fixture.synced();
        content += synced.0;
        log += synced.1;
    }
    // About one content sync per ten writes.
    let most = 100 * 500 / UNSETTLED_BYTES as usize;
    assert!((5..=most).contains(&content), "{content} syncs of content");
    assert!(log >= 100);
    fixture.log.sync_behind(fixture.log.last()).unwrap();
    assert!(fixture.synced().0 <= 1);
    fixture.log.sync_behind(fixture.log.last()).unwrap();
    assert_eq!(fixture.synced(), (0, 0), "all is settled");
}

/// After a crash, space that no record refers to is reused. An old image must not overwrite the new data there.
#[test]
fn images_of_earlier_epochs_are_not_restored() {
    let disk = SimDisk::new();
    let fixture = Fixture::open(&disk);
    let (_, piece) = fixture.write(b"old content");
    fixture.log.sync().unwrap();
    assert_eq!(images(&disk).len(), 1);
    let again = Fixture::open(&disk.power_cut(1));
    let file = again.disk.open(Path::new("/content")).unwrap();
    file.write_at(b"new content", piece.blob_offset).unwrap();
    file.sync_data().unwrap();
    for (how, left) in [("killed", again.disk.fork()), ("power cut", again.disk.power_cut(2))] {
        let found = Fixture::open(&left);
        assert_eq!(images(&left).len(), 1, "the image is still in the log");
        let mut bytes = [0; 11];
        found.disk.open(Path::new("/content")).unwrap().read_at(&mut bytes, piece.blob_offset).unwrap();
        assert_eq!(&bytes, b"new content", "{how}");
    }
}

#[test]
fn a_closed_log_needs_no_images() {
    let disk = SimDisk::new();
    let fixture = Fixture::open(&disk);
    let (_, piece) = fixture.write(b"content");
    fixture.log.sync().unwrap();
    fixture.synced();
    fixture.log.close().unwrap();
    assert_eq!(fixture.synced().0, 1, "settled by closing");
    let left = disk.power_cut(5);
    let content = FileContent::open(&left);
    assert!(content.verify(&piece).unwrap(), "without the log");
    let before = bytes_of(&left);
    Wal::open(Arc::new(left.clone()), dir(), content, config()).unwrap();
    assert!(bytes_of(&left) == before, "an image was restored");
}

#[test]
fn damaged_image_is_corruption_below_the_watermark_and_truncated_above_it() {
    let fixture = Fixture::open(&SimDisk::new());
    let mut random = Rng::with_seed(6);
    let mut lsns = BTreeMap::new();
    for _ in 0..6 {
        let (lsn, piece) = fixture.write(&data(&mut random, 300));
        fixture.log.sync().unwrap();
        lsns.insert(lsn, piece);
    }
    let open = |disk: &SimDisk| {
        Wal::open(Arc::new(disk.clone()), dir(), FileContent::open(disk), config()).map(|log| log.last())
    };
    let all = images(&fixture.disk);
    let (last, known) = all.split_last().unwrap();
    for (path, offset, record) in known {
        let damaged = fixture.disk.fork();
        damaged.damage(path, offset + 60, 4).unwrap();
        let before = bytes_of(&damaged);
        match open(&damaged) {
            Err(Error::Corrupt(text)) => assert!(text.contains("backup") && text.contains("/data/log"), "{text}"),
            other => panic!("{record:?}: {other:?}"),
        }
        assert!(bytes_of(&damaged) == before, "a refused log was changed");
    }
    let torn = fixture.disk.fork();
    wipe(&torn, &last.0, last.1 + 40, 100);
    assert_eq!(open(&torn), Ok(Lsn(last.2.lsn.0 - 1)), "the command survives because its content is present");
}

#[test]
fn content_is_synced_in_place_when_the_wal_is_full() {
    let fixture = Fixture::open(&SimDisk::new());
    let mut random = Rng::with_seed(7);
    fixture.disk.set_capacity(Some(fixture.disk.used_bytes() + 8192));
    let (mut images, mut pieces) = (0, Vec::new());
    loop {
        let piece = fixture.content.write(&data(&mut random, 400));
        match fixture.log.append(ZONE, SpaceClass::Normal, &command(piece).encode().unwrap()) {
            Ok(_) => pieces.push(piece),
            Err(Error::NoSpace) => break,
            Err(error) => panic!("{error}"),
        }
        fixture.log.sync().unwrap();
        let synced = fixture.synced();
        images += usize::from(synced.0 == 0);
    }
    assert!(images > 0 && pieces.len() > images, "{images} of {}", pieces.len());
    let left = fixture.disk.power_cut(3);
    left.set_capacity(None);
    let found = Fixture::open(&left);
    assert!(pieces.iter().all(|piece| found.content.verify(piece).unwrap()));
}

/// File data may look like WAL records, for example a copy of another volume's WAL. After a torn write, it must not
/// count as evidence of what was durable.
#[test]
fn file_data_is_never_mistaken_for_records() {
    for offset in 0..9 {
        let fixture = Fixture::open(&SimDisk::new());
        fixture
            .log
            .append(ZONE, SpaceClass::Normal, &command(fixture.content.write(b"first")).encode().unwrap())
            .unwrap();
        fixture.log.sync().unwrap();
        let before = fixture.log.last();
        let mut forged = vec![1; offset];
        for lsn in 1..20 {
            let (epoch, lsn) = (1, Lsn(lsn));
            let record =
                RecordHeader { len: 0, epoch, zone: ZONE, kind: RecordKind::Mark, lsn, durable: Lsn(lsn.0 - 1) };
            record.encode(b"", &mut forged);
        }
        fixture.write(&forged);
        fixture.log.sync().unwrap();
        // The command before the image is torn, and so is the head of the image.
        let (path, image_at, _) = images(&fixture.disk).pop().unwrap();
        let torn = fixture.disk.fork();
        wipe(&torn, &path, image_at - 40, 48);
        assert_eq!(Fixture::open(&torn).log.last(), before, "offset {offset}");
    }
}

#[test]
fn large_content_is_synced_only_once_a_command_may_refer_to_it() {
    let fixture = Fixture::open(&SimDisk::new());
    let piece = fixture.content.write(&[1; 2 * IMAGE_BYTES as usize]);
    let sync_entry = || {
        fixture.log.sync_to(fixture.log.append_group(ZoneIndex(4), SpaceClass::Normal, b"entry").unwrap()).unwrap();
        fixture.synced().0
    };
    assert_eq!(sync_entry(), 0);
    fixture.log.append(ZONE, SpaceClass::Normal, &command(piece).encode().unwrap()).unwrap();
    assert!(sync_entry() > 0);
}
