//! A node's participation in replicated zones.
//!
//! [`ZoneNode`] owns the async runtime, the RPC server and one [`JoinedZone`] for each zone that the node is a member
//! of. It creates, joins and leaves zones, and serves the other members' requests.

mod catch_up;
mod change_feed;
mod change_paths;
mod dormancy;
mod failed;
pub(crate) mod handlers;
pub(crate) mod heartbeat;
pub(crate) mod joined;
mod lifecycle;
mod orphans;
pub(crate) mod pacing;
pub(crate) mod probe;
mod rejected;
mod saves;
pub(crate) mod stored;
pub(crate) mod zone_dirs;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use catch_up::{NotCaughtUp, STALL_TIMEOUT};
use failed::OpenError;
use nexus_kernel::command::COMMAND_VERSION;
use nexus_kernel::ports::disk::Disk;
use nexus_kernel::{Clock, Command, ContentStore, Error, Ino, Metastore, Result, Zone, ZoneIndex};
use parking_lot::{Mutex, RwLock};
use rejected::RejectedDir;
use socket2::{Domain, Socket, Type};
use tokio::runtime::Runtime;
use zone_dirs::{ZoneDirs, ZoneRecord};

use crate::cluster::integrity::{LastCopies, released_replicas};
use crate::cluster::membership::records::{
    CA_KEY, InviteRecord, MemberRecord, NAME_KEY, invite_key, member_key, pin_key, witness_invite_key,
};
use crate::cluster::membership::{incarnation, reconciler, removal_checks, standby};
use crate::cluster::pki::{Fingerprint, Invite, NodeKey, Token, ZoneCa, ZoneId, check_name};
use crate::cluster::raft::{
    Flusher, GroupConfig, GroupLog, Listener, Member, MemberId, Membership, Metastores, ProcessId, RaftZoneConfig,
    ReplicaConfig, Role, SharedMemory, version_key,
};
use crate::cluster::replication::ReplicaStore;
use crate::cluster::replication::room::{JoinSpace, Room};
use crate::cluster::rpc::{CallError, JoinClient, Limits, ServedZones, Server, ServerParts, Timing};
use crate::cluster::store::ObjectAccess;
use crate::wal::Wal;

pub use failed::FailedZone;
pub use joined::{Delegation, JoinedZone, MemberStatus, ZoneReport};
pub use orphans::upload_key;
pub use probe::{Probe, is_quorum_stalled};
pub use rejected::Rejections;
pub use stored::{StoredZone, stored_zones};
pub use zone_dirs::ZoneFiles;

/// Bounds on the runtime's worker threads, of which there is one per two CPUs. Tasks are short and mostly sequential,
/// so extra threads would only add wake-ups. Slow work leaves the workers through `block_in_place`.
const WORKER_THREADS: std::ops::RangeInclusive<usize> = 1..=4;
/// The most threads for blocking work. A zone without a quorum can block a few, which must not stall the other zones.
const MAX_BLOCKING_THREADS: usize = 8192;
/// How long such a thread waits for more work.
const THREAD_KEEP_ALIVE: Duration = Duration::from_secs(1);
/// The most connections from other members. A zone that is not dormant has one from each.
const MAX_CONNECTIONS: usize = 16_384;
/// All zones together get this multiple of [`NodeParts::replica`].
const MEMORY_SHARES: u64 = 4;
/// A leaving node that has had no contact with a quorum for this long first checks whether it was already removed.
const NO_QUORUM_THRESHOLD: Duration = Duration::from_secs(3);
/// Maximum number of inodes in one `Held` request.
const MAX_HELD_INODES: usize = 65_536;
/// Timeout of a join request and of other administrative RPCs.
pub(crate) const ADMIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Manages the metastore of each replicated zone.
pub trait ZoneMetastores: Send + Sync {
    /// Opens a zone's metastore, creating it if needed. Also returns the hook that replaces it when a Raft snapshot is
    /// installed.
    fn open(&self, index: ZoneIndex) -> Result<(Arc<dyn Metastore>, Arc<dyn Metastores>)>;

