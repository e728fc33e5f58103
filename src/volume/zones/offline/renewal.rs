//! [`Renewal`]: decides when a member that is online replaces its base, and when the bases of absent members expire.

use std::time::{Duration, Instant};

use nexus_kernel::model::Snapshot;
use nexus_kernel::query::history::read;
use nexus_kernel::{Result, SnapshotId};

use nexus_history::offline::{Member, base};

/// How long a zone must be quiet before it gets a new base. Taking one recalls all write delegations.
const QUIET: Duration = Duration::from_secs(2);
/// The least and the most age of a base that is replaced because of changes. Going offline copies all changes since.
const MIN_AGE: Duration = Duration::from_secs(5);
const MAX_AGE: Duration = Duration::from_secs(20);
/// How often the bases are examined while the zone changes, and while it does not.
const BUSY_INTERVAL: Duration = Duration::from_millis(500);
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
const MAX_SETTLED_INTERVAL: Duration = Duration::from_secs(600);
/// How long a member must have been online to remove another's base. Others may have been away just as long.
const EXPIRY_GRACE: Duration = Duration::from_secs(3600);

pub(crate) struct Renewal {
    online_since: Instant,
    /// The number of applied entries, and when it last changed.
    applied: (u64, Instant),
    examined: Option<Instant>,
    /// The base that this member has prepared for, and since when.
    held: Option<(SnapshotId, Instant)>,
}

impl Renewal {
    pub(crate) fn new() -> Renewal {
        Renewal { online_since: Instant::now(), applied: (0, Instant::now()), examined: None, held: None }
    }

    /// Gives a member a base with the current state.
    pub(super) fn now(member: &Member) -> Result<()> {
        if read(&*member.shared, |state| {
            base::all(state)?.last().map_or(Ok(true), |last| base::is_outdated(state, last))
        })? {
            member.take_base()?;
        }
        member.prepare()
    }

    /// Whether the last change of the zone is so long ago that only time can make a new base due.
    pub(super) fn is_settled(&self, applied: u64) -> bool {
        let (seen, changed_at) = self.applied;
        let since = self.held.map_or(changed_at, |(_, held_since)| held_since.max(changed_at));
        applied == seen && self.examined.is_some_and(|at| at >= since + MIN_AGE + BUSY_INTERVAL)
    }

    /// How long the bases of a settled zone can go unexamined.
    pub(super) fn settled_interval(member: &Member) -> Duration {
        let Ok(retention) = base::retention(&*member.shared) else { return IDLE_INTERVAL };
        (base::max_age(retention) / 10).clamp(IDLE_INTERVAL, MAX_SETTLED_INTERVAL)
    }

    /// Does what is due. Returns whether it has examined the bases.
    pub(super) fn tick(&mut self, member: &Member, applied: u64, is_eventual: bool) -> Result<bool> {
        if applied != self.applied.0 {
            self.applied = (applied, Instant::now());
        }
        let interval = if self.applied.1.elapsed() < MIN_AGE + QUIET { BUSY_INTERVAL } else { IDLE_INTERVAL };
        if self.examined.is_some_and(|at| at.elapsed() < interval) {
            return Ok(false);
        }
        let (zone, retention) = (&*member.shared, base::retention(&*member.shared)?);
        let age = |base: &Snapshot| {
            Duration::from_secs(zone.now().sec.saturating_sub(base.created.sec).max(0).unsigned_abs())
        };
        let mut bases = read(zone, base::all)?;
        if is_eventual {
            let newest = bases.pop();
            let held_for = self.held.map_or(Duration::ZERO, |(_, since)| since.elapsed());
            let is_settled = held_for >= MAX_AGE || held_for >= MIN_AGE && self.applied.1.elapsed() >= QUIET;
            let is_due = match &newest {
                None => true,
                Some(newest) if self.held.is_none_or(|(id, _)| id != newest.point.id) => false,
                Some(newest) => {
                    // The time that this member has held it guards against a clock that is ahead of its creator's.
                    held_for >= MIN_AGE
                        && age(newest) >= base::max_age(retention)
                        && held_for >= base::max_age(retention) / 2
                        || is_settled && read(zone, |state| base::is_outdated(state, newest))?
                }
            };
            if is_due {
                member.take_base()?;
            }
            if is_due || self.held.map(|(id, _)| id) != newest.map(|newest| newest.point.id) {
                member.prepare()?;
                self.held = read(zone, |state| member.base(state))?.map(|base| (base.point.id, Instant::now()));
            }
        } else {
            self.held = None;
            member.release(&bases)?;
        }
        if self.online_since.elapsed() >= retention.min(EXPIRY_GRACE) {
            let limit = retention.saturating_add(base::max_age(retention));
            bases.iter().filter(|base| age(base) > limit).try_for_each(|base| member.expire(base))?;
        }
        self.examined = Some(Instant::now());
        Ok(true)
    }
}
