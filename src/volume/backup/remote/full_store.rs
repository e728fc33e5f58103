//! Frees a store that is full, without needing any free space there.
//!
//! An expiry counts only once a backup that names it is in the store. The next real backup may be waiting for content that
//! does not fit, so a *note* is stored instead: a backup without changes, on top of the newest one, with a shorter list of kept
//! backups. It takes the space of the store's *ballast*, an object that exists only to be deleted then. If the note cannot
//! be stored, nothing else is deleted.
//!
//! For example, the store has backups 1 to 3, and only 1 needs the content of a deleted file. The ballast is deleted,
//! and note 4 is stored, which builds on 3 and lists only 2 and 3. Then the file's content is deleted, and the ballast
//! is put back.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufReader, BufWriter, Write};
use std::sync::atomic::Ordering;
use std::time::Duration;

use nexus_drivers::metastore::MemoryMetastore;
use nexus_kernel::util::worker::Stop;
use nexus_kernel::{BlobId, Error, Metastore, Result, StoreId};
use nexus_zone::backup::{self, Changes, Header};

use super::history::Keep;
use super::sections::{Section, next_section};
use super::{Backups, Chain, Occasion, StoredBackup, zones};
use crate::volume::backup::REQUEST_TIMEOUT;
use crate::volume::backup::repository::temporary_file;
use crate::volume::backup::retention::Retention;
use crate::volume::data_dir::Layout;

/// The room that is made beyond the content which waits, for its backup and the ballast.
pub(crate) const SPARE_BYTES: u64 = 256 << 10;

/// Which of the backups that only the default keeps may go when a store is full.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Expiry {
    /// As few of the oldest as will do, but never the largest.
    Oldest,
    /// All, as the user has asked with `gc`.
    All,
}

impl Backups {
    /// See [`BackupManager::with_room`](crate::volume::backup::BackupManager::with_room).
    pub(crate) fn with_room<T>(&self, expiry: Expiry, upload: &dyn Fn() -> Result<T>) -> Result<T> {
        let occasion = if expiry == Expiry::All { Occasion::Collect } else { Occasion::Regular };
        loop {
            let freed_before = self.times_freed.load(Ordering::SeqCst);
            let error = match upload() {
                Ok(uploaded) => return Ok(uploaded),
                Err(error) => error,
            };
            if self.can_free_store(occasion) {
                self.free_full_store(&mut *self.take_chain()?, occasion)?;
            }
            // The backups' own thread may have been faster. Taking the lock waits until it has finished.
            drop(self.freeing.lock());
            if self.times_freed.load(Ordering::SeqCst) == freed_before {
                return Err(error);
            }
        }
    }