    /// Deletes a zone's metastore.
    fn remove(&self, index: ZoneIndex) -> Result<()>;

    /// Returns whether a zone has a metastore.
    fn exists(&self, index: ZoneIndex) -> Result<bool>;
}

/// Callbacks from the cluster code into the rest of the node.
pub trait Listeners: Send + Sync {
    /// Returns the listener for changes applied to a zone.
    fn listener(&self, index: ZoneIndex) -> Arc<dyn Listener>;

    /// Copies the zone's live data out of `writer`'s blobs into this node's, so that it survives the writer's removal.
    /// Blocks, so it must not be called from an async task.
    fn adopt(&self, index: ZoneIndex, writer: u32) -> Result<()>;

    /// Returns those of `inodes` that are open on this node.
    fn held(&self, index: ZoneIndex, inodes: &[Ino]) -> Vec<Ino>;

    /// Returns those of `inodes` that programs on this node reference in any way, or `None` if that cannot be
    /// determined within `at_most`. An unlinked inode gains no new references.
    fn in_use(&self, index: ZoneIndex, inodes: &[Ino], at_most: Duration) -> Option<Vec<Ino>>;

    /// Returns this node's access to the stores of its zones.
    fn objects(&self) -> Option<Arc<dyn ObjectAccess>> {
        None
    }

    /// Returns the content of all members, as programs read it.
    fn content(&self) -> Option<Arc<dyn ContentStore>> {
        None
    }

    /// Whether this node is still taking over the open files and locks of its previous process.
    fn is_resuming(&self) -> bool {
        false
    }

    /// Returns the allocator's free memory to the operating system.
    fn release_free_memory(&self) {}
}

/// The dependencies and settings of a [`ZoneNode`].
pub struct NodeParts {
    /// The directory that holds this node's identity in each zone.
    pub folder: PathBuf,
    /// The directory of the replica store, which holds copies of other members' content.
    pub mirror: PathBuf,
    /// The disk that `mirror` is on.
    pub disk: Arc<dyn Disk>,
    /// The node's WAL.
    pub log: Arc<Wal>,
    /// The node's content store.
    pub content: Arc<dyn ContentStore>,
    /// The node's writer id, which is part of the id of every blob that it writes.
    pub writer: u32,
    /// The node's display name.
    pub name: String,
    /// Opens the zones' metastores.
    pub metastores: Arc<dyn ZoneMetastores>,
    /// Callbacks into the rest of the node.
    pub listeners: Arc<dyn Listeners>,
    /// The clock.
    pub clock: Arc<dyn Clock>,
    /// Memory limits of one zone. All zones together use about four times as much at most.
    pub replica: ReplicaConfig,
    /// Timeouts and other settings of each zone.
    pub zone: RaftZoneConfig,
    /// Raft timing of each zone.
    pub group: GroupConfig,
    /// How long a joining node waits for a member to connect back to it.
    pub reached_within: Duration,
}

/// The root directory of a new zone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NewRoot {
    /// Seed of the hash that orders directory entries.
    pub hash_seed: u64,
    /// Permission bits.
    pub mode: u32,
    /// The owner's user id.
    pub uid: u32,
    /// The group id.
    pub gid: u32,
    /// The parent zone's id, if the new zone is to be populated with [`Command::Import`] and then replace a directory
    /// of the parent. [`ZoneNode::unfinished`] lists the zone until [`ZoneNode::finish_import`] is called.
    pub within: Option<[u8; 16]>,
}

