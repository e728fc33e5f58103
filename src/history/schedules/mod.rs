//! The further schedules of a directory, such as a daily one beside an hourly one.
//!
//! The state machine has one schedule for each directory. The others are in the `sys` record `schedules/DIR`, so they need no
//! new command. A snapshot counts for each schedule whose lifetime it has, and carries its own expiry, which releases
//! without this record respect.

use nexus_errors::error;
use nexus_kernel::command::HistoryOp;
use nexus_kernel::model::{self, MAX_SNAPSHOTS, keys};
use nexus_kernel::query::history::{read, schedules};
use nexus_kernel::{Command, Ino, MetaRead, Result as KernelResult, Table, Zone};
use serde::{Deserialize, Serialize};

use crate::catalog::{Catalog, Timeline};
use crate::error::{Error, Result};
use crate::types::Schedule;

const MAX_SCHEDULES: usize = 8;

/// The times of one schedule.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Times {
    pub every_secs: u64,
    pub keep_secs: u64,
}

impl From<Schedule> for Times {
    fn from(schedule: Schedule) -> Times {
        Times { every_secs: schedule.every.as_secs(), keep_secs: schedule.keep.as_secs() }
    }
}

#[derive(Serialize, Deserialize)]
struct Record {
    /// The record is void once an earlier release has replaced this schedule.
    first: model::Schedule,
    further: Vec<Times>,
}

fn key(dir: Ino) -> String {
    format!("schedules/{}", dir.0)
}

/// The schedule that the state machine has for a directory.
pub(crate) fn first_of(zone: &dyn Zone, dir: Ino) -> KernelResult<Option<model::Schedule>> {
    Ok(read(zone, schedules)?.into_iter().find(|(home, _)| *home == dir).map(|(_, first)| first))
}

/// All schedules of a directory, beginning with `first`.
pub(crate) fn all_of(zone: &dyn Zone, dir: Ino, first: &model::Schedule) -> KernelResult<Vec<Times>> {
    let mut all = vec![Times { every_secs: first.every_secs, keep_secs: first.keep_secs }];
    if let Some(bytes) = stored(zone, dir)? {
        let record: Record = model::decode("schedules", &bytes)?;
        if record.first == *first {
            all.extend(record.further);
        }
    }
    Ok(all)
}

fn stored(zone: &dyn Zone, dir: Ino) -> KernelResult<Option<Vec<u8>>> {
    Ok(read(zone, |state: &dyn MetaRead| state.get(Table::Sys, &keys::sys(&key(dir))))?.map(Vec::from))
}

fn store(zone: &dyn Zone, dir: Ino, value: Option<Vec<u8>>) -> KernelResult<()> {
    if stored(zone, dir)? != value {
        zone.propose(&Command::SetSys { key: key(dir), value })?;
    }
    Ok(())
}

pub(crate) fn set_further(zone: &dyn Zone, dir: Ino, first: model::Schedule, further: Vec<Times>) -> KernelResult<()> {
    store(zone, dir, Some(model::encode(&Record { first, further })?.into()))
}

pub(crate) fn remove_further(zone: &dyn Zone, dir: Ino) -> KernelResult<()> {
    store(zone, dir, None)
}

/// Gives the snapshots and schedules of a removed directory to its successor, which keeps any schedules of its own.
pub(crate) fn rehome(catalog: &Catalog, timeline: &Timeline, from: Ino, to: Ino) -> KernelResult<()> {
    let zone = &*timeline.zone;
    // First, so that an interruption loses nothing.
    if let Some(record) = stored(zone, from)?
        && first_of(zone, to)?.is_none()
    {
        store(zone, to, Some(record))?;
    }
    catalog.propose(timeline, HistoryOp::Rehome { from, to })?;
    remove_further(zone, from)
}

/// Fails unless a directory can have these schedules together.
pub(crate) fn check(all: &[Times]) -> Result<()> {
    let mut snapshots = 0u64;
    for times in all {
        if times.every_secs == 0 || times.keep_secs < times.every_secs {
            return Err(Error::setting("the schedule", "--every must be at least 1s, and --keep at least as long"));
        }
        snapshots = snapshots.saturating_add(times.keep_secs / times.every_secs).saturating_add(1);
    }
    let problem = if snapshots > u64::from(MAX_SNAPSHOTS) {
        error!(LimitExceeded, "it would keep {snapshots} snapshots, and the limit is {MAX_SNAPSHOTS}")
    } else if all.len() > MAX_SCHEDULES {
        error!(LimitExceeded, "a directory can have {MAX_SCHEDULES} schedules")
    } else {
        return Ok(());
    };
    Err(Error::refused("the schedule", problem))
}
