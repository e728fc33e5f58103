//! Adapts a [`Link`] to openraft's network traits.
//!
//! openraft waits for every call to end, and leaves timeouts to this module.

use std::future::Future;
use std::sync::{Arc, OnceLock};

use futures_util::{Stream, StreamExt, future};
use nexus_kernel::Error;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;
use openraft::{OptionalSend, RPCTypes, RaftNetworkFactory, RaftNetworkV2};

use super::machine::SnapshotBody;
use super::replication_stream;
use super::types::{RaftVote, TypeConfig, entry, log_id, position, raft_vote, vote};
use crate::cluster::raft::inline;
use crate::cluster::raft::log::entry::{Member, MemberId, Vote};
use crate::cluster::raft::messages::{self, Append, AppendReply, Link, Links};
use crate::cluster::raft::read::lease_grantor::{ReadLeaseGrantor, steady_now};

/// Creates openraft's network client for each member.
pub(crate) struct Network {
    /// The source of links.
    pub links: Arc<dyn Links>,
    /// This member.
    pub me: MemberId,
    /// The read leases, which delay acknowledgements until all holders have an entry.
    pub leases: Arc<ReadLeaseGrantor>,
    /// Whether this member is a witness, which has no state to send.
    pub is_witness: bool,
}

/// openraft's network client for one member.
pub(crate) struct LinkNetwork {
    link: Arc<dyn Link>,
    me: MemberId,
    is_witness: bool,
    target: MemberId,
    is_target_witness: bool,
    /// Whether this client sends heartbeats, each on a stream of its own.
    is_for_heartbeats: bool,
    leases: Arc<ReadLeaseGrantor>,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = LinkNetwork;

    async fn new_client(&mut self, target: u64, node: &Member) -> LinkNetwork {
        let target = MemberId(target);
        LinkNetwork {
            link: self.links.link(target, node),
            me: self.me,
            is_witness: self.is_witness,
            target,
            is_target_witness: node.witness,
            is_for_heartbeats: false,
            leases: self.leases.clone(),
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Member) -> LinkNetwork {
        LinkNetwork { is_for_heartbeats: true, ..self.new_client(target, node).await }
    }
}

fn failed(error: &Error) -> RPCError<TypeConfig> {
    match error {
        // The connection worked before, so retry at once.
        Error::Io(_) => RPCError::Network(NetworkError::new(error)),
        _ => RPCError::Unreachable(Unreachable::new(error)),
    }
}

impl LinkNetwork {
    fn timeout(&self, action: RPCTypes, option: &RPCOption) -> Timeout<TypeConfig> {
        Timeout { action, id: self.me.0, target: self.target.0, timeout: option.hard_ttl() }
    }

    async fn within<T>(
        &self,
        action: RPCTypes,
        option: &RPCOption,
        work: impl Future<Output = nexus_kernel::Result<T>>,
    ) -> Result<T, RPCError<TypeConfig>> {
        match tokio::time::timeout(option.hard_ttl(), work).await {
            Ok(done) => done.map_err(|error| failed(&error)),
            Err(_) => Err(RPCError::Timeout(self.timeout(action, option))),
        }
    }

