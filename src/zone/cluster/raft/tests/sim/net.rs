//! The simulated network: delays, message loss, and one-way or two-way partitions. It also checks that no member votes
//! twice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt};
use nexus_kernel::ports::metastore::MetaSnapshot;
use nexus_kernel::{BlobId, Error, Result};
use parking_lot::Mutex;

use super::host::ZONE;
use crate::cluster::raft::messages::{
    Append, AppendReply, Link, Links, Refusal, TransferLeader, VoteReply, VoteRequest,
};
use crate::cluster::raft::{AppliedState, Consensus, Member, MemberId, Outgoing, Position, Replica, Vote};
use crate::cluster::replication::ReplicaStore;
use crate::cluster::replication::grants::BlobRanges;
use crate::cluster::replication::inline_replicas::Inventories;

type Peer = (Arc<dyn Consensus>, Arc<Replica>);

/// The network.
pub(crate) struct Net {
    members: Mutex<BTreeMap<MemberId, Peer>>,
    /// The replica stores of the running members.
    pub stores: Mutex<BTreeMap<MemberId, Arc<ReplicaStore>>>,
    /// The (sender, receiver) pairs that are partitioned.
    cuts: Mutex<BTreeSet<(MemberId, MemberId)>>,
    random: Mutex<Rng>,
    /// One in this many messages is lost.
    pub loss: u64,
    /// Each member's vote in each term.
    votes: Mutex<BTreeMap<(u64, MemberId), MemberId>>,
    /// The invariant violations seen.
    pub violations: Mutex<Vec<String>>,
}

impl Net {
    pub(super) fn new(seed: u64) -> Net {
        let mut random = Rng::with_seed(seed ^ 0x6e65_7477);
        let loss = [1_000_000, 200, 40][random.usize(..3)];
        Net {
            members: Mutex::default(),
            stores: Mutex::default(),
            cuts: Mutex::default(),
            random: Mutex::new(random),
            loss,
            votes: Mutex::default(),
            violations: Mutex::default(),
        }
    }

    pub(super) fn joined(&self, id: MemberId, group: Arc<dyn Consensus>, replica: Arc<Replica>) {
        self.members.lock().insert(id, (group, replica));
    }

    pub(super) fn left(&self, id: MemberId) {
        self.members.lock().remove(&id);
        self.stores.lock().remove(&id);
    }

    pub(super) fn cut(&self, from: MemberId, to: MemberId) {
        self.cuts.lock().insert((from, to));
    }

    pub(super) fn heal(&self) {
        self.cuts.lock().clear();
    }

    /// Simulates the delivery of one message.
    async fn pass(&self, from: MemberId, to: MemberId) -> Result<()> {
        let (delay, lost) = {
            let mut random = self.random.lock();
            let delay = if random.u64(..30) == 0 { random.u64(..120) } else { 1 + random.u64(..6) };
            (delay, random.u64(..self.loss) == 0)
        };
        tokio::time::sleep(Duration::from_millis(delay)).await;
        if lost || self.cuts.lock().contains(&(from, to)) {
            // The sender learns of the loss only through a timeout.
            tokio::time::sleep(Duration::from_millis(300)).await;
            return Err(Error::Unavailable("lost".into()));
        }
        Ok(())
    }

    fn peer(&self, id: MemberId) -> Result<Peer> {
        self.members.lock().get(&id).cloned().ok_or_else(|| Error::Unavailable("not there".into()))
    }

    fn voted(&self, term: u64, by: MemberId, candidate: MemberId) {
        let before = self.votes.lock().insert((term, by), candidate);
        if before.is_some_and(|before| before != candidate) {
            self.violations.lock().push(format!("member {by} voted for {before:?} and {candidate} in term {term}"));
        }
    }
}

/// Lets one member list the replicas of those that it can reach.
pub(crate) struct SimInventories {
    pub net: Weak<Net>,
    pub from: MemberId,
}

impl Inventories for SimInventories {
    fn ask(&self, member: MemberId, blobs: Vec<BlobId>) -> BlobRanges {
        if let Some(net) = self.net.upgrade()
            && !net.cuts.lock().contains(&(self.from, member))
            && let Some(store) = net.stores.lock().get(&member)
        {
            return blobs.into_iter().map(|blob| (blob, store.ranges(ZONE, blob).unwrap())).collect();
        }
        BlobRanges::new()
    }
}

/// One member's links to the others.
pub(crate) struct SimLinks {
    pub net: Arc<Net>,
    pub from: MemberId,
    pub alive: Arc<AtomicBool>,
}

impl Links for SimLinks {
    fn link(&self, id: MemberId, _member: &Member) -> Arc<dyn Link> {
        Arc::new(self.to(id))
    }
}

impl SimLinks {
    /// The link to one member.
    pub(super) fn to(&self, id: MemberId) -> SimLink {
        SimLink { net: self.net.clone(), from: self.from, to: id, alive: self.alive.clone() }
    }
}

