//! The stored events: appending them to their node's hash chain, verifying the chains, and removing old events.

use std::collections::BTreeMap;

use ring::digest;
use sea_query::{ExprTrait, Order, SelectStatement};
use serde::Serialize;

use super::members::{self, Attribution};
use crate::api::{ChainHead, Verification};
use crate::db::{Db, Fields, Sql, column, select};
use crate::error::{Result, invalid, refused};
use crate::util::hex;

/// The counters with the sequence numbers of the last event, and of the last one that retention has removed.
const LAST: &str = "log_last";
const REMOVED: &str = "log_removed";
/// Events per query of a long scan.
pub(super) const PAGE: u64 = 2000;
/// The most problems that a verification reports.
const MAX_PROBLEMS: usize = 100;

const COLUMNS: [&str; 15] = [
    "seq",
    "node",
    "time_ns",
    "principal",
    "generation",
    "op",
    "zone",
    "branch",
    "entry",
    "ino",
    "replaced",
    "path",
    "target",
    "detail",
    "hash",
];

/// An event as it is stored. Empty and zero stand for none. The order of the fields is part of the hash.
#[derive(Clone, Default, Serialize)]
pub(crate) struct Stored {
    pub seq: u64,
    pub node: String,
    pub time_ns: i64,
    pub principal: String,
    pub generation: u64,
    pub op: String,
    /// The id of the zone from whose root the paths start.
    pub zone: String,
    pub branch: String,
    /// For a change or a gap, its number in the zone's journal plus one.
    pub entry: u64,
    pub ino: u64,
    pub replaced: u64,
    pub path: Vec<u8>,
    pub target: Vec<u8>,
    pub detail: String,
    #[serde(skip)]
    pub hash: Vec<u8>,
    /// For an event that is to be appended, the member of the zone that has made the change.
    #[serde(skip)]
    pub member: Option<String>,
}

impl Stored {
    /// Selects a page of the events after `after`, in order.
    pub(super) fn after(after: u64) -> SelectStatement {
        select("events", &COLUMNS).and_where(column("seq").gt(after)).order_by("seq", Order::Asc).limit(PAGE).take()
    }

    pub(super) fn parse(row: &mut Fields) -> Result<Stored> {
        Ok(Stored {
            seq: row.count()?,
            node: row.text()?,
            time_ns: row.int()?,
            principal: row.text()?,
            generation: row.count()?,
            op: row.text()?,
            zone: row.text()?,
            branch: row.text()?,
            entry: row.count()?,
            ino: row.count()?,
            replaced: row.count()?,
            path: row.bytes()?,
            target: row.bytes()?,
            detail: row.text()?,
            hash: row.bytes()?,
            member: None,
        })
    }

    fn into_row(self) -> Vec<sea_query::Value> {
        vec![
            self.seq.into(),
            self.node.into(),
            self.time_ns.into(),
            self.principal.into(),
            self.generation.into(),
            self.op.into(),
            self.zone.into(),
            self.branch.into(),
            self.entry.into(),
            self.ino.into(),
            self.replaced.into(),
            self.path.into(),
            self.target.into(),
            self.detail.into(),
            self.hash.into(),
        ]
    }

    fn hash_after(&self, previous: &[u8]) -> Result<Vec<u8>> {
        let mut bytes = previous.to_vec();
        postcard::to_extend(self, &mut bytes).map_err(|error| invalid!("{error}"))?;
        Ok(digest::digest(&digest::SHA256, &bytes).as_ref().to_vec())
    }
}

/// The hash before a node's oldest stored event, and that of its newest.
#[derive(Default)]
struct Chain {
    base: Vec<u8>,
    head: Vec<u8>,
}

fn chains(sql: &mut Sql<'_>) -> Result<BTreeMap<String, Chain>> {
    let parse = |row: &mut Fields| Ok((row.text()?, Chain { base: row.bytes()?, head: row.bytes()? }));
    sql.rows(&select("chains", &["node", "base", "head"]), parse).map(BTreeMap::from_iter)
}

fn put_chains(sql: &mut Sql<'_>, chains: impl IntoIterator<Item = (String, Chain)>) -> Result<()> {
    let rows = chains.into_iter().map(|(node, chain)| vec![node.into(), chain.base.into(), chain.head.into()]);
    sql.put("chains", &["node", "base", "head"], 1, rows.collect())
}

/// The sequence number of the last event. Numbers have no holes, and are committed in order.
pub(crate) fn end(sql: &mut Sql<'_>) -> Result<u64> {
    Ok(sql.counter(LAST)?.unwrap_or(0))
}

/// The sequence number of the last event that retention has removed.
pub(super) fn removed(sql: &mut Sql<'_>) -> Result<u64> {
    Ok(sql.counter(REMOVED)?.unwrap_or(0))
}