/// One machine's membership in all its replicated zones.
pub struct ZoneNode {
    pub(crate) parts: NodeParts,
    /// Identifies this process to other nodes.
    process: ProcessId,
    pub(crate) zone_dirs: ZoneDirs,
    rejected: Arc<RejectedDir>,
    pub(crate) room: Arc<Room>,
    flusher: Arc<Flusher>,
    memory: Arc<SharedMemory>,
    pub(crate) replica_store: Arc<ReplicaStore>,
    zones: RwLock<BTreeMap<ZoneIndex, Arc<JoinedZone>>>,
    failed: RwLock<Vec<FailedZone>>,
    pub(crate) served: Arc<ServedZones>,
    server: Mutex<Option<Server>>,
    /// The addresses advertised to other nodes.
    addresses: Arc<RwLock<Vec<String>>>,
    /// Number of zones opened by this process.
    opened: AtomicU32,
    /// The latest incarnation ids reported by other members.
    peer_incarnations: incarnation::PeerIncarnations,
    /// Zones with a join in progress.
    joining: Mutex<BTreeSet<[u8; 16]>>,
    // Declared last, so that its threads outlive the other fields.
    runtime: Mutex<Option<Runtime>>,
    pub(crate) handle: tokio::runtime::Handle,
}

impl ZoneNode {
    /// Creates a node without opening any zone.
    pub fn new(parts: NodeParts) -> Result<Arc<ZoneNode>> {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads((processors / 2).clamp(*WORKER_THREADS.start(), *WORKER_THREADS.end()))
            .max_blocking_threads(MAX_BLOCKING_THREADS)
            .thread_keep_alive(THREAD_KEEP_ALIVE)
            .thread_name("nexus-zones")
            .enable_all()
            .build()
            .map_err(|error| Error::from_io("start the zone runtime", &error))?;
        let flusher = Flusher::start(parts.log.clone())?;
        let zone_dirs = ZoneDirs::new(parts.folder.clone());
        let indexes: Vec<_> =
            zone_dirs.list()?.into_iter().map(|(index, _)| index).chain(zone_dirs.list_deleted()?).collect();
        let replica_store = Arc::new(ReplicaStore::open(parts.disk.clone(), parts.mirror.clone(), &indexes)?);
        let handle = runtime.handle().clone();
        let rejected = RejectedDir::new(parts.folder.join("rejected"), parts.content.clone(), parts.clock.clone());
        let node = Arc::new(ZoneNode {
            process: ProcessId(random()?),
            zone_dirs,
            rejected: Arc::new(rejected),
            room: Arc::default(),
            flusher,
            memory: SharedMemory::new(
                parts.replica.cache_bytes.saturating_mul(MEMORY_SHARES),
                parts.replica.memtable_bytes.saturating_mul(MEMORY_SHARES),
            ),
            replica_store,
            parts,
            zones: RwLock::default(),
            failed: RwLock::default(),
            served: Arc::default(),
            server: Mutex::new(None),
            addresses: Arc::default(),
            opened: AtomicU32::new(0),
            peer_incarnations: Default::default(),
            joining: Mutex::default(),
            runtime: Mutex::new(Some(runtime)),
            handle,
        });
        node.handle.spawn(heartbeat::run(Arc::downgrade(&node)));
        node.handle.spawn(dormancy::run(Arc::downgrade(&node)));
        Ok(node)
    }

    /// Opens all of this node's zones. Those that fail to open are listed by [`ZoneNode::failed_zones`].
    pub fn open(&self) -> Vec<Arc<JoinedZone>> {
        let listed = self.zone_dirs.list().unwrap_or_else(|error| {
            self.failed.write().push(FailedZone::unlisted(&error));
            Vec::new()
        });
        if self.failed.read().is_empty()
            && let Err(error) = self.clean_up_deleted(&listed)
        {
            tracing::warn!("cannot clean up zones that this node has left: {error}");
        }
        let indexes: Vec<ZoneIndex> = listed.iter().map(|(index, _)| *index).collect();
        // A zone whose log is missing here reads it alone, and reports its own error.
        let replayed = self.parts.log.activate().and_then(|()| GroupLog::open_all(&self.flusher, &indexes));
        let mut logs = replayed.unwrap_or_default();
        for (index, files) in listed {
            let started = files.map_err(OpenError::Other).and_then(|files| match logs.remove(&index) {
                Some(log) => self.register(index, &files, Arc::new(log)).inspect(|joined| {
                    if indexes.len() > pacing::MAX_AWAKE {
                        let rest = joined.zone().group().rest();
                        rest.set_paced();
                        rest.park(Duration::ZERO, Instant::now());
                    }
                    joined.start_tasks(self);
                }),
                None => self.start(index, &files),
            });
            if let Err(error) = started {
                let failed = FailedZone::new(&self.zone_dirs, index, &error);
                tracing::error!("cannot open zone {}: {}", failed.title(), failed.why);
                self.failed.write().push(failed);
            }
        }
        self.zones()
    }

