//! Tests of when content travels in log entries.

use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};

use nexus_kernel::model::BlobSlice;
use nexus_kernel::ports::content::{ContentSync, Staged, WriteHint};
use nexus_kernel::ports::disk::DiskSpace;
use nexus_kernel::{BlobId, ContentStore, StoreId};

use super::*;
use crate::cluster::node::probe::probe_others;
use crate::cluster::raft::inline::{InlineContent, InlinePart, InlineSink};
use crate::cluster::raft::{Batch, MemberId, Outgoing, Payload, inline};
use crate::cluster::replication::serving::Gaps;

const DISK_BYTES: u64 = 1 << 30;

/// A store whose blobs are all ones.
#[derive(Default)]
struct Ones {
    /// The next read of a program waits here twice.
    barrier: Mutex<Option<Arc<Barrier>>>,
    /// Leaves room for the replicas of new writes, but not for background copies.
    is_space_short: AtomicBool,
}

impl ContentSync for Ones {
    fn sync(&self) -> Result<()> {
        Ok(())
    }

    fn verify(&self, _piece: &BlobSlice) -> Result<bool> {
        Ok(true)
    }
}

impl ContentStore for Ones {
    fn write(&self, _hint: WriteHint, _data: &[u8]) -> Result<Staged> {
        Err(Error::NoStore)
    }

    fn read(&self, _blob: BlobId, _offset: u64, buf: &mut [u8]) -> Result<()> {
        let is_background = tokio::runtime::Handle::try_current().is_ok();
        let barrier = if is_background { None } else { self.barrier.lock().take() };
        if let Some(barrier) = barrier {
            barrier.wait();
            barrier.wait();
        }
        buf.fill(1);
        Ok(())
    }

    fn closed(&self, _ino: Ino) {}

    fn note_fragmented(&self, _ino: Ino, _range: std::ops::Range<u64>) {}

    fn check_space(&self, len: u64) -> Result<()> {
        if self.is_space_short.load(Ordering::Acquire) && len > DISK_BYTES / 16 { Err(Error::NoSpace) } else { Ok(()) }
    }

    fn space(&self) -> Result<DiskSpace> {
        Ok(DiskSpace { total: DISK_BYTES, available: DISK_BYTES, ..DiskSpace::default() })
    }
}

/// A zone of two, in which the first member writes.
struct Pair {
    writer_content: Arc<Ones>,
    holder_content: Arc<Ones>,
    nodes: [Arc<ZoneNode>; 2],
    writer: Arc<JoinedZone>,
    holder: Arc<JoinedZone>,
    _machines: [Machine; 2],
}

impl Pair {
    fn new() -> Pair {
        let writer_content = Arc::new(Ones::default());
        let holder_content = Arc::new(Ones::default());
        let machines = [
            Machine { content: writer_content.clone(), ..Machine::new(1) },
            Machine { content: holder_content.clone(), ..Machine::new(2) },
        ];
        let nodes = machines.each_ref().map(Machine::started);
        let writer = nodes[0].create_zone("project", ROOT).unwrap();
        let holder = nodes[1].join(&nodes[0].invite(&writer, Duration::from_secs(60)).unwrap()).unwrap();
        wait_until("the holder votes", TIMEOUT, || Ok(!writer.copies().data_members().is_empty())).unwrap();
        create(&**writer.zone(), "file").unwrap();
        let pair = Pair { writer_content, holder_content, nodes, writer, holder, _machines: machines };
        assert!(!pair.write(100).is_inline, "the holder has not accepted a copy yet");
        pair.await_inline();
        pair
    }

    fn probe_holder(&self) {
        self.writer.block_on(probe_others(&self.writer));
    }

    fn await_inline(&self) {
        wait_until("content travels in the log", TIMEOUT, || Ok(self.write(100).is_inline)).unwrap();
    }

    /// Writes a new blob, and checks that the holder has it once it has caught up.
    fn write(&self, len: u64) -> Written {
        let zone = self.writer.zone();
        let first = zone.replica().applied_state().applied.unwrap().index + 1;
        let blob = BlobId::new(1, first);
        let ino = zone.lookup(Ino::ROOT, Name::new(b"file").unwrap()).unwrap().unwrap().1.ino;
        let pieces = [BlobSlice { len, blob, blob_offset: 0, crc: 0 }].into_iter().collect();
        let write =
            Command::Write { ino, offset: 0, pieces, store: StoreId(0), kill_privileges: false, now: zone.now() };
        zone.propose(&write).unwrap();
        let last = zone.replica().applied_state().applied.unwrap().index;
        assert!(self.holder.zone().replica().wait_applied(last, TIMEOUT));
        assert_eq!(self.holder.replica_store().ranges(self.holder.index(), blob).unwrap().bytes(), len);
        let mut entries = self.writer.log().entries(first..u64::MAX).into_iter();
        Written {
            is_inline: entries.any(|entry| matches!(entry.payload, Payload::Proposals(batch) if inline::is_in(&batch))),
        }
    }

