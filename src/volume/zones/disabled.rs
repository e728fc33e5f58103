//! The `zones` module of a build without the `cluster` feature. Recovery refuses a volume that has replicated zones, so
//! there is only the root zone, and all content is this node's own.

use std::ops::Range;
use std::sync::{Arc, Weak};

use nexus_content::integrity::{Scrubbable, StoredBlob, Verification};
use nexus_content::{OthersContent, SegmentStore, ZoneSet};
use nexus_history::catalog::Catalog;
use nexus_kernel::{BlobId, Clock, ContentStore, Error, NexusFs, Result, Zone, ZoneIndex};
use nexus_zone::Wal;

use super::backup::remote::zones::SharedZones;
use super::check::Checker;
use super::data_dir::DataDir;
use super::engine::Engine;
use super::health::Condition;
use crate::config::Config;

/// The state of a replicated zone. This build has none.
#[derive(Clone, Debug)]
pub enum ZoneReport {}

pub(super) struct ZoneStartup(Arc<SegmentStore>);

impl ZoneStartup {
    pub(crate) fn new(
        _: &DataDir,
        _: &Config,
        _: &Arc<Wal>,
        content: &Arc<SegmentStore>,
        _: &Arc<dyn Clock>,
        _: &super::stores::StoreOpener,
    ) -> Self {
        ZoneStartup(content.clone())
    }

    pub(crate) fn open_zones(&mut self, _: bool) -> Result<()> {
        Ok(())
    }

    pub(crate) fn zone_set(&self, root: Arc<dyn Zone>) -> ZoneSet {
        ZoneSet::new(vec![root])
    }

    pub(crate) fn content(&self) -> Arc<dyn ContentStore> {
        self.0.clone()
    }

    pub(crate) fn connect(&self, _: &Arc<NexusFs>) {}

    pub(crate) fn finish(self, _: Arc<Engine>, _: Arc<Catalog>) -> Result<ZoneManager> {
        Ok(ZoneManager)
    }
}

pub(super) struct ZoneManager;

impl ZoneManager {
    pub(crate) fn health(&self) -> (Vec<ZoneReport>, Vec<Condition>) {
        Default::default()
    }

    pub(crate) fn check(&self, _: &mut Checker) -> Result<()> {
        Ok(())
    }

    pub(crate) fn replicas(&self, _: ZoneIndex) -> impl OthersContent {
        NoReplicas
    }

    pub(crate) fn free_dead_replicas(&self) -> Result<u64> {
        Ok(0)
    }

    pub(crate) fn replica_integrity(&self) -> NoReplicas {
        NoReplicas
    }

    pub(crate) fn stored_objects(&self) -> &dyn Scrubbable {
        &NoReplicas
    }

    pub(crate) fn objects_to_scrub(&self) -> NoReplicas {
        NoReplicas
    }

    pub(crate) fn flush_stores(&self) -> Result<()> {
        Ok(())
    }

    pub(crate) fn finish_backups(&self) -> Result<()> {
        Ok(())
    }

    pub(crate) fn scrub_backups(&self) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    pub(crate) fn flush_files(&self, _: ZoneIndex, _: &[nexus_kernel::Ino], _: bool) -> Result<u64> {
        Ok(0)
    }

    pub(crate) fn collect_stores(&self) -> Result<u64> {
        Ok(0)
    }

    pub(crate) fn evict_objects(&self, _: ZoneIndex, _: &std::collections::BTreeSet<BlobId>) -> Result<u64> {
        Ok(0)
    }

    pub(crate) fn cache_limit(&self) -> Option<u64> {
        None
    }

    pub(crate) fn repair_content(&self) -> bool {
        true
    }

    pub(crate) fn pinned_blobs(&self, _: ZoneIndex) -> Result<std::collections::BTreeSet<BlobId>> {
        Ok(Default::default())
    }

    #[cfg(feature = "services")]
    pub(crate) fn open_elsewhere(
        &self,
        _: ZoneIndex,
        _: &[nexus_kernel::Ino],
    ) -> std::collections::BTreeSet<nexus_kernel::Ino> {
        Default::default()
    }

    pub(crate) fn backups(&self) -> Option<Weak<dyn SharedZones>> {
        None
    }

    pub(crate) fn start(&self) -> Result<()> {
        Ok(())
    }

    pub(crate) fn stop(&self) {}

    pub(crate) fn begin_closing(&self) {}

    pub(crate) fn close(&self) -> Result<()> {
        Ok(())
    }
}

pub(super) struct NoReplicas;

impl NoReplicas {
    pub(crate) fn damage_events(&self) -> u64 {
        0
    }

    pub(crate) fn problem(&self) -> Option<String> {
        None
    }
}

impl Scrubbable for NoReplicas {
    fn blobs(&self) -> Result<Vec<StoredBlob>> {
        Ok(Vec::new())
    }

    fn scrub(&self, _: BlobId, _: Range<u64>) -> Result<Verification> {
        Ok(Verification::default())
    }
}

impl OthersContent for NoReplicas {
    fn has(&mut self, _: BlobId, _: Range<u64>) -> Result<u64> {
        Ok(0)
    }

    fn keep(&self, ranges: Vec<(BlobId, Range<u64>)>) -> Result<()> {
        if ranges.is_empty() { Ok(()) } else { Err(Error::NotFound) }
    }
}
