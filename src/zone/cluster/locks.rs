//! Lock sessions, which tie a node's file locks to its liveness.
//!
//! A node that holds locks renews its session with the leader. When a session goes unrenewed for too long, the leader
//! proposes a command that releases its locks. There is no traffic while no node holds locks.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use nexus_kernel::machine::{lock_sessions, locks_ended};
use nexus_kernel::model::LockSession;
use nexus_kernel::ports::lock_sessions::{LockSessions, LockSignal};
use nexus_kernel::{Command, Error, Result, Zone};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::cluster::node::{JoinedZone, heartbeat};
use crate::cluster::raft::{Consensus, MemberId, OutageGate, Refusal, Replica, Role};
use crate::cluster::rpc;
use crate::cluster::rpc::CallError;
use crate::cluster::rpc::links::ClientLinks;

/// How long a node considers its locks valid after sending a successful renewal.
const LEASE: Duration = Duration::from_secs(10);
/// How long the leader waits for a renewal before it releases a session's locks. It exceeds [`LEASE`], so the holder
/// knows that it has lost its locks before another node gets them, even with clock drift.
pub(super) const SESSION_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval between renewals.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3);
/// How long a session without locks is still renewed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Polling interval of the background task.
const TICK: Duration = Duration::from_millis(500);
/// Timeout of one request to the leader.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the first lock request waits for the leader to start a session.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for a new leader before retrying the last one.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The dependencies of a [`LockSessionManager`].
pub(crate) struct LockSessionDeps {
    /// The zone's local state machine.
    pub replica: Arc<Replica>,
    /// The zone's Raft group.
    pub group: Arc<dyn Consensus>,
    /// Connections to the members.
    pub links: Arc<ClientLinks>,
    /// The runtime on which RPCs run.
    pub runtime: Handle,
}

/// Manages this node's lock session in a zone and, on the leader, expires those of other members.
pub(crate) struct LockSessionManager {
    /// Set once the zone is assembled.
    pub(crate) gate: std::sync::OnceLock<Arc<OutageGate>>,
    parts: LockSessionDeps,
    own: Mutex<OwnSession>,
    renewals: Mutex<Renewals>,
    ended: AtomicBool,
    /// Set while `EndLocks` commands are being proposed.
    ending: AtomicBool,
}

/// This node's current session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct OwnSession {
    number: u64,
    /// When the lease expires. `None` before the first renewal.
    until: Option<Instant>,
    /// When a lock request last used the session.
    used: Instant,
}

/// The next action for this node's session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Action {
    Nothing,
    Renew(u64),
}

impl OwnSession {
    fn holds(&self, number: u64, now: Instant) -> bool {
        number == self.number && self.until.is_some_and(|until| now < until)
    }

    /// Moves on to the next session number, unless this one was never used.
    fn advance(&mut self) {
        if self.until.take().is_some() {
            self.number += 1;
        }
    }

    /// Extends the lease after the leader acknowledged a renewal sent at `sent`. Returns `false` if the acknowledgement
    /// is for an earlier session, or came too late, which ends the session.
    fn renewed(&mut self, number: u64, sent: Instant, now: Instant) -> bool {
        if number != self.number {
            return false;
        }
        if self.until.is_some_and(|until| now >= until) || now >= sent + LEASE {
            self.until = Some(now);
            self.advance();
            return false;
        }
        self.until = Some(sent + LEASE);
        true
    }

    /// Returns the next action. `has_locks` reports whether a session holds any locks.
    fn due(&mut self, now: Instant, has_locks: impl FnOnce(u64) -> bool) -> Action {
        let Some(until) = self.until else { return Action::Nothing };
        if now >= until {
            self.advance();
            return Action::Nothing;
        }
        if now + LEASE < until + RENEWAL_INTERVAL {
            return Action::Nothing;
        }
        if now >= self.used + IDLE_TIMEOUT && !has_locks(self.number) {
            self.advance();
            return Action::Nothing;
        }
        Action::Renew(self.number)
    }
}

/// The leader's record of each member's last renewal.
#[derive(Default, Debug)]
struct Renewals {
    /// The term in which the renewals were received.
    term: u64,
    last_renewed: HashMap<u64, (u64, Instant)>,
}