    fn close(self) {
        self.nodes.iter().for_each(|node| node.close().unwrap());
    }
}

struct Written {
    is_inline: bool,
}

#[test]
fn large_content_and_more_replicas_than_a_quorum_need_a_separate_copy() {
    let pair = Pair::new();
    assert!(!pair.write(100 << 10).is_inline);
    assert!(!(0..17).all(|_| pair.write(64 << 10).is_inline), "the holder never gets a chance to refuse");

    pair.writer.set_replicas(3).unwrap();
    assert!(!pair.write(100).is_inline);
    pair.writer.set_replicas(2).unwrap();
    pair.await_inline();
    pair.close();
}

#[test]
fn a_write_that_a_witness_overtakes_is_copied_separately() {
    let pair = Pair::new();
    let machine = Machine::new(3);
    let witness = machine.started();
    let barrier = Arc::new(Barrier::new(2));
    *pair.writer_content.barrier.lock() = Some(barrier.clone());
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while pair.writer_content.barrier.lock().is_some() {
                assert!(!pair.write(100).is_inline);
            }
        });
        barrier.wait();
        let invite = pair.nodes[0].invite_witness(&pair.writer, Duration::from_secs(60));
        let joined = invite.and_then(|invite| witness.witness(&invite));
        barrier.wait();
        for entry in joined.unwrap().log().entries(0..u64::MAX) {
            assert!(!matches!(entry.payload, Payload::Proposals(batch) if inline::is_in(&batch)));
        }
    });
    witness.close().unwrap();
    pair.close();
}

#[test]
fn content_that_is_only_in_memory_is_served_to_other_members() {
    let pair = Pair::new();
    let blob = BlobId::new(1, 1_000_000);
    let parts = vec![InlinePart::new(blob, 2, bytes::Bytes::from_static(b"text"))];
    let content = InlineContent { holders: vec![MemberId(99)], parts }.encode().unwrap();
    let batch = Batch { member: pair.writer.member(), session: 1, floor: 1, commands: vec![(0, content)] };
    pair.holder.local_content().inline().receive(
        u64::MAX,
        &batch,
        &pair.holder.zone().replica().applied_state().membership,
    );
    assert_eq!(pair.holder.local_content().read(blob, 2..6, Gaps::Refuse).unwrap().bytes, "text");
    assert_eq!(pair.holder.local_content().read(blob, 0..6, Gaps::Pad).unwrap().gaps.bytes(), 2);
    pair.close();
}

#[test]
fn a_raft_snapshot_makes_a_census_due_on_the_writer() {
    let pair = Pair::new();
    // No entry may be applied while the test installs a snapshot.
    pair.holder.block_on(pair.holder.zone().group().shut_down());
    let (mark, state) = pair.writer.zone().replica().snapshot(true).unwrap();
    let mut outgoing = Outgoing::new(state);
    let mut incoming = pair.holder.zone().replica().stage().unwrap();
    while let Some(piece) = outgoing.piece().unwrap() {
        incoming.take(&piece).unwrap();
    }
    pair.probe_holder();
    let before = pair.writer.integrity.presence.changes();

    pair.holder.zone().replica().install(&incoming.finish().unwrap(), mark.applied).unwrap();
    wait_until("a census is due", TIMEOUT, || {
        pair.probe_holder();
        Ok(pair.writer.integrity.presence.changes() > before)
    })
    .unwrap();
    pair.close();
}

#[test]
fn content_stays_out_of_the_log_while_a_member_is_short_of_space() {
    let pair = Pair::new();
    for content in [&pair.holder_content, &pair.writer_content] {
        content.is_space_short.store(true, Ordering::Release);
        // One separate copy may be that which renews the credit.
        wait_until("content is copied separately", TIMEOUT, || {
            pair.probe_holder();
            Ok((0..3).all(|_| !pair.write(100).is_inline))
        })
        .unwrap();
        content.is_space_short.store(false, Ordering::Release);
        pair.probe_holder();
        pair.await_inline();
    }
    pair.close();
}