    /// Locks the chain, also if a backup holds it while it waits for uploads that cannot succeed yet.
    pub(super) fn take_chain(&self) -> Result<parking_lot::MutexGuard<'_, Chain>> {
        self.chain_waiters.fetch_add(1, Ordering::SeqCst);
        let chain = self.lock_chain(&Stop::after(REQUEST_TIMEOUT));
        self.chain_waiters.fetch_sub(1, Ordering::SeqCst);
        chain
    }

    /// Gives a store with backups its ballast, unless it is known to have it.
    pub(super) fn keep_ballast(&self) {
        if self.history.lock().head > 0 && !self.has_ballast.load(Ordering::Relaxed) {
            let kept = self.parts.store.client.keep_ballast();
            self.has_ballast.store(kept.inspect_err(|error| tracing::debug!("{error}")).is_ok(), Ordering::Relaxed);
        }
    }

    fn full_stores(&self) -> BTreeSet<StoreId> {
        self.content
            .remote_stores()
            .into_iter()
            .filter(|(_, store)| store.observed().is_full)
            .map(|(id, _)| id)
            .collect()
    }

    /// Whether a store is full, and [`Backups::free_full_store`] would try anything. It sends no request.
    pub(super) fn can_free_store(&self, occasion: Occasion) -> bool {
        let full = self.full_stores();
        !full.is_empty() && (self.plan_expiry(&full, occasion).is_some() || self.needs_new_state(&full, occasion))
    }

    /// Whether `gc` must back up deletions before their content can go.
    fn needs_new_state(&self, full: &BTreeSet<StoreId>, occasion: Occasion) -> bool {
        occasion == Occasion::Collect && full.contains(&self.store_id()) && self.has_new_garbage()
    }

    /// The backups that stay when the `full` stores are freed. Returns `None` if there is no expiry to record.
    fn plan_expiry(&self, full: &BTreeSet<StoreId>, occasion: Occasion) -> Option<Retention> {
        let keep = self.keep(occasion);
        let wanted_bytes = self.content.unsealed_bytes(u64::MAX) + SPARE_BYTES;
        let history = self.history.lock();
        let mut retention = history.plan(None, &keep, self.elapsed_ms());
        // Backups that the user has asked to keep are never dropped early.
        if keep == Keep::Default {
            let store_of = |id: BlobId| if id <= BlobId::BEFORE_CONTENT { self.store_id() } else { id.store() };
            let mut retired = history.retired.clone();
            retired.retain(|id, _| full.contains(&store_of(*id)));
            let protected = history.protect(&mut retention, &keep, self.elapsed_ms());
            retention.make_room(wanted_bytes, &protected, &retired);
        }
        (retention != history.retention || self.is_index_outdated.load(Ordering::Relaxed)).then_some(retention)
    }

    /// Expires backups if a store is full, and deletes what only they needed. Returns whether an upload is worth another try.
    pub(super) fn free_full_store(&self, chain: &mut Chain, occasion: Occasion) -> Result<bool> {
        let full = self.full_stores();
        if full.is_empty() {
            return Ok(false);
        }
        self.compare_with_store()?;
        if self.plan_expiry(&full, occasion).is_none() && !self.needs_new_state(&full, occasion) {
            return Ok(false);
        }
        let _freeing = self.freeing.lock();
        let head_before = self.history.lock().head;
        let mut free = || {
            if let Some(retention) = self.plan_expiry(&full, occasion) {
                // The note comes first, so that the store never lists a backup whose objects are gone.
                self.store_note(chain, retention, occasion)?;
                self.release_expired()?;
                self.mover.delete_released()?;
            }
            if self.needs_new_state(&full, occasion) {
                // Uploads are paused, so this works only if no content waits.
                match self.make_once(chain, &Stop::after(Duration::ZERO), occasion) {
                    Ok(()) => self.mover.delete_released()?,
                    Err(error) => tracing::debug!("cannot back up the deletions before the store is freed: {error}"),
                }
            }
            Ok(())
        };
        if full.contains(&self.store_id()) {
            self.parts.store.client.use_ballast(&mut free)?
        } else {
            free()?
        }
        // Each note and each backup has a new number.
        let is_freed = self.history.lock().head != head_before;
        self.times_freed.fetch_add(u64::from(is_freed), Ordering::SeqCst);
        Ok(is_freed)
    }

    /// Stores a backup that has the state of the newest one, and keeps only `retention`.
    fn store_note(&self, chain: &mut Chain, retention: Retention, occasion: Occasion) -> Result<()> {
        let keep = self.keep(occasion);
        let (header, file) = self.write_note()?;
        let StoredBackup { number, bytes, retention } = self.put(chain, &header, file, &|_, _| retention.clone())?;
        if let Some((_, taken)) = chain.newest {
            *chain = chain.with((number, taken), bytes, chain.files, true);
        }
        self.last_stored.store(number, Ordering::SeqCst);
        self.is_index_outdated.store(false, Ordering::Relaxed);
        self.update_findings(|history| {
            let early =
                history.plan(None, &keep, self.elapsed_ms()).backups.len().saturating_sub(retention.backups.len());
            if early > 0 {
                tracing::warn!("a store is full, so the oldest {early} of the backups are dropped early");
                history.findings.note_early_expiry(early as u64, self.elapsed_ms());
            }
            history.retention = retention;
            history.head = number;
        });
        Ok(())
    }

    /// Writes a backup without changes on top of the newest one. It has an empty section for each zone, because a restore
    /// drops a zone that has none.
    fn write_note(&self) -> Result<(Header, File)> {
        let failed = |error| Error::from_io("write a backup of the metadata", &error);
        let base = self.history.lock().head;
        let path = Layout::of(&self.parts.dir).backup.with_extension("new");
        let file = temporary_file(&path)?;
        let mut out = BufWriter::new(&file);
        let empty = MemoryMetastore::default().snapshot()?;
        let write = |out: &mut dyn Write, header: &Header| backup::write(out, header, &Changes::default(), &*empty);
        let header = self.parts.repository.read(base, |object| {
            let mut object = BufReader::new(object);
            let mut header = Header { base: Some(base), ..backup::verify(&mut object)? };
            self.dependencies().add_to(&mut header)?;
            write(&mut out, &header)?;
            while let Some(section) = next_section(&mut object)? {
                match section {
                    Section::Zone { mut bytes, .. } => {
                        out.write_all(zones::MAGIC).map_err(failed)?;
                        write(&mut out, &backup::verify(&mut bytes)?)?;
                    }
                    other => other.skip()?,
                }
            }
            Ok(header)
        })?;
        out.flush().map_err(failed)?;
        drop(out);
        Ok((header, file))
    }
}
