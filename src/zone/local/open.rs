//! Creating a local zone, and recovering one from its metastore and the WAL.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nexus_kernel::model::{self, keys};
use nexus_kernel::ports::clock::SteadyTime;
use nexus_kernel::ports::metastore::{Durability, WriteBatch};
use nexus_kernel::ports::zone::APPLIED_KEY;
use nexus_kernel::{Command, Error, Lsn, MetaRead, Metastore, Result, Table, machine};
use parking_lot::Mutex;

use super::backpressure::Backpressure;
use super::checkpoint::read_applied;
use super::config::{Access, Background, NewZone, ZoneConfig, ZoneParts};
use super::inner::{Inner, Writing};
use super::threads::{Threads, Wake};
use super::zone::LocalZone;
use crate::replica::{Base, Caches, Reader, State, View};
use crate::wal::SpaceClass;

impl LocalZone {
    /// Creates a zone in an empty metastore. It is durable on return. Fails with [`Error::Exists`] if the metastore
    /// already has one.
    pub fn create(parts: ZoneParts, config: ZoneConfig, new: &NewZone) -> Result<LocalZone> {
        if config.access == Access::ReadOnly {
            return Err(Error::ReadOnly);
        }
        if parts.metastore.snapshot()?.zone_info()?.is_some() {
            return Err(Error::Exists);
        }
        // Start after the WAL's end, to ignore any records of an earlier attempt.
        parts.log.sync()?;
        let last = parts.log.last();
        let applied = (Table::Sys, keys::sys(APPLIED_KEY), Some(model::encode(&last)?));
        let batch = WriteBatch { expect: Vec::new(), writes: vec![applied] };
        parts.metastore.commit(&batch, Durability::Durable)?;
        let NewZone { id, hash_seed, mode, uid, gid } = *new;
        let format = Command::Format { id, hash_seed, mode, uid, gid, now: parts.clock.now() };
        let payload = format.encode()?;
        let snapshot = parts.metastore.snapshot()?;
        machine::apply(&*snapshot, &format)?;
        parts.log.append(parts.zone, SpaceClass::Normal, &payload)?;
        let zone = LocalZone::open(parts, config)?;
        zone.inner.checkpoint()?;
        Ok(zone)
    }

    /// The last WAL record that a metastore includes; 0 if it has no zone.
    pub fn applied(metastore: &dyn Metastore) -> Result<Lsn> {
        Ok(read_applied(&*metastore.snapshot()?)?.unwrap_or(Lsn(0)))
    }

    /// Opens the zone in a metastore and replays the WAL on top of it.
    ///
    /// Fails with [`Error::NotFound`] if there is no zone, and with [`Error::Corrupt`] if the WAL and the metastore do
    /// not match. Nothing is modified until they are known to match.
    pub fn open(parts: ZoneParts, config: ZoneConfig) -> Result<LocalZone> {
        let ZoneParts { zone, log, metastore, clock } = parts;
        let caches = Caches::new(config.cache_bytes);
        let base = Base::newest(metastore.clone())?;
        let applied = match (read_applied(&base)?, base.zone_info()?) {
            (Some(applied), _) => applied,
            (None, None) => Lsn(0),
            (None, Some(_)) => {
                return Err(Error::Corrupt("the metastore has no WAL position: it was written without a WAL".into()));
            }
        };
        let mut view = View::new(base)?;
        let mut last = applied;
        log.replay(zone, applied, &mut |lsn, command| {
            let changes = machine::apply(&Reader { view: &view, caches: &caches }, &command).map_err(|error| {
                Error::Corrupt(format!(
                    "WAL record {lsn} does not fit the metastore of zone {zone} ({error}); \
                     nothing was changed; restore the data directory from a backup"
                ))
            })?;
            last = lsn;
            view.apply(changes, lsn, &caches)
        })?;
        if view.info().is_none() {
            return Err(Error::NotFound);
        }
        let backpressure = Backpressure::default();
        backpressure.appended(view.active.bytes(), 0);
        let inner = Arc::new(Inner {
            zone,
            log,
            clock,
            next_ino: AtomicU64::new(view.usage().next_ino.0),
            state: State::new(metastore, caches, view),
            writer: Mutex::new(Writing::Open),
            moved: Default::default(),
            freezer: Default::default(),
            subtree_locks: Default::default(),
            flush_lock: Mutex::new(()),
            backpressure,
            wake: Wake::default(),
            last: AtomicU64::new(last.0),
            checkpoint: AtomicU64::new(applied.0),
            time: SteadyTime::default(),
            config,
        });
        if inner.config.access == Access::ReadWrite {
            inner.log.checkpointed(zone, applied)?;
        }
        let background = inner.config.access == Access::ReadWrite && inner.config.background == Background::Thread;
        let threads = if background { Some(Threads::start(&inner)?) } else { None };
        Ok(LocalZone { inner, threads: Mutex::new(threads) })
    }

    /// Closes the zone cleanly, with a final checkpoint. If the metastore's disk is full, the changes stay in the WAL,
    /// durably. Close the WAL only after its zones.
    pub fn close(&self) -> Result<()> {
        drop(self.threads.lock().take());
        let flushed = match self.inner.checkpoint() {
            Err(Error::NoSpace | Error::QuotaExceeded) => self.inner.sync(),
            other => other,
        };
        let mut writer = self.inner.writer.lock();
        if matches!(*writer, Writing::Open) {
            *writer = Writing::Closed;
        }
        drop(writer);
        flushed?;
        // Sync any commands that arrived during the checkpoint. Usually there are none.
        if self.inner.last.load(Ordering::Acquire) > self.inner.log.durable().0 { self.inner.sync() } else { Ok(()) }
    }
}
