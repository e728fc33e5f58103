//! The numbered migrations that create and change the services' tables. A released one is never edited.

use sea_query::{ColumnDef, Index, Table, TableCreateStatement};

use super::Sql;
use crate::error::{Result, refused};

/// The counter that holds the number of the last migration.
const VERSION: &str = "schema";
const MIGRATIONS: [fn(&mut Sql<'_>) -> Result<()>; 12] = [
    event_log,
    identities,
    relations,
    agents,
    server,
    crate::tasks::bundles::create_tables,
    crate::hooks::create_tables,
    crate::scheduler::create_tables,
    crate::triggers::create_tables,
    crate::search::create_tables,
    crate::skills::create_tables,
    crate::agents::branches::create_tables,
];

/// Applies the migrations that the database lacks.
pub(super) fn run(sql: &mut Sql<'_>) -> Result<()> {
    sql.define(table("counters", [text("name"), number("value")], &["name"]).if_not_exists())?;
    let (version, known) = (sql.counter(VERSION)?.unwrap_or(0), MIGRATIONS.len() as u64);
    if version > known {
        return Err(refused!(Unsupported, "the record store has schema {version}, and this build knows up to {known}")
            .hint("upgrade Nexus"));
    }
    if version < known {
        MIGRATIONS.iter().skip(version as usize).try_for_each(|migrate| migrate(sql))?;
        sql.set_counter(VERSION, known)?;
    }
    // These have no number, since a node of the previous release refuses a higher one, and may share the database.
    crate::db::shared_cache::epoch::create_tables(sql)?;
    crate::event_log::members::create_tables(sql)?;
    crate::auth::oidc_groups::create_tables(sql)?;
    crate::auth::derived_tokens::create_tables(sql)?;
    crate::agents::tenures::create_tables(sql)?;
    crate::rebac::restored::create_tables(sql)?;
    index_event_times(sql)
}

/// Adds the index with which `log --since` finds its first event. Even for an index that exists, PostgreSQL would make
/// other nodes' writes wait, so a counter records it.
fn index_event_times(sql: &mut Sql<'_>) -> Result<()> {
    const INDEX: &str = "events_by_time";
    if sql.counter(INDEX)?.is_some() {
        return Ok(());
    }
    sql.define(Index::create().if_not_exists().name(INDEX).table("events").col("time_ns").col("seq"))?;
    sql.set_counter(INDEX, 1)
}

fn event_log(sql: &mut Sql<'_>) -> Result<()> {
    let columns = [
        number("seq"),
        text("node"),
        number("time_ns"),
        text("principal"),
        number("generation"),
        text("op"),
        text("zone"),
        text("branch"),
        number("entry"),
        number("ino"),
        number("replaced"),
        bytes("path"),
        bytes("target"),
        text("detail"),
        bytes("hash"),
    ];
    sql.define(&table("events", columns, &["seq"]))?;
    sql.define(Index::create().name("events_by_principal").table("events").col("principal").col("seq"))?;
    sql.define(&table("chains", [text("node"), bytes("base"), bytes("head")], &["node"]))?;
    sql.define(&table("log_holds", [text("name"), number("seq"), number("expires")], &["name"]))
}

fn identities(sql: &mut Sql<'_>) -> Result<()> {
    let uid = ColumnDef::new("uid").big_integer().unique_key().take();
    let oidc = ColumnDef::new("oidc").text().unique_key().take();
    sql.define(&table("users", [text("name"), text("level"), uid, oidc, number("id")], &["name"]))?;
    sql.define(&table("user_groups", [text("name")], &["name"]))?;
    sql.define(&table("providers", [text("name"), text("record")], &["name"]))?;
    let columns =
        [text("id"), text("principal"), text("label"), number("created"), number("expires"), number("generation")];
    sql.define(table("tokens", columns, &["id"]).col(bytes("hash")))
}

fn relations(sql: &mut Sql<'_>) -> Result<()> {
    let columns = [text("object"), text("relation"), text("subject"), text("subject_object"), text("guard")];
    sql.define(&table("tuples", columns, &["object", "relation", "subject"]))?;
    sql.define(Index::create().name("tuples_by_subject").table("tuples").col("subject_object"))?;
    sql.define(&table("models", [text("name"), text("source")], &["name"]))
}

fn agents(sql: &mut Sql<'_>) -> Result<()> {
    sql.define(&table("agents", [text("name"), text("owner"), text("record"), number("heartbeat")], &["name"]))?;
    sql.define(Index::create().name("agents_by_owner").table("agents").col("owner"))?;
    sql.define(&table("runs", [text("agent"), number("id"), text("record"), number("expires")], &["agent", "id"]))
}

fn server(sql: &mut Sql<'_>) -> Result<()> {
    sql.define(&table("server_keys", [text("name"), bytes("pkcs8")], &["name"]))?;
    // A table of their own, so that a node that does not know this migration does not accept them.
    sql.define(&table("revoked_tokens", [text("id"), bytes("hash"), number("revoked")], &["id"]))
}

pub(crate) fn table<const N: usize>(
    name: &'static str,
    columns: [ColumnDef; N],
    key: &[&'static str],
) -> TableCreateStatement {
    let (mut table, mut index) = (Table::create(), Index::create());
    for column in columns {
        table.col(column);
    }
    for column in key {
        index.col(*column);
    }
    table.table(name).primary_key(&mut index).take()
}

pub(crate) fn text(name: &'static str) -> ColumnDef {
    ColumnDef::new(name).text().not_null().take()
}

pub(crate) fn number(name: &'static str) -> ColumnDef {
    ColumnDef::new(name).big_integer().not_null().take()
}

pub(crate) fn bytes(name: &'static str) -> ColumnDef {
    ColumnDef::new(name).blob().not_null().take()
}