impl Renewals {
    /// Discards the renewals of earlier terms, because another member may have been leader in between.
    fn lead(&mut self, term: u64) {
        if term != self.term {
            *self = Renewals { term, ..Renewals::default() };
        }
    }

    fn record_renewal(&mut self, session: LockSession, now: Instant) {
        self.last_renewed.insert(session.member, (session.number, now));
    }

    /// Returns those of `sessions` whose locks must be released. A session seen for the first time gets a full timeout,
    /// because it may have been renewed with an earlier leader.
    fn overdue(
        &mut self,
        sessions: &BTreeSet<LockSession>,
        is_member: impl Fn(u64) -> bool,
        now: Instant,
    ) -> Vec<LockSession> {
        self.last_renewed.retain(|member, _| sessions.iter().any(|session| session.member == *member));
        let mut expired = Vec::new();
        for &session in sessions {
            if !is_member(session.member) {
                expired.push(LockSession { number: u64::MAX, ..session });
                continue;
            }
            match self.last_renewed.get(&session.member) {
                Some((number, _)) if *number > session.number => expired.push(session),
                Some((number, at)) if *number == session.number && now >= *at + SESSION_TIMEOUT => {
                    expired.push(session)
                }
                Some((number, _)) if *number == session.number => {}
                _ => self.record_renewal(session, now),
            }
        }
        expired
    }
}

/// Returns a lock session number above all that this member used before the zone was opened with `proposal_session`.
/// Reusing a number would keep the locks of a killed daemon alive.
fn first_session_number(proposal_session: u64) -> u64 {
    /// The first release left the epoch out, and its numbers are below 2^48.
    const BASE: u64 = 1 << 48;
    let (epoch, opened) = (proposal_session >> 32, proposal_session & u64::from(u32::MAX));
    (epoch << 36).saturating_add(BASE + (opened << 20) + 1)
}

impl LockSessionManager {
    /// Creates the manager for a zone that has just been opened.
    pub(super) fn new(parts: LockSessionDeps) -> LockSessionManager {
        let number = first_session_number(parts.replica.session());
        let own = OwnSession { number, until: None, used: Instant::now() };
        LockSessionManager {
            gate: Default::default(),
            parts,
            own: Mutex::new(own),
            renewals: Mutex::default(),
            ended: AtomicBool::new(false),
            ending: AtomicBool::new(false),
        }
    }

    /// Invalidates all of this node's locks, for shutdown.
    pub(super) fn end(&self) {
        self.ended.store(true, Ordering::Release);
        self.parts.replica.locks.notify();
    }

    fn me(&self) -> u64 {
        self.parts.replica.me().0
    }

    /// Handles a renewal on the leader. Returns `false` if the session has ended.
    pub(super) async fn record_renewal(&self, session: LockSession) -> std::result::Result<bool, Refusal> {
        let received = Instant::now();
        // Confirm leadership first: a deposed leader must not extend a lease.
        self.parts.group.read_index().await?;
        let mut expired = false;
        let read = self.parts.replica.state().read(&mut |state| {
            expired = locks_ended(state, session)?;
            Ok(())
        });
        read.map_err(|error| Refusal::Unclear(error.to_string()))?;
        if !expired {
            self.renewals.lock().record_renewal(session, received);
        }
        Ok(!expired)
    }

    /// Renews a session with the leader. Returns `false` if the session has ended.
    async fn renew(&self, number: u64, at_most: Duration) -> Result<bool> {
        self.parts.group.rest().note_use(Instant::now());
        let until = Instant::now() + at_most;
        let mut leader = self.parts.group.status().leader;
        loop {
            let sent = Instant::now();
            let left = until.saturating_duration_since(sent);
            if left.is_zero() {
                return Err(Error::Unavailable("timed out waiting for the zone's leader".into()));
            }
            let refusal = match tokio::time::timeout(left.min(REQUEST_TIMEOUT), self.send_renewal(leader, number)).await
            {
                Ok(Ok(true)) => return Ok(self.own.lock().renewed(number, sent, Instant::now())),
                Ok(Ok(false)) => {
                    self.lose(number);
                    return Ok(false);
                }
                Ok(Err(refusal)) => refusal,
                Err(_) => Refusal::Unclear("timed out".into()),
            };
            leader = match refusal {
                Refusal::NotLeader(Some(hint)) if Some(hint) != leader => Some(hint),
                _ => {
                    let other = self.parts.group.other_leader(leader, RETRY_DELAY.min(left)).await;
                    other.or(self.parts.group.status().leader)
                }
            };
        }
    }

