//! Caches which peer certificates are authorised.
//!
//! Every message from a peer needs this check. The cache is cleared whenever the zone's `sys` records change.

use nexus_kernel::Result;
use parking_lot::Mutex;

use crate::cluster::raft::Replica;
use crate::cluster::rpc::Caller;

/// Maximum number of cached callers.
const CAPACITY: usize = 64;

#[derive(Default)]
struct Known {
    /// The replica's count of `sys` record changes for which `members` is valid.
    records: u64,
    members: Vec<Caller>,
}

/// Callers that were verified to be members.
#[derive(Default)]
pub(crate) struct PeerAuthCache(Mutex<Known>);

impl PeerAuthCache {
    /// Returns whether `caller` is a member. On a cache miss, `lookup` checks the replica's state.
    pub(crate) fn admits(&self, replica: &Replica, caller: &Caller, lookup: impl FnOnce() -> Result<bool>) -> bool {
        // The count is incremented after each change, so a lookup made after this read is at least as new.
        let records = replica.record_changes();
        {
            let mut known = self.0.lock();
            if known.records != records {
                *known = Known { records, members: Vec::new() };
            }
            if known.members.contains(caller) {
                return true;
            }
        }
        let admitted = lookup().unwrap_or(false);
        let mut known = self.0.lock();
        if admitted && known.records == records && known.members.len() < CAPACITY {
            known.members.push(*caller);
        }
        admitted
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use nexus_drivers::metastore::MemoryMetastore;
    use nexus_kernel::{Command, Metastore, Timestamp};

    use super::*;
    use crate::cluster::pki::{Fingerprint, ZoneId};
    use crate::cluster::raft::{Batch, Entry, MemberId, Metastores, NoopListener, Payload, Position, ReplicaConfig};

    struct InMemoryStaging;

    impl Metastores for InMemoryStaging {
        fn stage(&self) -> Result<Arc<dyn Metastore>> {
            Ok(Arc::new(MemoryMetastore::new()))
        }

        fn promote(&self, _: &Arc<dyn Metastore>) -> Result<()> {
            Ok(())
        }
    }

    fn apply(replica: &Replica, index: u64, command: &Command) {
        let commands = vec![(index, command.encode().unwrap().into())];
        let batch = Batch { member: MemberId(1), session: 1, floor: 0, commands };
        let payload = Payload::Proposals(batch.encode().unwrap());
        replica.apply(&Entry { position: Position { term: 1, index }, payload }).unwrap();
    }

    #[test]
    fn a_sys_record_change_invalidates_the_cache() {
        let config = ReplicaConfig { memtable_bytes: 1 << 20, cache_bytes: 1 << 16 };
        let (store, places) = (Arc::new(MemoryMetastore::new()), Arc::new(InMemoryStaging));
        let replica = Replica::open(MemberId(1), 1, store, places, Arc::new(NoopListener), config).unwrap();
        let now = Timestamp { sec: 1, nsec: 0 };
        apply(&replica, 0, &Command::Format { id: [1; 16], hash_seed: 1, mode: 0o755, uid: 0, gid: 0, now });
        let caller = Caller {
            zone: ZoneId([1; 16]),
            member: MemberId(2),
            certificate: Fingerprint([3; 32]),
            key: Fingerprint([4; 32]),
            proofs: Default::default(),
        };
        let auth_cache = PeerAuthCache::default();
        assert!(!auth_cache.admits(&replica, &caller, || Ok(false)));
        assert!(auth_cache.admits(&replica, &caller, || Ok(true)), "rejections are not cached");
        assert!(auth_cache.admits(&replica, &caller, || Ok(false)), "served from the cache");
        let other = Caller { key: Fingerprint([5; 32]), ..caller };
        assert!(!auth_cache.admits(&replica, &other, || Ok(false)), "an entry covers one certificate and key");
        apply(&replica, 1, &Command::ReserveInos { count: 1 });
        assert!(auth_cache.admits(&replica, &caller, || Ok(false)));
        apply(&replica, 2, &Command::SetSys { key: "member/2".into(), value: None });
        assert!(!auth_cache.admits(&replica, &caller, || Ok(false)), "the member may have been removed");
    }
}
