//! Looks after a zone's members: whoever leads takes in those who were let in, and takes out
//! those who are to go. What is to be done stands in the zone's state, so it is done whoever
//! leads, and goes on where a leader was cut off.

use std::ops::ControlFlow;
use std::sync::Weak;
use std::time::{Duration, Instant};

use nexus_kernel::model::{self, keys};
use nexus_kernel::{Command, Error, MetaRead, Result, Table, Zone};

use super::joined::JoinedZone;
use super::leadership::Leadership;
use super::records::{INVITES, farewell};
use super::vouchers::Secrets;
use super::witness;
use super::{parting, pulse};
use crate::cluster::raft::{GroupStatus, Member, MemberId, PAUSE_LEASE, Role};

/// How often it looks.
const PAUSE: Duration = Duration::from_millis(100);
/// How often the log is relieved.
const RELIEF: Duration = Duration::from_secs(2);
/// Bytes of entries in memory from which on a snapshot is to make them unnecessary.
const MOST_LOG_BYTES: usize = 16 << 20;
/// How often a witness offers that another leads.
const OFFER: Duration = Duration::from_secs(1);
/// How many entries a member may lack that is to lead: it gets them before.
const NEAR: u64 = 256;
/// How long a member that is to go may take to be out.
const REMOVAL: Duration = Duration::from_secs(30);
/// The same for one that leaves, whose content is copied first.
const PARTING: Duration = Duration::from_secs(3600);

/// How a member goes. The numbers are values of [`LEAVING`] records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Parting {
    /// By itself: what it alone has is taken over first.
    Leaving = 1,
    /// Taken out by another.
    Removed = 2,
}

/// Members that were let in; their value is an encoded [`Member`].
pub const JOINING: &str = "joining/";
/// Members that are to go.
pub const LEAVING: &str = "leaving/";

