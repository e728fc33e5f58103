//! Keeps every member's garbage collector from the blobs of an old text that was not copied.
//!
//! For example, a save empties a file of 10 MiB, after which no file refers to its blobs. So the member first lists
//! them under its key `saving/MEMBER`, and each member asks [`is_pinned`] before it proposes to drop a blob. Once the
//! save has succeeded or its text is kept, the next [`publish`] takes them off the list.

use std::collections::BTreeSet;

use nexus_kernel::model::{self, keys};
use nexus_kernel::{BlobId, Command, Result, Table, Zone};
use serde::{Deserialize, Serialize};

use crate::cluster::raft::{MemberId, RaftZone};

/// The space that a collector wants to have left, besides that for the old texts and the new ones.
const SPARE_BYTES: u64 = 64 << 20;
/// The most blobs that one member pins.
const MAX_BLOBS: usize = 4096;

/// What the unfinished saves of one member need.
#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Pins {
    blobs: BTreeSet<BlobId>,
    /// The size of their old texts.
    bytes: u64,
}

fn key(member: MemberId) -> String {
    format!("saving/{member}")
}

fn stored(zone: &RaftZone, member: MemberId) -> Result<Pins> {
    match zone.replica().state().fetch(Table::Sys, &keys::sys(&key(member)))? {
        Some(bytes) => model::decode("pins of saves", &bytes),
        None => Ok(Pins::default()),
    }
}

/// Makes this member's record match its unfinished saves.
pub(super) fn publish(zone: &RaftZone) -> Result<()> {
    let _publishing = zone.unfinished.publishing.lock();
    let mut wanted = Pins::default();
    for save in zone.unfinished.saves().iter().filter(|save| save.text.blobs().next().is_some()) {
        wanted.blobs.extend(save.text.blobs());
        wanted.bytes = wanted.bytes.saturating_add(save.text.size);
    }
    wanted.blobs = wanted.blobs.into_iter().take(MAX_BLOBS).collect();
    let me = zone.replica().me();
    if stored(zone, me)? == wanted {
        return Ok(());
    }
    let value = if wanted.blobs.is_empty() { None } else { Some(model::encode(&wanted)?.to_vec()) };
    zone.propose(&Command::SetSys { key: key(me), value }).map(drop)
}

/// Whether a save needs a blob, and this node can afford that. Truncating a file to free space must always work.
pub(crate) fn is_pinned(zone: &RaftZone, blob: BlobId) -> Result<bool> {
    let Some(host) = zone.unfinished.host.get() else { return Ok(false) };
    for member in zone.group().status().membership.members.keys() {
        let pins = stored(zone, *member)?;
        if pins.blobs.contains(&blob) {
            // Once for the copy of each old text, and once for the new text.
            let spare = host.content().space()?.available.saturating_sub(pins.bytes.saturating_mul(2));
            // An object in the zone's store takes no space on this node's disk.
            return Ok(blob.is_zone_object() || spare >= SPARE_BYTES);
        }
    }
    Ok(false)
}
