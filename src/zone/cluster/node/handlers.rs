//! The node's RPC handlers: its implementations of [`Peer`] and [`PeerAuthorizer`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::StreamExt;
use nexus_kernel::model::{self, LockSession, keys};
use nexus_kernel::query::history;
use nexus_kernel::{BlobId, Command, Error, Ino, ReadSet, Result, Table, Zone};

use super::joined::JoinedZone;
use super::{ZoneNode, change_feed, orphans, probe};
use crate::cluster::integrity::{resync, verification};
use crate::cluster::membership::reconciler::{Departure, JOINING, is_revoked, request_removal};
use crate::cluster::membership::records::{
    CA_KEY, InviteRecord, MemberRecord, invite_key, is_known, is_member, member_key, pin_key, read, witness_invite_key,
};
use crate::cluster::membership::{address_update, incarnation, removal_detection};
use crate::cluster::pki::proofs::Secrets;
use crate::cluster::pki::{self, Fingerprint, Invite, ZoneCa, ZoneId};
use crate::cluster::raft::{
    ASSUMED, AppliedState, MemberId, OLDEST_PEER_VERSION, Position, ProcessId, QuiesceOffer, Vote, too_old, version_key,
};
use crate::cluster::replication::serving::{self, Gaps};
use crate::cluster::replication::{Part, Ranges, room};
use crate::cluster::rpc::links::Frames;
use crate::cluster::rpc::{
    Admission, BlobRange, BoxStream, Caller, JoinRequest, Joined, Padded, Peer, PeerAuthorizer, Proposal, RpcFuture,
    SnapshotHead, ZoneAddress,
};
use crate::cluster::{raft, rpc};

pub(crate) fn refused(error: &Error) -> rpc::RpcError {
    match error {
        Error::NotFound => rpc::RpcError::NotFound("no such item on this node".into()),
        Error::Invalid => rpc::RpcError::Invalid("invalid request".into()),
        other => rpc::RpcError::Unavailable(other.to_string()),
    }
}

impl ZoneNode {
    fn find_zone(&self, zone: ZoneId) -> std::result::Result<Arc<JoinedZone>, rpc::RpcError> {
        self.zone(zone).ok_or_else(|| rpc::RpcError::NotFound("this node is not a member of the zone".into()))
    }

    /// Returns the caller's zone, unless the caller is being removed. Raft's own RPCs skip this check, because a member
    /// takes part in consensus until its removal commits.
    fn zone_for_caller(&self, caller: &Caller) -> std::result::Result<Arc<JoinedZone>, rpc::RpcError> {
        let joined = self.find_zone(caller.zone)?;
        match is_revoked(&joined, caller.member).map_err(|error| refused(&error))? {
            true => Err(rpc::RpcError::Denied("this member is being removed from the zone".into())),
            false => Ok(joined),
        }
    }

    /// Returns the zone of a Raft request, unless this node's data directory is outdated.
    async fn zone_for_raft(&self, caller: &Caller) -> std::result::Result<Arc<JoinedZone>, rpc::RpcError> {
        let joined = self.find_zone(caller.zone)?;
        incarnation::check_with(&joined, caller.member).await.map_err(|error| refused(&error))?;
        Ok(joined)
    }

    fn not_leader(joined: &JoinedZone, refusal: &raft::Refusal) -> rpc::RpcError {
        match refusal {
            raft::Refusal::NotLeader(leader) => {
                let membership = joined.zone().group().status().membership;
                let about = leader.and_then(|leader| membership.members.get(&leader).cloned());
                let addresses = about.map(|about| about.addresses).unwrap_or_default();
                rpc::RpcError::NotLeader { leader: *leader, addresses }
            }
            raft::Refusal::Unclear(text) => rpc::RpcError::Unavailable(text.clone()),
        }
    }
}

