//! Stores jobs, their output and the scheduler's settings.
//!
//! One index serves the queue. Its cost per job follows the number of lanes, not the number of jobs.

use sea_query::{ColumnDef, Expr, ExprTrait, Index, LockBehavior, LockType, Order, SelectStatement};

use super::job::Job;
use super::policy::Head;
use crate::api::jobs::{JobState, Settings, SettingsChange};
use crate::db::migrations::{bytes, number, table, text};
use crate::db::{Fields, Sql, column, select, to_json};
use crate::error::{Error, Result, invalid, refused};
use crate::tasks::{Identity, bundles};
use crate::util::hex;

/// Of an attempt's output, the end is kept.
pub(super) const MAX_OUTPUT_BYTES: u64 = 1 << 20;
const COLUMNS: [&str; 7] = ["id", "state", "lane", "due_ms", "owner", "idempotency", "record"];

pub(crate) fn create_tables(sql: &mut Sql<'_>) -> Result<()> {
    let key = ColumnDef::new("idempotency").text().unique_key().take();
    let columns = [number("id"), text("state"), text("lane"), number("due_ms"), text("owner"), key, text("record")];
    sql.define(&table("jobs", columns, &["id"]))?;
    sql.define(Index::create().name("jobs_by_lane").table("jobs").col("state").col("lane").col("due_ms").col("id"))?;
    let columns = [number("job"), number("attempt"), number("end_offset"), bytes("content")];
    sql.define(&table("job_output", columns, &["job", "attempt", "end_offset"]))
}

/// The holder of a job's bundles.
pub(super) fn holder(id: u64) -> String {
    format!("job:{id}")
}

/// With the id, a new user does not inherit the jobs of a removed one.
fn owner_key(owner: &Identity) -> String {
    format!("{}/{}", owner.name, owner.id)
}

fn in_state(state: JobState) -> Expr {
    column("state").eq(state.to_string())
}

fn jobs(condition: Expr) -> SelectStatement {
    select("jobs", &["record"]).and_where(condition).take()
}

pub(super) fn put(sql: &mut Sql<'_>, job: &Job) -> Result<()> {
    let (definition, owner) = (job.definition(), owner_key(&job.definition().rights.added_by));
    // A trigger that is at its limit must not hold up its owner's other jobs.
    let limited =
        job.trigger().filter(|_| definition.concurrency.is_some()).map_or_else(String::new, |name| format!(" {name}"));
    let lane = match job.state {
        JobState::Queued => format!("{} {} {owner}{limited}", hex(definition.rights.zone), definition.priority),
        _ => String::new(),
    };
    let key = job.submitted.key.as_ref().map(|key| format!("{owner} {key}"));
    let row = vec![
        job.id.into(),
        job.state.to_string().into(),
        lane.into(),
        job.due_ms.into(),
        owner.into(),
        key.into(),
        to_json(job)?.into(),
    ];
    sql.put("jobs", &COLUMNS, 1, vec![row])
}

pub(super) fn get(sql: &mut Sql<'_>, id: u64) -> Result<Option<Job>> {
    sql.row(&jobs(column("id").eq(id)), Fields::json)
}

pub(super) fn unknown(id: u64) -> Error {
    refused!(NotFound, "there is no job {id}").hint("`nexus-fuse job ls` lists them")
}

pub(super) fn with_key(sql: &mut Sql<'_>, owner: &Identity, key: &str) -> Result<Option<Job>> {
    sql.row(&jobs(column("idempotency").eq(format!("{} {key}", owner_key(owner)))), Fields::json)
}

pub(crate) fn list(
    sql: &mut Sql<'_>,
    owner: Option<&Identity>,
    state: Option<JobState>,
    before: u64,
    limit: u64,
) -> Result<Vec<Job>> {
    let mut query = jobs(column("id").lt(before));
    query
        .and_where_option(state.map(in_state))
        .and_where_option(owner.map(|owner| column("owner").eq(owner_key(owner))));
    sql.rows(query.order_by("id", Order::Desc).limit(limit), Fields::json)
}

pub(super) fn running(sql: &mut Sql<'_>) -> Result<Vec<Job>> {
    sql.rows(&jobs(in_state(JobState::Running)), Fields::json)
}

