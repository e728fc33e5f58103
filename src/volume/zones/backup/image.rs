//! [`Image`]: the part of a zone's state that a backup holds.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use bytes::Bytes;
use nexus_kernel::model::{self, Blob, Extent, Usage, ZoneInfo, history_keys, keys};
use nexus_kernel::ports::metastore::{Key, MetaSnapshot, Visitor};
use nexus_kernel::{BlobId, Ino, MetaRead, Result, Table, Zone};
use nexus_zone::backup::Changes;
use nexus_zone::cluster::raft::{RaftZone, ZoneSettings};
use nexus_zone::cluster::replication::Ranges;
use nexus_zone::cluster::store::records::{DAMAGED, OBJECTS};

use crate::volume::backup::lost_files::paths_of;

/// The ranges of one blob that extents refer to. They may overlap.
pub(crate) type Extents = Vec<Range<u64>>;

/// A state of a zone, with only its files, its quotas and the settings that say what they mean. The zone's keys stay out of
/// the store.
pub(crate) struct Image {
    pub state: Arc<dyn MetaSnapshot>,
    pub zone: Arc<RaftZone>,
    /// Whether a restore could reach this node's blobs, so that extents without a grant must be left out.
    pub checks_grants: bool,
}

/// The content that an [`Image`] refers to.
#[derive(Default)]
pub(crate) struct Blobs {
    /// This node's blobs.
    pub own: Vec<(BlobId, Blob)>,
    /// The blobs of other members.
    pub foreign: Vec<BlobId>,
    /// The parts of those that changed extents refer to.
    pub foreign_extents: BTreeMap<BlobId, Extents>,
    /// The keys of the changed extents in this node's blobs that the zone may not read.
    pub withheld: BTreeSet<Key>,
}

impl Image {
    /// Finds the content, given this node's writer id and the records that are about to be backed up.
    pub(super) fn blobs(&self, writer: u32, changes: &Changes) -> Result<Blobs> {
        let is_foreign = |blob: BlobId| blob.is_some() && blob.origin().0 != writer;
        let mut found = Blobs::default();
        self.state.try_scan(Table::Blob, &[], &[0xff; 9], &mut |key, value| {
            let blob: Blob = model::decode("blob", value)?;
            match key.try_into().map(|id| BlobId(u64::from_be_bytes(id))) {
                Ok(id) if blob.live > 0 && is_foreign(id) => found.foreign.push(id),
                Ok(id) if blob.live > 0 => found.own.push((id, blob)),
                _ => {}
            }
            Ok(ControlFlow::Continue(()))
        })?;
        for (_, start, end) in changes.ranges().filter(|(table, ..)| *table == Table::Extent) {
            self.state.try_scan(Table::Extent, start, end, &mut |key, value| {
                let Extent { blob, blob_offset, len } = model::decode("extent", value)?;
                if is_foreign(blob) {
                    found.foreign_extents.entry(blob).or_default().push(blob_offset..blob_offset.saturating_add(len));
                } else if blob.is_some() && !self.zone.is_granted(blob, blob_offset, len) {
                    found.withheld.insert(Key::from(key));
                }
                Ok(ControlFlow::Continue(()))
            })?;
        }
        Ok(found)
    }

    /// Returns the path of a file that has content in these ranges of a blob, unless it has no name.
    pub(super) fn path_with(&self, blob: BlobId, ranges: &Ranges) -> Result<Option<String>> {
        let mut files = BTreeSet::new();
        self.state.try_scan(Table::Extent, &[], &[0xff; 9], &mut |key, value| {
            let extent: Extent = model::decode("extent", value)?;
            let start = extent.blob_offset;
            let end = extent.blob_offset.saturating_add(extent.len);
            if extent.blob == blob && ranges.missing(start, end) != [(start, end)] {
                files.insert(Ino(keys::parse_pair(key)?.0));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(paths_of(&*self.zone, &files)?.into_iter().next().map(|(_, path)| path))
    }

    /// Returns a record's value as the backup has it, if it has the record.
    fn filter(&self, table: Table, key: &[u8], value: &[u8]) -> Option<Bytes> {
        match table {
            Table::BlobRef | Table::Orphan => None,
            Table::Sys if !is_kept_setting(key) => None,
            // A member can forge an extent in this node's private content. A restore must not take it for the zone's.
            Table::Extent if self.checks_grants => match model::decode::<Extent>("extent", value) {
                Ok(Extent { blob, blob_offset, len })
                    if blob.is_some() && !self.zone.is_granted(blob, blob_offset, len) =>
                {
                    model::encode(&Extent { len, blob: BlobId::LOST, blob_offset: 0 }).ok()
                }
                _ => Some(Bytes::copy_from_slice(value)),
            },
            _ => Some(Bytes::copy_from_slice(value)),
        }
    }

    fn visit(&self, table: Table, key: &[u8], value: &[u8], visit: &mut Visitor<'_>) -> ControlFlow<()> {
        self.filter(table, key, value).map_or(ControlFlow::Continue(()), |value| visit(key, &value))
    }
}

fn is_kept_setting(key: &[u8]) -> bool {
    key.first() == Some(&history_keys::QUOTA)
        || [ZoneInfo::KEY, Usage::KEY].into_iter().any(|name| key == keys::sys(name).as_slice())
        || ZoneSettings::is_stored_at(key)
        || key.starts_with(OBJECTS.prefix.as_bytes())
        || key.starts_with(DAMAGED.prefix.as_bytes())
}

impl MetaRead for Image {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.state.get(table, key)?.and_then(|value| self.filter(table, key, &value)))
    }

    fn scan(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.state.scan(table, start, end, &mut |key, value| self.visit(table, key, value, visit))
    }

    fn scan_back(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.state.scan_back(table, start, end, &mut |key, value| self.visit(table, key, value, visit))
    }
}

/// The state behind an empty section.
pub(crate) struct Nothing;

impl MetaRead for Nothing {
    fn get(&self, _: Table, _: &[u8]) -> Result<Option<Bytes>> {
        Ok(None)
    }

    fn scan(&self, _: Table, _: &[u8], _: &[u8], _: &mut Visitor<'_>) -> Result<()> {
        Ok(())
    }

    fn scan_back(&self, _: Table, _: &[u8], _: &[u8], _: &mut Visitor<'_>) -> Result<()> {
        Ok(())
    }
}
