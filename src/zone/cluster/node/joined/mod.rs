//! [`JoinedZone`]: one open replicated zone. This file puts its parts together, starts them and closes them.

mod ending;
mod joining;
mod report;
mod tasks;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use nexus_kernel::query::scan::member_blobs;
use nexus_kernel::{BlobId, Command, ContentStore, Error, Result, Zone, ZoneIndex};
use tokio::runtime::Handle;

use self::ending::Ending;
use self::joining::Joining;
use self::tasks::Tasks;
use super::change_feed::{self, ChangeFeed, FeedListener};
use super::change_paths::{PathChange, RecentChanges};
use super::dormancy::Dormancy;
use super::failed::OpenError;
use super::probe::{Probe, Probes, probe_others};
use super::rejected::ZoneRejections;
use super::zone_dirs::ZoneFiles;
use super::{Listeners, ZoneNode, orphans, saves};
use crate::cluster::integrity::{Integrity, digests, released_replicas};
use crate::cluster::locks::{self, LockSessionDeps, LockSessionManager};
use crate::cluster::membership::own_incarnations::OwnIncarnations;
use crate::cluster::membership::records::REPLICAS_KEY;
use crate::cluster::membership::{address_update, incarnation, reconciler, removal_detection, standby, versions};
use crate::cluster::pki::auth_cache::PeerAuthCache;
use crate::cluster::pki::{NodeIdentity, NodeKey, ZoneId, renewal};
use crate::cluster::raft::{
    Consensus, Group, GroupLog, LogStore, MemberId, RaftParts, RaftZone, Replica, ServedZone, ZoneMode,
};
use crate::cluster::replication::grants::BlobGrants;
use crate::cluster::replication::holder_check::{self, PeerInventories};
use crate::cluster::replication::inline_policy::InlinePolicy;
use crate::cluster::replication::inline_replicas::InlineReplicas;
use crate::cluster::replication::local_content::{LocalContent, LocalContentDeps};
use crate::cluster::replication::replicator::{Replicator, ReplicatorDeps, encode_replicas};
use crate::cluster::replication::{ReplicaStore, locators, replica_cleanup, replica_repair};
use crate::cluster::rpc::WatchEvent;
use crate::cluster::rpc::links::ClientLinks;

pub use report::{Delegation, MemberStatus, ZoneReport};

/// An open zone that this node is a member of.
pub struct JoinedZone {
    index: ZoneIndex,
    id: ZoneId,
    name: String,
    member: MemberId,
    is_witness: bool,
    zone: Arc<RaftZone>,
    log: Arc<GroupLog>,
    links: Arc<ClientLinks>,
    copies: Arc<Replicator>,
    auth_cache: PeerAuthCache,
    lock_manager: Arc<LockSessionManager>,
    incarnations: OwnIncarnations,
    recent_changes: RecentChanges,
    listeners: Arc<dyn Listeners>,
    pub(crate) integrity: Integrity,
    local_content: LocalContent,
    pub(crate) probes: Probes,
    pub(crate) dormancy: Dormancy,
    joining: Joining,
    ending: Ending,
    tasks: Tasks,
}

