//! Submits proposals to openraft on the leader, in rounds formed by the [`LeaderBatcher`].

use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardReason};
use openraft::raft::{WriteOption, WriteResult};
use tokio::sync::{OwnedRwLockReadGuard, RwLock, oneshot};

use super::errors::write_reason;
use super::group::{Inner, confirm};
use super::types::{Proposals, TypeConfig, membership, position};
use crate::cluster::raft::inline;
use crate::cluster::raft::log::entry::{MemberId, Position};
use crate::cluster::raft::messages::Refusal;
use crate::cluster::raft::proposal::batch::Batch;
use crate::cluster::raft::proposal::leader_batcher::LeaderBatcher;

/// A batch on its way to the log.
struct Write {
    batch: Bytes,
    /// Dropped if the group has stopped.
    sender: oneshot::Sender<WriteResult<TypeConfig>>,
    /// Held by a batch with content.
    _admission: Option<OwnedRwLockReadGuard<()>>,
}

/// Accepts the proposals of all members while this one is the leader.
pub(crate) struct Writes {
    raft: Inner,
    batcher: LeaderBatcher<Write>,
    admissions: Arc<RwLock<()>>,
}

impl Writes {
    /// Starts the batcher. Must be called within a runtime.
    pub(super) fn start(raft: Inner) -> Writes {
        Writes {
            raft: raft.clone(),
            batcher: LeaderBatcher::start(move |round| commit(raft.clone(), round)),
            admissions: Arc::default(),
        }
    }

    /// Waits for the batches with content that were admitted under an earlier membership. A new member that would not keep
    /// their content must get no vote before that.
    pub(super) async fn await_admitted(&self) {
        drop(self.admissions.write().await);
    }

    /// Refuses content unless all members keep it. The proposer may not know of a new member yet.
    async fn admit(&self, batch: &[u8]) -> Result<Option<OwnedRwLockReadGuard<()>>, Refusal> {
        if !inline::is_in(batch) {
            return Ok(None);
        }
        let admission = self.admissions.clone().read_owned().await;
        let members = membership(self.raft.metrics().borrow_watched().membership_config.membership());
        if !inline::is_allowed(&members) {
            return Err(Refusal::Unclear("the zone's members have changed".into()));
        }
        Ok(Some(admission))
    }

    /// Proposes a batch, and returns its position once it is committed and applied on this member.
    pub(super) async fn propose(&self, batch: Bytes) -> Result<Position, Refusal> {
        let member = Batch::proposer(&batch).unwrap_or_default();
        let mut may_confirm = true;
        loop {
            let (sender, receiver) = oneshot::channel();
            let write = Write { batch: batch.clone(), sender, _admission: self.admit(&batch).await? };
            self.batcher.add(member, write).await;
            match receiver
                .await
                .map_err(|_| Refusal::Unclear("the zone's Raft group has stopped on the leader".into()))?
            {
                Ok(done) => return Ok(position(&done.log_id)),
                Err(ClientWriteError::ForwardToLeader(to))
                    if may_confirm && to.reason == ForwardReason::LeaseExpired =>
                {
                    may_confirm = false;
                    confirm(&self.raft).await?;
                }
                Err(ClientWriteError::ForwardToLeader(to)) => {
                    return Err(Refusal::NotLeader(to.leader_id.map(MemberId)));
                }
                Err(error) => return Err(Refusal::Unclear(write_reason(&error))),
            }
        }
    }
}

async fn commit(raft: Inner, round: Vec<Write>) {
    let batches: Vec<Proposals> = round.iter().map(|write| Proposals(write.batch.clone())).collect();
    let Ok(mut replies) = raft.client_write_many(batches, WriteOption::default()).await else { return };
    for write in round {
        let Some(Ok(answer)) = replies.next().await else { return };
        // The proposer may have given up.
        let _ = write.sender.send(answer);
    }
}
