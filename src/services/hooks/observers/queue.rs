//! Stores the events that wait for each observer. Only the oldest is ever delivered, and its row holds the lease.

use sea_query::{Expr, ExprTrait, Order, Query};

use crate::api::hooks::{HookEvent, ObserverStatus};
use crate::db::migrations::{number, table, text};
use crate::db::{Fields, Sql, column, select, to_json};
use crate::error::Result;

const QUEUE: &str = "hook_queue";
const STATES: &str = "hook_observers";

/// The oldest event of an observer.
#[derive(Clone, PartialEq)]
pub(crate) struct Head {
    pub seq: u64,
    /// The node that is delivering it, or empty.
    pub node: String,
    /// When that node's lease ends, or else the backoff.
    pub due_ms: i64,
    /// The failed deliveries.
    pub tries: u64,
}

pub(crate) fn create_tables(sql: &mut Sql<'_>) -> Result<()> {
    let columns = [number("hook"), number("seq"), text("node"), number("due_ms"), number("tries"), text("record")];
    sql.define(&table(QUEUE, columns, &["hook", "seq"]))?;
    let columns = [number("hook"), number("failures"), text("last_error"), number("last_merge_ns")];
    sql.define(&table(STATES, columns, &["hook"]))
}

fn of(hook: i64) -> Expr {
    column("hook").eq(hook)
}

fn at(hook: i64, seq: u64) -> Expr {
    of(hook).and(column("seq").eq(seq))
}

pub(super) fn create(sql: &mut Sql<'_>, hook: i64) -> Result<()> {
    let row = vec![hook.into(), 0i64.into(), "".into(), 0i64.into()];
    sql.insert(STATES, &["hook", "failures", "last_error", "last_merge_ns"], vec![row])
}

fn drop_counter(hook: i64) -> String {
    format!("hook_dropped_at:{hook}")
}

/// Notes that an observer has just lost an event.
pub(super) fn note_drop(sql: &mut Sql<'_>, hook: i64) -> Result<()> {
    let now_sec = sql.clock().now_sec().unsigned_abs();
    sql.set_counter(&drop_counter(hook), now_sec)
}

/// When an observer last lost an event.
pub(crate) fn last_drop_sec(sql: &mut Sql<'_>, hook: i64) -> Result<Option<i64>> {
    Ok(sql.counter(&drop_counter(hook))?.map(u64::cast_signed))
}

pub(super) fn remove(sql: &mut Sql<'_>, hook: i64) -> Result<()> {
    sql.remove_counter(&drop_counter(hook))?;
    [QUEUE, STATES].into_iter().try_for_each(|table| sql.delete(table, of(hook)).map(drop))
}

pub(super) fn backlog(sql: &mut Sql<'_>, hook: i64) -> Result<u64> {
    let query = Query::select().expr(column("seq").count()).from(QUEUE).and_where(of(hook)).take();
    Ok(sql.row(&query, Fields::count)?.unwrap_or(0))
}

pub(super) fn status(sql: &mut Sql<'_>, hook: i64) -> Result<Option<ObserverStatus>> {
    let query = select(STATES, &["failures", "last_error"]).and_where(of(hook)).take();
    let Some((failures, error)) = sql.row(&query, |row| Ok((row.count()?, row.text()?)))? else { return Ok(None) };
    let last_error = Some(error).filter(|error| !error.is_empty());
    Ok(Some(ObserverStatus { backlog: backlog(sql, hook)?, failures, last_error }))
}

/// Counts a failed delivery, or a loss of events.
pub(super) fn note_failure(sql: &mut Sql<'_>, hook: i64, error: &str) -> Result<()> {
    let values = [("failures", column("failures").add(1i64)), ("last_error", error.replace('\0', "\u{fffd}").into())];
    sql.run(Query::update().table(STATES).values(values).and_where(of(hook))).map(drop)
}

/// The time of the last merge that was queued.
pub(super) fn last_merge_ns(sql: &mut Sql<'_>, hook: i64) -> Result<Option<i64>> {
    sql.row(select(STATES, &["last_merge_ns"]).and_where(of(hook)), Fields::int)
}

pub(super) fn set_last_merge_ns(sql: &mut Sql<'_>, hook: i64, time_ns: i64) -> Result<()> {
    sql.run(Query::update().table(STATES).value("last_merge_ns", time_ns).and_where(of(hook))).map(drop)
}

pub(super) fn push(sql: &mut Sql<'_>, hook: i64, events: &[HookEvent]) -> Result<()> {
    let row = |event: &HookEvent| {
        Ok(vec![hook.into(), event.seq.into(), "".into(), 0i64.into(), 0i64.into(), to_json(event)?.into()])
    };
    let rows = events.iter().map(row).collect::<Result<_>>()?;
    sql.insert(QUEUE, &["hook", "seq", "node", "due_ms", "tries", "record"], rows)
}

pub(super) fn head(sql: &mut Sql<'_>, hook: i64) -> Result<Option<Head>> {
    let mut query = select(QUEUE, &["seq", "node", "due_ms", "tries"]);
    let parse =
        |row: &mut Fields| Ok(Head { seq: row.count()?, node: row.text()?, due_ms: row.int()?, tries: row.count()? });
    sql.row(query.and_where(of(hook)).order_by("seq", Order::Asc).limit(1), parse)
}

/// Changes the head, unless another node has. Returns whether it did.
pub(super) fn replace(sql: &mut Sql<'_>, hook: i64, old: &Head, new: &Head) -> Result<bool> {
    let values = [("node", Expr::from(&*new.node)), ("due_ms", new.due_ms.into()), ("tries", new.tries.into())];
    let is_same = at(hook, old.seq).and(column("node").eq(&old.node)).and(column("due_ms").eq(old.due_ms));
    Ok(sql.run(Query::update().table(QUEUE).values(values).and_where(is_same))? > 0)
}

pub(super) fn event(sql: &mut Sql<'_>, hook: i64, seq: u64) -> Result<Option<HookEvent>> {
    sql.row(select(QUEUE, &["record"]).and_where(at(hook, seq)), Fields::json)
}

pub(super) fn delete(sql: &mut Sql<'_>, hook: i64, seq: u64) -> Result<()> {
    sql.delete(QUEUE, at(hook, seq)).map(drop)
}
