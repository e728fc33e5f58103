//! Finds out which members of a zone share this node's record store, and with it its users and grants.
//!
//! Each member that uses services announces its store in the zone. Only notices depend on that, and no decision on access.

use std::time::{Duration, Instant};

use nexus_kernel::model::keys;
use nexus_kernel::ports::record_store::Dialect;
use nexus_kernel::query::history::read;
use nexus_kernel::{Command, Table, Zone, ZoneIndex};
use serde::{Deserialize, Serialize};

use crate::db::{Db, Fields, select, to_json};
use crate::error::Result;
use crate::host::{Host, ZoneMember};
use crate::util::{Stop, random};

/// The counter with a database's random id. URLs would not do, since nodes may reach one server by different addresses.
const DATABASE_ID: &str = "database_id";
/// How often a node checks that its announcements are current.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(30);
/// A run takes on no further zone after this time. One without a quorum takes seconds, for which the log waits.
const MAX_RUN_TIME: Duration = Duration::from_secs(2);

/// What a member says of its record store. The default stands for one that says nothing.
#[derive(PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Announcement {
    /// `None` for SQLite, which no other node can use.
    pub database: Option<u64>,
    pub has_users: bool,
}

impl Announcement {
    /// This node's. It creates no database for a volume that has used no service.
    pub(crate) fn own(host: &dyn Host, db: &Db) -> Result<Announcement> {
        if !host.has_records() {
            return Ok(Announcement::default());
        }
        let mut sql = db.read()?;
        let has_users = sql.row(select("users", &["name"]).limit(1), Fields::text)?.is_some();
        let database = if sql.dialect() == Dialect::Sqlite { None } else { Some(database_id(db)?) };
        Ok(Announcement { database, has_users })
    }

    pub(crate) fn of(member: &ZoneMember, zone: &dyn Zone) -> Result<Announcement> {
        let stored = read(zone, |state| state.get(Table::Sys, &keys::sys(&member.record_store_key)))?;
        Ok(stored.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default())
    }

    pub(crate) fn is_shared_with(&self, other: &Announcement) -> bool {
        self.database.is_some() && self.database == other.database
    }

    /// Makes this the node's announcement in a zone, unless it is already.
    pub(crate) fn publish(&self, host: &dyn Host, index: ZoneIndex) -> Result<()> {
        let zone = host.fs().router().zone(index)?;
        let Some(here) = host.zone_members(index).into_iter().find(|member| member.is_here) else { return Ok(()) };
        if zone.is_offline() || host.fs().is_read_only() || Announcement::of(&here, &*zone)? == *self {
            return Ok(());
        }
        zone.confirm_quorum()?;
        zone.propose(&Command::SetSys { key: here.record_store_key, value: Some(to_json(self)?.into_bytes()) })?;
        Ok(())
    }
}

fn database_id(db: &Db) -> Result<u64> {
    if let Some(id) = db.read()?.counter(DATABASE_ID)? {
        return Ok(id);
    }
    db.transact(|sql| {
        // A counter has 63 bits.
        let id = sql.counter(DATABASE_ID)?.unwrap_or(random()? >> 1);
        sql.set_counter(DATABASE_ID, id)?;
        Ok(id)
    })
}

/// Keeps this node's announcements current, for a background thread.
#[derive(Default)]
pub(crate) struct Announcer {
    last_run: Option<Instant>,
    /// Where the next run begins in the list of zones.
    next_zone: usize,
}

impl Announcer {
    pub(crate) fn run_if_due(&mut self, host: &dyn Host, db: &Db, stop: &Stop) {
        if self.last_run.is_some_and(|at| at.elapsed() < ANNOUNCE_INTERVAL) {
            return;
        }
        let mut zones = host.fs().router().zones();
        zones.retain(|(_, zone)| zone.is_replicated());
        if zones.is_empty() {
            return;
        }
        // The log's own work reports a record store that fails.
        if let Ok(own) = Announcement::own(host, db) {
            let began = Instant::now();
            self.next_zone %= zones.len();
            zones.rotate_left(self.next_zone);
            for (index, _) in zones {
                if stop.is_due() || began.elapsed() >= MAX_RUN_TIME {
                    break;
                }
                self.next_zone += 1;
                if let Err(error) = own.publish(host, index) {
                    tracing::debug!("cannot announce the record store in a zone yet: {error}");
                }
            }
        }
        self.last_run = Some(Instant::now());
    }
}