    async fn send_renewal(&self, leader: Option<MemberId>, number: u64) -> std::result::Result<bool, Refusal> {
        let LockSessionDeps { replica, group, links, .. } = &self.parts;
        match leader {
            Some(leader) if leader == replica.me() => {
                self.record_renewal(LockSession { member: self.me(), number }).await
            }
            Some(leader) => {
                let membership = group.status().membership;
                let about = membership.members.get(&leader).ok_or(Refusal::NotLeader(None))?;
                let client = links.client(leader, about).map_err(|error| Refusal::Unclear(error.to_string()))?;
                match client.renew_locks(number, REQUEST_TIMEOUT).await {
                    Ok(()) => Ok(true),
                    Err(CallError::Refused(rpc::RpcError::Denied(_))) => Ok(false),
                    Err(CallError::Refused(rpc::RpcError::NotLeader { leader, .. })) => Err(Refusal::NotLeader(leader)),
                    Err(error) => Err(Refusal::Unclear(error.to_string())),
                }
            }
            None => Err(Refusal::NotLeader(None)),
        }
    }

    fn lose(&self, number: u64) {
        let mut own = self.own.lock();
        if own.number == number {
            own.until.get_or_insert_with(Instant::now);
            own.advance();
        }
    }

    fn sessions(&self) -> Result<BTreeSet<LockSession>> {
        let mut sessions = BTreeSet::new();
        self.parts.replica.state().read(&mut |state| {
            sessions = lock_sessions(state)?;
            Ok(())
        })?;
        Ok(sessions)
    }

    /// Returns the sessions whose locks this node must release now. While it is offline, its own are left to time out.
    async fn expired(&self, sessions: &BTreeSet<LockSession>, is_offline: bool) -> Vec<LockSession> {
        let (me, number) = (self.me(), self.own.lock().number);
        let is_given_up = |session: &&LockSession| !is_offline && session.member == me && session.number < number;
        let mut expired: Vec<LockSession> = sessions.iter().filter(is_given_up).copied().collect();
        let overdue = self.overdue(sessions);
        // A leader that was suspended may have been replaced by one that receives the renewals.
        if !overdue.is_empty()
            && matches!(tokio::time::timeout(REQUEST_TIMEOUT, self.parts.group.read_index()).await, Ok(Ok(_)))
        {
            expired.extend(overdue);
        }
        expired
    }

    /// On the leader, returns the sessions that have timed out.
    fn overdue(&self, sessions: &BTreeSet<LockSession>) -> Vec<LockSession> {
        let status = self.parts.group.status();
        let mut renewals = self.renewals.lock();
        if status.role != Role::Leader {
            *renewals = Renewals::default();
            return Vec::new();
        }
        renewals.lead(status.term);
        let is_member = |member| status.membership.members.contains_key(&MemberId(member));
        renewals.overdue(sessions, is_member, Instant::now())
    }
}

impl LockSessions for LockSessionManager {
    fn begin(&self) -> Result<LockSession> {
        if self.ended.load(Ordering::Acquire) {
            return Err(Error::Unavailable("this node is shutting down".into()));
        }
        if let Some(gate) = self.gate.get() {
            gate.check()?;
        }
        let until = Instant::now() + BEGIN_TIMEOUT;
        loop {
            let number = {
                let mut own = self.own.lock();
                let now = Instant::now();
                own.used = now;
                if own.holds(own.number, now) {
                    return Ok(LockSession { member: self.me(), number: own.number });
                }
                own.advance();
                own.number
            };
            let left = until.saturating_duration_since(Instant::now());
            self.parts.runtime.block_on(self.parts.replica.disconnection.interrupt(self.renew(number, left)))?;
        }
    }

