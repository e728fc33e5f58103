//! Paged scans of a zone's blobs, orphans and mount points.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use crate::error::Result;
use crate::ids::{BlobId, Ino};
use crate::machine::{DETACHED_PREFIX, MOUNT_PREFIX};
use crate::model::{self, Blob, BlobLocator, Extent, MountTarget, Pin, keys};
use crate::ports::metastore::{MetaRead, Table, TryVisitor};
use crate::ports::zone::Zone;
use crate::query::history;

/// The number of records per read transaction, which keeps each transaction short.
pub(super) const PAGE: usize = 2048;

/// A file extent that refers to a given blob.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BlobExtent {
    /// The file, or 0 for a pin.
    pub ino: Ino,
    /// The offset in the file.
    pub offset: u64,
    /// The offset in the blob.
    pub blob_offset: u64,
    /// The length in bytes.
    pub len: u64,
}

/// Returns a zone's record of a blob.
pub fn find_blob(zone: &dyn Zone, id: BlobId) -> Result<Option<Blob>> {
    let mut found = None;
    zone.read(&mut |state| {
        found = match state.get(Table::Blob, &keys::blob(id))? {
            Some(bytes) => Some(model::decode("blob", &bytes)?),
            None => None,
        };
        Ok(())
    })?;
    Ok(found)
}

