//! [`Group`]: implements [`Consensus`] with one openraft instance.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt};
use nexus_kernel::{Error, Metastore, Result};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{Fatal, LinearizableReadError, RaftError};
use openraft::raft::{self, AppendEntriesRequest, AppendError, TransferLeaderRequest};
use openraft::storage::RaftLogStorage;
use openraft::{
    ChangeMembers, Config, Instant, Raft, ReadPolicy, ServerState, Snapshot, SnapshotPolicy, StepDownPolicy,
};

use super::errors::{NO_QUORUM, changed, fatal_reason, logged, stopped, unconfirmed};
use super::machine::{Machine, SnapshotBody, in_place, snapshot_meta};
use super::members::add_member;
use super::network::Network;
use super::timers::RaftTimers;
use super::tracked_log::TrackedLog;
use super::types::{RaftVote, TypeConfig, log_id, membership, position, raft_entry, raft_vote, vote};
use super::writes::Writes;
use crate::cluster::latency::MAX_ROUND_TRIP;
use crate::cluster::raft::consensus::{Consensus, GroupStatus, Role};
use crate::cluster::raft::log::entry::{Member, MemberId, Membership, Position, Vote};
use crate::cluster::raft::log::unapplied::UnappliedEntries;
use crate::cluster::raft::messages::{Append, AppendReply, Links, Refusal, TransferLeader, VoteReply, VoteRequest};
use crate::cluster::raft::proposal::batch::Batch;
use crate::cluster::raft::quiescence::{ProcessId, QuiesceOffer, Quiescence, QuiescenceConfig};
use crate::cluster::raft::read::lease_grantor::{ReadLeaseGrantor, steady_now};
use crate::cluster::raft::state::replica::{AppliedState, Replica};

/// The timeouts and limits of a Raft group.
#[derive(Clone, Debug)]
pub struct GroupConfig {
    /// The heartbeat interval. It is also the reply timeout, so it bounds the round-trip time between members.
    pub heartbeat: Duration,
    /// The minimum election timeout. The actual one is between this and twice this.
    pub election: Duration,
    /// The number of entries between Raft snapshots.
    pub snapshot_entries: u64,
    /// How many entries before the Raft snapshot are retained, for members that lag slightly.
    pub keep_entries: u64,
    /// The most entries in one AppendEntries request.
    pub message_entries: u64,
    /// The quiescence settings.
    pub rest: QuiescenceConfig,
}

impl Default for GroupConfig {
    fn default() -> Self {
        GroupConfig {
            heartbeat: MAX_ROUND_TRIP,
            election: Duration::from_millis(500),
            snapshot_entries: 20_000,
            keep_entries: 10_000,
            message_entries: 256,
            rest: QuiescenceConfig::default(),
        }
    }
}

pub(super) type Inner = Raft<TypeConfig, Machine>;

/// One member's instance of a zone's Raft group.
pub(crate) struct Group {
    raft: Inner,
    me: MemberId,
    rest: Arc<Quiescence>,
    replica: Arc<Replica>,
    leases: Arc<ReadLeaseGrantor>,
    tail: Arc<UnappliedEntries>,
    writes: Arc<Writes>,
}

