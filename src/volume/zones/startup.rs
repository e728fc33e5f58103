//! Starts a volume's zone node, and opens its zones while the volume is being opened.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nexus_content::{Held, SegmentStore, ZoneSet};
use nexus_drivers::disk::RealDisk;
use nexus_history::catalog::Catalog;
use nexus_kernel::ports::disk::Disk;
use nexus_kernel::{Clock, ContentStore, Error, NexusFs, Result, Zone};
use nexus_zone::cluster::node::{FailedZone, JoinedZone, NodeParts, ZoneNode};
use nexus_zone::cluster::raft::{GroupConfig, QuorumTimeout, RaftZoneConfig, ReplicaConfig};
use nexus_zone::cluster::replication::{SharedContent, dead_replica_bytes};
use nexus_zone::{Wal, or_tiny};
use parking_lot::Mutex;

use super::ZoneManager;
use super::backup::ZoneBackups;
use super::events::{ZoneEvents, ZoneListeners};
use super::metastores::RedbZones;
use super::offline::Drivers;
use super::store::{Registry, VolumeParts};
use crate::config::Config;
use crate::volume::data_dir::{DataDir, Layout, has_zones};
use crate::volume::engine::Engine;
use crate::volume::stores::StoreOpener;
use crate::volume::tuning;

/// How long the members of a zone that this node joins may take to connect back to it.
const CONNECT_BACK_TIMEOUT: Duration = Duration::from_secs(30);
/// One zone may use the memory limit divided by this, and all zones together four times as much.
const ZONE_MEMORY_DIVISOR: u64 = 16;

/// What is needed to start the node, at any time.
pub(super) struct NodeDeps {
    pub events: Arc<ZoneEvents>,
    pub quorum_timeout: Arc<QuorumTimeout>,
    pub may_delegate: Arc<AtomicBool>,
    pub commits_on_close: Arc<AtomicBool>,
    pub shared: Arc<SharedContent>,
    pub stores: Arc<Registry>,
    wal: Arc<Wal>,
    content: Arc<SegmentStore>,
    clock: Arc<dyn Clock>,
    path: PathBuf,
    name: String,
    writer: u32,
    zone_memory_bytes: u64,
}

impl NodeDeps {
    /// Starts a node. Its zones are not opened yet.
    pub(super) fn start_node(&self) -> Result<Arc<ZoneNode>> {
        let memory = self.zone_memory_bytes;
        let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
        let tiny_group =
            GroupConfig { snapshot_entries: 100, keep_entries: 50, message_entries: 4, ..GroupConfig::default() };
        let node = ZoneNode::new(NodeParts {
            folder: self.path.join("zones"),
            mirror: self.path.join("mirror"),
            disk: disk.clone(),
            log: self.wal.clone(),
            content: self.content.clone(),
            writer: self.writer,
            name: self.name.clone(),
            metastores: Arc::new(RedbZones::new(disk, self.path.join("meta"), memory / 2)),
            listeners: Arc::new(ZoneListeners(self.events.clone())),
            clock: self.clock.clone(),
            replica: ReplicaConfig { memtable_bytes: tuning::memtable_bytes(memory / 4), cache_bytes: memory / 4 },
            zone: RaftZoneConfig {
                quorum_timeout: self.quorum_timeout.clone(),
                may_be_alone: self.may_delegate.clone(),
                commits_on_close: self.commits_on_close.clone(),
                ..RaftZoneConfig::default()
            },
            group: or_tiny(GroupConfig::default(), tiny_group),
            reached_within: CONNECT_BACK_TIMEOUT,
        })?;
        self.shared.connect(&node);
        self.stores.attach(&node);
        let weak = Arc::downgrade(&node);
        self.content.set_dead_replica_counter(Box::new(move || {
            weak.upgrade().map_or(0, |node| node.zones().iter().map(|joined| dead_replica_bytes(joined)).sum())
        }));
        Ok(node)
    }
}

/// The zones of a volume that is being opened. They open before content recovery, which needs their references, and
/// are mounted once the file system exists.
pub(in crate::volume) struct ZoneStartup {
    node: Option<Arc<ZoneNode>>,
    /// The open zones, except those of which this node is a witness: those have no files or content here.
    joined: Vec<Arc<JoinedZone>>,
    failed: Vec<FailedZone>,
    deps: NodeDeps,
}

