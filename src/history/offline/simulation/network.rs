//! What stands in for Raft and the disks: one zone in memory, and each member's unreliable [`Link`] to it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use nexus_drivers::metastore::MemoryMetastore;
use nexus_kernel::model::{BlobSlice, Dentry, Inode, Usage, ZoneInfo};
use nexus_kernel::ports::content::{ContentSync, Staged, WriteHint};
use nexus_kernel::ports::direct_zone::DirectZone;
use nexus_kernel::ports::disk::DiskSpace;
use nexus_kernel::ports::zone::ZoneStats;
use nexus_kernel::{
    BlobId, Clock, Command, ContentStore, Error, Ino, MetaRead, Name, Outcome, Result, StoreId, Timestamp, Zone,
};
use parking_lot::Mutex;

/// How many inode numbers a member that is online reserves at a time.
const INO_BLOCK: u64 = 16;

/// A clock that is wrong by some seconds, and advances one nanosecond per reading.
pub(crate) struct SkewedClock(pub i64, pub AtomicU32);

impl Clock for SkewedClock {
    fn now(&self) -> Timestamp {
        Timestamp { sec: 1_893_585_600 + self.0, nsec: self.1.fetch_add(1, Ordering::Relaxed) }
    }
}

pub(super) fn new_zone(id: u8, content: &Arc<Blobs>, clock: Arc<SkewedClock>) -> Arc<DirectZone> {
    let format = Command::Format { id: [id; 16], hash_seed: 7, mode: 0o755, uid: 0, gid: 0, now: clock.now() };
    let metastore = Arc::new(MemoryMetastore::default());
    Arc::new(DirectZone::open_or_format_as(metastore, content.clone(), clock, &format).unwrap())
}

/// The content of all members, with one blob for each write.
#[derive(Default)]
pub(crate) struct Blobs {
    pub stored: Mutex<BTreeMap<BlobId, Vec<u8>>>,
    /// The error of all reads, while their sources do not respond.
    pub outage: Mutex<Option<Error>>,
    made: AtomicU64,
}

impl Blobs {
    pub(super) fn put(&self, data: &[u8]) -> BlobSlice {
        let blob = BlobId(self.made.fetch_add(1, Ordering::Relaxed) + 1);
        self.stored.lock().insert(blob, data.to_vec());
        BlobSlice { len: data.len() as u64, blob, blob_offset: 0, crc: 0 }
    }
}

impl ContentSync for Blobs {
    fn sync(&self) -> Result<()> {
        Ok(())
    }

    fn verify(&self, piece: &BlobSlice) -> Result<bool> {
        Ok(self.stored.lock().contains_key(&piece.blob))
    }
}

impl ContentStore for Blobs {
    fn write(&self, _: WriteHint, data: &[u8]) -> Result<Staged> {
        Ok(Staged { pieces: [self.put(data)].into_iter().collect(), store: StoreId(0), pin: Box::new(()) })
    }

    fn read(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()> {
        if let Some(error) = self.outage.lock().clone() {
            return Err(error);
        }
        let stored = self.stored.lock();
        buf.copy_from_slice(&stored.get(&blob).ok_or(Error::NotFound)?[offset as usize..][..buf.len()]);
        Ok(())
    }

    fn closed(&self, _: Ino) {}

    fn note_fragmented(&self, _: Ino, _: Range<u64>) {}

    fn check_space(&self, _: u64) -> Result<()> {
        Ok(())
    }

    fn space(&self) -> Result<DiskSpace> {
        Err(Error::NotSupported)
    }
}

/// What becomes of a proposal whose outcome its member does not learn.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Fault {
    Lost,
    Applied,
    Late,
}

#[derive(Default)]
pub(crate) struct LinkState {
    /// The next fault, and how many proposals succeed before it.
    pub fault: Option<(Fault, usize)>,
    /// The proposals that are still in flight.
    pub late: Vec<Command>,
    /// Another member's commands, which overtake the next patch.
    pub rivals: Vec<Command>,
    /// The number of patches that the zone has applied.
    pub patches: usize,
    inos: Range<u64>,
}

/// A member's replica. It is always current, like that of a member that is offline by hand.
pub(crate) struct Link {
    zone: Arc<DirectZone>,
    clock: Arc<SkewedClock>,
    pub state: Mutex<LinkState>,
}

fn is_patch(command: &Command) -> bool {
    matches!(command, Command::History(op) if op.changes_files())
}

impl Link {
    pub(super) fn new(zone: Arc<DirectZone>, clock: Arc<SkewedClock>) -> Link {
        Link { zone, clock, state: Mutex::default() }
    }

    pub(super) fn commit(&self, command: &Command) -> Result<Outcome> {
        self.zone.propose(command).inspect(|_| self.state.lock().patches += usize::from(is_patch(command)))
    }

    pub(super) fn commit_rivals(&self) {
        for command in std::mem::take(&mut self.state.lock().rivals) {
            self.zone.propose(&command).unwrap();
        }
    }
}

impl Zone for Link {
    fn propose(&self, command: &Command) -> Result<Outcome> {
        if is_patch(command) {
            self.commit_rivals();
        }
        let fault = self.state.lock().fault.take();
        match fault {
            Some((Fault::Lost, 0)) => {}
            Some((Fault::Applied, 0)) => drop(self.commit(command)),
            Some((Fault::Late, 0)) => self.state.lock().late.push(command.clone()),
            _ => {
                self.state.lock().fault = fault.map(|(fault, after)| (fault, after - 1));
                return self.commit(command);
            }
        }
        Err(Error::Unavailable("the link is down".into()))
    }

    fn read(&self, read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()> {
        self.zone.read(read)
    }

    fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        self.zone.inode(ino)
    }

    fn lookup(&self, parent: Ino, name: Name<'_>) -> Result<Option<(u64, Dentry)>> {
        self.zone.lookup(parent, name)
    }

    fn sync(&self) -> Result<()> {
        Ok(())
    }

    fn is_replicated(&self) -> bool {
        true
    }

    fn checkpoint(&self) -> Result<()> {
        Ok(())
    }

    fn allocate_ino(&self) -> Result<Ino> {
        let inos = &mut self.state.lock().inos;
        if inos.is_empty() {
            let first = self.zone.propose(&Command::ReserveInos { count: INO_BLOCK })?.count;
            *inos = first..first + INO_BLOCK;
        }
        inos.next().map(Ino).ok_or(Error::NoSpace)
    }

    fn now(&self) -> Timestamp {
        self.clock.now()
    }

    fn info(&self) -> ZoneInfo {
        self.zone.info()
    }

    fn usage(&self) -> Result<Usage> {
        self.zone.usage()
    }

    fn stats(&self) -> Result<ZoneStats> {
        self.zone.stats()
    }
}
