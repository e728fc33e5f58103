//! The membership reconciler: the leader's loop that completes joins and removals.
//!
//! Pending changes are records in the zone's `sys` table, so a new leader resumes where its predecessor stopped. The
//! same loop compacts the Raft log, ends abandoned pauses and moves leadership.

use std::ops::ControlFlow;
use std::sync::Weak;
use std::time::{Duration, Instant};

use nexus_kernel::model::{self, keys};
use nexus_kernel::query::scan::member_blobs;
use nexus_kernel::{Command, Error, MetaRead, Result, Table, Zone};

use super::leadership::Leadership;
use super::records::{INVITES, revoke_member};
use super::{removal_checks, transfer, witness};
use crate::cluster::node::JoinedZone;
use crate::cluster::node::heartbeat;
use crate::cluster::pki::proofs::Secrets;
use crate::cluster::raft::{GroupStatus, Member, MemberId, PAUSE_LEASE, Role};

/// Polling interval.
const TICK: Duration = Duration::from_millis(100);
/// Interval between checks whether the Raft log can be compacted.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(2);
/// Size of the in-memory Raft log above which it is compacted.
pub(crate) const MAX_LOG_BYTES: usize = 16 << 20;
/// The same limit when the WAL cannot grow. The entries have to be written again before their segments can be reused.
const MAX_LOG_BYTES_ON_FULL_DISK: usize = 64 << 10;
/// Interval between a witness's attempts to transfer leadership.
const WITNESS_TRANSFER_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum lag, in entries, of a member that is to become leader. It catches up before the transfer.
const MAX_TRANSFER_LAG: u64 = 256;
/// How long that member has to respond. A transfer to one that is asleep leaves the zone without a leader.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of the removal of a member without content.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);
/// The slowest adoption that a removal waits for.
const MIN_ADOPTION_BYTES_PER_SEC: u64 = 1 << 20;
/// Timeout of a voluntary leave, which first copies the member's content.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3600);

/// How a member departs. The discriminants are stored in [`LEAVING`] records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(crate) enum Departure {
    /// It leaves voluntarily. Its content must be adopted first.
    Leaving = 1,
    /// Another member removes it.
    Removed = 2,
}

/// Prefix of the records of members waiting to be added. The value is an encoded [`Member`].
pub(crate) const JOINING: &str = "joining/";
/// Prefix of the records of members waiting to be removed.
pub(super) const LEAVING: &str = "leaving/";

