//! Replaces this node's state, which has diverged, with another member's.
//!
//! The logs of all members are the same, so Raft sees nothing to repair. Instead, this node fetches the other member's
//! checkpoint into a staged metastore, applies its own log to it from there on, and swaps the two at equal positions.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{TryStreamExt, stream};
use nexus_kernel::ports::metastore::MetaSnapshot;
use nexus_kernel::{Error, Metastore, Result};

use super::census::other_data_members;
use crate::cluster::node::JoinedZone;
use crate::cluster::node::handlers::refused;
use crate::cluster::node::stored::NoReplacement;
use crate::cluster::raft::{MemberId, NoopListener, Outgoing, Replica, ReplicaConfig};
use crate::cluster::rpc::{BoxStream, RpcError};

/// Timeout of each message, and of the wait for entries that the other member has applied already.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The memory that the staged state may use.
const STAGED: ReplicaConfig = ReplicaConfig { memtable_bytes: 1 << 20, cache_bytes: 1 << 20 };

/// Another member's state, staged on this node.
pub struct OtherState<'a> {
    joined: &'a JoinedZone,
    metastore: Arc<dyn Metastore>,
    replica: Replica,
}

impl OtherState<'_> {
    /// Fetches the state of `source`. Must not be called from an async task.
    pub fn fetch(joined: &JoinedZone, source: MemberId) -> Result<OtherState<'_>> {
        let about = other_data_members(joined).remove(&source).ok_or(Error::NotFound)?;
        let failed = |error| Error::Unavailable(format!("cannot fetch the state of member {}: {error}", about.name));
        let client = joined.links().client(source, &about)?;
        let mut incoming = joined.zone().replica().stage()?;
        let mut pieces = joined.block_on(client.fetch_state(TIMEOUT)).map_err(failed)?;
        while let Some(piece) = joined.block_on(pieces.try_next()).map_err(failed)? {
            incoming.take(&piece)?;
        }
        let metastore = incoming.finish()?;
        let replica = Replica::open(
            joined.member(),
            0,
            metastore.clone(),
            Arc::new(NoReplacement),
            Arc::new(NoopListener),
            STAGED,
        )?;
        if !joined.zone().replica().wait_applied(replica.applied().saturating_sub(1), TIMEOUT) {
            return Err(Error::Unavailable("this node is behind the other member: try again".into()));
        }
        Ok(OtherState { joined, metastore, replica })
    }

    /// Returns the staged state, after it has caught up with this node's own.
    pub fn current(&self) -> Result<Arc<dyn MetaSnapshot>> {
        self.catch_up(self.joined.zone().replica().applied())?;
        self.metastore.snapshot()
    }

    /// Makes the staged state this node's own.
    pub fn install(self) -> Result<()> {
        let own = self.joined.zone().replica();
        // The zone stands still for the second call, so the first does most of the work.
        self.catch_up(own.applied())?;
        own.replace(&self.metastore, |applied| self.catch_up(applied))?;
        self.joined.integrity.announce_inventory();
        Ok(())
    }

    /// Applies this node's log up to `applied` entries, and checkpoints.
    fn catch_up(&self, applied: u64) -> Result<()> {
        for entry in self.joined.log().entries(self.replica.applied()..applied) {
            if entry.position.index != self.replica.applied() {
                break;
            }
            self.replica.apply(&entry)?;
        }
        if self.replica.applied() != applied {
            return Err(Error::Unavailable("the zone has changed too much meanwhile: try again".into()));
        }
        self.replica.checkpoint()
    }
}

/// Streams this node's newest state to another member.
pub(crate) fn send_state(
    joined: &JoinedZone,
) -> std::result::Result<BoxStream<std::result::Result<Bytes, RpcError>>, RpcError> {
    let snapshot = tokio::task::block_in_place(|| joined.zone().replica().snapshot(true));
    let (_, state) = snapshot.map_err(|error| refused(&error))?;
    Ok(Box::pin(stream::try_unfold(Outgoing::new(state), |mut outgoing| async move {
        let piece = tokio::task::block_in_place(|| outgoing.piece()).map_err(|error| refused(&error))?;
        Ok(piece.map(|piece| (piece, outgoing)))
    })))
}
