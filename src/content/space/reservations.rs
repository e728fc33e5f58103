//! Disk space set aside for ranges that fallocate(2) has reserved and nobody has written yet.
//!
//! The metadata is the record: a zone's reserved bytes are its allocated bytes less the live bytes of its blobs. The
//! space is held by a placeholder file, `reserved/<zone id>`, so that other programs on the disk can't take it either.
//! What no placeholder holds (the disk has no fallocate, or 0.1.0 (de83ad5) promised too much) is only subtracted from
//! the free space.
//!
//! A replicated zone may have far more reserved than a small member's disk holds. A member therefore holds only what
//! was reserved through it, and the placeholder's length is its record of that amount.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use nexus_kernel::model::history_keys::{self, PIN};
use nexus_kernel::model::{self, Blob, Extent, Pin, keys};
use nexus_kernel::ports::disk::DiskFile;
use nexus_kernel::query::scan::{pages, pages_between};
use nexus_kernel::{BlobId, Error, Result, Table, Zone};
use parking_lot::Mutex;

use crate::context::Context;
use crate::space::budget::DiskBudget;
use crate::space::deletion::DeletionQueue;
use crate::space::gauge::SpaceClass;
use crate::space::zones::ZoneRegistry;

/// How often lost content is counted again while there is some.
const LOST_RECOUNT_MS: u64 = 60_000;

type ZoneId = [u8; 16];

/// What this node holds for one zone.
#[derive(Default)]
struct Holding {
    placeholder: Option<Arc<dyn DiskFile>>,
    /// Reserved bytes. Writes, truncations and deletions lower this only at the next recount.
    owed_bytes: u64,
    /// Bytes promised to calls whose commands may not be applied yet.
    pending_bytes: u64,
    /// Space that the placeholder occupies.
    held_bytes: u64,
    /// Space that the placeholder has released for writes that have not used it yet.
    credit_bytes: u64,
    /// Content that a repair found lost, which has no blob either but needs no space.
    lost_bytes: u64,
    /// When to count that next; `None` if there is none.
    lost_due_ms: Option<u64>,
}

/// Keeps a reservation counted until its extents are in the metadata.
struct Pending {
    owner: Weak<Reservations>,
    zone: ZoneId,
    bytes: u64,
}

impl Drop for Pending {
    fn drop(&mut self) {
        let Some(owner) = self.owner.upgrade() else { return };
        let mut holdings = owner.holdings.lock();
        let holding = holdings.entry(self.zone).or_default();
        holding.pending_bytes -= self.bytes;
        holding.owed_bytes = holding.owed_bytes.saturating_add(self.bytes);
    }
}

impl Holding {
    fn promised_bytes(&self) -> u64 {
        self.owed_bytes.saturating_add(self.pending_bytes)
    }

    /// Cuts the placeholder to at most `len` bytes.
    fn shrink_to(&mut self, len: u64) -> Result<()> {
        if let Some(file) = &self.placeholder
            && file.len()? > len
        {
            file.set_len(len)?;
            self.held_bytes = file.allocated_bytes()?;
        }
        Ok(())
    }
}

/// The reservations of all zones that have any.
pub(crate) struct Reservations {
    ctx: Arc<Context>,
    budget: Arc<DiskBudget>,
    zones: Arc<ZoneRegistry>,
    deletions: Arc<DeletionQueue>,
    holdings: Mutex<BTreeMap<ZoneId, Holding>>,
}

impl Reservations {
    pub(crate) fn new(
        ctx: Arc<Context>,
        budget: Arc<DiskBudget>,
        zones: Arc<ZoneRegistry>,
        deletions: Arc<DeletionQueue>,
    ) -> Reservations {
        Reservations { ctx, budget, zones, deletions, holdings: Mutex::default() }
    }

    /// Loads the reservations that a previous process made.
    pub(crate) fn load(&self) -> Result<()> {
        let mut holdings = self.holdings.lock();
        let files = match self.ctx.disk.list(&self.ctx.layout.reserved) {
            Err(Error::NotFound) => Vec::new(),
            files => files?,
        };
        for (name, len) in files {
            let Some(id) = parse_zone(&name) else { continue };
            let file = self.ctx.disk.open(&self.placeholder_path(id))?;
            let held_bytes = file.allocated_bytes()?;
            holdings.insert(id, Holding { placeholder: Some(file), owed_bytes: len, held_bytes, ..Holding::default() });
        }
        for zone in self.zones.all().iter().filter(|zone| !zone.is_replicated()) {
            let owed_bytes = blobless_bytes(&**zone)?;
            if owed_bytes > 0 {
                let holding = holdings.entry(zone.info().id).or_default();
                (holding.owed_bytes, holding.lost_due_ms) = (owed_bytes, Some(0));
            }
        }
        self.publish(&holdings);
        Ok(())
    }