impl JoinedZone {
    /// Opens a zone. Must run on the node's runtime.
    pub(crate) async fn open(
        node: &ZoneNode,
        index: ZoneIndex,
        files: &ZoneFiles,
        log: Arc<GroupLog>,
    ) -> std::result::Result<JoinedZone, OpenError> {
        let parts = &node.parts;
        let record = &files.record;
        let bad = |error: crate::cluster::pki::PkiError| {
            OpenError::Identity(Error::Corrupt(format!("cannot use the certificate for zone {}: {error}", record.name)))
        };
        let key = NodeKey::from_pem(&files.key).map_err(bad)?;
        let (metastore, metastores) = parts.metastores.open(index)?;
        parts.log.activate()?;
        let session = node.session()?;
        let feed = ChangeFeed::new();
        let listener = Arc::new(FeedListener { listener: parts.listeners.listener(index), feed: feed.clone() });
        let replica = Replica::open_in(
            node.memory.clone(),
            record.member,
            session,
            metastore,
            metastores,
            listener,
            parts.replica.clone(),
        )?;
        let is_witness = record.about.witness;
        let replica = Arc::new(if is_witness { replica.of_witness() } else { replica });
        feed.begin(replica.applied());
        if replica.applied_state().applied < log.state().purged {
            return Err(OpenError::Other(Error::Corrupt(format!(
                "the metastore of zone {} (meta/zone-{index}-*.redb) is missing, or older than the log",
                record.name
            ))));
        }
        let identity = renewal::load_identity(node, index, files, &key, &replica).map_err(bad)?;
        let tunnels = node.served.add_tunnels(record.zone(), record.member);
        let links = Arc::new(ClientLinks::new(
            identity,
            parts.clock.clone(),
            node.handle.clone(),
            tunnels,
            Arc::downgrade(&replica),
        ));
        let history = node.zone_dirs.add_incarnation(index, u64::from_be_bytes(super::random()?))?;
        let membership = replica.applied_state().membership;
        links.set_members(&membership.members);
        let greeting = (&*history, &*node.addresses());
        let incarnations =
            node.peer_incarnations.greet(&links, &membership, (record.member, &record.about), greeting).await;
        // An eventual zone opens anyway, since offline changes can be read only on top of it.
        if incarnations.is_outdated() && replica.settings().mode != ZoneMode::Eventual {
            return Err(OpenError::Outdated(incarnation::clone_error()));
        }
        let rejections = Arc::new(ZoneRejections {
            last_created: Default::default(),
            dir: node.rejected.clone(),
            listeners: Arc::downgrade(&parts.listeners),
            id: record.zone(),
            name: record.name.clone(),
            feed: feed.clone(),
            zone: OnceLock::new(),
        });
        let _ = replica.rejected.set(rejections.clone());
        let grants = Arc::new(BlobGrants::open(&node.zone_dirs.of(index), parts.writer, parts.content.blobs_made())?);
        let integrity = Integrity::open(node.zone_dirs.of(index), replica.clone())?;
        // Before the group starts, since that applies the committed entries again.
        let inline = Arc::new(InlineReplicas::new(record.member, index, node.replica_store.clone(), &log));
        let _ = replica.inline.set(inline.clone());
        let group = Group::start(
            replica.clone(),
            LogStore::new(log.clone(), replica.room.clone()),
            links.clone(),
            &parts.group,
        )
        .await?;
        let group: Arc<dyn Consensus> = Arc::new(group);
        let _ = inline.inventories.set(Box::new(PeerInventories::new(&group, &links, node.handle.clone())));
        if incarnations.is_outdated() {
            group.shut_down().await;
        }
        let copies = ReplicatorDeps {
            replica: replica.clone(),
            group: group.clone(),
            links: links.clone(),
            content: parts.content.clone(),
            grants: grants.clone(),
            quorum_timeout: parts.zone.quorum_timeout.clone(),
            inline_policy: InlinePolicy::new(log.clone()),
        };
        let copies = Arc::new(Replicator::start(copies, node.handle.clone()));
        if membership.members.contains_key(&record.member) {
            copies.shortfall().assume(copies.target());
        }
        let lock_manager = Arc::new(LockSessionManager::new(LockSessionDeps {
            replica: replica.clone(),
            group: group.clone(),
            links: links.clone(),
            runtime: node.handle.clone(),
        }));
        let raft = RaftParts {
            replica,
            group,
            links: links.clone(),
            content: parts.content.clone(),
            copies: copies.clone(),
            clock: parts.clock.clone(),
            runtime: node.handle.clone(),
            folder: Some(node.zone_dirs.of(index)),
        };
        let zone = Arc::new(RaftZone::new(raft, parts.zone.clone())?);
        let _ = rejections.zone.set(Arc::downgrade(&zone));
        let _ = lock_manager.gate.set(zone.gate.clone());
        let _ = zone.unfinished.host.set(rejections);
        zone.unfinished.load(parts.listeners.is_resuming())?;
        if let Some(path) = zone.unfinished.marks_path()
            && let Err(error) = zone.replica().marks.load(&path)
        {
            tracing::warn!("the marks of late text in {} start afresh: {error}", path.display());
        }
        zone.set_lock_sessions(lock_manager.clone());
        Ok(JoinedZone {
            index,
            id: record.zone(),
            name: record.name.clone(),
            member: record.member,
            is_witness,
            zone,
            log,
            links,
            copies,
            auth_cache: PeerAuthCache::default(),
            lock_manager,
            incarnations,
            recent_changes: RecentChanges::new(feed),
            listeners: parts.listeners.clone(),
            integrity,
            local_content: LocalContent::new(LocalContentDeps {
                index,
                writer: parts.writer,
                grants,
                replicas: node.replica_store.clone(),
                content: parts.content.clone(),
                inline,
                room: node.room.clone(),
            }),
            probes: Probes::default(),
            dormancy: Dormancy::new(),
            joining: Joining::default(),
            ending: Ending::new(),
            tasks: Tasks::new(node.handle.clone()),
        })
    }

