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
    pub fn new(
        _: &DataDir,
        _: &Config,
        _: &Arc<Wal>,
        content: &Arc<SegmentStore>,
        _: &Arc<dyn Clock>,
        _: &super::stores::StoreOpener,
    ) -> Self {
        ZoneStartup(content.clone())
    }

    pub fn open_zones(&mut self, _: bool) -> Result<()> {
        Ok(())
    }

    pub fn zone_set(&self, root: Arc<dyn Zone>) -> ZoneSet {
        ZoneSet::new(vec![root])
    }

    pub fn content(&self) -> Arc<dyn ContentStore> {
        self.0.clone()
    }

    pub fn connect(&self, _: &Arc<NexusFs>) {}

    pub fn finish(self, _: Arc<Engine>, _: Arc<Catalog>) -> Result<ZoneManager> {
        Ok(ZoneManager)
    }
}

pub(super) struct ZoneManager;

impl ZoneManager {
    pub fn health(&self) -> (Vec<ZoneReport>, Vec<Condition>) {
        Default::default()
    }

    pub fn check(&self, _: &mut Checker) -> Result<()> {
        Ok(())
    }

    pub fn replicas(&self, _: ZoneIndex) -> impl OthersContent {
        NoReplicas
    }

    pub fn free_dead_replicas(&self) -> Result<u64> {
        Ok(0)
    }

    pub fn replica_integrity(&self) -> NoReplicas {
        NoReplicas
    }

    pub fn stored_objects(&self) -> &dyn Scrubbable {
        &NoReplicas
    }

    pub fn objects_to_scrub(&self) -> NoReplicas {
        NoReplicas
    }

    pub fn flush_stores(&self) -> Result<()> {
        Ok(())
    }

    pub fn finish_backups(&self) -> Result<()> {
        Ok(())
    }

    pub fn scrub_backups(&self) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    pub fn flush_files(&self, _: ZoneIndex, _: &[nexus_kernel::Ino], _: bool) -> Result<u64> {
        Ok(0)
    }

    pub fn collect_stores(&self) -> Result<u64> {
        Ok(0)
    }

    pub fn evict_objects(&self, _: ZoneIndex, _: &std::collections::BTreeSet<BlobId>) -> Result<u64> {
        Ok(0)
    }

    pub fn cache_limit(&self) -> Option<u64> {
        None
    }

    pub fn repair_content(&self) -> bool {
        true
    }

    pub fn pinned_blobs(&self, _: ZoneIndex) -> Result<std::collections::BTreeSet<BlobId>> {
        Ok(Default::default())
    }

    #[cfg(feature = "services")]
    pub fn open_elsewhere(
        &self,
        _: ZoneIndex,
        _: &[nexus_kernel::Ino],
    ) -> std::collections::BTreeSet<nexus_kernel::Ino> {
        Default::default()
    }

    pub fn backups(&self) -> Option<Weak<dyn SharedZones>> {
        None
    }

    pub fn start(&self) -> Result<()> {
        Ok(())
    }

    pub fn stop(&self) {}

    pub fn begin_closing(&self) {}

    pub fn close(&self) -> Result<()> {
        Ok(())
    }
}

pub(super) struct NoReplicas;

impl NoReplicas {
    pub fn damage_events(&self) -> u64 {
        0
    }

    pub fn problem(&self) -> Option<String> {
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
