//! Submits proposals to openraft on the leader, in rounds formed by the [`LeaderBatcher`].

use bytes::Bytes;
use futures_util::StreamExt;
use openraft::errors::{ClientWriteError, ForwardReason};
use openraft::raft::WriteResult;
use tokio::sync::oneshot;

use super::errors::write_reason;
use super::group::{Inner, confirm};
use super::types::{Proposals, TypeConfig, position};
use crate::cluster::raft::log::entry::{MemberId, Position};
use crate::cluster::raft::messages::Refusal;
use crate::cluster::raft::proposal::batch::Batch;
use crate::cluster::raft::proposal::leader_batcher::LeaderBatcher;

/// A batch and the sender for its result. The sender is dropped if the group has stopped.
type Write = (Proposals, oneshot::Sender<WriteResult<TypeConfig>>);

/// Accepts the proposals of all members while this one is the leader.
pub struct Writes {
    raft: Inner,
    batcher: LeaderBatcher<Write>,
}

impl Writes {
    /// Starts the batcher. Must be called within a runtime.
    pub fn start(raft: Inner) -> Writes {
        Writes { raft: raft.clone(), batcher: LeaderBatcher::start(move |round| commit(raft.clone(), round)) }
    }

    /// Proposes a batch, and returns its position once it is committed and applied on this member.
    pub async fn propose(&self, batch: Bytes) -> Result<Position, Refusal> {
        let member = Batch::proposer(&batch).unwrap_or_default();
        let mut may_confirm = true;
        loop {
            let (sender, receiver) = oneshot::channel();
            self.batcher.add(member, (Proposals(batch.clone()), sender)).await;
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
    let (batches, waiting): (Vec<_>, Vec<_>) = round.into_iter().unzip();
    let Ok(mut replies) = raft.client_write_many(batches).await else { return };
    for sender in waiting {
        let Some(Ok(answer)) = replies.next().await else { return };
        // The proposer may have given up.
        let _ = sender.send(answer);
    }
}
