//! Tests of the write-behind buffer: buffered writes are visible locally, are proposed in order, and are never lost
//! silently.

use std::ops::ControlFlow;
use std::sync::atomic::AtomicBool;

use fastrand::Rng;
use nexus_drivers::metastore::MemoryMetastore;
use nexus_kernel::command::{AttrChange, NewKind, RangeOp, SmallBytes};
use nexus_kernel::machine::extents;
use nexus_kernel::model::{BlobSlice, Extent, keys};
use nexus_kernel::ports::content::NoContent;
use nexus_kernel::ports::direct_zone::DirectZone;
use nexus_kernel::{BlobId, StoreId, Table, Timestamp, Zone};

use super::dirty_extents::{MAX_BYTES, SEND_AHEAD_BYTES};
use super::*;
use crate::testing::Ticks;

/// Long enough for nothing to become due by itself.
const NEVER: Duration = Duration::from_secs(3600);
const HANDLE: u64 = 7;

fn zone() -> DirectZone {
    let format = Command::Format { id: [5; 16], hash_seed: 9, mode: 0o755, uid: 0, gid: 0, now: Timestamp::default() };
    let metastore = Arc::new(MemoryMetastore::new());
    let clock = Arc::new(Ticks::default());
    DirectZone::open_or_format_as(metastore, Arc::new(NoContent), clock, &format).unwrap()
}

fn apply(zone: &DirectZone, layer: &DirtyExtents, ino: Ino) {
    if let Some(command) = layer.command(ino) {
        zone.propose(&command).unwrap();
    }
}

fn file(zone: &dyn Zone, name: &str) -> Ino {
    let (parent, name, ino) = (Ino::ROOT, SmallBytes::from(name.as_bytes()), zone.allocate_ino().unwrap());
    let (kind, now) = (NewKind::Regular, Timestamp::default());
    zone.propose(&Command::Create { parent, name, ino, kind, mode: 0o644, umask: 0, uid: 0, gid: 0, now }).unwrap();
    ino
}

/// A write of `len` bytes at `offset`, whose content starts at `place` in a blob.
fn write(ino: Ino, offset: u64, len: u64, place: u64, tick: u32) -> FileWrite {
    let piece = BlobSlice { len, blob: BlobId(9), blob_offset: place, crc: 1 };
    let now = Timestamp { sec: 100, nsec: tick };
    let (store, pin) = (StoreId(0), Box::new(()));
    FileWrite {
        ino,
        handle: HANDLE,
        offset,
        pieces: [piece].into_iter().collect(),
        store,
        kill_privileges: false,
        now,
        pin,
    }
}

/// A sink that proposes to a zone, and can be made to block or fail.
struct TestSink {
    zone: DirectZone,
    fails: Mutex<Option<Error>>,
    shut: Mutex<bool>,
    /// Lets one proposal through while blocked.
    passes: AtomicBool,
    opened: Condvar,
    waits: AtomicBool,
    seen: Mutex<Vec<Command>>,
    sent_ahead: Mutex<Vec<Span>>,
    lost: Mutex<Vec<Ino>>,
    rejected: Mutex<Vec<Command>>,
    /// If set, the zone has a quorum again after a failure, and has meanwhile applied these commands.
    on_return: Mutex<Option<Vec<Command>>>,
}

impl TestSink {
    fn new() -> Arc<TestSink> {
        Arc::new(TestSink {
            zone: zone(),
            fails: Mutex::new(None),
            shut: Mutex::new(false),
            passes: AtomicBool::new(false),
            opened: Condvar::new(),
            waits: AtomicBool::new(false),
            seen: Mutex::default(),
            sent_ahead: Mutex::default(),
            lost: Mutex::default(),
            rejected: Mutex::default(),
            on_return: Mutex::default(),
        })
    }

    fn shut(&self, shut: bool) {
        *self.shut.lock() = shut;
        self.opened.notify_all();
    }

    fn let_one_through(&self) {
        let _shut = self.shut.lock();
        self.waits.store(false, Ordering::SeqCst);
        self.passes.store(true, Ordering::SeqCst);
        self.opened.notify_all();
    }

