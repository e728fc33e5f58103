//! [`Sql`]: renders statements for the store's dialect, and reads their results.

use nexus_kernel::Error as KernelError;
use nexus_kernel::ports::record_store::{Dialect, RecordStore, RecordTransaction, Row, Value};
use sea_query::{
    Expr, ExprTrait, OnConflict, PostgresQueryBuilder, Query, QueryStatementWriter, SchemaStatementBuilder,
    SelectStatement, SqliteQueryBuilder,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::clock::WallClock;
use crate::error::{Error, Result};

/// The most rows in one statement. Full statements have the same text, so the drivers prepare them once.
const INSERT_ROWS: usize = 64;

type Name = &'static str;

/// A transaction, or the store itself for queries.
pub(crate) struct Sql<'a> {
    target: Target<'a>,
    dialect: Dialect,
    clock: WallClock<'a>,
}

enum Target<'a> {
    Store(&'a dyn RecordStore),
    Transaction(&'a mut dyn RecordTransaction),
}

/// Starts a query.
pub(crate) fn select(table: Name, columns: &[Name]) -> SelectStatement {
    Query::select().columns(columns.iter().copied()).from(table).take()
}

pub(crate) fn column(name: Name) -> Expr {
    Expr::col(name)
}

impl<'a> Sql<'a> {
    pub(super) fn reading(store: &'a dyn RecordStore, clock: WallClock<'a>) -> Sql<'a> {
        Sql { dialect: store.dialect(), target: Target::Store(store), clock }
    }

    pub(super) fn writing(
        transaction: &'a mut dyn RecordTransaction,
        dialect: Dialect,
        clock: WallClock<'a>,
    ) -> Sql<'a> {
        Sql { dialect, target: Target::Transaction(transaction), clock }
    }

    /// The clock for the times in records.
    pub(crate) fn clock(&self) -> WallClock<'a> {
        self.clock
    }

    pub(crate) fn dialect(&self) -> Dialect {
        self.dialect
    }

    /// Runs a query, and parses each row.
    pub(crate) fn rows<T>(
        &mut self,
        query: &SelectStatement,
        parse: impl Fn(&mut Fields) -> Result<T>,
    ) -> Result<Vec<T>> {
        let (text, values) = self.render(query)?;
        let rows = match &mut self.target {
            Target::Store(store) => store.query(&text, &values),
            Target::Transaction(transaction) => transaction.query(&text, &values),
        };
        rows.map_err(Error::Store)?.into_iter().map(|row: Row| parse(&mut Fields(row.into_iter()))).collect()
    }

    /// Runs a query that has at most one row.
    pub(crate) fn row<T>(
        &mut self,
        query: &SelectStatement,
        parse: impl Fn(&mut Fields) -> Result<T>,
    ) -> Result<Option<T>> {
        self.rows(query, parse).map(|mut rows| rows.pop())
    }

    /// Runs a change, and returns the number of rows that it affected.
    pub(crate) fn run(&mut self, statement: &impl QueryStatementWriter) -> Result<u64> {
        let (text, values) = self.render(statement)?;
        self.execute(&text, &values)
    }

    pub(crate) fn define(&mut self, statement: &impl SchemaStatementBuilder) -> Result<()> {
        let text = match self.dialect {
            Dialect::Sqlite => statement.build(SqliteQueryBuilder),
            Dialect::Postgres => statement.build(PostgresQueryBuilder),
        };
        self.execute(&text, &[]).map(drop)
    }

    pub(crate) fn insert(&mut self, table: Name, columns: &[Name], rows: Vec<Vec<sea_query::Value>>) -> Result<()> {
        self.insert_rows(table, columns, rows, None)
    }

    /// Inserts rows, or replaces those that have the same first `keys` columns.
    pub(crate) fn put(
        &mut self,
        table: Name,
        columns: &[Name],
        keys: usize,
        rows: Vec<Vec<sea_query::Value>>,
    ) -> Result<()> {
        let (keys, others) = columns.split_at(keys);
        let mut replace = OnConflict::columns(keys.iter().copied());
        replace.update_columns(others.iter().copied());
        self.insert_rows(table, columns, rows, Some(replace))
    }

    pub(crate) fn delete(&mut self, table: Name, condition: Expr) -> Result<u64> {
        self.run(Query::delete().from_table(table).and_where(condition))
    }

    /// Returns a named number.
    pub(crate) fn counter(&mut self, name: &str) -> Result<Option<u64>> {
        self.row(select("counters", &["value"]).and_where(column("name").eq(name)), Fields::count)
    }

    pub(crate) fn set_counter(&mut self, name: &str, value: u64) -> Result<()> {
        self.put("counters", &["name", "value"], 1, vec![vec![name.into(), value.into()]])
    }

    pub(crate) fn remove_counter(&mut self, name: &str) -> Result<()> {
        self.delete("counters", column("name").eq(name)).map(drop)
    }

    fn insert_rows(
        &mut self,
        table: Name,
        columns: &[Name],
        rows: Vec<Vec<sea_query::Value>>,
        on_conflict: Option<OnConflict>,
    ) -> Result<()> {
        let mut rows = rows.into_iter();
        // Rendering a statement costs more than running it.
        let mut full_text: Option<String> = None;
        while !rows.as_slice().is_empty() {
            if let Some(text) = &full_text
                && rows.len() >= INSERT_ROWS
            {
                let values = rows.by_ref().take(INSERT_ROWS).flatten().map(parameter).collect::<Result<Vec<_>>>()?;
                self.execute(text, &values)?;
                continue;
            }
            let mut statement = Query::insert();
            statement.into_table(table).columns(columns.iter().copied());
            for row in rows.by_ref().take(INSERT_ROWS) {
                statement.values(row.into_iter().map(Expr::from)).map_err(|error| malformed(&error.to_string()))?;
            }
            on_conflict.clone().map(|on_conflict| statement.on_conflict(on_conflict));
            let (text, values) = self.render(&statement)?;
            self.execute(&text, &values)?;
            if values.len() == INSERT_ROWS * columns.len() {
                full_text = Some(text);
            }
        }
        Ok(())
    }

    fn execute(&mut self, text: &str, values: &[Value]) -> Result<u64> {
        match &mut self.target {
            Target::Store(_) => Err(Error::Store(KernelError::ReadOnly)),
            Target::Transaction(transaction) => transaction.execute(text, values).map_err(Error::Store),
        }
    }

    fn render(&self, statement: &impl QueryStatementWriter) -> Result<(String, Vec<Value>)> {
        let (text, values) = match self.dialect {
            Dialect::Sqlite => statement.build(SqliteQueryBuilder),
            Dialect::Postgres => statement.build(PostgresQueryBuilder),
        };
        Ok((text, values.into_iter().map(parameter).collect::<Result<_>>()?))
    }
}

