//! [`OwnTurn`]: lets one member's background scrub verify a zone's objects, since downloads cost money.
//!
//! The first member whose pass is due takes the job, and keeps it. The maintainer would not do: it may have its scrub
//! turned off, and it changes more often than a pass ends.

use std::ops::Range;

use nexus_content::integrity::{Scrubbable, StoredBlob, Verification};
use nexus_kernel::{BlobId, Error, Result};
use nexus_zone::cluster::store::records::{SCRUBBER, Scrubber};

use super::backup::checks;
use super::registry::Registry;
use super::zone_store::ZoneStore;
use super::{access, verify};

/// A member loses the job if it has not scrubbed for this long. By default, it rests for 28 days.
const MAX_IDLE_DAYS: u64 = 35;
const SECONDS_PER_DAY: u64 = 24 * 3600;

/// The objects of the zones that this member scrubs.
pub(crate) struct OwnTurn<'a>(pub &'a Registry);

impl Scrubbable for OwnTurn<'_> {
    fn blobs(&self) -> Result<Vec<StoredBlob>> {
        let mut blobs = Vec::new();
        for store in self.0.all() {
            match take_turn(&store) {
                Ok(true) => blobs.extend([verify::live_objects(&store)?, checks::retired_blobs(&store)?].concat()),
                Ok(false) => {}
                Err(error) => tracing::warn!("this pass of the scrub leaves out zone {}: {error}", store.joined.name()),
            }
        }
        Ok(blobs)
    }

    fn scrub(&self, blob: BlobId, range: Range<u64>) -> Result<Verification> {
        match self.0.of_object(blob).and_then(|store| take_turn(&store)) {
            Ok(true) => self.0.scrub(blob, range),
            Ok(false) | Err(Error::NotFound) => Ok(Verification::default()),
            Err(error) => Err(error),
        }
    }
}

/// Takes or renews the job, unless a member that is present has it. Returns whether this one has it now.
fn take_turn(store: &ZoneStore) -> Result<bool> {
    if access::connection(store, store.setting()?.current.generation)?.is_none() {
        return Ok(false);
    }
    let own = Scrubber {
        member: store.joined.member().0,
        day: store.resources.clock.now().sec.unsigned_abs() / SECONDS_PER_DAY,
    };
    let holder = store.read(|state| SCRUBBER.get(state))?;
    if holder == Some(own) {
        return Ok(true);
    }
    if let Some(holder) = holder
        && holder.member != own.member
        && own.day.abs_diff(holder.day) <= MAX_IDLE_DAYS
        && store.uploaders()?.iter().any(|member| member.id.0 == holder.member)
    {
        return Ok(false);
    }
    Ok(store.members.obstacle().is_none() && store.try_commit(&SCRUBBER.swap(holder.as_ref(), &own)?)?)
}
