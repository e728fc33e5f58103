//! One [`Connection`] to a [`Server`]: its timeouts and the meaning of its errors.
//!
//! Nothing outlasts a transaction, neither a setting nor a prepared statement. A pooler may give the server's session to
//! another program in between.

use std::fmt;
use std::time::Duration;

use futures_util::TryStreamExt;
use futures_util::future::join3;
use nexus_errors::{CodedResult, Context};
use nexus_kernel::error::Error;
use nexus_kernel::ports::record_store::{Row, Value};
use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::AbortHandle;
use tokio_postgres::error::{DbError, Severity, SqlState};
use tokio_postgres::{Client, Config};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::options::{Options, describe};
use super::statement;
use super::values::{Column, Parameter, type_of};
use crate::server::pool::{Attempt, Failure};

/// How much longer than a statement's own timeout the server may take to report that it was exceeded.
const RESPONSE_MARGIN: Duration = Duration::from_secs(1);
/// The server ends a transaction that is idle for this long, so that a node that hangs cannot keep its locks.
const IDLE_TRANSACTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The schema for the tables of a database that has others already, as an expression. PostgreSQL ignores it in the
/// search path while it does not exist.
pub(super) const OWN_SCHEMA: &str = "quote_ident('nexus_' || current_schema())";

/// What all connections to one server share.
pub(crate) struct Server {
    name: String,
    options: Options,
    tls: MakeRustlsConnect,
    /// What the last connection has found wrong with the server's settings.
    pub warnings: Mutex<Vec<String>>,
    handle: Handle,
    /// Present until the server is dropped.
    runtime: Option<Runtime>,
}

impl Server {
    /// Starts the runtime. `name` begins every error message.
    pub(super) fn new(name: String, options: Options) -> CodedResult<Server> {
        let tls = options.tls.connector()?;
        let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("nexus-postgres").enable_all().build();
        let runtime = runtime.context("cannot start a thread")?;
        Ok(Server {
            name,
            options,
            tls,
            warnings: Mutex::default(),
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
        })
    }

    /// How long the server may take to respond to a request.
    pub(super) fn response_timeout(&self) -> Duration {
        self.options.query_timeout + RESPONSE_MARGIN
    }

    /// An error about this server.
    pub(super) fn error(&self, problem: impl fmt::Display) -> Error {
        Error::Io(format!("{}: {problem}", self.name))
    }

    /// Connects to the first host that is a primary. A standby could show rights that have been revoked.
    pub(super) fn connect(&self) -> Attempt<Connection> {
        let mut failure = Failure::TimedOut;
        for host in &self.options.hosts {
            match self.connect_to(host) {
                Ok(connection) => return Ok(connection),
                Err(Failure::Rejected(error)) => failure = Failure::Disconnected(error.to_string()),
                Err(other) => failure = other,
            }
        }
        Err(failure)
    }

