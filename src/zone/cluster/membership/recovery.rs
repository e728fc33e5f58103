//! Recovers a zone that has permanently lost its quorum.
//!
//! The surviving members force a new membership at a much higher term, and continue with the log that they have.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_kernel::util::cold::ColdCollect;
use nexus_kernel::{Command, Error, ReadSet, Result, Zone, model};

use super::reconciler::revoke_invitations;
use super::records::revoke_member;
use crate::cluster::node::JoinedZone;
use crate::cluster::node::ZoneNode;
use crate::cluster::pki::proofs::Secrets;
use crate::cluster::raft::{Batch, Entry, MemberId, Membership, Payload, Position, Vote};
use crate::cluster::store::records::RECOVERY_TOKEN;
use crate::numbering::numbers_to_skip;

/// How long the survivors may take to elect a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of terms to skip, so that elections among the lost members never reach the new term.
const TERM_GAP: u64 = 1_000_000;
/// Number of inode numbers to skip beyond the usual, for the large ranges that the lost members may have reserved.
const INO_GAP: u64 = 1 << 34;

/// The membership change that a recovery would force.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecoveryPlan {
    /// The membership after the recovery.
    pub membership: Membership,
    /// The ids and names of the members that are given up.
    pub lost: BTreeMap<MemberId, String>,
}

/// Why a recovery cannot be planned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RecoveryError {
    /// The survivors form a quorum, so no recovery is needed.
    NotNeeded,
    /// This node is not a member of the zone.
    NotWithout,
    /// One of the nodes to keep is not a member of the zone.
    NoMember,
}

/// Plans a recovery in which only `me` and `keep` survive.
pub fn plan(
    membership: &Membership,
    me: MemberId,
    keep: &[MemberId],
) -> std::result::Result<RecoveryPlan, RecoveryError> {
    let survivors: BTreeSet<MemberId> = keep.iter().copied().chain([me]).cold_collect();
    if !membership.members.contains_key(&me) {
        return Err(RecoveryError::NotWithout);
    }
    if !survivors.iter().all(|id| membership.members.contains_key(id)) {
        return Err(RecoveryError::NoMember);
    }
    let is_majority = |voters: &BTreeSet<MemberId>| voters.intersection(&survivors).count() * 2 > voters.len();
    if membership.voters.iter().all(is_majority) {
        return Err(RecoveryError::NotNeeded);
    }
    let (kept, lost): (BTreeMap<_, _>, BTreeMap<_, _>) =
        membership.members.clone().into_iter().partition(|(id, _)| survivors.contains(id));
    let lost = lost.into_iter().map(|(id, about)| (id, about.name)).collect();
    // Surviving learners become voters, since there are no others.
    Ok(RecoveryPlan { membership: Membership { voters: vec![survivors], members: kept }, lost })
}

impl ZoneNode {
    /// Forces the planned membership change. Must not be called while the zone has a quorum.
    ///
    /// This closes `joined` and returns the reopened zone, which is usable once [`JoinedZone::wait_for_leader`]
    /// returns.
    pub fn recover(&self, joined: &Arc<JoinedZone>, plan: &RecoveryPlan) -> Result<Arc<JoinedZone>> {
        let index = joined.index();
        let files = self.zone_dirs.read_one(index)?;
        let skipped_inos = numbers_to_skip(&**joined.zone())? + INO_GAP;
        self.close_one(joined)?;
        let log = joined.log().clone();
        let state = log.state();
        let term = state.last.map_or(0, |last| last.term).max(state.vote.map_or(0, |vote| vote.term)) + TERM_GAP;
        let first = state.last.map_or(0, |last| last.index + 1);
        // The revocations go into the log as well, so they take effect whenever the survivors commit it.
        let commands = self.recovery_commands(joined, plan, skipped_inos)?;
        let payloads = [Payload::Membership(plan.membership.clone()), commands];
        let entry = |(index, payload)| Entry { position: Position { term, index }, payload };
        let entries = (first..).zip(payloads).map(entry).collect();
        // The saved vote must not be older than the last entry's term.
        wait(|flushed| log.save_vote(Vote { term, candidate: joined.member(), committed: false }, flushed))?;
        wait(|flushed| log.append(entries, flushed))?;
        Ok(self.start_with(index, &files, log)?)
    }

