//! [`Batch`]: copied data whose relocation has not been committed yet.
//!
//! Copies to a local store are committed as they are made. Copies to a remote store are uploaded first, because an
//! fsync may have promised that the data is in the store, and the source blob is deleted after the commit.

use std::collections::BTreeMap;
use std::sync::Arc;

use nexus_kernel::command::Relocation;
use nexus_kernel::model::BlobSlice;
use nexus_kernel::ports::content::{SecurityDomain, Staged};
use nexus_kernel::util::failpoint::reach;
use nexus_kernel::{BlobId, Command, Error, Result, StoreId, Zone};

use super::writer::CompactionWriter;
use super::{Progress, Reclaimer};

/// A batch for a local store is committed at this size.
const COMMAND_BYTES: u64 = 4 << 20;
/// A batch for a remote store is uploaded and committed at this many moves.
const MAX_MOVES: usize = 1 << 16;

/// An uncommitted relocation.
struct Move {
    zone: Arc<dyn Zone>,
    from: BlobId,
    relocation: Relocation,
}

/// Moves to one store, within one security domain.
pub(super) struct Batch {
    target: StoreId,
    domain: SecurityDomain,
    moves: Vec<Move>,
    bytes: u64,
    /// The pins of the copies, if the target is local.
    staged: Vec<Staged>,
    /// The segment with the copies, if the target is remote.
    output: Option<CompactionWriter>,
}

/// Batches by target store and security domain.
pub(super) type Batches = BTreeMap<(StoreId, SecurityDomain), Batch>;

impl Batch {
    pub(super) fn new(target: StoreId, zone: &dyn Zone) -> Batch {
        Batch {
            target,
            domain: SecurityDomain::of(zone),
            moves: Vec::new(),
            bytes: 0,
            staged: Vec::new(),
            output: None,
        }
    }

    pub(super) fn target(&self) -> StoreId {
        self.target
    }

    /// Adds the relocation of an extent to part of the latest copy.
    pub(super) fn add(&mut self, zone: &Arc<dyn Zone>, from: BlobId, relocation: Relocation) {
        self.bytes += relocation.to.len;
        self.moves.push(Move { zone: zone.clone(), from, relocation });
    }
}

impl Reclaimer {
    /// Writes a copy and returns its location. The batch pins it until the commit.
    pub(super) fn store_copy(&self, batch: &mut Batch, data: &[u8], progress: &mut Progress) -> Result<BlobSlice> {
        batch.target = self.store.stores.target(batch.target);
        if !self.store.stores.is_remote_store(batch.target) {
            let staged = self.store.writer.write_copy(batch.target, batch.domain, data)?;
            // A copy is never longer than one slice.
            let piece = match staged.pieces[..] {
                [piece] => piece,
                _ => return Err(Error::Invalid),
            };
            batch.staged.push(staged);
            return Ok(piece);
        }
        if let Some(output) = &mut batch.output {
            if let Some(piece) = output.append(&self.store, data)? {
                return Ok(piece);
            }
            // The segment is full. A batch has only one, so it is uploaded before the next is begun.
            self.commit(batch, progress)?;
        }
        let output = batch.output.insert(CompactionWriter::new(&self.store, batch.target, data.len() as u64)?);
        output.append(&self.store, data)?.ok_or(Error::Invalid)
    }

    /// Ends the copying from one source blob. Local copies are committed, so that a later error cannot waste them. A
    /// batch for a remote store goes on, because each commit uploads an object.
    pub(super) fn finish_source(&self, batch: &mut Batch, progress: &mut Progress) -> Result<()> {
        if batch.output.is_some() { self.commit_if_large(batch, progress) } else { self.commit(batch, progress) }
    }

    pub(super) fn commit_if_large(&self, batch: &mut Batch, progress: &mut Progress) -> Result<()> {
        let max = self.config.moves_per_command.max(1);
        let is_large = match batch.output {
            Some(_) => batch.moves.len() >= MAX_MOVES,
            None => batch.bytes >= COMMAND_BYTES || batch.moves.len() >= max || batch.staged.len() >= max,
        };
        if is_large { self.commit(batch, progress) } else { Ok(()) }
    }

    /// Uploads the copies if necessary, commits the relocations and unpins the copies. After an error, some of the
    /// relocations may have been committed, or may yet commit.
    pub(super) fn commit(&self, batch: &mut Batch, progress: &mut Progress) -> Result<()> {
        let moves = std::mem::take(&mut batch.moves);
        let staged = std::mem::take(&mut batch.staged);
        let output = batch.output.take();
        batch.bytes = 0;
        if let Some(output) = &output {
            reach("relocate.loaded");
            output.upload(&self.store)?;
            progress.sent += 1;
        }
        // A `Relocate` names one source blob in one zone, so each run of such moves becomes one command.
        let mut waiting = moves.into_iter().peekable();
        while let Some(first) = waiting.next() {
            let zone = first.zone;
            let from = first.from;
            let mut moves = vec![first.relocation];
            while moves.len() < self.config.moves_per_command.max(1)
                && let Some(next) = waiting.next_if(|next| next.from == from && Arc::ptr_eq(&next.zone, &zone))
            {
                moves.push(next.relocation);
            }
            reach("relocate.copied");
            let copied: u64 = moves.iter().map(|relocation| relocation.to.len).sum();
            let outcome = match zone.propose(&Command::Relocate { from, store: batch.target, moves }) {
                Ok(outcome) => outcome,
                Err(error) => {
                    self.note_unavailable(&*zone, &error);
                    // The command may still commit, so local copies stay pinned until that is decided. An uploaded copy
                    // needs no pin: without a record it is deleted only after a restart, once the zones have caught up.
                    if zone.is_replicated() && error.is_indeterminate() && !staged.is_empty() {
                        zone.keep_until_decided(Box::new(staged));
                    }
                    return Err(error);
                }
            };
            reach("relocate.told");
            // The count includes the pins that moved along with the extents of files.
            progress.moved_bytes += outcome.count.min(copied);
            progress.missed_bytes += copied.saturating_sub(outcome.count);
        }
        // The copies stay pinned up to here, because without a record they would be taken for garbage.
        drop(staged);
        match output {
            // All of it was deleted or overwritten in the meantime.
            Some(output) if self.records(output.blob())?.is_empty() => self.store.deletions.condemn([output.blob()]),
            Some(_) => self.store.signal.work(),
            None => {}
        }
        Ok(())
    }
}
