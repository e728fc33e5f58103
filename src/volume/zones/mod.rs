//! [`ZoneManager`]: a volume's replicated zones.
//!
//! The manager owns this machine's [`ZoneNode`], which starts on first use. Operations on zones are grouped by job:
//!
//! - [`Lifecycle`]: create, mount, unmount, trash and destroy a zone.
//! - [`Membership`]: invite, join, leave, remove a member, and recover from a lost quorum.
//! - [`Sharing`]: turn a directory into a zone.
//! - [`Offline`]: work without a quorum in an eventual zone, and its conflicts.
//! - [`ContentRepair`]: restore lost content from other members.
//! - `ZoneStores`: give a zone a store, and restore it from there.
//! - `ZoneRepair`: list the files that are lost, and make the repairs that need the operator.

pub(super) mod backup;
mod check;
mod content_repair;
mod damage;
mod diverged;
mod events;
mod health;
mod joins;
mod lifecycle;
mod membership;
mod metastores;
mod mount_points;
mod offline;
mod path_join;
pub(super) mod replica_integrity;
mod replicas;
mod share;
mod share_recovery;
mod snapshot_checks;
mod startup;
mod store;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use nexus_content::OthersContent;
use nexus_content::integrity::Scrubbable;
use nexus_errors::{CodedError, error};
use nexus_history::catalog::Catalog;
use nexus_kernel::{BlobId, Result as KernelResult, ZoneIndex};
use nexus_zone::cluster::integrity;
pub(crate) use nexus_zone::cluster::node::ZoneReport;
use nexus_zone::cluster::node::{FailedZone, JoinedZone, ZoneNode};
use parking_lot::Mutex;

use self::backup::ZoneBackups;
pub(crate) use self::backup::restore::RestoredZone;
pub use self::backup::{KEEP_TIME, KeptBackup, KeptReason};
pub(crate) use self::content_repair::ContentRepair;
pub(crate) use self::damage::ZoneRepair;
pub use self::diverged::SavedFiles;
pub use self::events::Watcher;
pub use self::health::{quorum_advice, recovery_obstacle, under_replicated_bytes};
use self::joins::Joins;
pub(crate) use self::lifecycle::Lifecycle;
pub use self::lifecycle::Unmounted;
pub(crate) use self::membership::Membership;
use self::mount_points::MountPoints;
pub use self::offline::*;
use self::replica_integrity::ReplicaIntegrity;
use self::replicas::{CachedContent, Replicas};
pub(crate) use self::share::Sharing;
use self::snapshot_checks::SnapshotChecks;
use self::startup::NodeDeps;
pub(super) use self::startup::ZoneStartup;
pub(crate) use self::store::ZoneStores;
pub use self::store::{NewZoneStore, StoreApproval, ZoneStoreStatus};
use super::backup::remote::zones::SharedZones;
use super::check::Checker;
use super::engine::Engine;
use super::health::Condition;
use crate::error::{Error, Result};

/// The shortest prefix of a zone id that can stand for the zone's name.
const MIN_ID_PREFIX: usize = 4;

/// Manages the replicated zones of an open volume.
pub struct ZoneManager {
    // These three are first, so that the file system is dropped before the node.
    drivers: Drivers,
    engine: Arc<Engine>,
    catalog: Arc<Catalog>,
    backups: Arc<ZoneBackups>,
    node: Mutex<Option<Arc<ZoneNode>>>,
    deps: NodeDeps,
    /// Held while a directory is being turned into a zone.
    share_lock: Mutex<()>,
    joins: Joins,
}

