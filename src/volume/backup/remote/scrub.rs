//! Verifies the backups in the store, and the copies that they need. What is damaged is made again.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use nexus_kernel::util::worker::Stop;
use nexus_kernel::{BlobId, Result};

use super::sections::intact;
use super::{Backups, Chain};
use crate::volume::backup::REQUEST_TIMEOUT;

/// The number of copies that one step reads. Each has 8 MiB at most.
const COPIES_PER_STEP: usize = 16;

/// The result of one step.
pub(crate) struct ScrubStep {
    /// The last object that was verified, unless all have been.
    pub after: Option<u64>,
    /// The size of the copies that were read.
    pub copy_bytes: u64,
    /// One message for each problem.
    pub damage: Vec<String>,
}

impl Backups {
    /// Verifies some of the objects with numbers above `after`, which is 0 at first.
    ///
    /// Backups go on meanwhile, and delete objects. So what seems damaged is read again while they wait.
    pub(crate) fn scrub(&self, after: u64) -> Result<ScrubStep> {
        let repository = &self.parts.repository;
        let mut step = ScrubStep { after: None, copy_bytes: 0, damage: Vec::new() };
        if after == 0 && !self.damaged_backups()?.is_empty() {
            let mut chain = self.lock_chain(&Stop::after(REQUEST_TIMEOUT))?;
            if self.drop_damaged()? {
                step.damage.push("a backup of the metadata in the store is damaged or missing".to_owned());
                *chain = Chain::default();
                self.is_damaged.store(true, Ordering::Relaxed);
            }
        }
        if let Some(zones) = self.shared() {
            let objects = zones.objects()?;
            let mut left = objects.range(after + 1..);
            for number in left.by_ref().take(COPIES_PER_STEP) {
                step.after = Some(*number);
                step.copy_bytes += repository.size(*number).unwrap_or(0);
                if zones.verify(repository, *number)?.is_none() {
                    continue;
                }
                let _chain = self.lock_chain(&Stop::after(REQUEST_TIMEOUT))?;
                if zones.objects()?.contains(number)
                    && let Some(problem) = zones.verify(repository, *number)?
                {
                    step.damage.push(problem);
                    zones.mark_damaged(*number)?;
                }
            }
            if left.next().is_none() {
                step.after = None;
            }
        }
        if !step.damage.is_empty() {
            let outcome = match self.make(&Stop::after(REQUEST_TIMEOUT)) {
                Ok(()) => "the newest backup has been made again, and is complete".to_owned(),
                Err(error) => format!("the backup could not be made again yet (retrying): {error}"),
            };
            for problem in &mut step.damage {
                problem.push_str(&format!("; {outcome}"));
            }
        }
        if after == 0 {
            step.damage.extend(self.find_lost_objects()?);
        }
        Ok(step)
    }

    /// Looks for the content that only earlier backups need. Describes what the stores have lost of it.
    pub(crate) fn find_lost_objects(&self) -> Result<Option<String>> {
        let retired = self.history.lock().retired.clone();
        let content = retired.range(BlobId::BEFORE_CONTENT..).filter(|(_, object)| object.len > 0);
        let mut lost: BTreeMap<BlobId, u64> = content.map(|(id, object)| (*id, object.last_backup)).collect();
        if !lost.is_empty() {
            let stored = self.content.stored_blobs()?;
            lost.retain(|id, _| !stored.contains_key(id));
        }
        *self.lost_objects.0.lock() = lost;
        Ok(self.lost_objects.describe(&self.history.lock().retention))
    }

    /// Stops listing the backups that cannot be restored, and returns whether there are any. The chain must be locked.
    pub(super) fn drop_damaged(&self) -> Result<bool> {
        self.catch_up(self.read_clock())?;
        let damaged = self.damaged_backups()?;
        if !damaged.is_empty() {
            let mut history = self.history.lock();
            history.retention.backups.retain(|backup| !damaged.contains(&backup.number));
            history.is_last_transient = false;
            self.is_index_outdated.store(true, Ordering::Relaxed);
        }
        Ok(!damaged.is_empty())
    }

    fn damaged_backups(&self) -> Result<Vec<u64>> {
        let mut wanted = Vec::from_iter(self.list().iter().map(|backup| backup.number));
        wanted.push(self.last_stored.load(Ordering::SeqCst));
        let numbers = self.parts.repository.numbers()?;
        wanted.extend(numbers.last());
        let intact = intact(&self.parts.repository, &numbers)?;
        wanted.retain(|number| *number != 0 && intact.binary_search(number).is_err());
        Ok(wanted)
    }
}
