//! Tests of Raft groups whose members run in one process, connected by in-memory links.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt};
use nexus_drivers::metastore::MemoryMetastore;
use nexus_harness::cluster::await_agreement;
use nexus_harness::tool::wait_until;
use nexus_kernel::command::{AttrChange, NewKind, SmallBytes};
use nexus_kernel::model::BlobSlice;
use nexus_kernel::ports::content::{ContentSync, NoContent};
use nexus_kernel::ports::metastore::MetaSnapshot;
use nexus_kernel::ports::write_behind::FileWrite;
use nexus_kernel::{BlobId, Command, Error, Ino, Metastore, ReadSet, Result, StoreId, SystemClock, Timestamp, Zone};
use parking_lot::Mutex;
use tokio::runtime::{Handle, Runtime};

use super::engine::tests::memory_log::MemoryLog;
use super::*;

mod delegation;
mod fuzz;
mod history;
mod offline;
mod paused;
mod restart;
mod revocation;
mod saves;
mod sim;

/// Metastores in memory.
struct InMemory;

impl Metastores for InMemory {
    fn stage(&self) -> Result<Arc<dyn Metastore>> {
        Ok(Arc::new(MemoryMetastore::new()))
    }

    fn promote(&self, _staged: &Arc<dyn Metastore>) -> Result<()> {
        Ok(())
    }
}

type Peer = (Arc<dyn Consensus>, Arc<Replica>);

/// All members, and which of them are partitioned.
#[derive(Default)]
struct Net {
    members: Mutex<HashMap<MemberId, Peer>>,
    cut: Mutex<HashMap<MemberId, Arc<AtomicBool>>>,
    /// While it is set, it gets the batches that followers propose, and the leader does not.
    held_back: Mutex<Option<std::sync::mpsc::Sender<Bytes>>>,
}

impl Net {
    fn cut_of(&self, id: MemberId) -> Arc<AtomicBool> {
        self.cut.lock().entry(id).or_default().clone()
    }
}

struct NetLinks {
    net: Arc<Net>,
    from: MemberId,
}

#[derive(Clone)]
struct NetLink {
    net: Arc<Net>,
    from: MemberId,
    to: MemberId,
}

impl Links for NetLinks {
    fn link(&self, id: MemberId, _member: &Member) -> Arc<dyn Link> {
        Arc::new(NetLink { net: self.net.clone(), from: self.from, to: id })
    }
}

impl NetLink {
    fn is_cut(&self) -> bool {
        [self.from, self.to].iter().any(|id| self.net.cut_of(*id).load(Ordering::SeqCst))
    }

    fn peer(&self) -> Result<Peer> {
        let gone = || Error::Unavailable("not there".into());
        if self.is_cut() { Err(gone()) } else { self.net.members.lock().get(&self.to).cloned().ok_or_else(gone) }
    }
}

