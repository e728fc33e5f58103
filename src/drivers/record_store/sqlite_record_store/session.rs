//! One connection to a SQLite database: its authorizer, its cached statements and the meaning of its errors.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nexus_kernel::error::{Error, Result};
use nexus_kernel::ports::record_store::{Row, Value};
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, ErrorCode, Statement, ffi, params_from_iter};

/// How long a statement waits for another process that uses the database.
const BUSY_WAIT: Duration = Duration::from_secs(10);

/// The only pragmas that callers may use. Others could weaken durability.
const PRAGMAS: [&str; 2] = ["table_info", "user_version"];

/// The most prepared statements that a connection keeps.
const MAX_CACHED_STATEMENTS: usize = 128;
/// Longer statements are not kept. They are bulk inserts, whose text varies with the number of rows.
const MAX_CACHED_SQL_BYTES: usize = 4096;

/// A connection that runs callers' statements.
pub(crate) struct Session {
    name: String,
    connection: Connection,
    /// Whether the running statement is the driver's own rather than a caller's.
    own: Arc<AtomicBool>,
}

impl Session {
    /// Sets up a connection that was just opened. `name` appears in every error message.
    pub(super) fn new(name: String, opened: rusqlite::Result<Connection>) -> Result<Session> {
        let mut connection = opened.map_err(|error| translate(&name, error))?;
        let own = Arc::new(AtomicBool::new(false));
        let seen = own.clone();
        let authorize = move |context: AuthContext<'_>| match seen.load(Ordering::Relaxed) {
            true => Authorization::Allow,
            false => permit(&context),
        };
        connection.authorizer(Some(authorize)).map_err(|error| translate(&name, error))?;
        connection.set_prepared_statement_cache_capacity(MAX_CACHED_STATEMENTS);
        let session = Session { name, connection, own };
        session.own(|connection| {
            super::vectors::register(connection)?;
            connection.busy_timeout(BUSY_WAIT)?;
            connection.pragma_update(None, "foreign_keys", true)?;
            connection.pragma_update(None, "synchronous", "FULL")
        })?;
        Ok(session)
    }

    /// Runs the driver's own statements, which bypass the authorizer and so must not be cached.
    pub(super) fn own<T>(&self, work: impl FnOnce(&Connection) -> rusqlite::Result<T>) -> Result<T> {
        self.own.store(true, Ordering::Relaxed);
        let result = work(&self.connection);
        self.own.store(false, Ordering::Relaxed);
        result.map_err(|error| self.error(error))
    }

    /// Whether a transaction is open.
    pub(super) fn is_in_transaction(&self) -> bool {
        !self.connection.is_autocommit()
    }

    /// Runs a query. Outside a transaction, it must be read-only.
    pub(super) fn query(&self, sql: &str, params: &[Value]) -> Result<Vec<Row>> {
        self.with_statement(sql, params, |statement| {
            if !self.is_in_transaction() && !statement.readonly() {
                return Err(self.refuse("a statement that changes something needs a transaction"));
            }
            self.rows(statement, params)
        })
    }

    /// Runs a statement that returns no rows, and returns the number of rows that it changed.
    pub(super) fn execute(&self, sql: &str, params: &[Value]) -> Result<u64> {
        self.with_statement(sql, params, |statement| {
            if statement.column_count() > 0 {
                return Err(self.refuse("a statement that returns rows must be run as a query"));
            }
            let before = self.connection.total_changes();
            let params = params_from_iter(params.iter().map(bound));
            let changed = statement.execute(params).map_err(|error| self.error(error))?;
            // For statements such as CREATE, SQLite reports the previous statement's count.
            let counted = self.connection.total_changes() != before;
            Ok(if counted { changed as u64 } else { 0 })
        })
    }

    fn with_statement<T>(
        &self,
        sql: &str,
        params: &[Value],
        run: impl FnOnce(&mut Statement<'_>) -> Result<T>,
    ) -> Result<T> {
        if params.iter().any(|value| matches!(value, Value::Real(real) if real.is_nan())) {
            // SQLite would store NULL instead.
            return Err(self.refuse("a parameter is not a number"));
        }
        if sql.contains('\0') {
            // SQLite would ignore everything after it.
            return Err(self.refuse("a statement with a zero byte"));
        }
        match sql.len() <= MAX_CACHED_SQL_BYTES {
            true => run(&mut *self.connection.prepare_cached(sql).map_err(|error| self.error(error))?),
            false => run(&mut self.connection.prepare(sql).map_err(|error| self.error(error))?),
        }
    }

    fn rows(&self, statement: &mut Statement<'_>, params: &[Value]) -> Result<Vec<Row>> {
        let mut rows =
            statement.query(params_from_iter(params.iter().map(bound))).map_err(|error| self.error(error))?;
        let mut all = Vec::new();
        while let Some(row) = rows.next().map_err(|error| self.error(error))? {
            let value = |column| self.value(row.get_ref(column).map_err(|error| self.error(error))?);
            all.push((0..row.as_ref().column_count()).map(value).collect::<Result<Row>>()?);
        }
        Ok(all)
    }

    fn value(&self, value: ValueRef<'_>) -> Result<Value> {
        Ok(match value {
            ValueRef::Null => Value::Null,
            ValueRef::Integer(integer) => Value::Integer(integer),
            ValueRef::Real(real) => Value::Real(real),
            ValueRef::Text(text) => match std::str::from_utf8(text) {
                Ok(text) => Value::Text(text.to_owned()),
                Err(error) => return Err(Error::Corrupt(format!("record store {}: a text: {error}", self.name))),
            },
            ValueRef::Blob(bytes) => Value::Blob(bytes.to_vec()),
        })
    }

    fn error(&self, error: rusqlite::Error) -> Error {
        translate(&self.name, error)
    }

    /// An error about this database.
    pub(super) fn refuse(&self, what: impl std::fmt::Display) -> Error {
        Error::Io(format!("record store {}: {what}", self.name))
    }
}

