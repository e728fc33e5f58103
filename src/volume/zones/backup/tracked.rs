//! [`Tracked`]: what the backups lack of one zone, and the work that prepares its next section.
//!
//! A backup normally looks only at the extents that have changed. A *survey* looks at all of them, and so finds what
//! earlier backups lack. For example, a file cannot be copied because its writer is offline. Its extent does not change
//! again, so each regular backup is a survey until the copy has succeeded.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use nexus_kernel::ports::metastore::Key;
use nexus_kernel::util::text::printable;
use nexus_kernel::{BlobId, ContentStore, Error, Result, Table};
use nexus_zone::backup::Changes;
use nexus_zone::cluster::integrity::released_replicas::distrust_zeros;
use nexus_zone::cluster::node::JoinedZone;
use nexus_zone::cluster::replication::Ranges;

use super::copier::{Copier, Failures};
use super::copies::Copies;
use super::copy_format::Quality;
use super::image::{Blobs, Extents, Image};
use crate::config::ByteSize;
use crate::volume::backup::repository::BackupRepository;
use crate::volume::zones::store::backs_itself_up;

/// What the zones of one backup share.
pub(super) struct Round<'a> {
    pub repository: &'a BackupRepository,
    /// Reads the content of all members.
    pub content: &'a dyn ContentStore,
    pub copies: &'a mut Copies,
    pub writer: u32,
    /// When the copying of new content ends.
    pub copy_until: Instant,
    /// When the work on what earlier backups lack ends. `None` if somebody waits, and there is no time for it.
    pub improve_until: Option<Instant>,
    pub is_full: bool,
}

/// A zone that is backed up.
pub(super) struct Tracked {
    pub name: String,
    /// `None` if it has failed to open.
    pub zone: Option<Arc<JoinedZone>>,
    /// The changes that no stored backup has.
    pub pending: Changes,
    /// Whether the last capture has them.
    pub is_captured: bool,
    /// Whether the next regular backup must look at all extents, and not only at the changed ones.
    pub needs_survey: bool,
    /// The quality that copies could have at the last backup.
    quality: Quality,
    failures: Failures,
    /// The content of other members that has no copy.
    uncopied: Option<Gap>,
    /// The content whose doubtful copy has not been replaced, although it could be.
    unchecked: Option<Gap>,
    /// The keys of the extents in this node's blobs that the zone may not read, which the backups mark as lost.
    withheld: BTreeSet<Key>,
    /// Whether the last complete backup has been looked for since content became unreadable.
    pub has_kept_last_complete: bool,
}

/// Content that has no copy of some quality.
struct Gap {
    bytes: u64,
    /// The path of a file that has some, and why that could not be read.
    example: String,
}

/// A state of a zone that is ready to be written.
pub(super) struct Prepared {
    pub image: Image,
    pub blobs: Blobs,
    /// The objects that better copies have replaced.
    pub replaced: Vec<u64>,
}

impl Tracked {
    pub(crate) fn new() -> Tracked {
        Tracked {
            name: String::new(),
            zone: None,
            pending: Changes::all(),
            is_captured: false,
            needs_survey: true,
            quality: Quality::Doubtful,
            failures: Failures::default(),
            uncopied: None,
            unchecked: None,
            withheld: BTreeSet::new(),
            has_kept_last_complete: false,
        }
    }

    /// Whether content of other members has no copy.
    pub(super) fn is_incomplete(&self) -> bool {
        self.uncopied.is_some()
    }

    /// Says what a restore from the last capture would lack.
    pub(super) fn problem(&self) -> Option<String> {
        let name = printable(&self.name);
        if let Some(Gap { bytes, example }) = &self.uncopied {
            let bytes = ByteSize(*bytes);
            return Some(format!(
                "the backup of zone {name} lacks {bytes} that other members wrote, such as {example}"
            ));
        }
        (!self.withheld.is_empty()).then(|| {
            format!(
                "the backup of zone {name} lacks {} ranges of files, because this node has not granted their content to \
                 the zone: see `nexus-fuse zone repair {name}`",
                self.withheld.len()
            )
        })
    }

    /// Says what the backups have only in doubtful copies.
    pub(super) fn doubt(&self) -> Option<String> {
        let Gap { bytes, example } = self.unchecked.as_ref()?;
        Some(format!(
            "the backup of zone {} has {} that were copied while a member ran release 0.2.0, and may be zeros, such as \
             {example}. They are kept, and copied again in the background",
            printable(&self.name),
            ByteSize(*bytes)
        ))
    }

