//! [`Survey`]: the blobs that a routine pass may have work for.
//!
//! Nearly all blobs of an old volume are sealed and dense, and only a command can change that. So the records are read
//! again only after a zone's log has moved, and an idle volume reads none.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use nexus_kernel::model::{Blob, BlobState};
use nexus_kernel::{BlobId, Lsn, Result, Zone};

use super::{GcState, Reclaimer, Urgency};
use crate::metadata::{KnownBlob, add_records, member_blobs};

/// This node's blobs that are open, dead, sparse or small.
#[derive(Default)]
pub(super) struct Survey {
    zones: Vec<ZoneSurvey>,
    /// Their records, combined over all zones.
    pub(super) known: BTreeMap<BlobId, KnownBlob>,
}

struct ZoneSurvey {
    zone: Weak<dyn Zone>,
    position: Position,
    /// The zone's records that are open or dead.
    unfinished: BTreeMap<BlobId, Blob>,
}

/// Changes with each command that a zone applies: a local zone reports that as `last`, and a replicated one as `durable`.
#[derive(PartialEq, Eq)]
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

    fn is_current(&self, zones: &[Arc<dyn Zone>]) -> Result<bool> {
        for (seen, zone) in self.zones.iter().zip(zones) {
            if !seen.zone.ptr_eq(&Arc::downgrade(zone)) || seen.position != Position::of(&**zone)? {
                return Ok(false);
            }
        }
        Ok(self.zones.len() == zones.len())
    }
}

impl GcState {
    /// Returns a survey of the zones. Only a routine pass reuses one, since a position can lag behind the state.
    pub(super) fn survey(&mut self, gc: &Reclaimer, urgency: Urgency) -> Result<Arc<Survey>> {
        let zones = gc.zones.all();
        if urgency == Urgency::Routine && self.last_survey.is_current(&zones)? {
            return Ok(self.last_survey.clone());
        }
        let mut survey = Survey::default();
        for zone in &zones {
            // The position comes first, so that a command during the scan makes the survey outdated.
            let position = Position::of(&**zone)?;
            let mut records = member_blobs(&**zone)?;
            records.retain(|id, _| gc.is_own(*id));
            add_records(&mut survey.known, &records);
            records.retain(|_, blob| blob.state == BlobState::Open || blob.live == 0);
            survey.zones.push(ZoneSurvey { zone: Arc::downgrade(zone), position, unfinished: records });
        }
        survey
            .known
            .retain(|id, blob| blob.state == BlobState::Open || gc.may_be_sparse(*id, blob) || gc.is_small(*id, blob));
        self.last_survey = Arc::new(survey);
        Ok(self.last_survey.clone())
    }
}