impl Link for NetLink {
    fn is_gone(&self) -> BoxFuture<'static, bool> {
        let gone = !self.is_cut() && !self.net.members.lock().contains_key(&self.to);
        async move { gone }.boxed()
    }

    fn vote(&self, request: VoteRequest) -> BoxFuture<'static, Result<VoteReply>> {
        let peer = self.peer();
        async move { peer?.0.on_vote(request).await }.boxed()
    }

    fn transfer_leader(&self, request: TransferLeader) -> BoxFuture<'static, Result<bool>> {
        let peer = self.peer();
        async move { peer?.0.on_transfer_leader(request).await }.boxed()
    }

    fn replicate(
        &self,
        appends: BoxStream<'static, Append>,
    ) -> BoxFuture<'static, Result<BoxStream<'static, Result<AppendReply>>>> {
        let this = self.clone();
        async move {
            let replies = this.peer()?.0.on_replicate(appends);
            let checked = replies.map(move |reply| if this.is_cut() { Err(Error::Io("cut".into())) } else { reply });
            Ok(checked.boxed())
        }
        .boxed()
    }

    fn snapshot(
        &self,
        vote: Vote,
        mark: AppliedState,
        state: Arc<dyn MetaSnapshot>,
    ) -> BoxFuture<'static, Result<Vote>> {
        let peer = self.peer();
        async move {
            let (group, replica) = peer?;
            let (mut out, mut into) = (Outgoing::new(state), replica.stage()?);
            while let Some(piece) = out.piece()? {
                into.take(&piece)?;
            }
            group.on_snapshot(vote, mark, into.finish()?).await
        }
        .boxed()
    }

    fn propose(&self, batch: Bytes) -> BoxFuture<'static, std::result::Result<Position, Refusal>> {
        if let Some(held_back) = &*self.net.held_back.lock() {
            held_back.send(batch).unwrap();
            return std::future::pending().boxed();
        }
        let peer = self.peer();
        async move {
            match peer {
                Ok((group, _)) => group.propose(batch).await,
                Err(error) => Err(Refusal::Unclear(error.to_string())),
            }
        }
        .boxed()
    }

    fn read_lease(&self) -> BoxFuture<'static, std::result::Result<(u64, bool), Refusal>> {
        let (peer, from) = (self.peer(), self.from);
        async move {
            match peer {
                Ok((group, _)) => group.read_lease(from).await,
                Err(error) => Err(Refusal::Unclear(error.to_string())),
            }
        }
        .boxed()
    }

    fn read_index(&self) -> BoxFuture<'static, std::result::Result<u64, Refusal>> {
        let peer = self.peer();
        async move {
            match peer {
                Ok((group, _)) => group.read_index().await,
                Err(error) => Err(Refusal::Unclear(error.to_string())),
            }
        }
        .boxed()
    }
}

/// What one process of a member starts with. Its metastore is empty, so it applies the whole log.
struct Process {
    session: u64,
    log: MemoryLog,
    content: Arc<dyn ContentSync>,
    listener: Arc<dyn Listener>,
}

struct Cluster {
    runtime: Runtime,
    net: Arc<Net>,
    config: GroupConfig,
    groups: Mutex<HashMap<u64, Arc<Group>>>,
    /// Whether members may take write delegations.
    alone: Arc<AtomicBool>,
    /// Whether members defer the changes to a file until it is closed.
    commits_on_close: Arc<AtomicBool>,
    /// The intent journal directory for the next member to start.
    folder: Mutex<Option<std::path::PathBuf>>,
}

impl Cluster {
    fn new() -> Cluster {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(4).enable_all().build().unwrap();
        let config = GroupConfig {
            heartbeat: Duration::from_millis(50),
            election: Duration::from_millis(200),
            snapshot_entries: 100,
            keep_entries: 20,
            ..GroupConfig::default()
        };
        Cluster {
            runtime,
            net: Arc::default(),
            config,
            groups: Mutex::default(),
            alone: Arc::default(),
            commits_on_close: Arc::default(),
            folder: Mutex::default(),
        }
    }

    fn handle(&self) -> Handle {
        self.runtime.handle().clone()
    }

    /// Starts a member that has not joined the group yet.
    fn start(&self, id: u64) -> RaftZone {
        self.start_with_listener(id, Arc::new(NoopListener))
    }

    fn start_with_listener(&self, id: u64, listener: Arc<dyn Listener>) -> RaftZone {
        self.start_process(
            id,
            Process { session: 1, log: MemoryLog::default(), content: Arc::new(NoContent), listener },
        )
    }

