//! [`Survey`]: the blobs that a routine pass may have work for.
//!
//! Nearly all blobs of an old volume are sealed and dense, and only a command can change that. So after the first pass,
//! only the records that have changed are read again, and an idle volume reads none.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use nexus_kernel::model::{Blob, BlobState};
use nexus_kernel::query::blob_log::{BlobCursor, changed_blobs};
use nexus_kernel::{BlobId, Lsn, Result, Zone};

use super::{GcState, Reclaimer, Urgency};
use crate::metadata::{KnownBlob, add_records, find_blob, member_blobs};

/// This node's blobs that are open, dead, sparse or small.
#[derive(Clone, Default)]
pub(super) struct Survey {
    zones: Vec<ZoneSurvey>,
    /// Their records, combined over all zones.
    pub(super) known: BTreeMap<BlobId, KnownBlob>,
}

#[derive(Clone)]
struct ZoneSurvey {
    zone: Weak<dyn Zone>,
    position: Position,
    /// The changes after this one are not included.
    cursor: Option<BlobCursor>,
    /// The zone's records that are open or dead.
    unfinished: BTreeMap<BlobId, Blob>,
}

/// Changes with each command that a zone applies: a local zone reports that as `last`, and a replicated one as `durable`.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Position {
    last: Lsn,
    durable: Lsn,
}

impl Position {
    fn of(zone: &dyn Zone) -> Result<Position> {
        zone.stats().map(|stats| Position { last: stats.last, durable: stats.durable })
    }
}

impl Survey {
    /// Each zone with its records that are open or dead.
    pub(super) fn unfinished(&self) -> impl Iterator<Item = (Arc<dyn Zone>, &BTreeMap<BlobId, Blob>)> {
        self.zones.iter().filter_map(|seen| Some((seen.zone.upgrade()?, &seen.unfinished)))
    }

    /// Reads all records of the zones.
    fn of(gc: &Reclaimer, zones: &[Arc<dyn Zone>]) -> Result<Survey> {
        let mut survey = Survey::default();
        for zone in zones {
            // The position and the cursor come first, so that a command during the scan counts as a later change.
            let position = Position::of(&**zone)?;
            let cursor = changed_blobs(&**zone, None)?.next;
            let mut records = member_blobs(&**zone)?;
            records.retain(|id, _| gc.is_own(*id));
            add_records(&mut survey.known, &records);
            records.retain(|_, blob| is_unfinished(blob));
            survey.zones.push(ZoneSurvey { zone: Arc::downgrade(zone), position, cursor, unfinished: records });
        }
        survey.known.retain(|id, blob| has_work(gc, *id, blob));
        Ok(survey)
    }

    /// Reads the records that have changed. Returns `false` if those are not known, and the survey must be replaced.
    fn update(&mut self, gc: &Reclaimer, zones: &[Arc<dyn Zone>], urgency: Urgency) -> Result<bool> {
        if self.zones.len() != zones.len() {
            return Ok(false);
        }
        let mut changed = BTreeSet::new();
        for (seen, zone) in self.zones.iter_mut().zip(zones) {
            if !seen.zone.ptr_eq(&Arc::downgrade(zone)) {
                return Ok(false);
            }
            // Only a routine pass relies on a position, which can lag behind the state.
            let position = Position::of(&**zone)?;
            if urgency == Urgency::Routine && position == seen.position {
                continue;
            }
            let changes = changed_blobs(&**zone, seen.cursor)?;
            let Some(blobs) = changes.blobs else { return Ok(false) };
            changed.extend(blobs.into_iter().filter(|id| gc.is_own(*id) && !id.is_zone_object()));
            seen.position = position;
            seen.cursor = changes.next;
        }
        for id in changed {
            self.read_again(gc, zones, id)?;
        }
        Ok(true)
    }

    fn read_again(&mut self, gc: &Reclaimer, zones: &[Arc<dyn Zone>], id: BlobId) -> Result<()> {
        self.known.remove(&id);
        for (seen, zone) in self.zones.iter_mut().zip(zones) {
            seen.unfinished.remove(&id);
            let Some(blob) = find_blob(&**zone, id)? else { continue };
            add_records(&mut self.known, &BTreeMap::from([(id, blob)]));
            if is_unfinished(&blob) {
                seen.unfinished.insert(id, blob);
            }
        }
        if self.known.get(&id).is_some_and(|blob| !has_work(gc, id, blob)) {
            self.known.remove(&id);
        }
        Ok(())
    }
}

fn is_unfinished(blob: &Blob) -> bool {
    blob.state == BlobState::Open || blob.live == 0
}

fn has_work(gc: &Reclaimer, id: BlobId, blob: &KnownBlob) -> bool {
    blob.state == BlobState::Open || gc.may_be_sparse(id, blob) || gc.is_small(id, blob)
}

impl GcState {
    /// Returns a survey of the zones as they are now.
    pub(super) fn survey(&mut self, gc: &Reclaimer, urgency: Urgency) -> Result<Arc<Survey>> {
        let zones = gc.zones.all();
        // It is taken out, so that an error cannot leave a half-updated one behind.
        let mut survey = Arc::unwrap_or_clone(std::mem::take(&mut self.last_survey));
        if !survey.update(gc, &zones, urgency)? {
            survey = Survey::of(gc, &zones)?;
        }
        self.last_survey = Arc::new(survey);
        Ok(self.last_survey.clone())
    }
}