    /// Waits until a proposal is blocked.
    fn await_waiting(&self) {
        while !self.waits.load(Ordering::SeqCst) {
            std::thread::yield_now();
        }
    }

    fn size(&self, ino: Ino) -> u64 {
        self.zone.inode(ino).unwrap().unwrap().size
    }
}

impl Sink for TestSink {
    fn send_ahead(&self, spans: Vec<Span>) {
        self.sent_ahead.lock().extend(spans);
    }

    fn propose_all(&self, commands: &[Command]) -> Vec<Result<Outcome>> {
        let mut shut = self.shut.lock();
        while *shut && !self.passes.swap(false, Ordering::SeqCst) {
            self.waits.store(true, Ordering::SeqCst);
            self.opened.wait(&mut shut);
        }
        self.waits.store(false, Ordering::SeqCst);
        drop(shut);
        self.seen.lock().extend_from_slice(commands);
        match &*self.fails.lock() {
            Some(error) => commands.iter().map(|_| Err(error.clone())).collect(),
            None => commands.iter().map(|command| self.zone.propose(command)).collect(),
        }
    }

    fn propose_in_order(&self, first: &Command, then: &Command) -> [Result<Outcome>; 2] {
        // Only the first command can be made to fail.
        let first = self.propose_all(std::slice::from_ref(first)).remove(0);
        self.seen.lock().push(then.clone());
        [first, self.zone.propose(then)]
    }

    fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        self.zone.inode(ino)
    }

    fn lost(&self, ino: Ino) {
        self.lost.lock().push(ino);
    }

    fn catch_up(&self, _: Ino) -> Result<()> {
        let applied = self.on_return.lock().take().ok_or(Error::Unavailable("no quorum".into()))?;
        *self.fails.lock() = None;
        applied.iter().try_for_each(|command| self.zone.propose(command).map(drop))
    }

    fn reject(&self, commands: &[Command], _: &Error) {
        self.rejected.lock().extend_from_slice(commands);
    }
}

fn begin(delay: Duration) -> (Arc<TestSink>, WriteBehindBuffer, Ino) {
    let sink = TestSink::new();
    let ino = file(&sink.zone, "file");
    let behind = WriteBehindBuffer::new(sink.clone(), delay);
    (sink, behind, ino)
}

fn size(sink: &TestSink, behind: &WriteBehindBuffer, ino: Ino) -> u64 {
    behind.inode(ino, || sink.zone.inode(ino)).unwrap().unwrap().size
}

/// Maps each byte to its offset in the blob, or 0 in a hole. Asserts that the extents are sorted, non-empty and
/// disjoint.
fn places(found: &[(u64, Extent)], len: u64) -> Vec<u64> {
    let mut places = vec![0; len as usize];
    let mut end = 0;
    for (at, extent) in found {
        assert!(*at >= end && extent.len > 0, "{found:?}");
        end = at + extent.len;
        for skip in 0..extent.len {
            places[(at + skip) as usize] = if extent.blob.is_some() { extent.blob_offset + skip } else { u64::MAX };
        }
    }
    places
}

fn scanned(state: &dyn MetaRead, ino: Ino, from: u64, to: u64, back: bool, limit: usize) -> Vec<(u64, Extent)> {
    let mut found = Vec::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        let (_, at) = keys::parse_pair(key).unwrap();
        found.push((at, nexus_kernel::model::decode("extent", value).unwrap()));
        if found.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };
    let (start, end) = (keys::extent(ino, from), keys::extent(ino, to));
    match back {
        true => state.scan_back(Table::Extent, &start, &end, &mut visit).unwrap(),
        false => state.scan(Table::Extent, &start, &end, &mut visit).unwrap(),
    }
    found
}