    /// Takes a state of the zone, and copies the other members' content in it.
    pub(super) fn prepare(&mut self, round: &mut Round<'_>) -> Result<Prepared> {
        let was_incomplete = self.is_incomplete();
        let prepared = self.prepare_once(round)?;
        // A second try is made only if content has just become unreadable, and nobody waits for this backup.
        if was_incomplete || !self.is_incomplete() || round.improve_until.is_none() {
            return Ok(prepared);
        }
        // The writer may have deleted or compacted the content since that state.
        drop(prepared);
        self.prepare_once(round)
    }

    fn prepare_once(&mut self, round: &mut Round<'_>) -> Result<Prepared> {
        let joined = self.zone.clone().ok_or_else(|| Error::Unavailable("it has failed to open".to_owned()))?;
        let zone = joined.zone().clone();
        let quality = if zone.replica().announcements().may_have_zeros() { Quality::Doubtful } else { Quality::Good };
        if quality > self.quality {
            // This node's replicas may have the same zeros, and their own check comes a little later.
            distrust_zeros(&joined);
        }
        self.needs_survey |= quality != self.quality;
        self.quality = quality;
        // The zone's own backups need its changes. It is about to leave the volume's.
        let (changes, state) = if backs_itself_up(&joined) {
            (Changes::all(), zone.replica().snapshot(true)?.1)
        } else {
            zone.replica().take_changes()?
        };
        let everything = Changes::all();
        // The zone reports each change only once, so they are saved before any step that can fail.
        self.pending.add(if round.is_full { everything.clone() } else { changes });
        let image = Image { state, zone, checks_grants: true };
        let is_survey = self.pending == everything || self.needs_survey && round.improve_until.is_some();
        let blobs = image.blobs(round.writer, if is_survey { &everything } else { &self.pending })?;
        let extents = &blobs.foreign_extents;
        let Round { repository, content, .. } = *round;
        let mut copier = Copier { repository, content, copies: round.copies, failures: &mut self.failures, quality };
        if !copier.copy_new(extents, round.copy_until)? {
            return Err(Error::Io("the content that other members wrote is still being copied".to_owned()));
        }
        if is_survey && let Some(until) = round.improve_until {
            copier.improve(extents, until)?;
        }
        let uncopied = missing(round.copies, extents, Quality::Doubtful);
        // Only a survey can tell that a known gap has closed.
        if is_survey || self.uncopied.is_none() {
            self.uncopied = self.describe(&image, &uncopied)?;
        }
        let mut replaced = Vec::new();
        if is_survey {
            let mut unchecked = missing(round.copies, extents, quality);
            self.failures.forget(|blob| !unchecked.contains_key(&blob));
            unchecked.retain(|blob, ranges| uncopied.get(blob) != Some(&*ranges));
            self.unchecked = self.describe(&image, &unchecked)?;
            for (blob, extents) in extents {
                replaced.extend(round.copies.replaced(*blob, extents));
            }
            // A grant changes no record, so the backups would go on calling these extents lost.
            for key in std::mem::take(&mut self.withheld).difference(&blobs.withheld) {
                self.pending.note(Table::Extent, key);
            }
            self.needs_survey = false;
        }
        self.withheld.extend(blobs.withheld.iter().cloned());
        self.needs_survey |= self.uncopied.is_some() || self.unchecked.is_some() || !self.withheld.is_empty();
        self.has_kept_last_complete &= self.uncopied.is_some();
        Ok(Prepared { image, blobs, replaced })
    }

    fn describe(&self, image: &Image, ranges: &BTreeMap<BlobId, Ranges>) -> Result<Option<Gap>> {
        let Some((blob, first)) = ranges.first_key_value() else { return Ok(None) };
        let mut example = image.path_with(*blob, first)?.unwrap_or_else(|| "a deleted file".to_owned());
        match self.failures.error_of(*blob) {
            Some(Error::Remote) => example.push_str(" (the zone was offline)"),
            Some(error) => example.push_str(&format!(" ({error})")),
            None => {}
        }
        Ok(Some(Gap { bytes: ranges.values().map(Ranges::bytes).sum(), example }))
    }
}

/// The parts of `extents` that have no copy of at least this quality.
fn missing(copies: &Copies, extents: &BTreeMap<BlobId, Extents>, quality: Quality) -> BTreeMap<BlobId, Ranges> {
    let mut missing = BTreeMap::<BlobId, Ranges>::new();
    for (blob, extents) in extents {
        let copied = copies.copied(*blob, quality);
        for (start, end) in extents.iter().flat_map(|extent| copied.missing(extent.start, extent.end)) {
            missing.entry(*blob).or_default().add(start, end);
        }
    }
    missing
}