    /// Starts the zone's background tasks.
    pub(crate) fn start_tasks(self: &Arc<JoinedZone>, node: &ZoneNode) {
        if self.is_outdated() {
            return incarnation::retire(self);
        }
        self.tasks.spawn_all(vec![
            Box::pin(reconciler::run(Arc::downgrade(self))),
            Box::pin(renewal::run(Arc::downgrade(self), renewal::Renewal::new(node))),
            Box::pin(versions::run(Arc::downgrade(self))),
            Box::pin(versions::watch_old_members(Arc::downgrade(self))),
            Box::pin(removal_detection::run(Arc::downgrade(self))),
            Box::pin(address_update::run(Arc::downgrade(self), node.addresses.clone())),
            Box::pin(standby::run(Arc::downgrade(self), node.addresses.clone())),
        ]);
        if self.is_witness {
            // A witness has no files, locks or content to maintain.
            return;
        }
        let lock_manager = locks::run(Arc::downgrade(self));
        let orphans = orphans::run(Arc::downgrade(self));
        self.tasks.spawn_all(vec![
            Box::pin(replica_repair::run(Arc::downgrade(self))),
            Box::pin(replica_cleanup::run(Arc::downgrade(self))),
            Box::pin(holder_check::run(Arc::downgrade(self))),
            Box::pin(digests::run(Arc::downgrade(self))),
            Box::pin(released_replicas::run(Arc::downgrade(self))),
            Box::pin(locators::run(Arc::downgrade(self), node.parts.content.clone(), node.parts.writer)),
            Box::pin(lock_manager),
            Box::pin(orphans),
            Box::pin(saves::run(Arc::downgrade(self))),
        ]);
    }

    /// Returns the feed of recent changes.
    pub(super) fn recent_changes(&self) -> &RecentChanges {
        &self.recent_changes
    }

    /// Returns the next changes from the index `from`, or from now, as reported by the member `by` or else by this
    /// node.
    ///
    /// The first event carries only the starting index. The call then waits up to `at_most` for a change. It must not
    /// be made from an async task.
    pub fn changes(&self, from: Option<u64>, by: Option<MemberId>, at_most: Duration) -> Result<Vec<WatchEvent>> {
        change_feed::next_changes(self, from, by, at_most)
    }

    /// The changes in `events`, with paths. Changes of files that no longer have any name are left out. Blocks, so
    /// it must not be called from a task.
    pub fn path_changes(&self, events: &[WatchEvent]) -> Result<Vec<PathChange>> {
        self.recent_changes.with_paths(&self.zone, events)
    }

    /// Returns the state of this node's join.
    pub(crate) fn joining(&self) -> &Joining {
        &self.joining
    }

    /// Returns what this node knows about the end of its membership.
    pub(crate) fn ending(&self) -> &Ending {
        &self.ending
    }