    /// Returns the zones whose import was interrupted, each with the id of its parent zone.
    pub fn unfinished(&self) -> Vec<(Arc<JoinedZone>, [u8; 16])> {
        let zones = self.zones().into_iter();
        zones.filter_map(|joined| self.zone_dirs.import_parent(joined.index()).map(|outer| (joined, outer))).collect()
    }

    /// Records that an imported zone has replaced its directory in the parent zone.
    pub fn finish_import(&self, joined: &JoinedZone) -> Result<()> {
        self.zone_dirs.finish_import(joined.index())
    }

    /// Returns the zones that failed to open.
    pub fn failed_zones(&self) -> Vec<FailedZone> {
        self.failed.read().clone()
    }

    /// Returns the acknowledged changes that zones have rejected, and that the user has not deleted yet.
    pub fn rejections(&self) -> Rejections {
        self.rejected.rejections()
    }

    /// Starts the RPC server on `address` and returns the bound address. Other nodes are given `advertised`, or the
    /// bound address if that is empty.
    pub fn listen(self: &Arc<ZoneNode>, address: SocketAddr, advertised: Vec<String>) -> Result<SocketAddr> {
        let mut server = self.server.lock();
        if let Some(server) = &*server {
            return Ok(server.address());
        }
        let listener = bind(address).map_err(|error| Error::from_io(format_args!("listen at {address}"), &error))?;
        let parts = ServerParts {
            peer: self.clone(),
            guard: self.clone(),
            zones: self.served.clone(),
            clock: self.parts.clock.clone(),
            // The zones close first, so only replies remain to be sent. Peers would keep their idle streams open.
            limits: Limits { shutdown: Duration::from_millis(100), connections: MAX_CONNECTIONS, ..Limits::default() },
        };
        let started = Server::start(listener, &self.handle, parts)
            .map_err(|error| Error::Io(format!("cannot serve other nodes at {address}: {error}")))?;
        let address = started.address();
        *self.addresses.write() = if advertised.is_empty() { vec![address.to_string()] } else { advertised };
        *server = Some(started);
        Ok(address)
    }

    /// Returns the RPC server's address, if it is running.
    pub fn listening(&self) -> Option<SocketAddr> {
        self.server.lock().as_ref().map(Server::address)
    }

    /// Sets the addresses advertised to other nodes.
    pub fn advertise(&self, addresses: Vec<String>) {
        *self.addresses.write() = addresses;
        // A dormant zone would announce them late.
        for joined in self.zones() {
            let rest = joined.zone().group().rest();
            if !rest.is_parked() {
                rest.note_activity(Instant::now());
            }
        }
    }

    /// Returns the addresses advertised to other nodes.
    pub fn addresses(&self) -> Vec<String> {
        self.addresses.read().clone()
    }

    /// Returns all open zones.
    pub fn zones(&self) -> Vec<Arc<JoinedZone>> {
        self.zones.read().values().cloned().collect()
    }

    /// Returns the open zone with this id.
    pub fn zone(&self, id: ZoneId) -> Option<Arc<JoinedZone>> {
        self.zones.read().values().find(|joined| joined.id() == id).cloned()
    }