fn parameter(value: sea_query::Value) -> Result<Value> {
    use sea_query::Value::{BigInt, BigUnsigned, Bytes, String, Unsigned};
    let value = match value {
        BigInt(number) => number.map(Value::Integer),
        Unsigned(number) => number.map(|number| Value::Integer(number.into())),
        BigUnsigned(number) => number.map(|number| Value::Integer(number.try_into().unwrap_or(i64::MAX))),
        String(Some(text)) if text.contains('\0') => return Err(Error::Invalid("text cannot contain NUL".into())),
        String(text) => text.map(Value::Text),
        Bytes(bytes) => bytes.map(Value::Blob),
        _ => return Err(malformed("a parameter of an unsupported type")),
    };
    Ok(value.unwrap_or(Value::Null))
}

/// The remaining columns of a row.
pub(crate) struct Fields(std::vec::IntoIter<Value>);

impl Fields {
    pub(crate) fn int(&mut self) -> Result<i64> {
        match self.0.next() {
            Some(Value::Integer(number)) => Ok(number),
            _ => Err(malformed("a column that should be a number")),
        }
    }

    pub(crate) fn count(&mut self) -> Result<u64> {
        self.int()?.try_into().map_err(|_| malformed("a negative count"))
    }

    pub(crate) fn real(&mut self) -> Result<f64> {
        match self.0.next() {
            Some(Value::Real(number)) => Ok(number),
            _ => Err(malformed("a column that should be a real number")),
        }
    }

    pub(crate) fn text(&mut self) -> Result<String> {
        match self.0.next() {
            Some(Value::Text(text)) => Ok(text),
            _ => Err(malformed("a column that should be text")),
        }
    }

    pub(crate) fn bytes(&mut self) -> Result<Vec<u8>> {
        match self.0.next() {
            Some(Value::Blob(bytes)) => Ok(bytes),
            _ => Err(malformed("a column that should be bytes")),
        }
    }

    pub(crate) fn json<T: DeserializeOwned>(&mut self) -> Result<T> {
        from_json(&self.text()?)
    }

    /// Reads a column that may be NULL.
    pub(crate) fn optional<T>(&mut self, read: impl FnOnce(&mut Fields) -> Result<T>) -> Result<Option<T>> {
        if self.0.as_slice().first() != Some(&Value::Null) {
            return read(self).map(Some);
        }
        self.0.next();
        Ok(None)
    }
}

pub(crate) fn to_json(value: &impl Serialize) -> Result<String> {
    serde_json::to_string(value).map_err(|error| malformed(&error.to_string()))
}

pub(crate) fn from_json<T: DeserializeOwned>(text: &str) -> Result<T> {
    serde_json::from_slice(text.as_bytes()).map_err(|error| malformed(&error.to_string()))
}

fn malformed(what: &str) -> Error {
    Error::Store(KernelError::Corrupt(format!("malformed record: {what}")))
}