impl PeerAuthorizer for ZoneNode {
    fn admission(&self, caller: &Caller) -> Admission {
        // The zone may be about to be opened.
        let Some(joined) = self.zone(caller.zone) else { return Admission::Unknown };
        let (mut was_member, mut has_proof) = (false, false);
        let admitted = joined.auth_cache().admits(joined.zone().replica(), caller, || {
            let (mut known, mut any) = (false, false);
            joined.zone().read(&mut |state| {
                let own = member_key(joined.member());
                any = (joined.is_witness() || state.zone_info()?.is_some())
                    && read::<MemberRecord>(state, &own)?.is_some();
                known = is_member(state, caller.member, &caller.certificate, &caller.key)?;
                was_member = is_known(state, caller.member)?;
                has_proof = Secrets::of(state)?.admit(caller);
                Ok(())
            })?;
            // Until this node has received the zone's state, it trusts the CA, which signs only for members.
            Ok(known || !any)
        });
        match admitted || !was_member && has_proof && removal_detection::accepts_unknown_peer(&joined, caller.member) {
            true if joined.zone().replica().announcements().of(caller.member) == Some(ASSUMED) => Admission::IfUpgraded,
            true => Admission::Member,
            false if was_member => Admission::Revoked,
            false => Admission::Unknown,
        }
    }

    fn check_content(&self, zone: ZoneId) -> rpc::ContentCheck {
        self.zone(zone).map_or(rpc::ContentCheck::Unconfirmed, |joined| verification::answer_removed_member(&joined))
    }
}