    fn start(&self, index: ZoneIndex, files: &ZoneFiles) -> std::result::Result<Arc<JoinedZone>, OpenError> {
        self.parts.log.activate()?;
        let log = GroupLog::open(self.flusher.clone(), index)?;
        self.start_with(index, files, Arc::new(log))
    }

    pub(crate) fn start_with(
        &self,
        index: ZoneIndex,
        files: &ZoneFiles,
        log: Arc<GroupLog>,
    ) -> std::result::Result<Arc<JoinedZone>, OpenError> {
        self.register(index, files, log).inspect(|joined| joined.start_tasks(self))
    }

    /// Opens a zone and adds it to the node, without its background tasks.
    fn register(
        &self,
        index: ZoneIndex,
        files: &ZoneFiles,
        log: Arc<GroupLog>,
    ) -> std::result::Result<Arc<JoinedZone>, OpenError> {
        let _opening = self.served.opening(files.record.zone());
        let joined = Arc::new(self.handle.block_on(JoinedZone::open(self, index, files, log))?);
        released_replicas::distrust_zeros(&joined);
        if let Err(error) = self.served.put(&joined.identity(), &self.parts.clock) {
            joined.close()?;
            return Err(OpenError::Identity(bad_identity(&error)));
        }
        self.zones.write().insert(index, joined.clone());
        Ok(joined)
    }

    /// Returns a proposal session number. It increases each time a zone is opened, also across restarts.
    pub(crate) fn session(&self) -> Result<u64> {
        let opened = self.opened.fetch_add(1, Ordering::Relaxed);
        Ok(u64::from(self.parts.log.epoch()?) << 32 | u64::from(opened))
    }

    fn about(&self) -> Member {
        let name = self.parts.name.clone();
        Member { name, addresses: self.addresses(), writer: self.parts.writer, witness: false }
    }

    /// Creates a zone with this node as its only member.
    pub fn create_zone(&self, name: &str, root: NewRoot) -> Result<Arc<JoinedZone>> {
        if self.listening().is_none() {
            return Err(Error::Unavailable("cannot create a zone: this node is not listening for other nodes".into()));
        }
        if !check_name(name) {
            let why = "invalid zone name: expected 1 to 255 bytes without control characters";
            return Err(Error::Unavailable(why.into()));
        }
        let zone = ZoneId(random()?);
        let member = MemberId(u64::from_be_bytes(random()?));
        let clock = &*self.parts.clock;
        let issue = || {
            let (ca, key) = (ZoneCa::create(zone, clock)?, NodeKey::create()?);
            let certificate = ca.sign(&key.csr()?, member, |_| Default::default(), clock)?;
            Ok((ca, key, certificate))
        };
        let (ca, key, certificate) = issue().map_err(|error| bad_identity(&error))?;
        let about = self.about();
        let record = ZoneRecord { id: zone.0, name: name.to_owned(), member, about: about.clone() };
        let files =
            ZoneFiles { record, ca: ca.certificate().to_vec(), certificate: certificate.clone(), key: key.to_pem() };
        let index = self.zone_dirs.next_index()?;
        self.zone_dirs.add(index, &files, root.within)?;
        let joined = self.start(index, &files)?;
        joined.copies().shortfall().assume(joined.copies().target());
        self.handle.block_on(joined.zone().group().found(about))?;
        let NewRoot { hash_seed, mode, uid, gid, within } = root;
        let now = joined.zone().now();
        joined.zone().propose(&Command::Format { id: zone.0, hash_seed, mode, uid, gid, now })?;
        let mut settings = vec![
            (CA_KEY.to_owned(), nexus_kernel::model::encode(&ca.to_pem())?.to_vec()),
            (NAME_KEY.to_owned(), nexus_kernel::model::encode(&name.to_owned())?.to_vec()),
            (pin_key(member), nexus_kernel::model::encode(&key.fingerprint().0)?.to_vec()),
            (version_key(member), nexus_kernel::model::encode(&COMMAND_VERSION)?.to_vec()),
            (member_key(member), self.member_record(&certificate)?),
        ];
        if within.is_some() {
            settings.push((nexus_kernel::machine::FILLING_KEY.to_owned(), vec![1]));
        }
        for (key, value) in settings {
            joined.zone().propose(&Command::SetSys { key, value: Some(value) })?;
        }
        Ok(joined)
    }