/// A state overlaid with layers reads the same as a state to which they were applied.
#[test]
fn buffered_writes_read_as_if_applied() {
    const LEN: u64 = 120;
    for seed in 0..300 {
        let mut random = Rng::with_seed(seed);
        let (below, with) = (zone(), zone());
        let (ino, other) = (file(&below, "file"), file(&with, "file"));
        assert_eq!(ino, other);
        let mut tick = 0;
        let mut next = |random: &mut Rng| {
            tick += 1;
            let offset = random.u64(..LEN - 20);
            // Each write gets its own region of the blob.
            write(ino, offset, 1 + random.u64(..20), 1_000 * u64::from(tick), tick)
        };
        for _ in 0..random.u64(..8) {
            let mut layer = DirtyExtents::default();
            layer.add(&next(&mut random));
            for zone in [&below, &with] {
                apply(zone, &layer, ino);
            }
        }
        if random.u64(..3) == 0 {
            let (offset, len) = (random.u64(..LEN - 20), 1 + random.u64(..20));
            let (op, kill_privileges, now) = (RangeOp::Allocate, false, Timestamp::default());
            for zone in [&below, &with] {
                zone.propose(&Command::Range { ino, op, offset, len, kill_privileges, now }).unwrap();
            }
        }
        let layers: Layers = (0..2)
            .map(|_| {
                let mut layer = DirtyExtents::default();
                for _ in 0..1 + random.u64(..6) {
                    let one = next(&mut random);
                    layer.add(&one);
                    if random.u64(..2) == 0 {
                        let (at, place) =
                            (one.offset + one.pieces[0].len, one.pieces[0].blob_offset + one.pieces[0].len);
                        layer.add(&FileWrite { now: one.now, ..write(ino, at, 3, place, 0) });
                    }
                }
                apply(&with, &layer, ino);
                Arc::new(layer)
            })
            .collect();
        let (mut one, mut two) = (None, None);
        with.read(&mut |state| {
            two = Some(extents(state, ino, 0, LEN + 9, usize::MAX)?);
            Ok(())
        })
        .unwrap();
        let expected = places(&two.unwrap(), 2 * LEN);
        below
            .read(&mut |state| {
                let state = OverlayState { state, layers: &|_| layers.clone() };
                one = Some((extents(&state, ino, 0, LEN + 9, usize::MAX)?, state.inode(ino)?));
                let all = scanned(&state, ino, 0, 2 * LEN, false, usize::MAX);
                assert_eq!(places(&all, 2 * LEN), expected, "seed {seed}");
                for _ in 0..20 {
                    let (from, len) = (random.u64(..LEN), random.u64(..LEN));
                    let limit = 1 + random.usize(..4);
                    let mut within = all.clone();
                    within.retain(|(at, _)| (from..from + len).contains(at));
                    let first: Vec<_> = within.iter().copied().take(limit).collect();
                    assert_eq!(scanned(&state, ino, from, from + len, false, limit), first, "seed {seed}");
                    let last: Vec<_> = within.iter().rev().copied().take(limit).collect();
                    assert_eq!(scanned(&state, ino, from, from + len, true, limit), last, "seed {seed}");
                }
                Ok(())
            })
            .unwrap();
        let (found, inode) = one.unwrap();
        assert_eq!(places(&found, 2 * LEN), expected, "seed {seed}");
        let (inode, applied) = (inode.unwrap(), with.inode(ino).unwrap().unwrap());
        assert_eq!((inode.size, inode.mtime, inode.ctime), (applied.size, applied.mtime, applied.ctime), "seed {seed}");
    }
}

#[test]
fn contiguous_writes_merge_with_a_combined_checksum() {
    let bytes: Vec<u8> = (0..60_000u32).map(|n| (n * 7 % 251) as u8).collect();
    let mut layer = DirtyExtents::default();
    for (number, part) in bytes.chunks(4096).enumerate() {
        let at = 4096 * number as u64;
        let mut one = write(Ino(5), at, part.len() as u64, 100 + at, 1);
        one.pieces[0].crc = crc32c::crc32c(part);
        layer.add(&one);
    }
    let commands = Vec::from_iter(layer.command(Ino(5)));
    let [Command::Write { pieces, offset: 0, .. }] = commands.as_slice() else { panic!("{commands:?}") };
    let piece = BlobSlice { len: 60_000, blob: BlobId(9), blob_offset: 100, crc: crc32c::crc32c(&bytes) };
    assert_eq!((pieces.as_slice(), layer.len(), layer.bytes()), ([piece].as_slice(), 1, 60_000));
    let again: Vec<_> = layer.runs(0, u64::MAX).collect();
    assert_eq!(again, [(0, Extent { len: 60_000, blob: BlobId(9), blob_offset: 100 })]);
}