impl Peer for ZoneNode {
    fn vote(&self, caller: Caller, request: rpc::VoteRequest) -> RpcFuture<'_, rpc::VoteReply> {
        Box::pin(async move {
            let joined = self.zone_for_raft(&caller).await?;
            joined.zone().group().on_vote(request).await.map_err(|error| refused(&error))
        })
    }

    fn transfer_leader(&self, caller: Caller, request: rpc::TransferLeader) -> RpcFuture<'_, ()> {
        Box::pin(async move {
            let joined = self.find_zone(caller.zone)?;
            if joined.is_witness() && request.to == joined.member() {
                return Err(rpc::RpcError::Denied("a witness cannot be the leader".into()));
            }
            match joined.zone().group().on_transfer_leader(request).await {
                Ok(true) => Ok(()),
                Ok(false) => Err(rpc::RpcError::Unavailable("this member cannot become leader now".into())),
                Err(error) => Err(refused(&error)),
            }
        })
    }

    fn replicate(
        &self,
        caller: Caller,
        appends: BoxStream<rpc::Append>,
    ) -> RpcFuture<'_, BoxStream<std::result::Result<rpc::AppendReply, rpc::RpcError>>> {
        Box::pin(async move {
            let joined = self.zone_for_raft(&caller).await?;
            let last = Arc::new(parking_lot::Mutex::new(std::collections::VecDeque::new()));
            let queue = last.clone();
            let replica = joined.zone().replica().clone();
            let mut has_had_entries = false;
            let appends = appends.inspect(move |append| {
                if !has_had_entries && !append.entries.is_empty() {
                    has_had_entries = true;
                    replica.lateness.stream_began(append);
                }
                queue.lock().push_back(append.entries.last().map(|entry| entry.position).or(append.previous));
            });
            let replies = joined.zone().group().on_replicate(appends.boxed());
            let replies = replies.map(move |reply| {
                let sent = last.lock().pop_front().flatten();
                match reply.map_err(|error| refused(&error))? {
                    raft::AppendReply::Matched(at) if at == sent => Ok(rpc::AppendReply::Success),
                    raft::AppendReply::Matched(at) => Ok(rpc::AppendReply::Partial(at)),
                    raft::AppendReply::Conflict(_) => Ok(rpc::AppendReply::Conflict),
                    raft::AppendReply::HigherVote(vote) => Ok(rpc::AppendReply::HigherVote(vote)),
                }
            });
            Ok(Box::pin(replies) as BoxStream<_>)
        })
    }

    fn install_snapshot(
        &self,
        caller: Caller,
        head: SnapshotHead,
        mut chunks: BoxStream<std::result::Result<Bytes, String>>,
    ) -> RpcFuture<'_, Vote> {
        Box::pin(async move {
            let joined = self.zone_for_raft(&caller).await?;
            // A witness's state lacks the files.
            if joined.is_witness_member(caller.member) {
                return Err(rpc::RpcError::Denied("a witness cannot send a Raft snapshot".into()));
            }
            let mark =
                AppliedState::decode(&head.membership).map_err(|error| rpc::RpcError::Invalid(error.to_string()))?;
            let work = |work: &mut dyn FnMut() -> Result<()>| {
                tokio::task::block_in_place(work).map_err(|error| refused(&error))
            };
            let mut incoming = None;
            work(&mut || {
                incoming = Some(joined.zone().replica().stage()?);
                Ok(())
            })?;
            let mut incoming = incoming.ok_or_else(|| refused(&Error::Invalid))?;
            let mut frames = Frames::default();
            while let Some(chunk) = chunks.next().await {
                // On a slow link, the heartbeats queue behind the snapshot.
                joined.zone().group().rest().note_leader_contact(Instant::now());
                let chunk = chunk.map_err(rpc::RpcError::Invalid)?;
                joined.joining().add_snapshot_bytes(chunk.len() as u64);
                frames.feed(&chunk);
                work(&mut || {
                    while let Some(piece) = frames.next()? {
                        incoming.take(&piece)?;
                    }
                    Ok(())
                })?;
            }
            if !frames.is_empty() {
                return Err(rpc::RpcError::Invalid("the Raft snapshot is truncated".into()));
            }
            let staged = tokio::task::block_in_place(|| incoming.finish()).map_err(|error| refused(&error))?;
            joined.zone().group().on_snapshot(head.vote, mark, staged).await.map_err(|error| refused(&error))
        })
    }

    fn held(&self, caller: Caller, inodes: Vec<Ino>, as_of: Option<u64>) -> RpcFuture<'_, Vec<Ino>> {
        Box::pin(async move {
            let joined = self.find_zone(caller.zone)?;
            let Some(applied) = as_of else { return Ok(self.parts.listeners.held(joined.index(), &inodes)) };
            Ok(tokio::task::block_in_place(|| orphans::in_use(&joined, inodes, applied)))
        })
    }

    fn keep_content(&self, caller: Caller, parts: Vec<Part>, durable: Vec<BlobId>) -> RpcFuture<'_, ()> {
        Box::pin(async move {
            let joined = self.zone_for_caller(&caller)?;
            if joined.is_witness() {
                return Err(rpc::RpcError::Denied("a witness stores no content".into()));
            }
            tokio::task::block_in_place(|| {
                let mut blobs = parts.iter().map(|part| part.blob).chain(durable.iter().copied());
                let mut record = None;
                let result = joined.zone().read(&mut |state| {
                    record = read::<MemberRecord>(state, &member_key(caller.member))?;
                    Ok(())
                });
                result.map_err(|error| refused(&error))?;
                // A member may write only its own blobs. A new member's record may not have arrived yet.
                if record.is_some_and(|record| blobs.any(|blob| blob.origin().0 != record.writer)) {
                    return Err(rpc::RpcError::Denied("a member may replicate only its own content".into()));
                }
                let kept = room::admit_parts(&joined, &parts);
                let kept = kept.and_then(|()| self.replica_store.put_confirmed(joined.index(), &parts, &durable));
                kept.map_err(|error| refused(&error))
            })
        })
    }

    fn kept_content(&self, caller: Caller, blobs: Vec<BlobId>) -> RpcFuture<'_, Vec<Ranges>> {
        Box::pin(async move {
            let joined = self.find_zone(caller.zone)?;
            tokio::task::block_in_place(|| {
                let kept = blobs.iter().map(|blob| joined.local_content().inventory(*blob));
                kept.collect::<Result<Vec<_>>>().map_err(|error| refused(&error))
            })
        })
    }

    fn health(&self, caller: Caller) -> RpcFuture<'_, rpc::PeerHealth> {
        Box::pin(async move {
            let joined = self.find_zone(caller.zone)?;
            let cannot_reach_caller = !probe::call_back(&joined, caller.member).await;
            let health = tokio::task::block_in_place(|| self.own_health(&joined)).map_err(|error| refused(&error))?;
            Ok(rpc::PeerHealth { cannot_reach_caller, ..health })
        })
    }

    fn rest(&self, caller: Caller, offer: QuiesceOffer) -> RpcFuture<'_, Option<ProcessId>> {
        Box::pin(async move {
            let joined = self.find_zone(caller.zone)?;
            if offer.vote.candidate != caller.member {
                return Err(rpc::RpcError::Denied("only the leader may quiesce the zone".into()));
            }
            Ok(joined.zone().group().on_rest(&offer).then_some(self.process))
        })
    }

    fn greet(&self, caller: Caller, openings: Vec<u64>, addresses: Vec<String>) -> RpcFuture<'_, bool> {
        Box::pin(async move {
            let joined = self.find_zone(caller.zone)?;
            let is_continuation = self
                .peer_incarnations
                .is_continuation(&joined, caller.member, &openings)
                .map_err(|error| refused(&error))?;
            if is_continuation && caller.member != joined.member() && !addresses.is_empty() {
                address_update::override_addresses(&joined, caller.member, addresses);
            }
            Ok(is_continuation)
        })
    }

    fn alive(&self, _caller: Caller, alive: rpc::Alive) -> RpcFuture<'_, Vec<ZoneId>> {
        Box::pin(async move { Ok(self.on_heartbeat(&alive)) })
    }

    fn propose(&self, caller: Caller, proposals: Vec<Proposal>) -> RpcFuture<'_, Position> {
        Box::pin(async move {
            let joined = self.zone_for_caller(&caller)?;
            let mut last = Position::default();
            for proposal in proposals {
                let batch =
                    raft::Batch::decode(&proposal.bytes).map_err(|error| rpc::RpcError::Invalid(error.to_string()))?;
                if batch.member != caller.member {
                    return Err(rpc::RpcError::Denied("a member may propose only in its own name".into()));
                }
                let proposed = joined.zone().group().propose(proposal.bytes).await;
                last = proposed.map_err(|refusal| Self::not_leader(&joined, &refusal))?;
            }
            Ok(last)
        })
    }

    fn read_index(&self, caller: Caller) -> RpcFuture<'_, u64> {
        Box::pin(async move {
            let joined = self.find_zone(caller.zone)?;
            let index = joined.zone().group().read_index().await;
            index.map_err(|refusal| Self::not_leader(&joined, &refusal))
        })
    }

    fn read_lease(&self, caller: Caller) -> RpcFuture<'_, (u64, bool)> {
        Box::pin(async move {
            let joined = self.find_zone(caller.zone)?;
            let lease = joined.zone().group().read_lease(caller.member).await;
            lease.map_err(|refusal| Self::not_leader(&joined, &refusal))
        })
    }

    fn renew_locks(&self, caller: Caller, session: u64) -> RpcFuture<'_, ()> {
        Box::pin(async move {
            let joined = self.find_zone(caller.zone)?;
            let session = LockSession { member: caller.member.0, number: session };
            match joined.lock_manager().record_renewal(session).await {
                Ok(true) => Ok(()),
                Ok(false) => Err(rpc::RpcError::Denied("the lock session has expired".into())),
                Err(refusal) => Err(Self::not_leader(&joined, &refusal)),
            }
        })
    }

    fn fetch_blob(
        &self,
        caller: Caller,
        range: BlobRange,
        gaps: Gaps,
    ) -> RpcFuture<'_, BoxStream<std::result::Result<Padded, rpc::RpcError>>> {
        Box::pin(async move { serving::stream(self.zone_for_caller(&caller)?, range, gaps) })
    }

    fn fetch_state(&self, caller: Caller) -> RpcFuture<'_, BoxStream<std::result::Result<Bytes, rpc::RpcError>>> {
        Box::pin(async move {
            let joined = self.zone_for_caller(&caller)?;
            if joined.is_witness() || joined.is_witness_member(caller.member) {
                return Err(rpc::RpcError::Denied("a witness has no files".into()));
            }
            resync::send_state(&joined)
        })
    }

    fn join(&self, zone: ZoneId, request: JoinRequest) -> RpcFuture<'_, Joined> {
        Box::pin(async move {
            let joined = self.find_zone(zone)?;
            tokio::task::block_in_place(|| self.admit_member(&joined, &request))
        })
    }

    fn invite(&self, caller: Caller, child: Option<ZoneId>, ttl: Duration) -> RpcFuture<'_, Invite> {
        Box::pin(async move {
            let joined = self.zone_for_caller(&caller)?;
            tokio::task::block_in_place(|| match child {
                None => ZoneNode::invite(self, &joined, ttl).map_err(|error| refused(&error)),
                Some(child) => self.invite_to_child(&joined, child, ttl),
            })
        })
    }

    fn query(&self, caller: Caller, at_least: u64, query: rpc::Query) -> RpcFuture<'_, rpc::QueryAnswer> {
        Box::pin(async move {
            let joined = self.zone_for_caller(&caller)?;
            tokio::task::block_in_place(|| change_feed::query(&joined, at_least, &query))
        })
    }

    fn watch(
        &self,
        caller: Caller,
        from: Option<u64>,
    ) -> RpcFuture<'_, BoxStream<std::result::Result<rpc::WatchEvent, rpc::RpcError>>> {
        Box::pin(async move {
            let joined = self.zone_for_caller(&caller)?;
            let events = change_feed::watch(&joined, from)?;
            Ok(Box::pin(events.map(Ok)) as BoxStream<_>)
        })
    }

    fn replica_bytes(&self, zone: ZoneId, token: pki::invite::Token) -> RpcFuture<'_, u64> {
        Box::pin(async move {
            let joined = self.find_zone(zone)?;
            let now_s = u64::try_from(self.parts.clock.now().sec).unwrap_or(0);
            let bytes = tokio::task::block_in_place(|| {
                match history::read(&**joined.zone(), |state| read::<InviteRecord>(state, &invite_key(&token.hash())))?
                {
                    Some(invite) if now_s < invite.expires_s => room::newcomer_bytes(&joined),
                    _ => Err(Error::NotFound),
                }
            });
            bytes.map_err(|error| refused(&error))
        })
    }

    fn resolve(&self, zone: ZoneId, _components: Vec<Vec<u8>>) -> RpcFuture<'_, ZoneAddress> {
        Box::pin(async move {
            let joined = self.find_zone(zone)?;
            let ca = Fingerprint::of(joined.identity().ca());
            Ok(ZoneAddress { zone, addresses: self.addresses(), ca })
        })
    }
}

