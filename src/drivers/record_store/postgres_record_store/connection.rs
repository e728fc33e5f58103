//! One [`Connection`] to a [`Server`]: its prepared statements, its timeouts and the meaning of its errors.

use std::collections::HashMap;
use std::fmt;
use std::time::Duration;

use nexus_errors::{CodedResult, Context};
use nexus_kernel::error::Error;
use nexus_kernel::ports::record_store::{Row, Value};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::AbortHandle;
use tokio_postgres::error::{DbError, Severity, SqlState};
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Statement};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::options::{Options, describe};
use super::values::{Column, Parameter, type_of};
use super::{statement, tls};
use crate::server::pool::{Attempt, Failure};

/// How much longer than a statement's own timeout the server may take to report that it was exceeded.
const RESPONSE_MARGIN: Duration = Duration::from_secs(1);
/// The server ends a transaction that is idle for this long, so that a node that hangs cannot keep its locks.
const IDLE_TRANSACTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The most prepared statements that a connection keeps.
const MAX_CACHED_STATEMENTS: usize = 128;
/// Longer statements are not kept. They are bulk inserts, whose text varies with the number of rows.
const MAX_CACHED_SQL_BYTES: usize = 4096;

/// What all connections to one server share.
pub struct Server {
    name: String,
    options: Options,
    tls: MakeRustlsConnect,
    handle: Handle,
    /// Present until the server is dropped.
    runtime: Option<Runtime>,
}

impl Server {
    /// Starts the runtime. `name` begins every error message.
    pub fn new(name: String, options: Options) -> CodedResult<Server> {
        let tls = tls::connector(&options.verification)?;
        let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("nexus-postgres").enable_all().build();
        let runtime = runtime.context("cannot start a thread")?;
        Ok(Server { name, options, tls, handle: runtime.handle().clone(), runtime: Some(runtime) })
    }

    /// How long the server may take to respond to a request.
    pub fn response_timeout(&self) -> Duration {
        self.options.query_timeout + RESPONSE_MARGIN
    }

    /// An error about this server.
    pub fn error(&self, problem: impl fmt::Display) -> Error {
        Error::Io(format!("{}: {problem}", self.name))
    }

    /// Opens a connection, on which statements outside a transaction are read-only.
    pub fn connect(&self) -> Attempt<Connection> {
        let Options { config, connect_timeout, query_timeout, .. } = &self.options;
        let failed = |error| Failure::Disconnected(describe(&error));
        let timeout = *connect_timeout * config.get_hosts().len() as u32;
        let (client, io) = self.wait(timeout, config.connect(self.tls.clone()))?.map_err(failed)?;
        let task = self.handle.spawn(io).abort_handle();
        let mut connection = Connection { client, task, is_waiting: true, statements: HashMap::new() };
        let settings = format!(
            "SET default_transaction_read_only = on; SET client_min_messages = warning; \
             SET standard_conforming_strings = on; SET statement_timeout = {}; \
             SET idle_in_transaction_session_timeout = {}",
            query_timeout.as_millis(),
            IDLE_TRANSACTION_TIMEOUT.as_millis()
        );
        self.wait(*connect_timeout, connection.client.batch_execute(&settings))?.map_err(failed)?;
        connection.is_waiting = false;
        Ok(connection)
    }

    fn wait<T>(&self, timeout: Duration, future: impl Future<Output = T>) -> Attempt<T> {
        self.handle.block_on(async { tokio::time::timeout(timeout, future).await }).map_err(|_| Failure::TimedOut)
    }

    /// Waits for the response to a request.
    fn respond<T>(
        &self,
        is_waiting: &mut bool,
        request: impl Future<Output = Result<T, tokio_postgres::Error>>,
    ) -> Attempt<T> {
        *is_waiting = true;
        let response = self.wait(self.response_timeout(), request)?;
        *is_waiting = false;
        response.map_err(|error| match error.as_db_error() {
            Some(cause) if !matches!(cause.parsed_severity(), Some(Severity::Fatal | Severity::Panic)) => {
                Failure::Rejected(self.translate(cause))
            }
            _ => Failure::Disconnected(describe(&error)),
        })
    }