impl ZoneStartup {
    pub(crate) fn new(
        dir: &DataDir,
        config: &Config,
        wal: &Arc<Wal>,
        content: &Arc<SegmentStore>,
        clock: &Arc<dyn Clock>,
        stores: &StoreOpener,
    ) -> ZoneStartup {
        let writer = dir.identity().writer;
        let deps = NodeDeps {
            events: Arc::default(),
            quorum_timeout: Arc::default(),
            may_delegate: Arc::default(),
            commits_on_close: Arc::default(),
            shared: SharedContent::new(content.clone(), writer),
            stores: Registry::new(VolumeParts {
                dir: dir.path(),
                config,
                content: content.clone(),
                clock: clock.clone(),
                transfers: stores.memory.clone(),
            }),
            wal: wal.clone(),
            content: content.clone(),
            clock: clock.clone(),
            path: dir.path().to_owned(),
            name: config.node_name(),
            writer,
            zone_memory_bytes: config.memory / ZONE_MEMORY_DIVISOR,
        };
        deps.events.set_format(dir.format().clone());
        deps.events.set_objects(Arc::downgrade(&deps.stores) as _);
        deps.events.set_content(deps.shared.clone());
        ZoneStartup { node: None, joined: Vec::new(), failed: Vec::new(), deps }
    }

    /// Starts the node and opens its zones, if the volume has any. With `resumes`, they keep this node's locks and
    /// unlinked files.
    pub(crate) fn open_zones(&mut self, resumes: bool) -> Result<()> {
        self.deps.events.resumes.store(resumes, Ordering::Release);
        if has_zones(&self.deps.path) {
            let node = self.deps.start_node()?;
            self.joined = node.open().into_iter().filter(|zone| !zone.is_witness()).collect();
            self.failed = node.failed_zones();
            self.node = Some(node);
        }
        Ok(())
    }

    /// The zones that keep content alive. A zone that failed to open holds all content, since its references are
    /// unknown.
    pub(crate) fn zone_set(&self, root: Arc<dyn Zone>) -> ZoneSet {
        let joined = self.joined.iter().map(|joined| joined.zone().clone() as Arc<dyn Zone>);
        let zones = ZoneSet::new(std::iter::once(root).chain(joined).collect());
        for zone in &self.failed {
            zones.hold(&hold_name(zone), Held::Everything);
        }
        if Layout::of(&self.deps.path).zone_images().exists() {
            zones.hold("zones that are being restored", Held::Everything);
        }
        zones
    }

    /// The content store for the file system: this node's content and that of other members.
    pub(crate) fn content(&self) -> Arc<dyn ContentStore> {
        self.deps.shared.clone()
    }

    /// Starts delivering zone events to the file system.
    pub(crate) fn connect(&self, fs: &Arc<NexusFs>) {
        publish_failed(fs, &self.failed);
        self.deps.events.set_fs(fs);
    }

    /// Adds the open zones to the file system.
    pub(crate) fn finish(self, engine: Arc<Engine>, catalog: Arc<Catalog>) -> Result<ZoneManager> {
        let (rewriter, fs) = (engine.rewriter(), Arc::downgrade(&engine.fs));
        self.deps.events.set_adopter(Arc::new(move |index, writer| {
            let fs = fs.upgrade().ok_or(Error::Stale)?;
            let zone = fs.router().zone(index)?;
            rewriter.adopt(&zone.shared().unwrap_or(zone), writer).map(drop)
        }));
        let drivers =
            Drivers::new(engine.clone(), self.deps.shared.clone(), catalog.cache.clone(), self.deps.name.clone());
        for joined in &self.joined {
            // Before the zone is served, backed up or collected. It is tried again at the next start.
            if let Err(error) = super::damage::audit_grants(&engine, joined) {
                tracing::error!("cannot check which files of zone {} its members may read: {error}", joined.name());
            }
            drivers.attach(joined)?;
        }
        let layout = Layout::of(engine.path());
        let backups = ZoneBackups::new(layout, engine.writer(), engine.all_content.clone(), engine.clock.clone());
        let backups = Arc::new(backups);
        self.node.iter().for_each(|node| backups.attach(node));
        let (node, share_lock) = (Mutex::new(self.node), Mutex::new(()));
        Ok(ZoneManager {
            drivers,
            engine,
            catalog,
            backups,
            node,
            deps: self.deps,
            share_lock,
            joins: Default::default(),
        })
    }
}

/// Gives the file system the list of zones that failed to open.
pub(super) fn publish_failed(fs: &NexusFs, failed: &[FailedZone]) {
    fs.router().set_closed(failed.iter().map(|zone| zone.id.map(|id| id.0)).collect());
}

/// The name under which a zone that failed to open holds content.
pub(super) fn hold_name(zone: &FailedZone) -> String {
    format!("closed {}", zone.index.map_or_else(String::new, |index| index.to_string()))
}