    /// Returns whether this node is known to have been removed.
    pub fn is_removed(&self) -> bool {
        self.ending.is_removed()
    }

    /// Asks the other members whether this node was removed. Returns `true` if at least one says so and none disagrees.
    /// Must not be called from an async task.
    pub fn confirm_removed(&self) -> bool {
        removal_detection::confirm_removed(self)
    }

    /// Returns whether a member has destroyed the zone.
    pub fn is_ended(&self) -> bool {
        self.ending.is_ended(self.zone.replica())
    }

    /// Acknowledges the zone's destruction to the other members.
    pub fn note_end(&self) -> Result<()> {
        ending::acknowledge(&self.zone, self.member)
    }

    /// Returns the names of the members that have not acknowledged the zone's destruction.
    pub fn unaware_of_end(&self) -> Vec<String> {
        ending::unaware_members(&self.zone)
    }

    /// Returns the zone's content that is on this node.
    pub(crate) fn local_content(&self) -> &LocalContent {
        &self.local_content
    }

    /// Returns the content replicator.
    pub(crate) fn copies(&self) -> &Arc<Replicator> {
        &self.copies
    }

    /// Returns this node's copies of other members' content.
    pub(crate) fn replica_store(&self) -> &Arc<ReplicaStore> {
        self.local_content.replicas()
    }

    /// Returns the content that this node wrote.
    pub(crate) fn content(&self) -> &dyn ContentStore {
        self.local_content.content()
    }

    /// Returns this node's writer id.
    pub(crate) fn writer(&self) -> u32 {
        self.local_content.writer()
    }

    /// Returns the blob ranges that this node has granted to the zone.
    pub(crate) fn grants(&self) -> &Arc<BlobGrants> {
        self.local_content.grants()
    }

    /// Lets the members read the content that the zone imported from `parent`, its parent.
    pub fn grant_imported(&self, parent: &dyn Zone) -> Result<()> {
        self.grants().grant_imported(&*self.zone, parent)
    }

    /// Returns this node's incarnation history, and which members have accepted it.
    pub(crate) fn incarnations(&self) -> &OwnIncarnations {
        &self.incarnations
    }

    /// Returns whether this node has turned out to be a copy or an older state of a member that has run since.
    pub fn is_outdated(&self) -> bool {
        self.incarnations.is_outdated()
    }

    /// Returns the number of failed saves whose old text is not yet kept with the rejected changes.
    pub fn waiting_texts(&self) -> usize {
        self.zone.unfinished.waiting_texts()
    }

    /// Returns the cache of authorised peers.
    pub(crate) fn auth_cache(&self) -> &PeerAuthCache {
        &self.auth_cache
    }

    /// Returns the lock session manager.
    pub(crate) fn lock_manager(&self) -> &Arc<LockSessionManager> {
        &self.lock_manager
    }

    /// Returns the node's runtime.
    pub(crate) fn runtime(&self) -> &Handle {
        self.tasks.runtime()
    }

    /// Returns the writer id in the ids of the zone's objects, if the zone has a store.
    pub fn store_writer(&self) -> Option<u32> {
        self.zone.replica().settings().store_writer
    }

    /// Returns whether a blob is an object in this zone's store.
    pub fn has_object(&self, blob: BlobId) -> bool {
        blob.is_zone_object() && self.store_writer() == Some(blob.origin().0)
    }

