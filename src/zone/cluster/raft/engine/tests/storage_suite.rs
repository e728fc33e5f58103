//! Runs openraft's storage conformance suite on our log and state machine.

use std::path::Path;
use std::sync::Arc;

use nexus_drivers::disk::SimDisk;
use nexus_drivers::metastore::MemoryMetastore;
use nexus_kernel::ports::content::NoContent;
use nexus_kernel::{Metastore, Result, ZoneIndex};
use openraft::StorageError;
use openraft::storage::RaftLogStorage;
use openraft::testing::log::{StoreBuilder, Suite};

use crate::cluster::raft::engine::log_store::LogStore;
use crate::cluster::raft::engine::machine::Machine;
use crate::cluster::raft::engine::types::{TypeConfig, log_id};
use crate::cluster::raft::{
    DiskFullGate, Entry, Flusher, GroupLog, MemberId, Metastores, NoopListener, Payload, Position, Replica,
    ReplicaConfig,
};
use crate::{Wal, WalConfig};

struct InMemory;

impl Metastores for InMemory {
    fn stage(&self) -> Result<Arc<dyn Metastore>> {
        Ok(Arc::new(MemoryMetastore::new()))
    }

    fn promote(&self, _staged: &Arc<dyn Metastore>) -> Result<()> {
        Ok(())
    }
}

struct Builder;

impl StoreBuilder<TypeConfig, LogStore, Machine> for Builder {
    async fn build(&self) -> std::result::Result<((), LogStore, Machine), StorageError<TypeConfig>> {
        let disk = Arc::new(SimDisk::new());
        let log = Wal::open(disk, Path::new("/log"), Arc::new(NoContent), WalConfig::default()).unwrap();
        let log = GroupLog::open(Flusher::start(log).unwrap(), ZoneIndex(1)).unwrap();
        let config = ReplicaConfig { memtable_bytes: 1 << 20, cache_bytes: 1 << 20 };
        let metastore = Arc::new(MemoryMetastore::new());
        let replica =
            Replica::open(MemberId(1), 1, metastore, Arc::new(InMemory), Arc::new(NoopListener), config).unwrap();
        Ok(((), LogStore::new(Arc::new(log), replica.room.clone()), Machine(Arc::new(replica))))
    }
}

#[test]
fn passes_the_openraft_storage_suite() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async { tokio::spawn(Suite::test_all(Builder)).await }).unwrap().unwrap();
}

#[test]
fn truncation_survives_a_power_cut() {
    let open = |disk: &SimDisk| {
        let log = Wal::open(Arc::new(disk.clone()), Path::new("/log"), Arc::new(NoContent), WalConfig::default());
        Arc::new(GroupLog::open(Flusher::start(log.unwrap()).unwrap(), ZoneIndex(1)).unwrap())
    };
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    for seed in 0..8 {
        let disk = SimDisk::new();
        let log = open(&disk);
        let (sender, receiver) = std::sync::mpsc::channel();
        let at = |index| Position { term: 1, index };
        let entries = (0..9).map(|index| Entry { position: at(index), payload: Payload::Blank }).collect();
        log.append(entries, Box::new(move |done| drop(sender.send(done)))).unwrap();
        receiver.recv().unwrap().unwrap();
        let mut store = LogStore::new(log, Arc::<DiskFullGate>::default());
        runtime.block_on(store.truncate_after(Some(log_id(at(4))))).unwrap();
        assert_eq!(open(&disk.power_cut(seed)).state().last, Some(at(4)), "seed {seed}");
    }
}