    fn member_record(&self, certificate: &[u8]) -> Result<Vec<u8>> {
        let record = MemberRecord {
            certificate: Fingerprint::of(certificate).0,
            writer: self.parts.writer,
            name: self.parts.name.clone(),
        };
        Ok(nexus_kernel::model::encode(&record)?.to_vec())
    }

    /// Creates a single-use invitation that expires after `ttl`.
    pub fn invite(&self, joined: &JoinedZone, ttl: Duration) -> Result<Invite> {
        let token = Token::create().map_err(|error| Error::Io(error.to_string()))?;
        let now = u64::try_from(self.parts.clock.now().sec).unwrap_or(0);
        let expires_s = now.saturating_add(ttl.as_secs());
        let value = nexus_kernel::model::encode(&InviteRecord { expires_s })?.to_vec();
        joined.zone().propose(&Command::SetSys { key: invite_key(&token.hash()), value: Some(value) })?;
        Ok(Invite {
            addresses: standby::invitation_addresses(joined, self.addresses()),
            zone: joined.id(),
            zone_name: joined.name().to_owned(),
            ca: Fingerprint::of(joined.identity().ca()),
            token,
            expires_s,
        })
    }

    /// Creates a single-use invitation that only a witness can redeem.
    pub fn invite_witness(&self, joined: &JoinedZone, ttl: Duration) -> Result<Invite> {
        let invite = self.invite(joined, ttl)?;
        let key = witness_invite_key(&invite.token.hash());
        joined.zone().propose(&Command::SetSys { key, value: Some(vec![1]) })?;
        Ok(invite)
    }

    /// Joins the invitation's zone. Returns once this node has caught up and is a voter.
    pub fn join(&self, invite: &Invite) -> Result<Arc<JoinedZone>> {
        self.join_as(invite, self.about())
    }

    /// Compares the replicas that joining would bring with the room for them. The invitation stays valid.
    pub fn join_space(&self, invite: &Invite) -> Result<JoinSpace> {
        let client = JoinClient::invited(invite, self.parts.clock.clone(), self.handle.clone(), Timing::default());
        let needed_bytes = self.handle.block_on(client.replica_bytes(invite)).map_err(|error| join_error(&error))?;
        Ok(JoinSpace { needed_bytes, room_bytes: self.room.left_bytes(&*self.parts.content)? })
    }

    /// Joins the invitation's zone as a witness, which votes but stores no files.
    pub fn witness(&self, invite: &Invite) -> Result<Arc<JoinedZone>> {
        self.join_as(invite, Member { witness: true, ..self.about() })
    }

    fn join_as(&self, invite: &Invite, about: Member) -> Result<Arc<JoinedZone>> {
        // Concurrent joins would make this node a member twice.
        if !self.joining.lock().insert(invite.zone.0) {
            return Err(Error::Unavailable("this node is already joining that zone: wait for it to finish".into()));
        }
        let _opening = self.served.opening(invite.zone);
        let joined = self.join_once(invite, about);
        self.joining.lock().remove(&invite.zone.0);
        joined
    }