/// Authorises a caller's statement. Only the driver may control transactions, settings and attached files.
fn permit(context: &AuthContext<'_>) -> Authorization {
    match context.action {
        AuthAction::Transaction { .. }
        | AuthAction::Savepoint { .. }
        | AuthAction::Attach { .. }
        | AuthAction::Detach { .. } => Authorization::Deny,
        AuthAction::Pragma { pragma_name, .. } if !PRAGMAS.contains(&pragma_name) => Authorization::Deny,
        _ => Authorization::Allow,
    }
}

fn bound(value: &Value) -> ValueRef<'_> {
    match value {
        Value::Null => ValueRef::Null,
        Value::Integer(integer) => ValueRef::Integer(*integer),
        Value::Real(real) => ValueRef::Real(*real),
        Value::Text(text) => ValueRef::Text(text.as_bytes()),
        Value::Blob(bytes) => ValueRef::Blob(bytes),
    }
}

/// Translates a SQLite error.
fn translate(name: &str, error: rusqlite::Error) -> Error {
    let text = format!("record store {name}: {error}");
    let Some(cause) = error.sqlite_error() else { return Error::Io(text) };
    match cause.code {
        ErrorCode::DiskFull => Error::NoSpace,
        ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase => Error::Corrupt(text),
        ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked | ErrorCode::FileLockingProtocolFailed => Error::Conflict,
        ErrorCode::ReadOnly => Error::ReadOnly,
        ErrorCode::PermissionDenied => Error::AccessDenied,
        ErrorCode::TooBig => Error::TooLong,
        ErrorCode::ConstraintViolation
            if matches!(
                cause.extended_code.get(),
                ffi::SQLITE_CONSTRAINT_UNIQUE | ffi::SQLITE_CONSTRAINT_PRIMARYKEY | ffi::SQLITE_CONSTRAINT_ROWID
            ) =>
        {
            Error::Exists
        }
        _ => Error::Io(text),
    }
}