    async fn ask_vote(
        &self,
        rpc: VoteRequest<TypeConfig>,
        option: &RPCOption,
        pre: bool,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let request = messages::VoteRequest {
            vote: vote(&rpc.vote),
            last: rpc.last_log_id.as_ref().map(position),
            pre,
            transfer: rpc.leadership_transfer_from.is_some(),
        };
        let reply = self.within(RPCTypes::Vote, option, self.link.vote(request)).await?;
        Ok(VoteResponse::new(raft_vote(reply.vote), reply.last.map(log_id), reply.granted))
    }
}

fn append(rpc: &AppendEntriesRequest<TypeConfig>, is_for_witness: bool) -> Append {
    let mut entries: Vec<_> = rpc.entries.iter().map(entry).collect();
    // Entries from before a witness joined may have content, and any member may be the leader that sends them.
    if is_for_witness {
        entries.iter_mut().for_each(inline::purge);
    }
    Append {
        vote: vote(&rpc.vote),
        previous: rpc.prev_log_id.as_ref().map(position),
        committed: rpc.leader_commit.as_ref().map(position),
        entries,
    }
}

/// Withholds an acknowledgement from openraft until all read lease holders have the acknowledged entries.
async fn hold_ack(leases: &ReadLeaseGrantor, by: Vote, member: MemberId, reply: &AppendReply) {
    if let AppendReply::Matched(Some(at)) = reply {
        leases.acked(by, member, at.index);
        // openraft reads the streams of an earlier term to their end. Their entries may have been replaced since.
        if leases.is_latest_leadership(by) {
            leases.wait_for_holders(at.index).await;
        }
    }
}

fn append_result(reply: AppendReply) -> AppendResult<TypeConfig> {
    match reply {
        AppendReply::Matched(at) => Ok(at.map(log_id)),
        AppendReply::Conflict(at) => Err(AppendError::Conflict { log_id: log_id(at), hint: None }),
        AppendReply::HigherVote(vote) => Err(AppendError::HigherVote(raft_vote(vote))),
    }
}

impl RaftNetworkV2<TypeConfig> for LinkNetwork {
    type SnapshotData = SnapshotBody;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let one = append(&rpc, self.is_target_witness);
        let link = self.link.clone();
        let reply = self
            .within(RPCTypes::AppendEntries, &option, async move {
                let mut replies = link.replicate(futures_util::stream::iter([one]).boxed()).await?;
                replies.next().await.unwrap_or_else(|| Err(Error::Io("the member closed the connection".into())))
            })
            .await?;
        hold_ack(&self.leases, vote(&rpc.vote), self.target, &reply).await;
        Ok(append_result(reply))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<BoxStream<'s, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>, RPCError<TypeConfig>>,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        // All requests of a stream carry the same vote.
        let by: Arc<OnceLock<Vote>> = Arc::default();
        let noted = by.clone();
        // Only the first request is timed, since later replies queue behind withheld ones. Each heartbeat is a first.
        let mut opened = Some(steady_now());
        let is_for_witness = self.is_target_witness;
        let appends = input.map(move |rpc| {
            noted.get_or_init(|| vote(&rpc.vote));
            append(&rpc, is_for_witness)
        });
        let appends = appends.boxed();
        let (link, limit) = (self.link.clone(), option.hard_ttl());
        let timed_out = self.timeout(RPCTypes::AppendEntries, &option);
        let (leases, target) = (self.leases.clone(), self.target);
        let given = leases.clone();
        let reads = Box::new(move || given.holds(target));
        let replies =
            replication_stream::replies(link, appends, reads, limit, replication_stream::IDLE).then(move |reply| {
                if let (Some(sent), Ok(_)) = (opened.take(), &reply) {
                    leases.distant.lock().note_reply(target, sent, steady_now());
                }
                let (leases, by) = (leases.clone(), by.get().copied());
                async move {
                    if let (Ok(reply), Some(by)) = (&reply, by) {
                        hold_ack(&leases, by, target, reply).await;
                    }
                    reply
                }
            });
        let replies = replies.map(move |reply| match reply {
            Ok(reply) => Ok(append_result(reply)),
            Err(replication_stream::StreamError::TimedOut) => Err(RPCError::Timeout(timed_out.clone())),
            Err(replication_stream::StreamError::Failed(error)) => Err(failed(&error)),
        });
        let mut replies: BoxStream<'s, _> = replies.boxed();
        if !self.is_for_heartbeats {
            return Box::pin(future::ready(Ok(replies)));
        }
        // openraft sends the next heartbeat only when this stream ends, so one lost reply would silence the leader.
        let timed_out = self.timeout(RPCTypes::AppendEntries, &option);
        Box::pin(async move {
            let reply = tokio::time::timeout(limit, replies.next()).await.map_err(|_| RPCError::Timeout(timed_out))?;
            Ok(futures_util::stream::iter(reply).boxed() as BoxStream<'s, _>)
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask_vote(rpc, &option, false).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask_vote(rpc, &option, true).await
    }

    async fn full_snapshot(
        &mut self,
        sender: RaftVote,
        snapshot: SnapshotOf<TypeConfig, SnapshotBody>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let SnapshotBody::Out(mark, state) = snapshot.snapshot else {
            let error = Error::Invalid;
            return Err(StreamingError::Unreachable(Unreachable::new(&error)));
        };
        if self.is_witness {
            let error = "this witness has purged entries that the member lacks; a member with the files must lead";
            return Err(StreamingError::Unreachable(Unreachable::from_string(error)));
        }
        // No overall timeout, since a large state takes long. The link fails a transfer that stalls.
        let sent = self.link.snapshot(vote(&sender), mark, state);
        match future::select(sent, Box::pin(cancel)).await {
            future::Either::Left((Ok(vote), _)) => Ok(SnapshotResponse::new(raft_vote(vote))),
            future::Either::Left((Err(error), _)) => Err(StreamingError::Unreachable(Unreachable::new(&error))),
            future::Either::Right((closed, _)) => Err(StreamingError::Closed(closed)),
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let request = messages::TransferLeader {
            from: vote(req.from_leader()),
            to: MemberId(*req.to_node_id()),
            last: req.last_log_id().map(position),
        };
        let taken = self.within(RPCTypes::TransferLeader, &option, self.link.transfer_leader(request)).await?;
        if taken { Ok(Ok(())) } else { Err(RPCError::Unreachable(Unreachable::from_string("it cannot take over now"))) }
    }
}