    fn start_process(&self, id: u64, process: Process) -> RaftZone {
        let Process { session, log, content, listener } = process;
        let me = MemberId(id);
        let metastore: Arc<dyn Metastore> = Arc::new(MemoryMetastore::new());
        let config = ReplicaConfig { memtable_bytes: 200_000, cache_bytes: 1 << 20 };
        let replica = Replica::open(me, session, metastore, Arc::new(InMemory), listener, config).unwrap();
        let replica = Arc::new(replica);
        let links = Arc::new(NetLinks { net: self.net.clone(), from: me });
        let group = self.runtime.block_on(Group::start(replica.clone(), log, links.clone(), &self.config));
        let group = Arc::new(group.unwrap());
        self.groups.lock().insert(id, group.clone());
        let group: Arc<dyn Consensus> = group;
        self.net.members.lock().insert(me, (group.clone(), replica.clone()));
        let parts = RaftParts {
            replica,
            group,
            links,
            content,
            copies: Arc::new(NoCopies),
            clock: Arc::new(SystemClock),
            runtime: self.handle(),
            folder: self.folder.lock().take(),
        };
        let config = RaftZoneConfig {
            quorum_timeout: Arc::new(QuorumTimeout::new(Duration::from_secs(10))),
            may_be_alone: self.alone.clone(),
            commits_on_close: self.commits_on_close.clone(),
            ..RaftZoneConfig::default()
        };
        RaftZone::new(parts, config).unwrap()
    }

    /// Creates a formatted zone with one member.
    fn found(&self, id: u64) -> RaftZone {
        self.found_with_listener(id, Arc::new(NoopListener))
    }

    fn found_with_listener(&self, id: u64, listener: Arc<dyn Listener>) -> RaftZone {
        let zone = self.start_with_listener(id, listener);
        self.runtime.block_on(zone.group().found(member(id))).unwrap();
        let now = zone.now();
        let format = Command::Format { id: [5; 16], hash_seed: 9, mode: 0o755, uid: 0, gid: 0, now };
        zone.propose(&format).unwrap();
        zone
    }

    fn join(&self, by: &RaftZone, id: u64) -> RaftZone {
        self.join_with_listener(by, id, Arc::new(NoopListener))
    }

    fn join_with_listener(&self, by: &RaftZone, id: u64, listener: Arc<dyn Listener>) -> RaftZone {
        let zone = self.start_with_listener(id, listener);
        while !self.runtime.block_on(by.group().add(MemberId(id), member(id))).unwrap() {}
        zone
    }
}

fn member(id: u64) -> Member {
    Member { name: format!("m{id}"), ..Member::default() }
}

fn create(zone: &RaftZone, name: &str) -> Result<Ino> {
    create_in(zone, Ino::ROOT, name, NewKind::Regular)
}

fn create_in(zone: &RaftZone, parent: Ino, name: &str, kind: NewKind) -> Result<Ino> {
    let command = Command::Create {
        parent,
        name: SmallBytes::from(name.as_bytes()),
        ino: zone.allocate_ino()?,
        kind,
        mode: 0o644,
        umask: 0,
        uid: 0,
        gid: 0,
        now: zone.now(),
    };
    Ok(zone.propose(&command)?.inode.unwrap().0)
}

fn has(zone: &RaftZone, name: &str) -> bool {
    zone.lookup(Ino::ROOT, nexus_kernel::Name::new(name.as_bytes()).unwrap()).unwrap().is_some()
}

/// Waits until all members have the same state.
fn await_convergence(zones: &[&RaftZone]) {
    await_agreement(Duration::from_secs(20), || {
        Ok(zones.iter().map(|zone| format!("{:x?}", zone.digest().unwrap())).collect())
    })
    .unwrap();
}

#[test]
fn members_see_each_others_changes_and_agree() {
    let cluster = Cluster::new();
    let a = cluster.found(1);
    create(&a, "before").unwrap();
    let b = cluster.join(&a, 2);
    let c = cluster.join(&a, 3);
    create(&a, "from a").unwrap();
    create(&b, "from b").unwrap();
    create(&c, "from c").unwrap();
    assert_eq!(create(&b, "from c"), Err(Error::Exists), "what was acknowledged is seen by all");
    for zone in [&a, &b, &c] {
        zone.try_read_barrier(ReadSet::Anything).unwrap();
        for name in ["before", "from a", "from b", "from c"] {
            assert!(has(zone, name), "{name}");
        }
        assert_eq!(zone.info().hash_seed, 9);
    }
    await_convergence(&[&a, &b, &c]);
    [a, b, c].iter().for_each(|zone| zone.close().unwrap());
}

