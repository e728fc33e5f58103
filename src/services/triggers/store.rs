//! The stored triggers. The status of a [`Trigger`] changes in the transactions that submit its jobs.

use std::collections::HashMap;

use nexus_kernel::util::cold::ColdSort;
use sea_query::{ExprTrait, Query};
use serde::{Deserialize, Serialize};

use crate::api::RawPath;
use crate::api::triggers::{CronSpec, FileEvent, TriggerStatus};
use crate::db::migrations::{table, text};
use crate::db::{Fields, Sql, column, select, to_json};
use crate::error::Result;
use crate::event_log::Feed;
use crate::pattern::PathPattern;
use crate::scheduler::{Definition, NewJob, Origin};
use crate::tasks::Identity;

const TABLE: &str = "job_triggers";

/// What a trigger waits for.
#[derive(Serialize, Deserialize)]
pub(crate) enum Source {
    Files {
        on: Vec<FileEvent>,
        pattern: PathPattern,
        #[serde(default)]
        filter: super::FileFilter,
    },
    Cron(CronSpec),
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Trigger {
    pub name: String,
    /// Tells it from a later trigger of the same name.
    pub id: u64,
    pub source: Source,
    pub definition: Definition,
}

impl Trigger {
    /// Names its row, its subscription and its hold on bundles.
    pub(super) fn key(&self) -> String {
        format!("trigger:{:016x}", self.id)
    }

    pub(super) fn feed(&self) -> Feed {
        Feed::new("trigger", &format!("{:016x}", self.id))
    }

    pub(crate) fn belongs_to(&self, owner: Option<&Identity>) -> bool {
        owner.is_none_or(|owner| self.definition.rights.added_by == *owner)
    }

    /// Returns a job of this trigger, to which the triggers `chain` have led.
    pub(super) fn job<const N: usize>(&self, mut chain: Vec<String>, names: [&str; N], values: [RawPath; N]) -> NewJob {
        chain.push(self.name.clone());
        let (variables, origin) =
            (names.map(str::to_owned).into_iter().zip(values).collect(), Origin { triggers: chain });
        NewJob { variables, origin: Some(origin), ..NewJob::of(self.definition.clone()) }
    }
}

pub(crate) fn create_tables(sql: &mut Sql<'_>) -> Result<()> {
    sql.define(&table(TABLE, [text("id"), text("record"), text("status")], &["id"]))
}

/// Returns all triggers, sorted by name.
pub(crate) fn all(sql: &mut Sql<'_>) -> Result<Vec<Trigger>> {
    let mut all = sql.rows(&select(TABLE, &["record"]), Fields::json::<Trigger>)?;
    all.cold_sort_by(|one, other| one.name.cmp(&other.name));
    Ok(all)
}

/// Returns the statuses by [`Trigger::key`].
pub(super) fn statuses(sql: &mut Sql<'_>) -> Result<HashMap<String, TriggerStatus>> {
    sql.rows(&select(TABLE, &["id", "status"]), |row| Ok((row.text()?, row.json()?))).map(HashMap::from_iter)
}

/// Returns `None` if the trigger has been removed.
pub(super) fn status(sql: &mut Sql<'_>, trigger: &Trigger) -> Result<Option<TriggerStatus>> {
    sql.row(select(TABLE, &["status"]).and_where(column("id").eq(trigger.key())), Fields::json)
}

pub(super) fn set_status(sql: &mut Sql<'_>, trigger: &Trigger, status: &TriggerStatus) -> Result<()> {
    let mut update = Query::update();
    sql.run(update.table(TABLE).value("status", to_json(status)?).and_where(column("id").eq(trigger.key()))).map(drop)
}

pub(super) fn insert(sql: &mut Sql<'_>, trigger: &Trigger, status: &TriggerStatus) -> Result<()> {
    let row = vec![trigger.key().into(), to_json(trigger)?.into(), to_json(status)?.into()];
    sql.insert(TABLE, &["id", "record", "status"], vec![row])
}

/// Replaces the record of a trigger whose zone has been restored.
pub(crate) fn update(sql: &mut Sql<'_>, trigger: &Trigger) -> Result<()> {
    let mut update = Query::update();
    sql.run(update.table(TABLE).value("record", to_json(trigger)?).and_where(column("id").eq(trigger.key()))).map(drop)
}

pub(super) fn delete(sql: &mut Sql<'_>, trigger: &Trigger) -> Result<()> {
    sql.delete(TABLE, column("id").eq(trigger.key())).map(drop)
}
