//! [`Epoch`]: identifies one state of the records that the shared cache holds, and has the secret for its entries.
//!
//! The revision alone would not do, because a restored database counts through the same numbers again. So a random secret
//! is valid for one revision of one incarnation of the database. Readers draw it, so a change of rights only has to
//! raise the revision.

use ring::rand::SystemRandom;
use sea_query::ExprTrait;

use crate::db::migrations::{bytes, number, table, text};
use crate::db::{Db, Sql, Stamp, column, select};
use crate::error::{Result, refused};

const TABLE: &str = "cache_epoch";
/// The key of the table's only row.
const ROW: &str = "current";
/// How long a secret is used. An older backup of the database is of no use for forging entries.
const MAX_AGE_SEC: u64 = 3600;

#[derive(PartialEq, Eq)]
pub(super) struct Epoch {
    pub stamp: Stamp,
    pub secret: Vec<u8>,
}

pub(crate) fn create_tables(sql: &mut Sql<'_>) -> Result<()> {
    let columns = [text("id"), number("revision"), text("incarnation"), number("created"), bytes("secret")];
    sql.define(table(TABLE, columns, &["id"]).if_not_exists())
}

/// Ends the epoch, in a transaction that changes cached records without raising the revision.
pub(crate) fn end(sql: &mut Sql<'_>) -> Result<()> {
    sql.delete(TABLE, column("id").eq(ROW)).map(drop)
}

impl Epoch {
    /// Returns the epoch, and begins one if the last has ended. `None` if rights have never changed, or change meanwhile.
    pub(super) fn current(db: &Db) -> Result<Option<Epoch>> {
        if let Some(epoch) = Epoch::read(&mut db.read()?)? {
            return Ok(Some(epoch));
        }
        // Outside the transaction, which would otherwise conflict with each change of rights. A stale stamp never matches.
        let stamp = Stamp::read(&mut db.read()?)?;
        db.transact(|sql| begin(sql, &stamp))?;
        Epoch::read(&mut db.read()?)
    }

    /// Returns the stored epoch, unless it has ended. One statement reads it together with the revision.
    pub(super) fn read(sql: &mut Sql<'_>) -> Result<Option<Epoch>> {
        let now_sec = sql.clock().now_sec();
        let mut query = Stamp::query(sql);
        query.from(TABLE).columns(["revision", "incarnation", "created", "secret"]);
        let found = sql.row(&query, |row| {
            let current = Stamp::parse(row)?;
            let stamp = Stamp::parse(row)?;
            if stamp != current || !is_recent(row.int()?, now_sec) {
                return Ok(None);
            }
            Ok(Some(Epoch { stamp, secret: row.bytes()? }))
        });
        Ok(found?.flatten())
    }
}

fn is_recent(created_sec: i64, now_sec: i64) -> bool {
    created_sec.abs_diff(now_sec) < MAX_AGE_SEC
}

/// Draws a secret for `stamp`, unless another node has just done so.
fn begin(sql: &mut Sql<'_>, stamp: &Stamp) -> Result<()> {
    let now_sec = sql.clock().now_sec();
    let stored = select(TABLE, &["revision", "incarnation", "created"]);
    if sql.row(&stored, |row| Ok(Stamp::parse(row)? == *stamp && is_recent(row.int()?, now_sec)))? == Some(true) {
        return Ok(());
    }
    let secret: [u8; 32] =
        ring::rand::generate(&SystemRandom::new()).map_err(|_| refused!(Io, "cannot get random bytes"))?.expose();
    let row = vec![
        ROW.into(),
        stamp.revision.into(),
        stamp.incarnation.as_str().into(),
        now_sec.into(),
        secret.to_vec().into(),
    ];
    sql.put(TABLE, &["id", "revision", "incarnation", "created", "secret"], 1, vec![row])
}