    fn join_once(&self, invite: &Invite, about: Member) -> Result<Arc<JoinedZone>> {
        if self.zone(invite.zone).is_some() {
            return Err(Error::Unavailable("this node is already a member of that zone".into()));
        }
        let clock = self.parts.clock.clone();
        let key = NodeKey::create().map_err(|error| bad_identity(&error))?;
        let client = JoinClient::invited(invite, clock, self.handle.clone(), Timing::default());
        let (reply, _) = self
            .handle
            .block_on(client.join(invite, &key, about.clone(), ADMIN_TIMEOUT))
            .map_err(|error| join_error(&error))?;
        let membership: Membership = nexus_kernel::model::decode("membership", &reply.membership)?;
        let record = ZoneRecord { id: invite.zone.0, name: reply.zone_name, member: reply.member, about };
        let (certificate, ca) = (reply.certificate.to_vec(), reply.ca.to_vec());
        let files = ZoneFiles { record, ca, certificate, key: key.to_pem() };
        let index = self.zone_dirs.next_index()?;
        self.zone_dirs.add(index, &files, None)?;
        let joined = self.start(index, &files)?;
        joined.joining().set_members(membership.members);
        self.finish_join(&joined)?;
        // Only the zone's state tells which releases its members run.
        if let Err(refusal @ Error::Unavailable(_)) = joined.zone().proposals.await_upgrade() {
            if let Err(error) = self.leave(&joined, LastCopies::Keep) {
                tracing::warn!("cannot leave zone {} again: {error}", joined.name());
            }
            return Err(refusal);
        }
        Ok(joined)
    }

    /// Waits until this node has caught up with a zone that it is joining, and is a voter.
    pub fn finish_join(&self, joined: &Arc<JoinedZone>) -> Result<()> {
        let problem = match catch_up::wait(joined, self.parts.reached_within) {
            Ok(()) => return Ok(()),
            Err(NotCaughtUp::Unreached) => {
                self.forget(joined)?;
                format!(
                    "no member of the zone could connect to this node at {}: make it reachable or advertise another \
                     address (`nexus-fuse mount --advertise`), then join with a new invitation",
                    self.addresses().join(", ")
                )
            }
            Err(NotCaughtUp::Stalled) => format!(
                "catching up with the zone has made no progress for {} seconds: see `nexus-fuse zone status`. It \
                 continues in the background. Repeat this command to wait again and mount the zone, or undo it with \
                 `nexus-fuse zone leave`",
                STALL_TIMEOUT.as_secs()
            ),
            Err(NotCaughtUp::Stopped) => {
                "the zone has stopped on this node before it had caught up: see `nexus-fuse zone \
                                          status`, and then repeat this command"
                    .to_owned()
            }
        };
        Err(Error::Unavailable(problem))
    }

    /// Returns the name of another member that has one of `inodes` open. Members that do not respond are skipped.
    pub fn held_elsewhere(&self, joined: &JoinedZone, inodes: &[Ino]) -> Option<String> {
        self.holders(joined, inodes).into_values().next()
    }

    /// Returns those of `inodes` that another member has open, each with the name of one. Members that do not respond
    /// are skipped.
    pub fn holders(&self, joined: &JoinedZone, inodes: &[Ino]) -> BTreeMap<Ino, String> {
        let (members, mut found) = (joined.zone().group().status().membership.members, BTreeMap::new());
        for (id, about) in members.iter().filter(|(id, _)| **id != joined.member()) {
            let Ok(client) = joined.links().client(*id, about) else { continue };
            let ask = |inodes| self.handle.block_on(client.held(inodes, None, ADMIN_TIMEOUT)).ok();
            found.extend(inodes.chunks(MAX_HELD_INODES).map_while(ask).flatten().map(|ino| (ino, about.name.clone())));
        }
        found
    }

    /// Removes a member from a zone. This revokes its certificate and all outstanding invitations.
    pub fn remove_member(&self, joined: &JoinedZone, member: MemberId) -> Result<()> {
        removal_checks::check_data_member_remains(joined, member)?;
        joined.block_on(removal_checks::check_quorum_remains(joined, member))?;
        reconciler::remove(joined, member)
    }

