//! A simulated machine: a disk and a metastore that survive restarts, and the member process that runs on them.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fastrand::Rng;
use nexus_drivers::disk::SimDisk;
use nexus_drivers::metastore::MemoryMetastore;
use nexus_kernel::ports::content::NoContent;
use nexus_kernel::ports::metastore::MetaSnapshot;
use nexus_kernel::{Error, Metastore, Result, ZoneIndex};
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use super::net::{Net, SimInventories, SimLinks};
use crate::cluster::raft::read::lease::ReadLease;
use crate::cluster::raft::state::replica::read_applied_state;
use crate::cluster::raft::{
    Consensus, FastFailover, Flusher, Group, GroupConfig, GroupLog, Incoming, LogStore, MemberId, Metastores,
    NoopListener, Outgoing, Replica, ReplicaConfig,
};
use crate::cluster::replication::ReplicaStore;
use crate::cluster::replication::inline_replicas::InlineReplicas;
use crate::{Preallocate, Wal, WalConfig};

pub(super) const ZONE: ZoneIndex = ZoneIndex(1);

/// Stands in for the metastore's file: the next start finds whichever metastore was last promoted.
struct MetastoreFile(Mutex<Arc<dyn Metastore>>);

impl Metastores for MetastoreFile {
    fn stage(&self) -> Result<Arc<dyn Metastore>> {
        Ok(Arc::new(MemoryMetastore::new()))
    }

    fn promote(&self, staged: &Arc<dyn Metastore>) -> Result<()> {
        *self.0.lock() = staged.clone();
        Ok(())
    }
}

/// A copy that later commits do not change.
pub(super) fn copy(state: Arc<dyn MetaSnapshot>) -> Arc<dyn Metastore> {
    let mut into = Incoming::new(Arc::new(MemoryMetastore::new()));
    let mut from = Outgoing::new(state);
    while let Some(piece) = from.piece().unwrap() {
        into.take(&piece).unwrap();
    }
    into.finish().unwrap()
}

pub(super) fn open_wal(disk: &SimDisk) -> Arc<Flusher> {
    let settings =
        WalConfig { segment_bytes: 16 << 10, max_spares: 3, preallocate: Preallocate::Inline, ..WalConfig::default() };
    let log = Wal::open(Arc::new(disk.clone()), Path::new("/log"), Arc::new(NoContent), settings).unwrap();
    log.activate().unwrap();
    Flusher::manual(log)
}

pub(super) fn open_replicas(disk: &SimDisk) -> Arc<ReplicaStore> {
    Arc::new(ReplicaStore::open(Arc::new(disk.clone()), "/mirror".into(), &[ZONE]).unwrap())
}

/// A running member.
pub(crate) struct Running {
    pub group: Arc<dyn Consensus>,
    pub replica: Arc<Replica>,
    pub inline: Arc<InlineReplicas>,
    pub links: Arc<SimLinks>,
    pub alive: Arc<AtomicBool>,
    pub lease: ReadLease,
    pub failover: Arc<FastFailover>,
    flusher: Arc<Flusher>,
    flushing: JoinHandle<()>,
    place: Arc<MetastoreFile>,
}

/// A machine.
pub(crate) struct Host {
    pub id: MemberId,
    pub is_witness: bool,
    pub running: Option<Arc<Running>>,
    pub disk: SimDisk,
    store: Arc<dyn Metastore>,
    session: u64,
}

impl Host {
    /// Creates a machine with an empty disk.
    pub(super) fn new(id: MemberId, is_witness: bool) -> Host {
        let (disk, store) = (SimDisk::new(), Arc::new(MemoryMetastore::new()));
        Host { id, is_witness, running: None, disk, store, session: 0 }
    }

    /// Starts the member.
    pub(super) async fn start(&mut self, net: &Arc<Net>, seed: u64, config: &GroupConfig) {
        self.session += 1;
        let flusher = open_wal(&self.disk);
        let group_log = Arc::new(GroupLog::open(flusher.clone(), ZONE).unwrap());
        let place = Arc::new(MetastoreFile(Mutex::new(self.store.clone())));
        let settings = ReplicaConfig { memtable_bytes: 1 << 20, cache_bytes: 1 << 16 };
        let replica =
            Replica::open(self.id, self.session, self.store.clone(), place.clone(), Arc::new(NoopListener), settings)
                .unwrap();
        let replica = Arc::new(if self.is_witness { replica.of_witness() } else { replica });
        let replicas = open_replicas(&self.disk);
        let inline = Arc::new(InlineReplicas::new(self.id, ZONE, replicas.clone(), &group_log));
        let _ = inline.inventories.set(Box::new(SimInventories { net: Arc::downgrade(net), from: self.id }));
        let _ = replica.inline.set(inline.clone());
        net.stores.lock().insert(self.id, replicas);
        let alive = Arc::new(AtomicBool::new(true));
        let links = Arc::new(SimLinks { net: net.clone(), from: self.id, alive: alive.clone() });
        let group =
            Group::start(replica.clone(), LogStore::new(group_log, replica.room.clone()), links.clone(), config)
                .await
                .unwrap();
        let group: Arc<dyn Consensus> = Arc::new(group);
        net.joined(self.id, group.clone(), replica.clone());
        let flushing = {
            let (flusher, mut random) = (flusher.clone(), Rng::with_seed(seed));
            tokio::spawn(async move {
                loop {
                    tokio::time::sleep(Duration::from_millis(1 + random.u64(..4))).await;
                    flusher.step(None);
                }
            })
        };
        let lease = ReadLease::new(replica.clone(), group.tail().clone());
        let failover = Arc::new(FastFailover::new(self.id, group.clone(), links.clone()));
        let running = Running { group, replica, inline, links, alive, lease, failover, flusher, flushing, place };
        self.running = Some(Arc::new(running));
    }

    /// The number of entries that the metastore includes.
    pub(super) fn checkpointed_entries(&self) -> u64 {
        let store = self.running.as_ref().map_or_else(|| self.store.clone(), |running| running.place.0.lock().clone());
        read_applied_state(&*store.snapshot().unwrap()).unwrap().applied.map_or(0, |at| at.index + 1)
    }

    /// Kills the member, as by SIGKILL or, given a seed in `power`, by a power cut that loses unsynced data.
    pub(super) fn stop(&mut self, net: &Net, power: Option<u64>) {
        let Some(running) = self.running.take() else { return };
        running.alive.store(false, Ordering::SeqCst);
        net.left(self.id);
        self.disk = match power {
            Some(seed) => self.disk.power_cut(seed),
            None => self.disk.fork(),
        };
        self.store = copy(running.place.0.lock().snapshot().unwrap());
        running.flushing.abort();
        // The dead member's tasks must terminate. They can no longer affect anything.
        let gone = Error::Unavailable("killed".into());
        running.flusher.step(Some(&gone));
        running.replica.pending.fail_all(&gone);
        tokio::spawn(async move {
            let ended = tokio::time::timeout(Duration::from_secs(5), running.group.shut_down());
            let flushing = async {
                loop {
                    running.flusher.step(Some(&gone));
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            };
            tokio::select! { biased; _ = ended => (), () = flushing => () }
        });
    }
}