impl Group {
    /// Starts the group from its log and state machine. Must be called within a runtime.
    pub(crate) async fn start<L: RaftLogStorage<TypeConfig>>(
        replica: Arc<Replica>,
        log: L,
        links: Arc<dyn Links>,
        config: &GroupConfig,
    ) -> Result<Group> {
        let (me, is_witness) = (replica.me(), replica.is_witness());
        let (rest, grace) = (config.rest.clone(), config.election / 2);
        let millis = |time: Duration| time.as_millis() as u64;
        let mut config = Config {
            cluster_name: "zone".into(),
            heartbeat_interval: millis(config.heartbeat),
            election_timeout_min: millis(config.election),
            election_timeout_max: 2 * millis(config.election),
            snapshot_policy: SnapshotPolicy::LogsSinceLast(config.snapshot_entries),
            max_in_snapshot_log_to_keep: config.keep_entries,
            max_payload_entries: config.message_entries,
            replication_lag_threshold: config.keep_entries.max(1),
            install_snapshot_timeout: 10 * 60 * 1000,
            purge_batch_size: 256,
            // Statistics that nothing reads, which would take 144 KiB for each zone.
            log_stage_capacity: Some(1),
            enable_pre_vote: Some(true),
            removed_leader_step_down: StepDownPolicy::After(millis(config.heartbeat)),
            // After a power cut, a former leader may lack entries that others have. Resuming its term could put
            // different entries at the same term and index.
            enable_leader_restore: Some(false),
            ..Config::default()
        };
        if is_witness {
            // A witness has no state to send as a Raft snapshot, so its log is purged only explicitly, once the others
            // have the entries. Its election timeout is long, so that it leads only when no other member can.
            (config.snapshot_policy, config.max_in_snapshot_log_to_keep) = (SnapshotPolicy::Never, u64::MAX);
            config.election_timeout_min = config.election_timeout_max - config.election_timeout_max / 10;
        }
        let config =
            config.validate().map_err(|error| Error::Io(format!("invalid Raft settings for a zone: {error}")))?;
        let (leases, tail) = (Arc::<ReadLeaseGrantor>::default(), Arc::new(UnappliedEntries::of(me)));
        let network = Network { links, me, is_witness, leases: leases.clone() };
        let log = TrackedLog::new(log, tail.clone(), replica.clone()).await;
        let log = log.map_err(|error| Error::Io(logged("cannot read the zone's Raft log", &error)))?;
        let raft = Raft::new(me.0, Arc::new(config), network, log, Machine(replica.clone()))
            .await
            .map_err(|error| Error::Unavailable(logged("cannot start the zone's Raft group", &error)))?;
        {
            let metrics = raft.metrics();
            leases.set_members(Box::new(move || {
                let metrics = metrics.borrow_watched();
                let members = metrics.membership_config.membership().nodes().map(|(id, _)| MemberId(*id));
                members.filter(|id| *id != me).collect()
            }));
        }
        let current = membership(raft.metrics().borrow_watched().membership_config.membership());
        if current.or_of(&replica).voters == [BTreeSet::from([me])] {
            // The sole voter need not wait for the election timeout.
            raft.trigger().elect(false).await.map_err(stopped)?;
        }
        let timers = RaftTimers::new(raft.clone(), tokio::runtime::Handle::current(), grace);
        let rest = Arc::new(Quiescence::new(rest, Box::new(timers), std::time::Instant::now()));
        let writes = Arc::new(Writes::start(raft.clone()));
        Ok(Group { raft, me, rest, replica, leases, tail, writes })
    }

    fn note_activity(&self) {
        self.rest.note_activity(std::time::Instant::now());
    }

    /// Enters joint consensus for a new voter and stops there, like a leader that dies in the middle of the change.
    #[cfg(test)]
    pub(crate) async fn begin_joint_add(&self, id: MemberId, member: Member) -> Result<()> {
        let mut members = self.status().membership;
        let after: BTreeSet<MemberId> = members.voters.iter().flatten().copied().chain([id]).collect();
        members.voters.push(after);
        members.members.insert(id, member);
        let members = super::types::raft_membership(&members)?;
        let added = self.raft.append_membership(members, openraft::EntryPayload::Blank, []).await;
        added.map(drop).map_err(changed)
    }
}

impl Membership {
    /// Falls back to the replica's membership if this one is empty. openraft reports its own only shortly after it
    /// starts.
    fn or_of(self, replica: &Replica) -> Membership {
        if self.members.is_empty() { replica.applied_state().membership } else { self }
    }
}

/// Confirms this member's leadership with a quorum, and returns one past the read index. openraft accepts writes only
/// after a recent confirmation, which a leader that was quiescent lacks.
pub(super) async fn confirm(raft: &Inner) -> std::result::Result<u64, Refusal> {
    match raft.get_read_log_id(ReadPolicy::ReadIndex).await {
        Ok((read, _)) => Ok(read.log_id().index + 1),
        Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(to))) => {
            Err(Refusal::NotLeader(to.leader_id.map(MemberId)))
        }
        Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Err(Refusal::Unclear(NO_QUORUM.into())),
        Err(RaftError::Fatal(error)) => Err(Refusal::Unclear(fatal_reason(&error).into())),
    }
}