    /// Runs a future on the node's runtime. Must not be called from an async task.
    pub(crate) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime().block_on(future)
    }

    /// Returns the replica count: how many nodes must hold each byte of content.
    fn replicas(&self) -> u32 {
        u32::try_from(self.copies.replica_count()).unwrap_or(u32::MAX)
    }

    /// Sets the replica count. It also applies to existing content.
    pub fn set_replicas(&self, replicas: u32) -> Result<()> {
        let value = Some(encode_replicas(replicas)?);
        self.zone.propose(&Command::SetSys { key: REPLICAS_KEY.to_owned(), value }).map(drop)
    }

    /// Returns the zone's index in this node's mount table.
    pub fn index(&self) -> ZoneIndex {
        self.index
    }

    /// Returns the zone's id.
    pub fn id(&self) -> ZoneId {
        self.id
    }

    /// Returns the zone's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns this node's member id.
    pub fn member(&self) -> MemberId {
        self.member
    }

    /// Returns whether this node is a witness, which votes but stores no files.
    pub fn is_witness(&self) -> bool {
        self.is_witness
    }

    /// Returns whether the member `id` is a witness.
    pub(crate) fn is_witness_member(&self, id: MemberId) -> bool {
        self.zone.group().status().membership.members.get(&id).is_some_and(|about| about.witness)
    }

    /// Returns this node's certificate and key.
    pub(crate) fn identity(&self) -> NodeIdentity {
        self.links.identity()
    }

    /// Returns the zone's replicated metadata.
    pub fn zone(&self) -> &Arc<RaftZone> {
        &self.zone
    }

    /// Returns the zone as programs on this node see it: with the local branch in its place while it is offline.
    pub fn served(&self) -> Arc<dyn Zone> {
        Arc::new(ServedZone::new(self.zone.clone()))
    }

    /// Returns the local Raft log.
    pub(crate) fn log(&self) -> &Arc<GroupLog> {
        &self.log
    }

    /// Returns the callbacks into the rest of the node.
    pub(crate) fn listeners(&self) -> &Arc<dyn Listeners> {
        &self.listeners
    }

    /// Returns the connections to the members.
    pub(crate) fn links(&self) -> &Arc<ClientLinks> {
        &self.links
    }

    /// Returns whether this node is a voter.
    pub fn has_vote(&self) -> bool {
        let membership = self.zone.group().status().membership;
        membership.voters.iter().any(|voters| voters.contains(&self.member))
    }

    /// Bytes that this node wrote and that have fewer copies than the zone requires.
    pub(crate) fn under_replicated_bytes(&self) -> Result<u64> {
        if let Some(bytes) = self.copies.shortfall().own_bytes(&self.copies.target()) {
            return Ok(bytes);
        }
        let own = member_blobs(&*self.zone)?.into_iter().filter(|(id, _)| id.origin().0 == self.writer());
        Ok(own.map(|(_, blob)| blob.live).sum())
    }

    /// Returns the member without which too many voters behind NAT would be cut off, if there is one.
    pub fn critical_forwarder(&self) -> Option<MemberId> {
        let voters = self.zone.group().status().membership.voters.into_iter().flatten().collect();
        self.links.tunnels().topology().critical_forwarder(&voters)
    }

    /// Returns how far the clock of each recently probed member is ahead of this node's.
    pub fn clock_offsets_ms(&self) -> BTreeMap<MemberId, i64> {
        let round = self.probes.latest();
        let mut offsets = BTreeMap::new();
        for (id, about) in self.zone.group().status().membership.members {
            if let Some(Probe::Reachable(_)) = round.members.get(&id)
                && let Ok(client) = self.links.client(id, &about)
                && let Some(offset_ms) = client.clock_offset_ms()
            {
                offsets.insert(id, offset_ms);
            }
        }
        offsets
    }

    /// Probes the members that store files, and returns the name of one that responds but cannot connect to this node.
    /// Must not be called from an async task.
    pub fn one_way_member(&self) -> Option<String> {
        let probes = self.block_on(probe_others(self));
        for (id, about) in self.zone.group().status().membership.members {
            if let Some(Probe::Reachable(health)) = probes.get(&id)
                && health.cannot_reach_caller
                && !about.witness
            {
                return Some(about.name);
            }
        }
        None
    }

    /// Reports the zone's status.
    pub fn report(&self) -> Result<ZoneReport> {
        ZoneReport::of(self)
    }

    /// Stops the background tasks and closes the zone.
    pub(crate) fn close(&self) -> Result<()> {
        self.lock_manager.end();
        self.recent_changes.feed().close();
        self.tasks.abort_all();
        self.zone.close()
    }
}