    fn is_valid(&self, session: LockSession) -> bool {
        let own = self.own.lock();
        let is_own = session.member == self.me() && own.holds(session.number, Instant::now());
        is_own && !self.ended.load(Ordering::Acquire)
    }

    fn abandon(&self, session: LockSession) {
        if session.member == self.me() {
            self.lose(session.number);
        }
    }

    fn extend(&self, session: LockSession) -> Result<Option<Duration>> {
        if !self.is_valid(session) || !self.parts.runtime.block_on(self.renew(session.number, REQUEST_TIMEOUT))? {
            return Ok(None);
        }
        Ok(self.own.lock().until.map(|until| until.saturating_duration_since(Instant::now())))
    }

    fn resume(&self, session: LockSession, lease: Duration) {
        let (mut own, now) = (self.own.lock(), Instant::now());
        if session.member == self.me() && own.until.is_none() {
            *own = OwnSession { number: session.number, until: Some(now + lease.min(LEASE)), used: now };
        }
    }

    fn signal(&self) -> Arc<LockSignal> {
        self.parts.replica.locks.clone()
    }
}

/// Renews and expires lock sessions until the zone is closed.
pub(super) async fn run(zone: Weak<JoinedZone>) {
    let (mut seen, mut sessions) = (None, BTreeSet::new());
    let mut is_unused = false;
    loop {
        // A new session or lock wakes the group.
        if std::mem::take(&mut is_unused) {
            heartbeat::wait_while_quiescent(&zone).await;
        }
        tokio::time::sleep(TICK).await;
        let Some(joined) = zone.upgrade() else { return };
        // The previous process's session would be ended as that of a killed daemon.
        if joined.listeners().is_resuming() {
            continue;
        }
        let lock_manager = joined.lock_manager().clone();
        let count = lock_manager.parts.replica.locks.count();
        if seen != Some(count) {
            match lock_manager.sessions() {
                Ok(found) => (seen, sessions) = (Some(count), found),
                Err(error) => tracing::warn!("cannot read the locks of zone {}: {error}", joined.name()),
            }
        }
        let me = lock_manager.me();
        let has_locks = |number| sessions.contains(&LockSession { member: me, number });
        let due = lock_manager.own.lock().due(Instant::now(), has_locks);
        if let Action::Renew(number) = due
            && let Err(error) = lock_manager.renew(number, REQUEST_TIMEOUT).await
        {
            tracing::warn!("zone {}: cannot renew this node's locks, which will expire soon: {error}", joined.name());
            if let Some(leader) = joined.zone().group().status().leader {
                let zone = joined.zone().clone();
                tokio::spawn(async move { zone.failover().replace_unreachable(leader).await });
            }
        }
        is_unused = seen == Some(count) && sessions.is_empty() && lock_manager.own.lock().until.is_none();
        let is_offline = joined.zone().switch().is_offline();
        let expired = lock_manager.expired(&sessions, is_offline).await;
        if expired.is_empty() || lock_manager.ending.swap(true, Ordering::AcqRel) {
            continue;
        }
        if is_offline {
            tokio::spawn(leave_to_another_leader(joined));
        } else {
            tokio::task::spawn_blocking(move || end_sessions(&joined, &expired));
        }
    }
}

/// Only the leader ends sessions that have timed out, and it cannot propose that after `zone offline`.
async fn leave_to_another_leader(joined: Arc<JoinedZone>) {
    if joined.zone().failover().hand_over(REQUEST_TIMEOUT).await {
        tracing::info!("zone {}: this member is offline, so another leader will release expired locks", joined.name());
    }
    joined.lock_manager().ending.store(false, Ordering::Release);
}

