//! [`InlineReplicas`]: turns the content in log entries into replicas.
//!
//! A committed entry is in the logs of a quorum, which need not include the *holders* that it names. So every voter answers for
//! the content until it is durable outside the log. A holder stores it as it applies the entry. Any other voter keeps it in
//! memory, asks the holders a little later, and stores only what one of them lacks.
//!
//! For example, A writes a file and names B as its holder, but B is down. A and C commit the entry. C gets no answer from B
//! and stores the file, which then has its two copies. Had B answered, C would have stored nothing.
//!
//! All this is finished and synced before a metadata checkpoint includes the entry. Until then a restart applies the entry
//! again, and the log has more bytes than are waiting here.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use nexus_kernel::util::verified_read::{indexes, overlap};
use nexus_kernel::{BlobId, Error, Result, ZoneIndex};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::grants::BlobRanges;
use super::{Part, Ranges, ReplicaStore};
use crate::cluster::raft::inline::{self, InlineContent, InlineSink};
use crate::cluster::raft::{Batch, GroupLog, MemberId, Membership, Payload};

/// Asks other members for their replicas.
pub(crate) trait Inventories: Send + Sync {
    /// Returns the ranges of `blobs` that a member has stored durably, or nothing if it does not respond.
    fn ask(&self, member: MemberId, blobs: Vec<BlobId>) -> BlobRanges;
}

/// The content of one zone's entries that is durable only in this member's log.
pub(crate) struct InlineReplicas {
    me: MemberId,
    zone: ZoneIndex,
    store: Arc<ReplicaStore>,
    log: Weak<GroupLog>,
    /// Set once the zone's Raft group runs.
    pub inventories: OnceLock<Box<dyn Inventories>>,
    /// Notified for each entry with content.
    pub received: Arc<Notify>,
    waiting: Mutex<Vec<Waiting>>,
    /// The blobs whose replicas need a sync.
    unsynced: Mutex<BTreeSet<BlobId>>,
    /// Held during a sync, so that no other caller takes its blobs for durable.
    syncing: Mutex<()>,
    losses: AtomicU64,
}

/// Content that is not in the replica store.
struct Waiting {
    /// The index of its entry.
    index: u64,
    holders: Vec<MemberId>,
    part: Part,
}

impl Waiting {
    fn range(&self) -> Range<u64> {
        self.part.offset..self.part.offset + self.part.bytes.len() as u64
    }

    fn is_on_all_holders(&self, held: &BTreeMap<MemberId, BlobRanges>) -> bool {
        self.holders.iter().all(|holder| {
            let ranges = held.get(holder).and_then(|blobs| blobs.get(&self.part.blob));
            ranges.is_some_and(|ranges| ranges.overlap(self.range()) == self.part.bytes.len() as u64)
        })
    }
}

impl InlineReplicas {
    pub(crate) fn new(me: MemberId, zone: ZoneIndex, store: Arc<ReplicaStore>, log: &Arc<GroupLog>) -> InlineReplicas {
        InlineReplicas {
            me,
            zone,
            store,
            log: Arc::downgrade(log),
            inventories: OnceLock::new(),
            received: Arc::default(),
            waiting: Mutex::default(),
            unsynced: Mutex::default(),
            syncing: Mutex::default(),
            losses: AtomicU64::new(0),
        }
    }

    /// How often content could not be stored, so that a census has to replace the copy.
    pub(crate) fn losses(&self) -> u64 {
        self.losses.load(Ordering::Acquire)
    }