#[test]
fn writes_are_proposed_together_after_the_delay() {
    let (sink, behind, ino) = begin(Duration::from_millis(20));
    for n in 0..10 {
        behind.write(write(ino, 5 * n, 3, 1000 * n, n as u32)).unwrap();
        assert_eq!(size(&sink, &behind, ino), 5 * n + 3);
    }
    let began = Instant::now();
    while sink.size(ino) < 48 {
        assert!(began.elapsed() < Duration::from_secs(20), "nothing is proposed");
        std::thread::sleep(Duration::from_millis(1));
    }
    behind.settle(ino).unwrap();
    assert!(sink.seen.lock().len() <= 2, "{:?}", sink.seen.lock());
    assert!(behind.shared.is_clean() && behind.shared.state.lock().due.is_empty());
    assert_eq!(behind.shared.state.lock().writes, 0);
}

#[test]
fn flush_waits_for_both_layers() {
    let (sink, behind, ino) = begin(NEVER);
    behind.write(write(ino, 0, 10, 100, 1)).unwrap();
    sink.shut(true);
    std::thread::scope(|scope| {
        let first = scope.spawn(|| behind.flush(ino, HANDLE));
        sink.await_waiting();
        behind.write(write(ino, 10, 10, 200, 2)).unwrap();
        assert_eq!((size(&sink, &behind, ino), sink.size(ino)), (20, 0), "both layers are seen");
        let second = scope.spawn(|| behind.flush(ino, HANDLE));
        sink.shut(false);
        first.join().unwrap().unwrap();
        second.join().unwrap().unwrap();
        assert_eq!(sink.size(ino), 20);
    });
    let offsets: Vec<_> = sink.seen.lock().iter().map(|command| command.pieces().next().unwrap().blob_offset).collect();
    assert_eq!(offsets, [100, 200], "in their order");
    assert!(behind.shared.is_clean());
}

#[test]
fn only_sync_waits_for_a_buffered_ctime() {
    let (sink, behind, ino) = begin(NEVER);
    let at = |sec| Timestamp { sec, nsec: 0 };
    let ctime = || behind.inode(ino, || sink.zone.inode(ino)).unwrap().unwrap().ctime;
    assert_eq!(behind.touch(ino, at(300)).unwrap().unwrap().ctime, at(300));
    behind.touch(ino, at(301)).unwrap().unwrap();
    behind.flush(ino, HANDLE).unwrap();
    assert!(ctime() == at(301) && sink.seen.lock().is_empty());
    behind.sync(ino, HANDLE).unwrap();
    assert!(sink.seen.lock().len() == 1 && behind.shared.is_clean());
    assert_eq!((sink.zone.inode(ino).unwrap().unwrap().ctime, ctime()), (at(301), at(301)));
    // A write supersedes the buffered ctime.
    behind.touch(ino, at(302)).unwrap().unwrap();
    let written = behind.write(write(ino, 0, 10, 100, 1)).unwrap();
    assert_eq!((written.ctime, written.size), (Timestamp { sec: 100, nsec: 1 }, 10));
    assert_eq!(behind.touch(ino, at(303)), Ok(None), "it goes with the write");
    behind.flush(ino, HANDLE).unwrap();
    assert!(sink.seen.lock().len() == 2 && sink.size(ino) == 10 && behind.shared.is_clean());
    // A buffered ctime does not hide an earlier write error.
    *sink.fails.lock() = Some(Error::Unavailable("nobody is there".into()));
    behind.write(write(ino, 10, 10, 200, 2)).unwrap();
    assert!(behind.flush(ino, HANDLE).is_err());
    behind.touch(ino, at(304)).unwrap().unwrap();
    assert!(behind.flush(ino, HANDLE).is_err());
    *sink.fails.lock() = None;
    assert!(behind.sync(ino, HANDLE).is_err() && behind.sync(ino, HANDLE).is_ok());
}