fn end_sessions(joined: &JoinedZone, expired: &[LockSession]) {
    for &session in expired {
        match joined.zone().propose(&Command::EndLocks { session }) {
            Ok(_) => {
                tracing::info!("zone {}: released the locks of member {}", joined.name(), MemberId(session.member))
            }
            Err(error) => tracing::warn!("cannot release expired locks in zone {} yet: {error}", joined.name()),
        }
    }
    joined.lock_manager().ending.store(false, Ordering::Release);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session(member: u64, number: u64) -> LockSession {
        LockSession { member, number }
    }

    fn after(began: Instant, seconds: u64) -> Instant {
        began + Duration::from_secs(seconds)
    }

    #[test]
    fn a_lease_is_renewed_while_in_use_and_ends_on_expiry() {
        let began = Instant::now();
        let mut own = OwnSession { number: 5, until: None, used: began };
        assert_eq!(own.due(began, |_| true), Action::Nothing);
        assert!(own.renewed(5, began, began) && own.holds(5, after(began, 9)) && !own.holds(5, after(began, 10)));
        assert_eq!(own.due(after(began, 2), |_| true), Action::Nothing);
        assert_eq!(own.due(after(began, 3), |_| true), Action::Renew(5));
        assert!(own.renewed(5, after(began, 3), after(began, 5)));
        assert!(own.holds(5, after(began, 12)), "the lease starts when the renewal is sent");
        assert!(!own.renewed(4, after(began, 5), after(began, 5)), "an earlier session");
        // A late acknowledgement does not revive the session.
        assert!(!own.renewed(5, after(began, 12), after(began, 14)));
        assert_eq!((own.number, own.until), (6, None));
        assert!(!own.renewed(6, began, after(began, 10)) && own.number == 7);
        assert!(own.renewed(7, began, began));
        assert_eq!(own.due(after(began, 10), |_| true), Action::Nothing);
        assert_eq!((own.number, own.until), (8, None));
    }

    #[test]
    fn session_numbers_increase_across_restarts_and_reopened_zones() {
        let first = |epoch: u64, opened: u64| first_session_number(epoch << 32 | opened);
        let released = 1000 << 32 | 1;
        let numbers = [released, first(0, 0), first(1, 0), first(1, 1), first(1, 60_000), first(2, 0)];
        assert!(numbers.windows(2).all(|pair| pair[0] + 1_000_000 < pair[1]), "{numbers:?}");
    }

    #[test]
    fn an_idle_session_without_locks_is_not_renewed() {
        let began = Instant::now();
        let mut own = OwnSession { number: 5, until: None, used: began };
        assert!(own.renewed(5, after(began, 15), after(began, 15)));
        assert_eq!(own.due(after(began, 19), |_| false), Action::Renew(5));
        assert_eq!(own.due(after(began, 20), |_| true), Action::Renew(5));
        assert_eq!(own.due(after(began, 20), |_| false), Action::Nothing);
        assert_eq!((own.number, own.until), (6, None));
    }

    #[test]
    fn the_leader_expires_unrenewed_sessions() {
        let (began, mut renewals) = (Instant::now(), Renewals::default());
        let sessions = BTreeSet::from([session(1, 5), session(2, 6)]);
        let all = |_| true;
        renewals.record_renewal(session(1, 5), began);
        assert_eq!(renewals.overdue(&sessions, all, after(began, 14)), []);
        renewals.record_renewal(session(1, 5), after(began, 14));
        assert_eq!(renewals.overdue(&sessions, all, after(began, 28)), []);
        assert_eq!(renewals.overdue(&sessions, all, after(began, 29)), [session(1, 5), session(2, 6)]);
        // Renewing a later session ends the earlier one.
        renewals.record_renewal(session(2, 7), after(began, 29));
        renewals.record_renewal(session(1, 5), after(began, 29));
        assert_eq!(renewals.overdue(&sessions, all, after(began, 29)), [session(2, 6)]);
        // A removed member loses all its sessions.
        assert_eq!(
            renewals.overdue(&sessions, |member| member == 2, after(began, 29)),
            [session(1, u64::MAX), session(2, 6)]
        );
        // A session without locks is forgotten, and gets a full timeout when it reappears.
        renewals.overdue(&BTreeSet::new(), all, after(began, 30));
        assert_eq!(renewals.overdue(&sessions, all, after(began, 60)), []);
        // A new term also grants a full timeout.
        renewals.lead(7);
        assert_eq!(renewals.overdue(&sessions, all, after(began, 80)), []);
        renewals.lead(7);
        assert_eq!(renewals.overdue(&sessions, all, after(began, 95)), [session(1, 5), session(2, 6)]);
    }
}