/// Runs until the zone is closed.
pub(crate) async fn run(zone: Weak<JoinedZone>) {
    let (mut seen, mut last_compaction, mut offered) = (None, Instant::now(), None);
    let (mut mark, mut leadership) = (PauseWatch::default(), Leadership::default());
    let mut is_unfinished = false;
    loop {
        tokio::time::sleep(TICK).await;
        if std::mem::take(&mut is_unfinished) {
            heartbeat::wait_until_awake(&zone, heartbeat::QUIESCENT_INTERVAL).await;
        } else {
            heartbeat::wait_while_quiescent(&zone).await;
        }
        let Some(joined) = zone.upgrade() else { return };
        if last_compaction.elapsed() >= COMPACTION_INTERVAL {
            last_compaction = Instant::now();
            let log = joined.log().clone();
            if joined.is_witness() {
                witness::compact_log(&joined).await;
            } else if log.bytes() > if log.lacks_room() { MAX_LOG_BYTES_ON_FULL_DISK } else { MAX_LOG_BYTES } {
                joined.zone().group().compact().await;
            }
            if joined.zone().group().status().role == Role::Leader
                && let Err(error) = witness::record_replicated_index(&joined).await
            {
                tracing::debug!("cannot record the fully replicated index yet: {error}");
            }
            let relief = tokio::task::spawn_blocking(move || log.release_wal()).await;
            if let Ok(Err(error)) = relief {
                tracing::warn!("cannot release WAL space of zone {}: {error}", joined.name());
            }
        }
        let status = joined.zone().group().status();
        joined.links().follow(&status.membership.members);
        if status.role != Role::Leader {
            (seen, offered) = (None, None);
            leadership.ended();
            continue;
        }
        if joined.is_witness() {
            // A transfer blocks proposals briefly, so attempts are rate-limited.
            if offered.is_none_or(|at: Instant| at.elapsed() >= WITNESS_TRANSFER_INTERVAL)
                && witness::transfer_leadership(&joined).await
            {
                offered = Some(Instant::now());
            }
            continue;
        }
        if let Err(error) = mark.end_if_abandoned(&joined).await {
            tracing::warn!("zone {} stays paused: {error}", joined.name());
        }
        if let Some(next) = leadership.successor(&joined, |next| may_lead(&joined, &status, next))
            && let Some(about) = status.membership.members.get(&next)
            && connects_both_ways(&joined, next, about).await
            && joined.zone().group().transfer(next).await.is_ok()
        {
            tracing::info!("zone {}: transferring leadership to member {next}", joined.name());
        }
        let applied = joined.zone().replica().applied();
        if seen == Some(applied) {
            continue;
        }
        match reconcile(&joined).await {
            Ok(all) => seen = all.then_some(applied),
            Err(error) => {
                tracing::warn!("cannot change the membership of zone {} yet: {error}", joined.name());
                tokio::time::sleep(TICK * 5).await;
            }
        }
        is_unfinished = seen != Some(applied);
    }
}

/// Returns whether a member responds and can connect to this node, as it must to replicate to it.
async fn connects_both_ways(joined: &JoinedZone, id: MemberId, about: &Member) -> bool {
    let Ok(client) = joined.links().client(id, about) else { return false };
    let Ok(health) = client.health(SUCCESSOR_TIMEOUT).await else { return false };
    !health.cannot_reach_caller
}

/// Returns whether `next` can take over promptly and is not about to leave.
fn may_lead(joined: &JoinedZone, status: &GroupStatus, next: MemberId) -> bool {
    let votes = status.membership.voters.iter().all(|voters| voters.contains(&next));
    let has_files = status.membership.members.get(&next).is_some_and(|about| !about.witness);
    let matched = status.matched.iter().find(|(id, _)| *id == next).and_then(|(_, at)| at.map(|at| at.index));
    let is_near = matched.zip(status.last).is_some_and(|(matched, last)| matched + MAX_TRANSFER_LAG >= last);
    let stays = || matches!(listed(joined, LEAVING), Ok(leaving) if leaving.iter().all(|(id, _)| *id != next));
    votes && has_files && is_near && matches!(joined.zone().replica().paused(), Ok(None)) && stays()
}

/// The zone's pause marker, and when this node first saw its current value.
#[derive(Default)]
struct PauseWatch(Option<(bytes::Bytes, Instant)>);

impl PauseWatch {
    /// Ends a pause whose owner has stopped renewing it.
    async fn end_if_abandoned(&mut self, joined: &JoinedZone) -> Result<()> {
        let Some(mark) = joined.zone().replica().paused()? else {
            self.0 = None;
            return Ok(());
        };
        match &self.0 {
            Some((seen, since)) if *seen == mark => {
                if since.elapsed() < PAUSE_LEASE {
                    return Ok(());
                }
            }
            _ => {
                self.0 = Some((mark, Instant::now()));
                return Ok(());
            }
        }
        self.0 = None;
        tracing::info!("resuming zone {}: the node that paused it is gone", joined.name());
        match propose(joined, Command::Pause { expect: Some(mark.to_vec()), mark: None }).await {
            Err(Error::Conflict) => Ok(()),
            other => other,
        }
    }
}