#[test]
fn late_member_gets_a_snapshot_and_partitioned_leader_is_replaced() {
    let cluster = Cluster::new();
    let a = cluster.found(1);
    for n in 0..400 {
        create(&a, &format!("early {n}")).unwrap();
    }
    let b = cluster.join(&a, 2);
    let c = cluster.join(&a, 3);
    assert!(a.group().status().purged.is_some(), "the log was purged");
    b.try_read_barrier(ReadSet::Anything).unwrap();
    assert!(has(&b, "early 0") && has(&b, "early 399"));
    await_convergence(&[&a, &b, &c]);
    cluster.net.cut_of(MemberId(1)).store(true, Ordering::SeqCst);
    let since = Instant::now();
    for n in 0..100 {
        create(&b, &format!("without a {n}")).unwrap();
        create(&c, &format!("without a, too {n}")).unwrap();
    }
    println!("200 creates after the leader was cut off took {:?}", since.elapsed());
    assert_ne!(b.group().status().leader, Some(MemberId(1)));
    assert!(!has(&a, "without a 0"));
    cluster.net.cut_of(MemberId(1)).store(false, Ordering::SeqCst);
    create(&a, "back").unwrap();
    a.try_read_barrier(ReadSet::Anything).unwrap();
    assert!(has(&a, "without a 99"));
    await_convergence(&[&a, &b, &c]);
    [a, b, c].iter().for_each(|zone| zone.close().unwrap());
}

#[test]
fn a_new_member_has_no_vote_before_it_has_the_log() {
    let cluster = Cluster::new();
    let a = cluster.found(1);
    create(&a, "before").unwrap();
    // The new member is unreachable.
    let add = || cluster.runtime.block_on(a.group().add(MemberId(9), member(9))).unwrap();
    assert!(!add() && !add());
    create(&a, "meanwhile").unwrap();
    let b = cluster.join(&a, 2);
    create(&b, "by another").unwrap();
    let late = cluster.start(9);
    while !add() {}
    create(&late, "by the late one").unwrap();
    await_convergence(&[&a, &b, &late]);
    [a, b, late].iter().for_each(|zone| zone.close().unwrap());
}

/// Models a leader whose disk is full.
#[test]
fn leader_that_cannot_apply_does_not_block_followers() {
    let (cluster, gate) = (Cluster::new(), Arc::new(paused::Gate::default()));
    let a = cluster.found_with_listener(1, gate.clone());
    let b = cluster.join(&a, 2);
    create(&b, "before").unwrap();
    gate.shut();
    b.propose(&Command::SetSys { key: "gate".into(), value: Some(vec![1]) }).unwrap();
    gate.await_blocked();
    let since = Instant::now();
    for n in 0..20 {
        create(&b, &format!("meanwhile {n}")).unwrap();
    }
    let took = since.elapsed();
    gate.open();
    assert!(took < Duration::from_secs(8), "{took:?}");
    await_convergence(&[&a, &b]);
    [a, b].iter().for_each(|zone| zone.close().unwrap());
}

#[test]
fn interrupted_joint_consensus_is_completed() {
    let cluster = Cluster::new();
    let a = cluster.found(1);
    let b = cluster.join(&a, 2);
    let c = cluster.start(3);
    let leader = cluster.groups.lock()[&1].clone();
    cluster.runtime.block_on(leader.begin_joint_add(MemberId(3), member(3))).unwrap();
    assert_eq!(a.group().status().membership.voters.len(), 2);
    while !cluster.runtime.block_on(a.group().add(MemberId(3), member(3))).unwrap() {}
    assert_eq!(a.group().status().membership.voters, [std::collections::BTreeSet::from([1, 2, 3].map(MemberId))]);
    // So the group survives the loss of one of the original voters.
    cluster.net.cut_of(MemberId(2)).store(true, Ordering::SeqCst);
    create(&c, "without b").unwrap();
    cluster.net.cut_of(MemberId(2)).store(false, Ordering::SeqCst);
    await_convergence(&[&a, &b, &c]);
    [a, b, c].iter().for_each(|zone| zone.close().unwrap());
}