    /// Leaves a zone and deletes this node's copy of it. The other members continue. With [`LastCopies::Keep`], fails if
    /// this node may have the last copy of any content.
    pub fn leave(&self, joined: &Arc<JoinedZone>, last_copies: LastCopies) -> Result<()> {
        if last_copies == LastCopies::Keep {
            removal_checks::check_not_diverged(joined)?;
        }
        let status = joined.zone().group().status();
        let is_silent = status.quorum_silent.is_some_and(|silent| silent > NO_QUORUM_THRESHOLD);
        if joined.is_removed() || is_silent && joined.confirm_removed() {
            return self.forget_removed(joined, last_copies);
        }
        if status.membership.members.len() > 1 {
            removal_checks::check_data_member_remains(joined, joined.member())?;
            joined.block_on(removal_checks::check_quorum_remains(joined, joined.member()))?;
            let departure = match removal_checks::plan_departure(joined, last_copies) {
                // A member that has just started may only now learn that it was removed.
                Err(_) if joined.confirm_removed() => return self.forget_removed(joined, last_copies),
                departure => departure?,
            };
            if status.role == Role::Leader {
                self.transfer_leadership(joined)?;
            }
            match reconciler::request_removal(joined, joined.member(), departure) {
                Err(_) if joined.is_removed() => return self.forget_removed(joined, last_copies),
                requested => requested?,
            }
            if last_copies == LastCopies::Keep {
                removal_checks::check_adopted(joined)?;
            }
        }
        self.forget(joined)
    }

    /// Deletes this node's copy of a zone from which another member has removed it.
    fn forget_removed(&self, joined: &Arc<JoinedZone>, last_copies: LastCopies) -> Result<()> {
        if last_copies == LastCopies::Keep {
            removal_checks::check_not_needed(joined)?;
        }
        self.forget(joined)
    }

    pub(crate) fn close_one(&self, joined: &Arc<JoinedZone>) -> Result<()> {
        self.served.remove(joined.id());
        self.zones.write().remove(&joined.index());
        joined.close()
    }

    /// Fails all operations that are waiting for other members. Called at the start of shutdown.
    pub fn stop_waiting(&self) {
        self.zones().iter().for_each(|joined| {
            joined.lock_manager().end();
            joined.zone().stop_waiting();
        });
    }

    /// Hands over leadership, closes all zones and stops the RPC server.
    pub fn close(&self) -> Result<()> {
        self.transfer_all_leadership();
        let mut first = Ok(());
        for joined in self.zones() {
            let closed = joined.close();
            if first.is_ok() {
                first = closed;
            }
        }
        if let Some(server) = self.server.lock().take() {
            self.handle.block_on(server.shutdown());
        }
        self.zones.write().clear();
        self.flusher.stop();
        if let Some(runtime) = self.runtime.lock().take() {
            runtime.shutdown_timeout(Duration::from_secs(2));
        }
        first
    }
}

impl Drop for ZoneNode {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.lock().take() {
            runtime.shutdown_background();
        }
    }
}

/// Binds a listener. On `[::]` it accepts IPv4 too, whatever the system's default is.
fn bind(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    // Linux lowers the backlog to its own limit.
    socket.listen(i32::MAX)?;
    Ok(socket.into())
}

fn join_error(error: &CallError) -> Error {
    Error::Unavailable(match error {
        CallError::Unreachable(_) | CallError::TimedOut => format!(
            "cannot join the zone: {error}. Check that the member that made the invitation is running. One member \
             must accept connections: if that one is behind NAT, share from a machine that is not, or forward a port \
             to it and name that with `nexus-fuse mount --advertise`. Otherwise use a remote mount of a server \
             (`nexus-fuse mount --server`)"
        ),
        CallError::Refused(_) | CallError::Protocol(_) => format!("cannot join the zone: {error}"),
    })
}

pub(crate) fn bad_identity(error: &crate::cluster::pki::PkiError) -> Error {
    Error::Io(format!("cannot use this node's certificate: {error}"))
}

pub(crate) fn random<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    let filled = ring::rand::SecureRandom::fill(&ring::rand::SystemRandom::new(), &mut bytes);
    filled.map_err(|_| Error::Io("the system's random number generator failed".into()))?;
    Ok(bytes)
}

#[cfg(test)]
mod tests;