/// Applies the pending membership changes. Returns `false` if a new member is not a voter yet.
async fn reconcile(joined: &JoinedZone) -> Result<bool> {
    let group = joined.zone().group().clone();
    // Continue after a failure: one removal may be blocked until another completes.
    let mut removals = Ok(());
    for (id, value) in listed(joined, LEAVING)? {
        let how = if value.as_ref() == [Departure::Leaving as u8] { Departure::Leaving } else { Departure::Removed };
        removals = removals.and(remove_from_group(joined, id, how).await);
    }
    let mut all = true;
    for (id, value) in listed(joined, JOINING)? {
        let member: Member = model::decode("member", &value)?;
        if !group.add(id, member.clone()).await? {
            all = false;
            continue;
        }
        tracing::info!("{} is a member of zone {} at {}", member.name, joined.name(), member.addresses.join(", "));
        joined.copies().shortfall().recheck.notify_one();
        set(joined, format!("{JOINING}{id}"), None).await?;
    }
    removals.map(|()| all)
}

async fn remove_from_group(joined: &JoinedZone, id: MemberId, how: Departure) -> Result<()> {
    let group = joined.zone().group();
    let membership = group.status().membership;
    if id == joined.member() {
        // Another leader has to perform this node's removal.
        if membership.other_data_voter(id).is_none() {
            return Ok(());
        }
        return transfer::hand_over(joined).await;
    }
    if how == Departure::Removed && membership.voters.iter().any(|voters| voters.contains(&id)) {
        propose_all(joined, revoke_invitations(joined)?).await?;
    }
    if let Some(writer) = membership.members.get(&id).map(|member| member.writer) {
        let (listeners, index) = (joined.listeners().clone(), joined.index());
        let adopted = tokio::task::spawn_blocking(move || listeners.adopt(index, writer)).await;
        match adopted.map_err(|error| Error::Io(error.to_string()))? {
            Err(error) if how == Departure::Leaving => return Err(error),
            // A full local disk does not mean that the content is lost, so retry later.
            Err(error @ (Error::NoSpace | Error::QuotaExceeded)) => return Err(error),
            // A removed member may be permanently gone, along with its content.
            Err(error) => {
                tracing::error!("content of member {id} is lost, unless a member with a copy returns: {error}")
            }
            Ok(()) => {}
        }
    }
    removal_checks::check_quorum_remains(joined, id).await?;
    group.remove(id).await?;
    tracing::info!("removed member {id} from zone {}", joined.name());
    propose(joined, Secrets::here(joined.zone().replica())?.renewed()?).await?;
    propose_all(joined, revoke_member(id)?).await
}

/// Returns the commands that revoke all outstanding invitations. There is no telling which of them a removed member
/// knows.
pub(crate) fn revoke_invitations(joined: &JoinedZone) -> Result<Vec<Command>> {
    let void = |(name, _)| Command::SetSys { key: format!("{INVITES}{name}"), value: None };
    Ok(records(joined, INVITES)?.into_iter().map(void).collect())
}

/// Removes a member at a user's request.
///
/// The leader revokes invitations only when it removes a voter, because it also removes learners that come back with a
/// new invitation after a failed join. So for a learner they are revoked here.
pub(crate) fn remove(joined: &JoinedZone, id: MemberId) -> Result<()> {
    let votes = joined.zone().group().status().membership.voters.iter().any(|voters| voters.contains(&id));
    request_removal(joined, id, Departure::Removed)?;
    if votes { Ok(()) } else { joined.block_on(propose_all(joined, revoke_invitations(joined)?)) }
}

/// Returns whether another member has requested the removal of `id`.
pub(crate) fn is_revoked(joined: &JoinedZone, id: MemberId) -> Result<bool> {
    let mark = joined.zone().replica().state().fetch(Table::Sys, &keys::sys(&format!("{LEAVING}{id}")))?;
    Ok(mark.is_some_and(|how| how.as_ref() == [Departure::Removed as u8]))
}