impl ZoneManager {
    /// Creates, mounts, unmounts and deletes zones.
    pub fn lifecycle(&self) -> Lifecycle<'_> {
        Lifecycle { engine: &self.engine, zones: self }
    }

    /// Changes the members of zones.
    pub fn membership(&self) -> Membership<'_> {
        Membership { engine: &self.engine, zones: self }
    }

    /// Turns directories into zones.
    pub fn sharing(&self) -> Sharing<'_> {
        Sharing { engine: &self.engine, zones: self }
    }

    /// Takes eventual zones offline and back, and resolves their conflicts.
    pub fn offline(&self) -> Offline<'_> {
        Offline { engine: &self.engine, zones: self }
    }

    /// Restores lost content from other members.
    pub fn content_repair(&self) -> ContentRepair<'_> {
        ContentRepair { engine: &self.engine, zones: self }
    }

    /// Lists lost files, and makes the repairs that need the operator.
    pub fn repair(&self) -> ZoneRepair<'_> {
        ZoneRepair { engine: &self.engine }
    }

    /// Sets, approves and restores the stores of zones.
    pub fn stores(&self) -> ZoneStores<'_> {
        ZoneStores { zones: self }
    }

    /// Returns this machine's node, and starts it if it is not running.
    pub fn node(&self) -> Result<Arc<ZoneNode>> {
        let mut node = self.node.lock();
        if let Some(node) = &*node {
            return Ok(node.clone());
        }
        let started = self.deps.start_node().map_err(|error| self.engine.error("start the zone node of", error))?;
        self.backups.attach(&started);
        Ok(node.insert(started).clone())
    }

    /// Returns this machine's node if it is running.
    pub fn running_node(&self) -> Option<Arc<ZoneNode>> {
        self.node.lock().clone()
    }

    /// Starts accepting connections from other nodes; see [`ZoneNode::listen`].
    pub fn listen(&self, address: SocketAddr, advertised: Vec<String>) -> Result<SocketAddr> {
        self.node()?
            .listen(address, advertised)
            .map_err(|error| self.engine.error("listen for other nodes with", error))
    }

    /// Sets the receiver of changes that other nodes make.
    pub fn set_watcher(&self, watcher: Arc<dyn Watcher>) {
        self.deps.events.set_watcher(watcher);
    }

    /// Sets how long a change waits for a quorum before it fails.
    pub fn set_quorum_timeout(&self, timeout: Duration) {
        self.deps.quorum_timeout.set(timeout);
    }

    /// Sets whether a change fails without waiting if the quorum is known to be out of reach.
    pub fn set_fails_in_outage(&self, fails: bool) {
        self.deps.quorum_timeout.set_fails_in_outage(fails);
    }

    /// Sets whether this node takes write delegations in zones of every mode, and so acknowledges changes that only it
    /// uses before they are replicated.
    pub fn set_write_delegation(&self, is_allowed: bool) {
        self.deps.may_delegate.store(is_allowed, Ordering::Relaxed);
    }

    /// Sets whether the changes to an open file commit together when it is closed, in strong and fast zones.
    pub fn set_commit_on_close(&self, is_on: bool) {
        self.deps.commits_on_close.store(is_on, Ordering::Relaxed);
    }

    /// Finds an open zone by its name or a prefix of its id.
    pub fn find(&self, name: &str) -> Result<Arc<JoinedZone>> {
        let mut found = self.joined();
        found.retain(|zone| zone.name() == name || is_id_prefix(name, zone.id()));
        let problem = match found.as_slice() {
            [zone] => return Ok(zone.clone()),
            [] => error!(NotFound, "this node is a member of no zone of that name").hint("see `nexus-fuse zone ls`"),
            _ => error!(InvalidInput, "there are several zones of that name").hint("give a prefix of the id instead"),
        };
        Err(Error::refused(format!("zone {name}"), problem))
    }

    /// Fails if this node has branches or offline changes of a zone, in which case it can neither leave nor destroy it.
    pub fn check_no_branches(&self, joined: &JoinedZone) -> Result<()> {
        self.offline().check_no_unsent_changes(joined)?;
        self.snapshot_checks().check_no_branches(joined)
    }

    /// Fails if a branch of a zone is in use, in which case the zone cannot be recovered.
    pub fn check_no_branch_in_use(&self, joined: &JoinedZone) -> Result<()> {
        self.snapshot_checks().check_no_branch_in_use(joined)
    }

    /// The zones that failed to open.
    pub fn failed(&self) -> Vec<FailedZone> {
        self.running_node().map(|node| node.failed_zones()).unwrap_or_default()
    }

    /// Finds a zone that failed to open by its name or a prefix of its id.
    pub fn find_failed(&self, name: &str) -> Option<FailedZone> {
        self.failed().into_iter().find(|zone| zone.title() == name || zone.id.is_some_and(|id| is_id_prefix(name, id)))
    }

    /// The state of each open zone.
    pub fn reports(&self) -> Vec<ZoneReport> {
        self.joined().iter().filter_map(|zone| zone.report().ok()).collect()
    }

    /// Probes the members of all zones, for at most two seconds. [`health`](Self::health) includes the results for the
    /// next five.
    pub fn probe_members(&self) {
        if let Some(node) = self.running_node() {
            self.deps.stores.request_checks();
            node.probe_members();
        }
    }

    /// The reports of the open zones, and the conditions of all zones.
    pub fn health(&self) -> (Vec<ZoneReport>, Vec<Condition>) {
        let Some(node) = self.running_node() else { return (Vec::new(), self.backups.kept_conditions()) };
        let (reports, mut conditions) = health::collect(&node, &self.offline());
        conditions.extend(self.backups.conditions(&node, &reports));
        conditions.extend(self.deps.stores.conditions());
        (reports, conditions)
    }

    /// Checks this node's replica of each zone.
    pub(super) fn check(&self, checker: &mut Checker) -> KernelResult<()> {
        match self.running_node() {
            Some(node) => {
                check::open_zones(&self.engine, &node, self.deps.shared.replica_store().as_deref(), checker)?;
                self.deps.stores.fsck(checker)
            }
            None => check::stored_zones(&self.engine, checker),
        }
    }

    /// Scrubs and repairs this node's copies of other members' content.
    pub(super) fn replica_integrity(&self) -> ReplicaIntegrity<'_> {
        ReplicaIntegrity { zones: self }
    }

    /// Runs a round of repairs of content that has failed its checksums. Returns whether nothing is left to do.
    pub(super) fn repair_content(&self) -> bool {
        self.content_repair().corrupt_content()
    }

    /// This node's copies of other members' content in a zone.
    pub(super) fn replicas(&self, zone: ZoneIndex) -> impl OthersContent {
        CachedContent { replicas: Replicas::new(&self.deps.shared, zone), stores: &self.deps.stores }
    }

    /// The objects in the zones' stores, for the scrubber.
    pub(super) fn stored_objects(&self) -> &dyn Scrubbable {
        &*self.deps.stores
    }

    /// The objects that fall to this member's background scrub.
    pub(super) fn objects_to_scrub(&self) -> impl Scrubbable {
        store::scrub::OwnTurn(&self.deps.stores)
    }

    /// Waits until the zones' stores have all content, and a backup.
    pub(super) fn flush_stores(&self) -> KernelResult<()> {
        self.deps.stores.flush()
    }

    /// Makes the last backups of the zones that have stores, and logs what they lack.
    pub(super) fn finish_backups(&self) -> KernelResult<()> {
        self.deps.stores.finish_backups()
    }

    /// Describes the content that the zones' earlier backups have lost.
    pub(super) fn scrub_backups(&self) -> KernelResult<Vec<String>> {
        self.deps.stores.scrub_backups()
    }

    /// The bytes of a zone's files that its store lacks. With `upload`, waits until there are none.
    pub(super) fn flush_files(&self, zone: ZoneIndex, files: &[nexus_kernel::Ino], upload: bool) -> KernelResult<u64> {
        self.deps.stores.flush_files(zone, files, upload)
    }

    /// Collects the garbage in the zones' stores. Returns the bytes freed.
    pub(super) fn collect_stores(&self) -> KernelResult<u64> {
        self.deps.stores.collect()
    }

    /// Removes those of `blobs` that are objects of a zone's store from this disk. Returns the bytes freed.
    pub(super) fn evict_objects(&self, zone: ZoneIndex, blobs: &BTreeSet<BlobId>) -> KernelResult<u64> {
        CachedContent { replicas: Replicas::new(&self.deps.shared, zone), stores: &self.deps.stores }.evict(blobs)
    }

    /// The size limit of the cache of the zones' stores, if it is in use.
    pub(super) fn cache_limit(&self) -> Option<u64> {
        self.deps.stores.resources.cache_limit()
    }

    /// Frees this node's replicas of content that enough other members have, unless it is pinned. Returns their size.
    pub fn trim(&self, joined: &JoinedZone) -> Result<u64> {
        let freed = self.offline().pinned_blobs(joined).and_then(|pinned| integrity::surplus::free(joined, &pinned));
        freed.map_err(|error| self.engine.error("free surplus replicas in", error))
    }

    /// Deletes this node's copies of other members' dead content. Returns the bytes freed.
    pub(super) fn free_dead_replicas(&self) -> KernelResult<u64> {
        self.joined().iter().map(|joined| integrity::free_dead_replicas(joined)).sum()
    }

    /// Those of a zone's files that another member has open.
    #[cfg(feature = "services")]
    pub(super) fn open_elsewhere(&self, zone: ZoneIndex, files: &[nexus_kernel::Ino]) -> BTreeSet<nexus_kernel::Ino> {
        let joined = self.joined().into_iter().find(|joined| joined.index() == zone);
        let holders = self.running_node().zip(joined).map(|(node, joined)| node.holders(&joined, files));
        holders.unwrap_or_default().into_keys().collect()
    }

    /// A zone's members, without its witnesses.
    #[cfg(feature = "services")]
    pub(super) fn full_members(&self, zone: ZoneIndex) -> Vec<nexus_services::ZoneMember> {
        let Some(joined) = self.joined().into_iter().find(|joined| joined.index() == zone) else { return Vec::new() };
        let status = joined.zone().group().status();
        let full = status.membership.members.iter().filter(|(_, member)| !member.witness);
        full.map(|(id, _)| nexus_services::ZoneMember {
            name: status.membership.distinct_name(*id),
            is_here: *id == joined.member(),
            record_store_key: nexus_zone::cluster::record_store_key(*id),
        })
        .collect()
    }

    /// The blobs that hold a zone's pinned content.
    pub(super) fn pinned_blobs(&self, zone: ZoneIndex) -> KernelResult<BTreeSet<BlobId>> {
        let joined = self.joined().into_iter().find(|joined| joined.index() == zone);
        joined.map_or(Ok(BTreeSet::new()), |joined| self.offline().pinned_blobs(&joined))
    }

    /// The zones' part of the remote backups.
    pub(super) fn backups(&self) -> Option<Weak<dyn SharedZones>> {
        Some(Arc::downgrade(&self.backups) as _)
    }

    /// Starts the background work of eventual zones and of backups.
    pub(super) fn start(&self) -> KernelResult<()> {
        self.backups.start()?;
        self.deps.stores.start(&self.backups)?;
        self.drivers.start()
    }

    /// Ends that work.
    pub(super) fn stop(&self) {
        self.backups.stop();
        self.deps.stores.stop();
        self.drivers.stop();
    }

    /// Fails all operations that wait for other nodes, which may be gone.
    pub(super) fn begin_closing(&self) {
        if let Some(node) = self.running_node() {
            node.stop_waiting();
        }
        self.stop();
    }

    /// Closes all zones and stops the node.
    pub(super) fn close(&self) -> KernelResult<()> {
        self.backups.detach();
        self.deps.stores.detach();
        self.node.lock().take().map_or(Ok(()), |node| node.close())
    }

    /// The open zones.
    pub fn joined(&self) -> Vec<Arc<JoinedZone>> {
        self.running_node().map(|node| node.zones()).unwrap_or_default()
    }

    fn mount_points(&self) -> MountPoints<'_> {
        MountPoints { engine: &self.engine }
    }

    fn snapshot_checks(&self) -> SnapshotChecks<'_> {
        SnapshotChecks { catalog: &self.catalog }
    }
}

fn is_id_prefix(text: &str, id: impl std::fmt::Display) -> bool {
    text.len() >= MIN_ID_PREFIX && id.to_string().starts_with(text)
}

/// An error about `zone`.
fn refused(zone: &JoinedZone, why: CodedError) -> Error {
    Error::refused(format!("zone {}", zone.name()), why)
}
