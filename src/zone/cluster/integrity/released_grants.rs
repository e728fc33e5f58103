//! Completes the grants of a zone that a release before 0.3.0 imported.
//!
//! Those releases granted only the first few thousand files of a large directory, so the other members cannot read the
//! rest. The zone's metadata cannot say what is missing, because any member can forge an extent in a private file. So a
//! range is granted only if this node's own log proves that it imported it, or if the operator allows it.

use std::collections::BTreeSet;

use nexus_kernel::model::{self, Extent, Inode, keys};
use nexus_kernel::query::scan::{blob_extents, member_blobs};
use nexus_kernel::{Command, Ino, Result, Table, Timestamp, Zone};

use super::census::live_ranges;
use super::digests;
use crate::cluster::node::JoinedZone;
use crate::cluster::node::zone_dirs::{GRANTS_CHECKED, set_marker};
use crate::cluster::raft::{Batch, Payload};
use crate::cluster::replication::grants::BlobRanges;

/// Finds the missing grants, unless that was done before, and adds those that are proven. The rest are withheld.
///
/// `was_private` tells whether the directory with the given creation time was shared from this node's private files. That
/// shows that this node founded the zone, and not from another zone, which may have held forged extents itself.
pub fn audit(joined: &JoinedZone, was_private: impl FnOnce(Timestamp) -> Result<bool>) -> Result<()> {
    let integrity = &joined.integrity;
    if integrity.dir.join(GRANTS_CHECKED).exists() {
        return Ok(());
    }
    let mut logged = logged_import(joined)?;
    logged.ranges.retain(|blob, _| !joined.content().is_gone(*blob));
    if let Some(created) = logged.root_created
        && was_private(created)?
    {
        let proven = ungranted(joined, logged.ranges.clone());
        joined.grants().add(&proven)?;
        if !proven.is_empty() {
            tracing::warn!("zone {}: the other members can now read all files that were shared", joined.name());
        }
    }
    // After a crash, the state may lack the end of the import.
    let mut needed = logged.ranges;
    for blob in member_blobs(&**joined.zone())?.into_keys().filter(|blob| blob.origin().0 == joined.writer()) {
        needed.entry(blob).or_default().add_all(&live_ranges(&**joined.zone(), blob)?);
    }
    set_withheld(joined, ungranted(joined, needed))
}

/// The withheld ranges, divided by whether the operator can allow them.
pub struct GrantPlan {
    /// The files with content that would be granted.
    pub files: BTreeSet<Ino>,
    /// The files with content that stays withheld, since files outside the zone have it too.
    pub private_files: BTreeSet<Ino>,
    ranges: BlobRanges,
}

impl GrantPlan {
    /// Plans to grant what is withheld, except what any of this node's `other_zones` refers to. Returns `None` if nothing
    /// is withheld.
    pub fn new(joined: &JoinedZone, other_zones: &[&dyn Zone]) -> Result<Option<GrantPlan>> {
        let withheld = joined.integrity.withheld.lock().clone();
        if withheld.is_empty() {
            return Ok(None);
        }
        let mut plan = GrantPlan { files: BTreeSet::new(), private_files: BTreeSet::new(), ranges: BlobRanges::new() };
        for (blob, all) in withheld {
            let mut allowed = all.clone();
            for zone in other_zones {
                allowed = allowed.without(&live_ranges(*zone, blob)?);
            }
            let (extents, _) = blob_extents(&**joined.zone(), blob, usize::MAX)?;
            for extent in extents.iter().filter(|extent| extent.ino != Ino(0)) {
                let range = extent.blob_offset..extent.blob_offset.saturating_add(extent.len);
                let allowed_bytes = allowed.overlap(range.clone());
                if allowed_bytes < all.overlap(range) {
                    plan.private_files.insert(extent.ino);
                } else if allowed_bytes > 0 {
                    plan.files.insert(extent.ino);
                }
            }
            plan.ranges.insert(blob, allowed);
        }
        Ok(Some(plan))
    }

    /// Grants the planned ranges, and ends the audit.
    pub fn apply(&self, joined: &JoinedZone) -> Result<()> {
        joined.grants().add(&self.ranges)?;
        set_withheld(joined, BlobRanges::new())?;
        joined.integrity.announce_inventory();
        // Backups have left the withheld extents out. The next must be complete, and a new entry makes it due.
        joined.zone().replica().forget_changes();
        if let Err(error) = digests::request(joined) {
            tracing::warn!("zone {} is backed up in full at its next change: {error}", joined.name());
        }
        Ok(())
    }
}

fn set_withheld(joined: &JoinedZone, withheld: BlobRanges) -> Result<()> {
    let integrity = &joined.integrity;
    let is_done = withheld.is_empty();
    *integrity.withheld.lock() = withheld;
    integrity.suspend_collection_if_damaged();
    set_marker(&integrity.dir, GRANTS_CHECKED, is_done)
}

/// Returns the parts of `all` that the zone may not read.
fn ungranted(joined: &JoinedZone, mut all: BlobRanges) -> BlobRanges {
    all.retain(|blob, ranges| {
        *ranges = ranges.without(&joined.grants().granted(*blob));
        !ranges.is_empty()
    });
    all
}

/// What this node's log says of the import.
#[derive(Default)]
struct LoggedImport {
    /// The creation time of the imported directory.
    root_created: Option<Timestamp>,
    /// The imported ranges of this node's blobs.
    ranges: BlobRanges,
}

/// Reads the entries from the start of the log up to the arrival of a second member. Only this node can have written
/// those, if it founded the zone. Returns nothing if the log was compacted.
fn logged_import(joined: &JoinedZone) -> Result<LoggedImport> {
    let mut logged = LoggedImport::default();
    if joined.log().state().purged.is_some() {
        return Ok(logged);
    }
    for entry in joined.log().entries(0..u64::MAX) {
        let bytes = match &entry.payload {
            Payload::Membership(membership) if membership.members.keys().ne([&joined.member()]) => break,
            Payload::Membership(_) | Payload::Blank => continue,
            Payload::Proposals(bytes) => bytes,
        };
        for (_, command) in Batch::decode(bytes)?.commands.iter() {
            let Ok(Command::Import { pairs, .. }) = Command::decode(command) else { continue };
            for (table, key, value) in pairs {
                if table == Table::Inode as u8 && key == keys::ino(Ino::ROOT).as_slice() {
                    logged.root_created = Some(model::decode::<Inode>("inode", &value)?.btime);
                } else if table == Table::Extent as u8 {
                    let Extent { blob, blob_offset, len } = model::decode("extent", &value)?;
                    if blob.is_some() && blob.origin().0 == joined.writer() {
                        logged.ranges.entry(blob).or_default().add(blob_offset, blob_offset.saturating_add(len));
                    }
                }
            }
        }
    }
    Ok(logged)
}