/// Numbers events, and adds them to the chain of `node`.
pub(super) fn append(sql: &mut Sql<'_>, node: &str, events: Vec<Stored>) -> Result<()> {
    let last = end(sql)?;
    // First, so that of two nodes that append at once, one gets a conflict and not a duplicate key.
    sql.set_counter(LAST, last + events.len() as u64)?;
    let (mut chain, mut rows) = (chains(sql)?.remove(node).unwrap_or_default(), Vec::new());
    let mut attributions = BTreeMap::new();
    for (seq, event) in (last + 1..).zip(events) {
        let event = Stored { seq, node: node.to_owned(), ..event };
        chain.head = event.hash_after(&chain.head)?;
        if let Some(member) = &event.member {
            attributions.insert(seq, Attribution::new(member, &chain.head));
        }
        rows.push(Stored { hash: chain.head.clone(), ..event }.into_row());
    }
    sql.insert("events", &COLUMNS, rows)?;
    members::put(sql, attributions)?;
    put_chains(sql, [(node.to_owned(), chain)])
}

/// Checks that no event has been changed, removed or inserted.
pub(super) fn verify(db: &Db) -> Result<Verification> {
    let (mut at, last, mut chains) = db.transact(|sql| Ok((removed(sql)?, end(sql)?, chains(sql)?)))?;
    let (mut report, mut sql, first) = (Verification::default(), db.read()?, at);
    while at < last && report.problems.len() < MAX_PROBLEMS {
        let page = sql.rows(Stored::after(at).and_where(column("seq").lte(last)), Stored::parse)?;
        if page.is_empty() {
            report.problems.push(format!("events {} to {last} are missing", at + 1));
            break;
        }
        let attributions = members::of(&mut sql, &Vec::from_iter(page.iter().map(|event| event.seq)))?;
        for event in page {
            let chain = chains.entry(event.node.clone()).or_default();
            if event.seq != at + 1 {
                report.problems.push(format!("events {} to {} are missing", at + 1, event.seq - 1));
            } else if event.hash_after(&chain.base)? != event.hash {
                report.problems.push(format!("event {} does not match its hash", event.seq));
            } else if attributions.get(&event.seq).is_some_and(|member| !member.matches(&event.hash)) {
                report.problems.push(format!("the member of event {} does not match its hash", event.seq));
            }
            (at, chain.base, report.events) = (event.seq, event.hash, report.events + 1);
        }
    }
    if !report.problems.is_empty() && removed(&mut sql)? != first {
        return Err(refused!(Busy, "retention removed events during the check").hint("try again"));
    }
    for (node, chain) in chains {
        if chain.base != chain.head && report.problems.is_empty() {
            report.problems.push(format!("the events of node {node:?} do not end with its recorded hash"));
        }
        report.heads.push(ChainHead { node, hash: hex(&chain.head) });
    }
    Ok(report)
}

/// Returns the number of the first event that happened at `since_ns` or later. It reads only such events, whose times
/// need not be in the order of their numbers.
pub(super) fn first_since(sql: &mut Sql<'_>, since_ns: i64) -> Result<Option<u64>> {
    // For the plain column, databases walk the primary key from its start until an event matches.
    let first = sea_query::Func::min(column("seq").add(0_i64));
    let query = select("events", &[]).expr(first).and_where(column("time_ns").gte(since_ns)).take();
    Ok(sql.row(&query, |row| row.optional(Fields::count))?.flatten())
}

/// Keeps retention from removing the events after `seq`, until `expires`.
pub(crate) fn hold(sql: &mut Sql<'_>, name: &str, seq: u64, expires: i64) -> Result<()> {
    sql.put("log_holds", &["name", "seq", "expires"], 1, vec![vec![name.into(), seq.into(), expires.into()]])
}

pub(crate) fn release(sql: &mut Sql<'_>, name: &str) -> Result<()> {
    sql.delete("log_holds", column("name").eq(name)).map(drop)
}

/// Removes a page of the oldest events, as far as they are older than `before_ns`. Returns whether there may be more.
pub(super) fn remove_old(sql: &mut Sql<'_>, before_ns: i64) -> Result<bool> {
    let now_sec = sql.clock().now_sec();
    sql.delete("log_holds", column("expires").lt(now_sec))?;
    let held = sql.row(select("log_holds", &["seq"]).order_by("seq", Order::Asc).limit(1), Fields::count)?;
    let from = removed(sql)?;
    let is_old = |event: &Stored| event.time_ns < before_ns && held.is_none_or(|held| event.seq <= held);
    if !sql.row(Stored::after(from).limit(1), Stored::parse)?.is_some_and(|oldest| is_old(&oldest)) {
        return Ok(false);
    }
    let (mut chains, mut through) = (chains(sql)?, from);
    for event in sql.rows(&Stored::after(from), Stored::parse)?.into_iter().take_while(is_old) {
        through = event.seq;
        chains.entry(event.node).or_default().base = event.hash;
    }
    sql.delete("events", column("seq").lte(through))?;
    members::remove_through(sql, through)?;
    put_chains(sql, chains)?;
    sql.set_counter(REMOVED, through).map(|()| true)
}