    /// Revokes the lost members and their fencing token, and skips the inode numbers that they may have given out.
    fn recovery_commands(&self, joined: &JoinedZone, plan: &RecoveryPlan, skipped_inos: u64) -> Result<Payload> {
        let mut all = vec![Secrets::here(joined.zone().replica())?.renewed()?];
        all.extend(revoke_invitations(joined)?);
        for id in plan.lost.keys() {
            all.extend(revoke_member(*id)?);
        }
        all.push(Command::ReserveInos { count: skipped_inos });
        // Also in a zone without a store, since an entry that is not applied yet may set one.
        let session = self.session()?;
        let token = model::encode(&format!("{}{session:016x}", joined.member()))?;
        all.push(Command::SetSys { key: RECOVERY_TOKEN.key.into(), value: Some(token.to_vec()) });
        let numbered = (0..).zip(&all).map(|(seq, command)| Ok((seq, command.encode()?.into())));
        let (me, commands) = (joined.member(), numbered.collect::<Result<_>>()?);
        Ok(Payload::Proposals(Batch { member: me, session, floor: 0, commands }.encode()?))
    }
}

impl JoinedZone {
    /// Waits until the members of a recovered zone have elected a leader.
    pub fn wait_for_leader(&self) -> Result<()> {
        let until = Instant::now() + ELECTION_TIMEOUT;
        while self.zone().read_barrier(ReadSet::Anything).is_err() {
            if Instant::now() >= until {
                return Err(Error::Unavailable(
                    "the remaining members have no leader yet: check that all are up; the recovery continues".into(),
                ));
            }
        }
        Ok(())
    }
}

/// Starts a log write and waits until it is durable.
fn wait(save: impl FnOnce(crate::cluster::raft::Flushed) -> Result<()>) -> Result<()> {
    let (sender, receiver) = std::sync::mpsc::channel();
    save(Box::new(move |done| drop(sender.send(done))))?;
    receiver.recv().map_err(|_| Error::Unavailable("the WAL is closed".into()))?
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::raft::Member;

    fn membership(voters: &[u64]) -> Membership {
        let ids: BTreeSet<MemberId> = voters.iter().copied().map(MemberId).collect();
        let member = |id: &MemberId| (*id, Member { name: format!("m{id}"), ..Member::default() });
        Membership { members: ids.iter().map(member).collect(), voters: vec![ids] }
    }

    #[test]
    fn recovery_is_planned_only_for_a_minority() {
        let five = membership(&[1, 2, 3, 4, 5]);
        let ids = |ids: &[u64]| ids.iter().copied().map(MemberId).collect::<Vec<_>>();
        let two = plan(&five, MemberId(1), &ids(&[2])).unwrap();
        assert_eq!(two.membership.voters, [BTreeSet::from([MemberId(1), MemberId(2)])]);
        assert_eq!(two.lost.keys().map(|id| id.0).collect::<Vec<_>>(), [3, 4, 5]);
        assert_eq!(two.membership.members.len(), 2);
        assert_eq!(plan(&five, MemberId(1), &ids(&[2, 3])), Err(RecoveryError::NotNeeded));
        assert_eq!(plan(&five, MemberId(9), &[]), Err(RecoveryError::NotWithout));
        assert_eq!(plan(&five, MemberId(1), &ids(&[8])), Err(RecoveryError::NoMember));
        assert_eq!(plan(&membership(&[1]), MemberId(1), &[]), Err(RecoveryError::NotNeeded));
        // In a joint configuration, both voter sets need a majority.
        let mut changing = membership(&[1, 2, 3]);
        changing.voters.push(BTreeSet::from([MemberId(1)]));
        assert_eq!(plan(&changing, MemberId(1), &[]).unwrap().lost.len(), 2);
    }
}