/// Returns the blobs for which a zone has a [`BlobLocator`].
pub fn blobs_with_locators(zone: &dyn Zone) -> Result<BTreeSet<BlobId>> {
    let mut found = BTreeSet::new();
    let end = BlobLocator::PREFIX.replace('/', "0");
    pages_between(zone, Table::Sys, BlobLocator::PREFIX.into(), end.as_bytes(), &mut |key, _| {
        let digits = key.get(BlobLocator::PREFIX.len()..).and_then(|text| std::str::from_utf8(text).ok());
        found.extend(digits.and_then(|digits| u64::from_str_radix(digits, 16).ok()).map(BlobId));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// Returns at most `limit` orphaned inodes, starting at `from`.
pub fn orphans(zone: &dyn Zone, from: Ino, limit: usize) -> Result<Vec<Ino>> {
    let mut page = Vec::new();
    let start = keys::ino(from).to_vec();
    pages_between(zone, Table::Orphan, start, &keys::ino(Ino(u64::MAX)), &mut |key, _| {
        page.push(Ino(keys::parse_one(key)?));
        Ok(if page.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    Ok(page)
}

/// Returns the directories that have been replaced by a zone and still have to be emptied.
pub fn detached(state: &dyn MetaRead) -> Result<Vec<Ino>> {
    let mut found = Vec::new();
    let end = DETACHED_PREFIX.replace('/', "0");
    state.scan(Table::Sys, DETACHED_PREFIX.as_bytes(), end.as_bytes(), &mut |key, _| {
        let number = key.get(DETACHED_PREFIX.len()..).and_then(|text| std::str::from_utf8(text).ok());
        found.extend(number.and_then(|text| text.parse().ok()).map(Ino));
        ControlFlow::Continue(())
    })?;
    Ok(found)
}

/// Returns whether the zone with id `child` is mounted anywhere in `zone`.
pub fn is_mounted_in(zone: &dyn Zone, child: &[u8; 16]) -> Result<bool> {
    let mut mount_points = Vec::new();
    let end = MOUNT_PREFIX.replace('/', "0");
    pages_between(zone, Table::Sys, MOUNT_PREFIX.into(), end.as_bytes(), &mut |key, _| {
        let number = key.get(MOUNT_PREFIX.len()..).and_then(|text| std::str::from_utf8(text).ok());
        mount_points.extend(number.and_then(|text| text.parse().ok()).map(Ino));
        Ok(ControlFlow::Continue(()))
    })?;
    let mut is_mounted = false;
    for ino in mount_points {
        zone.read(&mut |state| {
            if let Some(target) = state.get(Table::Symlink, &keys::ino(ino))? {
                is_mounted |= model::decode::<MountTarget>("mount target", &target)?.zone == *child;
            }
            Ok(())
        })?;
    }
    Ok(is_mounted)
}

/// Returns all blob records of `zone`.
pub fn zone_blobs(zone: &dyn Zone) -> Result<BTreeMap<BlobId, Blob>> {
    let mut found = BTreeMap::new();
    pages(zone, Table::Blob, 0, u64::MAX, &mut |key, value| {
        let blob: Blob = model::decode("blob", value)?;
        found.insert(BlobId(keys::parse_one(key)?), blob);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// Returns the records of the blobs that nodes hold. It skips the objects in the zone's store, which may be millions.
pub fn member_blobs(zone: &dyn Zone) -> Result<BTreeMap<BlobId, Blob>> {
    let mut found = BTreeMap::new();
    let mut next = Some(BlobId::NONE);
    while let Some(from) = next.take() {
        pages(zone, Table::Blob, from.0, u64::MAX, &mut |key, value| {
            let id = BlobId(keys::parse_one(key)?);
            if id.is_zone_object() {
                next = Some(BlobId::zone_objects(id.origin().0).end);
                return Ok(ControlFlow::Break(()));
            }
            found.insert(id, model::decode("blob", value)?);
            Ok(ControlFlow::Continue(()))
        })?;
    }
    Ok(found)
}

/// Returns up to about `limit` of the zone's extents and pins that refer to `blob`, and whether the list is complete. Files that
/// no longer refer to the blob do not count towards the limit.
pub fn blob_extents(zone: &dyn Zone, blob: BlobId, limit: usize) -> Result<(Vec<BlobExtent>, bool)> {
    let mut found = Vec::new();
    let (mut from, last) = (Ino(0), keys::blob_ref(blob, Ino(u64::MAX)));
    loop {
        let mut inos = Vec::new();
        pages_between(zone, Table::BlobRef, keys::blob_ref(blob, from).to_vec(), &last, &mut |key, _| {
            inos.push(Ino(keys::parse_pair(key)?.1));
            Ok(if inos.len() < PAGE { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
        let Some(seen) = inos.last() else { break };
        from = Ino(seen.0.saturating_add(1));
        for ino in inos {
            let (start, end) = (keys::extent(ino, 0), keys::extent(ino, u64::MAX));
            pages_between(zone, Table::Extent, start.to_vec(), &end, &mut |key, value| {
                let extent: Extent = model::decode("extent", value)?;
                if extent.blob == blob {
                    let offset = keys::parse_pair(key)?.1;
                    found.push(BlobExtent { ino, offset, blob_offset: extent.blob_offset, len: extent.len });
                }
                Ok(if found.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
            })?;
            if found.len() >= limit {
                return Ok((found, false));
            }
        }
    }
    let pins = pinned_extents(zone, blob)?;
    let is_complete = found.len() + pins.len() <= limit;
    found.extend(pins.into_iter().take(limit - found.len()));
    Ok((found, is_complete))
}

/// The result of [`extents_by_blob`].
#[derive(Default)]
pub struct ExtentsByBlob {
    /// The extents and pins of each blob that has any.
    pub blobs: BTreeMap<BlobId, Vec<BlobExtent>>,
    /// The number of extents in other blobs that had to be read.
    pub skipped: u64,
}

/// Lists the extents and pins of several blobs. It reads each file once, where [`blob_extents`] would read it for every
/// blob. Returns `None` if there are more than `limit` extents or files.
pub fn extents_by_blob(zone: &dyn Zone, blobs: &BTreeSet<BlobId>, limit: usize) -> Result<Option<ExtentsByBlob>> {
    let mut inos = BTreeSet::new();
    for blob in blobs {
        pages(zone, Table::BlobRef, blob.0, blob.0.saturating_add(1), &mut |key, _| {
            inos.insert(keys::parse_pair(key)?.1);
            Ok(if inos.len() <= limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
        if inos.len() > limit {
            return Ok(None);
        }
    }
    let mut found = ExtentsByBlob::default();
    let mut count = 0;
    for ino in inos.into_iter().map(Ino) {
        let start = keys::extent(ino, 0).to_vec();
        pages_between(zone, Table::Extent, start, &keys::extent(ino, u64::MAX), &mut |key, value| {
            let Extent { blob, blob_offset, len } = model::decode("extent", value)?;
            if blobs.contains(&blob) {
                let offset = keys::parse_pair(key)?.1;
                found.blobs.entry(blob).or_default().push(BlobExtent { ino, offset, blob_offset, len });
                count += 1;
            } else {
                found.skipped += 1;
            }
            Ok(if count <= limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
        if count > limit {
            return Ok(None);
        }
    }
    for blob in blobs {
        for pin in pinned_extents(zone, *blob)? {
            found.blobs.entry(*blob).or_default().push(pin);
            count += 1;
        }
        if count > limit {
            return Ok(None);
        }
    }
    Ok(Some(found))
}

/// Returns the ranges of a blob that snapshots and branches have pinned. Those that have been moved there can overlap.
pub fn pinned_extents(zone: &dyn Zone, blob: BlobId) -> Result<Vec<BlobExtent>> {
    let pinned = |(_, pin): (_, Pin)| BlobExtent { ino: Ino(0), offset: 0, blob_offset: pin.blob_offset, len: pin.len };
    Ok(history::read(zone, |state| history::pins_in(state, blob))?.into_iter().map(pinned).collect())
}

/// Returns the number of a blob's bytes that any of the extents refers to.
pub fn covered_bytes(mut extents: Vec<BlobExtent>) -> u64 {
    extents.sort_unstable_by_key(|extent| extent.blob_offset);
    let mut bytes = 0;
    let mut end = 0;
    for extent in extents {
        let stop = extent.blob_offset + extent.len;
        bytes += stop.saturating_sub(extent.blob_offset.max(end));
        end = end.max(stop);
    }
    bytes
}

/// Visits the records of a table whose keys start with a number in `from..to`.
pub fn pages(zone: &dyn Zone, table: Table, from: u64, to: u64, visit: &mut TryVisitor<'_>) -> Result<()> {
    pages_between(zone, table, from.to_be_bytes().to_vec(), &to.to_be_bytes(), visit)
}

/// Visits `start <= key < end`, using one read transaction per page. A record that changes during the scan is seen in
/// either its old or its new state. A record that exists throughout is never missed.
pub fn pages_between(
    zone: &dyn Zone,
    table: Table,
    mut start: Vec<u8>,
    end: &[u8],
    visit: &mut TryVisitor<'_>,
) -> Result<()> {
    loop {
        let (mut seen, mut next) = (0, None);
        zone.read(&mut |state| {
            state.try_scan(table, &start, end, &mut |key, value| {
                if visit(key, value)?.is_break() {
                    return Ok(ControlFlow::Break(()));
                }
                seen += 1;
                if seen < PAGE {
                    return Ok(ControlFlow::Continue(()));
                }
                next = Some([key, b"\0"].concat());
                Ok(ControlFlow::Break(()))
            })
        })?;
        match next {
            Some(key) => start = key,
            None => return Ok(()),
        }
    }
}