    /// Fills those parts of `buf` that are waiting in memory, and returns their ranges.
    pub(crate) fn read(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> Ranges {
        let wanted = offset..offset.saturating_add(buf.len() as u64);
        let mut found = Ranges::default();
        for waiting in self.waiting.lock().iter() {
            if waiting.part.blob == blob
                && let Some(common) = overlap(&waiting.range(), &wanted)
                && let Some(from) = waiting.part.bytes.get(indexes(&common, waiting.part.offset))
                && let Some(to) = buf.get_mut(indexes(&common, offset))
            {
                to.copy_from_slice(from);
                found.add(common.start, common.end);
            }
        }
        found
    }

    /// Stores the content of the entries up to `index` that a holder lacks, and lets go of the rest. Fails only if the disk is
    /// full, and then keeps what does not fit.
    pub(crate) fn store_unconfirmed(&self, index: u64) -> Result<()> {
        let held = self.ask_holders(index);
        let mut result = Ok(());
        self.waiting.lock().retain(|waiting| {
            if waiting.index > index {
                return true;
            }
            if waiting.is_on_all_holders(&held) {
                return false;
            }
            if result.is_ok() {
                result = self.fail_only_if_full(self.put(&waiting.part));
            }
            result.is_err()
        });
        result
    }

    fn ask_holders(&self, index: u64) -> BTreeMap<MemberId, BlobRanges> {
        let Some(inventories) = self.inventories.get() else { return BTreeMap::new() };
        let mut questions: BTreeMap<MemberId, BTreeSet<BlobId>> = BTreeMap::new();
        for waiting in self.waiting.lock().iter().filter(|waiting| waiting.index <= index) {
            for holder in &waiting.holders {
                questions.entry(*holder).or_default().insert(waiting.part.blob);
            }
        }
        questions.remove(&self.me);
        questions.into_iter().map(|(holder, blobs)| (holder, inventories.ask(holder, Vec::from_iter(blobs)))).collect()
    }

    fn put(&self, part: &Part) -> Result<()> {
        self.store.put(self.zone, std::slice::from_ref(part), &[])?;
        self.unsynced.lock().insert(part.blob);
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        let _syncing = self.syncing.lock();
        let blobs = std::mem::take(&mut *self.unsynced.lock());
        for blob in &blobs {
            let synced = self.store.put(self.zone, &[], &[*blob]);
            // The replica of a dead blob may be gone already.
            if synced != Err(Error::NotFound) {
                self.fail_only_if_full(synced).inspect_err(|_| self.unsynced.lock().extend(&blobs))?;
            }
        }
        Ok(())
    }

    /// Treats any other failure like damage to a replica, which must not stop this member's part in the zone.
    fn fail_only_if_full(&self, result: Result<()>) -> Result<()> {
        match result {
            Ok(()) | Err(Error::NoSpace | Error::QuotaExceeded) => result,
            Err(error) => {
                self.report_loss(&error);
                Ok(())
            }
        }
    }

    fn report_loss(&self, error: &Error) {
        tracing::error!("cannot store the content of a zone's log entry as a replica: {error}");
        self.losses.fetch_add(1, Ordering::AcqRel);
    }

    fn take(&self, index: u64, content: InlineContent, writer: Option<u32>) -> Result<()> {
        for carried in content.parts {
            if !carried.is_intact() || writer.is_some_and(|writer| carried.slice.blob.origin().0 != writer) {
                return Err(Error::Corrupt("it is damaged, or not of the member that proposed it".into()));
            }
            let part = Part { blob: carried.slice.blob, offset: carried.slice.blob_offset, bytes: carried.bytes };
            // After a failure the content waits too: a full disk must not hold up the entries that would free space.
            if !content.holders.contains(&self.me) || self.put(&part).is_err() {
                self.waiting.lock().push(Waiting { index, holders: content.holders.clone(), part });
            }
        }
        Ok(())
    }
}

impl InlineSink for InlineReplicas {
    fn receive(&self, index: u64, batch: &Batch, membership: &Membership) {
        self.received.notify_one();
        // The writer has synced its segment, and no commit has counted on a learner.
        if batch.member == self.me || !membership.data_voters().any(|voter| voter == self.me) {
            return;
        }
        // The last entries of a member can follow its removal.
        let writer = membership.members.get(&batch.member).map(|proposer| proposer.writer);
        for content in InlineContent::of(batch) {
            if let Err(error) = content.and_then(|content| self.take(index, content, writer)) {
                self.report_loss(&error);
            }
        }
    }

    fn persist(&self, index: u64) -> Result<()> {
        self.store_unconfirmed(index)?;
        self.sync()
    }

    fn persist_log(&self, next: u64, mut membership: Membership) -> Result<()> {
        let log = self.log.upgrade().ok_or_else(|| Error::Unavailable("the zone is closed".into()))?;
        // Otherwise each attempt on a full disk would add the same content again.
        self.store_unconfirmed(u64::MAX)?;
        for entry in log.entries(next..u64::MAX) {
            match entry.payload {
                Payload::Membership(changed) => membership = changed,
                Payload::Proposals(bytes) if inline::is_in(&bytes) => {
                    self.receive(entry.position.index, &Batch::decode(&bytes)?, &membership);
                }
                Payload::Proposals(_) | Payload::Blank => {}
            }
        }
        self.persist(u64::MAX)
    }

    fn forget(&self, blob: BlobId) {
        self.waiting.lock().retain(|waiting| waiting.part.blob != blob);
    }
}