    /// Sets `len` more bytes aside for a zone, if they fit now.
    pub(super) fn try_reserve(self: &Arc<Self>, zone: &dyn Zone, len: u64) -> Result<Box<dyn Send>> {
        self.ctx.check_writable()?;
        if len > 0 && self.budget.gauge.check(len, SpaceClass::Writer).is_err() {
            self.recount()?;
        }
        let id = zone.info().id;
        let mut holdings = self.holdings.lock();
        if len > 0 {
            self.budget.charge(len, SpaceClass::Writer)?;
        }
        let holding = holdings.entry(id).or_default();
        holding.pending_bytes += len;
        let grown = if len > 0 { self.grow(id, holding, zone.is_replicated()) } else { Ok(()) };
        if grown.is_err() {
            holding.pending_bytes -= len;
        }
        self.publish(&holdings);
        grown.map(|()| Box::new(Pending { owner: Arc::downgrade(self), zone: id, bytes: len }) as Box<dyn Send>)
    }

    /// Takes the space for a write of `len` reserved bytes from the zone's placeholder. Returns whether it had enough.
    /// Little more than that is freed, because other programs can take it. With `len` 0, frees more of the margin, for
    /// a write that has drawn its bytes and still did not fit.
    pub(super) fn draw(&self, zone: &dyn Zone, len: u64) -> Result<bool> {
        let mut holdings = self.holdings.lock();
        let Some(holding) = holdings.get_mut(&zone.info().id) else { return Ok(false) };
        let (before, slack) = (holding.held_bytes, self.budget.gauge.margin_bytes() / 4);
        let release = if len == 0 { slack } else { len + slack.saturating_sub(holding.credit_bytes) };
        if before > 0 {
            holding.shrink_to(before.saturating_sub(release))?;
            holding.credit_bytes += before.saturating_sub(holding.held_bytes);
        }
        let left = holding.credit_bytes.checked_sub(len);
        holding.credit_bytes = left.unwrap_or(holding.credit_bytes);
        self.publish(&holdings);
        Ok(left.is_some())
    }

    /// Frees the space of reserved ranges that have been written, truncated, punched or deleted.
    pub(super) fn recount(&self) -> Result<()> {
        let mut holdings = self.holdings.lock();
        if holdings.is_empty() {
            return Ok(());
        }
        // A member that has just started may not have applied its own reservations yet.
        let (zones, may_be_behind) = (self.zones.all(), self.deletions.has_leftovers());
        let recounted = holdings.iter_mut().try_for_each(|(id, holding)| {
            match zones.iter().find(|zone| zone.info().id == *id) {
                Some(zone) if !zone.is_replicated() => {
                    holding.owed_bytes = blobless_bytes(&**zone)?.saturating_sub(holding.lost_bytes);
                }
                _ if may_be_behind => {}
                Some(zone) => holding.owed_bytes = holding.owed_bytes.min(blobless_bytes(&**zone)?),
                None if self.zones.has_closed() => {}
                None => holding.owed_bytes = 0,
            }
            holding.credit_bytes = holding.credit_bytes.min(self.placeholder_bytes(holding));
            if self.ctx.config.look_only { Ok(()) } else { holding.shrink_to(self.placeholder_bytes(holding)) }
        });
        self.publish(&holdings);
        recounted
    }

    /// Periodic maintenance, run by GC: recounts, deletes unneeded placeholders and grows those that are too small.
    pub(crate) fn maintain(&self) -> Result<()> {
        self.count_lost()?;
        self.recount()?;
        let mut holdings = self.holdings.lock();
        if holdings.is_empty() || self.ctx.config.look_only {
            return Ok(());
        }
        for id in holdings.keys().copied().collect::<Vec<_>>() {
            let Some(holding) = holdings.get_mut(&id) else { continue };
            if holding.promised_bytes() > holding.held_bytes && self.budget.gauge.check(0, SpaceClass::Writer).is_ok() {
                let grown = self.grow(id, holding, false);
                self.publish(&holdings);
                grown?;
            } else if holding.promised_bytes() == 0 && holding.lost_bytes == 0 {
                self.ctx.remove_file(&self.placeholder_path(id))?;
                holdings.remove(&id);
            }
        }
        Ok(())
    }

