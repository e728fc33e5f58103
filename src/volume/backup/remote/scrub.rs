//! Reads all that a volume's backups need beside the live files' content. What the newest one has lost is made again.

use std::ops::Range;
use std::sync::Arc;

use nexus_content::integrity::{Integrity, Scrubbable, StoredBlob, Verification};
use nexus_kernel::util::worker::Stop;
use nexus_kernel::{BlobId, Error, Result};

use super::Backups;
use super::history::History;
use super::zones::SharedZones;
use crate::volume::backup::REQUEST_TIMEOUT;
use crate::volume::backup::chains::Depth;
use crate::volume::backup::flaw::Flaw;
use crate::volume::backup::verdict::Loss;

/// The number of copies that one step reads. Each has 8 MiB at most.
const COPIES_PER_STEP: usize = 16;

/// The result of one step.
pub(crate) struct ScrubStep {
    /// The last object that was verified, unless all have been.
    pub after: Option<u64>,
    /// The size of the copies that were read.
    pub copy_bytes: u64,
    /// One message for each problem of the newest backup.
    pub damage: Vec<String>,
}

impl Backups {
    /// Verifies some of the backups' own objects with numbers above `after`, which is 0 at first.
    pub(crate) fn scrub(&self, after: u64) -> Result<ScrubStep> {
        let mut step = ScrubStep { after: None, copy_bytes: 0, damage: Vec::new() };
        if after == 0 {
            self.check(Depth::AllChains)?;
            self.check_retired_content()?;
            let history = self.history.lock();
            step.damage.extend(
                history.findings.describe_newest(history.head).filter(|_| history.findings.is_broken(history.head)),
            );
        }
        if let Some(zones) = self.shared() {
            let mut copies = zones.objects()?;
            copies.extend(self.history.lock().retired.range(..=BlobId::BEFORE_CONTENT).map(|(id, _)| id.0));
            let mut left = copies.range(after + 1..);
            for number in left.by_ref().take(COPIES_PER_STEP) {
                step.after = Some(*number);
                step.copy_bytes += self.parts.repository.size(*number).unwrap_or(0);
                step.damage.extend(self.scrub_copy(&*zones, *number)?);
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
        Ok(step)
    }

    /// Describes what earlier backups have lost, once a scrub has read all content.
    pub(crate) fn loss_after_scrub(&self) -> Result<Option<String>> {
        self.note_live_damage()?;
        Ok(self.earlier_loss())
    }

    /// Verifies a copy of other members' content. Describes its damage if the next backup would need it.
    fn scrub_copy(&self, zones: &dyn SharedZones, number: u64) -> Result<Option<String>> {
        let repository = &self.parts.repository;
        let flaw = match zones.verify(repository, number) {
            Ok(None) => None,
            Ok(Some(_)) => Some(repository.size(number).err().map_or(Ok(Flaw::Damaged), Flaw::of)?),
            Err(error) => Some(Flaw::of(error)?),
        };
        let Some(flaw) = flaw else {
            self.note_read(BlobId(number), None);
            return Ok(None);
        };
        // A backup may have deleted it during the read.
        let _chain = self.lock_chain(&Stop::after(REQUEST_TIMEOUT))?;
        if !zones.objects()?.contains(&number) {
            self.note_read(BlobId(number), Some(flaw));
            return Ok(None);
        }
        self.update_findings(|History { findings, retention, head, .. }| {
            findings.set(BlobId(number), Loss::of_content(retention, BlobId(number), *head, flaw));
        });
        let problem = zones.verify(repository, number).unwrap_or_else(|error| Some(error.to_string()));
        // The others can be undone, and the members may no longer have the content.
        if matches!(flaw, Flaw::Missing | Flaw::Damaged) {
            zones.mark_damaged(number)?;
        }
        Ok(problem)
    }

    /// Uploads a missing object again if the cache has all of it, and returns whether it did.
    fn put_back(&self, blob: BlobId) -> bool {
        let uploaded = Integrity::new(self.content.clone(), self.users.clone()).put_cached_copy(blob);
        match &uploaded {
            Ok(true) => tracing::warn!("blob {:016x} of earlier backups has been uploaded from the cache", blob.0),
            Ok(false) => {}
            Err(error) => tracing::warn!("cannot upload blob {:016x} from the cache: {error}", blob.0),
        }
        uploaded == Ok(true)
    }

    /// Records the result of reading an object that only earlier backups may need.
    fn note_read(&self, id: BlobId, flaw: Option<Flaw>) {
        self.update_findings(|History { findings, retention, retired, .. }| {
            let loss = |(flaw, last_backup)| Loss::of_content(retention, id, last_backup, flaw);
            findings.set(id, flaw.zip(retired.get(&id).map(|object| object.last_backup)).and_then(loss));
        });
    }
}

/// The content that only a volume's earlier backups need. No read of a file would notice its damage.
pub(crate) struct RetiredContent(pub Option<Arc<Backups>>);

impl Scrubbable for RetiredContent {
    fn blobs(&self) -> Result<Vec<StoredBlob>> {
        let Some(backups) = &self.0 else { return Ok(Vec::new()) };
        let history = backups.history.lock();
        // An object without a length has no checksums here.
        let content = history.retired.range(BlobId::BEFORE_CONTENT..).filter(|(_, object)| object.len > 0);
        Ok(content.map(|(id, object)| StoredBlob { id: *id, len: object.len, is_remote: true }).collect())
    }

    /// Verifies all of the object with its first range. The findings describe any damage, once for all objects.
    fn scrub(&self, blob: BlobId, range: Range<u64>) -> Result<Verification> {
        let Some(backups) = &self.0 else { return Ok(Verification::default()) };
        let len = backups.history.lock().retired.get(&blob).map_or(0, |object| object.len);
        if range.start == 0 && len > 0 {
            let mut verified = backups.content.verify_object(blob);
            if verified == Err(Error::NotFound) && backups.put_back(blob) {
                verified = backups.content.verify_object(blob);
            }
            match verified {
                Ok(_) | Err(Error::NoStore) => backups.note_read(blob, None),
                Err(error) => backups.note_read(blob, Some(Flaw::of(error)?)),
            }
        }
        Ok(Verification { bytes: range.end.min(len).saturating_sub(range.start), damage: None })
    }
}