#[test]
fn many_threads_share_entries() {
    let cluster = Cluster::new();
    let a = cluster.found(1);
    let b = cluster.join(&a, 2);
    let before = a.group().status().last.unwrap();
    std::thread::scope(|scope| {
        for thread in 0..16 {
            let zone = if thread % 2 == 0 { &a } else { &b };
            scope.spawn(move || {
                for n in 0..100 {
                    create(zone, &format!("{thread} {n}")).unwrap();
                }
            });
        }
    });
    let entries = a.group().status().last.unwrap() - before;
    println!("1,600 creates in {entries} entries");
    assert!(entries < 1600);
    await_convergence(&[&a, &b]);
    assert_eq!(a.usage().unwrap().inodes, 1601);
    [a, b].iter().for_each(|zone| zone.close().unwrap());
}

#[test]
fn a_change_of_attributes_shares_an_entry_with_the_writes_before_it() {
    let cluster = Cluster::new();
    let a = cluster.found(1);
    let b = cluster.join(&a, 2);
    for zone in [&a, &b] {
        let ino = create(zone, &format!("at {:?}", zone.replica().me())).unwrap();
        let piece = BlobSlice { len: 10, blob: BlobId(9), blob_offset: 100, crc: 1 };
        let now = zone.now();
        let write = FileWrite {
            ino,
            handle: 1,
            offset: 0,
            pieces: [piece].into_iter().collect(),
            store: StoreId(0),
            kill_privileges: false,
            now,
            pin: Box::new(()),
        };
        let before = a.group().status().last.unwrap();
        zone.write_behind().unwrap().write(write).unwrap();
        let mtime = Timestamp { sec: 77, nsec: 7 };
        let change = AttrChange { mtime: Some(mtime), ..AttrChange::default() };
        let outcome = zone.propose(&Command::SetAttr { ino, change, now }).unwrap();
        let inode = outcome.inode.unwrap().1;
        assert_eq!((inode.size, inode.mtime), (10, mtime), "the writes come first");
        assert_eq!(zone.inode(ino).unwrap().unwrap().mtime, mtime);
        assert_eq!(a.group().status().last.unwrap(), before + 1);
    }
    await_convergence(&[&a, &b]);
    [a, b].iter().for_each(|zone| zone.close().unwrap());
}

#[test]
fn changes_wait_while_a_zone_is_paused_and_none_is_lost() {
    let cluster = Cluster::new();
    let (a, b) = {
        let a = Arc::new(cluster.found(1));
        let b = Arc::new(cluster.join(&a, 2));
        (a, b)
    };
    let dir = create_in(&a, Ino::ROOT, "dir", NewKind::Directory).unwrap();
    let sub = create_in(&b, dir, "sub", NewKind::Directory).unwrap();
    let pause = Pause::begin(&a, [1; 16]).unwrap();
    assert_eq!(Pause::begin(&b, [2; 16]).map(drop), Err(Error::Busy));
    let before = a.usage().unwrap().inodes;
    let other = b.clone();
    let waiting: Vec<_> = [(Ino::ROOT, "one"), (dir, "two"), (sub, "three")]
        .into_iter()
        .map(|(parent, name)| {
            let zone = other.clone();
            std::thread::spawn(move || create_in(&zone, parent, name, NewKind::Regular))
        })
        .collect();
    // Settings can change during the pause, and maintenance commands are told to retry.
    b.propose(&Command::SetSys { key: "k".into(), value: Some(vec![1]) }).unwrap();
    let upkeep = b.propose(&Command::SealBlob { blob: nexus_kernel::BlobId(1), len: 1 });
    assert!(matches!(upkeep, Err(Error::Unavailable(_))));
    std::thread::sleep(Duration::from_millis(300));
    assert!(waiting.iter().all(|waiting| !waiting.is_finished()));
    assert_eq!(a.usage().unwrap().inodes, before);
    let target = nexus_kernel::model::MountTarget { zone: [9; 16], name: "inner".into(), addresses: Vec::new() };
    let target = nexus_kernel::model::encode(&target).unwrap().to_vec();
    let (parent, name, now) = (Ino::ROOT, SmallBytes::from(b"dir"), a.now());
    pause.end_with(|mark| Command::MountFilled { parent, name, mark, target, now }).unwrap();
    let replies: Vec<_> = waiting.into_iter().map(|waiting| waiting.join().unwrap().map(drop)).collect();
    assert_eq!(
        replies,
        [Ok(()), Err(Error::Stale), Err(Error::Stale)],
        "paths into the shared directory must be looked up again"
    );
    a.try_read_barrier(ReadSet::Anything).unwrap();
    assert!(has(&a, "one"));
    // Dropping a pause ends it and invalidates its marker.
    let pause = Pause::begin(&b, [3; 16]).unwrap();
    drop(pause);
    create(&a, "after").unwrap();
    let late = Command::Pause { expect: Some([[3; 16].as_slice(), &[0; 8]].concat()), mark: None };
    assert_eq!(b.propose(&late), Err(Error::Conflict));
    await_convergence(&[&a, &b]);
    [a, b].iter().for_each(|zone| zone.close().unwrap());
}

