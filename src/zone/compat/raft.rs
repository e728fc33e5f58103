//! The earlier path of [`crate::cluster::raft`], with the earlier names of its items.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_kernel::ports::lock_sessions::LockSessions;
use nexus_kernel::{ReadSet, Result};

pub use crate::cluster::raft::*;
pub use crate::cluster::raft::{
    AppliedState as Mark, DiskFullGate as Room, FastFailover as Succession, NoopListener as Deaf,
    QuiesceOffer as RestOffer, Quiescence as Rest, QuiescenceConfig as RestConfig, QuorumTimeout as Patience,
    UnappliedEntries as Tail,
};

/// Defines each `old` method as a deprecated wrapper around `new`.
macro_rules! renamed_methods {
    ($(#[$deprecated:meta] $type:ident :: $old:ident => $new:ident ($($arg:ident: $arg_type:ty),*) $(-> $result:ty)?;)*) => {$(
        impl $type {
            #[$deprecated]
            #[doc(hidden)]
            pub fn $old(&self $(, $arg: $arg_type)*) $(-> $result)? {
                self.$new($($arg),*)
            }
        }
    )*};
}

renamed_methods! {
    #[deprecated(note = "use `is_stalled`")]
    DiskFullGate::is_short => is_stalled() -> bool;
    #[deprecated(note = "use `release_wal`")]
    GroupLog::relieve => release_wal() -> Result<()>;
    #[deprecated(note = "use `data_voters`")]
    Membership::keepers => data_voters() -> impl Iterator<Item = MemberId>;
    #[deprecated(note = "use `other_data_voter`")]
    Membership::another_keeper => other_data_voter(me: MemberId) -> Option<MemberId>;
    #[deprecated(note = "use `is_quiescent`")]
    Quiescence::is_resting => is_quiescent() -> bool;
    #[deprecated(note = "use `note_activity`")]
    Quiescence::stir => note_activity(now: Instant);
    #[deprecated(note = "use `note_leader_contact`")]
    Quiescence::hear => note_leader_contact(now: Instant);
    #[deprecated(note = "use `note_heartbeat`")]
    Quiescence::heard => note_heartbeat(from: ProcessId, term: u64, now: Instant) -> bool;
    #[deprecated(note = "use `heartbeat_targets`")]
    Quiescence::vouches => heartbeat_targets() -> Option<(Vote, Vec<(MemberId, ProcessId)>)>;
    #[deprecated(note = "use `failover`")]
    RaftZone::succession => failover() -> &FastFailover;
    #[deprecated(note = "use `set_lock_sessions`")]
    RaftZone::hold_locks_by => set_lock_sessions(sessions: Arc<dyn LockSessions>);
    #[deprecated(note = "use `applied_state`")]
    Replica::mark => applied_state() -> AppliedState;
    #[deprecated(note = "use `flushed_state`")]
    Replica::drained => flushed_state() -> AppliedState;
    #[deprecated(note = "use `is_flushed`")]
    Replica::is_drained => is_flushed() -> bool;
    #[deprecated(note = "use `wants_flush`")]
    Replica::wants_drain => wants_flush() -> bool;
    #[deprecated(note = "use `flush`")]
    Replica::drain => flush() -> Result<()>;
    #[deprecated(note = "use `has_memtable_space`")]
    Replica::has_room => has_memtable_space() -> bool;
    #[deprecated(note = "use `change_counts`")]
    Replica::made => change_counts() -> BTreeMap<MemberId, u64>;
    #[deprecated(note = "use `record_changes`")]
    Replica::records => record_changes() -> u64;
    #[deprecated(note = "use `command_version`")]
    Replica::commands => command_version() -> u8;
    #[deprecated(note = "use `dedup`")]
    Session::turn => dedup(seq: u64) -> DedupResult;
    #[deprecated(note = "use `set_end`")]
    UnappliedEntries::ends => set_end(end: u64);
    #[deprecated(note = "use `is_disjoint_from`")]
    UnappliedEntries::spares => is_disjoint_from(applied: u64, end: u64, interest: ReadSet<'_>) -> bool;
}

impl DiskFullGate {
    #[deprecated(note = "use `retry`")]
    #[doc(hidden)]
    pub fn find<T>(&self, work: impl FnMut() -> Result<T>) -> Result<T> {
        self.retry(work)
    }

    #[deprecated(note = "use `retry_async`")]
    #[doc(hidden)]
    pub async fn find_in_task<T>(&self, work: impl FnMut() -> Result<T>) -> Result<T> {
        self.retry_async(work).await
    }
}

impl FastFailover {
    #[deprecated(note = "use `hand_over`")]
    #[doc(hidden)]
    pub async fn hand_on(&self, at_most: Duration) -> bool {
        self.hand_over(at_most).await
    }
}