#[test]
fn following_command_is_proposed_with_the_writes_if_possible() {
    let (sink, behind, ino) = begin(NEVER);
    let then = Timestamp { sec: 5, nsec: 5 };
    let change = AttrChange { mtime: Some(then), ..AttrChange::default() };
    let touch = Command::SetAttr { ino, change, now: Timestamp { sec: 200, nsec: 0 } };
    assert!(behind.settle_with(ino, &touch).is_none(), "nothing is buffered");
    behind.write(write(ino, 0, 10, 100, 1)).unwrap();
    let inode = behind.settle_with(ino, &touch).unwrap().unwrap().inode.unwrap().1;
    assert_eq!((inode.size, inode.mtime), (10, then), "in their order");
    assert!(behind.shared.is_clean() && sink.seen.lock().len() == 2);
    // Several writes are one command too.
    behind.write(write(ino, 20, 10, 300, 2)).unwrap();
    behind.write(write(ino, 40, 10, 500, 3)).unwrap();
    behind.settle_with(ino, &touch).unwrap().unwrap();
    assert!(behind.shared.is_clean() && sink.seen.lock().len() == 4 && sink.size(ino) == 50);
    // The write and the command fail independently.
    *sink.fails.lock() = Some(Error::Io("no majority".into()));
    behind.write(write(ino, 60, 10, 700, 4)).unwrap();
    let inode = behind.settle_with(ino, &touch).unwrap().unwrap().inode.unwrap().1;
    assert_eq!((inode.size, inode.mtime), (50, then), "the command succeeds regardless");
    *sink.fails.lock() = None;
    assert!(behind.sync(ino, HANDLE).is_err() && sink.size(ino) == 50, "the writer gets the error");
}

#[test]
fn failed_write_is_reported_per_handle_and_drops_later_writes() {
    let (sink, behind, ino) = begin(NEVER);
    let other = file(&sink.zone, "other");
    let through = |handle, offset| FileWrite { handle, ..write(ino, offset, 4, 1000 + offset, 1) };
    let error = Error::Io("no majority".into());
    *sink.fails.lock() = Some(error.clone());
    sink.shut(true);
    behind.write(through(1, 0)).unwrap();
    std::thread::scope(|scope| {
        let flushing = scope.spawn(|| behind.flush(ino, 9));
        sink.await_waiting();
        behind.write(through(2, 4)).unwrap();
        behind.write(write(other, 0, 1, 5000, 1)).unwrap();
        sink.shut(false);
        assert_eq!(flushing.join().unwrap(), Ok(()), "an unaffected handle closes without error");
    });
    assert_eq!((size(&sink, &behind, ino), size(&sink, &behind, other)), (0, 1), "lost writes are no longer visible");
    assert_eq!(*sink.lost.lock(), [ino], "caches of the file are invalidated");
    assert_eq!(sink.seen.lock().len(), 1, "later writes are not proposed");
    *sink.fails.lock() = None;
    assert_eq!(behind.write(through(2, 8)).map(drop), Err(error.clone()), "the next write reports the error");
    behind.write(through(2, 8)).unwrap();
    assert_eq!(behind.flush(ino, 2), Ok(()), "a write reports it only once");
    for _ in 0..2 {
        assert_eq!(behind.flush(ino, 1), Err(error.clone()), "every close reports the error");
    }
    assert_eq!(behind.sync(ino, 1), Err(error), "until an fsync consumes it");
    assert_eq!((behind.sync(ino, 1), behind.flush(ino, 1)), (Ok(()), Ok(())));
    assert_eq!(sink.size(ino), 12);
    behind.flush_all().unwrap();
    assert_eq!(sink.size(other), 1);
    // A sync reports the error, whichever handle wrote.
    *sink.fails.lock() = Some(Error::Stale);
    behind.write(through(3, 0)).unwrap();
    assert_eq!(behind.settle(ino), Err(Error::Stale));
    behind.released(ino, 3);
    assert!(behind.shared.state.lock().lost.is_empty());
}