/// Whether a follower qualifies for a new read lease.
fn may_hold_lease(replica: &Replica, leases: &ReadLeaseGrantor, member: MemberId) -> bool {
    // Use the committed membership, which the next leader also knows. Commits never wait for learners.
    let voters: BTreeSet<MemberId> = replica.applied_state().membership.voters.into_iter().flatten().collect();
    voters.contains(&member) && !leases.distant.lock().would_slow_writers(member, &voters, steady_now())
}

/// Returns `current`, this member's vote, if it names the leader that asked `candidate` to take over.
///
/// A request says only that it belongs to a transfer. That is enough, because a successor campaigns in the term after
/// its leader's, and a term has one leader. So a delayed request cannot depose a later leader.
fn transferring_leader(candidate: Vote, current: RaftVote) -> Option<RaftVote> {
    let leader = vote(&current);
    (leader.committed && leader.term.checked_add(1) == Some(candidate.term)).then_some(current)
}

fn our_vote_reply(reply: &raft::VoteResponse<TypeConfig>) -> VoteReply {
    VoteReply { vote: vote(&reply.vote), granted: reply.vote_granted, last: reply.last_log_id.as_ref().map(position) }
}

fn their_append(append: Append) -> Result<AppendEntriesRequest<TypeConfig>> {
    let entries = append.entries.into_iter().map(raft_entry);
    Ok(AppendEntriesRequest {
        vote: raft_vote(append.vote),
        prev_log_id: append.previous.map(log_id),
        entries: entries.collect::<Result<_>>()?,
        leader_commit: append.committed.map(log_id),
    })
}