/// The owner of each job whose lease has not expired. A job that no node can take back must not block the others.
pub(super) fn running_owners(sql: &mut Sql<'_>, now_ms: i64) -> Result<Vec<String>> {
    sql.rows(
        select("jobs", &["owner"]).and_where(in_state(JobState::Running).and(column("due_ms").gte(now_ms))),
        Fields::text,
    )
}

pub(super) fn count(sql: &mut Sql<'_>, state: JobState) -> Result<u64> {
    Ok(sql.row(select("jobs", &[]).expr(column("id").count()).and_where(in_state(state)), Fields::count)?.unwrap_or(0))
}

/// Counts the jobs that have died since a time.
pub(super) fn count_dead_since(sql: &mut Sql<'_>, since_ms: i64) -> Result<u64> {
    let is_recent = in_state(JobState::Dead).and(column("due_ms").gte(since_ms));
    Ok(sql.row(select("jobs", &[]).expr(column("id").count()).and_where(is_recent), Fields::count)?.unwrap_or(0))
}

/// Returns the first job of each lane, by skipping from one lane to the next in the index.
pub(super) fn heads(sql: &mut Sql<'_>) -> Result<Vec<Head>> {
    let mut heads = Vec::<Head>::new();
    loop {
        let after = column("lane").gt(heads.last().map_or("", |head| &head.lane));
        let mut query = select("jobs", &["lane", "due_ms"]);
        query
            .and_where(in_state(JobState::Queued).and(after))
            .order_by_columns([("lane", Order::Asc), ("due_ms", Order::Asc)]);
        let Some((lane, ready_ms)) = sql.row(query.limit(1), |row| Ok((row.text()?, row.int()?)))? else {
            return Ok(heads);
        };
        let parse = || {
            let mut words = lane.split(' ');
            let zone = u128::from_str_radix(words.next()?, 16).ok()?.to_be_bytes();
            Some(Head {
                zone,
                priority: words.next()?.parse().ok()?,
                owner: words.next()?.into(),
                lane: lane.clone(),
                ready_ms,
            })
        };
        heads.push(parse().ok_or_else(|| refused!(Damaged, "the queue has a malformed lane {lane:?}"))?);
    }
}

/// Returns since when a job has been ready, if that is for longer than a lease while none is running.
pub(crate) fn unattended_since_ms(sql: &mut Sql<'_>, node: &str) -> Result<Option<i64>> {
    let Some(ready_ms) = heads(sql)?.iter().map(|head| head.ready_ms).min() else { return Ok(None) };
    let now_ms = sql.clock().now_ms();
    let since_ms = now_ms.saturating_sub_unsigned(settings(sql, node)?.lease_sec * 1000);
    // Between two jobs of a long queue, a busy worker runs none either.
    let has_just_ended = column("state").is_in([JobState::Succeeded, JobState::Dead].map(|state| state.to_string()));
    let recent = has_just_ended.and(column("lane").eq("")).and(column("due_ms").gte(since_ms));
    let is_attended = !running_owners(sql, now_ms)?.is_empty()
        || sql.row(select("jobs", &["id"]).and_where(recent).limit(1), Fields::count)?.is_some();
    Ok((ready_ms < since_ms && !is_attended).then_some(ready_ms))
}

/// Locks the first ready job of a lane that no other node is taking.
pub(super) fn lock_first(sql: &mut Sql<'_>, lane: &str, now_ms: i64) -> Result<Option<Job>> {
    let mut query = jobs(in_state(JobState::Queued).and(column("lane").eq(lane)).and(column("due_ms").lte(now_ms)));
    query.order_by_columns([("due_ms", Order::Asc), ("id", Order::Asc)]).limit(1);
    sql.row(query.lock_with_behavior(LockType::Update, LockBehavior::SkipLocked), Fields::json)
}

/// Deletes some of the jobs that ended before a time, and returns them.
pub(super) fn prune(sql: &mut Sql<'_>, before_ms: i64) -> Result<Vec<Job>> {
    let has_ended = column("state")
        .is_in([JobState::Succeeded, JobState::Dead, JobState::Cancelled].map(|state| state.to_string()));
    let old: Vec<Job> = sql.rows(
        jobs(has_ended.and(column("lane").eq("")).and(column("due_ms").lt(before_ms))).limit(100),
        Fields::json,
    )?;
    for job in &old {
        sql.delete("jobs", column("id").eq(job.id))?;
        sql.delete("job_output", column("job").eq(job.id))?;
        bundles::release(sql, &holder(job.id))?;
    }
    Ok(old)
}

