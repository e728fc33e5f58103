//! The [`RecordStore`] pillar: relational ACID storage for services.
//!
//! The kernel never uses it. The trait is defined here because services depend only on the kernel.

use crate::error::Result;

/// A column value.
#[derive(Clone, PartialEq, Debug)]
pub enum Value {
    /// SQL NULL.
    Null,
    /// 64-bit signed integer.
    Integer(i64),
    /// 64-bit float. A store may reject NaN.
    Real(f64),
    /// UTF-8 text. A store may reject the character U+0000.
    Text(String),
    /// Bytes.
    Blob(Vec<u8>),
}

/// A row, in the order of the statement's columns.
pub type Row = Vec<Value>;

/// The variant of SQL that a store understands.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Dialect {
    /// SQLite. Parameters may also be written as a bare `?` each.
    Sqlite,
    /// PostgreSQL. Parameters may also be written as `$1`, `$2` and so on.
    Postgres,
}

/// A relational store.
///
/// Implementors guarantee:
/// - Statements take parameters as `?1`, `?2` and so on, or in the form of the store's [`Dialect`].
/// - A transaction is atomic and serializable, and it is durable when it returns `Ok`.
/// - If the closure returns an error, the transaction is rolled back and the error is returned unchanged.
/// - A violation of a unique key fails with [`Error::Exists`](crate::Error::Exists).
/// - [`Error::Conflict`](crate::Error::Conflict) means that the transaction had no effect and can be retried.
/// - [`Error::Unavailable`](crate::Error::Unavailable) means that the store's server cannot be reached. A transaction
///   that fails this way while it commits may have taken effect.
pub trait RecordStore: Send + Sync {
    /// Runs a read-only statement outside any explicit transaction.
    fn query(&self, sql: &str, params: &[Value]) -> Result<Vec<Row>>;
    /// Runs `work` in a transaction.
    fn transaction(&self, work: &mut dyn FnMut(&mut dyn RecordTransaction) -> Result<()>) -> Result<()>;
    /// The variant of SQL that statements must be written in.
    fn dialect(&self) -> Dialect {
        Dialect::Sqlite
    }
    /// Makes the column type `vector` and two SQL functions available: `vec_f32(text)` turns text such as `[1,2,3]` into
    /// a vector, and `vec_distance_cosine(a, b)` is the cosine distance of two vectors of equal length.
    fn enable_vectors(&self) -> Result<()> {
        Err(crate::Error::NotSupported)
    }
    /// The settings of the store's server that put records at risk, as it last reported them. It sends no request.
    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }
    /// Gives the space of deleted rows back to the disk, if there is enough to be worth it. A server does that by itself.
    fn shrink(&self) -> Result<()> {
        Ok(())
    }
    /// Keeps tables that are created from now on apart from those that the database has, if it can.
    fn use_own_schema(&self) -> Result<()> {
        Err(crate::Error::NotSupported)
    }
}

/// An open transaction. Implementors guarantee that its queries see its own changes.
///
/// A statement that fails may abort the transaction. All later statements and the commit then fail too.
pub trait RecordTransaction {
    /// Runs a statement and returns the number of rows changed.
    fn execute(&mut self, sql: &str, params: &[Value]) -> Result<u64>;
    /// Runs a query.
    fn query(&mut self, sql: &str, params: &[Value]) -> Result<Vec<Row>>;
}