/// Proposes the commands in order, treating a conflict as success.
async fn propose_all(joined: &JoinedZone, commands: Vec<Command>) -> Result<()> {
    for command in commands {
        match propose(joined, command).await {
            Ok(()) | Err(Error::Conflict) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

pub(crate) async fn set(joined: &JoinedZone, key: String, value: Option<Vec<u8>>) -> Result<()> {
    propose(joined, Command::SetSys { key, value }).await
}

async fn propose(joined: &JoinedZone, command: Command) -> Result<()> {
    let zone = joined.zone().clone();
    let proposed = tokio::task::spawn_blocking(move || zone.propose(&command)).await;
    proposed.map_err(|error| Error::Io(error.to_string()))?.map(drop)
}

/// Returns the records under `prefix` by the member id in their keys.
fn listed(joined: &JoinedZone, prefix: &str) -> Result<Vec<(MemberId, bytes::Bytes)>> {
    let member = |(digits, value): (String, _)| Some((MemberId(u64::from_str_radix(&digits, 16).ok()?), value));
    Ok(records(joined, prefix)?.into_iter().filter_map(member).collect())
}

/// Returns the records under `prefix` by the rest of their keys.
fn records(joined: &JoinedZone, prefix: &str) -> Result<Vec<(String, bytes::Bytes)>> {
    let mut found = Vec::new();
    joined.zone().read(&mut |state: &dyn MetaRead| {
        found.clear();
        let end = prefix.replace('/', "0");
        state.scan(Table::Sys, prefix.as_bytes(), end.as_bytes(), &mut |key, value| {
            let name = key.get(prefix.len()..).and_then(|name| std::str::from_utf8(name).ok());
            found.extend(name.map(|name| (name.to_owned(), bytes::Bytes::copy_from_slice(value))));
            ControlFlow::Continue(())
        })
    })?;
    Ok(found)
}

/// Asks the leader to remove a member, and waits until it has.
pub(crate) fn request_removal(joined: &JoinedZone, member: MemberId, how: Departure) -> Result<()> {
    let is_member = || joined.zone().group().status().membership.members.contains_key(&member);
    if !is_member() {
        return Err(Error::NotFound);
    }
    if member == joined.member() {
        // Commit pending writes first: only content that the others know of can be adopted.
        joined.zone().sync()?;
    }
    // The record revokes a removed member at once, so it cannot rejoin during its removal.
    joined.zone().propose(&Command::SetSys { key: format!("{LEAVING}{member}"), value: Some(vec![how as u8]) })?;
    let until =
        Instant::now() + if how == Departure::Leaving { LEAVE_TIMEOUT } else { removal_timeout(joined, member)? };
    while is_member() {
        // A removed node no longer receives the log, so it has to ask.
        if member == joined.member() {
            let others = joined.zone().group().status().membership.members;
            let mut others = others.iter().filter(|(id, _)| **id != member);
            if others.any(|(id, about)| joined.links().has_revoked_us(*id, about) == Some(true)) {
                return Ok(());
            }
        }
        if Instant::now() >= until {
            return Err(Error::Unavailable(
                "the removal is still in progress; see `nexus-fuse zone status`, and afterwards `nexus-fuse zone lost`"
                    .into(),
            ));
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

/// How long to wait for the removal of a member, whose content the leader copies first.
fn removal_timeout(joined: &JoinedZone, member: MemberId) -> Result<Duration> {
    let Some(about) = joined.zone().group().status().membership.members.remove(&member) else {
        return Ok(REMOVAL_TIMEOUT);
    };
    let blobs = member_blobs(&**joined.zone())?;
    let bytes: u64 = blobs.iter().filter(|(id, _)| id.origin().0 == about.writer).map(|(_, blob)| blob.live).sum();
    Ok(LEAVE_TIMEOUT.min(REMOVAL_TIMEOUT + Duration::from_secs(bytes / MIN_ADOPTION_BYTES_PER_SEC)))
}