fn output_of(job: u64, attempt: u64) -> Expr {
    column("job").eq(job).and(column("attempt").eq(attempt))
}

/// Stores output that ends at the offset `end`, and drops what lies too far before it.
pub(super) fn add_output(sql: &mut Sql<'_>, job: u64, attempt: u64, end: u64, content: &[u8]) -> Result<()> {
    let row = vec![job.into(), attempt.into(), end.into(), content.into()];
    sql.put("job_output", &["job", "attempt", "end_offset", "content"], 3, vec![row])?;
    let is_old = column("end_offset").lte(end.saturating_sub(MAX_OUTPUT_BYTES));
    sql.delete("job_output", output_of(job, attempt).and(is_old)).map(drop)
}

/// Deletes the output of the attempts before `first`.
pub(super) fn drop_output(sql: &mut Sql<'_>, job: u64, first: u64) -> Result<()> {
    sql.delete("job_output", column("job").eq(job).and(column("attempt").lt(first))).map(drop)
}

/// Returns the output from `offset` on, as far as it is kept, and the offset at which that starts.
pub(super) fn output(sql: &mut Sql<'_>, job: u64, attempt: u64, offset: u64) -> Result<(u64, Vec<u8>)> {
    let mut query = select("job_output", &["end_offset", "content"]);
    query.and_where(output_of(job, attempt).and(column("end_offset").gt(offset))).order_by("end_offset", Order::Asc);
    let parts = sql.rows(&query, |row| Ok((row.count()?, row.bytes()?)))?;
    let end = parts.last().map_or(offset, |(end, _)| *end);
    let mut content: Vec<u8> = parts.into_iter().flat_map(|(_, content)| content).collect();
    let len = Ord::min(content.len() as u64, Ord::min(MAX_OUTPUT_BYTES, end - offset));
    Ok((end - len, content.split_off(content.len() - len as usize)))
}

/// The names of the counters, in the order of the fields of [`Settings`].
fn setting_names(node: &str) -> [String; 5] {
    ["concurrency", &format!("slots:{node}"), "lease_sec", "max_queued", "retention_sec"]
        .map(|name| format!("jobs_{name}"))
}

pub(super) fn settings(sql: &mut Sql<'_>, node: &str) -> Result<Settings> {
    let names = setting_names(node);
    let mut query = select("counters", &["name", "value"]);
    let stored = sql.rows(query.and_where(column("name").is_in(&names)), |row| Ok((row.text()?, row.count()?)))?;
    let [concurrency, slots, lease_sec, max_queued, retention_sec] =
        names.map(|name| stored.iter().find(|(other, _)| *other == name).map(|(_, value)| *value));
    Ok(Settings {
        concurrency: concurrency.unwrap_or(64),
        slots: slots.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, |count| count.get() as u64)),
        lease_sec: lease_sec.unwrap_or(30),
        max_queued: max_queued.unwrap_or(200_000),
        retention_sec: retention_sec.unwrap_or(90 * 24 * 3600),
    })
}

pub(super) fn configure(sql: &mut Sql<'_>, node: &str, change: &SettingsChange) -> Result<()> {
    let SettingsChange { concurrency, slots, lease_sec, max_queued, retention_sec } = *change;
    if [lease_sec, max_queued, retention_sec].contains(&Some(0)) || lease_sec.is_some_and(|sec| sec > 3600) {
        return Err(invalid!("the lease must be 1s to 1h, and the queue and the retention cannot be zero"));
    }
    if Ord::max(concurrency, slots).is_some_and(|count| count > 1024) {
        return Err(invalid!("at most 1024 jobs can run at once"));
    }
    let mut values = setting_names(node).into_iter().zip([concurrency, slots, lease_sec, max_queued, retention_sec]);
    values.try_for_each(|(name, value)| value.map_or(Ok(()), |value| sql.set_counter(&name, value)))
}