    /// Scans for lost content. Only volumes that were opened with extents without a blob can have any.
    fn count_lost(&self) -> Result<()> {
        for zone in self.zones.all() {
            let (id, now_ms) = (zone.info().id, self.ctx.now_ms());
            let due_ms = self.holdings.lock().get(&id).and_then(|holding| holding.lost_due_ms);
            if due_ms.is_none_or(|due_ms| now_ms < due_ms) {
                continue;
            }
            let mut lost_bytes = 0u64;
            pages(&*zone, Table::Extent, 0, u64::MAX, &mut |_, value| {
                let extent: Extent = model::decode("extent", value)?;
                lost_bytes = lost_bytes.saturating_add(if extent.blob == BlobId::LOST { extent.len } else { 0 });
                Ok(ControlFlow::Continue(()))
            })?;
            let (start, end) = history_keys::range(PIN, &[]);
            pages_between(&*zone, Table::Sys, start.to_vec(), &end, &mut |_, value| {
                let pin: Pin = model::decode("pin", value)?;
                lost_bytes = lost_bytes.saturating_add(if pin.blob == BlobId::LOST { pin.len } else { 0 });
                Ok(ControlFlow::Continue(()))
            })?;
            if let Some(holding) = self.holdings.lock().get_mut(&id) {
                holding.lost_bytes = lost_bytes;
                holding.lost_due_ms = (lost_bytes > 0).then_some(now_ms + LOST_RECOUNT_MS);
            }
        }
        Ok(())
    }

    /// Makes the placeholder hold all that is promised. On an error it holds no more than before.
    fn grow(&self, id: ZoneId, holding: &mut Holding, durably: bool) -> Result<()> {
        let file = match &holding.placeholder {
            Some(file) => Arc::clone(file),
            None => {
                self.ctx.disk.create_dir_all(&self.ctx.layout.reserved)?;
                let file = Arc::clone(holding.placeholder.insert(self.ctx.disk.create(&self.placeholder_path(id))?));
                self.ctx.disk.sync_dir(&self.ctx.layout.reserved)?;
                file
            }
        };
        let (before, wanted) = (file.len()?, self.placeholder_bytes(holding));
        // A copy of the data directory has holes in place of unwritten blocks.
        let from = if holding.held_bytes < before { 0 } else { before };
        if let Err(error) = file.allocate(from, wanted.saturating_sub(from)) {
            // A failed allocation keeps the blocks that it got.
            file.set_len(before)?;
            return Err(error);
        }
        (holding.held_bytes, holding.credit_bytes) = (file.allocated_bytes()?, 0);
        if durably { file.sync_data() } else { Ok(()) }
    }

    /// What is promised, and a margin for the checksums and metadata that writing it adds.
    fn placeholder_bytes(&self, holding: &Holding) -> u64 {
        let promised = holding.promised_bytes();
        promised.saturating_add(promised.min(self.budget.gauge.margin_bytes()))
    }

    /// Reports to the gauge how far the placeholders differ from the promised space.
    fn publish(&self, holdings: &BTreeMap<ZoneId, Holding>) {
        let (mut unheld, mut surplus) = (0u64, 0u64);
        for holding in holdings.values() {
            unheld = unheld.saturating_add(holding.promised_bytes().saturating_sub(holding.held_bytes));
            surplus = surplus.saturating_add(holding.held_bytes.saturating_sub(holding.promised_bytes()));
        }
        self.budget.gauge.set_reserved(unheld, surplus);
    }

    fn placeholder_path(&self, id: ZoneId) -> PathBuf {
        self.ctx.layout.reserved.join(format!("{:032x}", u128::from_be_bytes(id)))
    }
}

fn parse_zone(name: &str) -> Option<ZoneId> {
    u128::from_str_radix(name, 16).ok().filter(|id| format!("{id:032x}") == name).map(u128::to_be_bytes)
}

/// Bytes of the zone's extents that are in no blob: reserved or lost. Both counters come from one state.
fn blobless_bytes(zone: &dyn Zone) -> Result<u64> {
    let mut bytes = 0;
    zone.read(&mut |state| {
        bytes = state.usage()?.allocated;
        state.try_scan(Table::Blob, &keys::blob(BlobId::NONE), &keys::blob(BlobId::LOST), &mut |_, value| {
            bytes = bytes.saturating_sub(model::decode::<Blob>("blob", value)?.live);
            Ok(ControlFlow::Continue(()))
        })
    })?;
    Ok(bytes)
}
