//! Stores which member of a zone has made the change of an event.
//!
//! The names have a table of their own, because the stored hash chains cover a fixed list of columns.

use std::collections::BTreeMap;

use ring::digest;
use sea_query::ExprTrait;

use crate::db::migrations::{bytes, number, table, text};
use crate::db::{Sql, column, select};
use crate::error::Result;

const TABLE: &str = "event_members";
const COLUMNS: [&str; 3] = ["seq", "member", "hash"];
/// The most parameters of one query.
const QUERY_EVENTS: usize = 500;

/// The member of one event.
pub(crate) struct Attribution {
    pub member: String,
    /// Binds the name to its event.
    hash: Vec<u8>,
}

impl Attribution {
    pub(super) fn new(member: &str, event_hash: &[u8]) -> Attribution {
        let hash = digest::digest(&digest::SHA256, &[event_hash, member.as_bytes()].concat());
        Attribution { member: member.to_owned(), hash: hash.as_ref().to_vec() }
    }

    pub(super) fn matches(&self, event_hash: &[u8]) -> bool {
        Attribution::new(&self.member, event_hash).hash == self.hash
    }
}

pub(crate) fn create_tables(sql: &mut Sql<'_>) -> Result<()> {
    sql.define(table(TABLE, [number("seq"), text("member"), bytes("hash")], &["seq"]).if_not_exists())
}

pub(super) fn put(sql: &mut Sql<'_>, by_event: BTreeMap<u64, Attribution>) -> Result<()> {
    let rows = by_event.into_iter().map(|(seq, one)| vec![seq.into(), one.member.into(), one.hash.into()]);
    sql.put(TABLE, &COLUMNS, 1, rows.collect())
}

/// The members of those events that have one.
pub(super) fn of(sql: &mut Sql<'_>, events: &[u64]) -> Result<BTreeMap<u64, Attribution>> {
    let mut found = BTreeMap::new();
    for some in events.chunks(QUERY_EVENTS) {
        let query = select(TABLE, &COLUMNS).and_where(column("seq").is_in(some.iter().copied())).take();
        found.extend(
            sql.rows(&query, |row| Ok((row.count()?, Attribution { member: row.text()?, hash: row.bytes()? })))?,
        );
    }
    Ok(found)
}

pub(super) fn remove_through(sql: &mut Sql<'_>, seq: u64) -> Result<()> {
    sql.delete(TABLE, column("seq").lte(seq)).map(drop)
}