#[test]
fn large_layer_is_proposed_at_once_and_a_full_one_blocks_writers() {
    let (sink, behind, ino) = begin(NEVER);
    sink.shut(true);
    behind.write(write(ino, 0, FLUSH_BYTES, 0, 1)).unwrap();
    sink.await_waiting();
    let mut at = FLUSH_BYTES;
    while at < FLUSH_BYTES + MAX_BYTES {
        behind.write(write(ino, at, 1 << 20, 2 * at, 2)).unwrap();
        at += 1 << 20;
    }
    std::thread::scope(|scope| {
        let waits = scope.spawn(|| behind.write(write(ino, at, 1, 0, 3)).map(drop));
        std::thread::sleep(Duration::from_millis(20));
        assert!(!waits.is_finished());
        // The writer continues while the full layer is in flight.
        sink.let_one_through();
        sink.await_waiting();
        let until = Instant::now() + Duration::from_secs(10);
        while !waits.is_finished() && Instant::now() < until {
            std::thread::yield_now();
        }
        let has_gone_on = waits.is_finished();
        sink.shut(false);
        waits.join().unwrap().unwrap();
        assert!(has_gone_on);
    });
    behind.flush(ino, HANDLE).unwrap();
    assert_eq!(sink.size(ino), at + 1);
}

/// A layer retired after a reader's transaction began stays visible to it, and is freed when it finishes.
#[test]
fn reader_sees_layers_retired_after_its_transaction_began() {
    let (sink, behind, ino) = begin(NEVER);
    behind.write(write(ino, 0, 10, 1000, 1)).unwrap();
    let covered = |state: &dyn MetaRead| {
        let found = extents(state, ino, 0, 100, usize::MAX).unwrap();
        (state.inode(ino).unwrap().unwrap().size, places(&found, 100).iter().filter(|place| **place != 0).count())
    };
    let states = AtomicUsize::new(0);
    let late = |read: &mut Reader<'_>| {
        sink.zone.read(&mut |state| {
            if states.fetch_add(1, Ordering::SeqCst) == 0 {
                behind.settle(ino)?;
            }
            read(state)
        })
    };
    let mut seen = None;
    behind
        .read(late, &mut |state| {
            seen = Some(covered(state));
            Ok(())
        })
        .unwrap();
    assert_eq!(
        (seen, states.load(Ordering::SeqCst)),
        (Some((10, 10)), 2),
        "a retirement before the read starts forces a new transaction"
    );

    behind.write(write(ino, 10, 10, 2000, 2)).unwrap();
    let mut seen = Vec::new();
    behind
        .read(|read| sink.zone.read(read), &mut |state| {
            for n in 2..5 {
                behind.settle(ino)?;
                seen.push(covered(state));
                behind.write(write(ino, 10 * n, 10, 2000 * n, 2))?;
            }
            Ok(())
        })
        .unwrap();
    assert_eq!(seen, [(20, 20), (30, 30), (40, 40)], "a running read keeps retired layers");
    behind.settle(ino).unwrap();
    assert!(behind.shared.state.lock().readers.is_empty(), "nothing is retained after the readers finish");
}