/// Looks after a zone until it is gone.
pub async fn run(zone: Weak<JoinedZone>) {
    let (mut seen, mut relieved, mut offered) = (None, Instant::now(), None);
    let (mut mark, mut leadership) = (Watched::default(), Leadership::default());
    loop {
        tokio::time::sleep(PAUSE).await;
        pulse::rested(&zone).await;
        let Some(joined) = zone.upgrade() else { return };
        if relieved.elapsed() >= RELIEF {
            relieved = Instant::now();
            let log = joined.log().clone();
            if joined.is_witness() {
                witness::cut_off(&joined).await;
            } else if log.bytes() > MOST_LOG_BYTES {
                joined.zone().group().compact().await;
            }
            if joined.zone().group().status().role == Role::Leader
                && let Err(error) = witness::note(&joined).await
            {
                tracing::debug!("how far all members are is not noted yet: {error}");
            }
            let relief = tokio::task::spawn_blocking(move || log.relieve()).await;
            if let Ok(Err(error)) = relief {
                tracing::warn!("the log of zone {} can't be relieved: {error}", joined.name());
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
            // Offering it stops changes for a moment.
            if offered.is_none_or(|at: Instant| at.elapsed() >= OFFER) && witness::hand_on(&joined).await {
                offered = Some(Instant::now());
            }
            continue;
        }
        if let Err(error) = mark.end_left_behind(&joined).await {
            tracing::warn!("zone {} stays paused: {error}", joined.name());
        }
        let due = leadership.due(joined.member(), joined.zone().replica().made(), Instant::now());
        if let Some(next) = due.filter(|next| may_lead(&joined, &status, *next))
            && joined.zone().group().transfer(next).await.is_ok()
        {
            tracing::info!("zone {}: member {next} is to lead, as it makes most of the changes", joined.name());
        }
        let applied = joined.zone().replica().applied();
        if seen == Some(applied) {
            continue;
        }
        match tend(&joined).await {
            Ok(all) => seen = all.then_some(applied),
            Err(error) => {
                tracing::warn!("the members of zone {} can't be changed yet: {error}", joined.name());
                tokio::time::sleep(PAUSE * 5).await;
            }
        }
    }
}

/// Whether a member can lead at once, and for long.
fn may_lead(joined: &JoinedZone, status: &GroupStatus, next: MemberId) -> bool {
    let votes = status.membership.voters.iter().all(|voters| voters.contains(&next));
    let has_files = status.membership.members.get(&next).is_some_and(|about| !about.witness);
    let matched = status.matched.iter().find(|(id, _)| *id == next).and_then(|(_, at)| at.map(|at| at.index));
    let is_near = matched.zip(status.last).is_some_and(|(matched, last)| matched + NEAR >= last);
    let stays = || matches!(listed(joined, LEAVING), Ok(leaving) if leaving.iter().all(|(id, _)| *id != next));
    votes && has_files && is_near && matches!(joined.zone().replica().paused(), Ok(None)) && stays()
}

/// A mark that pauses the zone, and since when it is as it is.
#[derive(Default)]
struct Watched(Option<(bytes::Bytes, Instant)>);

impl Watched {
    /// Ends a pause whose maker does not renew it.
    async fn end_left_behind(&mut self, joined: &JoinedZone) -> Result<()> {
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
        tracing::info!("zone {} goes on: who has paused it is gone", joined.name());
        match propose(joined, Command::Pause { expect: Some(mark.to_vec()), mark: None }).await {
            Err(Error::Conflict) => Ok(()),
            other => other,
        }
    }
}

/// Changes the members as the state asks for; `false` if some are still to get a vote.
async fn tend(joined: &JoinedZone) -> Result<bool> {
    let group = joined.zone().group().clone();
    // One that can't go yet may be waiting for another to.
    let mut parted = Ok(());
    for (id, value) in listed(joined, LEAVING)? {
        let how = if value.as_ref() == [Parting::Leaving as u8] { Parting::Leaving } else { Parting::Removed };
        parted = parted.and(take_out(joined, id, how).await);
    }
    let mut all = true;
    for (id, value) in listed(joined, JOINING)? {
        let member: Member = model::decode("member", &value)?;
        if !group.add(id, member.clone()).await? {
            all = false;
            continue;
        }
        tracing::info!(
            "{} is a member of zone {}, found at {}",
            member.name,
            joined.name(),
            member.addresses.join(", ")
        );
        joined.copies().shortfall().recheck.notify_one();
        set(joined, format!("{JOINING}{id}"), None).await?;
    }
    parted.map(|()| all)
}

async fn take_out(joined: &JoinedZone, id: MemberId, how: Parting) -> Result<()> {
    let group = joined.zone().group();
    let membership = group.status().membership;
    if id == joined.member() {
        // Somebody else leads it out.
        let Some(other) = membership.another_keeper(id) else { return Ok(()) };
        return group.transfer(other).await;
    }
    if how == Parting::Removed && membership.voters.iter().any(|voters| voters.contains(&id)) {
        propose_all(joined, invitations_void(joined)?).await?;
    }
    if let Some(writer) = membership.members.get(&id).map(|member| member.writer) {
        let (listeners, index) = (joined.listeners().clone(), joined.index());
        let adopted = tokio::task::spawn_blocking(move || listeners.adopt(index, writer)).await;
        match adopted.map_err(|error| Error::Io(error.to_string()))? {
            Err(error) if how == Parting::Leaving => return Err(error),
            // That it can't be kept here does not say that it is lost.
            Err(error @ (Error::NoSpace | Error::QuotaExceeded)) => return Err(error),
            // Who is removed may be gone for good, with what it had.
            Err(error) => tracing::error!("content of member {id} is lost, unless one with a copy comes back: {error}"),
            Ok(()) => {}
        }
    }
    parting::leaves_majority(joined, id).await?;
    group.remove(id).await?;
    tracing::info!("member {id} is no member of zone {} any more", joined.name());
    propose(joined, Secrets::here(joined.zone().replica())?.renewed()?).await?;
    propose_all(joined, farewell(id)?).await
}

/// What takes back all invitations that are not used yet: nothing tells which of them a member knows that is removed.
pub(super) fn invitations_void(joined: &JoinedZone) -> Result<Vec<Command>> {
    let void = |(name, _)| Command::SetSys { key: format!("{INVITES}{name}"), value: None };
    Ok(records(joined, INVITES)?.into_iter().map(void).collect())
}

/// Has a member removed on somebody's word. The leader voids invitations for voters alone: it also removes who was cut
/// off while joining, and comes again with one.
pub fn remove(joined: &JoinedZone, id: MemberId) -> Result<()> {
    let votes = joined.zone().group().status().membership.voters.iter().any(|voters| voters.contains(&id));
    ask_to_remove(joined, id, Parting::Removed)?;
    if votes { Ok(()) } else { joined.block_on(propose_all(joined, invitations_void(joined)?)) }
}

/// Whether a member is being removed by another.
pub(super) fn is_revoked(joined: &JoinedZone, id: MemberId) -> Result<bool> {
    let mark = joined.zone().replica().state().fetch(Table::Sys, &keys::sys(&format!("{LEAVING}{id}")))?;
    Ok(mark.is_some_and(|how| how.as_ref() == [Parting::Removed as u8]))
}

/// One after the other; a conflict is as good as done.
async fn propose_all(joined: &JoinedZone, commands: Vec<Command>) -> Result<()> {
    for command in commands {
        match propose(joined, command).await {
            Ok(()) | Err(Error::Conflict) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

pub(super) async fn set(joined: &JoinedZone, key: String, value: Option<Vec<u8>>) -> Result<()> {
    propose(joined, Command::SetSys { key, value }).await
}

async fn propose(joined: &JoinedZone, command: Command) -> Result<()> {
    let zone = joined.zone().clone();
    let proposed = tokio::task::spawn_blocking(move || zone.propose(&command)).await;
    proposed.map_err(|error| Error::Io(error.to_string()))?.map(drop)
}

/// Members whose names stand behind a prefix.
fn listed(joined: &JoinedZone, prefix: &str) -> Result<Vec<(MemberId, bytes::Bytes)>> {
    let member = |(digits, value): (String, _)| Some((MemberId(u64::from_str_radix(&digits, 16).ok()?), value));
    Ok(records(joined, prefix)?.into_iter().filter_map(member).collect())
}

/// Records whose names begin with a prefix, by the rest of them.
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

/// Has whoever leads take a member out, and waits until it has.
pub fn ask_to_remove(joined: &JoinedZone, member: MemberId, how: Parting) -> Result<()> {
    let is_there = || joined.zone().group().status().membership.members.contains_key(&member);
    if !is_there() {
        return Err(Error::NotFound);
    }
    if member == joined.member() {
        // Nobody takes over what the others don't know.
        joined.zone().sync()?;
    }
    // Revoked first: it is not to come back while it is taken out.
    joined.zone().propose(&Command::SetSys { key: format!("{LEAVING}{member}"), value: Some(vec![how as u8]) })?;
    let until = Instant::now() + if how == Parting::Leaving { PARTING } else { REMOVAL };
    while is_there() {
        // The others have stopped to tell who is out, which therefore has to ask.
        if member == joined.member() {
            let others = joined.zone().group().status().membership.members;
            let mut others = others.iter().filter(|(id, _)| **id != member);
            if others.any(|(id, about)| joined.links().turns_away(*id, about) == Some(true)) {
                return Ok(());
            }
        }
        if Instant::now() >= until {
            return Err(Error::Unavailable("the member is to go, but is not out yet; see `zone status`".into()));
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}