    fn translate(&self, error: &DbError) -> Error {
        match *error.code() {
            SqlState::T_R_SERIALIZATION_FAILURE | SqlState::T_R_DEADLOCK_DETECTED => Error::Conflict,
            SqlState::UNIQUE_VIOLATION if error.schema() != Some("pg_catalog") => Error::Exists,
            // The catalog is exempt from isolation, so this is how a transaction learns that a concurrent one has made the
            // same change to the schema. A retry sees what that one has written.
            SqlState::UNIQUE_VIOLATION
            | SqlState::DUPLICATE_TABLE
            | SqlState::DUPLICATE_COLUMN
            | SqlState::DUPLICATE_OBJECT => {
                tracing::info!("{}: a change to the schema conflicts: {}", self.name, error.message());
                Error::Conflict
            }
            SqlState::DISK_FULL => Error::NoSpace,
            SqlState::QUERY_CANCELED => Error::Unavailable(format!(
                "{}: {}; query_timeout in the URL raises the limit",
                self.name,
                error.message()
            )),
            _ => self.error(error.message()),
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Does not wait for a name lookup that has timed out.
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

/// A session on the server.
pub struct Connection {
    client: Client,
    /// The task that reads and writes the socket.
    task: AbortHandle,
    /// Whether a request is still unanswered.
    is_waiting: bool,
    /// By their text and the types of their parameters.
    statements: HashMap<(String, Vec<Type>), Statement>,
}

impl Connection {
    /// Runs one of the driver's own statements.
    pub fn control(&mut self, server: &Server, sql: &str) -> Attempt<()> {
        server.respond(&mut self.is_waiting, self.client.batch_execute(sql))
    }

    /// Rolls the transaction back. The connection is unusable after any failure.
    pub fn roll_back(&mut self, server: &Server) -> Attempt<()> {
        self.control(server, "ROLLBACK").map_err(|failure| match failure {
            Failure::Rejected(error) => Failure::Disconnected(error.to_string()),
            failure => failure,
        })
    }

    /// Runs a statement that returns no rows, and returns the number of rows that it changed.
    pub fn execute(&mut self, server: &Server, sql: &str, params: &[Value]) -> Attempt<u64> {
        let statement = self.prepare(server, sql, params)?;
        if !statement.columns().is_empty() {
            return Err(server.error("a statement that returns rows must be run as a query").into());
        }
        server.respond(&mut self.is_waiting, self.client.execute_raw(&statement, params.iter().map(Parameter)))
    }

    /// Runs a query.
    pub fn query(&mut self, server: &Server, sql: &str, params: &[Value]) -> Attempt<Vec<Row>> {
        let statement = self.prepare(server, sql, params)?;
        let params: Vec<Parameter<'_>> = params.iter().map(Parameter).collect();
        let params: Vec<&(dyn ToSql + Sync)> = params.iter().map(|param| param as _).collect();
        let rows = server.respond(&mut self.is_waiting, self.client.query(&statement, &params));
        if let Err(Failure::Rejected(Error::Io(_))) = &rows {
            // A prepared query keeps failing once a change to the schema has altered the types of its columns.
            self.statements.clear();
        }
        let values = |row: &tokio_postgres::Row| -> Result<Row, _> {
            (0..row.len()).map(|index| row.try_get(index).map(|Column(value)| value)).collect()
        };
        rows?.iter().map(values).collect::<Result<_, _>>().map_err(|error| server.error(describe(&error)).into())
    }

    fn prepare(&mut self, server: &Server, sql: &str, params: &[Value]) -> Attempt<Statement> {
        let key = (sql.to_owned(), params.iter().map(type_of).collect::<Vec<_>>());
        if let Some(statement) = self.statements.get(&key) {
            return Ok(statement.clone());
        }
        let translated = statement::translate(sql, params.len()).map_err(|problem| server.error(problem))?;
        let statement = server.respond(&mut self.is_waiting, self.client.prepare_typed(&translated, &key.1))?;
        if sql.len() <= MAX_CACHED_SQL_BYTES {
            if self.statements.len() >= MAX_CACHED_STATEMENTS {
                self.statements.clear();
            }
            self.statements.insert(key, statement.clone());
        }
        Ok(statement)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // The task ends by itself, and says goodbye to the server, only once all responses have arrived.
        if self.is_waiting {
            self.task.abort();
        }
    }
}