/// Concurrent writers, flushes and readers: no reader sees a file shorter than what was acknowledged.
#[test]
fn readers_never_see_less_than_was_acknowledged() {
    let (sink, behind, _) = begin(Duration::from_millis(1));
    let behind = &behind;
    let inos: Vec<Ino> = (0..4).map(|n| file(&sink.zone, &format!("{n}"))).collect();
    let done = AtomicBool::new(false);
    let acknowledged: Vec<AtomicUsize> = (0..4).map(|_| AtomicUsize::new(0)).collect();
    std::thread::scope(|scope| {
        for reader in 0..2 {
            let (sink, done, inos, acknowledged) = (&sink, &done, &inos, &acknowledged);
            scope.spawn(move || {
                while !done.load(Ordering::SeqCst) {
                    for (ino, acknowledged) in inos.iter().zip(acknowledged).skip(reader) {
                        let known = acknowledged.load(Ordering::SeqCst) as u64;
                        assert!(size(sink, behind, *ino) >= known);
                        let mut covered = 0;
                        let mut read = |state: &dyn MetaRead| {
                            covered = extents(state, *ino, 0, known, usize::MAX)?.iter().map(|(_, one)| one.len).sum();
                            Ok(())
                        };
                        behind.read(|read| sink.zone.read(read), &mut read).unwrap();
                        assert!(covered >= known, "{covered} of {known}");
                    }
                }
            });
        }
        let writers: Vec<_> = inos
            .iter()
            .zip(&acknowledged)
            .map(|(ino, acknowledged)| {
                scope.spawn(move || {
                    for n in 0..400u64 {
                        behind.write(write(*ino, 8 * n, 8, 16 * n, n as u32)).unwrap();
                        acknowledged.store(8 * (n as usize + 1), Ordering::SeqCst);
                        if n % 37 == 0 {
                            behind.flush(*ino, HANDLE).unwrap();
                        }
                    }
                })
            })
            .collect();
        let joined: Vec<_> = writers.into_iter().map(|writer| writer.join()).collect();
        done.store(true, Ordering::SeqCst);
        joined.into_iter().for_each(|joined| joined.unwrap());
    });
    behind.flush_all().unwrap();
    assert!(inos.iter().all(|ino| sink.size(*ino) == 3200));
}

fn commands_of(write: &FileWrite) -> Vec<Command> {
    let mut layer = DirtyExtents::default();
    layer.add(write);
    Vec::from_iter(layer.command(write.ino))
}

#[test]
fn a_write_that_timed_out_is_proposed_again_only_if_its_file_is_unchanged() {
    let own = |ino| write(ino, 0, 10, 100, 1);
    let others = |ino| write(ino, 0, 4, 200, 2);
    let timed_out = Error::NoQuorum("timed out".into());
    // What the zone has applied meanwhile, the number of proposals, and whether the write survives.
    for (has_own, has_others, proposals, survives) in
        [(false, false, 2, true), (true, false, 1, true), (false, true, 1, false), (true, true, 1, false)]
    {
        let (sink, behind, ino) = begin(NEVER);
        let applied = [has_own.then(|| own(ino)), has_others.then(|| others(ino))];
        *sink.on_return.lock() = Some(applied.iter().flatten().flat_map(commands_of).collect());
        *sink.fails.lock() = Some(timed_out.clone());
        behind.write(own(ino)).unwrap();
        assert_eq!(behind.sync(ino, HANDLE), if survives { Ok(()) } else { Err(timed_out.clone()) });
        assert_eq!(sink.seen.lock().len(), proposals);
        assert_eq!(*sink.rejected.lock(), if survives { Vec::new() } else { commands_of(&own(ino)) });
        assert_eq!(sink.size(ino), if survives || has_own { 10 } else { 4 });
    }
}

#[test]
fn writes_that_a_shutdown_leaves_behind_are_rejected() {
    let (sink, behind, ino) = begin(NEVER);
    behind.write(write(ino, 0, 10, 100, 1)).unwrap();
    behind.stop();
    assert_eq!(*sink.rejected.lock(), commands_of(&write(ino, 0, 10, 100, 1)));
}

#[test]
fn large_content_is_sent_before_its_layer_is_proposed() {
    const HALF: u64 = SEND_AHEAD_BYTES / 2;
    let (sink, behind, ino) = begin(NEVER);
    for n in 0..5 {
        behind.write(write(ino, n * HALF, HALF, n * HALF, 1)).unwrap();
    }
    assert!(sink.seen.lock().is_empty());
    behind.sync(ino, HANDLE).unwrap();
    // The rest of the first layer went with its proposal.
    behind.write(write(ino, 5 * HALF, HALF, 5 * HALF, 2)).unwrap();
    let steps = [0, SEND_AHEAD_BYTES].map(|offset| Span { blob: BlobId(9), offset, len: SEND_AHEAD_BYTES });
    assert_eq!(*sink.sent_ahead.lock(), steps);
}