impl Consensus for Group {
    fn found(&self, member: Member) -> BoxFuture<'static, Result<()>> {
        let (raft, me) = (self.raft.clone(), self.me);
        async move {
            let members = std::collections::BTreeMap::from([(me.0, member)]);
            raft.initialize(members)
                .await
                .map_err(|error| Error::Unavailable(logged("cannot create the zone's Raft group", &error)))
        }
        .boxed()
    }

    fn propose(&self, batch: Bytes) -> BoxFuture<'static, std::result::Result<Position, Refusal>> {
        self.note_activity();
        if let Some(member) = Batch::proposer(&batch) {
            self.leases.distant.lock().note_proposal(member, steady_now());
        }
        let writes = self.writes.clone();
        async move { writes.propose(batch).await }.boxed()
    }

    fn committed(&self, at: Position) -> BoxFuture<'static, ()> {
        let (raft, tail, replica) = (self.raft.clone(), self.tail.clone(), self.replica.clone());
        async move {
            let known = tail.end() > at.index && replica.applied() <= at.index;
            let by = {
                let metrics = raft.metrics();
                let metrics = metrics.borrow_watched();
                metrics.vote
            };
            // The entry is committed, so the leader of its term or any later one has it and could send this very
            // request.
            if known && by.is_committed() && vote(&by).term >= at.term && vote(&by).candidate.0 != *raft.node_id() {
                let at = Some(log_id(at));
                let request =
                    AppendEntriesRequest { vote: by, prev_log_id: at, entries: Vec::new(), leader_commit: at };
                // Errors are harmless: the leader sends the commit index soon anyway.
                let _ = raft.append_entries(request).await;
            }
        }
        .boxed()
    }

    fn read_index(&self) -> BoxFuture<'static, std::result::Result<u64, Refusal>> {
        self.note_activity();
        let raft = self.raft.clone();
        async move { confirm(&raft).await }.boxed()
    }

    fn read_lease(&self, member: MemberId) -> BoxFuture<'static, std::result::Result<(u64, bool), Refusal>> {
        self.note_activity();
        let (raft, replica, leases, me) = (self.raft.clone(), self.replica.clone(), self.leases.clone(), self.me);
        async move {
            let granted = match member == me {
                true => Some(0),
                false if may_hold_lease(&replica, &leases, member) => leases.grant(member),
                false => None,
            };
            let index = confirm(&raft).await?;
            Ok((index.max(granted.unwrap_or_default()), granted.is_some()))
        }
        .boxed()
    }

    fn has_led_since(&self, time: tokio::time::Instant) -> bool {
        // openraft has its own type of time, so ages are compared. The second is read later, and so errs towards `false`.
        let age = time.elapsed();
        let metrics = self.raft.metrics();
        let acknowledged = metrics.borrow_watched().last_quorum_acked;
        acknowledged.is_some_and(|sent| openraft::Instant::elapsed(&sent.into_inner()) <= age)
    }

    fn tail(&self) -> &Arc<UnappliedEntries> {
        &self.tail
    }

    fn status(&self) -> GroupStatus {
        let metrics = self.raft.metrics();
        let current = membership(metrics.borrow_watched().membership_config.membership());
        let members = current.or_of(&self.replica);
        let metrics = metrics.borrow_watched();
        let role = match (&metrics.running_state, metrics.state) {
            (Err(_), _) | (_, ServerState::Shutdown) => Role::Stopped,
            (_, ServerState::Leader) => Role::Leader,
            (_, ServerState::Follower) => Role::Follower,
            (_, ServerState::Candidate) => Role::Candidate,
            (_, ServerState::Learner) => Role::Learner,
        };
        let matched = metrics.replication.iter().flatten();
        let now = std::time::Instant::now();
        let silent = match role {
            Role::Leader => {
                let resting = self.rest.majority_silent(now);
                let awake = || match &metrics.last_quorum_acked {
                    // A sole voter is its own quorum.
                    _ if metrics.membership_config.membership().voter_ids().eq([self.me.0]) => None,
                    Some(at) => Some(at.elapsed()),
                    // No other member has responded since this one became leader.
                    None => Some(self.rest.leader_silent(now)),
                };
                resting.or_else(awake)
            }
            _ => Some(self.rest.leader_silent(now)),
        };
        GroupStatus {
            role,
            term: metrics.current_term,
            leader: metrics.current_leader.map(MemberId),
            last: metrics.last_log_index,
            committed: metrics.local_committed.as_ref().map(position),
            applied: metrics.last_applied.as_ref().map(position),
            purged: metrics.purged.as_ref().map(position),
            membership: members,
            matched: matched.map(|(id, at)| (MemberId(*id), at.as_ref().map(position))).collect(),
            quorum_silent: silent,
            resting: self.rest.is_quiescent(),
        }
    }

    fn other_leader(&self, than: Option<MemberId>, at_most: Duration) -> BoxFuture<'static, Option<MemberId>> {
        let mut metrics = self.raft.server_metrics();
        async move {
            let changed = async {
                loop {
                    let leader = metrics.borrow_and_update().current_leader.map(MemberId);
                    if leader.is_some() && leader != than {
                        return leader;
                    }
                    if metrics.changed().await.is_err() {
                        return None;
                    }
                }
            };
            tokio::time::timeout(at_most, changed).await.ok().flatten()
        }
        .boxed()
    }

    fn add(&self, id: MemberId, member: Member) -> BoxFuture<'static, Result<bool>> {
        self.note_activity();
        let raft = self.raft.clone();
        let writes = self.writes.clone();
        async move { add_member(&raft, &writes, id, member).await }.boxed()
    }

    fn remove(&self, id: MemberId) -> BoxFuture<'static, Result<()>> {
        self.note_activity();
        let raft = self.raft.clone();
        async move {
            confirm(&raft).await.map_err(unconfirmed)?;
            let voters: BTreeSet<u64> = raft.voter_ids().collect();
            if voters.contains(&id.0) {
                let gone = ChangeMembers::RemoveVoters(BTreeSet::from([id.0]));
                raft.change_membership(gone, false).await.map_err(changed)?;
            } else {
                let gone = ChangeMembers::RemoveNodes(BTreeSet::from([id.0]));
                raft.change_membership(gone, false).await.map_err(changed)?;
            }
            Ok(())
        }
        .boxed()
    }

    fn transfer(&self, to: MemberId) -> BoxFuture<'static, Result<()>> {
        self.note_activity();
        let raft = self.raft.clone();
        async move { raft.trigger().transfer_leader(to.0).await.map_err(stopped) }.boxed()
    }

    fn compact_to(&self, index: u64) -> BoxFuture<'static, ()> {
        let raft = self.raft.clone();
        async move {
            // A fatal error is reported elsewhere.
            let _ = raft.trigger().snapshot().await;
            let _ = raft.trigger().purge_log(index).await;
        }
        .boxed()
    }

    fn compact(&self) -> BoxFuture<'static, ()> {
        let raft = self.raft.clone();
        async move {
            // A fatal error is reported elsewhere.
            let _ = raft.trigger().snapshot().await;
            let snapshot = raft.metrics().borrow_watched().snapshot;
            if let Some(snapshot) = snapshot {
                let _ = raft.trigger().purge_log(snapshot.index).await;
            }
        }
        .boxed()
    }

    fn on_vote(&self, request: VoteRequest) -> BoxFuture<'static, Result<VoteReply>> {
        let now = std::time::Instant::now();
        let knows_leader = request.pre && self.rest.is_quiescent() && self.rest.knows_leader(now);
        // Otherwise members that are too few for a quorum would keep waking each other.
        if !(request.pre && self.rest.is_parked() && self.status().role != Role::Leader) {
            self.rest.note_activity(now);
        }
        let raft = self.raft.clone();
        async move {
            if knows_leader {
                // Reject the PreVote as a member that receives heartbeats would. They resume now.
                let metrics = raft.metrics();
                let metrics = metrics.borrow_watched();
                let last = metrics.last_applied.as_ref().map(position);
                return Ok(VoteReply { vote: vote(&metrics.vote), granted: false, last });
            }
            let mut theirs = raft::VoteRequest::new(raft_vote(request.vote), request.last.map(log_id));
            if request.transfer {
                let current = raft.with_raft_state(|state| *state.vote_ref()).await.map_err(stopped)?;
                theirs.leadership_transfer_from = transferring_leader(request.vote, current);
            }
            let reply = if request.pre { raft.pre_vote(theirs).await } else { raft.vote(theirs).await };
            reply
                .map(|reply| our_vote_reply(&reply))
                .map_err(|error| stopped(error.into_fatal().unwrap_or(Fatal::Stopped)))
        }
        .boxed()
    }

    fn on_transfer_leader(&self, request: TransferLeader) -> BoxFuture<'static, Result<bool>> {
        self.note_activity();
        let raft = self.raft.clone();
        async move {
            let theirs = TransferLeaderRequest::new(raft_vote(request.from), request.to.0, request.last.map(log_id));
            raft.handle_transfer_leader(theirs).await.map(|done| done.is_ok()).map_err(stopped)
        }
        .boxed()
    }

    fn on_replicate(&self, appends: BoxStream<'static, Append>) -> BoxStream<'static, Result<AppendReply>> {
        let rest = self.rest.clone();
        let appends = appends.inspect(move |_| rest.note_leader_contact(std::time::Instant::now()));
        // An invalid request ends the stream, and with it the connection.
        let appends = appends.map(their_append).scan((), |(), one| {
            futures_util::future::ready(
                one.inspect_err(|error| tracing::warn!("rejected an invalid AppendEntries request: {error}")).ok(),
            )
        });
        let replies = self.raft.stream_append(appends);
        let replies = replies.map(|reply| match reply {
            Ok(Ok(at)) => Ok(AppendReply::Matched(at.as_ref().map(position))),
            Ok(Err(AppendError::Conflict { log_id: at, .. })) => Ok(AppendReply::Conflict(position(&at))),
            Ok(Err(AppendError::HigherVote(higher))) => Ok(AppendReply::HigherVote(vote(&higher))),
            Err(fatal) => Err(stopped(fatal)),
        });
        replies.boxed()
    }

    fn on_snapshot(
        &self,
        sender: Vote,
        mark: AppliedState,
        staged: Arc<dyn Metastore>,
    ) -> BoxFuture<'static, Result<Vote>> {
        self.note_activity();
        let raft = self.raft.clone();
        let replica = self.replica.clone();
        async move {
            // Delayed requests can extend the log beyond the snapshot, which is then not needed. Once openraft knows
            // that the snapshot's entries are committed, it skips a snapshot that the log covers.
            let commit = Append { vote: sender, previous: mark.applied, committed: mark.applied, entries: Vec::new() };
            let reply = raft.append_entries(their_append(commit)?).await;
            // A conflict means that the snapshot is needed, and a higher vote is returned below.
            let _ = reply.map_err(|error| stopped(error.into_fatal().unwrap_or(Fatal::Stopped)))?;
            in_place(|| replica.persist_logged_content())?;
            let meta = snapshot_meta(&mark).map_err(|error: io::Error| Error::Corrupt(error.to_string()))?;
            let snapshot = Snapshot { meta, snapshot: SnapshotBody::In(staged) };
            let reply = raft.install_full_snapshot(raft_vote(sender), snapshot).await.map_err(stopped)?;
            Ok(vote(&reply.vote))
        }
        .boxed()
    }

    fn rest(&self) -> &Arc<Quiescence> {
        &self.rest
    }

    fn may_rest(&self) -> Option<(Vote, Position)> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.last_applied.as_ref().filter(|last| metrics.last_log_index == Some(last.index))?;
        let members = metrics.membership_config.membership();
        let is_settled = metrics.running_state.is_ok()
            && metrics.state == ServerState::Leader
            && metrics.vote.is_committed()
            && metrics.local_committed.as_ref() == Some(last)
            && members.get_joint_config().len() == 1;
        let matched = metrics.replication.as_ref()?;
        // With many zones, a member that is down must not keep all of them awake. If it is up, it refuses the offer. Only
        // a voter wakes the group on its return.
        let may_lag = |id: u64| self.rest.is_paced() && members.voter_ids().any(|voter| voter == id);
        let all =
            members.nodes().all(|(id, _)| *id == self.me.0 || matched.get(id) == Some(&Some(*last)) || may_lag(*id));
        (is_settled && all).then(|| (vote(&metrics.vote), position(last)))
    }

    fn on_rest(&self, offer: &QuiesceOffer) -> bool {
        let rank = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let follows = matches!(metrics.state, ServerState::Follower | ServerState::Learner);
            let last = Some(log_id(offer.last));
            if !follows
                || metrics.running_state.is_err()
                || vote(&metrics.vote) != offer.vote
                || metrics.last_log_index != Some(offer.last.index)
                || metrics.last_applied != last
            {
                return false;
            }
            let members = metrics.membership_config.membership();
            // Witnesses come last.
            let place = |id: u64| (members.get_node(&id).is_some_and(|member| member.witness), id);
            let ahead = |id: &u64| *id != offer.vote.candidate.0 && place(*id) < place(self.me.0);
            members.voter_ids().filter(ahead).count()
        };
        self.rest.follow(offer, u32::try_from(rank).unwrap_or(u32::MAX), std::time::Instant::now())
    }

    fn vouches(&self) -> Option<(Vote, Vec<(MemberId, ProcessId)>)> {
        let vouched = self.rest.heartbeat_targets()?;
        let leads = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let is_fine = metrics.running_state.is_ok() && metrics.state == ServerState::Leader;
            is_fine && vote(&metrics.vote) == vouched.0
        };
        if !leads {
            self.note_activity();
            return None;
        }
        Some(vouched)
    }

    fn shut_down(&self) -> BoxFuture<'static, ()> {
        let raft = self.raft.clone();
        async move {
            if raft.shutdown().await.is_err() {
                tracing::error!("a zone's Raft group has panicked");
            }
        }
        .boxed()
    }
}
