//! Adapts a [`Replica`] to openraft's state machine traits.

use std::io;
use std::sync::Arc;

use futures_util::{Stream, StreamExt};
use nexus_kernel::Metastore;
use nexus_kernel::ports::metastore::MetaSnapshot;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::{SnapshotMetaOf, SnapshotOf};
use openraft::{OptionalSend, RaftSnapshotBuilder, Snapshot, SnapshotMeta};
use tokio::runtime::{Handle, RuntimeFlavor};

use super::types::{RaftLogId, StoredMembershipOf, TypeConfig, entry, io_error, log_id, position, stored_membership};
use crate::cluster::raft::inline;
use crate::cluster::raft::log::entry::Payload;
use crate::cluster::raft::proposal::batch::Batch;
use crate::cluster::raft::state::replica::{AppliedState, Replica};
use crate::cluster::raft::state::snapshot::{Incoming, Outgoing};

/// Entries up to this size are applied without `block_in_place`.
const QUICK: usize = 32 << 10;

/// The data of a Raft snapshot.
pub(crate) enum SnapshotBody {
    /// A local state, to be sent.
    Out(AppliedState, Arc<dyn MetaSnapshot>),
    /// A fully received state.
    In(Arc<dyn Metastore>),
}

/// A replica, as openraft's state machine.
#[derive(Clone)]
pub(crate) struct Machine(pub Arc<Replica>);

impl Machine {
    fn snapshot(&self, newest: bool) -> Result<SnapshotOf<TypeConfig, SnapshotBody>, io::Error> {
        let taken = in_place(|| self.0.room.retry(|| self.0.snapshot(newest)));
        let (mark, state) = taken.map_err(|error| io_error(&error))?;
        Ok(Snapshot { meta: snapshot_meta(&mark)?, snapshot: SnapshotBody::Out(mark, state) })
    }
}

/// The metadata that openraft needs about a Raft snapshot.
pub(super) fn snapshot_meta(mark: &AppliedState) -> Result<SnapshotMetaOf<TypeConfig>, io::Error> {
    let last_membership = stored_membership(mark.membership_at, &mark.membership).map_err(|error| io_error(&error))?;
    Ok(SnapshotMeta { last_log_id: mark.applied.map(log_id), last_membership })
}

/// Runs blocking work, first handing this thread's tasks to other threads if the runtime has any.
pub(super) fn in_place<T>(work: impl FnOnce() -> T) -> T {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::MultiThread => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// Copies a local state into a staged metastore.
fn copy(state: Arc<dyn MetaSnapshot>, mut into: Incoming) -> nexus_kernel::Result<Arc<dyn Metastore>> {
    let mut from = Outgoing::new(state);
    while let Some(piece) = from.piece()? {
        into.take(&piece)?;
    }
    into.finish()
}

impl RaftSnapshotBuilder<TypeConfig> for Machine {
    type SnapshotData = SnapshotBody;

    async fn build_snapshot(&mut self) -> Result<SnapshotOf<TypeConfig, SnapshotBody>, io::Error> {
        self.snapshot(true)
    }
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotData = SnapshotBody;
    type SnapshotBuilder = Machine;

    async fn applied_state(&mut self) -> Result<(Option<RaftLogId>, StoredMembershipOf), io::Error> {
        let mark = self.0.applied_state();
        let members = stored_membership(mark.membership_at, &mark.membership).map_err(|error| io_error(&error))?;
        Ok((mark.applied.map(log_id), members))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some(next) = entries.next().await {
            let (theirs, responder) = next?;
            let entry = entry(&theirs);
            // Handing this thread's tasks to another thread costs more than applying most entries.
            let may_write = |batch: &[u8]| inline::is_in(batch) && Batch::proposer(batch) != Some(self.0.me());
            let is_slow = |batch: &[u8]| batch.len() > QUICK || may_write(batch) || Batch::may_run_staged(batch);
            let is_quick = !matches!(&entry.payload, Payload::Proposals(batch) if is_slow(batch));
            let applied = match is_quick && self.0.has_memtable_space() {
                true => self.0.apply(&entry),
                false => in_place(|| self.0.apply(&entry)),
            };
            applied.map_err(|error| io_error(&error))?;
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Machine {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<TypeConfig>,
        snapshot: SnapshotBody,
    ) -> Result<(), io::Error> {
        let expect = meta.last_log_id.as_ref().map(position);
        let installed = in_place(|| {
            let staged = match snapshot {
                SnapshotBody::In(staged) => staged,
                SnapshotBody::Out(_, state) => copy(state, self.0.stage()?)?,
            };
            // openraft stops a group if the installation fails, so wait while the disk is full.
            self.0.room.retry(|| self.0.install(&staged, expect))
        });
        installed.map_err(|error| io_error(&error))
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<SnapshotOf<TypeConfig, SnapshotBody>>, io::Error> {
        let snapshot = self.snapshot(false)?;
        Ok(snapshot.meta.last_log_id.is_some().then_some(snapshot))
    }
}