#[test]
fn import_replaces_cached_inodes() {
    let cluster = Cluster::new();
    let a = cluster.found(1);
    let mut root = a.inode(Ino::ROOT).unwrap().unwrap();
    root.nlink += 5;
    root.size += 5;
    let key = nexus_kernel::machine::FILLING_KEY.to_owned();
    a.propose(&Command::SetSys { key, value: Some(vec![1]) }).unwrap();
    let value = nexus_kernel::model::encode(&root).unwrap().to_vec();
    let pair = |key: Vec<u8>| (nexus_kernel::Table::Inode as u8, key, value.clone());
    let wrong = Command::Import { pairs: vec![pair(vec![1])], done: false };
    assert_eq!(a.propose(&wrong), Err(Error::Invalid));
    let pairs = vec![pair(Ino::ROOT.0.to_be_bytes().to_vec())];
    a.propose(&Command::Import { pairs, done: true }).unwrap();
    assert_eq!(a.inode(Ino::ROOT), Ok(Some(root)));
    create_in(&a, Ino::ROOT, "dir", NewKind::Directory).unwrap();
    let after = a.inode(Ino::ROOT).unwrap().unwrap();
    assert_eq!((after.nlink, after.size), (root.nlink + 1, root.size + 1));
    a.close().unwrap();
}

#[test]
fn partly_applied_entry_is_never_flushed() {
    let metastore: Arc<dyn Metastore> = Arc::new(MemoryMetastore::new());
    let config = ReplicaConfig { memtable_bytes: 200_000, cache_bytes: 1 << 20 };
    let replica = Replica::open(MemberId(1), 1, metastore, Arc::new(InMemory), Arc::new(NoopListener), config).unwrap();
    let apply = |index: u64, commands: &[Bytes]| {
        let commands = (10 * index..).zip(commands.iter().cloned()).collect();
        let batch = Batch { member: MemberId(1), session: 1, floor: 0, commands };
        let payload = Payload::Proposals(batch.encode().unwrap());
        replica.apply(&Entry { position: Position { term: 1, index }, payload })
    };
    let now = Timestamp { sec: 1, nsec: 0 };
    let format = Command::Format { id: [5; 16], hash_seed: 9, mode: 0o755, uid: 0, gid: 0, now };
    apply(0, &[format.encode().unwrap().into()]).unwrap();
    replica.checkpoint().unwrap();
    let set = |key: &str| Bytes::from(Command::SetSys { key: key.into(), value: Some(vec![1]) }.encode().unwrap());
    apply(1, &[set("whole")]).unwrap();
    // A command from a newer build. After an upgrade and restart, the whole entry is applied.
    assert!(apply(2, &[set("half"), Bytes::from_static(&[0xff])]).is_err());
    let (mark, state) = replica.snapshot(true).unwrap();
    assert!(mark.applied < Some(Position { term: 1, index: 2 }));
    assert_eq!(state.get(nexus_kernel::Table::Sys, &nexus_kernel::model::keys::sys("half")), Ok(None));
}