    fn connect_to(&self, host: &Config) -> Attempt<Connection> {
        let Options { connect_timeout, query_timeout, .. } = &self.options;
        let failed = |error| Failure::Disconnected(describe(&error));
        let (client, io) = self.wait(*connect_timeout, host.connect(self.tls.clone()))?.map_err(failed)?;
        let task = self.handle.spawn(io).abort_handle();
        let mut connection = Connection { client, task, is_waiting: true, settings: String::new() };
        let question = "SELECT pg_is_in_recovery()::text, current_setting('server_encoding'), current_setting('fsync'), \
            current_setting('synchronous_commit')";
        let row = self.wait(*connect_timeout, connection.client.query_typed_one(question, &[]))?.map_err(failed)?;
        connection.is_waiting = false;
        let [is_standby, encoding, fsync, commit] =
            [0, 1, 2, 3].map(|index| row.try_get::<_, &str>(index).unwrap_or_default());
        if is_standby == "true" {
            return Err(Failure::Disconnected("the server is a read-only standby".to_owned()));
        }
        let mut warnings = Vec::new();
        if !["UTF8", "SQL_ASCII"].contains(&encoding) {
            warnings.push(format!("{} has the encoding {encoding}, and refuses other text: use UTF8", self.name));
        }
        if fsync == "off" {
            warnings.push(format!("{} runs with fsync off, so a power cut can destroy it", self.name));
        }
        *self.warnings.lock() = warnings;
        connection.settings = format!(
            "SET LOCAL client_min_messages = warning; SET LOCAL standard_conforming_strings = on; \
             SET LOCAL statement_timeout = {}; SET LOCAL idle_in_transaction_session_timeout = {}; {} \
             SELECT set_config('search_path', concat_ws(', ', {OWN_SCHEMA}, nullif(current_setting('search_path'), '')), true)",
            query_timeout.as_millis(),
            IDLE_TRANSACTION_TIMEOUT.as_millis(),
            if commit == "off" { "SET LOCAL synchronous_commit = local;" } else { "" }
        );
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
pub(crate) struct Connection {
    client: Client,
    /// The task that reads and writes the socket.
    task: AbortHandle,
    /// Whether a request is still unanswered.
    is_waiting: bool,
    /// The statements that begin each transaction.
    settings: String,
}

impl Connection {
    /// Runs one of the driver's own statements.
    pub(super) fn control(&mut self, server: &Server, sql: &str) -> Attempt<()> {
        server.respond(&mut self.is_waiting, self.client.batch_execute(sql))
    }

    /// Begins a transaction. The connection is unusable after any failure: a proxy may lead it to a standby by now.
    pub(super) fn begin(&mut self, server: &Server) -> Attempt<()> {
        let begin = format!("BEGIN ISOLATION LEVEL SERIALIZABLE READ WRITE; {}", self.settings);
        self.control(server, &begin).map_err(give_up)
    }

    /// Rolls the transaction back. The connection is unusable after any failure.
    pub(super) fn roll_back(&mut self, server: &Server) -> Attempt<()> {
        self.control(server, "ROLLBACK").map_err(give_up)
    }

    /// Runs a statement that returns no rows, and returns the number of rows that it changed.
    pub(super) fn execute(&mut self, server: &Server, sql: &str, params: &[Value]) -> Attempt<u64> {
        let sql = translate(server, sql, params)?;
        match server.respond(&mut self.is_waiting, run(&self.client, &sql, params))? {
            Outcome { rows, changed } if rows.is_empty() => Ok(changed),
            _ => Err(server.error("a statement that returns rows must be run as a query").into()),
        }
    }

    /// Runs a query in the open transaction.
    pub(super) fn query(&mut self, server: &Server, sql: &str, params: &[Value]) -> Attempt<Vec<Row>> {
        let sql = translate(server, sql, params)?;
        server.respond(&mut self.is_waiting, run(&self.client, &sql, params))?.values(server)
    }

    /// Runs a query in a read-only transaction of its own, in one round trip.
    pub(super) fn query_alone(&mut self, server: &Server, sql: &str, params: &[Value]) -> Attempt<Vec<Row>> {
        let sql = translate(server, sql, params)?;
        let begin = format!("BEGIN READ ONLY; {}", self.settings);
        let client = &self.client;
        let pipeline = async {
            let (begun, outcome, ended) =
                join3(client.batch_execute(&begin), run(client, &sql, params), client.batch_execute("ROLLBACK")).await;
            begun.and(outcome).and_then(|outcome| ended.map(|()| outcome))
        };
        server.respond(&mut self.is_waiting, pipeline)?.values(server)
    }
}

fn give_up(failure: Failure) -> Failure {
    match failure {
        Failure::Rejected(error) => Failure::Disconnected(error.to_string()),
        failure => failure,
    }
}

fn translate(server: &Server, sql: &str, params: &[Value]) -> Attempt<String> {
    Ok(statement::translate(sql, params.len()).map_err(|problem| server.error(problem))?)
}

/// What a statement has returned.
struct Outcome {
    rows: Vec<tokio_postgres::Row>,
    changed: u64,
}

impl Outcome {
    fn values(&self, server: &Server) -> Attempt<Vec<Row>> {
        let values = |row: &tokio_postgres::Row| -> Result<Row, _> {
            (0..row.len()).map(|index| row.try_get(index).map(|Column(value)| value)).collect()
        };
        self.rows.iter().map(values).collect::<Result<_, _>>().map_err(|error| server.error(describe(&error)).into())
    }
}

async fn run(client: &Client, sql: &str, params: &[Value]) -> Result<Outcome, tokio_postgres::Error> {
    let params = params.iter().map(|value| (Parameter(value), type_of(value)));
    let mut stream = std::pin::pin!(client.query_typed_raw(sql, params).await?);
    let mut rows = Vec::new();
    while let Some(row) = stream.try_next().await? {
        rows.push(row);
    }
    Ok(Outcome { rows, changed: stream.rows_affected().unwrap_or(0) })
}

impl Drop for Connection {
    fn drop(&mut self) {
        // The task ends by itself, and says goodbye to the server, only once all responses have arrived.
        if self.is_waiting {
            self.task.abort();
        }
    }
}