impl ZoneNode {
    /// Redeems an invitation token, issues a certificate, and records the new member for the leader to add to the Raft
    /// group.
    fn admit_member(&self, joined: &JoinedZone, request: &JoinRequest) -> std::result::Result<Joined, rpc::RpcError> {
        let denied = |why: &str| rpc::RpcError::Denied(why.to_owned());
        let failed = |error: Error| refused(&error);
        if request.commands < OLDEST_PEER_VERSION {
            return Err(denied(&too_old("the joining node")));
        }
        let zone = joined.zone();
        // A member that has just been removed may not have heard of it.
        zone.read_barrier(ReadSet::Anything).map_err(|error| {
            rpc::RpcError::Unavailable(format!(
                "the member that made the invitation cannot verify it ({error}): try again, or ask another member for one"
            ))
        })?;
        let key = invite_key(&request.token.hash());
        let only_witness = witness_invite_key(&request.token.hash());
        let (mut invite, mut ca, mut is_for_witness) = (None, None, false);
        zone.read(&mut |state| {
            invite = state.get(Table::Sys, &keys::sys(&key))?;
            ca = read::<String>(state, CA_KEY)?;
            is_for_witness = state.get(Table::Sys, &keys::sys(&only_witness))?.is_some();
            Ok(())
        })
        .map_err(failed)?;
        let invite = invite.ok_or_else(|| denied("unknown invitation: it was used or revoked"))?;
        let record: InviteRecord = model::decode("invitation", &invite).map_err(failed)?;
        let now = self.parts.clock.now().sec;
        if u64::try_from(now).unwrap_or(0) >= record.expires_s {
            return Err(denied("the invitation has expired"));
        }
        let mut membership = zone.group().status().membership;
        let clash = membership.members.iter().find(|(_, member)| member.writer == request.member.writer);
        if let Some(id) = clash.map(|(id, _)| *id) {
            if membership.voters.iter().any(|voters| voters.contains(&id)) {
                return Err(denied(
                    "this node's data directory was copied or restored from that of an existing member: if that \
                     member is permanently gone, remove it first (`nexus-fuse zone remove-member`)",
                ));
            }
            // The learner is left over from an earlier join of the same node that did not complete.
            request_removal(joined, id, Departure::Removed).map_err(failed)?;
            membership = zone.group().status().membership;
        }
        if is_for_witness && !request.member.witness {
            return Err(denied("the invitation is for a witness: `nexus-fuse join INVITATION --witness`"));
        }
        if joined.store_writer() == Some(request.member.writer) {
            return Err(denied("the joining volume has the writer id of the zone's store: join with another volume"));
        }
        let ca = ca.ok_or_else(|| refused(&Error::NotFound))?;
        let ca = ZoneCa::from_pem(&ca).map_err(|error| rpc::RpcError::Unavailable(error.to_string()))?;
        let id = MemberId(u64::from_be_bytes(super::random().map_err(failed)?));
        let secrets = Secrets::here(zone.replica()).map_err(failed)?;
        let certificate = ca.sign(&request.csr, id, |key| secrets.prove(id, key), &*self.parts.clock);
        let certificate = certificate.map_err(|error| rpc::RpcError::Invalid(error.to_string()))?;
        // The compare-and-swap makes the token single-use, even for concurrent joins.
        let used = Command::CompareSys { key, expect: Some(invite.to_vec()), value: None };
        zone.propose(&used).map_err(|error| match error {
            Error::Conflict => denied("the invitation was already used"),
            other => refused(&other),
        })?;
        if is_for_witness {
            zone.propose(&Command::SetSys { key: only_witness, value: None }).map_err(failed)?;
        }
        let record = MemberRecord {
            certificate: Fingerprint::of(&certificate).0,
            writer: request.member.writer,
            name: request.member.name.clone(),
        };
        let parsed =
            pki::PeerCertificate::parse(&certificate).map_err(|error| rpc::RpcError::Invalid(error.to_string()))?;
        let settings = [
            (version_key(id), model::encode(&request.commands).map_err(failed)?),
            (pin_key(id), model::encode(&parsed.key.0).map_err(failed)?),
            (member_key(id), model::encode(&record).map_err(failed)?),
            (format!("{JOINING}{id}"), model::encode(&request.member).map_err(failed)?),
        ];
        for (key, value) in settings {
            zone.propose(&Command::SetSys { key, value: Some(value.to_vec()) }).map_err(failed)?;
        }
        let membership = model::encode(&membership).map_err(failed)?;
        Ok(Joined {
            certificate: certificate.into(),
            ca: Bytes::copy_from_slice(joined.identity().ca()),
            zone: joined.id(),
            zone_name: joined.name().to_owned(),
            membership,
            member: id,
        })
    }
}