/// A link to one member.
#[derive(Clone)]
pub(crate) struct SimLink {
    net: Arc<Net>,
    from: MemberId,
    to: MemberId,
    alive: Arc<AtomicBool>,
}

impl SimLink {
    /// Delivers a request and returns its recipient.
    async fn deliver(&self) -> Result<Peer> {
        self.check()?;
        self.net.pass(self.from, self.to).await?;
        self.check()?;
        self.net.peer(self.to)
    }

    /// Delivers the reply.
    async fn back(&self) -> Result<()> {
        self.net.pass(self.to, self.from).await?;
        self.check()
    }

    fn check(&self) -> Result<()> {
        let alive = self.alive.load(Ordering::SeqCst);
        if alive { Ok(()) } else { Err(Error::Unavailable("this member is dead".into())) }
    }
}

fn outcome_unknown(error: Error) -> Refusal {
    Refusal::Unclear(error.to_string())
}

impl Link for SimLink {
    fn is_gone(&self) -> BoxFuture<'static, bool> {
        let this = self.clone();
        async move {
            let response = async {
                this.check()?;
                this.net.pass(this.from, this.to).await?;
                let gone = this.net.peer(this.to).is_err();
                this.back().await?;
                Ok::<_, Error>(gone)
            };
            response.await.unwrap_or(false)
        }
        .boxed()
    }

    fn vote(&self, request: VoteRequest) -> BoxFuture<'static, Result<VoteReply>> {
        let this = self.clone();
        async move {
            let reply = this.deliver().await?.0.on_vote(request).await?;
            if reply.granted && !request.pre {
                this.net.voted(request.vote.term, this.to, request.vote.candidate);
            }
            this.back().await?;
            Ok(reply)
        }
        .boxed()
    }

    fn transfer_leader(&self, request: TransferLeader) -> BoxFuture<'static, Result<bool>> {
        let this = self.clone();
        async move {
            let done = this.deliver().await?.0.on_transfer_leader(request).await?;
            this.back().await?;
            Ok(done)
        }
        .boxed()
    }

    fn replicate(
        &self,
        appends: BoxStream<'static, Append>,
    ) -> BoxFuture<'static, Result<BoxStream<'static, Result<AppendReply>>>> {
        let this = self.clone();
        async move {
            let (group, _) = this.deliver().await?;
            // Requests arrive in order, as on a connection, and the first lost one breaks it.
            let deliver = this.clone();
            let arriving = appends.then(move |append| {
                let deliver = deliver.clone();
                async move { deliver.deliver().await.map(|_| append) }
            });
            let arrived = arriving.scan((), |(), one| futures_util::future::ready(one.ok()));
            let replies = group.on_replicate(arrived.boxed());
            let returning = replies.then(move |reply| {
                let this = this.clone();
                async move {
                    this.back().await?;
                    reply
                }
            });
            let ended = futures_util::stream::once(async { Err(Error::Io("the connection broke".into())) });
            Ok(returning.chain(ended).boxed())
        }
        .boxed()
    }

    fn snapshot(
        &self,
        vote: Vote,
        mark: AppliedState,
        state: Arc<dyn MetaSnapshot>,
    ) -> BoxFuture<'static, Result<Vote>> {
        let this = self.clone();
        async move {
            let (group, replica) = this.deliver().await?;
            let (mut out, mut into) = (Outgoing::new(state), replica.stage()?);
            while let Some(piece) = out.piece()? {
                this.deliver().await?;
                into.take(&piece)?;
            }
            let vote = group.on_snapshot(vote, mark, into.finish()?).await?;
            this.back().await?;
            Ok(vote)
        }
        .boxed()
    }

    fn propose(&self, batch: Bytes) -> BoxFuture<'static, std::result::Result<Position, Refusal>> {
        let this = self.clone();
        async move {
            let (group, _) = this.deliver().await.map_err(outcome_unknown)?;
            let done = group.propose(batch).await;
            this.back().await.map_err(outcome_unknown)?;
            done
        }
        .boxed()
    }

    fn read_lease(&self) -> BoxFuture<'static, std::result::Result<(u64, bool), Refusal>> {
        let this = self.clone();
        async move {
            let (group, _) = this.deliver().await.map_err(outcome_unknown)?;
            let lease = group.read_lease(this.from).await;
            this.back().await.map_err(outcome_unknown)?;
            lease
        }
        .boxed()
    }

    fn read_index(&self) -> BoxFuture<'static, std::result::Result<u64, Refusal>> {
        let this = self.clone();
        async move {
            let (group, _) = this.deliver().await.map_err(outcome_unknown)?;
            let index = group.read_index().await;
            this.back().await.map_err(outcome_unknown)?;
            index
        }
        .boxed()
    }
}
